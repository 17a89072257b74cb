//! Durations of requests by type of request.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use actd_kit::metrics::{AtomicHistogram, MetricFamily};

/// The type of a request. Its name appears in metrics and logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    ReadonlyTxn,
    Put,
    Txn,
    DeleteRange,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    LeaseCheckpoint,
    Alarm,
    ClusterVersionSet,
    ClusterMemberAttrSet,
    DowngradeInfoSet,
    Authenticate,
    AuthEnable,
    AuthDisable,
    AuthUserAdd,
    AuthUserDelete,
    AuthUserChangePassword,
    AuthUserGrantRole,
    AuthUserRevokeRole,
    AuthRoleAdd,
    AuthRoleDelete,
    AuthRoleGrantPermission,
    AuthRoleRevokePermission,
    V2,
    LimitChange,
    Range,
    AuthStatus,
    AuthUserGet,
    AuthUserList,
    AuthRoleGet,
    AuthRoleList,
    DowngradeVersionTest,
    MemberChange,
}

impl RequestKind {
    /// Whether requests of this type administer the cluster and not its keys.
    pub fn is_administration(self) -> bool {
        !matches!(
            self,
            Self::ReadonlyTxn
                | Self::Put
                | Self::Txn
                | Self::DeleteRange
                | Self::LeaseGrant
                | Self::LeaseRevoke
                | Self::Authenticate
                | Self::V2
                | Self::Range
        )
    }
}

/// Number of values of [`RequestKind`].
pub const KINDS: usize = RequestKind::MemberChange as usize + 1;

/// Durations of requests. Each combination of a request type and a result (success or failure) has its own histogram,
/// which appears in `/metrics` after the first such request.
#[derive(Debug)]
pub struct RequestDurations {
    family: MetricFamily,
    /// Name of the label that contains the request type.
    kind_label: &'static str,
    /// An additional label with a fixed value.
    fixed_label: Option<(&'static str, &'static str)>,
    times: [[OnceLock<Arc<AtomicHistogram>>; 2]; KINDS],
}

impl RequestDurations {
    pub fn new(
        family: &MetricFamily,
        kind_label: &'static str,
        fixed_label: Option<(&'static str, &'static str)>,
    ) -> Self {
        let times = [const { [const { OnceLock::new() }; 2] }; KINDS];
        Self { family: family.clone(), kind_label, fixed_label, times }
    }

    pub fn record(&self, kind: RequestKind, success: bool, duration: Duration) {
        let new = || {
            let kind = format!("{kind:?}");
            let success = success.to_string();
            let labels = [(self.kind_label, &*kind), ("success", &success)];
            self.family.with(&labels.into_iter().chain(self.fixed_label).collect::<Vec<_>>())
        };
        self.times[kind as usize][usize::from(success)].get_or_init(new).record(duration);
    }
}
