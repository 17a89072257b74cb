//! Decodes deeply nested transactions.
//!
//! prost decodes at most 100 levels of nested messages. A log entry can have more, because it adds a level to the
//! request of the client, and because members that run etcd may accept deeper requests. So this module decodes the
//! outer transactions itself, and prost decodes only the inner ones.

use actd_client::pb::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};
use bytes::{Buf, Bytes};
use prost::{
    DecodeError, Message,
    encoding::{DecodeContext, WireType, decode_key, skip_field},
};

use crate::text;

/// Field numbers in the protobuf messages that contain transactions or their operations.
const SUCCESS_FIELD: u32 = 2;
const FAILURE_FIELD: u32 = 3;
const OP_TXN_FIELD: u32 = 4;
/// Maximum nesting depth of transactions, because deeper ones could exhaust the stack. Valid requests are not as deep:
/// by default, they have at most 128 operations, and each level needs at least one.
const DEPTH_MAX: usize = 160;

pub(crate) fn decode(data: &Bytes) -> Result<TxnRequest, DecodeError> {
    decode_txn(data, DEPTH_MAX)
}

fn decode_txn(data: &Bytes, levels_left: usize) -> Result<TxnRequest, DecodeError> {
    TxnRequest::decode(data.clone()).or_else(|e| {
        if levels_left == 0 {
            return Err(e);
        }
        let (rest, ops) = split_fields(data, &[SUCCESS_FIELD, FAILURE_FIELD])?;
        let mut txn = TxnRequest::decode(rest)?;
        for (field, op) in ops {
            let list = if field == SUCCESS_FIELD { &mut txn.success } else { &mut txn.failure };
            list.push(decode_op(&op, levels_left)?);
        }
        Ok(txn)
    })
}

fn decode_op(data: &Bytes, levels_left: usize) -> Result<RequestOp, DecodeError> {
    RequestOp::decode(data.clone()).or_else(|e| match &split_fields(data, &[OP_TXN_FIELD])?.1[..] {
        [(_, txn)] => Ok(RequestOp { request: Some(Request::RequestTxn(decode_txn(txn, levels_left - 1)?)) }),
        _ => Err(e),
    })
}

/// The result of [`split_fields`]: the encoded fields that were not selected, and a list of the selected fields. The
/// list contains the number and the content of each field.
pub(crate) type SplitFields = (Bytes, Vec<(u32, Bytes)>);

/// Separates the length-delimited fields with the numbers `fields` from all other fields of a message.
pub(crate) fn split_fields(data: &Bytes, fields: &[u32]) -> Result<SplitFields, DecodeError> {
    let (mut unread, mut rest, mut found) = (data.clone(), Vec::new(), Vec::new());
    while unread.has_remaining() {
        let field = unread.clone();
        let (tag, wire) = decode_key(&mut unread)?;
        if fields.contains(&tag) && wire == WireType::LengthDelimited {
            found.push((tag, text::read_length_delimited(&mut unread)?));
        } else {
            skip_field(wire, tag, &mut unread, DecodeContext::default())?;
            rest.extend_from_slice(&field[..field.len() - unread.len()]);
        }
    }
    Ok((rest.into(), found))
}
