//! Changes the limits and the state of actors and gates while they run.
//!
//! - **Changes.** `PATCH /actors/NAME` sets capacity, batch limit and state (running, paused, draining), `PATCH
//!   /gates/NAME` the limits of a gate. All are atomics that the actor reads in its next turn, so a change loses no
//!   message. The configuration file has the same in its sections `actors` and `gates`, which are read again after
//!   SIGHUP. A paused actor still handles control messages, for example the request to stop, and raft still ticks.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::{
    Gate, Registry, Stats,
    placement::{self, InboxLimit},
};
use crate::actor::tuning::{ActorSettings, ActorState, GateSettings, Tuning};

/// The highest values that operators can set. Larger values are certainly mistakes.
const MESSAGES_LIMIT_MAX: usize = 100_000_000;
const BYTES_LIMIT_MAX: usize = 1 << 40;
/// Minimum for the size limit of an inbox. With less, an inbox would rarely hold more than one message.
const BYTES_LIMIT_MIN: usize = 1 << 10;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("there is no {kind} {name:?}; there are {known}")]
    Unknown { kind: &'static str, name: String, known: String },
    #[error("{setting} must be between {min} and {max}, not {value}")]
    OutOfRange { setting: &'static str, min: usize, max: usize, value: usize },
    #[error("{setting} of {actor} cannot be changed: {reason}")]
    NotChangeable { setting: &'static str, actor: String, reason: &'static str },
    #[error("nothing to change: set at least one of {0}")]
    NothingToChange(&'static str),
}

/// A setting of an actor or gate, with its value before and after a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingChange {
    pub setting: &'static str,
    pub old: String,
    pub new: String,
}

/// Returns an error if the value of `setting` is not between `min` and `max`.
fn check_range(setting: &'static str, value: Option<usize>, min: usize, max: usize) -> Result<(), Error> {
    match value {
        Some(value) if !(min..=max).contains(&value) => Err(Error::OutOfRange { setting, min, max, value }),
        _ => Ok(()),
    }
}

impl ActorSettings {
    /// Returns the current settings of an actor. A limit is `None` if it cannot be changed, or if the inbox has no such
    /// limit.
    pub fn of(actor: &Stats) -> Self {
        let controls = &actor.controls;
        // `usize::MAX` means that there is no limit.
        let read = |setting: &AtomicUsize| Some(setting.load(Relaxed)).filter(|value| *value != usize::MAX);
        let inbox_limit = placement::actor_info(actor.name).inbox_limit;
        let has_capacity = inbox_limit == InboxLimit::Capacity;
        Self {
            capacity: read(&controls.capacity).filter(|_| has_capacity),
            bytes: read(&controls.capacity_bytes).filter(|_| has_capacity),
            batch: read(&controls.batch_max).filter(|_| inbox_limit != InboxLimit::Clients),
            state: Some(controls.state()),
        }
    }
}

impl Registry {
    /// Changes the settings of an actor. If one value is invalid, nothing is changed.
    pub fn configure(&self, name: &str, new: &ActorSettings) -> Result<Vec<SettingChange>, Error> {
        let Some((actor, wake)) = self.actor(name) else {
            let known = self.actors().iter().map(|actor| actor.name).collect::<Vec<_>>().join(", ");
            return Err(Error::Unknown { kind: "actor", name: name.to_owned(), known });
        };
        if *new == ActorSettings::default() {
            return Err(Error::NothingToChange("capacity, bytes, batch and state"));
        }
        let not_changeable = |setting, reason| Err(Error::NotChangeable { setting, actor: name.to_owned(), reason });
        let actor_info = placement::actor_info(name);
        match actor_info.inbox_limit {
            InboxLimit::Capacity => {}
            InboxLimit::Gates if new.capacity.is_some() => {
                return not_changeable("capacity", "gates limit its messages; change the gates instead");
            }
            InboxLimit::Gates if new.bytes.is_some() => {
                return not_changeable("bytes", "gates limit its messages; change the gates instead");
            }
            InboxLimit::Gates => {}
            InboxLimit::Clients => return not_changeable("the settings", "it serves clients, including this request"),
        }
        if let Some(reason) = actor_info.reason_against_pause
            && new.state.is_some_and(|state| state != ActorState::Running)
        {
            return not_changeable("the state", reason);
        }
        check_range("capacity", new.capacity, actor_info.capacity_min, MESSAGES_LIMIT_MAX)?;
        check_range("bytes", new.bytes, BYTES_LIMIT_MIN, BYTES_LIMIT_MAX)?;
        check_range("batch", new.batch, 0, MESSAGES_LIMIT_MAX)?;
        let old = ActorSettings::of(&actor);
        actor.configure(new);
        wake();
        let number = |value: Option<usize>| value.map(|value| value.to_string());
        let state = |value: Option<ActorState>| value.map(|state| format!("{state:?}").to_lowercase());
        Ok(setting_changes([
            ("capacity", number(old.capacity), number(new.capacity)),
            ("bytes", number(old.bytes), number(new.bytes)),
            ("batch", number(old.batch), number(new.batch)),
            ("state", state(old.state), state(new.state)),
        ]))
    }

    /// Changes the limits of a gate. Requests in progress are not affected.
    pub fn configure_gate(&self, name: &str, new: &GateSettings) -> Result<Vec<SettingChange>, Error> {
        let gates = self.gates();
        let Some(gate) = gates.iter().find(|gate| gate.name() == name) else {
            let known = gates.iter().map(Gate::name).collect::<Vec<_>>().join(", ");
            return Err(Error::Unknown { kind: "gate", name: name.to_owned(), known });
        };
        if *new == GateSettings::default() {
            return Err(Error::NothingToChange("slots and bytes"));
        }
        check_range("slots", new.slots, 1, MESSAGES_LIMIT_MAX)?;
        check_range("bytes", new.bytes, 1, BYTES_LIMIT_MAX)?;
        let (slots, bytes) = (gate.slot_usage().1, gate.byte_usage().1);
        gate.resize(new.slots.unwrap_or(slots), new.bytes.unwrap_or(bytes));
        let number = |value: usize| Some(value.to_string());
        Ok(setting_changes([
            ("slots", number(slots), new.slots.and_then(number)),
            ("bytes", number(bytes), new.bytes.and_then(number)),
        ]))
    }

    /// Applies the sections `actors` and `gates` of the configuration file and logs the changes. If a setting of an
    /// actor or gate is invalid, this actor or gate stays unchanged and the error is logged.
    pub fn apply_tuning(&self, tuning: &Tuning) {
        let actors = tuning.actors.iter().map(|(name, settings)| (name, self.configure(name, settings)));
        let gates = tuning.gates.iter().map(|(name, settings)| (name, self.configure_gate(name, settings)));
        for (name, outcome) in actors.chain(gates) {
            match outcome {
                Ok(changes) => log_changes(name, &changes, "the configuration file"),
                Err(e) => tracing::warn!("ignored a section of the configuration file: {e}"),
            }
        }
    }
}

/// Logs the settings that `author` has changed. `name` is the name of the actor or gate.
pub fn log_changes(name: &str, changes: &[SettingChange], author: &str) {
    for SettingChange { setting, old, new } in changes.iter().filter(|change| change.old != change.new) {
        tracing::info!(name, setting, old, new, author, "changed a setting at runtime");
    }
}

/// Pairs the old value of each setting with its new value. Skips settings without a new value.
fn setting_changes<const N: usize>(
    settings: [(&'static str, Option<String>, Option<String>); N],
) -> Vec<SettingChange> {
    let change = |(setting, old, new): (_, Option<String>, Option<String>)| {
        Some(SettingChange { setting, old: old.unwrap_or_default(), new: new? })
    };
    settings.into_iter().filter_map(change).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Returns a registry, the statistics of its actor `wal`, and the number of times that this actor was woken.
    fn registry() -> (Registry, Arc<Stats>, Arc<AtomicUsize>) {
        let (registry, woken) = (Registry::default(), Arc::new(AtomicUsize::new(0)));
        let (wal, counter) = (Arc::new(Stats::new("wal", &["append"], 64, 1 << 20)), woken.clone());
        registry.add_actor(&wal, move || _ = counter.fetch_add(1, Relaxed));
        registry.add_actor(&Arc::new(Stats::new("raft", &["propose"], 64, 1 << 20)), || {});
        registry.add_actor(&Arc::new(Stats::new("rpc-0", &["answers"], 64, 1 << 20)), || {});
        registry.add_gate(&Gate::new("proposals", 10, 1_000));
        (registry, wal, woken)
    }

    #[test]
    fn settings_change_together_or_not_at_all() {
        let (registry, wal, woken) = registry();
        let settings = |capacity, batch| ActorSettings { capacity, batch, ..Default::default() };
        let changed = registry.configure("wal", &settings(Some(5), Some(2))).unwrap();
        let change = |setting, old: &str, new: &str| SettingChange { setting, old: old.into(), new: new.into() };
        assert_eq!(changed, [change("capacity", "64", "5"), change("batch", "0", "2")]);
        assert_eq!(woken.load(Relaxed), 1);
        let refused = registry.configure("wal", &settings(Some(0), Some(7))).unwrap_err().to_string();
        assert_eq!(refused, "capacity must be between 1 and 100000000, not 0");
        assert_eq!((ActorSettings::of(&wal).capacity, ActorSettings::of(&wal).batch), (Some(5), Some(2)));
        let paused = ActorSettings { state: Some(ActorState::Paused), ..Default::default() };
        assert_eq!(registry.configure("wal", &paused).unwrap(), [change("state", "running", "paused")]);
        assert_eq!(wal.controls.next_batch_max(), 0);
    }

    #[test]
    fn errors_explain_why_nothing_was_changed() {
        let (registry, ..) = registry();
        let capacity = ActorSettings { capacity: Some(5), ..Default::default() };
        let refusal = |name| registry.configure(name, &capacity).unwrap_err().to_string();
        assert_eq!(refusal("waal"), r#"there is no actor "waal"; there are wal, raft, rpc-0"#);
        assert_eq!(
            refusal("raft"),
            "capacity of raft cannot be changed: gates limit its messages; change the gates instead"
        );
        assert!(refusal("rpc-0").contains("it serves clients"));
        assert!(registry.configure("wal", &ActorSettings::default()).unwrap_err().to_string().contains("at least one"));
    }

    #[test]
    fn gates_are_resized() {
        let (registry, ..) = registry();
        let slots = |slots| GateSettings { slots: Some(slots), bytes: None };
        assert_eq!(registry.configure_gate("proposals", &slots(3)).unwrap()[0].old, "10");
        assert_eq!((registry.gates()[0].slot_usage(), registry.gates()[0].byte_usage()), ((0, 3), (0, 1_000)));
        assert!(registry.configure_gate("proposals", &slots(0)).is_err());
        assert!(registry.configure_gate("reads", &slots(1)).is_err());
    }
}
