//! Changes the limits and the state (running or paused) of actors and gates while they run.
//!
//! All of them are atomics that the actor reads in its next turn, so a change loses no message. A paused actor still
//! handles control messages, for example the request to stop, and raft still ticks.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use actd_client::admin::limits::Kind;

use super::{
    Controls, Gate, Registry, Stats, knobs,
    placement::{self, MailboxLimit},
    tuning::{self, ActorState, Setting},
};

pub type Values = BTreeMap<Setting, u64>;

impl Registry {
    /// Pauses or resumes an actor. Returns its previous state.
    pub fn set_state(&self, name: &str, state: ActorState) -> Result<ActorState, String> {
        let Some((actor, wake)) = self.actor(name) else {
            return Err(tuning::unknown(Kind::Actor, name, self.actors().iter().map(|actor| actor.name)));
        };
        let info = placement::actor_info(name);
        let reason = match info.mailbox_limit {
            MailboxLimit::Clients => Some("it serves clients, including this request"),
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

fn setting(actor: &Stats, key: &str) -> Setting {
    Setting::new(Kind::Actor, actor.name, key)
}

fn bounds(actor: &Stats) -> [(Setting, &AtomicUsize); 3] {
    let Controls { capacity, capacity_bytes, batch_max, .. } = &actor.controls;
    [("test_capacity", capacity), ("test_bytes", capacity_bytes), ("test_batch", batch_max)]
        .map(|(key, bound)| (setting(actor, key), bound))
}

pub(super) fn limits_of_actor(actor: &Stats) -> impl Iterator<Item = (Setting, u64)> {
    let knobs = actor.knobs.iter().map(|knob| (setting(actor, knob.key()), knob.value()));
    let bounds = bounds(actor).map(|(setting, bound)| (setting, bound.load(Relaxed) as u64));
    knobs.chain(bounds).map(|(setting, value)| (setting.for_all_of_kind(), value))
}

/// Returns whether a limit has changed. The caller must then wake the actor.
pub(super) fn limit_actor(actor: &Stats, value: impl Fn(&Setting) -> Option<u64>) -> bool {
    let mut has_changed = false;
    for (setting, bound) in bounds(actor) {
        has_changed |= value(&setting).is_some_and(|value| bound.swap(value as usize, Relaxed) != value as usize);
    }
    for knob in &actor.knobs {
        has_changed |= value(&setting(actor, knob.key())).is_some_and(|value| knob.set(value));
    }
    has_changed
}

pub(super) fn limits_of_gate(gate: &Gate) -> [(Setting, u64); 2] {
    // A limit that is a knob has the knob's key, which lacks the prefix `test_`.
    [("test_slots", gate.slot_usage().max), ("test_bytes", gate.byte_usage().max)].map(|(key, limit)| {
        let knob = knobs::of(Kind::Gate, gate.name()).find(|knob| key.ends_with(knob.key));
        (Setting::new(Kind::Gate, gate.name(), knob.map_or(key, |knob| knob.key)), limit as u64)
    })
}

pub(super) fn limit_gate(gate: &Gate, value: impl Fn(&Setting) -> Option<u64>) {
    let [slots, bytes] = limits_of_gate(gate).map(|(setting, current)| value(&setting).unwrap_or(current) as usize);
    if slots != gate.slot_usage().max || bytes != gate.byte_usage().max {
        gate.resize(slots, bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::actor::gate::Usage;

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
        let capacity = |name, value| (Setting::new(Kind::Actor, name, "test_capacity"), value);
        let ((first, first_woken), (_, wal_woken)) = (add(&registry, "peer-1"), add(&registry, "wal"));
        registry.set_limits([capacity("peer", 300)].into());
        let peers = [first, add(&registry, "peer-2").0, add(&registry, "peer-3").0];
        let capacities = || peers.each_ref().map(|peer| peer.controls.capacity.load(Relaxed));
        assert_eq!(capacities(), [300; 3]);
        assert_eq!((first_woken.load(Relaxed), wal_woken.load(Relaxed)), (1, 0));
        assert_eq!(registry.default_of(&capacity("peer", 0).0), Some(64));
        registry.set_limits(Values::new());
        assert_eq!(capacities(), [64; 3]);
    }

    #[test]
    fn gates_are_resized() {
        let (registry, gate) = (Registry::default(), Gate::new("proposals", 10, 1_000));
        registry.add_gate(&gate);
        registry.set_limits([(Setting::new(Kind::Gate, "proposals", "slots"), 3)].into());
        assert_eq!((gate.slot_usage(), gate.byte_usage()), (Usage { used: 0, max: 3 }, Usage { used: 0, max: 1_000 }));
        registry.set_limits(Values::new());
        assert_eq!(gate.slot_usage(), Usage { used: 0, max: 10 });
    }

    #[test]
    fn a_pause_outlasts_changes_of_limits() {
        let registry = Registry::default();
        let (wal, _) = add(&registry, "wal");
        assert_eq!(registry.set_state("wal", ActorState::Paused), Ok(ActorState::Running));
        registry.set_limits([(Setting::new(Kind::Actor, "wal", "test_batch"), 2)].into());
        assert_eq!(wal.controls.next_batch_max(), 0);
        let refusal = registry.set_state("waal", ActorState::Paused).unwrap_err();
        assert_eq!(refusal, r#"there is no actor "waal"; valid names are wal"#);
    }
}
