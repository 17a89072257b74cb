//! No single request ends a member that has a small memory limit. These tests need root, and optimised programs.

use actd_client::pb::etcdserverpb::{
    DeleteRangeRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, WatchCreateRequest,
    compare::{CompareResult, TargetUnion},
    range_request::{SortOrder, SortTarget},
};
use bytes::Bytes;
use common::{
    Client, MemoryLimit, Server,
    calls::{
        Op, WatchStream, compare, conditional_txn, delete_range, get_range, keys, put, refusal, unconditional_txn,
    },
    eventually_async,
    frames::resident_bytes,
    raw::channel,
};
use futures_util::future::join_all;
use tonic::Code;

use super::{
    large_revisions::{key, put_keys, watch},
    long_lists::{read_range, start_range},
};

const LIMIT_MIB: u64 = 128;
/// So many objects do not fit into the limit.
const OBJECTS: usize = 7_500;
const OBJECT_BYTES: usize = 20_000;

/// The fields are dropped in this order.
struct Member {
    client: Client,
    server: Server,
    _limit: MemoryLimit,
}

impl Member {
    async fn start() -> Self {
        Self::restart_with_limit(Server::prepare_in(&std::env::temp_dir(), common::actd(), &[])).await
    }

    async fn restart_with_limit(mut server: Server) -> Self {
        let limit = MemoryLimit::prepare(&mut server, LIMIT_MIB);
        server.restart();
        Self { client: connect(&server).await, server, _limit: limit }
    }

    async fn with_objects() -> Self {
        let mut member = Self::start().await;
        put_keys(&mut member.client, 0..OBJECTS, &vec![7; OBJECT_BYTES].into(), 0).await;
        member
    }

    async fn key_count(&mut self) -> usize {
        self.client.range(RangeRequest { count_only: true, ..all_keys() }).await.unwrap().count as usize
    }
}

async fn connect(server: &Server) -> Client {
    let mut client = Client::connect(server).await;
    client.kv = client.kv.max_decoding_message_size(usize::MAX);
    client.watch = client.watch.max_decoding_message_size(usize::MAX);
    client
}

fn all_keys() -> RangeRequest {
    get_range("/registry/", "/registry0")
}

fn delete_all() -> DeleteRangeRequest {
    delete_range("/registry/", "/registry0")
}

fn descending(target: SortTarget, limit: i64) -> RangeRequest {
    RangeRequest { sort_order: SortOrder::Descend.into(), sort_target: target.into(), limit, ..all_keys() }
}

#[track_caller]
fn assert_too_large((code, text): (Code, String), advice: &str) {
    assert_eq!(code, Code::ResourceExhausted, "{text}");
    assert!(["it needs about", "limit of 128 MiB", advice].iter().all(|part| text.contains(part)), "{text}");
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn reads_that_cannot_fit_are_refused_and_the_others_are_served() {
    let mut member = Member::with_objects().await;
    let client = &mut member.client;
    let filtered = RangeRequest { min_mod_revision: 2, ..all_keys() };
    for read in [descending(SortTarget::Key, 0), descending(SortTarget::Value, 7_000), filtered] {
        assert_too_large(refusal(client.range(read).await), "use a limit");
    }
    assert_too_large(refusal(client.txn(unconditional_txn([all_keys().op()])).await), "use a limit");

    let never = compare("none", CompareResult::Greater, TargetUnion::Version(0));
    let not_taken = conditional_txn([never], [all_keys().op()], [descending(SortTarget::Key, 100).op()]);
    assert!(!client.txn(not_taken).await.unwrap().succeeded);

    client.set(key(5), vec![8; OBJECT_BYTES]).await;
    let by_value = client.range(descending(SortTarget::Value, 3)).await.unwrap();
    assert_eq!(keys(&by_value), [key(5), key(0), key(1)], "ties keep the order of the keys");
    // Each of these takes most of the free memory, so the previous one must have given it back.
    for target in [SortTarget::Key, SortTarget::Mod, SortTarget::Key, SortTarget::Version] {
        assert_eq!(client.range(descending(target, 2_000)).await.unwrap().kvs.len(), 2_000);
    }
    assert_eq!(read_range(channel(&member.server).await, &all_keys()).await.unwrap().kvs.len(), OBJECTS);
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn writes_that_cannot_fit_are_refused_and_change_nothing() {
    let mut member = Member::start().await;
    let client = &mut member.client;
    put_keys(client, 0..120, &vec![7; 1_200_000].into(), 0).await;
    let revision = client.revision().await;
    let with_previous = DeleteRangeRequest { prev_kv: true, ..delete_all() };
    assert_too_large(refusal(client.delete(with_previous).await), "nothing was changed");
    let copies = (0..120).map(|n| PutRequest { ignore_value: true, ..put(key(n), "") }.op());
    for operations in [vec![put("a", "").op(), all_keys().op()], copies.collect()] {
        assert_too_large(refusal(client.txn(unconditional_txn(operations)).await), "nothing was changed");
    }
    assert_eq!(client.revision().await, revision);
    put_keys(client, 1_000..1_400, &"v".into(), 0).await;
    assert_eq!(client.range(descending(SortTarget::Create, 300)).await.unwrap().kvs.len(), 300);
    let newest = descending(SortTarget::Value, 1);
    client.txn(unconditional_txn([put("a", "").op(), newest.op()])).await.unwrap();
    assert_eq!(client.delete(delete_all()).await.unwrap().deleted, 520);
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn a_watcher_whose_events_cannot_fit_ends_as_compacted() {
    let mut member = Member::with_objects().await;
    let client = &mut member.client;
    let mut too_large = WatchStream::with_watcher(client, watch(0..OBJECTS)).await;
    let without_previous = WatchCreateRequest { prev_kv: false, ..watch(0..OBJECTS) };
    let mut without_previous = WatchStream::with_watcher(client, without_previous).await;
    let mut small_part = WatchStream::with_watcher(client, watch(0..100)).await;
    let revision = client.delete(delete_all()).await.unwrap().header.unwrap().revision;
    let late = WatchCreateRequest { start_revision: revision, ..watch(0..OBJECTS) };
    let mut late = WatchStream::with_watcher(client, late).await;
    for stream in [&mut too_large, &mut late] {
        let end = stream.next().await;
        assert_eq!((end.canceled, end.compact_revision, end.events.len()), (true, revision + 1, 0));
    }
    without_previous.events(OBJECTS).await;
    small_part.events(100).await;
    assert!(member.server.log().contains("cannot send the events of a revision: it needs about"));
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn a_deletion_that_cannot_fit_is_refused_and_its_advice_works() {
    const KEYS: usize = 400_000;
    let mut member = Member::start().await;
    put_keys(&mut member.client, 0..KEYS, &"v".into(), 0).await;
    assert_too_large(refusal(member.client.delete(delete_all()).await), "use smaller ranges");
    for first in (0..KEYS).step_by(KEYS / 4) {
        // The rows of the previous part stay in memory for a moment.
        eventually_async(async || member.client.delete(delete_range(key(first), key(first + KEYS / 4))).await).await;
        let revision = member.client.set("other", "").await;
        member.client.compact(revision, true).await.unwrap();
    }
    assert_eq!(member.key_count().await, 0);
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn a_series_of_deletions_stops_before_the_memory_is_full() {
    const STEP: usize = 10_000;
    let mut member = Member::start().await;
    put_keys(&mut member.client, 0..60 * STEP, &"v".into(), 0).await;
    for first in (0..).step_by(STEP) {
        match member.client.delete(delete_range(key(first), key(first + STEP))).await {
            Ok(response) => assert_eq!(response.deleted, STEP as i64, "all keys were deleted without a refusal"),
            refused => return assert_too_large(refusal(refused), "compaction"),
        }
    }
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn a_deletion_of_long_keys_needs_each_key_only_once_more() {
    let mut member = Member::start().await;
    let client = &mut member.client;
    for n in 0..350 {
        client.set(format!("/registry/{n}") + &"k".repeat(100_000), "").await;
    }
    eventually_async(async || client.delete(delete_all()).await).await;
    assert_eq!(member.key_count().await, 0);
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn members_that_are_short_of_memory_leave_room_for_the_deletions_of_the_others() {
    const KEYS_EACH: usize = 180_000;
    let mut servers = [(); 3].map(|()| Server::prepare_in(&std::env::temp_dir(), common::actd(), &[]));
    let member = |(n, server): (usize, &Server)| format!("m{n}=http://127.0.0.1:{}", server.peer_port);
    let cluster = Vec::from_iter(servers.iter().enumerate().map(member)).join(",");
    let mut limits = Vec::new();
    for (n, server) in servers.iter_mut().enumerate() {
        server.add_flags(&[format!("--name=m{n}"), format!("--initial-cluster={cluster}")]);
        limits.push(MemoryLimit::prepare(server, LIMIT_MIB + LIMIT_MIB / 2));
        server.spawn();
    }
    servers.iter_mut().for_each(Server::wait_until_healthy);
    let mut clients = join_all(servers.iter().map(connect)).await;
    put_keys(&mut clients[0], 0..3 * KEYS_EACH, &"v".into(), 0).await;
    let delete_most = async |(n, client): (usize, &mut Client)| {
        let first = n * KEYS_EACH;
        for count in (1..=KEYS_EACH).rev().step_by(KEYS_EACH / 20) {
            match client.delete(delete_range(key(first), key(first + count))).await {
                Ok(_) => return count,
                Err(status) => assert_eq!(status.code(), Code::ResourceExhausted, "{status}"),
            }
        }
        0
    };
    let deleted = join_all(clients.iter_mut().enumerate().map(delete_most)).await;
    assert!(deleted.iter().sum::<usize>() >= KEYS_EACH / 2, "{deleted:?}");
    for client in &mut clients {
        client.set("still", "alive").await;
    }
    // A cgroup can be removed only when it is empty.
    drop(servers);
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn the_keys_of_a_lease_are_listed_only_if_they_fit() {
    let mut member = Member::start().await;
    let client = &mut member.client;
    let id = client.grant(600).await;
    // The index and the lease each keep these 30 MB, and the response would need them twice more.
    for n in 0..300 {
        client.put(PutRequest { lease: id, ..put(format!("{n}") + &"k".repeat(100_000), "") }).await.unwrap();
    }
    let with_keys = client.lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await;
    assert_too_large(refusal(with_keys), "without the keys");
    client.lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn a_member_starts_with_a_deletion_in_its_log() {
    const KEYS: usize = 160_000;
    let mut server = Server::start(common::actd(), &[]);
    let mut client = connect(&server).await;
    // This also leaves 50 MB in the log.
    put_keys(&mut client, 0..KEYS, &vec![7; 256].into(), 0).await;
    server.terminate();
    server.restart();
    connect(&server).await.delete(delete_all()).await.unwrap();
    server.kill();
    assert_eq!(Member::restart_with_limit(server).await.key_count().await, 0);
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn large_puts_and_compactions_fit_beside_stalled_lists() {
    let mut member = Member::start().await;
    put_keys(&mut member.client, 0..500, &vec![7; OBJECT_BYTES].into(), 0).await;
    let value = Bytes::from(vec![7; 1 << 20]);
    let mut lists = Vec::new();
    for _ in 0..20 {
        lists.push(start_range(channel(&member.server).await, &all_keys()).await.unwrap());
        for n in 0..10 {
            member.client.set(format!("large{n}"), value.clone()).await;
        }
        let revision = member.client.revision().await;
        member.client.compact(revision, false).await.unwrap();
    }
    assert_eq!(member.key_count().await, 500);
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn a_deletion_needs_at_most_400_bytes_for_each_key() {
    const KEYS: usize = 300_000;
    for has_lease in [false, true] {
        let mut server = Server::start(common::actd(), &[]);
        let mut client = connect(&server).await;
        let lease = if has_lease { client.grant(600).await } else { 0 };
        put_keys(&mut client, 0..KEYS, &"v".into(), lease).await;
        // A new process has no freed memory that the deletion could use.
        server.terminate();
        server.restart();
        let mut client = connect(&server).await;
        let before = resident_bytes(server.pid());
        if has_lease {
            client.lease.lease_revoke(LeaseRevokeRequest { id: lease }).await.unwrap();
        } else {
            client.delete(delete_all()).await.unwrap();
        }
        let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        let peak: u64 = peak.trim().trim_end_matches(" kB").parse().unwrap();
        let bytes_per_key = ((peak << 10) - before) as usize / KEYS;
        println!("{bytes_per_key} bytes for each key");
        assert!(bytes_per_key <= 400 + key(0).len(), "{bytes_per_key} bytes for each key");
    }
}
