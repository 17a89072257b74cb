//! Opens watch streams.

use std::sync::Arc;

use actd_store::watch;

use super::{Caller, Replica};

pub struct Watches {
    pub(super) replica: Arc<Replica>,
    /// The watch hub of each RPC runtime.
    pub hubs: Vec<watch::HubClient>,
}

impl Watches {
    /// Opens a watch stream in the RPC runtime of the caller. Returns `None` if the member has stopped.
    pub async fn open(&self, caller: &Caller) -> Option<(watch::Requests, watch::Responses)> {
        let may_read = self.replica.watch_permission(caller).await;
        self.hubs[caller.runtime_number().saturating_sub(1)].open(may_read).await
    }
}
