//! Decodes transactions that prost rejects, mainly because they are nested deeply.
//!
//! prost decodes at most 100 levels of nested messages. A log entry can have more, because it adds a level to the
//! request of the client, and because members that run etcd accept deeper requests. So this module decodes the
//! transactions itself, and prost decodes only their compares and other operations.

use actd_client::pb::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};
use actd_kit::actor::jobs;
use bytes::Bytes;
use prost::Message;

use super::TXN_FIELD;
use crate::{
    protobuf::{self, Error},
    text,
};

/// Field numbers in the protobuf messages that contain transactions or their operations.
const COMPARE_FIELD: u32 = 1;
const SUCCESS_FIELD: u32 = 2;
const FAILURE_FIELD: u32 = 3;
const OP_TXN_FIELD: u32 = 4;

/// The stack of any thread is enough for this many nested transactions. Each of them counts as an operation, so etcd
/// accepts more only if `--max-txn-ops` is raised.
pub(super) const USUAL_DEPTH_MAX: usize = 160;
/// etcd 3.7 decodes 10,000 levels of messages, and each transaction has two.
pub(super) const DEPTH_MAX: usize = 5_000;
/// Enough for [`DEPTH_MAX`], even in a build without optimisation. Only the used part needs memory.
const LARGE_STACK_BYTES: usize = 64 << 20;

/// Runs `work` on a stack that is large enough to decode, execute and drop the request in `entry`.
pub fn with_enough_stack<T: Send>(entry: &Bytes, work: impl FnOnce() -> T + Send) -> T {
    if is_deeper_than(USUAL_DEPTH_MAX, entry) { jobs::run_with_stack(LARGE_STACK_BYTES, work) } else { work() }
}

/// Returns whether an entry has more than `depth` levels of transactions. Uses no recursion.
pub(super) fn is_deeper_than(depth: usize, entry: &Bytes) -> bool {
    /// The keys and lengths of an operation and its transaction.
    const LEVEL_BYTES_MIN: usize = 4;
    if entry.len() < depth * LEVEL_BYTES_MIN {
        return false;
    }
    let mut txns = inner_messages(std::slice::from_ref(entry), &[TXN_FIELD]);
    for _ in 0..depth {
        if txns.is_empty() {
            break;
        }
        let ops = inner_messages(&txns, &[SUCCESS_FIELD, FAILURE_FIELD]);
        txns = inner_messages(&ops, &[OP_TXN_FIELD]);
    }
    !txns.is_empty()
}

/// Returns the content of the fields with these numbers, of all valid `messages`.
fn inner_messages(messages: &[Bytes], numbers: &[u32]) -> Vec<Bytes> {
    let fields = messages.iter().flat_map(|message| protobuf::fields(message).unwrap_or_default());
    fields.filter(|field| numbers.iter().any(|number| field.is_message(*number))).map(|field| field.value).collect()
}

/// Adds the compares and operations in `data` to `txn`. The caller must have checked the depth.
pub(super) fn merge(txn: &mut TxnRequest, data: &Bytes) -> Result<(), Error> {
    for field in protobuf::fields(data)? {
        if field.is_message(COMPARE_FIELD) {
            txn.compare.push(protobuf::decode("etcdserverpb.Compare", &field.value)?);
        } else if field.is_message(SUCCESS_FIELD) {
            txn.success.push(decode_op(&field.value)?);
        } else if field.is_message(FAILURE_FIELD) {
            txn.failure.push(decode_op(&field.value)?);
        }
    }
    Ok(())
}

/// As always in protobuf, a later request is merged with one of the same kind, and replaces one of another kind.
fn decode_op(data: &Bytes) -> Result<RequestOp, Error> {
    let mut op = RequestOp::default();
    for field in protobuf::fields(data)? {
        if field.is_message(OP_TXN_FIELD) {
            let mut txn = match op.request.take() {
                Some(Request::RequestTxn(earlier)) => earlier,
                _ => TxnRequest::default(),
            };
            merge(&mut txn, &field.value)?;
            op.request = Some(Request::RequestTxn(txn));
        } else {
            op.merge(protobuf::repair(&text::descriptor("etcdserverpb.RequestOp"), [field])?)?;
        }
    }
    Ok(op)
}
