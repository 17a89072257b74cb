//! What members tell each other about their part in the continuous backup.

use serde::{Deserialize, Serialize};

/// A member's role in the backup, which it reports to the other members.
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
            (url_hash, _) if url_hash != self.url_hash => Some("has a different --backup-url"),
            (_, key_hash) if key_hash == self.key_hash => None,
            (_, None) => Some("has no --backup-key-file"),
            _ if self.key_hash.is_none() => Some("has a --backup-key-file, but this member has none"),
            _ => Some("has a different key in its --backup-key-file"),
        }
    }
}
