//! The loads in which the knobs matter. Each returns the gain and the price of its row.

use std::{
    fs::File,
    os::unix::fs::FileExt,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    Compare, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest, WatchRequest,
    compare::{CompareResult, TargetUnion},
    watch_request::RequestUnion,
};
use bytes::Bytes;
use common::{
    Client,
    calls::{Op, WatchStream, block_on, compare, get_range, put, unconditional_txn},
};
use prost::Message;
use tokio_stream::StreamExt;

use super::{Run, scarce};
use crate::harness::{
    Call, Cluster, Connections, Latencies, Options, Pace, Probe, RawClient, add_voter, beside, closed_loop,
    disk::Disk,
    join, puts_during,
    requests::{self, Operation, PUTS_PER_TXN, calls, put_txn},
    sleep,
};

type Outcome = Result<[f64; 2], String>;

const PROBE_PACE: Pace = Pace::Interval(Duration::from_millis(5));

/// Starts a member, and returns a transaction that keeps its applier busy: a put, if none of 40,000 keys is missing.
fn start_with_expensive_write(run: &Run) -> (Cluster, Connections, Arc<[Call]>) {
    let cluster = run.start(1);
    let connections = Connections::open(&cluster, 1);
    connections.send_all(run.options.pick(1, 400), |n| put_txn(n * PUTS_PER_TXN..(n + 1) * PUTS_PER_TXN, 16));
    let exists = compare("/bench/", CompareResult::Greater, TargetUnion::Version(0));
    let compare = vec![Compare { range_end: "/bench0".into(), ..exists }];
    let txn = TxnRequest { compare, ..unconditional_txn([put("/busy", "").op()]) };
    (cluster, connections, [Call::txn(&txn)].into())
}

/// One connection has 1,000 expensive writes in progress. Another one, of the same owner, sends a put every 5 ms.
pub fn busy_and_quiet_client(run: &Run) -> Outcome {
    let (cluster, connections, txn) = start_with_expensive_write(run);
    let (began, mut quiet) = (Instant::now(), Latencies::default());
    let busy = closed_loop(&connections, run.options.pick(20, 1_000), &txn, || {
        sleep(run.options.round_time);
        quiet = puts_during(&cluster, || sleep(run.options.round_time));
    });
    Ok([quiet.percentile_ms(99), busy.count() as f64 / began.elapsed().as_secs_f64()])
}

/// Expensive writes arrive twice as fast as the member can apply them. Times count from the moment at which one is due.
pub fn twice_as_many_writes(run: &Run) -> Outcome {
    let ((_cluster, connections, txn), period) = (start_with_expensive_write(run), run.options.round_time);
    // A few clients keep the applier busy. More would wait at the gate, where a short `gate_timeout` rejects them.
    let capacity = closed_loop(&connections, 8, &txn, || sleep(period)).count();
    let (count, start) = (2 * capacity, Instant::now());
    let send = |n: usize| {
        let (txn, due) = (txn[0].clone(), start + period.mul_f64(n as f64 / count as f64));
        sleep(due.saturating_duration_since(Instant::now()));
        connections.spawn(0, move |mut client| async move { client.send(&txn).await.map(|()| due.elapsed()).ok() })
    };
    let times = join((0..count).map(send).collect());
    let accepted = Latencies::from_seconds(times.iter().flatten().map(Duration::as_secs_f64));
    Ok([accepted.percentile_ms(99), 100.0 * (count - accepted.count()) as f64 / count as f64])
}

/// Ten clients write to a member on a volume with 1,000 IOPS. Another program syncs a file there 100 times a second.
pub fn volume_with_few_iops(run: &Run) -> Outcome {
    let dir = run.options.data.join(format!("volume-{}", std::process::id())).join("mounted");
    let _disk = Disk::mount(dir.clone()).ok_or("needs root and loop devices")?;
    let _limit = scarce::WriteLimit::new(&dir, 1_000).ok_or("needs root and a cgroup that limits IOPS")?;
    let mut options = Options::parse();
    options.data.clone_from(&dir);
    let cluster = run.start_with(&options, 1);
    let file = File::create(dir.join("neighbour")).expect("create a file");
    let neighbour = |_, stop| {
        let sync = || file.write_all_at(&[1; 4096], 0).and_then(|()| file.sync_data()).expect("the disk works");
        Probe::new(Pace::Interval(Duration::from_millis(10)), stop).repeat_blocking(sync)
    };
    let (connections, puts) = (Connections::open(&cluster, 10), calls(options.keys, 256, &[Operation::Put]));
    let (writes, syncs) = beside(1, neighbour, || closed_loop(&connections, 10, &puts, || sleep(options.round_time)));
    Ok([syncs[0].percentile_ms(99), writes.percentile_ms(50)])
}

/// A million revisions are compacted while ten clients write.
pub fn compaction(run: &Run) -> Outcome {
    let (cluster, options) = (run.start(1), run.options);
    let (connections, keys) = (Connections::open(&cluster, 10), options.many_keys / 10);
    let txn = move |n: usize| put_txn((n * PUTS_PER_TXN..(n + 1) * PUTS_PER_TXN).map(|i| i % keys), 256);
    connections.send_all(options.many_keys / PUTS_PER_TXN, txn);
    sleep(options.round_time);
    let (puts, began) = (calls(options.keys, 256, &[Operation::Put]), Instant::now());
    let writes = closed_loop(&connections, 10, &puts, || cluster.compact());
    Ok([began.elapsed().as_secs_f64(), writes.percentile_ms(99)])
}

/// 1,000 watchers start 10,000 revisions back, while another client waits for the events of its own writes.
pub fn watchers_from_an_old_revision(run: &Run) -> Outcome {
    const LAST_VALUE: &[u8] = b"the last value";
    let (cluster, options) = (run.start(1), run.options);
    let connections = Connections::open(&cluster, 10);
    connections.send_all(options.pick(10, 10_000), |n| requests::put(n, 256));
    connections.send(&Call::put(&put(requests::key(0), LAST_VALUE)));
    let (key, range_end) = ("/bench/".into(), "/bench0".into());
    let create = WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
    let request =
        Bytes::from(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec());
    let catch_up = |n| {
        let requests = tokio_stream::once(request.clone()).chain(tokio_stream::pending());
        connections.spawn(n, |mut client| async move {
            let mut stream = client.open_stream("/etcdserverpb.Watch/Watch", requests).await;
            while !stream.message().await.expect("the watch works").expect("the stream is open").ends_with(LAST_VALUE) {
            }
        })
    };
    let began = Instant::now();
    let (_, events) = beside(
        1,
        |_, stop| new_events(&cluster, Probe::new(PROBE_PACE, stop)),
        || join((0..options.pick(10, 1_000)).map(catch_up).collect()),
    );
    Ok([events[0].percentile_ms(99), began.elapsed().as_secs_f64()])
}

/// Returns the times from the start of a put to its event.
fn new_events(cluster: &Cluster, mut probe: Probe) -> Latencies {
    block_on(async {
        let mut client = Client::connect(cluster.leader()).await;
        let mut watch =
            WatchStream::with_watcher(&client, WatchCreateRequest { key: "/new".into(), ..Default::default() }).await;
        while probe.next_turn().await {
            probe.time(async { (client.set("/new", "").await, watch.next().await) }).await;
        }
        probe.latencies
    })
}

/// 100,000 leases, each with a key, end within one second.
pub fn leases_end_at_once(run: &Run) -> Outcome {
    let (cluster, leases) = (run.start(3), run.options.many_keys / 10);
    let connections = Connections::open(&cluster, 1);
    let end = Instant::now() + Duration::from_secs(run.options.pick(2, 20));
    connections.send_all(leases, move |n| requests::grant(n, (end - Instant::now()).as_secs() as i64 + 1));
    let attach = |n| Call::put(&PutRequest { lease: requests::lease_id(n), ..put(requests::key(n), "") });
    connections.send_all(leases, attach);
    sleep(end.checked_duration_since(Instant::now()).expect("the leases were created before their end"));
    let writes = puts_during(&cluster, || {
        block_on(async {
            let mut client = Client::connect(cluster.leader()).await;
            let count = RangeRequest { count_only: true, ..get_range("/bench/", "/bench0") };
            while client.range(count.clone()).await.expect("the count succeeds").count > 0 {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
    });
    Ok([writes.percentile_ms(99), end.elapsed().as_secs_f64()])
}

/// A member joins and gets 100 MB. It shares a link of 200 Mbit/s with a client that writes.
pub fn member_joins_over_a_narrow_link(run: &Run) -> Outcome {
    let measure = || {
        let cluster = run.start(1);
        // The threads of `Connections` are in another network.
        block_on(async {
            let mut client = RawClient::new(cluster.connect(0).await);
            for n in 0..run.options.pick(2, 100) {
                let txn = put_txn(n * PUTS_PER_TXN..(n + 1) * PUTS_PER_TXN, 10_000);
                client.send(&txn).await.expect("the puts succeed");
            }
        });
        sleep(run.options.round_time);
        scarce::narrow_link(200)?;
        let (began, mut joined) = (Instant::now(), None);
        let writes = puts_during(&cluster, || {
            joined = Some(block_on(add_voter(run.options, cluster.leader(), &run.options.data)));
        });
        Some([writes.percentile_ms(99), began.elapsed().as_secs_f64()])
    };
    scarce::in_own_network(measure).ok_or_else(|| "needs root, `ip` and `tc`".to_owned())
}

/// A member returns, and gets 20 MB from the log.
pub fn member_catches_up_over_a_narrow_link(run: &Run) -> Outcome {
    let measure = || {
        let mut cluster = run.start(3);
        let mut absent = cluster.members.pop()?;
        absent.kill();
        block_on(async {
            let mut client = RawClient::new(cluster.connect(0).await);
            for n in 0..run.options.pick(20, 2_000) {
                client.send(&requests::put(n, 10_000)).await.expect("the put succeeds");
            }
        });
        scarce::narrow_link(50)?;
        let began = Instant::now();
        let writes = puts_during(&cluster, || absent.restart());
        Some([writes.percentile_ms(50), began.elapsed().as_secs_f64()])
    };
    scarce::in_own_network(measure).ok_or_else(|| "needs root, `ip` and `tc`".to_owned())
}
