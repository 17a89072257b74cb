//! Encodes and decodes requests in the format of etcd's v2 API.
//!
//! Writes to v2 keys always have this format.
//!
//! Releases before 3.6 also use it for two other requests: one publishes the attributes of a member, the other sets the
//! cluster version. Releases before 3.5 can read these two requests only in this format. So actd uses it for them, too,
//! while the cluster has a member older than 3.5.

use actd_client::pb::{
    etcdserverpb::RequestHeader,
    membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest},
};
use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::{Error, LoggedRequest};
use crate::{
    cluster::{Version, ids, json},
    request::Request,
    v2,
};

#[derive(Serialize, Deserialize)]
struct AttributesJson {
    #[serde(default)]
    name: String,
    #[serde(
        rename = "clientURLs",
        default,
        deserialize_with = "json::empty_if_null",
        skip_serializing_if = "Vec::is_empty"
    )]
    client_urls: Vec<String>,
}

/// Encodes a write to v2 keys.
pub(crate) fn encode_keys_request(id: u64, request: &v2::Request) -> Vec<u8> {
    v2::Request { id, ..request.clone() }.encode_to_vec()
}

/// Encodes a request in the v2 format if the member with the `oldest_release` needs it. Returns `None` if that member
/// can read the current format, or if the request has no v2 format. Members that run etcd 3.7 cannot read v2 requests:
/// their process ends.
pub(crate) fn encode_for_old_members(logged: &LoggedRequest, oldest_release: Version) -> Option<Vec<u8>> {
    if oldest_release >= Version::RELEASE_3_5 {
        return None;
    }
    let (path, value) = match &logged.request {
        Request::ClusterVersionSet(set) => ("/0/version".to_owned(), set.ver.clone()),
        Request::ClusterMemberAttrSet(set) => {
            let attributes = set.member_attributes.clone().unwrap_or_default();
            let json = json::to_vec(&AttributesJson { name: attributes.name, client_urls: attributes.client_urls });
            (format!("/0/members/{}/attributes", ids::hex(set.member_id)), String::from_utf8(json).ok()?)
        }
        _ => return None,
    };
    let request = v2::Request { method: "PUT".to_owned(), path, value, ..v2::Request::default() };
    Some(encode_keys_request(logged.header.id, &request))
}

/// Decodes a v2 request from the log.
pub(crate) fn decode(data: &Bytes) -> Result<LoggedRequest, Error> {
    let request = v2::Request::decode_lossy(data).map_err(|e| Error::Invalid(e.to_string()))?;
    let header = RequestHeader { id: request.id, ..Default::default() };
    Ok(LoggedRequest { header, request: current_form(request)?, mark: None })
}

/// Converts a v2 request to the request in the current format that has the same effect.
fn current_form(request: v2::Request) -> Result<Request, Error> {
    let method = request.method.as_str();
    let path = request.path.as_str();
    let is_write = ["PUT", "POST", "DELETE"].contains(&method);
    let is_for_keys =
        path.strip_prefix(v2::CLIENT_KEYS_PREFIX).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    if method == "SYNC" || is_write && is_for_keys {
        return Ok(Request::V2(Box::new(request)));
    }
    // Two kinds of requests must have no effect, so they are decoded as a read. One is QGET, which releases before 3.5
    // write into the log for each request to their `/health` endpoint. The other is a write to data that only etcd's v2
    // API has, for example its user accounts.
    let is_cluster_update = method == "PUT" && path.starts_with("/0/");
    let is_ignored_write = is_write && path.starts_with('/') && !is_cluster_update;
    if method == "QGET" || is_ignored_write {
        return Ok(Request::Range(Box::default()));
    }
    if method != "PUT" || !path.starts_with('/') {
        return Err(Error::Unknown);
    }
    if path == "/0/version" {
        return Ok(ClusterVersionSetRequest { ver: request.value }.into());
    }
    let id = path.strip_prefix("/0/members/").and_then(|rest| rest.strip_suffix("/attributes"));
    let Some(member_id) = id.and_then(|id| u64::from_str_radix(id, 16).ok()) else {
        return Err(Error::Unknown);
    };
    let attributes: AttributesJson = serde_json::from_str(&request.value)
        .map_err(|e| Error::V2Value { path: path.to_owned(), reason: e.to_string() })?;
    let attributes = Attributes { name: attributes.name, client_urls: attributes.client_urls };
    Ok(ClusterMemberAttrSetRequest { member_id, member_attributes: Some(attributes) }.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(method: &str, path: &str, value: &str) -> Bytes {
        let request =
            v2::Request { method: method.into(), path: path.into(), value: value.into(), ..Default::default() };
        encode_keys_request(7, &request).into()
    }

    fn decoded(data: impl Into<Bytes>) -> Request {
        LoggedRequest::decode(&data.into()).unwrap().request
    }

    fn has_no_effect(request: &Request) -> bool {
        matches!(request, Request::Range(_))
    }

    #[test]
    fn requests_of_old_releases_get_their_current_form() {
        let publish =
            encoded("PUT", "/0/members/8e9e05c52164694d/attributes", r#"{"name":"s35","clientURLs":["http://h:1"]}"#);
        let attributes = Attributes { name: "s35".into(), client_urls: vec!["http://h:1".into()] };
        let set = ClusterMemberAttrSetRequest { member_id: 0x8e9e_05c5_2164_694d, member_attributes: Some(attributes) };
        assert_eq!(decoded(publish), set.into());
        let version = ClusterVersionSetRequest { ver: "3.5.0".into() };
        assert_eq!(decoded(encoded("PUT", "/0/version", "3.5.0")), version.into());
    }

    #[test]
    fn v2_requests_are_written_only_for_old_members() {
        let attributes = Attributes { name: "n".into(), client_urls: vec!["http://h:1".into()] };
        let publish = ClusterMemberAttrSetRequest { member_id: 0xa1, member_attributes: Some(attributes) };
        let header = RequestHeader { id: 7, ..Default::default() };
        let logged = |request: Request| LoggedRequest { header: header.clone(), request, mark: None };
        let (old, new) = (Version::new(3, 4, 0), Version::new(3, 5, 0));
        let bytes = encode_for_old_members(&logged(publish.clone().into()), old).unwrap();
        // The first field is the request id. Fields with default values are written, too.
        assert_eq!(bytes[..2], [0x08, 7]);
        assert!(bytes.ends_with(&[0x78, 0, 0x80, 1, 0]), "{bytes:02x?}");
        for request in [publish.into(), ClusterVersionSetRequest { ver: "3.4.0".into() }.into()] {
            let logged = logged(request);
            assert_eq!(encode_for_old_members(&logged, new), None);
            assert_eq!(LoggedRequest::decode(&encode_for_old_members(&logged, old).unwrap().into()), Ok(logged));
        }
        let put = logged(Request::Put(Default::default()));
        assert_eq!(encode_for_old_members(&put, old), None, "other requests have no v2 form");
    }

    #[test]
    fn requests_for_v2_keys_are_recognized() {
        for (method, path) in [("PUT", "/1/a"), ("POST", "/1"), ("DELETE", "/1/a"), ("SYNC", "")] {
            let Request::V2(found) = decoded(encoded(method, path, "x")) else { panic!("{method} {path}") };
            assert_eq!((&*found.method, &*found.path, &*found.value), (method, path, "x"));
        }
        // In etcd, the user accounts of the v2 API have paths that begin with `/2`.
        for (method, path) in [("PUT", "/2/users/a"), ("POST", "/0/a"), ("PUT", "/10"), ("QGET", "")] {
            assert!(has_no_effect(&decoded(encoded(method, path, "x"))), "{method} {path}");
        }
        assert_eq!(LoggedRequest::decode(&encoded("PUT", "a", "x")), Err(Error::Unknown));
        assert_eq!(LoggedRequest::decode(&encoded("MOVE", "/0/version", "x")), Err(Error::Unknown));
        // Clients of etcd 3.4 can store values that are not UTF-8. The invalid bytes are replaced.
        let binary = [&encoded("PUT", "/1/a", "")[..], b"\x22\x01\xff"].concat();
        assert!(matches!(decoded(binary), Request::V2(request) if request.value == "\u{fffd}"));
        // A request of etcd 3.4 also contains its empty fields.
        assert!(has_no_effect(&decoded(&b"\x08\x01\x12\x04QGET\x1a\x00\x22\x00\x28\x00"[..])));
    }
}
