//! Objects as Kubernetes stores them. They are several times as large as the value cache, and neighbouring keys were
//! written at different times.

use std::sync::Arc;

use actd_client::{
    RangeRequest,
    pb::etcdserverpb::{
        HashKvRequest, SnapshotRequest, WatchCreateRequest,
        compare::{CompareResult::Greater, TargetUnion::ModRevision},
    },
};
use common::{
    Client,
    calls::{Op, WatchStream, compare, conditional_txn, get, put, records},
};

use crate::harness::requests::random_value;
use crate::harness::{
    Call, Cluster, Connections, Options, closed_loop, cpu_micros, cpu_micros_of_job, measure_rounds, sleep,
    within_timeout,
};

const PODS: &str = "/registry/pods/";
const LEASES: &str = "/registry/leases/";
const EVENTS: &str = "/registry/events/";
const NAMESPACES: usize = 200;
const PAGE_KEYS: i64 = 500;
const PODS_PER_LEASE: usize = 15;
const CLIENTS: usize = 32;

fn scatter(n: usize) -> usize {
    ((n as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize
}

fn namespace(resource: &str, n: usize) -> String {
    format!("{resource}team-{:03}/", n % NAMESPACES)
}

fn name(resource: &str, n: usize) -> String {
    format!("{}app-{:08x}-{n}", namespace(resource, n), scatter(n))
}

/// Has 2 to 14 KB.
fn pod(n: usize) -> Vec<u8> {
    random_value(n, 2_000 + scatter(n) % 12_000)
}

/// Writes pods, with a small Lease now and then.
fn create(n: usize) -> Call {
    match n % (PODS_PER_LEASE + 1) {
        PODS_PER_LEASE => Call::put(&put(name(LEASES, n), random_value(n, 300))),
        _ => {
            let n = n - n / (PODS_PER_LEASE + 1);
            Call::put(&put(name(PODS, n), pod(n)))
        }
    }
}

fn update(n: usize) -> Call {
    let key = name(PODS, n);
    let exists = compare(key.clone(), Greater, ModRevision(0));
    Call::txn(&conditional_txn([exists], [put(key.clone(), pod(n + 1)).op()], [get(key).op()]))
}

/// CPU times for the rows `pods`.
pub fn pods(options: &Options) -> Vec<Vec<f64>> {
    let pods = options.number("--pods", 60, 30_000).next_multiple_of(PODS_PER_LEASE);
    let (leases, updates) = (pods / PODS_PER_LEASE, pods / 6);
    let clusters = Cluster::start_each(options, 1);
    let connections = Connections::open_each(&clusters, CLIENTS);
    let creates = cpu_per_write(options, &clusters, pods + leases, |i| connections[i].send_all(pods + leases, create));
    // All servers have got the same writes, so they have the same revision.
    let start_revision = within_timeout(async { Client::connect(clusters[0].leader()).await.revision().await }) + 1;
    let update_all = |i: usize| connections[i].send_all(updates, move |n| update(scatter(n) % pods));
    let gets: Arc<[Call]> = (0..pods).map(|n| Call::range(&get(name(PODS, n)))).collect();
    let get_all = |i: usize| closed_loop(&connections[i], CLIENTS, &gets, || sleep(options.round_time));
    let keys_only = RangeRequest { keys_only: true, ..RangeRequest::prefix(PODS) };
    let namespaces = Vec::from_iter((0..NAMESPACES).map(|n| namespace(PODS, n)));
    vec![
        creates,
        cpu_per_write(options, &clusters, updates, update_all),
        cpu_micros(&measure_rounds(options, &clusters, get_all)),
        cpu_micros_of_job(options, &clusters, pods, async |client| list_in_pages(client, PODS).await),
        cpu_micros_of_job(options, &clusters, pods, async |client| list_namespaces(client, PODS).await),
        cpu_micros_of_job(options, &clusters, pods, async |client| list(client, keys_only.clone()).await),
        cpu_micros_of_job(options, &clusters, leases, async |client| list(client, RangeRequest::prefix(LEASES)).await),
        cpu_micros_of_job(options, &clusters, updates, async |client| {
            catch_up(client, &[PODS.to_owned()], start_revision, updates).await
        }),
        cpu_micros_of_job(options, &clusters, updates, async |client| {
            catch_up(client, &namespaces, start_revision, updates).await
        }),
        cpu_micros_of_job(options, &clusters, pods, async |client| {
            client.maintenance.hash_kv(HashKvRequest::default()).await.expect("the server computes a hash");
            pods
        }),
        cpu_micros_of_job(options, &clusters, pods, async |client| {
            let mut parts = client.maintenance.snapshot(SnapshotRequest {}).await.expect("a snapshot").into_inner();
            while parts.message().await.expect("the download succeeds").is_some() {}
            pods
        }),
    ]
}

/// CPU times for the rows `Events`. Their values are much smaller than a block of the store.
pub fn events(options: &Options) -> Vec<Vec<f64>> {
    let events = options.pick(100, 100_000);
    let clusters = Cluster::start_each(options, 1);
    for connections in Connections::open_each(&clusters, CLIENTS) {
        connections.send_all(events, |n| Call::put(&put(name(EVENTS, n), random_value(n, 800))));
    }
    options.settle();
    vec![cpu_micros_of_job(options, &clusters, events, async |client| list_namespaces(client, EVENTS).await)]
}

/// Includes the work that a server does after its last response.
fn cpu_per_write(options: &Options, clusters: &[Cluster], writes: usize, write: impl Fn(usize)) -> Vec<f64> {
    let measure = |(i, cluster): (usize, &Cluster)| {
        let before = cluster.cpu_time();
        write(i);
        sleep(options.round_time);
        (cluster.cpu_time() - before).as_secs_f64() * 1e6 / writes as f64
    };
    clusters.iter().enumerate().map(measure).collect()
}

async fn list(client: &mut Client, range: RangeRequest) -> usize {
    client.range(range).await.expect("the list succeeds").kvs.len()
}

async fn list_namespaces(client: &mut Client, resource: &str) -> usize {
    let mut keys = 0;
    for n in 0..NAMESPACES {
        keys += list(client, RangeRequest::prefix(namespace(resource, n))).await;
    }
    keys
}

async fn list_in_pages(client: &mut Client, resource: &str) -> usize {
    let (mut range, mut keys) = (RangeRequest { limit: PAGE_KEYS, ..RangeRequest::prefix(resource) }, 0);
    loop {
        let page = client.range(range.clone()).await.expect("the list succeeds");
        keys += page.kvs.len();
        match records(&page.kvs).last().filter(|_| page.more) {
            Some(last) => range.key = [&last.key[..], &[0]].concat().into(),
            None => return keys,
        }
    }
}

/// Watches the prefixes with their previous values, until at least `events` have arrived. Returns their number.
async fn catch_up(client: &Client, prefixes: &[String], start_revision: i64, events: usize) -> usize {
    let mut stream = WatchStream::open(client);
    for prefix in prefixes {
        stream.create(WatchCreateRequest { start_revision, prev_kv: true, ..WatchCreateRequest::prefix(prefix) });
    }
    let mut received = 0;
    while received < events {
        received += stream.next().await.events.len();
    }
    received
}
