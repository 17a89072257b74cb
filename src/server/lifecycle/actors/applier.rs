//! Passes the outputs of the applier to the other parts of this member.

use std::{sync::Arc, time::Instant};

use actd_control::{
    membership::{self, MembershipSender},
    monitor::slow_log::SlowCall,
};
use actd_kit::actor::timers::unix_time;
use actd_replica::{peer::Transport, snapshotter::transfer};
use actd_store::{
    apply::{self, ApplyNotice, InstallSnapshot, SlowEntry},
    auth::TokenChange,
    cluster::Members,
    lease_expirer::{self, LeaseNotice},
    storage::{self, StoreDir},
};

use crate::node::Handles;

pub(crate) struct ApplierOutputs {
    pub handles: Handles,
    pub transport: Arc<Transport>,
    pub membership: MembershipSender,
    /// The last three fields open a store that the leader has sent.
    pub stores: Arc<StoreDir>,
    pub store_options: storage::Options,
    pub settings: apply::Settings,
}

impl apply::Outputs for ApplierOutputs {
    fn notify_raft(&self, notice: ApplyNotice) {
        self.handles.raft.control(notice.into());
    }

    fn notify_lease_expirer(&self, notices: Vec<LeaseNotice>) {
        self.handles.leases.control(lease_expirer::Control::Notices(notices));
    }

    fn on_slow_entry(&self, entry: SlowEntry<'_>) {
        self.handles.monitor.add_slow_call(SlowCall::of_entry(&entry, unix_time()));
    }

    fn request_space_alarm(&self) {
        self.handles.guard.report_exceeded_quota();
    }

    fn change_tokens(&self, changes: &[TokenChange]) {
        self.handles.logins.tokens.update(changes, Instant::now());
    }

    fn install(&self, snapshot: InstallSnapshot) -> anyhow::Result<apply::Applier> {
        transfer::install(snapshot, &self.handles.storage, &self.stores, &self.store_options, &self.settings)
    }

    fn on_members_changed(&self, members: &Members) {
        self.transport.set_members(members.iter());
        if members.is_removed(self.handles.settings.member_id) {
            let _ = self.handles.removed.set(());
        }
    }

    fn on_first_request(&self, request_id: u64) {
        self.membership.control(membership::Control::FirstRequest(request_id));
    }
}
