//! Explains a store that is filled by old revisions: how much they take, and who compacts them, if anybody does.

use std::time::Duration;

use actd_client::admin::limits::format_bytes;

use super::{MemberObservation, Observation, format_time};

/// If old revisions take a smaller part of the store, a compaction would not help for long.
const PERCENT_MIN: u64 = 25;
/// A client may compact only once a day.
const CLIENT_INTERVAL_MAX: Duration = Duration::from_secs(25 * 3600);

#[derive(Default)]
pub(super) struct OldRevisions {
    /// `None` until this member has caught up. Before that, it applies compactions that can be very old.
    compact_revision: Option<i64>,
    /// The uptime at the last compaction. The store does not know the time of one before the start.
    compacted_at: Option<Duration>,
}

pub(super) struct Explanation {
    pub details: String,
    pub advice: String,
}

impl OldRevisions {
    pub(super) fn update(&mut self, now: &Observation) -> Option<Explanation> {
        if self.compact_revision.is_some_and(|known| known != now.compact_revision) {
            self.compacted_at = Some(now.uptime);
        }
        self.compact_revision = now.has_joined.then_some(now.compact_revision);
        if now.old_revision_bytes <= now.store_bytes / 100 * PERCENT_MIN {
            return None;
        }

        let was_ever_compacted = now.compact_revision > 0;
        let age = now.uptime - self.compacted_at.unwrap_or_default();
        let time = format_time(now.unix_time.saturating_sub(age));
        let last = match self.compacted_at {
            Some(_) => format!("the last compaction was at {time}"),
            None if was_ever_compacted => format!("the last compaction was before {time}"),
            None => "there has never been a compaction".to_owned(),
        };
        let leader = now.members.iter().find(|member| member.id == now.leader);
        let is_automatic = leader.and_then(MemberObservation::compacts_automatically);
        let prevention = match is_automatic {
            Some(true) => "Auto-compaction keeps too much history: shorten its retention, or raise the quota.",
            Some(false) if !was_ever_compacted || age > CLIENT_INTERVAL_MAX => {
                "No client runs compactions, so start all members with --auto-compaction-retention=1h."
            }
            Some(false) if self.compacted_at.is_some() => {
                "Auto-compaction is off, so make sure that a client compacts often enough, or raise the quota."
            }
            _ => "Find out which client is supposed to compact regularly, and whether it still does.",
        };
        let disarm = if now.has_space_alarm { ", then `actdctl alarm disarm`" } else { "" };
        Some(Explanation {
            details: format!("{} are old revisions, and {last}", format_bytes(now.old_revision_bytes)),
            advice: format!("Run `actdctl compaction now`{disarm}. {prevention}"),
        })
    }
}
