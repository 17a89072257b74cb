//! Says why a part is a bottleneck, and what helps. Each "Try:" is a trial, which ends by itself.

use actd_client::admin::{
    limits::{Kind, Source, Suggestion},
    load_report::Bottleneck,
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
pub(crate) struct Reason {
    pub cause: Cause,
    pub text: String,
    pub advice: String,
    pub trial: Option<Suggestion>,
    pub about: About,
}

impl Reason {
    pub(crate) fn new(cause: Cause, text: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { cause, text: text.into(), advice: advice.into(), trial: None, about: About::default() }
    }

    pub(crate) fn about_member(self, name: &str) -> Self {
        Self { about: About { member: Some(name.to_owned()), ..About::default() }, ..self }
    }

    /// Returns the advice with the command for the trial.
    pub(crate) fn full_advice(&self) -> String {
        let command = self.trial.as_ref().map(|trial| format!(" Try: `actdctl limit {trial} --for=10m`"));
        format!("{}{}", self.advice, command.unwrap_or_default()).trim_start().to_owned()
    }
}

pub(super) fn explain(wait: &Wait, now: &Observation) -> Finding {
    let reason = find_reason(wait, now);
    let advice = reason.full_advice();
    let Reason { cause, text, trial, about, .. } = reason;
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
        (_, Path::Handshakes) => "new connections",
        (_, Path::Other) => "events",
    };
    let text = format!("on {}, {work} wait for {name}, because {text}", now.name_of(now.own_id));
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
        ("cpu", "quota") => throttled(),
        ("cpu", _) => lack_of_cores(wait, now),
        ("handshakes", _) => many_handshakes(None),
        ("wal", "disk") => {
            let text = format!("a sync of the log takes {}", millis(wait.evidence));
            after_bulk_writer(Reason::new(Cause::Log, text, DISK_SLOW.advice), now)
        }
        ("store_writer", _) => {
            let advice = "Use a faster disk for the data directory, or write less.";
            after_bulk_writer(Reason::new(Cause::Store, "the disk does not store new data fast enough", advice), now)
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
        ("peer", "link") => after_bulk_writer(slow_link(peer_of(wait, now), wait.evidence, now), now),
        ("peer", "member") => after_bulk_writer(acknowledges_late(peer_of(wait, now)), now),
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
        (_, "state" | "disk" | "link" | "member", _) => None,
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
        ("apply" | "long_writes" | "proposals" | "raft", ..) => blame_writer(now),
        ("rpc", ..) if now.bulk_writer.is_some() => blame_writer(now),
        ("rpc", ..) | (.., Path::Lists) => now.greedy_reader.as_ref().map(|owner| blame(Cause::Reader, owner)),
        _ => None,
    }
}

/// Names the owner that causes most of the applier's work, or writes most of a large amount of data.
pub(crate) fn blame_writer(now: &Observation) -> Option<Reason> {
    now.bulk_writer.as_ref().or(now.greedy_writer.as_ref()).map(|owner| blame(Cause::Writer, owner))
}

/// If one client writes most of a large amount of data, a budget may help sooner than better hardware. So it is named
/// first.
pub(crate) fn after_bulk_writer(hardware: Reason, now: &Observation) -> Reason {
    let Some(owner) = &now.bulk_writer else { return hardware };
    let writer = blame(Cause::Writer, owner);
    let advice = format!(
        "{} If that load is needed: {}",
        if writer.advice.is_empty() { "Limit this client." } else { &writer.advice },
        hardware.advice
    );
    Reason { text: format!("{}, and {}", writer.text, hardware.text), advice, ..writer }
}

pub(crate) fn blame(cause: Cause, owner: &Greedy) -> Reason {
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
    let of_client = wait.victim.as_ref().and_then(|victim| of_load(victim, now)).or_else(|| blame_writer(now));
    of_client.unwrap_or_else(|| no_free_core(wait.evidence))
}

pub(crate) fn no_free_core(share: f64) -> Reason {
    let text = format!("the member waits for a free core for {:.0} % of the time", 100.0 * share.min(1.0));
    Reason::new(Cause::Cores, text, "Find out what keeps the cores of its machine busy, or give it more cores.")
}

pub(crate) fn throttled() -> Reason {
    let advice = "Raise or remove the CPU limit of its container or service.";
    Reason::new(Cause::Throttling, "the member is throttled by a CPU limit", advice)
}

pub(crate) fn many_handshakes(owner: Option<String>) -> Reason {
    let source = owner.as_ref().map(|owner| format!(", mostly from {owner}")).unwrap_or_default();
    let text = format!("more TLS handshakes arrive than the member can do{source}");
    let advice = "Make clients keep their connections; `actdctl slowlog` shows their addresses. A server key with ECDSA needs less CPU time than one with RSA.";
    Reason { about: About { owner, ..About::default() }, ..Reason::new(Cause::Handshakes, text, advice) }
}

fn peer_of<'a>(wait: &Wait, now: &'a Observation) -> &'a str {
    let peer = now.counters.peers.iter().find(|peer| peer.name == wait.series.name);
    now.name_of(peer.map_or(0, |peer| peer.member_id))
}

pub(crate) fn slow_link(other: &str, round_trip: f64, now: &Observation) -> Reason {
    let own = now.name_of(now.own_id);
    let text = format!(
        "the link is slow, full or loses packets, and a round trip between {own} and {other} takes {}",
        millis(round_trip)
    );
    Reason::new(Cause::Network, text, "Check the network between these members.").about_member(other)
}

pub(crate) fn acknowledges_late(member: &str) -> Reason {
    let advice = "Check the disk and the CPU of that member, and the network to it.";
    Reason::new(Cause::Member, format!("{member} acknowledges late"), advice).about_member(member)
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
