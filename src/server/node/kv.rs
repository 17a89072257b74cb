//! Writes of keys, and compactions. Reads are in [`super::read`].

use std::{pin::pin, sync::Arc, time::Duration};

use actd_client::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RequestOp,
    TxnRequest, TxnResponse, request_op,
};
use actd_control::accounts::prefixes::Count;
use actd_kit::actor::Permit;
use actd_store::{
    mvcc::txn,
    request::{
        self, Replicated,
        stages::{self, Class},
    },
};
use bytes::Bytes;
use prost::Message;

use super::{
    Answer, Caller, Error, LocalMember, Watches, WholeMemory,
    key_request::KeyRequest,
    key_use::KeyUse,
    pending_write::OnLateResponse,
    propose::{ProposalOptions, Written},
};
use crate::admission::{budgets, responses};

/// If a physical compaction takes long, its client gets the response this long before it would stop waiting.
const COMPACTION_ANSWER_RESERVE: Duration = Duration::from_millis(500);

/// Reads and writes keys.
#[derive(Clone)]
pub struct Keys {
    pub(super) local: Arc<LocalMember>,
    pub(super) watches: Arc<Watches>,
}

impl Keys {
    pub async fn put(&self, caller: &Caller, request: PutRequest) -> Result<PutResponse, Error> {
        self.check_write(caller, KeyRequest::Put(&request)).await?;
        self.local.propose(caller, request).await
    }

    pub async fn delete_range(
        &self,
        caller: &Caller,
        request: DeleteRangeRequest,
    ) -> Result<Answer<DeleteRangeResponse>, Error> {
        self.check_write(caller, KeyRequest::Delete(&request)).await?;
        let Written { response, memory } =
            self.local.propose_request(caller, request.into(), ProposalOptions::default()).await?;
        self.answer_write(caller, DeleteRangeRequest::response(response), memory).await
    }

    pub async fn txn(&self, caller: &Caller, request: TxnRequest) -> Result<Answer<TxnResponse>, Error> {
        if txn::is_read_only(&request) {
            return self.read_only_txn(caller, &request).await;
        }
        let (response, memory) = self.write_txn(caller, request, None).await?;
        self.answer_write(caller, response, memory).await
    }

    /// Waits for nothing once the response is there. So it always reaches either the caller or `on_late_response`.
    /// Also returns the memory that was reserved for the response.
    pub(super) async fn write_txn(
        &self,
        caller: &Caller,
        request: TxnRequest,
        on_late_response: Option<OnLateResponse>,
    ) -> Result<(TxnResponse, Option<Permit>), Error> {
        self.check_write(caller, KeyRequest::Txn(&request)).await?;
        let [success_read, failure_read] = [&request.success, &request.failure].map(|ops| first_read(ops));
        let has_counted_success_branch = !request.success.is_empty();
        let options = ProposalOptions { on_late_response, ..Default::default() };
        let Written { response, memory } = self.local.propose_request(caller, request.into(), options).await?;
        let response = TxnRequest::response(response);
        let executed_read = if response.succeeded { success_read } else { failure_read };
        if let Some((key, kind)) = executed_read {
            // If the other branch was counted before, count this read now. Otherwise only its bytes are left to count.
            let has_counted_other_branch = has_counted_success_branch && !response.succeeded;
            let read_to_count = has_counted_other_branch.then_some(kind);
            let prefixes = &self.local.accounts.prefixes;
            prefixes.count_response(caller.runtime_number(), &key, read_to_count, response.encoded_len());
        }
        Ok((response, memory))
    }

    /// Checks a write, in the order of etcd's errors. A caller without the permission learns nothing about the keys.
    async fn check_write(&self, caller: &Caller, request: KeyRequest<'_>) -> Result<(), Error> {
        stages::describe(Class::Write, request.first_key());
        let local = &self.local;
        // Boxed, so that the future of a plain write stays small.
        let check_permission = || Box::pin(local.check_permission(caller, move |user| request.check_permission(user)));
        if let Some(prefix) = self.full_prefix(request)
            && check_permission().await.is_ok()
        {
            return Err(budgets::full_prefix_error(local, caller, &prefix));
        }
        local.check_quota(match request {
            KeyRequest::Put(put) => txn::put_cost(put),
            KeyRequest::Txn(txn) => txn::txn_cost(txn),
            KeyRequest::Delete(_) | KeyRequest::Range(_) => 0,
        })?;
        request.validate(&local.settings)?;
        // Limit the number of keys, because a small request can visit all keys many times. While it is applied, all
        // other writes wait.
        let limit = local.settings.max_txn_keys;
        if let KeyRequest::Txn(txn) = request
            && txn::count_visited_keys(&local.view.load().kv, txn, limit) > limit
        {
            check_permission().await?;
            return Err(Error::TooManyKeys { limit });
        }
        Ok(())
    }

    /// Returns a prefix whose budget a request would exceed.
    fn full_prefix(&self, request: KeyRequest<'_>) -> Option<String> {
        let budgets = self.local.accounts.budgets.current();
        if !budgets.limits_sizes() {
            return None;
        }
        let view = self.local.view.load();
        budgets.exceeded_prefix(&view.kv, |view, prefix| request.growth(view, prefix)).map(str::to_owned)
    }

    /// If a response is longer than `reserved`, and there is no memory for it, the error says that the write was
    /// applied.
    async fn answer_write<T: Message>(
        &self,
        caller: &Caller,
        response: T,
        reserved: Option<Permit>,
    ) -> Result<Answer<T>, Error> {
        let (local, bytes) = (&self.local, response.encoded_len());
        if !responses::is_long(local, bytes) {
            return Ok(Answer::Short(response));
        }
        // The reservation of the write has ended with its answer, but the encoding still needs memory.
        let reservation = local.limits.free_memory.take(bytes as u64);
        let permit = match reserved.filter(|permit| permit.bytes() >= bytes) {
            Some(permit) => permit,
            None => {
                Box::pin(responses::reserve_late(local, caller, bytes)).await.ok_or(request::Error::ResponseTooLong)?
            }
        };
        Ok(Answer::Whole(response, WholeMemory { permit, reservation }))
    }

    pub async fn compact(&self, caller: &Caller, request: CompactionRequest) -> Result<CompactionResponse, Error> {
        self.local.require_root(caller).await?;
        let CompactionRequest { revision, physical } = request;
        let is_new = revision > self.local.view.load().kv.compact_revision;
        let mut compaction = pin!(self.local.propose(caller, request));
        let answer_time = caller.deadline.and_then(|deadline| deadline.checked_sub(COMPACTION_ANSWER_RESERVE));
        if let Some(answer_time) = answer_time.filter(|_| physical && is_new) {
            if let Ok(answer) = tokio::time::timeout_at(answer_time.into(), &mut compaction).await {
                return answer;
            }
            let view = self.local.view.load_full();
            if view.kv.compact_revision >= revision {
                // The compaction is applied, so the old revisions are unreadable. Their rows are deleted in the
                // background. After a restart, the deletion continues. A defragmentation waits until it is complete.
                return Ok(CompactionResponse { header: Some(self.local.header_of(&view)) });
            }
        }
        compaction.await
    }
}

/// Returns the key and the kind of the first range in a branch of a transaction.
fn first_read(ops: &[RequestOp]) -> Option<(Bytes, Count)> {
    ops.iter().find_map(|op| match op.request.as_ref()? {
        request_op::Request::RequestRange(range) => Some((range.key.clone(), KeyUse::range(range).kind)),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use actd_client::pb::etcdserverpb::compare::TargetUnion::ModRevision;
    use actd_replica::raft::Input;
    use actd_store::{
        apply::View,
        mvcc::test_support::{TestStore, compare, op, put, txn},
    };

    use super::*;
    use crate::node::test_support::test_node;

    #[tokio::test]
    async fn a_transaction_that_visits_too_many_keys_is_not_proposed() {
        let dir = tempfile::tempdir().unwrap();
        let (node, mailbox) = test_node(dir.path());
        let mut db = TestStore::new();
        for key in ["a", "b", "c", "d", "e"] {
            db.put(key, "");
        }
        let view = View { kv: Arc::new(db.store.view()), ..View::clone(&node.local.view.load()) };
        node.local.view.publish(Arc::new(view));
        let request = |compares| {
            let compares = vec![compare("a", "z", 1, ModRevision(0)); compares];
            node.keys.txn(&Caller::MEMBER, txn(compares, vec![op(put("a", ""))], vec![]))
        };
        // The limit of the test node is 10 keys.
        assert_eq!(request(2).await.err(), Some(Error::TooManyKeys { limit: 10 }));
        assert!(mailbox.try_recv().is_none());
        assert!(tokio::time::timeout(Duration::from_millis(10), request(1)).await.is_err(), "raft gives no answer");
        assert!(matches!(mailbox.try_recv(), Some(Input::Propose(_))));
    }
}
