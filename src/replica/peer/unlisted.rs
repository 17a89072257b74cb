//! Finds the members of the cluster that are missing from this member's list.
//!
//! A member's list can be old: the member was down while others joined, or it has just joined and has no log yet. So
//! this member may not know the leader that sends messages to it. etcd accepts raft messages from every sender. But a
//! wrong message can change the term or replace log entries, so this transport first looks for the sender in the lists
//! of the other members. Until it is found there, its requests are refused. Raft sends its messages again.

use std::{
    sync::{Arc, PoisonError, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_kit::actor::shell::exit_on_panic;
use actd_store::cluster::Member;
use http::HeaderMap;

use super::{client::ask_all, transport::Transport, wire};

/// Minimum time between two requests for the lists. Otherwise each refused request would cause several others.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// If no known member has answered this many fetches in a row, the sender's own list is trusted. This takes at least a
/// minute, so a stranger cannot take advantage of a short network failure.
const UNANSWERED_FETCHES_MAX: u32 = 60;

impl Transport {
    /// Returns whether the member `id` may send requests. If it is unknown, starts to look for it in the lists of other
    /// members. `headers` come from the sender's request.
    pub(super) fn accepts_sender(self: &Arc<Self>, id: u64, headers: &HeaderMap) -> bool {
        if self.peer(id).is_some() {
            return true;
        }
        self.look_for_members(wire::peer_urls(headers).collect());
        false
    }

    /// Fetches the lists of the known members, and connects to the members that are missing in the own list. If no
    /// member is known, or none answers for a long time, fetches the list from `sender_urls`. All members can have been
    /// replaced while this member was down.
    fn look_for_members(self: &Arc<Self>, sender_urls: Vec<String>) {
        let urls = self.known_urls();
        // If this is the only member of its cluster, its own list is the newest.
        if urls.is_empty() && self.shared.events.is_listed(self.shared.member_id) {
            return;
        }
        {
            let mut last_fetch = self.last_list_fetch.lock().unwrap_or_else(PoisonError::into_inner);
            if last_fetch.is_some_and(|time| time.elapsed() < FETCH_INTERVAL) {
                return;
            }
            *last_fetch = Some(Instant::now());
        }
        let transport = self.clone();
        self.shared.background_runtime.spawn(exit_on_panic("member lists", async move {
            let mut members = transport.fetch_members(&urls).await;
            if !members.is_empty() {
                transport.unanswered_list_fetches.store(0, Relaxed);
            } else if transport.unanswered_list_fetches.fetch_add(1, Relaxed) >= UNANSWERED_FETCHES_MAX
                || urls.is_empty()
            {
                members = transport.fetch_members(&sender_urls).await;
            }
            for member in members.iter().filter(|member| !transport.shared.events.is_listed(member.id)) {
                transport.add_unlisted_peer(member.id, &member.peer_urls);
            }
        }));
    }

    /// Returns the members in the lists that are available at `urls`.
    async fn fetch_members(&self, urls: &[String]) -> Vec<Member> {
        let lists = ask_all(urls, |url| self.client.members(url, FETCH_TIMEOUT)).await;
        let of_this_cluster = lists.into_iter().flatten().filter(|list| list.cluster_id == self.shared.cluster_id);
        of_this_cluster.flat_map(|list| list.members).collect()
    }
}
