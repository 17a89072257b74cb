//! The advice for each state of a part. A command that follows "Try:" ends by itself.
//!
//! A rate limit is offered only if the part was running or sending, one client has caused over half of that, and
//! another one suffers. None is offered for a prefix: it would also refuse the cheap requests of its other users.

use actd_client::admin::{
    limits::{Kind, Source, Suggestion},
    problems::Cause,
};

use super::{
    LimitState, Measure, Work,
    evidence::{Scene, Share, State, do_others_suffer, reported_writers},
};

/// It is unusual that so many leases expire in one second.
pub(crate) const MANY_LEASES: f64 = 1_000.0;
/// A trial admits this part of the load.
const TRIAL_SHARE: f64 = 0.25;
/// A client whose calls read so much on average sends mostly lists.
const LIST_BYTES_MIN: f64 = 32e3;

#[derive(Clone, Debug)]
pub(super) struct Advice {
    pub cause: Cause,
    text: String,
    pub trial: Option<Suggestion>,
    /// The client that the advice is about.
    pub client: Option<String>,
}

impl Advice {
    fn new(cause: Cause, text: String) -> Self {
        Self { cause, text, trial: None, client: None }
    }

    pub(super) fn with_command(&self) -> String {
        let command = self.trial.as_ref().map(|trial| format!(" Try: `actdctl limit {trial} --for=10m`"));
        format!("{}{}", self.text, command.unwrap_or_default())
    }
}

pub(super) fn for_state(state: State, scene: &Scene<'_>) -> Advice {
    let member = scene.now.name_of(scene.now.own_id);
    let (peer, part) = (scene.peer().map_or("", |peer| &peer.name), &scene.part.name);
    let pauses = |name| format!("Find out what pauses {name}: a CPU limit, busy cores, swapping, or its hypervisor.");
    let (cause, text) = match state {
        State::Running | State::Burst | State::Sending => return for_load(state, scene),
        State::Limited if let Some(limit) = scene.limit() => return for_changed_limit(limit, member),
        State::Limited | State::Full => (Cause::Limit, format!("`actdctl actors {part}` says what this limit is for.")),
        State::Paused => {
            let resume = suggest(Kind::Actor, part, "state", "running".to_owned());
            let resume = Suggestion { member: Some(member.to_owned()), ..resume };
            (Cause::Limit, format!("Resume it with `actdctl limit {resume}`."))
        }
        State::Throttled => (Cause::Throttling, format!("Raise or remove the CPU limit of {member}.")),
        State::Paging => (Cause::Memory, format!("Give {member} more memory, or turn off swap.")),
        State::Syncing => (
            Cause::Log,
            format!("Check the disk of {member}. Use a local SSD, or give the WAL its own with --wal-dir."),
        ),
        State::Checkpointing => (Cause::Store, format!("Check the disk of {member}, or write less.")),
        State::Reading => (Cause::Store, format!("Check the disk of {member}, or raise store_writer cache_bytes.")),
        State::WithoutCore => {
            (Cause::Cores, format!("Find out what keeps the cores of {member} busy, or give it more cores."))
        }
        State::Frozen => (Cause::Frozen, pauses(member)),
        State::PeerFrozen => (Cause::Member, pauses(peer)),
        State::PeerSyncing => (Cause::Member, format!("Check the disk of {peer}.")),
        State::SlowLink => (Cause::Network, format!("Check the network between {member} and {peer}.")),
        State::SlowClient => {
            let text = "Check the network of this client, and whether it reads its responses.".to_owned();
            return Advice { client: scene.slow_client().map(|(name, _)| name), ..Advice::new(Cause::Client, text) };
        }
        State::Unknown => {
            (Cause::Unknown, "These numbers show no cause. `actdctl slowlog` lists the slowest requests.".to_owned())
        }
    };
    Advice::new(cause, text)
}

fn for_load(state: State, scene: &Scene<'_>) -> Advice {
    let measure = scene.info.measure;
    let client = scene.main_client().filter(|client| scene.is_culprit(client));
    let work = scene.main_work().filter(|work| scene.is_culprit(work));
    let (cause, text, trial) = match (measure, &work, &client) {
        (Measure::Passwords, ..) => (Cause::Logins, "Find out why clients log in so often.".to_owned(), None),
        (Measure::Handshakes, ..) => {
            let text = "Make clients keep their connections. An ECDSA key needs less CPU time than an RSA key.";
            (Cause::Handshakes, text.to_owned(), None)
        }
        (Measure::Traffic, Some(Share { of: Work::Snapshots, amounts, .. }), _) => {
            let mib = (amounts[measure] / scene.slow.seconds() / 2.0 / f64::from(1 << 20)).floor().max(1.0);
            let trial = suggest(Kind::Actor, "snapshotter", "bytes_per_second", format!("{mib}MiB"));
            (Cause::Snapshot, "Send snapshots more slowly, so that the network has room.".to_owned(), Some(trial))
        }
        (.., Some(client)) => {
            let is_writer = match measure {
                Measure::ServeTime | Measure::Traffic | Measure::ReadBytes => {
                    client.amounts[Measure::WrittenBytes] > client.amounts[Measure::ReadBytes]
                }
                _ => true,
            };
            let trial = rate_limit(scene, client).filter(|_| state != State::Burst);
            let cause = if is_writer { Cause::Writer } else { Cause::Reader };
            (cause, format!("Reduce the load of {}.", client.of), trial)
        }
        (_, Some(Share { of: Work::Revocations, .. }), _) => {
            let rate = scene.slow.rate(|period| period.expired_leases);
            let value = format!("{:.0}", TRIAL_SHARE * rate);
            let trial = suggest(Kind::Actor, "lease_expirer", "revocations_per_second", value);
            let text = "Let fewer leases expire at once, and attach fewer keys to each.".to_owned();
            (Cause::Expiry, text, (rate > MANY_LEASES).then_some(trial))
        }
        (_, Some(Share { of: Work::Compaction, .. }), _) => {
            (Cause::Compaction, "Compact more often, or lower apply compaction_percent.".to_owned(), None)
        }
        (_, Some(Share { of: Work::Snapshots, .. }), _) => {
            (Cause::Snapshot, "Wait until the member has installed its snapshot.".to_owned(), None)
        }
        _ => {
            let text = "These numbers do not show which client causes this load. `actdctl top` lists the requests, \
                        bytes and watchers of each.";
            (Cause::Cores, text.to_owned(), None)
        }
    };
    Advice { cause, text, trial, client: client.map(|client| client.of) }
}

fn rate_limit(scene: &Scene<'_>, culprit: &Share<String>) -> Option<Suggestion> {
    if !do_others_suffer(&scene.load.clients, &culprit.of) {
        return None;
    }
    // Each member applies the limit to its own requests.
    let elsewhere = reported_writers(&scene.episode, scene.now).filter(|writer| writer.name == culprit.of).count();
    let members = elsewhere + usize::from(culprit.amounts[Measure::Calls] > 0.0);
    let admitted = |measure| TRIAL_SHARE * culprit.amounts[measure] / scene.slow.seconds() / members.max(1) as f64;
    let by_bytes = || ("bytes_per_second", format!("{:.0}KiB", admitted(Measure::Traffic) / 1024.0));
    // The lowest limit is one request a second. It is no advice if it does not even halve the load.
    let by_requests = |measure| {
        let rate = admitted(measure);
        (rate >= 2.0 * TRIAL_SHARE).then(|| ("requests_per_second", format!("{:.0}", rate.max(1.0))))
    };
    let (setting, value) = match scene.info.measure {
        Measure::ApplyTime => by_requests(Measure::Writes)?,
        Measure::ServeTime => by_requests(Measure::Calls)?,
        // A limit on bytes admits many lists at once, and then none for some time.
        Measure::ReadBytes if admitted(Measure::ReadBytes) > LIST_BYTES_MIN * admitted(Measure::Calls) => {
            by_requests(Measure::Calls)?
        }
        _ => by_bytes(),
    };
    is_safe_in_shell(&culprit.of).then(|| suggest(Kind::Owner, &culprit.of, setting, value))
}

/// Operators paste our commands, and clients choose the names in their certificates.
fn is_safe_in_shell(name: &str) -> bool {
    name.chars().all(|c| c.is_ascii_alphanumeric() || "._:@/-".contains(c)) && !name.starts_with('-')
}

/// The new value is for the same actors and members as the one in force, which would otherwise override it.
fn for_changed_limit(LimitState { setting, default, change, .. }: &LimitState, member: &str) -> Advice {
    let (name, source) = change.clone().unwrap_or((setting.name.clone(), Source::Cluster));
    let member = (source == Source::Member).then(|| member.to_owned());
    let with_value = |value| Suggestion { member: member.clone(), ..suggest(setting.kind, &name, &setting.key, value) };
    let text = match source {
        Source::File => "If this is not intended, remove it from the member's file of limits.".to_owned(),
        _ => format!("If this is not intended, reset it with `actdctl limit {}`.", with_value("default".to_owned())),
    };
    let trial = with_value(setting.format(*default).replace("no limit", "unlimited"));
    Advice { trial: Some(trial), ..Advice::new(Cause::Limit, text) }
}

fn suggest(kind: Kind, name: &str, setting: &str, value: String) -> Suggestion {
    Suggestion { kind, name: name.to_owned(), setting: setting.to_owned(), value, member: None }
}
