//! The responses of `/gates` and `/budgets`, and those to changes of limits.
//!
//! The server parses new limits with its own types, which refuse unknown fields. The types here accept them, so that a
//! client can read the response of a newer server.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ActorLimits {
    pub capacity: Option<usize>,
    pub bytes: Option<usize>,
    pub batch: Option<usize>,
    /// `running`, `paused` or `draining`.
    pub state: Option<String>,
}

/// An item in the response of `/gates`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GateLoad {
    pub name: String,
    pub slots_used: usize,
    pub bytes_used: usize,
    pub waiting: usize,
    pub waits: u64,
    /// How many requests are admitted at the moment. This follows the load.
    pub window: usize,
    pub settings: GateLimits,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GateLimits {
    pub slots: usize,
    pub bytes: usize,
}

/// The response to a change of an actor or a gate.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangedSettings {
    pub name: String,
    pub changed: BTreeMap<String, ChangedValue>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangedValue {
    pub old: String,
    pub new: String,
}

/// The response of `/budgets`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BudgetReport {
    pub version: u64,
    pub owners: BTreeMap<String, OwnerLimits>,
    pub prefixes: BTreeMap<String, PrefixReport>,
    /// Members that run etcd, or that are not connected.
    pub members_without_budgets: Vec<String>,
}

/// `None` means no limit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnerLimits {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PrefixReport {
    pub budget: PrefixAmounts,
    pub used: PrefixAmounts,
}

/// In a budget, `None` means no limit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PrefixAmounts {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<u64>,
}
