//! Connects the lease expirer with raft: proposes the requests of the expirer, and starts and stops it when leadership
//! changes.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;

use crate::{
    actor::shell::exit_on_panic,
    lease::{
        LeaseNotice,
        actor::{self, Control},
    },
    node::{Error, Node},
    pb::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest},
    request,
};

pub struct Proposer {
    node: Arc<Node>,
    runtime: tokio::runtime::Handle,
}

impl Proposer {
    /// Uses the current runtime for the tasks that wait for results of proposals.
    pub fn new(node: Arc<Node>) -> Self {
        Self { node, runtime: tokio::runtime::Handle::current() }
    }
}

impl actor::Proposer for Proposer {
    fn revoke(&mut self, ids: Vec<i64>, term: u64) {
        let node = self.node.clone();
        // One task for all leases, because each new task can cost a system call that wakes the runtime.
        self.runtime.spawn(exit_on_panic("lease revocations", async move {
            join_all(ids.into_iter().map(|id| revoke(&node, id, term))).await;
        }));
    }

    fn checkpoint(&mut self, checkpoints: Vec<LeaseCheckpoint>, term: u64) {
        // Propose at once and not in a task. A renewal after this call clears the checkpoint, so the checkpoint must
        // come first in the log. If the proposal is refused, the leases are checkpointed at the next interval.
        if let Err(e) = self.node.replica.propose_without_waiting(term, LeaseCheckpointRequest { checkpoints }) {
            tracing::debug!("cannot propose lease checkpoints: {e}");
        }
    }

    fn record_revocation_delay(&mut self, delay: Duration) {
        self.node.replica.metrics.lease_expiry_delays.with(&[]).record(delay);
    }
}

async fn revoke(node: &Node, id: i64, term: u64) {
    match node.replica.propose_as_leader(term, LeaseRevokeRequest { id }).await {
        Ok(_) => node.replica.metrics.leases_expired.increment(1),
        // The lease no longer exists. The applier sends no notice after a failed revocation, so tell the expirer here
        // that the lease is gone.
        Err(Error::Request(request::Error::LeaseNotFound)) => {
            node.leases.actor.control(Control::Notices(vec![LeaseNotice::Revoked { id }]));
        }
        // The expirer retries after the request timeout.
        Err(e) => tracing::debug!(lease = id, "cannot revoke an expired lease yet: {e}"),
    }
}

/// Starts lease expiry when this member leads and has applied all entries of earlier terms (L-25). Stops it when
/// leadership ends.
pub async fn follow_leadership(node: Arc<Node>) {
    loop {
        let raft = node.replica.raft_status.until(|now| now.is_leader).await;
        node.replica.view.until(|view| view.applied_term >= raft.term).await;
        node.leases.actor.control(Control::BecameLeader { term: raft.term });
        node.replica.raft_status.until(|now| !now.is_leader || now.term != raft.term).await;
        node.leases.actor.control(Control::Demoted);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, pin_mut};

    use super::*;
    use crate::{
        lease::actor::Proposer as _,
        node::{Caller, test_support::test_node},
        raft::Input,
        request::Request,
    };

    #[tokio::test]
    async fn a_checkpoint_comes_before_the_renewal_that_clears_it() {
        // If the log had the checkpoint after the renewal, the next leader would expire the renewed lease too early.
        let dir = tempfile::tempdir().unwrap();
        let (node, inbox) = test_node(dir.path());
        let node = Arc::new(node);
        let mut proposer = Proposer::new(node.clone());
        proposer.checkpoint(vec![LeaseCheckpoint { id: 7, remaining_ttl: 20 }], 1);
        let checkpoints = vec![LeaseCheckpoint { id: 7, remaining_ttl: 0 }];
        let clear = node.replica.propose(&Caller::MEMBER, LeaseCheckpointRequest { checkpoints });
        pin_mut!(clear);
        assert!((&mut clear).now_or_never().is_none());
        tokio::task::yield_now().await;
        let mut remaining = Vec::new();
        while let Some(Input::Propose(proposal)) = inbox.try_recv() {
            let Request::LeaseCheckpoint(request) = proposal.ticket.request.unwrap().request else { panic!() };
            remaining.push(request.checkpoints[0].remaining_ttl);
        }
        assert_eq!(remaining, [20, 0]);
    }
}
