//! Passes a change of limits on to the other members at once, so that the operator learns which of them use it.
//! [`actd_control::accounts::limits`] describes the whole mechanism.

use std::time::Duration;

use actd_control::accounts::{core::FETCH_TIMEOUT, limits::stored::Document};
use actd_replica::peer::client::{self, ask_member};
use actd_store::{apply::View, cluster::Member};
use serde::{Deserialize, Serialize};

use super::Replica;

/// Time limit for another member to fetch and save a change. `actdctl` waits 5 s for the whole answer.
const DELIVERY_TIMEOUT: Duration = Duration::from_millis(3_500);

pub(crate) const NEEDS_CERTIFICATES: &str = "with authentication, members pass limits on only if they verify each \
     other's certificates; use peer URLs with https and --peer-trusted-ca-file, or repeat the command with that \
     member as the only endpoint";
pub(crate) const NOT_JOINED: &str = "the member that has received the request has not joined its cluster yet, so it \
     does not know whether a login is needed; use another member";
pub(crate) const IGNORES_STORED: &str = "it has stored the change, but runs with --ignore-stored-limits";

/// The answer of a member that has fetched the limits of the caller.
#[derive(Serialize, Deserialize)]
pub(crate) struct Fetched {
    stored: Document,
    ignores_stored: bool,
}

/// Returns false for a new member, whose empty store does not show that authentication is enabled. A member publishes its
/// client URLs through the log, so it has applied all earlier entries when it sees them.
pub(crate) fn has_caught_up_once(view: &View, own_id: u64) -> bool {
    view.members.get(own_id).is_some_and(|own| !own.client_urls.is_empty())
}

/// Returns the URLs from which this member may take the limits of `member`, or why there are none.
pub(crate) fn trusted_urls(
    view: &View,
    own_id: u64,
    verifies_members: bool,
    member: &Member,
) -> Result<Vec<String>, &'static str> {
    if !view.auth.is_enabled() && has_caught_up_once(view, own_id) {
        return Ok(member.peer_urls.clone());
    }
    let is_verified = |url: &&String| verifies_members && (url.starts_with("https:") || url.starts_with("unixs:"));
    let urls: Vec<String> = member.peer_urls.iter().filter(is_verified).cloned().collect();
    match urls.is_empty() {
        true if view.auth.is_enabled() => Err(NEEDS_CERTIFICATES),
        true => Err("it has not joined the cluster yet; it gets the change when it has"),
        false => Ok(urls),
    }
}

impl Replica {
    fn urls_for_limits(&self, member: &Member) -> Result<Vec<String>, &'static str> {
        let verifies_members = self.accounts.budgets.limits().verifies_members;
        trusted_urls(&self.view.load(), self.settings.member_id, verifies_members, member)
    }

    /// Returns the stored limits for another member.
    pub(crate) fn stored_limits(&self) -> Document {
        self.accounts.budgets.limits().at(std::time::Instant::now()).stored.document()
    }

    /// Fetches, saves and applies the limits of the member `id`, because it has asked for this.
    pub(crate) async fn fetch_limits(&self, id: u64) -> Result<Fetched, String> {
        let member = self.view.load().members.get(id).cloned();
        let urls = self.urls_for_limits(&member.ok_or("it does not know the member that has the change yet")?)?;
        let ask = |url| self.peer_client.budgets(url, self.member_connections.own_secret(), FETCH_TIMEOUT);
        let document = ask_member(&urls, ask).await.map_err(|e| format!("it cannot fetch the change: {e}"))?;
        self.accounts.merge_limits(id, document).await?;
        Ok(Fetched { stored: self.stored_limits(), ignores_stored: self.accounts.budgets.limits().ignores_stored })
    }

    /// Makes `member` fetch our limits, and merges its newer changes. Returns the reason if it does not use ours.
    pub(crate) async fn deliver_limits(&self, member: &Member) -> Result<(), String> {
        let (urls, secret) = (self.urls_for_limits(member)?, self.member_connections.own_secret());
        let ask = |url| self.peer_client.announce_limits(url, secret, self.settings.member_id, DELIVERY_TIMEOUT);
        let later = |reason: &dyn std::fmt::Display| format!("{reason}; it gets the change as soon as it can");
        let Fetched { stored, ignores_stored } = match tokio::time::timeout(DELIVERY_TIMEOUT, ask_member(&urls, ask))
            .await
        {
            Ok(Ok(fetched)) => fetched,
            Ok(Err(client::Error::Unsupported { .. })) => return Err("it runs etcd, which has no limits".to_owned()),
            Ok(Err(e)) if e.to_string().contains(NEEDS_CERTIFICATES) => return Err(NEEDS_CERTIFICATES.to_owned()),
            Ok(Err(e)) => return Err(later(&e)),
            Err(_) => return Err(later(&"it has not answered in time")),
        };
        // If this fails, the actor fetches them later.
        let _ = self.accounts.merge_limits(member.id, stored).await;
        if ignores_stored { Err(IGNORES_STORED.to_owned()) } else { Ok(()) }
    }
}
