//! The audit log: logins, refusals, writes and administration, as JSON lines in a file of its own. It never contains
//! values or passwords.
//!
//! Requests only queue their lines. If the disk is too slow, events are dropped and counted, so no request waits.

use std::{borrow::Cow, collections::BTreeSet, net::SocketAddr, time::Duration};

use actd_kit::{actor::timers::unix_time, logs::timestamp};
use aws_lc_rs::digest;
use bytes::Bytes;
use metrics::Counter;
use serde::Serialize;

use super::records::{self, Added, RecordReceiver, RecordSender};

/// Size of the lines that can wait for the disk: about 50,000 usual ones.
const QUEUED_BYTES_MAX: usize = 8 << 20;
/// Maximum number of keys of one transaction in the log.
const KEYS_MAX: usize = 100;
/// Longer keys and names are truncated. Even a client without a login can send a name of any length.
const TEXT_BYTES_MAX: usize = 1 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Login,
    /// The client was refused, because it lacks a permission or a valid token.
    Denied,
    Write,
    /// A change of users, roles, members, alarms or the history of keys.
    Administration,
}

#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// Only events of these users are logged. Empty: all users.
    pub users: BTreeSet<String>,
    /// Only writes of keys with one of these prefixes are logged. Empty: all keys.
    pub prefixes: Vec<String>,
    /// Whether keys are replaced by their hashes.
    pub hashes_keys: bool,
}

/// A written key, or a range of deleted keys. In the log, a range consists of its first key, `..` and its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    pub first: Bytes,
    /// Empty for a single key. A single zero byte means that the range has no end.
    pub end: Bytes,
}

impl Keys {
    fn have_prefix(&self, prefix: &[u8]) -> bool {
        let is_below_end = self.end == "\0" || prefix < &self.end[..];
        let range_contains_prefix = &self.first[..] <= prefix && is_below_end;
        self.first.starts_with(prefix) || range_contains_prefix
    }

    fn text(&self, is_hashed: bool) -> String {
        let text = |key| if is_hashed { hash(key) } else { truncated(key).into_owned() };
        if self.end.is_empty() { text(&self.first) } else { format!("{}..{}", text(&self.first), text(&self.end)) }
    }
}

#[derive(Clone, Debug)]
pub struct Event {
    pub event: Kind,
    /// The type of the request, such as `Put`, or the gRPC method.
    pub request: String,
    /// The user, or else the name in the client's certificate, or else its address.
    pub user: String,
    pub from: Option<SocketAddr>,
    /// The user or role that the request changes. Empty for other requests.
    pub target: String,
    pub keys: Vec<Keys>,
}

impl Event {
    /// Creates an event without keys.
    pub fn new(event: Kind, request: String) -> Self {
        Self { event, request, user: String::new(), from: None, target: String::new(), keys: Vec::new() }
    }
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    event: Kind,
    request: Cow<'a, str>,
    user: Cow<'a, str>,
    from: Option<SocketAddr>,
    #[serde(skip_serializing_if = "str::is_empty")]
    target: Cow<'a, str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys: Vec<String>,
    error: Option<String>,
}

/// A line of the log that is not written yet.
pub struct QueuedLine {
    pub unix_time: Duration,
    pub text: Vec<u8>,
}

pub(super) struct AuditLog {
    filter: Filter,
    lines: RecordSender<QueuedLine>,
    dropped: Counter,
}

impl Filter {
    /// Returns the keys of the event as they are logged, or `None` if the event is not logged.
    fn logged_keys(&self, event: &Event) -> Option<Vec<String>> {
        if !self.users.is_empty() && !self.users.contains(&event.user) {
            return None;
        }
        let is_selected = |keys: &&Keys| {
            self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| keys.have_prefix(prefix.as_bytes()))
        };
        let selected = event.keys.iter().filter(is_selected).take(KEYS_MAX);
        let keys: Vec<_> = selected.map(|keys| keys.text(self.hashes_keys)).collect();
        // Events without keys are always logged. For example, the revocation of a lease does not name its keys.
        (event.keys.is_empty() || !keys.is_empty()).then_some(keys)
    }
}

/// Returns the first 16 bytes of the SHA-256 hash of a key.
fn hash(key: &[u8]) -> String {
    let digest = digest::digest(&digest::SHA256, key);
    digest.as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

fn truncated(text: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&text[..text.len().min(TEXT_BYTES_MAX)])
}

impl AuditLog {
    /// `dropped` counts the events that are lost because the disk is too slow.
    pub(crate) fn new(filter: Filter, dropped: Counter) -> (Self, RecordReceiver<QueuedLine>) {
        let (lines, queue) = records::queue(QUEUED_BYTES_MAX, |line: &QueuedLine| line.text.len());
        (Self { filter, lines, dropped }, queue)
    }

    /// Adds an event. Returns `None` if the filter does not select it.
    pub(crate) fn record(&self, event: &Event, error: Option<String>) -> Option<Added> {
        let keys = self.filter.logged_keys(event)?;
        let added = self.lines.add(|| {
            let now = unix_time();
            let line = Line {
                time: timestamp(now),
                event: event.event,
                request: truncated(event.request.as_bytes()),
                user: truncated(event.user.as_bytes()),
                from: event.from,
                target: truncated(event.target.as_bytes()),
                keys,
                error,
            };
            let mut text = serde_json::to_vec(&line).expect("texts and numbers always encode");
            text.push(b'\n');
            QueuedLine { unix_time: now, text }
        });
        if added == Added::Dropped {
            self.dropped.increment(1);
        }
        Some(added)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(user: &str, keys: &[&'static [u8]]) -> Event {
        let keys = keys.iter().map(|key| Keys { first: Bytes::from_static(key), end: Bytes::new() }).collect();
        Event { user: user.to_owned(), keys, ..Event::new(Kind::Write, "Put".to_owned()) }
    }

    #[test]
    fn users_and_prefixes_select_events() {
        let filter =
            Filter { users: ["alice".to_owned()].into(), prefixes: vec!["/a/".to_owned()], hashes_keys: false };
        let keys = |user, keys: &[&'static [u8]]| filter.logged_keys(&write(user, keys));
        assert_eq!(keys("alice", &[b"/a/1", b"/b/1"]), Some(vec!["/a/1".to_owned()]));
        for (first, end, is_logged) in [("/", "/z", true), ("/b", "/z", false), ("/", "\0", true), ("/", "/a", false)] {
            let delete = Event { keys: vec![Keys { first: first.into(), end: end.into() }], ..write("alice", &[]) };
            assert_eq!(filter.logged_keys(&delete).is_some(), is_logged, "{first}..{end}");
        }
        assert_eq!(keys("alice", &[b"/b/1"]), None);
        assert_eq!(keys("bob", &[b"/a/1"]), None);
        assert_eq!(keys("alice", &[]), Some(Vec::new()), "prefixes select only events with keys");
    }

    #[test]
    fn keys_that_are_not_text_have_different_hashes() {
        let filter = Filter { hashes_keys: true, ..Filter::default() };
        let hashes = filter.logged_keys(&write("bob", &[b"a", b"\xfe", b"\xff"])).unwrap();
        assert_eq!(hashes[0], "ca978112ca1bbdcafac231b39a23dc4d");
        assert_ne!(hashes[1], hashes[2]);
    }

    #[test]
    fn long_names_and_a_slow_disk_need_little_memory() {
        let (log, queue) = AuditLog::new(Filter::default(), Counter::noop());
        let event = write(&"x".repeat(1 << 20), &[]);
        (0..10_000).for_each(|_| _ = log.record(&event, None));
        let sizes: Vec<usize> = queue.take().records.iter().map(|line| line.text.len()).collect();
        assert!(sizes[0] < 2 * TEXT_BYTES_MAX && sizes.iter().sum::<usize>() < QUEUED_BYTES_MAX + sizes[0]);
    }
}
