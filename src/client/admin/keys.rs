//! The responses of `/du`, `/blame` and `/revision`: the size and the history of keys.

use serde::{Deserialize, Serialize};

/// The response from `/du`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PrefixSizes {
    #[serde(flatten)]
    pub total: PrefixSize,
    /// The largest children, in descending order of size.
    pub children: Vec<ChildSize>,
    pub others: OtherChildren,
    /// The owners that wrote this data, largest share first. Only set with `writers=true`.
    pub writers: Vec<Writer>,
    /// Members whose writer information is unavailable.
    pub missing_members: Vec<MissingMember>,
}

/// An owner and its share of the stored bytes, estimated by sampling.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Writer {
    /// `None` if the writer is unknown.
    pub name: Option<String>,
    pub share: f64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PrefixSize {
    /// If the prefix is not valid UTF-8, this is for display only, and `prefix_base64` holds the exact bytes.
    pub prefix: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix_base64: Option<String>,
    /// Number of live keys.
    pub keys: u64,
    /// Includes old revisions that have not been compacted.
    pub bytes: u64,
    /// `None` if the prefix is small, or if its growth is not known yet.
    pub growth_bytes_per_hour: Option<i64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChildSize {
    #[serde(flatten)]
    pub size: PrefixSize,
    /// Whether the child is a single key.
    pub is_key: bool,
}

/// Totals for the remaining children.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OtherChildren {
    pub count: u64,
    pub keys: u64,
    pub bytes: u64,
}

/// The response from `/blame`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyChanges {
    /// The newest change comes first.
    pub changes: Vec<KeyChange>,
    pub missing_members: Vec<MissingMember>,
}

/// A change to a key. `time`, `by` and `from` are `None` if unknown.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyChange {
    pub revision: i64,
    pub key: String,
    /// `created`, `changed` or `deleted`.
    pub change: String,
    pub time: Option<String>,
    pub by: Option<String>,
    pub from: Option<String>,
}

/// A member that could not be queried.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MissingMember {
    pub name: String,
    pub reason: String,
}

/// The response from `/revision`. IDs are hexadecimal.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RevisionAt {
    /// `None` if the member was down or lagging at that time, or no longer has the record.
    pub revision: Option<i64>,
    pub oldest_revision: Option<i64>,
    /// The first second, at or after the requested one, whose revision is known and not compacted.
    pub next_readable_second: Option<u64>,
    pub cluster_id: String,
    pub identity: String,
    pub epoch: String,
    pub epoch_links: Vec<String>,
    /// Empty if there is no continuous backup.
    pub backup_url: String,
    /// When the member received the request, in Unix milliseconds on its own clock.
    pub received_ms: i64,
    pub answered_ms: i64,
}

impl RevisionAt {
    /// Returns the cluster ID, the identity and the epoch. 0 means unknown.
    pub fn ids(&self) -> [u64; 3] {
        [&self.cluster_id, &self.identity, &self.epoch].map(|id| u64::from_str_radix(id, 16).unwrap_or(0))
    }
}
