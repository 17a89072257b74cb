//! Says why a part is a bottleneck, and what helps. Each "Try:" is a trial, which ends by itself.

use actd_client::admin::{
    limits::{Kind, Source, Suggestion},
    load::Bottleneck,
    problems::{About, Cause, DISK_SLOW},
};
use actd_kit::actor::{placement::kind_of, tuning::AUTO};

use super::{
    Greedy, LimitState, Path, Series,
    measure::{BACKGROUND_LIMITS, Wait},
};
use crate::monitor::problems::Observation;

/// It is unusual that so many leases expire in one second.
pub(crate) const MANY_LEASES: f64 = 1_000.0;

#[derive(Clone, Debug, PartialEq)]
pub struct Finding {
    pub shown: Bottleneck,
    pub cause: Cause,
    pub about: About,
}

/// A finding without the part that it is about.
struct Reason {
    cause: Cause,
    text: String,
    advice: String,
    trial: Option<Suggestion>,
    about: About,
}

impl Reason {
    fn new(cause: Cause, text: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { cause, text: text.into(), advice: advice.into(), trial: None, about: About::default() }
    }
}

pub(super) fn explain(wait: &Wait, now: &Observation) -> Finding {
    let Reason { cause, text, advice, trial, about } = find_reason(wait, now);
    let Series { name, by, intended } = wait.series.clone();
    let background = BACKGROUND_LIMITS.iter().find(|(actor, key, _)| *actor == name && *key == by);
    let work = match (background, wait.path) {
        (Some((.., work)), _) => work,
        _ if kind_of(&name) == "peer" => "log entries",
        _ if name == "budget" => "some requests",
        (_, Path::All) => "requests",
        (_, Path::Writes) if name != "reads" => "writes",
        (_, Path::Writes | Path::Lists) => "reads",
        (_, Path::Logins) => "logins",
        (_, Path::Other) => "events",
    };
    let text = format!("on {}, {work} wait for {name}, because {text}", now.name_of(now.own_id));
    let command = trial.as_ref().map(|trial| format!(" Try: `actdctl limit {trial} --for=10m`"));
    let advice = (advice + &command.unwrap_or_default()).trim_start().to_owned();
    Finding { shown: Bottleneck { by, intended, text, advice, trial }, cause, about }
}

fn find_reason(wait: &Wait, now: &Observation) -> Reason {
    let Series { name, by, .. } = &wait.series;
    let limit = now.counters.limits.iter().find(|limit| limit.setting.name == *name && limit.setting.key == *by);
    if let Some(limit) = limit.filter(|limit| limit.change.is_some() || wait.series.intended) {
        return of_limit(limit, now);
    }
    if let Some(reason) = of_load(wait, now) {
        return reason;
    }
    match (kind_of(name), by.as_str()) {
        (_, "state") => {
            let (setting, value, member) =
                ("state".to_owned(), "running".to_owned(), now.name_of(now.own_id).to_owned());
            let resume = Suggestion { kind: Kind::Actor, name: name.clone(), setting, value, member: Some(member) };
            Reason::new(Cause::Limit, "somebody has paused it", format!("Resume it with `actdctl limit {resume}`."))
        }
        ("cpu", "quota") => {
            let advice = "Raise or remove the CPU limit of its container or service.";
            Reason::new(Cause::Throttling, "the member is throttled by a CPU limit", advice)
        }
        ("cpu", _) => lack_of_cores(wait, now),
        ("wal", "disk") => {
            Reason::new(Cause::Log, format!("a sync of the log takes {}", millis(wait.evidence)), DISK_SLOW.advice)
        }
        ("store_writer", _) => {
            let advice = "Use a faster disk for the data directory, or write less.";
            Reason::new(Cause::Store, "the disk does not store new data fast enough", advice)
        }
        ("reader", _) => {
            let reason = Reason::new(
                Cause::Store,
                format!("a read from the disk takes {}", millis(wait.evidence)),
                "Check the device.",
            );
            let cache = now.counters.limits.iter().find(|limit| limit.setting.key == "cache_bytes");
            Reason { trial: cache.and_then(|cache| higher_value(cache, now)), ..reason }
        }
        ("peer", "link") => slow_link(wait, now),
        ("budget", _) => Reason::new(
            Cause::Limit,
            "their owner or prefix has used up its rate limit",
            "`actdctl limit` shows the budgets.",
        ),
        ("apply" | "raft" | "rpc" | "watch_hub", "work") => {
            let advice =
                "`actdctl top` shows who causes the load. Give that owner a budget with `actdctl limit owner`.";
            Reason::new(Cause::Cores, "its thread has no time for more work", advice)
        }
        _ => limit.map_or_else(
            || {
                Reason::new(
                    Cause::Limit,
                    "more arrive than this gate admits",
                    "`actdctl top` shows who causes the load.",
                )
            },
            |limit| of_limit(limit, now),
        ),
    }
}

/// Names the client or the leases behind a wait, if that is clear.
fn of_load(wait: &Wait, now: &Observation) -> Option<Reason> {
    match (wait.series.name.as_str(), wait.series.by.as_str(), wait.path) {
        (_, "state" | "disk" | "link", _) => None,
        ("passwords", ..) => {
            let owner = now.main_login.as_ref().map(|owner| format!(", mostly from {owner}")).unwrap_or_default();
            let text = format!("more arrive than the member can check{owner}");
            let reason =
                Reason::new(Cause::Logins, text, "Find out why clients log in so often, or with wrong passwords.");
            Some(Reason { about: About { owner: now.main_login.clone(), ..About::default() }, ..reason })
        }
        ("apply", ..) if now.greedy_writer.is_none() && wait.evidence > MANY_LEASES => {
            let (name, setting) = ("lease_expirer".to_owned(), "revocations_per_second".to_owned());
            let trial = Suggestion {
                kind: Kind::Actor,
                name,
                setting,
                value: format!("{:.0}", wait.evidence / 4.0),
                member: None,
            };
            let text = format!("{:.0} leases expire in each second", wait.evidence);
            Some(Reason { trial: Some(trial), ..Reason::new(Cause::Expiry, text, "") })
        }
        ("apply" | "long_writes" | "proposals", ..) | (_, "queue_delay", _) => {
            now.greedy_writer.as_ref().map(|owner| blame(Cause::Writer, owner))
        }
        ("rpc", ..) | (.., Path::Lists) => now.greedy_reader.as_ref().map(|owner| blame(Cause::Reader, owner)),
        _ => None,
    }
}

fn blame(cause: Cause, owner: &Greedy) -> Reason {
    const SEND_LESS: &str = "Make this client send less. `actdctl top` shows its load by prefix.";
    let (advice, trial) = match owner.budget.clone() {
        Some(budget) if !owner.is_only_owner => (String::new(), Some(budget)),
        // Writes also delay the clients of other members.
        Some(budget) if cause == Cause::Writer => {
            (format!("{SEND_LESS} A budget protects other clients, but refuses requests of this one."), Some(budget))
        }
        _ => (SEND_LESS.to_owned(), None),
    };
    let about = About { owner: Some(owner.name.clone()), ..About::default() };
    Reason { cause, text: owner.text.clone(), advice, trial, about }
}

/// If one client causes the work, a budget helps sooner than more cores.
fn lack_of_cores(wait: &Wait, now: &Observation) -> Reason {
    let of_writer = || now.greedy_writer.as_ref().map(|owner| blame(Cause::Writer, owner));
    wait.victim.as_ref().and_then(|victim| of_load(victim, now)).or_else(of_writer).unwrap_or_else(|| {
        let text = format!("the member waits for a free core for {:.0} % of the time", 100.0 * wait.evidence.min(1.0));
        Reason::new(Cause::Cores, text, "Find out what keeps the cores of its machine busy, or give it more cores.")
    })
}

fn slow_link(wait: &Wait, now: &Observation) -> Reason {
    let peer = now.counters.peers.iter().find(|peer| peer.name == wait.series.name);
    let (own, other) = (now.name_of(now.own_id), now.name_of(peer.map_or(0, |peer| peer.member_id)));
    let text =
        format!("the link is slow or full, and a round trip between {own} and {other} takes {}", millis(wait.evidence));
    let advice = "Check the network between these members, and whether both get enough CPU time.";
    Reason {
        about: About { member: Some(other.to_owned()), ..About::default() },
        ..Reason::new(Cause::Network, text, advice)
    }
}

fn of_limit(limit: &LimitState, now: &Observation) -> Reason {
    let LimitState { setting, value, default, change, .. } = limit;
    let (key, value, default) = (&setting.key, setting.format(*value), setting.format(*default));
    let text = match change {
        Some(_) => format!("somebody has changed the limit {key} from {default} to {value}"),
        None => format!("the limit {key} is {value}"),
    };
    let advice = match change {
        Some((_, Source::File)) => "Remove it from the member's file of limits.".to_owned(),
        Some(_) => format!("Reset it with `actdctl limit {}`.", suggest(limit, "default".to_owned(), now)),
        None => String::new(),
    };
    let about = About { subject: Some(key.clone()), ..About::default() };
    Reason { cause: Cause::Limit, text, advice, trial: higher_value(limit, now), about }
}

/// Suggests the default for a limit that somebody has lowered, and else four times its value.
fn higher_value(limit: &LimitState, now: &Observation) -> Option<Suggestion> {
    let LimitState { setting, value, default, .. } = limit;
    let higher = match *value {
        value if value < *default || setting.is_time() && *default == AUTO => *default,
        // More would let the applier fall so far behind that raft refuses all proposals.
        value if setting.name == "proposals" && setting.key == "slots" => value,
        value => value.saturating_mul(4).min(setting.range().ok()?.1),
    };
    (higher != *value).then(|| suggest(limit, setting.format(higher).replace("no limit", "unlimited"), now))
}

/// The new value is for the same actors and members as the one in force, which would otherwise override it.
fn suggest(limit: &LimitState, value: String, now: &Observation) -> Suggestion {
    let (name, source) = limit.change.clone().unwrap_or((limit.setting.name.clone(), Source::Cluster));
    let member = (source == Source::Member).then(|| now.name_of(now.own_id).to_owned());
    Suggestion { kind: limit.setting.kind, name, setting: limit.setting.key.clone(), value, member }
}

pub(crate) fn millis(seconds: f64) -> String {
    format!("{:.0} ms", seconds * 1e3)
}
