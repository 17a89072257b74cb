//! Computes the ids of members, clusters and requests. The ids of a cluster and its initial members are hashes of the
//! configuration, so every initial member computes the same ids without asking the others.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY as SHA1};

/// Computes the id of an initial member of a new cluster. `token` is the value of `--initial-cluster-token`.
pub(crate) fn member_id_for_bootstrap(peer_urls: &[String], token: &str) -> u64 {
    member_id(peer_urls, token)
}

/// Computes the id of a member that joins an existing cluster. The id also depends on the time. Otherwise a new member
/// with the URLs of a removed member would get the same id, and ids of removed members cannot be used again.
pub fn member_id_for_add(peer_urls: &[String], unix_secs: u64) -> u64 {
    member_id(peer_urls, &unix_secs.to_string())
}

/// Computes the id of a cluster from the ids of its initial members.
pub fn cluster_id(member_ids: &[u64]) -> u64 {
    let mut ids = member_ids.to_vec();
    ids.sort_unstable();
    let mut sha = Context::new(&SHA1);
    for id in ids {
        sha.update(&id.to_be_bytes());
    }
    first_eight_bytes(sha)
}

/// Formats an id as a hexadecimal number without leading zeros.
pub fn hex(id: u64) -> String {
    format!("{id:x}")
}

fn member_id(peer_urls: &[String], suffix: &str) -> u64 {
    let mut urls: Vec<&str> = peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    let mut sha = Context::new(&SHA1);
    for url in urls {
        sha.update(url.as_bytes());
    }
    sha.update(suffix.as_bytes());
    first_eight_bytes(sha)
}

fn first_eight_bytes(sha: Context) -> u64 {
    let digest = sha.finish();
    u64::from_be_bytes(digest.as_ref()[..8].try_into().expect("SHA-1 has 20 bytes"))
}

/// Generates request ids that are unique across members and restarts. The first 16 bits are the last 16 bits of the
/// member id. The other 48 bits are a counter that starts at the current time.
#[derive(Debug)]
pub struct RequestIds {
    prefix: u64,
    counter: AtomicU64,
}

impl RequestIds {
    const COUNTER_MASK: u64 = (1 << 48) - 1;

    pub fn new(member_id: u64, unix_ms: u64) -> Self {
        Self { prefix: member_id << 48, counter: AtomicU64::new((unix_ms << 8) & Self::COUNTER_MASK) }
    }

    pub fn next_id(&self) -> u64 {
        let count = self.counter.fetch_add(1, Relaxed) + 1;
        self.prefix | (count & Self::COUNTER_MASK)
    }

    /// Returns a positive id for a new lease. It is used if the client has not chosen an id.
    pub fn next_lease_id(&self) -> i64 {
        loop {
            let id = self.next_id() & !(1 << 63);
            if id != 0 {
                return id.cast_signed();
            }
        }
    }
}
