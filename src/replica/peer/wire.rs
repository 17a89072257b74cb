//! The HTTP headers of requests between members, the check of the sender's version, and the state that all parts of the
//! transport share.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use actd_client::{
    admin::links::Link,
    pb::raftpb::{Message, MessageType},
    tls::Connector,
};
use actd_kit::{go::Url, logs::LogRateLimiter};
use actd_store::cluster::{Version, ids::hex, version::ETCD_VERSION};
use arc_swap::ArcSwap;
use aws_lc_rs::digest;
use http::{HeaderMap, HeaderValue, Method, Request, request::Builder};
use tokio::runtime::Handle;

use super::{
    MemberReport, PeerEvents, Wiring,
    dial::{self, DialOptions},
    identity::{self, Contact, IdentityCell},
    peers::PeerList,
};
use crate::snapshotter::DatabaseSnapshots;

// Names of the HTTP headers in requests between members.
pub(crate) const SENDER_ID: &str = "x-server-from";
/// Header of each request, and of the responses that carry a report: the newest protocol of actd that the sender
/// understands. It also understands all older ones. A member without this header counts as etcd. See
/// `config/manual/formats.md`.
pub(crate) const PROTOCOL_HEADER: &str = "x-actd-protocol";
/// The protocol of this release. Version 1 has reports, snapshots as records, hints for watchers, and entries with
/// marks or limits.
pub(crate) const PROTOCOL: u32 = 1;

/// Returns 0 for etcd.
pub(crate) fn protocol_in(headers: &HeaderMap) -> u32 {
    header_text(headers, PROTOCOL_HEADER).parse().unwrap_or(0)
}

pub(crate) const SERVER_VERSION: &str = "x-server-version";
pub(crate) const MIN_CLUSTER_VERSION: &str = "x-min-cluster-version";
pub(crate) use super::CLUSTER_ID_HEADER;
pub(crate) const PEER_URLS: &str = "x-peerurls";
pub(crate) const RECIPIENT_ID: &str = "x-raft-to";
/// A random id of the sender's process, in requests and in the responses to probes and streams. Members that run etcd
/// do not send it.
pub(crate) const PROCESS_ID: &str = "x-actd-process";

/// etcd's responses to a request that was meant for another cluster, or for another member.
pub(super) const OTHER_CLUSTER_ID: &str = "cluster ID mismatch";
pub(super) const OTHER_MEMBER_ID: &str = "to field mismatch";

/// Longer peer URLs in a header are ignored. A host name has at most 253 bytes.
const URL_BYTES_MAX: usize = 300;

/// The oldest release with which this member communicates.
const OLDEST_SUPPORTED: Version = Version::new(3, 0, 0);
/// Version that is assumed for requests without a version header.
const VERSION_IF_MISSING: Version = Version::new(2, 0, 0);
const FIRST_VERSION_WITH_STREAMS: Version = Version::new(2, 1, 0);

/// Timeout of each read and write on a stream.
pub(crate) const STREAM_IO_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of each write of a POST request. Waiting for the response has no timeout.
pub(crate) const POST_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// The settings of one transport, and what the actor `peers` publishes.
pub(crate) struct TransportState {
    pub cluster_id: u64,
    pub member_id: u64,
    pub identity: IdentityCell,
    /// The value of the header [`PROCESS_ID`].
    pub process_id: HeaderValue,
    /// A random text whose hash is the process id. Everybody can learn the id, but only members get the secret.
    pub secret: String,
    /// This member's peer URLs, as the value of a header: at first the configured URLs, later this member's URLs in the
    /// member list.
    own_urls: ArcSwap<HeaderValue>,
    /// Only the actor `peers` writes this, and `own_urls`.
    pub(super) peers: ArcSwap<PeerList>,
    pub dial_timeout: Duration,
    /// [`Wiring::common_settings`] as the value of a header.
    pub common_settings: HeaderValue,
    own_report: Box<dyn Fn() -> MemberReport + Send + Sync>,
    /// Source address of connections to other members. With `None`, the system chooses one.
    local_address: Option<IpAddr>,
    tls: Option<Connector>,
    pub events: Arc<dyn PeerEvents>,
    pub databases: Arc<dyn DatabaseSnapshots>,
    /// Runs work that would take too much time of raft's thread.
    pub background_runtime: Handle,
    /// Limits how often refusals are logged, separately for each [`RefusalReason`]. Otherwise the log would grow fast,
    /// because a refused member retries ten times a second.
    refusal_log_limits: [Mutex<LogRateLimiter>; 5],
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum RefusalReason {
    IncompatibleVersion,
    OtherCluster,
    RemovedMember,
    UnknownSender,
    CopiedMember,
}

impl TransportState {
    pub(crate) fn new(wiring: Wiring, dial_timeout: Duration) -> Self {
        let own_urls: Vec<String> = wiring.own_peer_urls.iter().map(ToString::to_string).collect();
        let random: [u8; 16] =
            actd_kit::random::bytes().expect("the system has provided random numbers for logins already");
        let secret = to_hex(&random);
        Self {
            cluster_id: wiring.cluster_id,
            member_id: wiring.member_id,
            identity: wiring.identity,
            process_id: HeaderValue::try_from(process_id_of(secret.as_bytes())).expect("hexadecimal digits"),
            secret,
            own_urls: ArcSwap::from_pointee(url_header(&own_urls)),
            peers: ArcSwap::default(),
            dial_timeout,
            common_settings: HeaderValue::try_from(wiring.common_settings).expect("the text is ASCII"),
            own_report: wiring.own_report,
            tls: wiring.tls,
            local_address: wiring.local_address,
            events: wiring.events,
            databases: wiring.databases,
            background_runtime: wiring.background_runtime,
            refusal_log_limits: Default::default(),
        }
    }

    /// Decides whether a refusal is logged. Returns `None` if the rate limit suppresses the log message. Otherwise
    /// returns how many messages were suppressed since the last logged one.
    pub(crate) fn admit_refusal_log(&self, reason: RefusalReason) -> Option<u64> {
        self.refusal_log_limits[reason as usize].lock().unwrap_or_else(PoisonError::into_inner).admit()
    }

    /// Returns what this member tells the others about itself, as the value of a header.
    pub(crate) fn report_header(&self, links: &[Link]) -> HeaderValue {
        let report = MemberReport { links: Some(links.iter().map(Link::for_report).collect()), ..(self.own_report)() };
        let json = serde_json::to_string(&report).expect("a struct of simple values is valid JSON");
        HeaderValue::try_from(json).expect("the text is ASCII")
    }

    pub(crate) fn own_urls(&self) -> Vec<Url> {
        self.own_urls.load().to_str().unwrap_or_default().split(',').filter_map(|url| Url::parse(url).ok()).collect()
    }

    pub(crate) fn set_own_urls(&self, urls: &[String]) {
        self.own_urls.store(Arc::new(url_header(urls)));
    }

    /// Builds a request to another member, with the headers that etcd expects.
    pub(crate) fn request(&self, method: Method, url: &Url, path: &str) -> Builder {
        Request::builder()
            .method(method)
            .uri(path)
            .header(http::header::HOST, dial::host_header(url))
            .header(SENDER_ID, hex(self.member_id))
            .header(PROTOCOL_HEADER, PROTOCOL)
            .header(PROCESS_ID, &self.process_id)
            .header(SERVER_VERSION, ETCD_VERSION)
            .header(MIN_CLUSTER_VERSION, OLDEST_SUPPORTED.to_string())
            .header(CLUSTER_ID_HEADER, hex(self.cluster_id))
            .header(identity::HEADER, identity::to_header(&self.identity.load()))
            .header(PEER_URLS, &**self.own_urls.load())
    }

    pub(crate) fn stream_options(&self) -> DialOptions {
        DialOptions {
            read_timeout: Some(STREAM_IO_TIMEOUT),
            write_timeout: Some(STREAM_IO_TIMEOUT),
            ..self.post_options()
        }
    }

    pub(crate) fn post_options(&self) -> DialOptions {
        DialOptions {
            tls: self.tls.clone(),
            local_address: self.local_address,
            connect_timeout: self.dial_timeout,
            read_timeout: None,
            write_timeout: Some(POST_WRITE_TIMEOUT),
            handshake_runtime: Some(self.background_runtime.clone()),
        }
    }

    /// Returns whether a request must be refused, because its sender has another cluster identity. Returns false if the
    /// cluster id differs, too, because the check of the cluster id refuses such requests.
    pub(crate) fn is_from_other_cluster(&self, headers: &HeaderMap) -> bool {
        let identity = identity::from_headers(headers);
        let cluster_id = header_text(headers, CLUSTER_ID_HEADER);
        let has_other_id = !cluster_id.is_empty() && cluster_id != hex(self.cluster_id);
        if has_other_id || !identity.differs_from(&self.identity.load()) {
            return false;
        }
        if let Some(url) = peer_urls(headers).next() {
            self.events.on_other_cluster(Contact { url, identity, is_trusted: false });
        }
        true
    }

    /// Passes a message from the member `sender` to raft. Rejects messages that are addressed to another member or were
    /// written by a removed member. Only requests of clients may come from a third member, which has forwarded them to
    /// `sender`.
    pub(crate) fn deliver(&self, sender: u64, message: Message) -> Result<(), RejectedMessage> {
        let (from, to) = (message.from(), message.to());
        let is_forwarded = matches!(message.r#type(), MessageType::MsgProp | MessageType::MsgReadIndex);
        let is_valid_author = from == sender || is_forwarded;
        if to != self.member_id || self.events.is_removed(from) || !is_valid_author {
            return Err(RejectedMessage { from, to });
        }
        self.events.on_message(message);
        Ok(())
    }
}

/// Returns whether a message from the member `id` may end this process. Only members in the list are trusted, unless
/// this member has no list yet.
pub(super) fn trusts(events: &dyn PeerEvents, own_id: u64, id: u64) -> bool {
    events.is_listed(id) || !events.is_listed(own_id)
}

/// Returns the id of the process that has this secret.
pub(crate) fn process_id_of(secret: &[u8]) -> String {
    to_hex(&digest::digest(&digest::SHA256, secret).as_ref()[..16])
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn url_header(urls: &[String]) -> HeaderValue {
    HeaderValue::from_str(&urls.join(",")).unwrap_or(HeaderValue::from_static(""))
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("message from {from:x} to {to:x}")]
pub(crate) struct RejectedMessage {
    pub from: u64,
    pub to: u64,
}

pub(crate) fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("")
}

/// Returns the valid peer URLs of the sender of a request.
pub(crate) fn peer_urls(headers: &HeaderMap) -> impl Iterator<Item = String> {
    let texts = header_text(headers, PEER_URLS).split(',').filter(|text| text.len() <= URL_BYTES_MAX);
    texts.filter_map(|text| Some(Url::parse(text).ok()?.to_string()))
}

/// Parses a hexadecimal member ID. Like etcd, refuses a leading `+`, which `from_str_radix` accepts.
pub(crate) fn parse_id(text: &str) -> Option<u64> {
    (!text.starts_with('+')).then(|| u64::from_str_radix(text, 16).ok()).flatten()
}

/// The text of a version header that cannot be parsed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("invalid version in a request header: {0}")]
pub struct InvalidVersion(String);

fn header_version(headers: &HeaderMap, name: &str) -> Result<Version, InvalidVersion> {
    match headers.get(name) {
        None => Ok(VERSION_IF_MISSING),
        Some(value) if value.is_empty() => Ok(VERSION_IF_MISSING),
        Some(value) => {
            let text = String::from_utf8_lossy(value.as_bytes());
            text.parse().map_err(|_| InvalidVersion(text.into_owned()))
        }
    }
}

/// True if the sender's version and this member's version can work together.
pub(crate) fn is_compatible(headers: &HeaderMap) -> Result<bool, InvalidVersion> {
    let their_version = header_version(headers, SERVER_VERSION)?.cluster_version();
    let their_oldest_supported = header_version(headers, MIN_CLUSTER_VERSION)?.cluster_version();
    Ok(their_version >= OLDEST_SUPPORTED && their_oldest_supported <= Version::own().cluster_version())
}

/// True if the sender's version supports streams.
pub(crate) fn supports_streams(headers: &HeaderMap) -> bool {
    header_version(headers, SERVER_VERSION).is_ok_and(|version| version >= FIRST_VERSION_WITH_STREAMS)
}
