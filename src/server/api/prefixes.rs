//! Counts the bytes of long responses and the events of watches for their prefixes. They are sent after their handler has
//! returned.

use std::sync::Arc;

use actd_client::pb::record::RawEvent;
use actd_control::accounts::{Accounts, prefixes::Count};
use actd_store::watch;
use bytes::Bytes;
use tonic::Response;

use crate::node::{Caller, Replica, load::KeyUse};

/// An extension of a long response. The body of the response counts its bytes here.
pub(super) struct LongRead {
    accounts: Arc<Accounts>,
    runtime_number: usize,
    key: Bytes,
}

impl LongRead {
    /// Counts a read whose response will be long.
    pub(super) fn start(replica: &Replica, caller: &Caller, read: KeyUse<'_>) -> Self {
        replica.count_read(caller, read, 0);
        let accounts = replica.accounts().clone();
        let key = Bytes::copy_from_slice(read.key);
        Self { accounts, runtime_number: caller.runtime_number(), key }
    }

    pub(super) fn attach_to<T>(self, mut response: Response<T>) -> Response<T> {
        response.extensions_mut().insert(Arc::new(self));
        response
    }

    pub(super) fn count_sent(&self, bytes: usize) {
        self.accounts.prefixes.count_response(self.runtime_number, &self.key, None, bytes);
    }
}

/// Events do not count towards rate limits. Otherwise each new watcher would slow down the writers.
pub(super) fn count_events(accounts: &Accounts, runtime_number: usize, response: &watch::Response) {
    for event in response.events() {
        let counts = [(Count::Events, 1), (Count::SentBytes, event.len())];
        accounts.prefixes.count(runtime_number, RawEvent::key_in(event).unwrap_or_default(), counts);
    }
}
