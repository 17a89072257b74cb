//! Feature gates: switches for features that are experimental (alpha, off by default) or nearly stable (beta, on by
//! default). This module parses and stores the switches. The features are implemented in other modules.

use std::collections::BTreeMap;

use actd_kit::go::syntax::parse_bool;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Alpha,
    Beta,
}

impl Stage {
    pub fn name(self) -> &'static str {
        match self {
            Stage::Alpha => "ALPHA",
            Stage::Beta => "BETA",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeatureGate {
    pub name: &'static str,
    pub stage: Stage,
    pub default: bool,
    pub help: &'static str,
    /// The reason why this gate changes nothing. `None` if it has an effect.
    pub no_effect_reason: Option<&'static str>,
}

const fn gate(name: &'static str, stage: Stage, default: bool, help: &'static str) -> FeatureGate {
    FeatureGate { name, stage, default, help, no_effect_reason: None }
}

impl FeatureGate {
    const fn no_effect(mut self, reason: &'static str) -> Self {
        self.no_effect_reason = Some(reason);
        self
    }
}

pub(crate) const ALL_ALPHA: &str = "AllAlpha";
pub(crate) const ALL_BETA: &str = "AllBeta";
pub(crate) const LEASE_CHECKPOINT: &str = "LeaseCheckpoint";
pub(crate) const LEASE_CHECKPOINT_PERSIST: &str = "LeaseCheckpointPersist";

pub static FEATURE_GATES: &[FeatureGate] = &[
    gate(ALL_ALPHA, Stage::Alpha, false, "sets all alpha gates that are not set by name"),
    gate(ALL_BETA, Stage::Beta, false, "sets all beta gates that are not set by name"),
    gate(
        "CompactHashCheck",
        Stage::Alpha,
        false,
        "the leader compares the compaction hashes of all members and raises the CORRUPT alarm if they differ",
    ),
    gate(
        "FastLeaseKeepAlive",
        Stage::Beta,
        true,
        "the leader renews leases even if it takes more than a second to apply all committed entries",
    ),
    gate(
        "InitialCorruptCheck",
        Stage::Alpha,
        false,
        "after a restart a member compares its data with the other members, and exits if it differs",
    ),
    gate(
        LEASE_CHECKPOINT,
        Stage::Alpha,
        false,
        "the leader replicates the remaining TTL of leases; without it, leases get their full TTL again when the \
         leader changes",
    ),
    gate(
        LEASE_CHECKPOINT_PERSIST,
        Stage::Alpha,
        false,
        "stores the replicated remaining TTL on disk, so that it survives a restart; needs LeaseCheckpoint",
    ),
    gate(
        "PriorityRequest",
        Stage::Alpha,
        false,
        "accepts lease revocations when other writes are rejected because of overload",
    ),
    gate(
        "SetMemberLocalAddr",
        Stage::Alpha,
        false,
        "connects to other members from an IP address in --initial-advertise-peer-urls",
    ),
    gate(
        "StopGRPCServiceOnDefrag",
        Stage::Alpha,
        false,
        "the gRPC health service reports NOT_SERVING while this member defragments",
    )
    .no_effect("requests are served during a defragmentation"),
    gate(
        "TxnModeWriteWithSharedBuffer",
        Stage::Beta,
        true,
        "write transactions of etcd's storage engine use a shared buffer",
    )
    .no_effect(super::flags::NO_BBOLT),
];

/// State of the feature gates. Stores only gates that were set, by name or through AllAlpha and AllBeta.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeatureGates {
    configured_gates: BTreeMap<&'static str, bool>,
}

impl FeatureGates {
    /// Returns whether the gate `name` is enabled.
    ///
    /// # Panics
    /// If there is no gate with this name.
    pub fn enabled(&self, name: &str) -> bool {
        let gate = find(name).unwrap_or_else(|| panic!("no feature gate is called {name}"));
        self.configured_gates.get(gate.name).copied().unwrap_or(gate.default)
    }

    /// Returns the gates that have no effect although they were changed from their default: the name of each gate, and
    /// the reason why it has no effect.
    pub(crate) fn changed_without_effect(&self) -> impl Iterator<Item = (&'static str, &'static str)> + '_ {
        let is_changed = |gate: &&FeatureGate| self.enabled(gate.name) != gate.default;
        FEATURE_GATES.iter().filter(is_changed).filter_map(|gate| Some((gate.name, gate.no_effect_reason?)))
    }

    /// Every gate, and whether it is enabled.
    pub fn states(&self) -> impl Iterator<Item = (&'static FeatureGate, bool)> + '_ {
        FEATURE_GATES.iter().map(|gate| (gate, self.enabled(gate.name)))
    }

    /// Parses `A=true,B=false` and sets these gates; others keep their state. Changes nothing on an error.
    pub fn apply(&mut self, text: &str) -> Result<(), String> {
        let mut named = BTreeMap::new();
        for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').ok_or_else(|| format!("missing bool value for {pair}"))?;
            let (name, value) = (name.trim(), value.trim());
            let is_enabled = parse_bool(value).ok_or_else(|| {
                format!("invalid value of {name}={value}, err: strconv.ParseBool: parsing {value:?}: invalid syntax")
            })?;
            named.insert(name, is_enabled);
        }
        let mut configured_gates = self.configured_gates.clone();
        for (name, is_enabled) in &named {
            let gate = find(name).ok_or_else(|| format!("unrecognized feature gate: {name}"))?;
            configured_gates.insert(gate.name, *is_enabled);
        }
        for (all, stage) in [(ALL_ALPHA, Stage::Alpha), (ALL_BETA, Stage::Beta)] {
            if let Some(is_enabled) = named.get(all) {
                for gate in FEATURE_GATES.iter().filter(|gate| gate.stage == stage) {
                    configured_gates.entry(gate.name).or_insert(*is_enabled);
                }
            }
        }
        self.configured_gates = configured_gates;
        Ok(())
    }
}

fn find(name: &str) -> Option<&'static FeatureGate> {
    FEATURE_GATES.iter().find(|gate| gate.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gates(text: &str) -> Result<FeatureGates, String> {
        let mut gates = FeatureGates::default();
        gates.apply(text)?;
        Ok(gates)
    }

    #[test]
    fn names_and_values_are_trimmed() {
        let gates = gates(" LeaseCheckpoint = true , FastLeaseKeepAlive=F,").expect("valid");
        assert!(gates.enabled("LeaseCheckpoint"));
        assert!(!gates.enabled("FastLeaseKeepAlive"));
        assert!(!gates.enabled("CompactHashCheck"));
    }

    #[test]
    fn the_gate_all_alpha_does_not_change_gates_set_by_name() {
        let gates = gates("LeaseCheckpoint=false,AllAlpha=true,AllBeta=false").expect("valid");
        let enabled: Vec<_> = gates.states().filter(|(_, is_enabled)| *is_enabled).map(|(gate, _)| gate.name).collect();
        assert!(!enabled.contains(&"LeaseCheckpoint"));
        assert!(!enabled.contains(&"FastLeaseKeepAlive"));
        assert!(enabled.contains(&"PriorityRequest") && enabled.contains(&"LeaseCheckpointPersist"));
    }

    #[test]
    fn invalid_settings_are_rejected_and_change_no_gate() {
        let mut gates = FeatureGates::default();
        for (text, error) in [
            ("LeaseCheckpoint", "missing bool value for LeaseCheckpoint"),
            (
                "LeaseCheckpoint=x",
                r#"invalid value of LeaseCheckpoint=x, err: strconv.ParseBool: parsing "x": invalid syntax"#,
            ),
            ("LeaseCheckpoint=true,Foo=true", "unrecognized feature gate: Foo"),
        ] {
            assert_eq!(gates.apply(text).unwrap_err(), error);
            assert_eq!(gates, FeatureGates::default());
        }
    }
}
