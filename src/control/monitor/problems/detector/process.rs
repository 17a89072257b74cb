//! Finds the problems of this member's process: crashes, paused actors, and certificates that expire.

use std::time::Duration;

use actd_client::admin::{
    problems as kinds,
    problems::{Details, Severity},
};
use actd_kit::actor::placement::NEEDED_FOR_WRITES;

use crate::monitor::problems::{Found, Observation, format_time};

/// So many crashes in a row are a problem, until the member has run for [`STABLE_TIME`].
const CRASHES_MIN: usize = 3;
const STABLE_TIME: Duration = Duration::from_secs(300);
/// A certificate is reported if it is valid for less than this time.
const CERTIFICATE_VALIDITY_MIN: Duration = Duration::from_secs(30 * 24 * 3600);

pub(super) fn find_crashes(now: &Observation, found: &mut Found) {
    if now.crashes >= CRASHES_MIN && now.uptime < STABLE_TIME {
        let name = now.own_name();
        let text = format!("{name} has exited {} times in a row without a clean shutdown", now.crashes);
        found.add(&kinds::MEMBER_CRASHES, Details::new(text).member(name));
    }
}

pub(super) fn find_paused_actors(now: &Observation, found: &mut Found) {
    let mut needed_for_writes = Vec::new();
    let mut others = Vec::new();
    for actor in &now.paused_actors {
        // The text names the member, because `doctor` merges equal texts, and each member has its own advice.
        let details = Details::new(format!("{actor} on {}", now.own_name())).subject(actor);
        if is_needed_for_writes(actor) {
            needed_for_writes.push(details);
        } else {
            others.push(details);
        }
    }
    found.add_list(&kinds::WRITES_PAUSED, needed_for_writes);
    found.add_list(&kinds::ACTOR_PAUSED, others);
}

/// No client notices a paused WAL writer while a quorum of other members stores the entries.
pub(super) fn severity_of_pause(now: &Observation) -> Severity {
    for actor in &now.paused_actors {
        if is_needed_for_writes(actor) && actor != "wal" {
            return Severity::Critical;
        }
    }
    let other_voters = now.voters().filter(|voter| voter.id != now.own_id);
    let storing_voters = other_voters.filter(|voter| voter.is_connected && voter.obstacle.can_store()).count();
    if storing_voters >= now.quorum() { Severity::Warning } else { Severity::Critical }
}

fn is_needed_for_writes(actor: &str) -> bool {
    NEEDED_FOR_WRITES.contains(&actor)
}

/// Finds certificates that have expired, or expire soon.
pub(super) fn find_expiring_certificates(now: &Observation, found: &mut Found) {
    let mut expired = Vec::new();
    let mut expiring = Vec::new();
    for (file, valid_until) in &now.certificates {
        if *valid_until <= now.unix_time {
            expired.push(describe_certificate(file, *valid_until));
        } else if *valid_until - now.unix_time < CERTIFICATE_VALIDITY_MIN {
            expiring.push(describe_certificate(file, *valid_until));
        }
    }
    found.add_list(&kinds::CERTIFICATE_EXPIRED, expired);
    found.add_list(&kinds::CERTIFICATE_EXPIRES, expiring);
}

fn describe_certificate(file: &str, valid_until: Duration) -> Details {
    let time = format_time(valid_until);
    let day = &time[.."YYYY-MM-DD".len()];
    Details::new(format!("{file} is valid until {day}")).subject(file)
}
