//! The waits of this process for the CPU in the last seconds. Reading them is not free, so they are measured only while
//! work is slow.

use std::{collections::VecDeque, time::Duration};

use actd_kit::actor::threads::CpuWaits;

use crate::monitor::problems::Observation;

const SAMPLES: usize = 6;
/// Waiting for the CPU slows work down if it takes more than this share of the time.
const WAIT_SHARE_MAX: f64 = 0.3;
/// An observation is late if it comes so long after the one before.
const LATE_OBSERVATION: Duration = Duration::from_millis(1_500);

/// The uptime and the waits of the last observations, the oldest first.
#[derive(Default)]
pub(crate) struct RecentCpu(VecDeque<(Duration, Option<CpuWaits>)>);

impl RecentCpu {
    pub(super) fn update(&mut self, now: &Observation) {
        self.0.push_back((now.uptime, now.counters.cpu));
        self.0.drain(..self.0.len().saturating_sub(SAMPLES));
    }

    fn measured(&self) -> impl DoubleEndedIterator<Item = (Duration, CpuWaits)> {
        self.0.iter().filter_map(|(uptime, waits)| Some((*uptime, (*waits)?)))
    }

    /// In seconds per second.
    pub(crate) fn waits(&self) -> CpuWaits {
        match (self.measured().next(), self.measured().next_back()) {
            (Some((began, old)), Some((ended, new))) => new.per_second_since(&old, ended - began),
            _ => CpuWaits::default(),
        }
    }

    /// Whether the monitor itself has lacked CPU time.
    pub(crate) fn was_observation_late(&self) -> bool {
        self.0.iter().zip(self.0.iter().skip(1)).any(|(old, new)| new.0 - old.0 > LATE_OBSERVATION)
    }

    pub(crate) fn is_throttled(&self) -> bool {
        self.waits().throttled > WAIT_SHARE_MAX
    }

    /// Whether this member is throttled, or this is not known yet. Throttling makes syncs seem long on any disk.
    pub(crate) fn may_be_throttled(&self) -> bool {
        let has_just_begun_to_measure = self.measured().count() == 1 && self.0.len() > 1;
        self.is_throttled() || has_just_begun_to_measure
    }

    /// Whether threads wait for a core. A checkpoint needs much CPU time, so it then takes long on any disk.
    pub(crate) fn lacks_cores(&self) -> bool {
        self.waits().for_core > WAIT_SHARE_MAX
    }
}
