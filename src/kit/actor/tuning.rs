//! Limits of actors and gates, and budgets. A gate limits the requests in progress; it is not a feature gate. Operators can change
//! these limits while the server runs: over HTTP, or in the configuration file, which is read again after SIGHUP. Other
//! settings are read only at the start.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Whether an actor handles the messages in its inbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ActorState {
    Running,
    /// The actor handles no messages, so they wait in the inbox. It still handles control messages, such as raft's
    /// ticks.
    Paused,
    /// The actor handles the messages that are in the inbox now, and then pauses.
    Draining,
}

/// Settings of an actor. In new settings, `None` means that the actor keeps its current value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ActorSettings {
    /// Maximum number of messages in the inbox.
    pub capacity: Option<usize>,
    /// Maximum total size of the messages in the inbox.
    pub bytes: Option<usize>,
    /// Maximum number of messages that the actor handles at once; 0: no limit.
    pub batch: Option<usize>,
    pub state: Option<ActorState>,
}

/// Settings of a gate, which limits the requests in progress. In new settings, `None` means that the gate keeps its
/// current value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GateSettings {
    /// Maximum number of requests in progress.
    pub slots: Option<usize>,
    /// Maximum total size of the requests in progress.
    pub bytes: Option<usize>,
}

/// The budget of a user, of the name in a certificate, or of an address. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OwnerBudget {
    /// The share of the work that the owner gets when a gate is full. The usual weight is 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
    /// Limits the size of requests and responses together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
}

/// The budget of all keys that begin with a prefix. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PrefixBudget {
    /// Size of the keys, with all revisions that are not compacted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
    /// Limits the size of writes and of the responses to reads together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    /// Whether callers without a login see the name and the load of the prefix while authentication is enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub show: Option<bool>,
}

/// Settings from the configuration file that can change at runtime, by the name of the actor, gate, owner or prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tuning {
    pub actors: BTreeMap<String, ActorSettings>,
    pub gates: BTreeMap<String, GateSettings>,
    pub owners: BTreeMap<String, OwnerBudget>,
    pub prefixes: BTreeMap<String, PrefixBudget>,
}
