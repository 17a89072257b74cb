//! Opens watch streams, and passes hints to the hubs of all members.

use std::{collections::BTreeSet, sync::Arc};

use actd_client::admin::{load_report::OTHER_KEYS, problems::Details};
use actd_store::watch_hub::{
    self,
    hints::{Hint, PrefixId},
};

use super::{Caller, LocalMember};

/// A watcher is reported when it has been behind for this time. A shorter lag is normal for a new or busy watcher.
const BEHIND_SECONDS_MIN: u64 = 5;

pub struct Watches {
    pub(super) local: Arc<LocalMember>,
    /// The watch hub of each RPC runtime.
    pub hubs: Vec<watch_hub::HubClient>,
    pub loader: Arc<watch_hub::Loader>,
}

impl Watches {
    pub(super) fn new(local: Arc<LocalMember>, hubs: Vec<watch_hub::HubClient>) -> Self {
        let loader = watch_hub::Loader::new(
            local.limits().reader.clone(),
            local.limits().large_revisions.clone(),
            local.limits().free_memory.clone(),
            local.settings.row_bytes_max(),
        );
        Self { local, hubs, loader: Arc::new(loader) }
    }

    /// Opens a watch stream in the RPC runtime of the caller. Returns `None` if the member has stopped.
    pub async fn open(&self, caller: &Caller) -> Option<(watch_hub::Requests, watch_hub::Responses)> {
        let may_read = self.local.read_permission(caller).await;
        let client = watch_hub::StreamClient {
            owner: caller.owner.clone(),
            source: caller.source(),
            memory: caller.memory().clone(),
            may_read,
        };
        self.hubs[caller.runtime_number().saturating_sub(1)].open(client).await
    }

    /// Returns the watchers that have been behind longest, with their prefixes: at most one per owner and prefix.
    pub(crate) fn slowest(&self, shows_keys: bool) -> Vec<(watch_hub::SlowWatcher, String)> {
        let mut found: Vec<_> = self.hubs.iter().flat_map(|hub| hub.lag().to_vec()).collect();
        found.sort_by_key(|watcher| watcher.since);
        let prefixes = found.iter().map(|watcher| self.local.accounts.prefixes.name_of(&watcher.key, shows_keys));
        let mut seen = BTreeSet::new();
        let with_prefixes = found.iter().cloned().zip(prefixes);
        with_prefixes
            .filter(|(watcher, prefix)| seen.insert((watcher.owner.clone(), prefix.clone())))
            .take(watch_hub::SLOWEST_MAX)
            .collect()
    }

    /// Describes those of the slowest watchers that have been behind for some seconds.
    pub(crate) fn describe_slowest(&self, shows_keys: bool) -> Vec<Details> {
        let describe = |(watcher, prefix): (watch_hub::SlowWatcher, String)| {
            let prefix = Some(&prefix).filter(|prefix| *prefix != OTHER_KEYS);
            let below = prefix.map_or_else(String::new, |prefix| format!(" below {prefix}"));
            let reason = if watcher.is_blocked { ", because it is reading too slowly" } else { "" };
            let seconds = Some(watcher.since.elapsed().as_secs()).filter(|seconds| *seconds >= BEHIND_SECONDS_MIN)?;
            let text = format!("a watcher of {}{below} has been behind for {seconds} s{reason}", watcher.owner);
            Some(Details::new(text).owner(Some(&watcher.owner)).prefix(prefix))
        };
        self.slowest(shows_keys).into_iter().filter_map(describe).collect()
    }

    /// Called for each linearizable get of one key, with the revision of its response. See [`watch_hub::hints`].
    pub(super) fn on_get(&self, key: &[u8], revision: i64) {
        let hint = Hint { prefix: PrefixId::of_get(key), revision };
        self.hubs.iter().for_each(|hub| hub.offer_hint(hint));
        self.local.member_connections.offer_hint(hint);
    }

    /// Called when a hub accepts hints for other prefixes than before.
    pub(crate) fn on_prefixes_changed(&self) {
        self.local.member_connections.announce_prefixes();
    }
}
