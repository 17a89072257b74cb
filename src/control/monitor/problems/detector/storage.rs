//! Finds disks that hang or are full, and a store that approaches its quota or outgrows the memory limit.

use std::time::Duration;

use actd_client::admin::{
    limits::{format_bytes, format_size_limit},
    problems as kinds,
    problems::{About, Details},
};

use super::Detector;
use crate::{
    guard::{
        DiskFault,
        disks::{DiskObservation, LOG_WRITE_TIME_MAX, STORE_SYNC_TIME_MAX},
    },
    monitor::problems::{Found, MemoryObservation, Observation, old_revisions::Explanation},
};

/// Replaces [`STORE_SYNC_TIME_MAX`] under a CPU limit, which delays checkpoints even on a healthy disk.
const THROTTLED_STORE_SYNC_TIME_MAX: Duration = Duration::from_secs(60);
/// Percentage of the quota from which the store counts as almost full.
const QUOTA_PERCENT_MAX: u64 = 80;
/// The growth of the store is computed from sizes of at most this age.
const GROWTH_PERIOD: Duration = Duration::from_secs(600);
const GROWTH_SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Before this time has passed, the growth of the store is unknown.
const GROWTH_PERIOD_MIN: Duration = Duration::from_secs(60);
/// The time until the store is full is shown only if it is shorter than this.
const FORECAST_MINUTES_MAX: u64 = 600;

/// The size of the store at one observation.
pub(super) struct StoreSize {
    uptime: Duration,
    bytes: u64,
}

impl Detector {
    pub(super) fn find_disk_problems(&mut self, now: &Observation, found: &mut Found) {
        self.find_hanging_disk(now, found);
        if let Some(fault) = now.aside_for {
            let name = now.own_name();
            let text = if fault == DiskFault::Full {
                format!("{name}, because of a full disk")
            } else {
                format!("{name}, because its writes to disk have stalled")
            };
            found.add(&kinds::STEPPED_ASIDE, text);
        }
        find_full_disk(now, found);
    }

    fn find_hanging_disk(&self, now: &Observation, found: &mut Found) {
        let store_sync_time_max =
            if self.diagnosis.is_throttled() { THROTTLED_STORE_SYNC_TIME_MAX } else { STORE_SYNC_TIME_MAX };
        // Without a core, a write takes seconds even on a healthy disk.
        let is_blocked = |thread| !self.diagnosis.is_cpu_bound(thread, now);
        if now.log_write_time > LOG_WRITE_TIME_MAX && is_blocked("wal") {
            let seconds = now.log_write_time.as_secs();
            found.add(&kinds::DISK_HANGS, format!("a WAL write has been stuck for {seconds} s"));
        } else if now.store_sync_time > store_sync_time_max && is_blocked("store-writer") {
            let seconds = now.store_sync_time.as_secs();
            found.add(&kinds::DISK_HANGS, format!("a store fsync has been stuck for {seconds} s"));
        }
    }

    pub(super) fn find_store_problems(&mut self, now: &Observation, found: &mut Found) {
        if now.has_corrupt_alarm {
            found.add(&kinds::CORRUPT, String::new());
        }
        self.sample_store_size(now);

        let old_revisions = self.old_revisions.update(now);
        for kind in [&kinds::STORE_FULL, &kinds::STORE_FILLS] {
            let advice = match &old_revisions {
                Some(old_revisions) => old_revisions.advice.clone(),
                None => kind.advice.to_owned(),
            };
            self.advice.insert(kind.id, advice);
        }

        let Some(quota) = now.quota_bytes else {
            // This member has no quota, but another one can have raised the alarm.
            if now.has_space_alarm {
                found.add(&kinds::STORE_FULL, String::new());
            }
            return;
        };
        let is_almost_full = now.store_bytes >= quota / 100 * QUOTA_PERCENT_MAX;
        let kind = if now.has_space_alarm && is_almost_full {
            &kinds::STORE_FULL
        } else if now.has_space_alarm {
            &kinds::SPACE_ALARM_LEFT
        } else if is_almost_full {
            &kinds::STORE_FILLS
        } else {
            return;
        };
        found.add(kind, self.describe_store(now, quota, old_revisions));
    }

    pub(super) fn find_memory_shortage(&mut self, now: &Observation, found: &mut Found) {
        let MemoryObservation { limit, need, need_after_compaction } = now.memory;
        // The warning ends only well below its threshold, so that it does not come and go with each compaction.
        self.is_memory_short = need.is_short(limit) || self.is_memory_short && !need.has_room(limit);
        if !self.is_memory_short {
            return;
        }
        let compaction = if need_after_compaction.has_room(limit) {
            format!("a compaction would reduce this to {}", format_bytes(need_after_compaction.bytes(limit)))
        } else {
            "a compaction alone would not help enough".to_owned()
        };
        let text = format!(
            "{} may need {} of its {}; a limit of {} would suffice; {compaction}",
            now.own_name(),
            format_bytes(need.bytes(limit)),
            format_bytes(limit),
            format_size_limit(Some(need.sufficient_limit())),
        );
        found.add(&kinds::MEMORY_SHORT, text);
    }

    fn sample_store_size(&mut self, now: &Observation) {
        let is_sample_due = match self.store_sizes.back() {
            Some(newest) => now.uptime - newest.uptime >= GROWTH_SAMPLE_INTERVAL,
            None => true,
        };
        if is_sample_due {
            self.store_sizes.push_back(StoreSize { uptime: now.uptime, bytes: now.store_bytes });
        }
        while let Some(oldest) = self.store_sizes.front()
            && now.uptime - oldest.uptime > GROWTH_PERIOD
        {
            self.store_sizes.pop_front();
        }
    }

    /// Lists the known facts about the size of the store.
    fn describe_store(&self, now: &Observation, quota: u64, old_revisions: Option<Explanation>) -> Details {
        let mut facts = vec![format!("{} of {}", format_bytes(now.store_bytes), format_bytes(quota))];
        if let Some(bytes_per_minute) = self.growth_per_minute(now) {
            facts.push(describe_growth(now, quota, bytes_per_minute));
        }
        if let Some(writer) = &now.main_writer {
            facts.push(format!("mostly written by {writer}"));
        }
        if let Some(prefix) = &now.largest_prefix {
            facts.push(format!("most of it below {prefix}"));
        }
        let facts = facts.join(", ");
        let text = match old_revisions {
            Some(old_revisions) => format!("{facts}; {}", old_revisions.details),
            None => facts,
        };

        let mut details = Details::new(text).owner(now.main_writer.as_ref()).prefix(now.largest_prefix.as_ref());
        // Each prefix in the text must also be in `about`, so that it can be hidden.
        if now.growing_prefix.is_some() && now.growing_prefix != now.largest_prefix {
            details.about.push(About { prefix: now.growing_prefix.clone(), ..About::default() });
        }
        details
    }

    /// Returns by how many bytes the store grows per minute. `None` if it does not grow, or if the process has not run
    /// long enough.
    fn growth_per_minute(&self, now: &Observation) -> Option<u64> {
        let oldest = self.store_sizes.front()?;
        let period = now.uptime - oldest.uptime;
        if period < GROWTH_PERIOD_MIN {
            return None;
        }
        let added_bytes = now.store_bytes.saturating_sub(oldest.bytes);
        let bytes_per_minute = added_bytes * 60 / period.as_secs();
        if bytes_per_minute > 0 { Some(bytes_per_minute) } else { None }
    }
}

fn describe_growth(now: &Observation, quota: u64, bytes_per_minute: u64) -> String {
    let growth = format_bytes(bytes_per_minute);
    let minutes = quota.saturating_sub(now.store_bytes) / bytes_per_minute;
    let is_full_soon = (1..FORECAST_MINUTES_MAX).contains(&minutes);
    match &now.growing_prefix {
        Some(prefix) if is_full_soon => {
            format!("grows by {growth} per minute (mostly below {prefix}) and will be full in {minutes} minutes")
        }
        Some(prefix) => format!("grows by {growth} per minute (mostly below {prefix})"),
        None if is_full_soon => format!("grows by {growth} per minute and will be full in {minutes} minutes"),
        None => format!("grows by {growth} per minute"),
    }
}

fn find_full_disk(now: &Observation, found: &mut Found) {
    // Nothing is known about the disks if they do not respond.
    let Some(fullest) = now.disks.iter().min_by_key(|disk| bytes_above_reserve(disk)) else { return };
    let kind = if now.is_disk_full {
        &kinds::DISK_FULL
    } else if bytes_above_reserve(fullest) < fullest.reserve_bytes {
        &kinds::DISK_FILLS
    } else {
        return;
    };

    let mut sentences = vec![describe_free_space(fullest)];
    if let Some(bytes) = now.store_overflow_bytes {
        sentences.push(format!("changes wait in memory until {} are free for a checkpoint", format_bytes(bytes)));
    }
    if let Some(keys) = now.deletable_keys {
        sentences.push(format!("there is room to delete about {keys} keys before the next compaction"));
    }
    if now.needs_write_to_compact {
        sentences.push("to free the space of the last deletion, put one small key and compact again".to_owned());
    }
    found.add(kind, sentences.join("; "));
}

fn bytes_above_reserve(disk: &DiskObservation) -> u64 {
    disk.space.usable_bytes().saturating_sub(disk.reserve_bytes)
}

fn describe_free_space(disk: &DiskObservation) -> String {
    let DiskObservation { path, space, reserve_bytes } = disk;
    let free = format_bytes(space.free_bytes);
    let lacks_inodes = space.usable_bytes() < space.free_bytes;
    match space.free_inodes {
        Some(inodes) if lacks_inodes => format!("{path} has {free} free, but only {inodes} inodes"),
        _ => format!("{path} has {free} free, and the reserve is {}", format_bytes(*reserve_bytes)),
    }
}
