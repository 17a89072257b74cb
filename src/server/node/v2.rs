//! Requests for keys of the v2 API. Writes go through the log, and reads use a view.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use actd_kit::actor::timers::unix_time;
use actd_replica::peer::client::ask_member;
use actd_store::{
    cluster::{Member, ids::hex},
    request,
    v2::{self, ErrorCode, Event, Request},
};

use super::{Caller, Error, LocalMember};

/// How long another member may take to answer whether it supports v2 keys.
const V2_SUPPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The current time in Unix nanoseconds.
pub(crate) fn unix_nanos() -> i64 {
    i64::try_from(unix_time().as_nanos()).unwrap_or(i64::MAX)
}

/// Numbers of reads and watches of v2 keys that this member has served. Writes are counted in the replicated state.
#[derive(Debug, Default)]
pub struct Counts {
    /// Number of successful reads.
    pub gets: AtomicU64,
    pub gets_failed: AtomicU64,
    /// Number of reads of whole directory trees, including failed ones.
    pub recursive_gets: AtomicU64,
    pub watch_requests: AtomicU64,
    /// Number of watches that are running now.
    pub watchers: Arc<AtomicU64>,
}

impl Counts {
    pub(crate) fn count_get(&self, succeeded: bool, recursive: bool) {
        self.recursive_gets.fetch_add(u64::from(recursive), Relaxed);
        if succeeded { &self.gets } else { &self.gets_failed }.fetch_add(1, Relaxed);
    }

    /// Counts a watcher until the returned value is dropped.
    pub(crate) fn count_watch(&self) -> impl Sized + Send + use<> {
        struct WatcherGuard(Arc<AtomicU64>);
        impl Drop for WatcherGuard {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Relaxed);
            }
        }
        self.watch_requests.fetch_add(1, Relaxed);
        self.watchers.fetch_add(1, Relaxed);
        WatcherGuard(self.watchers.clone())
    }
}

/// The keys of the v2 API.
pub struct V2Keys {
    local: Arc<LocalMember>,
    /// Counts the reads and watches.
    pub counts: Counts,
}

impl V2Keys {
    pub(super) fn new(local: Arc<LocalMember>) -> Self {
        Self { local, counts: Counts::default() }
    }

    /// Puts a write into the log, and returns the change that it made.
    pub async fn write(&self, caller: &Caller, mut request: Request) -> Result<Arc<Event>, Error> {
        // The first write contains the list of members that support v2 keys. If another member joins before this write
        // is applied, the applier refuses the write.
        if self.local.view.load().v2.index() == 0 {
            request.supported_by = self.members_if_all_support_v2_keys().await?;
        }
        if request.method != "DELETE" {
            self.local.check_quota((request.path.len() + request.value.len()) as u64)?;
        }
        let event = self.local.propose(caller, Box::new(request)).await?;
        event.ok_or_else(|| {
            request::Error::from(v2::Error::new(ErrorCode::Raft, "the write had no effect; try again")).into()
        })
    }

    /// Deletes keys that have expired. Raft rejects the proposal if this member no longer leads in `term`.
    pub async fn expire(&self, term: u64) -> Result<(), Error> {
        let request = Request {
            method: "SYNC".to_owned(),
            path: v2::CLIENT_KEYS_PREFIX.to_owned(),
            time: unix_nanos(),
            ..Request::default()
        };
        self.local.propose_as_leader(term, Box::new(request)).await.map(drop)
    }

    /// Returns the ids of all members. Fails unless all of them can apply requests for v2 keys.
    async fn members_if_all_support_v2_keys(&self) -> Result<Vec<u64>, Error> {
        let members = self.local.view.load().members.clone();
        for member in members.iter().filter(|member| member.id != self.local.settings.member_id) {
            let reason = match self.is_supported_by(member).await {
                Some(true) => continue,
                Some(false) => "does not support them",
                None => "does not answer",
            };
            let text = format!(
                "v2 keys need a cluster in which every member runs actd, but member {} {reason}",
                hex(member.id)
            );
            return Err(request::Error::from(v2::Error::new(ErrorCode::Raft, text)).into());
        }
        Ok(members.iter().map(|member| member.id).collect())
    }

    /// Returns whether a member can apply requests for v2 keys, or `None` if it does not answer.
    pub(crate) async fn is_supported_by(&self, member: &Member) -> Option<bool> {
        let ask = |url| self.local.peer_client.supports_v2_keys(url, V2_SUPPORT_TIMEOUT);
        ask_member(&member.peer_urls, ask).await.ok()
    }
}
