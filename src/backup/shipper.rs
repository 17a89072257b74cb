//! Decides whether this member ships the backup, and notices when it is late.
//!
//! There is no election: each member decides from the reports of the others. While they disagree, two members ship, which
//! does no harm.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The backup is late if a change is not in it after this time.
pub const DELAY_MAX: Duration = Duration::from_secs(5);

/// What a member tells the others about its part in the backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ShipperState {
    /// It has no `--backup-url`, is behind its cluster, or cannot reach the target.
    #[default]
    Unable,
    Ready,
    Shipping,
}

/// Hashes of the flags that must be equal on all members. `None` if a flag is not set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSettings {
    pub url_hash: Option<u32>,
    pub key_hash: Option<u32>,
}

impl BackupSettings {
    /// Says how the settings of another member differ.
    pub fn difference(self, other: Self) -> Option<&'static str> {
        match (other.url_hash, other.key_hash) {
            (None, _) => Some("has no --backup-url"),
            (url_hash, _) if url_hash != self.url_hash => Some("has another --backup-url"),
            (_, key_hash) if key_hash == self.key_hash => None,
            (_, None) => Some("has no --backup-key-file"),
            _ if self.key_hash.is_none() => Some("has a --backup-key-file, but this member has none"),
            _ => Some("has another key in its --backup-key-file"),
        }
    }
}

/// The member with the lowest rank ships. The leader comes last, because all writes wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    pub is_leader: bool,
    pub is_voter: bool,
    pub member_id: u64,
}

/// What is known about this member and the others at one moment.
#[derive(Clone, Debug)]
pub struct Observation {
    /// Time since the start of the process.
    pub uptime: Duration,
    pub rank: Rank,
    /// The connected members.
    pub others: Vec<(Rank, ShipperState)>,
    /// Whether this member has a leader, applies new entries in time, and has a disk that is neither full nor damaged.
    pub is_current: bool,
    /// Whether other members encrypt the backup, and this one has no key.
    pub lacks_key: bool,
    pub applied_index: u64,
    /// The backup contains the changes up to this index.
    pub uploaded_index: u64,
    /// Whether the last attempt to upload changes has failed.
    pub has_failed: bool,
}

#[derive(Debug, Default)]
pub struct Shipper {
    pub is_shipping: bool,
    /// An index that is not in the backup yet, and the uptime at which it was applied.
    pending: Option<(u64, Duration)>,
    /// How long the backup has been behind, if that is too long.
    pub delay: Option<Duration>,
}

impl Shipper {
    /// Returns what this member reports to the others.
    pub fn update(&mut self, now: &Observation) -> ShipperState {
        let better = || now.others.iter().filter(|(rank, _)| *rank < now.rank).map(|(_, state)| *state);
        self.is_shipping = match self.is_shipping {
            _ if now.lacks_key => false,
            // Continue until another member has really taken over.
            true if !now.is_current => now.others.iter().all(|(_, state)| *state != ShipperState::Shipping),
            true => better().all(|state| state != ShipperState::Shipping),
            false => now.is_current && better().all(|state| state == ShipperState::Unable),
        };
        // Without changes, only a failure shows that the target is away.
        let is_done = |index| index <= now.uploaded_index && !now.has_failed;
        self.pending = match self.pending {
            _ if !self.is_shipping || is_done(now.applied_index) => None,
            Some((index, since)) if !is_done(index) => Some((index, since)),
            _ => Some((now.applied_index, now.uptime)),
        };
        self.delay = self.pending.map(|(_, since)| now.uptime - since).filter(|delay| *delay >= DELAY_MAX);
        match self.is_shipping {
            _ if !now.is_current || now.lacks_key || self.delay.is_some() => ShipperState::Unable,
            true if now.uploaded_index > 0 => ShipperState::Shipping,
            _ => ShipperState::Ready,
        }
    }
}
