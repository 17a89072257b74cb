//! Opens watch streams, and passes hints to the hubs of all members.

use std::sync::Arc;

use actd_store::watch::{
    self,
    hints::{Hint, PrefixId},
};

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

    /// Called for each linearizable get of one key, with the revision of its response. See [`watch::hints`].
    pub fn on_get(&self, key: &[u8], revision: i64) {
        let hint = Hint { prefix: PrefixId::of_get(key), revision };
        self.hubs.iter().for_each(|hub| hub.offer_hint(hint));
        self.replica.member_connections.offer_hint(hint);
    }

    /// Called when a hub accepts hints for other prefixes than before.
    pub(crate) fn on_prefixes_changed(&self) {
        self.replica.member_connections.announce_prefixes();
    }
}
