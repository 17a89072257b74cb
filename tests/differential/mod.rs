//! Sends the same random requests to a real etcd (the reference) and to the server under test (the subject), and
//! compares all fields of the responses.
//!
//! The requests are created from a seed. They use few keys and many invalid arguments. Ids that the servers choose may
//! differ, so they are replaced before the comparison. Other allowed differences are listed in `known.rs`. At the end,
//! the test prints how often each call, field and error occurred. It fails if a required call, field or error was too
//! rare.
//!
//! Environment variables: `ETCD_BIN` is the reference (default: `etcd` on `PATH`). `ACTD_UNDER_TEST` is another server
//! to test. `DIFF_REQUESTS` is the number of requests (default: 5,000; a full run has 100,000). `DIFF_SEED` is the
//! first seed.

mod answer;
mod generate;
mod histogram;
mod known;
mod watching;

use std::{
    collections::HashMap,
    env,
    path::Path,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, PutRequest, RangeResponse,
    RequestOp, StatusRequest, TxnRequest, compare::TargetUnion, request_op,
};
use answer::{Answer, Failure, Identity, Reply};
use common::{Client, Server};
use generate::{Generator, MAX_REQUEST_BYTES, OWN_MEMBER, Request, Step};
use histogram::Histogram;
use known::{EXCLUDED, EXCLUDED_WITH_OLD, IMPOSSIBLE_WITH_OLD, KNOWN_DIFFERENCES, When};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};
use watching::{Created, Observer, WatchPair};

const FULL_REQUESTS: u64 = 100_000;
const DEFAULT_REQUESTS: u64 = 5_000;
/// Minimum number of occurrences of each required call, field and error in a full run.
const OCCURRENCES_MIN: u64 = 100;
const REQUESTS_PER_SESSION: u64 = 12_500;
const WATCH_STREAMS: usize = 2;
/// Number of watches after which a stream is replaced, because comparing many watches takes long.
const WATCHERS_MAX: usize = 24;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
const DIFFERENCES_MAX: usize = 12;

#[test]
#[ignore = "needs root or other programs"]
fn random_requests_get_the_same_responses_as_from_etcd() {
    let reference = common::tool("etcd");
    let subject = common::server_under_test();
    let env_number = |name: &str, default: u64| {
        env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
    };
    let total = env_number("DIFF_REQUESTS", DEFAULT_REQUESTS);
    let first_seed = env_number("DIFF_SEED", 1);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create the runtime");
    let mut histogram = Histogram::default();
    let mut reference_is_old = false;
    let mut remaining_requests = total;
    let mut seed = first_seed;
    let start_time = Instant::now();
    while remaining_requests > 0 {
        let requests = remaining_requests.min(REQUESTS_PER_SESSION);
        reference_is_old = runtime.block_on(run_session(&reference, &subject, seed, requests, &mut histogram));
        remaining_requests -= requests;
        seed += 1;
    }
    println!("{}", histogram.render());
    EXCLUDED.iter().for_each(|excluded| println!("not sent: {}", excluded.reason));
    if reference_is_old {
        EXCLUDED_WITH_OLD.iter().for_each(|reason| println!("not sent: {reason}"));
    }
    println!("{total} requests, seeds {first_seed}..{seed}, {:.1} s", start_time.elapsed().as_secs_f64());
    let impossible = if reference_is_old { IMPOSSIBLE_WITH_OLD } else { &[] };
    histogram.check(if total >= FULL_REQUESTS { OCCURRENCES_MIN } else { 1 }, impossible);
}

/// A server and its client.
struct Side {
    server: Server,
    client: Client,
    /// Maps the lease ids of the reference to those of this server.
    leases: HashMap<i64, i64>,
    keep_alive: Option<(UnboundedSender<LeaseKeepAliveRequest>, Streaming<LeaseKeepAliveResponse>)>,
    member_id: u64,
}

/// Runs one session with new servers. Returns true if the reference is etcd 3.4 or 3.5 and the subject is newer.
async fn run_session(reference: &Path, subject: &Path, seed: u64, requests: u64, histogram: &mut Histogram) -> bool {
    // Reference: semantics.md L-4
    println!("session with seed {seed}: {requests} requests");
    let limit = format!("--max-request-bytes={MAX_REQUEST_BYTES}");
    // The election timeout determines the shortest time to live of a lease. With an election timeout of 3 s, each lease
    // lives for at least 5 s, so no lease expires between two requests.
    let flags = ["--unsafe-no-fsync", &limit, "--heartbeat-interval=300", "--election-timeout=3000"];
    let mut sides = [Side::start(reference, &flags).await, Side::start(subject, &flags).await];
    let [reference_version, subject_version] = sides.each_ref().map(|side| side.server.version());
    let is_old = |version: &str| version.starts_with("3.4.") || version.starts_with("3.5.");
    let reference_is_old = is_old(&reference_version) && !is_old(&subject_version);
    let mut session = Session {
        identities: [sides[0].read_identity().await, sides[1].read_identity().await],
        generator: Generator::new(seed, WATCH_STREAMS, seed.is_multiple_of(2), reference_is_old),
        reference_is_old,
        differences: Vec::new(),
    };

    let clients = sides.each_ref().map(|side| side.client.clone());
    let clients = [&clients[0], &clients[1]];
    let mut observer = Observer::open(clients, &session.identities).await;
    let mut streams = Vec::new();
    for _ in 0..WATCH_STREAMS {
        streams.push(WatchPair::open(clients));
    }
    let mut watcher_counts = [0; WATCH_STREAMS];
    let mut sent_requests = 0;
    while sent_requests < requests {
        let step = session.generator.next_step();
        match step {
            Step::Call(request) => {
                session.call(&mut sides, request, histogram).await;
                sent_requests += 1;
            }
            Step::WatchCreate(stream, request) => {
                histogram.count_watch_create(&request);
                watcher_counts[stream] += 1;
                let description = format!("{request:?}");
                match streams[stream].create(&session.identities, request, session.generator.compact_revision).await {
                    Ok(Created::Accepted) => histogram.count("watch/created"),
                    Ok(Created::Compacted) => histogram.count("watch/created on compacted history"),
                    Ok(Created::Refused(reason)) => histogram.count(&format!("watch refused/{reason}")),
                    Err(responses) => {
                        let [a, b] = *responses;
                        session.differences.push(format!("{description}\n  reference {a:?}\n  subject   {b:?}"));
                        // The watch may exist on only one server now, so the streams cannot be compared any more.
                        session.fail_on_differences(seed, sent_requests);
                    }
                }
                sent_requests += 1;
            }
            Step::WatchCancel(stream, id) => {
                let existed = streams[stream].cancel(&session.identities, id).await;
                histogram.count(if existed { "watch/cancel" } else { "watch/cancel of an unknown id" });
                sent_requests += 1;
            }
            Step::EmptyWatchRequest(stream) => {
                streams[stream].send_empty_request();
                histogram.count("watch/empty request");
                sent_requests += 1;
            }
            Step::Sync { progress } => {
                session.sync(&mut observer, &mut streams, histogram).await;
                for stream in &mut streams {
                    if progress && stream.expects_progress_response(session.generator.revision) {
                        stream.check_progress(&session.identities, session.generator.revision).await;
                        histogram.count("watch/progress answered");
                        sent_requests += 1;
                    } else if progress {
                        stream.request_progress();
                        histogram.count("watch/progress request without a guaranteed response");
                        sent_requests += 1;
                    }
                }
                observer.discard_history_before(session.generator.compact_revision);
            }
            Step::CancelUnsynced => {
                session.sync(&mut observer, &mut streams, histogram).await;
                for stream in &mut streams {
                    stream.cancel_unsynced(&session.identities).await;
                }
            }
            // With this count, the code below replaces the stream.
            Step::WatchReopen(stream) => watcher_counts[stream] = WATCHERS_MAX,
        }
        if let Some(stream) = watcher_counts.iter().position(|count| *count >= WATCHERS_MAX) {
            session.sync(&mut observer, &mut streams, histogram).await;
            let [a, b] = streams[stream].fragment_count();
            histogram.add("watch/fragments of the reference", a);
            histogram.add("watch/fragments of the subject", b);
            streams[stream] = WatchPair::open(clients);
            watcher_counts[stream] = 0;
        }
        session.fail_on_many_differences(seed, sent_requests);
    }
    session.sync(&mut observer, &mut streams, histogram).await;
    session.fail_on_differences(seed, sent_requests);
    reference_is_old
}

struct Session {
    identities: [Identity; 2],
    generator: Generator,
    reference_is_old: bool,
    differences: Vec<String>,
}

impl Session {
    /// Sends a request to both servers, and compares the responses.
    async fn call(&mut self, sides: &mut [Side; 2], request: Request, histogram: &mut Histogram) {
        let [a, b] = &mut *sides;
        let (reference_request, subject_request) = (a.replace_own_member(&request), b.translate_ids(&request));
        let both_replies = async { tokio::join!(a.call(reference_request), b.call(subject_request)) };
        let Ok((mut reference, mut subject)) = tokio::time::timeout(RESPONSE_TIMEOUT, both_replies).await else {
            panic!("no response within {RESPONSE_TIMEOUT:?} to {}", shorten(&format!("{request:?}")));
        };
        self.map_granted_lease(&mut sides[1], &request, &reference, &subject);
        self.identities[0].normalise(&request, &mut reference);
        self.identities[1].normalise(&request, &mut subject);
        answer::ignore_allowed_differences(self.generator.uses_server_lease_ids, &mut reference, &mut subject);

        histogram.count_reply(&request, &reference, self.generator.revision);
        self.generator.on_reply(&request, &reference);
        let release = if self.reference_is_old { When::ReferenceIsOld } else { When::ReferenceIsNewer };
        for known in KNOWN_DIFFERENCES.iter().filter(|known| [When::Always, release].contains(&known.when)) {
            if reference == subject {
                break;
            }
            let before = (reference.clone(), subject.clone());
            (known.remove)(&request, &mut reference, &mut subject);
            if before != (reference.clone(), subject.clone()) {
                histogram.count(&format!("known difference/{}", known.reason));
            }
        }
        if reference != subject {
            let difference = format!("{request:?}\n  reference {reference:?}\n  subject   {subject:?}");
            // The difference is printed immediately, because a later panic could hide it.
            eprintln!("difference: {}", shorten(&difference));
            self.differences.push(difference);
        }
    }

    /// If the servers chose the id of a new lease, remembers which of their ids belong together.
    fn map_granted_lease(&mut self, subject_side: &mut Side, request: &Request, reference: &Reply, subject: &Reply) {
        // Reference: semantics.md L-1
        if let (
            Request::LeaseGrant(LeaseGrantRequest { id: 0, .. }),
            Ok(Answer::LeaseGrant(reference_lease)),
            Ok(Answer::LeaseGrant(subject_lease)),
        ) = (request, reference, subject)
        {
            assert!(reference_lease.id > 0 && subject_lease.id > 0, "the server must choose a positive lease id");
            subject_side.leases.insert(reference_lease.id, subject_lease.id);
            self.identities[1].leases.insert(subject_lease.id, reference_lease.id);
        }
    }

    async fn sync(&mut self, observer: &mut Observer, streams: &mut [WatchPair], histogram: &mut Histogram) {
        let revision = self.generator.revision;
        let mut events = observer.sync(&self.identities, revision).await;
        for stream in streams {
            events += stream.sync(&self.identities, &observer.history, revision).await;
        }
        histogram.count("watch/sync");
        histogram.add("watch/events compared", events);
    }

    fn fail_on_many_differences(&self, seed: u64, sent_requests: u64) {
        if self.differences.len() >= DIFFERENCES_MAX {
            self.fail_on_differences(seed, sent_requests);
        }
    }

    fn fail_on_differences(&self, seed: u64, sent_requests: u64) {
        let differences: Vec<String> = self.differences.iter().map(|text| shorten(text)).collect();
        assert!(
            differences.is_empty(),
            "differences up to request {sent_requests} of seed {seed}:\n{}",
            differences.join("\n")
        );
    }
}

/// Shortens long lines, which contain large values.
fn shorten(text: &str) -> String {
    const LINE_MAX: usize = 1_500;
    text.lines().map(|line| format!("{}\n", line.chars().take(LINE_MAX).collect::<String>())).collect()
}

impl Side {
    async fn start(program: &Path, flags: &[&str]) -> Self {
        let server = Server::start(program, flags);
        let client = Client::connect(&server).await;
        Self { server, client, leases: HashMap::new(), keep_alive: None, member_id: 0 }
    }

    async fn read_identity(&mut self) -> Identity {
        // Reference: semantics.md G-5
        let status = self.client.maintenance.status(StatusRequest {}).await.expect("Status succeeds").into_inner();
        let header = status.header.expect("the response has a header");
        assert!(header.member_id != 0 && header.cluster_id != 0 && header.raft_term != 0, "{header:?}");
        self.member_id = header.member_id;
        Identity { member: header.member_id, cluster: header.cluster_id, leases: HashMap::new() }
    }

    async fn call(&mut self, request: Request) -> Reply {
        let Client { kv, lease, maintenance, .. } = &mut self.client;
        let reply = match request {
            Request::Range(r) => kv.range(r).await.map(|a| Answer::Range(a.into_inner())),
            Request::RangeStream(r) => match kv.range_stream(r).await {
                Ok(stream) => merge_parts(stream.into_inner()).await,
                Err(status) => Err(status),
            },
            Request::Put(r) => kv.put(r).await.map(|a| Answer::Put(a.into_inner())),
            Request::DeleteRange(r) => kv.delete_range(r).await.map(|a| Answer::DeleteRange(a.into_inner())),
            Request::Txn(r) => kv.txn(r).await.map(|a| Answer::Txn(a.into_inner())),
            Request::Compact(r) => kv.compact(r).await.map(|a| Answer::Compact(a.into_inner())),
            Request::LeaseGrant(r) => lease.lease_grant(r).await.map(|a| Answer::LeaseGrant(a.into_inner())),
            Request::LeaseRevoke(r) => lease.lease_revoke(r).await.map(|a| Answer::LeaseRevoke(a.into_inner())),
            Request::LeaseKeepAlive(id) => self.keep_alive(id).await,
            Request::LeaseTimeToLive(r) => {
                lease.lease_time_to_live(r).await.map(|a| Answer::LeaseTimeToLive(a.into_inner()))
            }
            Request::LeaseLeases => {
                lease.lease_leases(LeaseLeasesRequest {}).await.map(|a| Answer::LeaseLeases(a.into_inner()))
            }
            Request::HashKv(r) => maintenance.hash_kv(r).await.map(|a| Answer::HashKv(a.into_inner())),
            Request::Alarm(r) => maintenance.alarm(r).await.map(|a| Answer::Alarm(a.into_inner())),
        };
        reply.map_err(|status| Failure { code: status.code(), message: status.message().to_owned() })
    }

    /// Sends a renewal on a stream that is used for the whole session.
    async fn keep_alive(&mut self, id: i64) -> Result<Answer, Status> {
        let request = LeaseKeepAliveRequest { id };
        let ended = || Status::unavailable("the keepalive stream ended");
        if self.keep_alive.is_none() {
            let (requests, outgoing) = unbounded_channel();
            let outgoing = UnboundedReceiverStream::new(outgoing);
            // The first request is sent before the stream is opened, because the server may send its headers only after
            // this request.
            requests.send(request).map_err(|_| ended())?;
            let stream = self.client.lease.lease_keep_alive(outgoing).await?.into_inner();
            self.keep_alive = Some((requests, stream));
        } else if let Some((requests, _)) = &self.keep_alive {
            requests.send(request).map_err(|_| ended())?;
        }
        let (_, responses) = self.keep_alive.as_mut().expect("the stream was opened above");
        let answer = responses.message().await.and_then(|answer| answer.ok_or_else(ended));
        if answer.is_err() {
            self.keep_alive = None;
        }
        answer.map(Answer::LeaseKeepAlive)
    }

    /// Replaces [`OWN_MEMBER`] with the member id of this server.
    fn replace_own_member(&self, request: &Request) -> Request {
        let mut request = request.clone();
        if let Request::Alarm(alarm) = &mut request
            && alarm.member_id == OWN_MEMBER
        {
            alarm.member_id = self.member_id;
        }
        request
    }

    /// Replaces the ids of the reference with those of this server.
    fn translate_ids(&self, request: &Request) -> Request {
        let mut request = self.replace_own_member(request);
        let translate_lease = |id: &mut i64| *id = *self.leases.get(id).unwrap_or(id);
        match &mut request {
            Request::Put(r) => translate_lease(&mut r.lease),
            Request::Txn(r) => translate_txn(r, &translate_lease),
            Request::LeaseGrant(r) => translate_lease(&mut r.id),
            Request::LeaseRevoke(r) => translate_lease(&mut r.id),
            Request::LeaseKeepAlive(id) => translate_lease(id),
            Request::LeaseTimeToLive(r) => translate_lease(&mut r.id),
            _ => {}
        }
        request
    }
}

fn translate_txn(txn: &mut TxnRequest, translate_lease: &impl Fn(&mut i64)) {
    for compare in &mut txn.compare {
        if let Some(TargetUnion::Lease(id)) = &mut compare.target_union {
            translate_lease(id);
        }
    }
    for RequestOp { request } in txn.success.iter_mut().chain(&mut txn.failure) {
        match request {
            Some(request_op::Request::RequestPut(PutRequest { lease: id, .. })) => translate_lease(id),
            Some(request_op::Request::RequestTxn(inner)) => translate_txn(inner, translate_lease),
            _ => {}
        }
    }
}

/// Combines the parts of a RangeStream response.
async fn merge_parts(
    mut stream: Streaming<actd_client::pb::etcdserverpb::RangeStreamResponse>,
) -> Result<Answer, Status> {
    // Reference: semantics.md KV-29
    let mut whole = RangeResponse::default();
    while let Some(part) = stream.message().await? {
        let part = part.range_response.unwrap_or_default();
        whole.kvs.extend(part.kvs);
        (whole.header, whole.more, whole.count) = (part.header, part.more, part.count);
    }
    Ok(Answer::Range(whole))
}
