//! All actors, gates and threads of the process, for metrics, the watchdog and operators.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use super::{
    Gate, Stats,
    control::{self, Values},
    knobs::Reading,
    placement::actor_info,
    threads::ThreadStats,
    tuning::Setting,
};

#[derive(Clone, Default)]
pub struct Registry(Arc<Mutex<Entries>>);

#[derive(Default)]
struct Entries {
    actors: Vec<(Arc<Stats>, Wake)>,
    gates: Vec<Gate>,
    threads: Vec<ThreadStats>,
    /// The limits with which the actors and gates were created.
    defaults: Values,
    /// The limits that override `defaults`. They also apply to actors that start later.
    limits: Values,
}

/// Function that wakes an actor, so that the actor uses new settings at once.
type Wake = Arc<dyn Fn() + Send + Sync>;

impl Entries {
    fn value(&self, setting: &Setting) -> Option<u64> {
        let of_kind = setting.for_all_of_kind();
        self.limits.get(setting).or_else(|| self.limits.get(&of_kind)).or_else(|| self.defaults.get(&of_kind)).copied()
    }
}

impl Registry {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add_actor(&self, actor: &Arc<Stats>, wake: impl Fn() + Send + Sync + 'static) {
        let mut entries = self.entries();
        entries.defaults.extend(control::limits_of_actor(actor));
        control::limit_actor(actor, |setting| entries.value(setting));
        entries.actors.push((actor.clone(), Arc::new(wake)));
    }

    /// Removes an actor. For actors that stop before the process ends.
    pub fn remove_actor(&self, actor: &Arc<Stats>) {
        self.entries().actors.retain(|(entry, _)| !Arc::ptr_eq(entry, actor));
    }

    pub fn add_gate(&self, gate: &Gate) {
        let mut entries = self.entries();
        entries.defaults.extend(control::limits_of_gate(gate));
        control::limit_gate(gate, |setting| entries.value(setting));
        entries.gates.push(gate.clone());
    }

    /// Sets the limits of all actors and gates. Those that `limits` lacks go back to their defaults. Requests in
    /// progress and queued messages are not affected.
    pub fn set_limits(&self, limits: Values) {
        let mut entries = self.entries();
        entries.limits = limits;
        for (actor, wake) in &entries.actors {
            if control::limit_actor(actor, |setting| entries.value(setting)) {
                wake();
            }
        }
        for gate in &entries.gates {
            control::limit_gate(gate, |setting| entries.value(setting));
        }
    }

    /// Returns the default of a setting, or `None` if no such actor has run on this member.
    pub fn default_of(&self, setting: &Setting) -> Option<u64> {
        self.entries().defaults.get(&setting.for_all_of_kind()).copied().or_else(|| setting.default_of_budget())
    }

    /// Formats a value of a setting. `None` stands for its default.
    pub fn format(&self, setting: &Setting, value: Option<u64>) -> String {
        value.or_else(|| self.default_of(setting)).map_or_else(|| "default".to_owned(), |value| setting.format(value))
    }

    pub(super) fn add_thread(&self, thread: ThreadStats) {
        self.entries().threads.push(thread);
    }

    pub fn actors(&self) -> Vec<Arc<Stats>> {
        self.entries().actors.iter().map(|(actor, _)| actor.clone()).collect()
    }

    pub(super) fn actor(&self, name: &str) -> Option<(Arc<Stats>, Wake)> {
        self.entries().actors.iter().find(|(actor, _)| actor.name == name).cloned()
    }

    /// Returns the total time for which an actor was busy. An actor `rpc` is all that its thread does, apart from the
    /// watch hub.
    pub fn busy_time(&self, actor: &Stats, now: Instant) -> Duration {
        let Some(number) = actor.name.strip_prefix("rpc-") else { return actor.busy_time(now) };
        let hub = self.actor(&format!("watch_hub-{number}"));
        let thread = self.threads().into_iter().find(|thread| *thread.name == *actor.name);
        thread.zip(hub).map_or(Duration::ZERO, |(thread, (hub, _))| thread.time_without_hub(hub.time_in_turns(now)))
    }

    /// Returns the total time for which a thread was busy, including a turn that hangs.
    pub fn thread_busy_time(&self, thread: &ThreadStats, now: Instant) -> Duration {
        let mut actors = self.actors().into_iter().filter(|actor| actor_info(actor.name).thread.name() == *thread.name);
        thread.busy_time(|| actors.find_map(|actor| actor.current_turn(now)).map_or(Duration::ZERO, |(_, time)| time))
    }

    /// Returns the state of all knobs.
    pub fn knobs(&self) -> Vec<Reading> {
        let now = Instant::now();
        let Entries { actors, gates, .. } = &*self.entries();
        let of_actors = actors.iter().flat_map(|(actor, _)| actor.knobs.iter().map(|knob| knob.read(actor.name, now)));
        of_actors.chain(gates.iter().flat_map(|gate| gate.knobs(now))).collect()
    }

    pub fn gates(&self) -> Vec<Gate> {
        self.entries().gates.clone()
    }

    pub fn threads(&self) -> Vec<ThreadStats> {
        self.entries().threads.clone()
    }
}
