//! Writes of keys, and compactions. Reads are in [`super::read`].
//!
//! [`Keys::plan_write`] has all that a put, a deletion or a transaction passes before it is proposed. Its last step limits the memory
//! for responses, which can contain ranges and previous values. The applier cannot wait for memory, so the write waits by an estimate:
//!
//! | response | waits |
//! |---|---|
//! | small | never |
//! | up to the size of one row | like a get: only while its connection, or all together, have too many unread responses |
//! | longer | like a read-only transaction: at the gate `answers_whole` |
//!
//! The estimate can be too low, for example if other writes come first. The response then waits at the gate, and counts
//! for its connection meanwhile. If there is no memory for that either, the client gets an error that says that its write was applied.

use std::{borrow::Cow, pin::pin, sync::Arc, time::Duration};

use actd_client::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RequestOp,
    TxnRequest, TxnResponse, request_op,
};
use actd_control::accounts::{budgets::Growth, prefixes::Count};
use actd_kit::actor::{LARGE_BYTES, Permit};
use actd_store::{
    mvcc::{self, cost::Cost, txn},
    request::{self, Replicated},
};
use bytes::Bytes;
use prost::Message;

use super::{
    Answer, Caller, Error, Replica, Watches, WholeMemory,
    key_request::{KeyRequest, Permission},
    large_write_lock::LargeWriteLock,
    load::{Branches, KeyUse},
    pending_write::OnLateResponse,
    propose::ProposalOptions,
};

/// A request from this size on counts towards the memory of its connection. It must not wait for that memory, because it
/// could wait for itself.
const COUNTED_REQUEST_BYTES: usize = 4_000;
/// If a physical compaction takes long, its client gets the response this long before it would stop waiting.
const COMPACTION_ANSWER_RESERVE: Duration = Duration::from_millis(500);

/// Reads and writes keys.
#[derive(Clone)]
pub struct Keys {
    pub(super) replica: Arc<Replica>,
    pub(super) watches: Arc<Watches>,
}

/// A write that may be proposed.
pub(super) struct PlannedWrite<'a> {
    caller: Cow<'a, Caller>,
    /// The memory for a large response. It must be kept until the response exists.
    memory: Option<Permit>,
    _lock: Option<LargeWriteLock>,
}

impl Keys {
    pub async fn put(&self, caller: &Caller, request: PutRequest) -> Result<PutResponse, Error> {
        let planned = self.plan_write(caller, KeyRequest::Put(&request)).await?;
        self.replica.propose(&planned.caller, request).await
    }

    pub async fn delete_range(
        &self,
        caller: &Caller,
        request: DeleteRangeRequest,
    ) -> Result<Answer<DeleteRangeResponse>, Error> {
        let planned = self.plan_write(caller, KeyRequest::Delete(&request)).await?;
        let response = self.replica.propose(&planned.caller, request).await?;
        self.answer_write(planned, response).await
    }

    pub async fn txn(&self, caller: &Caller, request: TxnRequest) -> Result<Answer<TxnResponse>, Error> {
        if txn::is_read_only(&request) {
            return self.read_only_txn(caller, &request).await;
        }
        let (response, planned) = self.write_txn(caller, request, None).await?;
        self.answer_write(planned, response).await
    }

    /// Waits for nothing once the response is there. So it always reaches either the caller or `on_late_response`.
    pub(super) async fn write_txn<'a>(
        &self,
        caller: &'a Caller,
        request: TxnRequest,
        on_late_response: Option<OnLateResponse>,
    ) -> Result<(TxnResponse, PlannedWrite<'a>), Error> {
        let planned = self.plan_write(caller, KeyRequest::Txn(&request)).await?;
        let [success_read, failure_read] = [&request.success, &request.failure].map(|ops| first_read(ops));
        let has_counted_success_branch = !request.success.is_empty();
        let options = ProposalOptions { on_late_response, ..Default::default() };
        let response =
            TxnRequest::response(self.replica.propose_request(&planned.caller, request.into(), options).await?);
        let executed_read = if response.succeeded { success_read } else { failure_read };
        if let Some((key, kind)) = executed_read {
            // If the other branch was counted above, count this read now. Otherwise only its bytes are left to count.
            let has_counted_other_branch = has_counted_success_branch && !response.succeeded;
            let read_to_count = has_counted_other_branch.then_some(kind);
            let prefixes = &self.replica.accounts.prefixes;
            prefixes.count_response(caller.runtime_number(), &key, read_to_count, response.encoded_len());
        }
        Ok((response, planned))
    }

    /// Checks a write, in the order of etcd's errors, and waits for its budgets and for the memory of its response.
    async fn plan_write<'a>(&self, caller: &'a Caller, request: KeyRequest<'_>) -> Result<PlannedWrite<'a>, Error> {
        let replica = &self.replica;
        let mut permission = Permission::new(replica, caller, request);
        let planned_caller = replica.begin_key_request(Cow::Borrowed(caller), &mut permission).await?;
        if let Some(prefix) = self.full_prefix(request)
            && permission.is_granted().await
        {
            return Err(replica.full_prefix_error(caller, &prefix));
        }
        replica.check_quota(match request {
            KeyRequest::Put(put) => txn::put_cost(put),
            KeyRequest::Txn(txn) => txn::txn_cost(txn),
            KeyRequest::Delete(_) | KeyRequest::Range(_) => 0,
        })?;
        request.validate(&replica.settings)?;
        // Limit the number of keys, because a small request can visit all keys many times. While it is applied, all
        // other writes wait.
        let limit = replica.settings.max_txn_keys;
        if let KeyRequest::Txn(txn) = request
            && txn::count_visited_keys(&replica.view.load().kv, txn, limit) > limit
        {
            permission.check().await?;
            return Err(Error::TooManyKeys { limit });
        }
        // Boxed, so that the future of a plain write stays small.
        if replica.has_prefix_limits(caller) {
            Box::pin(replica.take_prefix_budgets(&mut permission)).await?;
        }
        let cost = match request {
            KeyRequest::Put(put) if put.prev_kv => Cost::of_put(&replica.view.load().kv, put),
            KeyRequest::Delete(delete) => Cost::of_delete(&replica.view.load().kv, delete),
            KeyRequest::Txn(txn) => Cost::of_txn(&replica.view.load().kv, txn),
            KeyRequest::Put(_) | KeyRequest::Range(_) => Cost::default(),
        };
        // The lock comes first, so that nobody waits for it with a permit that its holder needs.
        let mut lock = None;
        if LargeWriteLock::is_needed(replica, &cost) && permission.is_granted().await {
            lock = Box::pin(LargeWriteLock::acquire(replica, caller)).await?;
        }
        let memory = match cost.response_bytes >= LARGE_BYTES as u64 && permission.is_granted().await {
            true => Box::pin(self.reserve_response(caller, request, cost)).await?,
            false => None,
        };
        request.for_each_use(Branches::Expected, &mut |operation| replica.count_use(caller, operation));
        Ok(PlannedWrite { caller: planned_caller, memory, _lock: lock })
    }

    /// Returns a prefix whose budget a request would exceed.
    fn full_prefix(&self, request: KeyRequest<'_>) -> Option<String> {
        let budgets = Some(self.replica.accounts.budgets.current()).filter(|budgets| budgets.limits_sizes())?;
        let growth = |view: &mvcc::View, prefix: &[u8]| match request {
            KeyRequest::Put(put) => Growth::of_put(view, prefix, put),
            KeyRequest::Txn(txn) => Growth::of_txn(view, prefix, txn),
            KeyRequest::Delete(_) | KeyRequest::Range(_) => Growth::default(),
        };
        budgets.exceeded_prefix(&self.replica.view.load().kv, growth).map(str::to_owned)
    }

    /// Waits for the budget and the memory of a response that may be large. It cannot be refused once its size is known.
    async fn reserve_response(
        &self,
        caller: &Caller,
        request: KeyRequest<'_>,
        cost: Cost,
    ) -> Result<Option<Permit>, Error> {
        let replica = &self.replica;
        replica.admit_large_response(caller, request).await?;
        let (request_bytes, short_branch) = match request {
            KeyRequest::Put(put) => (put.encoded_len(), None),
            KeyRequest::Delete(delete) => (delete.encoded_len(), None),
            KeyRequest::Range(range) => (range.encoded_len(), None),
            KeyRequest::Txn(txn) => (txn.encoded_len(), replica.predict_short_branch(txn, &cost)),
        };
        // If only the other branch has a long response, reserve memory for the branch that will probably run.
        let likely = short_branch.filter(|_| replica.is_long_response(cost.response_bytes as usize));
        let bytes = likely.map_or(cost, |branch| branch.cost).response_bytes as usize;
        let may_wait = bytes >= LARGE_BYTES && request_bytes < COUNTED_REQUEST_BYTES;
        if may_wait {
            caller.memory().wait_for_memory().await;
        }
        Ok(match replica.is_long_response(bytes) {
            true => Some(replica.reserve_whole(caller, with_encoding(bytes)).await?),
            false if may_wait => Some(caller.reserve_unread(bytes).await?),
            false => None,
        })
    }

    async fn answer_write<T: Message>(&self, planned: PlannedWrite<'_>, response: T) -> Result<Answer<T>, Error> {
        let bytes = response.encoded_len();
        if !self.replica.is_long_response(bytes) {
            return Ok(Answer::Short(response));
        }
        // The reservation of the write has ended with its answer, but the encoding still needs memory.
        let reservation = self.replica.limits.free_memory.take(bytes as u64);
        let permit = match planned.memory.filter(|permit| permit.bytes() >= bytes) {
            Some(permit) => permit,
            None => Box::pin(self.reserve_late(&planned.caller, bytes)).await.ok_or(request::Error::ResponseTooLong)?,
        };
        Ok(Answer::Whole(response, WholeMemory { permit, reservation }))
    }

    /// Returns the permit for a response that is already in memory.
    async fn reserve_late(&self, caller: &Caller, bytes: usize) -> Option<Permit> {
        if let Some(permit) = self.replica.limits.whole_answers.try_enter_ahead_of_queue(bytes) {
            return Some(permit);
        }
        // At the limit, the connection would be closed, and the client would not learn that its write was applied.
        let clients = caller.memory().all();
        let is_far_from_limit = clients.memory_used() + bytes < clients.memory_max() / 8 * 7;
        let _held = is_far_from_limit.then(|| caller.memory().hold(bytes))?;
        self.replica.reserve_whole(&caller.ahead_of_clients(), with_encoding(bytes)).await.ok()
    }

    pub async fn compact(&self, caller: &Caller, request: CompactionRequest) -> Result<CompactionResponse, Error> {
        self.replica.require_root(caller).await?;
        let CompactionRequest { revision, physical } = request;
        let is_new = revision > self.replica.view.load().kv.compact_revision;
        let mut compaction = pin!(self.replica.propose(caller, request));
        let answer_time = caller.deadline.and_then(|deadline| deadline.checked_sub(COMPACTION_ANSWER_RESERVE));
        if let Some(answer_time) = answer_time.filter(|_| physical && is_new) {
            if let Ok(answer) = tokio::time::timeout_at(answer_time.into(), &mut compaction).await {
                return answer;
            }
            let view = self.replica.view.load_full();
            if view.kv.compact_revision >= revision {
                // The compaction is applied, so the old revisions are unreadable. Their rows are deleted in the
                // background. After a restart, the deletion continues. A defragmentation waits until it is complete.
                return Ok(CompactionResponse { header: Some(self.replica.header_of(&view)) });
            }
        }
        compaction.await
    }
}

/// Small rows and their encoded form are in memory at the same time.
fn with_encoding(response_bytes: usize) -> usize {
    response_bytes.saturating_mul(2)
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
        let view = View { kv: Arc::new(db.store.view()), ..View::clone(&node.replica.view.load()) };
        node.replica.view.publish(Arc::new(view));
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
