//! Reads and writes of keys. Range requests of gRPC clients are handled in `api::kv`, which can send a long response in
//! chunks.

use std::{pin::pin, sync::Arc, time::Duration};

use actd_client::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, request_op,
};
use actd_control::accounts::{budgets::Growth, prefixes::Count};
use actd_store::{
    auth::Access,
    mvcc::{self, range, txn},
    request::Replicated,
};
use bytes::Bytes;
use prost::Message;

use super::{
    Caller, Error, Replica,
    load::{self, KeyUse},
    pending_write::OnLateResponse,
    propose::ProposalOptions,
    read::{ShortRead, with_memory},
    span_attributes, validate,
};

/// If a physical compaction takes long, its client gets the response this long before it would stop waiting.
const COMPACTION_ANSWER_RESERVE: Duration = Duration::from_millis(500);

/// Reads and writes keys.
#[derive(Clone)]
pub struct Keys {
    pub(super) replica: Arc<Replica>,
}

impl Keys {
    pub async fn put(&self, caller: &Caller, request: PutRequest) -> Result<PutResponse, Error> {
        if let Some(prefix) = self.full_prefix(|view, prefix| Growth::of_put(view, prefix, &request)) {
            Box::pin(self.replica.refuse_full_prefix(caller, &prefix, |access| access.check_put(&request))).await?;
        }
        self.replica.check_quota(txn::put_cost(&request))?;
        validate::put(&request)?;
        let put = KeyUse::put(&request);
        if let Some(limited) =
            self.replica.take_prefix_budgets(caller, |visit| visit(put), |access| access.check_put(&request))
        {
            limited.await?;
        }
        if request.prev_kv && self.replica.has_rate_limits(caller) {
            let reads = [previous_rows(&request.key, &Bytes::new())];
            Box::pin(self.replica.admit_reads(caller, &reads, |access| access.check_put(&request))).await?;
        }
        self.replica.count_use(caller, put);
        self.replica.propose(&self.replica.caller_for_key(caller, &request.key), request).await
    }

    pub async fn delete_range(
        &self,
        caller: &Caller,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        validate::delete_range(&request)?;
        let delete = KeyUse::delete(&request.key);
        if let Some(limited) =
            self.replica.take_prefix_budgets(caller, |visit| visit(delete), |access| access.check_delete(&request))
        {
            limited.await?;
        }
        if request.prev_kv && self.replica.has_rate_limits(caller) {
            let reads = [previous_rows(&request.key, &request.range_end)];
            Box::pin(self.replica.admit_reads(caller, &reads, |access| access.check_delete(&request))).await?;
        }
        self.replica.count_use(caller, delete);
        self.replica.propose(&self.replica.caller_for_key(caller, &request.key), request).await
    }

    /// Checks a transaction, which may be read-only.
    pub async fn check_txn(&self, caller: &Caller, request: &TxnRequest) -> Result<(), Error> {
        if let Some(prefix) = self.full_prefix(|view, prefix| Growth::of_txn(view, prefix, request)) {
            Box::pin(self.replica.refuse_full_prefix(caller, &prefix, |access| access.check_txn(request))).await?;
        }
        self.replica.check_quota(txn::txn_cost(request))?;
        validate::txn(request, self.replica.settings.max_txn_ops)?;
        Ok(())
    }

    /// Returns a prefix whose budget a request would exceed.
    fn full_prefix(&self, growth: impl Fn(&mvcc::View, &[u8]) -> Growth) -> Option<String> {
        let budgets = Some(self.replica.accounts.budgets.current()).filter(|budgets| budgets.limits_sizes())?;
        budgets.exceeded_prefix(&self.replica.view.load().kv, growth).map(str::to_owned)
    }

    /// Executes a transaction that writes. The caller must have checked it with [`Self::check_txn`].
    pub fn write_txn(&self, caller: &Caller, request: TxnRequest) -> impl Future<Output = Result<TxnResponse, Error>> {
        self.write_txn_with(caller, request, None)
    }

    pub(super) async fn write_txn_with(
        &self,
        caller: &Caller,
        request: TxnRequest,
        on_late_response: Option<OnLateResponse>,
    ) -> Result<TxnResponse, Error> {
        // Limit the number of keys, because a small request can visit all keys many times. While it is applied, all
        // other writes wait.
        let limit = self.replica.settings.max_txn_keys;
        if txn::count_visited_keys(&self.replica.view.load().kv, &request, limit) > limit {
            // Callers must not learn how many keys there are in ranges that they may not read.
            self.replica.check_permission(caller, |access| access.check_txn(&request)).await?;
            return Err(Error::TooManyKeys { limit });
        }
        if let Some(limited) = self.replica.take_txn_budgets(caller, &request) {
            limited.await?;
        }
        if self.replica.has_rate_limits(caller) {
            Box::pin(self.replica.admit_reads(caller, &all_reads(&request), |access| access.check_txn(&request)))
                .await?;
        }
        let mut first_key = None;
        KeyUse::of_txn(&request, load::Branches::Expected, &mut |op| {
            self.replica.count_use(caller, op);
            first_key.get_or_insert(op.key);
        });
        let caller = self.replica.caller_for_key(caller, first_key.unwrap_or_default());
        let [success_read, failure_read] = [&request.success, &request.failure].map(|ops| first_read(ops));
        let has_counted_success_branch = !request.success.is_empty();
        let options = ProposalOptions { on_late_response, ..Default::default() };
        let response = TxnRequest::response(self.replica.propose_request(&caller, request.into(), options).await?);
        let executed_read = if response.succeeded { success_read } else { failure_read };
        if let Some((key, kind)) = executed_read {
            // If the other branch was counted above, count this read now. Otherwise only its bytes are left to count.
            let has_counted_other_branch = has_counted_success_branch && !response.succeeded;
            let read_to_count = has_counted_other_branch.then_some(kind);
            let prefixes = &self.replica.accounts.prefixes;
            prefixes.count_response(caller.runtime_number(), &key, read_to_count, response.encoded_len());
        }
        Ok(response)
    }

    /// Checks and executes a transaction that writes.
    pub async fn txn(&self, caller: &Caller, request: TxnRequest) -> Result<TxnResponse, Error> {
        self.check_txn(caller, &request).await?;
        self.write_txn(caller, request).await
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

    /// Reads a whole range. Use it only for short responses: `api::kv` sends long responses to clients in chunks.
    pub async fn range(&self, caller: &Caller, request: RangeRequest) -> Result<RangeResponse, Error> {
        self.replica.metrics.store.ranges.increment(1);
        let caller = &caller.with_span("range", || span_attributes::range(&request));
        let may_read = |access: Access| access.check_read(&request.key, &request.range_end);
        let view = self.replica.checked_view(caller, request.serializable, may_read).await?;
        let read: ShortRead<_, _> = |view, storage, fetch, request| {
            range::range_with_limits(view, storage, range::ReadLimits::NONE, fetch, request)
        };
        let read = || self.replica.short_read(caller, &view, &request, read);
        let (view, answer) = Box::pin(with_memory(caller, read().await?, read(), load::row_bytes)).await??;
        self.replica.count_read(caller, KeyUse::range(&request), load::row_bytes(&answer));
        Ok(RangeResponse { header: Some(self.replica.header_of(&view)), ..answer })
    }
}

fn previous_rows(key: &Bytes, range_end: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), range_end: range_end.clone(), ..RangeRequest::default() }
}

/// Returns ranges with all rows that the response to a transaction can contain.
fn all_reads(txn: &TxnRequest) -> Vec<RangeRequest> {
    let reads = |op: &RequestOp| match &op.request {
        Some(request_op::Request::RequestRange(range)) => vec![range.clone()],
        Some(request_op::Request::RequestPut(put)) if put.prev_kv => vec![previous_rows(&put.key, &Bytes::new())],
        Some(request_op::Request::RequestDeleteRange(delete)) if delete.prev_kv => {
            vec![previous_rows(&delete.key, &delete.range_end)]
        }
        Some(request_op::Request::RequestTxn(txn)) => all_reads(txn),
        _ => Vec::new(),
    };
    txn.success.iter().chain(&txn.failure).flat_map(reads).collect()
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
        let (node, inbox) = test_node(dir.path());
        let mut db = TestStore::new();
        for key in ["a", "b", "c", "d", "e"] {
            db.put(key, "");
        }
        let view = View { kv: Arc::new(db.store.view()), ..View::clone(&node.replica.view.load()) };
        node.replica.view.publish(Arc::new(view));
        let request = |compares| {
            let compares = vec![compare("a", "z", 1, ModRevision(0)); compares];
            node.keys.write_txn(&Caller::MEMBER, txn(compares, vec![op(put("a", ""))], vec![]))
        };
        // The limit of the test node is 10 keys.
        assert_eq!(request(2).await, Err(Error::TooManyKeys { limit: 10 }));
        assert!(inbox.try_recv().is_none());
        assert!(tokio::time::timeout(Duration::from_millis(10), request(1)).await.is_err(), "raft gives no answer");
        assert!(matches!(inbox.try_recv(), Some(Input::Propose(_))));
    }
}
