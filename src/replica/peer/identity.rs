//! Carries the identity of the cluster (`cluster::identity`) in requests and responses between members. Members that
//! run etcd neither send nor read it.

use std::{
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

use actd_store::cluster::identity::Identity;
use arc_swap::ArcSwap;
use http::{HeaderMap, HeaderValue};

pub const HEADER: &str = "x-actd-identity";
/// The response to a member of another cluster.
pub(crate) const MISMATCH: &str = "the members have the data of different clusters";

/// The identity of this member's cluster. `membership::identity_file` changes it.
pub type IdentityCell = Arc<ArcSwap<Identity>>;

/// A contact with a member of another cluster that has the same cluster id.
#[derive(Clone, Debug)]
pub struct Contact {
    pub url: String,
    pub identity: Identity,
    /// Whether the other member answered at a peer URL from the member list. If not, it could be any process.
    pub is_trusted: bool,
}

/// Returns a number for a new identity, or for the token of a data directory. It is never 0.
pub fn random() -> u64 {
    RandomState::new().hash_one(()).max(1)
}

pub(crate) fn to_header(identity: &Identity) -> HeaderValue {
    let json = serde_json::to_string(identity).expect("numbers always encode");
    HeaderValue::try_from(json).expect("the text is ASCII")
}

/// Returns the identity in the headers of a request or response, or an unknown one.
pub fn from_headers(headers: &HeaderMap) -> Identity {
    headers.get(HEADER).and_then(|value| serde_json::from_slice(value.as_bytes()).ok()).unwrap_or_default()
}
