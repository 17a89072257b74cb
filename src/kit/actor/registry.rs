//! All actors, gates and threads of the process, for metrics, the watchdog and operators.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{Gate, Stats, threads::ThreadStats};

#[derive(Clone, Default)]
pub struct Registry(Arc<Mutex<Entries>>);

#[derive(Default)]
struct Entries {
    actors: Vec<(Arc<Stats>, Wake)>,
    gates: Vec<Gate>,
    threads: Vec<ThreadStats>,
}

/// Function that wakes an actor, so that the actor uses new settings at once.
type Wake = Arc<dyn Fn() + Send + Sync>;

impl Registry {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add_actor(&self, actor: &Arc<Stats>, wake: impl Fn() + Send + Sync + 'static) {
        self.entries().actors.push((actor.clone(), Arc::new(wake)));
    }

    /// Removes an actor. For actors that stop before the process ends.
    pub fn remove_actor(&self, actor: &Arc<Stats>) {
        self.entries().actors.retain(|(entry, _)| !Arc::ptr_eq(entry, actor));
    }

    pub fn add_gate(&self, gate: &Gate) {
        self.entries().gates.push(gate.clone());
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

    pub fn gates(&self) -> Vec<Gate> {
        self.entries().gates.clone()
    }

    pub fn threads(&self) -> Vec<ThreadStats> {
        self.entries().threads.clone()
    }
}
