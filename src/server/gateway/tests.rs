//! Tests the conversion between JSON and gRPC messages with examples from etcd.

use actd_client::pb::{
    authpb,
    etcdserverpb::*,
    record::{KeyValue, RawEvent},
};
use actd_kit::web::clients::Client;
use futures_util::{StreamExt, stream};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tonic::{Code, Status};

use super::{json_writer::JsonWriter, request, routes::ROUTES};

fn header() -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: 14841639068965178418,
        member_id: 10276657743932975437,
        revision: 2,
        raft_term: 2,
    })
}

const HEADER: &str = r#""header":{"cluster_id":"14841639068965178418","member_id":"10276657743932975437","revision":"2","raft_term":"2"}"#;

/// Converts `response` in chunks of every possible size, and checks that the JSON is always `expected`.
#[track_caller]
fn check_response(path: &str, response: &impl Message, expected: &str) {
    let encoded = response.encode_to_vec();
    let framed = [&[0], (encoded.len() as u32).to_be_bytes().as_slice(), &encoded].concat();
    let rpc = &ROUTES[path];
    for chunk_bytes in 1..=framed.len() {
        let mut writer = JsonWriter::new(rpc.output(), rpc.is_server_streaming());
        let json: String = framed.chunks(chunk_bytes).map(|chunk| writer.convert(chunk).expect("valid data")).collect();
        assert_eq!(json, expected, "in chunks of {chunk_bytes} bytes");
    }
}

#[test]
fn responses_have_the_same_json_as_in_etcd() {
    let kv = KeyValue {
        key: "foo".into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        value: "bar".into(),
        ..Default::default()
    };
    let kv_json = r#"{"key":"Zm9v","create_revision":"2","mod_revision":"2","version":"1","value":"YmFy"}"#;
    let range = RangeResponse { header: header(), kvs: vec![kv.to_raw()], count: 1, ..Default::default() };
    check_response("/v3/kv/range", &range, &format!(r#"{{{HEADER},"kvs":[{kv_json}],"count":"1"}}"#));

    let op = |response| ResponseOp { response: Some(response) };
    let inner = RangeResponse { kvs: vec![kv.to_raw(), kv.to_raw()], more: true, ..Default::default() };
    let responses = vec![
        op(response_op::Response::ResponsePut(PutResponse::default())),
        op(response_op::Response::ResponseRange(inner)),
    ];
    let txn = TxnResponse { header: None, succeeded: true, responses };
    let expected = format!(
        r#"{{"succeeded":true,"responses":[{{"response_put":{{}}}},{{"response_range":{{"kvs":[{kv_json},{kv_json}],"more":true}}}}]}}"#
    );
    check_response("/v3/kv/txn", &txn, &expected);

    let events = vec![RawEvent::new(false, &kv.to_raw(), None), RawEvent::new(true, &kv.to_raw(), Some(&kv.to_raw()))];
    let watch =
        WatchResponse { watch_id: -1, canceled: true, cancel_reason: "a \"b\"\n".into(), events, ..Default::default() };
    let expected = format!(
        "{{\"result\":{{\"watch_id\":\"-1\",\"canceled\":true,\"cancel_reason\":\"a \\\"b\\\"\\n\",\
         \"events\":[{{\"kv\":{kv_json}}},{{\"type\":\"DELETE\",\"kv\":{kv_json},\"prev_kv\":{kv_json}}}]}}}}\n"
    );
    check_response("/v3/watch", &watch, &expected);

    let status = StatusResponse {
        errors: vec!["x".into(), "y".into()],
        is_learner: true,
        downgrade_info: Some(DowngradeInfo::default()),
        ..Default::default()
    };
    check_response("/v3/maintenance/status", &status, r#"{"errors":["x","y"],"isLearner":true,"downgradeInfo":{}}"#);

    let keys = vec!["".into(), "a".into(), "\u{fb}\u{ff}?".into()];
    let lease = LeaseTimeToLiveResponse { ttl: -1, keys, ..Default::default() };
    check_response("/v3/lease/timetolive", &lease, r#"{"TTL":"-1","keys":["","YQ==","w7vDvz8="]}"#);

    let perm = vec![
        authpb::Permission { perm_type: 2, key: "k".into(), ..Default::default() },
        authpb::Permission { perm_type: 9, ..Default::default() },
    ];
    let role = AuthRoleGetResponse { header: None, perm };
    check_response("/v3/auth/role/get", &role, r#"{"perm":[{"permType":"READWRITE","key":"aw=="},{"permType":9}]}"#);

    let hash = HashResponse { hash: u32::MAX, ..Default::default() };
    check_response("/v3/maintenance/hash", &hash, r#"{"hash":4294967295}"#);
    check_response("/v3/auth/enable", &AuthEnableResponse::default(), "{}");
}

/// Converts a request body to gRPC messages. The body arrives in chunks of `chunk_bytes`, and the JSON of each message
/// may have up to 200 bytes.
fn convert<T: Message + Default>(path: &str, body: &str, chunk_bytes: usize) -> Vec<Result<T, (Code, String)>> {
    let chunks = body.as_bytes().chunks(chunk_bytes).map(|chunk| Ok::<_, Status>(Frame::data(chunk.to_vec().into())));
    let body = StreamBody::new(stream::iter(chunks.collect::<Vec<_>>()));
    let messages = request::messages(body, ROUTES[path].input(), 200, Client::unlimited().hold(0));
    let decode = |message: Result<bytes::Bytes, Status>| match message {
        Ok(message) => Ok(T::decode(&message[request::HEAD_BYTES..]).expect("a valid message")),
        Err(status) => Err((status.code(), status.message().to_owned())),
    };
    futures_util::FutureExt::now_or_never(messages.map(decode).collect()).expect("the whole body is there")
}

#[track_caller]
fn check_request<T: Message + Default + PartialEq + std::fmt::Debug>(path: &str, body: &str, expected: &[T]) {
    for chunk_bytes in 1..=body.len().max(1) {
        let messages: Vec<T> = convert(path, body, chunk_bytes).into_iter().collect::<Result<_, _>>().expect(body);
        assert_eq!(messages, expected, "{body} in chunks of {chunk_bytes} bytes");
    }
}

#[test]
fn requests_are_decoded_like_in_etcd() {
    let range = |key: &str, limit| RangeRequest { key: key.to_owned().into(), limit, ..Default::default() };
    let path = "/v3/kv/range";
    check_request::<RangeRequest>(path, " \n", &[]);
    check_request(path, "{}", &[RangeRequest::default()]);
    for body in [
        r#"{"key":"Zm9v","limit":"5"}"#,
        r#" { "key" : "Zm9v", "limit" : 5, "range_end" : null }"#,
        r#"{"key":"Zm9v","limit":5e0,"unknown":[{"a":"}\""},1,null,true]}"#,
        r#"{"limit":5,"sort_order":"UNKNOWN","key":"Zm9v"}"#,
    ] {
        check_request(path, body, &[range("foo", 5)]);
    }
    for key in ["w7vDvz8=", "w7vDvz8", r"w7vDvz8\u003d"] {
        check_request(path, &format!(r#"{{"key":"{key}"}}"#), &[range("\u{fb}\u{ff}?", 0)]);
    }
    for key in ["+/+/", "-_-_"] {
        let expected = RangeRequest { key: vec![0xfb, 0xff, 0xbf].into(), ..Default::default() };
        check_request(path, &format!(r#"{{"key":"{key}"}}"#), &[expected]);
    }
    for order in [r#""sort_order":"DESCEND""#, r#""sortOrder":2"#] {
        check_request(path, &format!("{{{order}}}"), &[RangeRequest { sort_order: 2, ..Default::default() }]);
    }
    check_request("/v3/lease/grant", r#"{"TTL":"10","ID":9}"#, &[LeaseGrantRequest { ttl: 10, id: 9 }]);
    let renewals = [5, 7, 8].map(|id| LeaseKeepAliveRequest { id });
    check_request("/v3/lease/keepalive", "{\"ID\":\"5\"}{\"ID\":7}\n{\"ID\":\"8\"}\n", &renewals);

    let compare = Compare {
        key: "a".into(),
        target: compare::CompareTarget::Version as i32,
        target_union: Some(compare::TargetUnion::Version(0)),
        ..Default::default()
    };
    let op = RequestOp { request: Some(request_op::Request::RequestRange(range("a", 0))) };
    let txn = TxnRequest { compare: vec![compare], success: vec![op], failure: vec![] };
    let body =
        r#"{"compare":[{"key":"YQ==","target":"VERSION","version":"0"}],"success":[{"requestRange":{"key":"YQ"}}]}"#;
    check_request("/v3/kv/txn", body, &[txn]);

    let filters = vec![1, 0, 5];
    let create = WatchCreateRequest { filters, progress_notify: true, ..Default::default() };
    let watch = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let body = r#"{"create_request":{"filters":["NODELETE",0,5],"progressNotify":true},"cancel_request":null}"#;
    check_request("/v3/watch", body, &[watch]);
}

#[test]
fn invalid_json_is_refused() {
    let cases = [
        (r#"{"key":"Zm9v""#, "ends too early"),
        (r#"{"key":}"#, "expected value"),
        ("null", "not an object"),
        ("[]", "not an object"),
        ("5", "not an object"),
        (r#"{"key":"Zm9v","key":"Zm9v"}"#, "duplicate field key"),
        (r#"{"key":"Zm 9v"}"#, r#"string "Zm 9v", expected a string in base64 for the field key"#),
        (r#"{"key":5}"#, "integer `5`, expected a string in base64"),
        (r#"{"key":["Zm9v"]}"#, "sequence, expected a string in base64"),
        (r#"{"limit":"x"}"#, "expected an integer in range for the field limit"),
        (r#"{"limit":1.5}"#, "floating point `1.5`"),
        (r#"{"limit":true}"#, "boolean `true`"),
        (r#"{"limit":"9223372036854775808"}"#, "expected an integer in range"),
        (r#"{"serializable":"true"}"#, "expected a boolean"),
        (r#"{]"#, "line 1 column 2"),
    ];
    for (body, reason) in cases {
        for chunk_bytes in [1, 1000] {
            let messages = convert::<RangeRequest>("/v3/kv/range", body, chunk_bytes);
            let [Err((Code::InvalidArgument, text))] = &messages[..] else { panic!("{body}: {messages:?}") };
            assert!(text.starts_with("invalid JSON: ") && text.contains(reason), "{body}: {text}");
        }
    }
    // If the gateway ignored the `null`, the transaction would have no condition.
    let null_condition = r#"{"compare":[null],"success":[]}"#;
    let [Err((_, text))] = &convert::<TxnRequest>("/v3/kv/txn", null_condition, 1000)[..] else { panic!("accepted") };
    assert!(text.contains("null"), "{text}");
    let two_requests = r#"{"create_request":{},"cancel_request":{}}"#;
    let [Err((_, text))] = &convert::<WatchRequest>("/v3/watch", two_requests, 1000)[..] else { panic!("accepted") };
    assert!(text.contains("duplicate field request_union"), "{text}");
    // Objects before the invalid object are still converted.
    let renewals = convert::<LeaseKeepAliveRequest>("/v3/lease/keepalive", r#"{"ID":1}{"ID":x}{"ID":2}"#, 1000);
    assert!(matches!(renewals[..], [Ok(LeaseKeepAliveRequest { id: 1 }), Err(_)]), "{renewals:?}");
}

#[test]
fn long_json_is_refused() {
    let complete = format!(r#"{{"key":"{}"}}"#, "A".repeat(300));
    for (body, chunk_bytes) in [(&complete[..250], 50), (&complete[..], 1000)] {
        let messages = convert::<RangeRequest>("/v3/kv/range", body, chunk_bytes);
        let [Err((code, text))] = &messages[..] else { panic!("{body} is accepted") };
        assert_eq!(*code, Code::ResourceExhausted);
        assert_eq!(text, "the JSON of the request is longer than 200 bytes");
    }
    // The limit applies to each message separately.
    check_request("/v3/kv/range", &"{} ".repeat(100), &vec![RangeRequest::default(); 100]);
}

#[test]
fn headers_become_metadata() {
    let headers = |pairs: &[(&'static str, &str)]| {
        let pairs = pairs.iter().map(|(name, value)| (name.parse().expect("a name"), value.parse().expect("a value")));
        HeaderMap::from_iter(pairs)
    };
    let sent = headers(&[
        ("authorization", "t1"),
        ("grpc-metadata-token", "t2"),
        ("grpc-metadata-grpc-encoding", "gzip"),
        ("grpc-timeout", "5S"),
        ("accept", "*/*"),
    ]);
    let metadata = request::metadata(&sent).expect("valid headers");
    assert_eq!(metadata, headers(&[("authorization", "t1"), ("token", "t2"), ("grpc-timeout", "5S")]));
    for timeout in ["x", "", "5", "S", "123456789S", "-5S"] {
        let status = request::metadata(&headers(&[("grpc-timeout", timeout)])).expect_err(timeout);
        assert_eq!(status.message(), format!("invalid grpc-timeout: {timeout}"));
    }
}
