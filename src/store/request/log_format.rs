//! Turns requests into log entries and back. The format is etcd's, so that etcd members can read our entries, and we
//! can read theirs.
//!
//! An entry contains the protobuf message `InternalRaftRequest`, which has an optional field for each kind of request.
//! Exactly one of them is set. Writes to v2 keys have a message of their own, see [`v2`].
//!
//! An entry that cannot be decoded ends the process, at each start. So the decoder accepts all that etcd applies, see
//! [`protobuf`].

mod deep_txn;
mod v2;

use actd_client::pb::etcdserverpb::{InternalRaftRequest, RequestHeader};
use bytes::{Buf, Bytes};
pub use deep_txn::with_enough_stack;
use prost::{
    DecodeError, Message,
    encoding::{self, DecodeContext, WireType, decode_key, message, skip_field},
};

use super::Request;
use crate::{
    cluster::Version,
    protobuf::{self, Field},
    text,
};

/// A request as it is in the log.
#[derive(Clone, Debug, PartialEq)]
pub struct LoggedRequest {
    /// The id of the request, and the user who sent it.
    pub header: RequestHeader,
    pub request: Request,
    pub mark: Option<Mark>,
}

/// The lease settings of the member that proposed a request. Appliers use them instead of their own, so that all get
/// the same result. etcd would skip this field, so it is set only if all members understand it (`cluster::learners`).
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Mark {
    #[prost(int64, tag = "1")]
    pub min_lease_ttl: i64,
    #[prost(bool, tag = "2")]
    pub persist_lease_checkpoints: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("it contains an unknown request, which must not be skipped; use a newer version of actd")]
    Unknown,
    #[error("it cannot be decoded: {0}")]
    Invalid(String),
    #[error("the v2 request for {path} has an invalid value: {reason}")]
    V2Value { path: String, reason: String },
}

const ENTRY_TYPE: &str = "etcdserverpb.InternalRaftRequest";
/// v2 requests have their id in this field. Other requests have it in the header.
const ID_FIELD: u32 = 1;
const HEADER_FIELD: u32 = 100;
const TXN_FIELD: u32 = 6;
const COMPACTION_FIELD: u32 = 7;
/// Only actd has this field. Its number is far above those of etcd.
const MARK_FIELD: u32 = 30_000;
/// Only actd has this field, too. etcd would crash at an entry without a known request, so the entry also has
/// [`SKIPPED_FIELD`]: an `AuthRoleGet`, which all releases of etcd skip unless one of their own clients waits for it.
const LIMITS_FIELD: u32 = 30_001;
const SKIPPED_FIELD: u32 = 1202;
/// The field of v2 requests that contains the method, for example `PUT`.
const V2_METHOD_FIELD: u32 = 2;

macro_rules! fields {
    ($($number:literal: $kind:ident,)*) => {
        impl LoggedRequest {
            /// Encodes the request in the current format.
            fn encode_fields(&self) -> Vec<u8> {
                match &self.request {
                    $(Request::$kind(request) => encode_fields($number, request, &self.header),)*
                    Request::V2(request) => v2::encode_keys_request(self.header.id, request),
                    Request::LimitChange(change) => {
                        let mut data = encode_fields(SKIPPED_FIELD, &(), &self.header);
                        let json = serde_json::to_vec(change).expect("texts and numbers always encode");
                        encoding::bytes::encode(LIMITS_FIELD, &json, &mut data);
                        data
                    }
                }
            }
        }

        const REQUEST_FIELDS: &[u32] = &[$($number),*];

        /// Decodes the request in the field `number`. Returns `None` if no known request has this number.
        fn decode_request(fields: &[Field], number: u32) -> Result<Option<Request>, DecodeError> {
            match number {
                $($number => Ok(Some(Request::$kind(decode_field(fields, number)?))),)*
                _ => Ok(None),
            }
        }
    };
}

// The numbers of the fields in `InternalRaftRequest`. No member writes an entry with several requests. Like etcd, actd
// would apply the one that comes first here.
fields! {
    3: Range,
    1013: AuthStatus,
    1102: AuthUserGet,
    1202: AuthRoleGet,
    1300: ClusterVersionSet,
    1301: ClusterMemberAttrSet,
    1302: DowngradeInfoSet,
    9900: DowngradeVersionTest,
    4: Put,
    5: DeleteRange,
    6: Txn,
    7: Compaction,
    8: LeaseGrant,
    9: LeaseRevoke,
    11: LeaseCheckpoint,
    10: Alarm,
    1012: Authenticate,
    1000: AuthEnable,
    1011: AuthDisable,
    1100: AuthUserAdd,
    1101: AuthUserDelete,
    1103: AuthUserChangePassword,
    1104: AuthUserGrantRole,
    1105: AuthUserRevokeRole,
    1200: AuthRoleAdd,
    1203: AuthRoleGrantPermission,
    1204: AuthRoleRevokePermission,
    1201: AuthRoleDelete,
    1106: AuthUserList,
    1107: AuthRoleList,
}

impl LoggedRequest {
    /// Encodes the request so that `oldest_release` and all newer releases can read it.
    pub fn encode(&self, oldest_release: Version) -> Vec<u8> {
        let mut data = v2::encode_for_old_members(self, oldest_release).unwrap_or_else(|| self.encode_fields());
        if let Some(mark) = &self.mark {
            message::encode(MARK_FIELD, mark, &mut data);
        }
        data
    }

    /// Decodes an entry. Unless it is known to be shallow, decode, use and drop it inside [`with_enough_stack`].
    pub fn decode(data: &Bytes) -> Result<Self, Error> {
        if is_v2_request(data.clone()) {
            // For etcd 3.7, the field of the method is just an unknown one.
            return v2::decode(data).or_else(|e| Self::decode_current(data).map_err(|_| e));
        }
        Self::decode_current(data)
    }

    /// Decodes an entry that another member proposes. Returns `None` for those that would end some releases of etcd or
    /// actd, even if [`Self::decode`] accepts them.
    pub(crate) fn decode_proposal(data: &Bytes) -> Option<Self> {
        if is_v2_request(data.clone()) {
            return v2::decode(data).ok();
        }
        let is_regular = InternalRaftRequest::decode(data.clone()).is_ok()
            || protobuf::has_only_known_fields(&text::descriptor(ENTRY_TYPE), data, 2 * deep_txn::USUAL_DEPTH_MAX);
        if is_regular { Self::decode_current(data).ok() } else { None }
    }

    fn decode_current(data: &Bytes) -> Result<Self, Error> {
        let invalid = |e: protobuf::Error| Error::Invalid(e.to_string());
        let fields = protobuf::fields(data).map_err(invalid)?;
        let find = |number| fields.iter().rfind(|field| field.is_message(number));
        let number = *REQUEST_FIELDS.iter().find(|number| find(**number).is_some()).ok_or(Error::Unknown)?;
        let decoded = decode_fields(&fields, number).or_else(|_| decode_rejected_by_prost(data, number));
        let (header, mut request) = decoded.map_err(invalid)?;
        if let Some(limits) = find(LIMITS_FIELD).filter(|limits| number == SKIPPED_FIELD && !limits.value.is_empty()) {
            request = serde_json::from_slice(&limits.value).ok().map(Request::LimitChange);
        }
        let mark = find(MARK_FIELD).and_then(|_| decode_field(&fields, MARK_FIELD).ok());
        Ok(Self { header, request: request.ok_or(Error::Unknown)?, mark })
    }
}

/// Returns whether an entry contains a v2 request. Such an entry begins with the id of the request and its method, and
/// no other entry has a method.
fn is_v2_request(mut data: Bytes) -> bool {
    let mut next_field = || -> Result<u32, DecodeError> {
        match decode_key(&mut data)? {
            (ID_FIELD, wire_type) => {
                skip_field(wire_type, ID_FIELD, &mut data, DecodeContext::default())?;
                decode_key(&mut data).map(|(field, _)| field)
            }
            (field, _) => Ok(field),
        }
    };
    next_field().is_ok_and(|field| field == V2_METHOD_FIELD)
}

/// Writes the request and the header in the order of their field numbers, as etcd does.
fn encode_fields(field: u32, request: &impl Message, header: &RequestHeader) -> Vec<u8> {
    let length = message::encoded_len(field, request) + message::encoded_len(HEADER_FIELD, header);
    let mut data = Vec::with_capacity(length);
    if field > HEADER_FIELD {
        message::encode(HEADER_FIELD, header, &mut data);
    }
    message::encode(field, request, &mut data);
    if field < HEADER_FIELD {
        message::encode(HEADER_FIELD, header, &mut data);
    }
    data
}

/// Decodes the message in the field `number`. If the field occurs several times, its parts are merged.
fn decode_field<M: Message + Default>(fields: &[Field], number: u32) -> Result<M, DecodeError> {
    let mut message = M::default();
    for field in fields.iter().filter(|field| field.is_message(number)) {
        message.merge(field.value.clone())?;
    }
    Ok(message)
}

/// Decodes the header, and the request in the field `number`.
fn decode_fields(fields: &[Field], number: u32) -> Result<(RequestHeader, Option<Request>), DecodeError> {
    let mut header: RequestHeader = decode_field(fields, HEADER_FIELD)?;
    if let Some(field) = fields.iter().rfind(|field| field.number == ID_FIELD && field.wire_type == WireType::Varint)
        && let id @ 1.. = encoding::decode_varint(&mut &field.value[..])?
    {
        header.id = id;
    }
    Ok((header, decode_request(fields, number)?))
}

/// Like [`decode_fields`], but slower, and accepts all that etcd accepts.
fn decode_rejected_by_prost(data: &Bytes, number: u32) -> Result<(RequestHeader, Option<Request>), protobuf::Error> {
    if deep_txn::is_deeper_than(deep_txn::DEPTH_MAX, data) {
        return Err(protobuf::Error::TooDeep);
    }
    let (txn_parts, others): (Vec<_>, Vec<_>) =
        protobuf::fields(data)?.into_iter().partition(|field| field.is_message(TXN_FIELD));
    let repaired = protobuf::repair(&text::descriptor(ENTRY_TYPE), others)?;
    let (header, mut request) = decode_fields(&protobuf::fields(&repaired)?, number)?;
    if let Some(Request::Txn(txn)) = &mut request {
        txn_parts.iter().try_for_each(|part| deep_txn::merge(txn, &part.value))?;
    }
    Ok((header, request))
}

/// Returns whether an entry that this member has encoded is a compaction. Such an entry begins with its request.
pub fn is_compaction(mut data: &[u8]) -> bool {
    decode_key(&mut data).is_ok_and(|(field, _)| field == COMPACTION_FIELD)
}

/// Returns the request id in an entry, or 0 if there is none. Decodes only the two fields that can contain the id,
/// because the request itself may be large.
pub fn request_id(mut data: Bytes) -> u64 {
    let mut find_id = || -> Result<u64, DecodeError> {
        while data.has_remaining() {
            let (field, wire_type) = decode_key(&mut data)?;
            let context = DecodeContext::default();
            let mut id = 0;
            let mut header = RequestHeader::default();
            match field {
                ID_FIELD => encoding::uint64::merge(wire_type, &mut id, &mut data, context)?,
                HEADER_FIELD => message::merge(wire_type, &mut header, &mut data, context)?,
                _ => skip_field(wire_type, field, &mut data, context)?,
            }
            if id.max(header.id) != 0 {
                return Ok(id.max(header.id));
            }
        }
        Ok(0)
    };
    find_id().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::{AuthRoleAddRequest, Compare, PutRequest, RequestOp, TxnRequest, request_op};
    use prost_reflect::{DynamicMessage, Value};

    use super::*;

    fn logged(request: impl Into<Request>) -> LoggedRequest {
        let header = RequestHeader { id: 7, username: "alice".into(), auth_revision: 3 };
        LoggedRequest { header, request: request.into(), mark: None }
    }

    fn encode(logged: &LoggedRequest) -> Bytes {
        logged.encode(Version::own()).into()
    }

    /// Creates a put inside `depth` transactions. The levels alternate between the success and the failure branch.
    fn nested_txn(depth: usize) -> TxnRequest {
        let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        let mut op = RequestOp { request: Some(request_op::Request::RequestPut(put)) };
        for level in 0..depth {
            let compare = vec![Compare { key: format!("c{level}").into(), ..Default::default() }];
            let (success, failure) = if level % 2 == 0 { (vec![op], vec![]) } else { (vec![], vec![op]) };
            op = RequestOp { request: Some(request_op::Request::RequestTxn(TxnRequest { compare, success, failure })) };
        }
        match op.request {
            Some(request_op::Request::RequestTxn(txn)) => txn,
            _ => panic!("depth must be at least 1"),
        }
    }

    /// Returns a message in which every field is set, except those that contain messages of the same type.
    fn filled_message(descriptor: &prost_reflect::MessageDescriptor) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields() {
            let value = match field.kind() {
                prost_reflect::Kind::Message(inner) if inner.name() == "RequestOp" => continue,
                prost_reflect::Kind::Message(inner) => Value::Message(filled_message(&inner)),
                prost_reflect::Kind::String => Value::String("text".into()),
                prost_reflect::Kind::Bytes => Value::Bytes("bytes".into()),
                prost_reflect::Kind::Bool => Value::Bool(true),
                prost_reflect::Kind::Enum(_) => Value::EnumNumber(1),
                prost_reflect::Kind::Int64 => Value::I64(-5),
                prost_reflect::Kind::Uint64 => Value::U64(5),
                prost_reflect::Kind::Uint32 => Value::U32(5),
                prost_reflect::Kind::Int32 => Value::I32(5),
                other => panic!("no value for {other:?}"),
            };
            let value = if field.is_list() { Value::List(vec![value]) } else { value };
            message.set_field(&field, value);
        }
        message
    }

    #[test]
    fn every_kind_has_the_same_bytes_as_in_etcd() {
        // The kinds are read from etcd's definition of the log format, so this test also covers new ones.
        let entry = text::descriptor("etcdserverpb.InternalRaftRequest");
        let header = RequestHeader { id: 7, username: "alice".into(), auth_revision: 3 };
        let kinds = entry.fields().filter(|field| !["ID", "header"].contains(&field.name()));
        let mut count = 0;
        for kind in kinds {
            let mut message = DynamicMessage::new(entry.clone());
            let prost_reflect::Kind::Message(request) = kind.kind() else { panic!("{} is no message", kind.name()) };
            message.set_field(&kind, Value::Message(filled_message(&request)));
            // The generated type writes the fields in the order of their numbers, like Go.
            let generated = InternalRaftRequest::decode(&*message.encode_to_vec()).unwrap();
            let expected =
                Bytes::from(InternalRaftRequest { header: Some(header.clone()), ..generated }.encode_to_vec());
            let logged = LoggedRequest::decode(&expected).unwrap();
            assert_eq!(logged.header, header);
            assert_eq!(encode(&logged), expected, "{}", kind.name());
            count += 1;
        }
        assert_eq!(count, 30);
    }

    #[test]
    fn unknown_fields_are_skipped_but_not_unknown_requests() {
        let data = encode(&logged(PutRequest::default()));
        let unknown_field = b"\xaa\x3e\x01x"; // field 997
        let with_unknown_field = Bytes::from([&data[..], unknown_field].concat());
        assert_eq!(LoggedRequest::decode(&with_unknown_field), Ok(logged(PutRequest::default())));
        assert_eq!(LoggedRequest::decode(&Bytes::from_static(unknown_field)), Err(Error::Unknown));
        assert!(matches!(LoggedRequest::decode(&Bytes::from_static(b"\xff")), Err(Error::Invalid(_))));
    }

    #[test]
    fn a_mark_is_a_field_that_etcd_skips() {
        let plain = logged(actd_client::pb::etcdserverpb::LeaseGrantRequest { id: 1, ttl: 2 });
        let mark = Some(Mark { min_lease_ttl: 2, persist_lease_checkpoints: true });
        let marked = LoggedRequest { mark, ..plain.clone() };
        assert_eq!(InternalRaftRequest::decode(encode(&marked)), InternalRaftRequest::decode(encode(&plain)));
        assert_eq!(LoggedRequest::decode(&encode(&marked)), Ok(marked));
    }

    #[test]
    fn own_fields_keep_their_meaning_beside_skipped_ones() {
        let mark = Some(Mark { min_lease_ttl: 2, persist_lease_checkpoints: true });
        let marked = LoggedRequest { mark, ..logged(PutRequest::default()) };
        // The value of the put, and then the mark and the limits, each as a number.
        let mut data = [&encode(&marked)[..], b"\x22\x02\x10\x01"].concat();
        [MARK_FIELD, LIMITS_FIELD].into_iter().for_each(|field| encoding::uint64::encode(field, &1, &mut data));
        assert_eq!(LoggedRequest::decode(&data.into()), Ok(marked));
    }

    #[test]
    fn a_leader_refuses_proposals_that_would_end_older_members() {
        let wrong_wire_type = [&encode(&logged(PutRequest::default()))[..], b"\x22\x02\x10\x01"].concat();
        for data in [wrong_wire_type.into(), encode(&logged(nested_txn(deep_txn::USUAL_DEPTH_MAX + 1)))] {
            assert!(LoggedRequest::decode(&data).is_ok());
            assert_eq!(LoggedRequest::decode_proposal(&data), None);
        }
    }

    #[test]
    fn text_that_is_not_utf8_can_be_decoded() {
        let data = encode(&logged(AuthRoleAddRequest { name: "~".into() }));
        let data: Vec<u8> = data.iter().map(|byte| if *byte == b'~' { 0xff } else { *byte }).collect();
        let Request::AuthRoleAdd(add) = LoggedRequest::decode(&data.into()).unwrap().request else { panic!() };
        assert_eq!(text::to_bytes(&add.name), b"\xff"[..]);
    }

    #[test]
    fn nested_transactions_are_decoded() {
        // Each transaction adds two levels of messages. So prost alone can decode up to about 50 nested transactions.
        for depth in [1, 47, 48, 49, 50, 51, 98, 127, 128] {
            let logged = logged(nested_txn(depth));
            let data = encode(&logged);
            assert_eq!(LoggedRequest::decode(&data).as_ref(), Ok(&logged), "{depth}");
            assert_eq!(LoggedRequest::decode_proposal(&data).as_ref(), Some(&logged), "{depth}");
            // A truncated message must cause an error and not a panic.
            for length in (0..data.len()).step_by(7) {
                let _ = LoggedRequest::decode(&data.slice(..length));
            }
        }
    }

    #[test]
    fn transactions_beyond_the_maximum_depth_are_rejected() {
        let nest = |field, data: Vec<u8>| {
            let mut outer = Vec::new();
            encoding::bytes::encode(field, &data, &mut outer);
            outer
        };
        let mut data = Vec::new();
        while data.len() < 60_000 {
            data = nest(2, nest(4, data));
        }
        assert!(LoggedRequest::decode(&nest(TXN_FIELD, data).into()).is_err());
    }

    #[test]
    fn request_id_is_in_the_header_or_in_a_field_of_its_own() {
        let put = PutRequest { key: "k".into(), value: vec![b'v'; 1000].into(), ..Default::default() };
        assert_eq!(request_id(encode(&logged(put.clone()))), 7);
        let old = InternalRaftRequest { id: 78, put: Some(put), ..Default::default() }.encode_to_vec();
        assert_eq!(request_id(old.clone().into()), 78);
        assert_eq!(LoggedRequest::decode(&old.into()).unwrap().header.id, 78);
        for without_id in
            [b"".as_slice(), b"\xa2", b"\xa2\x06\x05\x08", b"\x22\xff\xff\xff\xff\x0f", b"\xff\xff\xff\xff"]
        {
            assert_eq!(request_id(Bytes::copy_from_slice(without_id)), 0, "{without_id:?}");
        }
    }
}
