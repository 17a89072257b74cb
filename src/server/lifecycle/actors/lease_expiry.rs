//! Connects the lease expirer with this member: tells it about leases and leadership, and proposes its requests.

use std::{sync::Arc, time::Duration};

use actd_client::pb::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest};
use actd_kit::actor::{Environment, placement::ActorThreads};
use actd_store::{
    lease::LeaseSet,
    lease_expirer::{
        Backlog, Control, Host, LeaseExpirer, LeaseExpirerActor, LeaseMailbox, LeaseMessage, LeaseNotice, Revoke,
    },
    request,
};
use futures_util::{
    FutureExt,
    future::{LocalBoxFuture, join_all},
};

use crate::node::{Error, Node};

pub(crate) fn start(actor_threads: &mut ActorThreads, mailbox: LeaseMailbox, expirer: LeaseExpirer, node: &Arc<Node>) {
    let (host, clock_start) = (NodeHost(node.clone()), node.leases.clock_start);
    let rate = mailbox.stats.knob("revocations_per_second");
    actor_threads
        .start(mailbox, NodeHost(node.clone()), move || LeaseExpirerActor::new(expirer, rate, host, clock_start));
}

struct NodeHost(Arc<Node>);

impl Host for NodeHost {
    fn leases(&self) -> LeaseSet {
        self.0.local.view().load().leases.clone()
    }

    fn backlog(&self) -> Option<Backlog> {
        self.0.leases.backlog_of_renewals()
    }

    fn leading_term(&self) -> Option<u64> {
        self.0.local.raft_status().leading_term(self.0.local.view())
    }

    fn has_other_voters(&self) -> bool {
        self.0.local.view().load().members.conf_state().voters.len() > 1
    }

    fn leadership_change(&self, known: Option<u64>) -> LocalBoxFuture<'static, ()> {
        self.0.local.raft_status().clone().leadership_change(self.0.local.view().clone(), known).boxed_local()
    }

    fn checkpoint(&mut self, checkpoints: Vec<LeaseCheckpoint>, term: u64) {
        // If the proposal is refused, the leases are checkpointed at the next interval.
        if let Err(e) = self.0.local.propose_without_waiting(Some(term), LeaseCheckpointRequest { checkpoints }) {
            tracing::debug!("cannot propose lease checkpoints: {e}");
        }
    }

    fn record_revocation_delay(&mut self, delay: Duration) {
        self.0.local.metrics().lease_expiry_delays.with(&[]).record(delay);
    }
}

impl Environment<LeaseExpirerActor<NodeHost>> for NodeHost {
    async fn run(&self, Revoke { ids, term }: Revoke) -> LeaseMessage {
        join_all(ids.into_iter().map(|id| revoke(&self.0, id, term))).await;
        LeaseMessage::RevokeEnded
    }
}

async fn revoke(node: &Node, id: i64, term: u64) {
    match node.local.propose_as_leader(term, LeaseRevokeRequest { id }).await {
        Ok(_) => node.local.metrics().leases_expired.increment(1),
        // The lease no longer exists. The applier sends no notice after a failed revocation, so tell the expirer here
        // that the lease is gone.
        Err(Error::Request(request::Error::LeaseNotFound)) => {
            node.leases.actor.control(Control::Notices(vec![LeaseNotice::Revoked { id }]));
        }
        // The expirer retries after the request timeout.
        Err(e) => tracing::debug!(lease = id, "cannot revoke an expired lease yet: {e}"),
    }
}

#[cfg(test)]
mod tests {
    use actd_replica::raft::Input;
    use actd_store::request::Request;
    use futures_util::pin_mut;

    use super::*;
    use crate::node::{Caller, test_support::test_node};

    #[tokio::test]
    async fn a_checkpoint_comes_before_the_renewal_that_clears_it() {
        // If the log had the checkpoint after the renewal, the next leader would expire the renewed lease too early.
        let dir = tempfile::tempdir().unwrap();
        let (node, mailbox) = test_node(dir.path());
        let node = Arc::new(node);
        NodeHost(node.clone()).checkpoint(vec![LeaseCheckpoint { id: 7, remaining_ttl: 20 }], 1);
        let checkpoints = vec![LeaseCheckpoint { id: 7, remaining_ttl: 0 }];
        let clear = node.local.propose(&Caller::MEMBER, LeaseCheckpointRequest { checkpoints });
        pin_mut!(clear);
        assert!((&mut clear).now_or_never().is_none());
        tokio::task::yield_now().await;
        let mut remaining = Vec::new();
        while let Some(Input::Propose(proposal)) = mailbox.try_recv() {
            let Request::LeaseCheckpoint(request) = proposal.ticket.request.unwrap().request else { panic!() };
            remaining.push(request.checkpoints[0].remaining_ttl);
        }
        assert_eq!(remaining, [20, 0]);
    }
}
