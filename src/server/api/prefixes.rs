//! Counts the events of watches for their prefixes.

use actd_client::pb::record::RawEvent;
use actd_control::accounts::{Accounts, prefixes::Count};
use actd_store::watch_hub;

/// Events do not count towards rate limits. Otherwise each new watcher would slow down the writers.
pub(super) fn count_events(accounts: &Accounts, runtime_number: usize, response: &watch_hub::Response) {
    for event in response.events() {
        let counts = [(Count::Events, 1), (Count::SentBytes, event.len())];
        accounts.prefixes.count(runtime_number, RawEvent::key_in(event).unwrap_or_default(), counts);
    }
}
