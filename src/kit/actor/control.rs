//! Changes the limits and the state (running, paused, draining) of actors and gates while they run.
//!
//! All of them are atomics that the actor reads in its next turn, so a change loses no message. A paused actor still
//! handles control messages, for example the request to stop, and raft still ticks.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use actd_client::admin::limits::{ActorLimits, Kind};

use super::{
    Gate, Registry, Stats,
    placement::{self, InboxLimit},
    tuning::{self, ActorState, Setting},
};

/// Values of settings. If two of them cover the same setting, the later one applies.
pub type Values = Vec<(Setting, u64)>;

impl Stats {
    /// Returns the current settings of the actor. A limit is `None` if it cannot be changed, or if the inbox has no such
    /// limit.
    pub fn settings(&self) -> ActorLimits {
        let controls = &self.controls;
        // `usize::MAX` means that there is no limit.
        let read = |setting: &AtomicUsize| Some(setting.load(Relaxed)).filter(|value| *value != usize::MAX);
        let inbox_limit = placement::actor_info(self.name).inbox_limit;
        let has_capacity = inbox_limit == InboxLimit::Capacity;
        ActorLimits {
            capacity: read(&controls.capacity).filter(|_| has_capacity),
            bytes: read(&controls.capacity_bytes).filter(|_| has_capacity),
            batch: read(&controls.batch_max).filter(|_| inbox_limit != InboxLimit::Clients),
            state: Some(format!("{:?}", controls.state()).to_lowercase()),
        }
    }
}

impl Registry {
    /// Pauses, drains or resumes an actor. Returns its previous state.
    pub fn set_state(&self, name: &str, state: ActorState) -> Result<ActorState, String> {
        let Some((actor, wake)) = self.actor(name) else {
            return Err(tuning::unknown(Kind::Actor, name, self.actors().iter().map(|actor| actor.name)));
        };
        let info = placement::actor_info(name);
        let reason = match info.inbox_limit {
            InboxLimit::Clients => Some("it serves clients, including this request"),
            _ => info.reason_against_pause.filter(|_| state != ActorState::Running),
        };
        if let Some(reason) = reason {
            return Err(format!("the state of {name} cannot be changed: {reason}"));
        }
        let old = actor.controls.state();
        actor.set_state(state);
        wake();
        Ok(old)
    }
}

fn controls(actor: &Stats) -> [(Setting, &AtomicUsize); 3] {
    let controls = &actor.controls;
    [("capacity", &controls.capacity), ("bytes", &controls.capacity_bytes), ("batch", &controls.batch_max)]
        .map(|(key, control)| (Setting::new(Kind::Actor, actor.name, key), control))
}

pub(super) fn limits_of_actor(actor: &Stats) -> [(Setting, u64); 3] {
    controls(actor).map(|(setting, control)| (setting, control.load(Relaxed) as u64))
}

/// Returns whether a limit has changed. The caller must then wake the actor.
pub(super) fn limit_actor(actor: &Stats, value: impl Fn(&Setting) -> Option<u64>) -> bool {
    let mut has_changed = false;
    for (setting, control) in controls(actor) {
        if let Some(value) = value(&setting) {
            has_changed |= control.swap(value as usize, Relaxed) != value as usize;
        }
    }
    has_changed
}

pub(super) fn limits_of_gate(gate: &Gate) -> [(Setting, u64); 2] {
    [("slots", gate.slot_usage().1), ("bytes", gate.byte_usage().1)]
        .map(|(key, limit)| (Setting::new(Kind::Gate, gate.name(), key), limit as u64))
}

pub(super) fn limit_gate(gate: &Gate, value: impl Fn(&Setting) -> Option<u64>) {
    let [slots, bytes] = limits_of_gate(gate).map(|(setting, current)| value(&setting).unwrap_or(current) as usize);
    if (slots, bytes) != (gate.slot_usage().1, gate.byte_usage().1) {
        gate.resize(slots, bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Adds an actor. Returns it with the number of times that it was woken.
    fn add(registry: &Registry, name: &'static str) -> (Arc<Stats>, Arc<AtomicUsize>) {
        let (actor, woken) = (Arc::new(Stats::new(name, &["message"], 64, 1 << 20)), Arc::new(AtomicUsize::new(0)));
        let counter = woken.clone();
        registry.add_actor(&actor, move || _ = counter.fetch_add(1, Relaxed));
        (actor, woken)
    }

    #[test]
    fn limits_reach_later_actors_and_go_back_to_their_defaults() {
        let registry = Registry::default();
        let capacity = |name, value| (Setting::new(Kind::Actor, name, "capacity"), value);
        let ((first, first_woken), (_, wal_woken)) = (add(&registry, "peer-1"), add(&registry, "wal"));
        registry.set_limits(vec![capacity("peer", 300), capacity("peer-3", 400)]);
        let peers = [first, add(&registry, "peer-2").0, add(&registry, "peer-3").0];
        let capacities = || peers.each_ref().map(|peer| peer.settings().capacity.unwrap());
        assert_eq!(capacities(), [300, 300, 400]);
        assert_eq!((first_woken.load(Relaxed), wal_woken.load(Relaxed)), (1, 0));
        assert_eq!(registry.default_of(&capacity("peer", 0).0), Some(64));
        registry.set_limits(Vec::new());
        assert_eq!(capacities(), [64; 3]);
    }

    #[test]
    fn gates_are_resized() {
        let (registry, gate) = (Registry::default(), Gate::new("proposals", 10, 1_000));
        registry.add_gate(&gate);
        registry.set_limits(vec![(Setting::new(Kind::Gate, "proposals", "slots"), 3)]);
        assert_eq!((gate.slot_usage(), gate.byte_usage()), ((0, 3), (0, 1_000)));
        registry.set_limits(Vec::new());
        assert_eq!(gate.slot_usage(), (0, 10));
    }

    #[test]
    fn a_pause_outlasts_changes_of_limits() {
        let registry = Registry::default();
        let (wal, _) = add(&registry, "wal");
        assert_eq!(registry.set_state("wal", ActorState::Paused), Ok(ActorState::Running));
        registry.set_limits(vec![(Setting::new(Kind::Actor, "wal", "batch"), 2)]);
        assert_eq!(wal.controls.next_batch_max(), 0);
        let refusal = registry.set_state("waal", ActorState::Paused).unwrap_err();
        assert_eq!(refusal, r#"there is no actor "waal"; there are wal"#);
    }
}
