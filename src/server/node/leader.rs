//! Calls that only the leader can answer: promotions of learners, renewals of leases, and their remaining time.

use std::time::Duration;

use actd_replica::peer::client;
use actd_store::request;
use tokio::time::Instant;

use super::{Error, LocalMember};

/// Pause between two attempts to reach the leader (L-10).
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Repeats a call until the leader answers or the request timeout expires. Each attempt first runs `try_here`,
/// which fails with [`request::Error::NotLeader`] if another member leads, or if this member cannot answer yet.
/// Then `forward` sends the call to each URL of the leader. Both functions receive the time that is left. If the
/// leader changes, a forwarded call is canceled and repeated at once.
pub(super) async fn call<T, H, F>(
    local: &LocalMember,
    try_here: impl Fn(Duration) -> H,
    forward: impl Fn(String, Duration) -> F,
) -> Result<T, Error>
where
    H: Future<Output = Result<T, Error>>,
    F: Future<Output = Result<T, client::Error>>,
{
    let deadline = Instant::now() + local.settings.request_timeout;
    let time_left = || deadline.saturating_duration_since(Instant::now());
    while !local.removed.initialized() {
        match try_here(time_left()).await {
            Err(Error::Request(request::Error::NotLeader | request::Error::LeaderChanged)) => {}
            answer => return answer,
        }
        let leader = local.raft_status.read().leader;
        let attempt = async {
            for url in peer_urls(local) {
                // Boxed, so that calls on the leader need not allocate and copy this large future.
                match Box::pin(forward(url, time_left())).await {
                    Ok(answer) => return Some(Ok(answer)),
                    Err(client::Error::Refused(e)) if e != request::Error::LeaderChanged => {
                        return Some(Err(e.into()));
                    }
                    Err(e) => tracing::debug!("cannot forward a request to the leader: {e}"),
                }
            }
            if time_left() <= RETRY_INTERVAL {
                return Some(Err(timeout_error(local)));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            None
        };
        let answer = tokio::select! {
            biased;
            answer = attempt => answer,
            _ = local.raft_status.until(|now| now.leader != leader && now.leader != 0) => None,
        };
        if let Some(answer) = answer {
            return answer;
        }
    }
    Err(request::Error::Stopped.into())
}

/// Returns whether there is a leader. During an early election or a transfer, waits for the result, but at most for
/// `timeout`.
pub(crate) async fn exists(local: &LocalMember, timeout: Option<Duration>) -> bool {
    let raft = local.raft_status.read();
    if !raft.is_electing {
        return raft.leader != 0;
    }
    let timeout = timeout.unwrap_or(Duration::MAX).min(local.settings.request_timeout);
    // Boxed, so that this rare wait does not enlarge the future of every call.
    let elected = Box::pin(tokio::time::timeout(timeout, local.raft_status.until(|now| !now.is_electing)));
    elected.await.is_ok_and(|raft| raft.leader != 0)
}

/// Returns the error for a call to the leader that has timed out.
pub(super) fn timeout_error(local: &LocalMember) -> Error {
    if local.raft_status.read().leader == 0 { Error::NoLeader } else { request::Error::Timeout.into() }
}

/// Returns the peer URLs of the leader. The list is empty if there is no leader, or if this member leads.
fn peer_urls(local: &LocalMember) -> Vec<String> {
    let raft = local.raft_status.read();
    let view = local.view.load();
    let leader = view.members.get(raft.leader).filter(|_| !raft.is_leader);
    leader.map(|member| member.peer_urls.clone()).unwrap_or_default()
}
