//! The command `bench`: runs the workloads of etcd's benchmark tool.

pub(crate) mod check;
pub(crate) mod report;

use std::{
    collections::HashMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_cli::{
    Command, Exit, Task,
    exit::{error_text, write},
    go,
};
use actd_client::{
    Client, Isolation, Mutex, Session, WatchResponses,
    pb::{
        etcdserverpb::{
            CompactionRequest, HashKvRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
            RequestOp, StatusRequest, TxnRequest, WatchCreateRequest,
        },
        v3lockpb::LockRequest,
    },
    prefix_end,
};
use actd_kit::go::GoDuration;
use bytes::Bytes;
use clap::Args;
use tokio::{sync::mpsc, task::JoinSet, time::sleep_until};

use crate::{
    bench::report::{Report, Style},
    connect::Call,
    keys::{
        kv::{is_serializable, read_pages},
        watch::end_reason,
    },
    terminal::progress_bar,
};

pub(crate) static BENCH: Command = Command::new(
    "bench",
    "Measures throughput and latency\n\n\
     For example: bench put --clients=100 --total=100000 --key-space-size=10000\n\n\
     Ctrl-C ends a benchmark early and prints its report. The keys it writes begin with \"bench\" and stay in the \
     store.",
)
.shared_flags::<BenchFlags>()
.group(&[&LEASE_KEEPALIVE, &PUT, &RANGE, &STM, &TXN_MIXED, &TXN_PUT, &WATCH, &WATCH_GET, &WATCH_LATENCY]);

#[derive(Args, Clone)]
pub(crate) struct BenchFlags {
    /// number of connections
    #[arg(default_value = "1")]
    conns: u64,
    /// number of requests in progress at once
    #[arg(default_value = "1")]
    clients: u64,
    /// print numbers in full precision
    precise: bool,
    /// also print the latencies of each second
    sample: bool,
    /// also write a JSON report to $ARTIFACTS
    report_perfdash: bool,
    /// with --rate: measure from the time at which a request was due, not from when it was sent
    open_loop: bool,
    /// file for a plot of the latencies (SVG); a second report gets its own file
    plot: String,
}

#[derive(Args, Clone, Copy)]
struct Load {
    /// number of requests
    #[arg(default_value = "10000")]
    total: u64,
    /// requests per second (0: as fast as possible)
    rate: u64,
}

#[derive(Args)]
struct Sizes {
    /// size of the keys in bytes
    #[arg(default_value = "8")]
    key_size: u64,
    /// size of the values in bytes
    #[arg(default_value = "8")]
    val_size: u64,
    /// number of different keys
    #[arg(default_value = "1")]
    key_space_size: u64,
}

static PUT: Command = Command::new("put", "Writes keys").remote(|| Task::with_flags(put));

#[derive(Args)]
struct PutFlags {
    #[command(flatten)]
    load: Load,
    #[command(flatten)]
    sizes: Sizes,
    /// use the keys in order instead of at random
    sequential_keys: bool,
    /// time between compactions (0: none)
    compact_interval: GoDuration,
    /// number of revisions that a compaction keeps
    #[arg(default_value = "1000")]
    compact_index_delta: u64,
    /// print the hash of the store at the end
    check_hashkv: bool,
    #[command(flatten)]
    bench: BenchFlags,
}

static RANGE: Command = Command::new("range key [end-range]", "Reads keys").remote(|| Task::with_flags(range));

#[derive(Args)]
struct RangeFlags {
    #[command(flatten)]
    load: Load,
    /// l: linearizable; s: serializable
    #[arg(default_value = "l")]
    consistency: String,
    /// maximum number of keys
    limit: i64,
    /// only the number of keys
    count_only: bool,
    /// only keys, without their values
    keys_only: bool,
    /// all keys with this prefix
    prefix: bool,
    /// read with the RangeStream RPC
    stream: bool,
    /// read 10,000 keys at a time, all at the same revision
    paginate: bool,
    #[command(flatten)]
    bench: BenchFlags,
}

static TXN_PUT: Command =
    Command::new("txn-put", "Writes several keys in each transaction").remote(|| Task::with_flags(txn_put));

#[derive(Args)]
struct TxnPutFlags {
    #[command(flatten)]
    load: Load,
    /// number of keys in a transaction
    #[arg(default_value = "1")]
    txn_ops: u64,
    #[command(flatten)]
    sizes: Sizes,
    #[command(flatten)]
    bench: BenchFlags,
}

static TXN_MIXED: Command = Command::new("txn-mixed key [end-range]", "Runs a mix of read and write transactions")
    .remote(|| Task::with_flags(txn_mixed));

#[derive(Args)]
struct TxnMixedFlags {
    #[command(flatten)]
    load: Load,
    /// number of reads for each write
    #[arg(default_value = "1")]
    rw_ratio: String,
    /// maximum number of keys that a read returns
    #[arg(default_value = "1000")]
    limit: i64,
    /// l: linearizable; s: serializable
    #[arg(default_value = "l")]
    consistency: String,
    #[command(flatten)]
    sizes: Sizes,
    #[command(flatten)]
    bench: BenchFlags,
}

static LEASE_KEEPALIVE: Command =
    Command::new("lease-keepalive", "Renews leases").remote(|| Task::with_flags(lease_keepalive));

#[derive(Args)]
struct KeepAliveFlags {
    #[command(flatten)]
    load: Load,
    #[command(flatten)]
    bench: BenchFlags,
}

static STM: Command =
    Command::new("stm", "Runs transactions that read keys and change some of them").remote(|| Task::with_flags(stm));

#[derive(Args)]
struct StmFlags {
    #[command(flatten)]
    load: Load,
    /// number of different keys
    #[arg(default_value = "1")]
    keys: u64,
    /// number of keys that a transaction reads
    #[arg(default_value = "1")]
    keys_per_txn: u64,
    /// percentage of the read keys that the transaction changes
    #[arg(default_value = "50")]
    txn_wr_percent: u64,
    /// c: read committed; r: repeatable reads; s: serializable; ss: serializable snapshot
    #[arg(default_value = "r")]
    isolation: String,
    /// stm: no lock; lock-client, lock-rpc: hold a lock during each transaction
    #[arg(default_value = "stm")]
    stm_locker: String,
    /// size of the values in bytes
    #[arg(default_value = "8")]
    val_size: u64,
    #[command(flatten)]
    bench: BenchFlags,
}

static WATCH_GET: Command = Command::new("watch-get", "Reads a key repeatedly while many watchers receive old events")
    .remote(|| Task::with_flags(watch_get));

#[derive(Args)]
struct WatchGetFlags {
    /// number of watchers
    #[arg(default_value = "10000")]
    watchers: u64,
    /// number of connections that the watchers share
    #[arg(default_value = "1")]
    streams: u64,
    /// number of events that each watcher receives
    #[arg(default_value = "8")]
    events: u64,
    #[command(flatten)]
    bench: BenchFlags,
}

static WATCH: Command = Command::new("watch", "Opens many watchers, and counts the events that they receive")
    .remote(|| Task::with_flags(watch));

#[derive(Args)]
struct WatchFlags {
    /// number of connections for the watchers
    #[arg(default_value = "10")]
    streams: u64,
    /// number of watchers on each connection
    #[arg(default_value = "100")]
    watch_per_stream: u64,
    /// number of watched keys
    #[arg(default_value = "1")]
    watched_key_total: u64,
    /// number of writes
    #[arg(default_value = "1000")]
    put_total: u64,
    /// writes per second (0: as fast as possible)
    put_rate: u64,
    /// size of the watched keys in bytes
    #[arg(default_value = "32")]
    key_size: u64,
    /// number of different keys
    #[arg(default_value = "1")]
    key_space_size: u64,
    /// use the keys in order instead of at random
    sequential_keys: bool,
    #[command(flatten)]
    bench: BenchFlags,
}

static WATCH_LATENCY: Command = Command::new("watch-latency", "Measures the latency from a write to its watch event")
    .remote(|| Task::with_flags(watch_latency));

#[derive(Args)]
struct WatchLatencyFlags {
    /// number of connections for the watchers
    #[arg(default_value = "10")]
    streams: u64,
    /// number of watchers on each connection
    #[arg(default_value = "10")]
    watchers_per_stream: u64,
    /// number of writes
    #[arg(default_value = "1000")]
    put_total: u64,
    /// writes per second
    #[arg(default_value = "100")]
    put_rate: u64,
    /// size of the key in bytes
    #[arg(default_value = "32")]
    key_size: u64,
    /// size of the value in bytes
    #[arg(default_value = "32")]
    val_size: u64,
    /// request the previous value
    prevkv: bool,
    #[command(flatten)]
    bench: BenchFlags,
}

/// Returns a key of `bytes` bytes: `bench`, and `number` with leading zeros. The digits are also letters, so that a
/// short key has room for many numbers.
fn key(bytes: u64, number: u64) -> Bytes {
    const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let mut key = b"bench".to_vec();
    key.resize(bytes as usize, b'0');
    let (mut rest, mut digits) = (number, key.iter_mut().rev());
    while rest > 0
        && let Some(digit) = digits.next()
    {
        *digit = DIGITS[(rest % 62) as usize];
        rest /= 62;
    }
    key.into()
}

/// Completes when the user presses Ctrl-C. The benchmark then ends, and prints what it has measured so far.
async fn interrupted() {
    if tokio::signal::ctrl_c().await.is_err() {
        std::future::pending().await
    }
}

fn random() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(0)
}

fn random_bytes(count: u64) -> Bytes {
    (0..count).map(|_| random() as u8).collect()
}

/// Calls `job` with the numbers from 0 to `total` - 1, and measures how long each call takes. Up to `--clients` calls
/// are in progress at once. Starts at most `rate` calls per second (0: no limit).
async fn measure<F>(
    call: &Call,
    flags: &BenchFlags,
    Load { total, rate }: Load,
    job: impl Fn(Client, u64) -> F + Clone + Send + 'static,
) -> Result<Report, Exit>
where
    F: Future<Output = Result<(), actd_client::Error>> + Send,
{
    let connections = call.connections(flags.conns.max(1), call.timeout()).await?;
    let workers = flags.clients.max(1);
    let is_open_loop = flags.open_loop && rate > 0;
    let bar = progress_bar(total, "{bar:40} {pos} of {len}, {per_sec}");
    let (next, (results, mut receiver)) = (Arc::new(AtomicU64::new(0)), mpsc::unbounded_channel());
    let (mut report, began) = (Report::new(), Instant::now());
    let mut running = JoinSet::new();
    for worker in 0..workers {
        let client = connections[worker as usize % connections.len()].clone();
        let (next, results, job) = (next.clone(), results.clone(), job.clone());
        running.spawn(async move {
            loop {
                let number = next.fetch_add(1, Relaxed);
                if number >= total {
                    return;
                }
                let mut start = Instant::now();
                if rate > 0 {
                    let due = began + Duration::from_secs_f64(number as f64 / rate as f64);
                    sleep_until(due.into()).await;
                    start = if is_open_loop { due } else { Instant::now() };
                }
                let result = job(client.clone(), number).await;
                let _ = results.send(result.map(|()| start.elapsed()).map_err(|status| error_text(&status)));
            }
        });
    }
    drop(results);
    let receive = async {
        while let Some(result) = receiver.recv().await {
            report.add(result);
            bar.inc(1);
        }
    };
    tokio::select! {
        () = receive => {}
        () = interrupted() => {}
    }
    bar.finish_and_clear();
    Ok(report.finish())
}

fn print_report(flags: &BenchFlags, operation: &str, report: &Report) -> Result<(), Exit> {
    let style = Style { precise: flags.precise, samples: flags.sample };
    write(report.text(style))?;
    let save = |path: &Path, text: String| {
        std::fs::write(path, text).map_err(|e| Exit::failed(format!("cannot write {}: {e}", path.display())))
    };
    let plot = &flags.plot;
    if !plot.is_empty() {
        save(plot.as_ref(), report.plot(&format!("Latency of {operation} by percentile")))?;
    }
    if flags.report_perfdash {
        let dir = std::env::var("ARTIFACTS").unwrap_or_else(|_| "./_artifacts".to_owned());
        std::fs::create_dir_all(&dir).map_err(|e| Exit::failed(format!("cannot create {dir}: {e}")))?;
        let now = time::OffsetDateTime::now_utc().format(&time::format_description::well_known::Rfc3339);
        let name = format!("EtcdAPI_benchmark_{operation}_{}.json", now.unwrap_or_default());
        save(&Path::new(&dir).join(name), report.perfdash(&operation.to_uppercase()))?;
    }
    Ok(())
}

/// Prints the second report of a benchmark. If `--plot` is `plot.svg`, the plot of this report is in
/// `plot.OPERATION.svg`.
fn print_second_report(flags: &BenchFlags, operation: &str, report: &Report) -> Result<(), Exit> {
    let plot = Path::new(&flags.plot).with_extension(format!("{operation}.svg")).display().to_string();
    print_report(&BenchFlags { plot, ..flags.clone() }, operation, report)
}

fn key_space(size: u64) -> Result<u64, Exit> {
    match size {
        0 => Err(Exit::failed("expected positive --key-space-size, got (0)")),
        size => Ok(size),
    }
}

async fn put(call: Call, flags: PutFlags) -> Result<(), Exit> {
    let (space, sequential, key_size) =
        (key_space(flags.sizes.key_space_size)?, flags.sequential_keys, flags.sizes.key_size);
    let value = random_bytes(flags.sizes.val_size);
    let job = move |client: Client, number| {
        let key = key(key_size, if sequential { number } else { random() } % space);
        let put = PutRequest { key, value: value.clone(), ..Default::default() };
        async move { client.put_with(put).await.map(drop) }
    };
    let compactions = match flags.compact_interval.if_positive() {
        Some(interval) => {
            let client = call.client_with_timeout().await?;
            Some(tokio::spawn(compact_every(client, interval, flags.compact_index_delta)))
        }
        None => None,
    };
    let report = measure(&call, &flags.bench, flags.load, job).await?;
    if let Some(compactions) = compactions {
        compactions.abort();
    }
    print_report(&flags.bench, "put", &report)?;
    if flags.check_hashkv { show_hash(&call).await } else { Ok(()) }
}

/// Repeatedly compacts all revisions except the newest `kept_revisions`.
async fn compact_every(client: Client, interval: Duration, kept_revisions: u64) {
    loop {
        tokio::time::sleep(interval).await;
        // Read a key only to get the current revision, which each response contains.
        let response = client.range(RangeRequest { key: "foo".into(), ..Default::default() }).await;
        let Some(header) = response.ok().and_then(|response| response.header) else { continue };
        let revision = header.revision.saturating_sub_unsigned(kept_revisions).max(0);
        if let Err(status) = client.compact(CompactionRequest { revision, physical: false }).await {
            eprintln!("cannot compact revision {revision}: {}", error_text(&status));
        }
    }
}

async fn show_hash(call: &Call) -> Result<(), Exit> {
    let (endpoint, client) = call.clients(false).await?.into_iter().next().expect("a client has endpoints");
    let began = Instant::now();
    let hash = client.hash_kv(HashKvRequest::default()).await?.hash;
    let size = client.status(StatusRequest::default()).await?.db_size;
    let (took, size) =
        (GoDuration::from_nanos(began.elapsed().as_nanos() as i64), go::format_size(size.unsigned_abs()));
    let text = format!(
        "HashKV Summary:\n\tHashKV: {hash}\n\tEndpoint: {endpoint}\n\tTime taken to get hashkv: {took}\n\tDB size: {size}\n"
    );
    write(text)
}

/// Prints whether the reads are linearizable or serializable. Returns true for serializable reads.
fn print_consistency(consistency: &str) -> Result<bool, Exit> {
    let serializable = is_serializable(consistency)?;
    let kind = if serializable { "serializable" } else { "linearizable" };
    write(format!("bench with {kind} range\n"))?;
    Ok(serializable)
}

async fn range(call: Call, flags: RangeFlags) -> Result<(), Exit> {
    let given = &call.given;
    let (Some(key), true) = (given.args.first().cloned(), given.args.len() <= 2) else {
        return Err(Exit::failed("expected: bench range key [end-range]"));
    };
    let end = match given.args.get(1) {
        Some(end) => end.clone(),
        None if flags.prefix => prefix_end(&key),
        None => Vec::new(),
    };
    let paginate = flags.paginate;
    if paginate && flags.limit > 0 {
        return Err(Exit::failed("--paginate and --limit are mutually exclusive"));
    }
    if flags.count_only && flags.keys_only {
        return Err(Exit::failed("`--keys-only` and `--count-only` cannot be set at the same time"));
    }
    let request = RangeRequest {
        key: key.into(),
        range_end: end.into(),
        limit: if paginate { KEYS_PER_PAGE } else { flags.limit },
        serializable: print_consistency(&flags.consistency)?,
        count_only: flags.count_only,
        keys_only: flags.keys_only,
        ..Default::default()
    };
    let use_stream = flags.stream;
    let job = move |client: Client, _| {
        let request = request.clone();
        async move {
            if paginate {
                read_pages(&client, request, drop).await
            } else if use_stream {
                client.range_stream(request).await.map(drop)
            } else {
                client.range(request).await.map(drop)
            }
        }
    };
    print_report(&flags.bench, "range", &measure(&call, &flags.bench, flags.load, job).await?)
}

/// Number of keys that `--paginate` reads with one request.
const KEYS_PER_PAGE: i64 = 10_000;

async fn txn_put(call: Call, flags: TxnPutFlags) -> Result<(), Exit> {
    let (space, ops, key_size) = (key_space(flags.sizes.key_space_size)?, flags.txn_ops, flags.sizes.key_size);
    if ops > space {
        let text =
            format!("expected --txn-ops no larger than --key-space-size, got txn-ops({ops}) key-space-size({space})");
        return Err(Exit::failed(text));
    }
    let value = random_bytes(flags.sizes.val_size);
    let job = move |client: Client, number| {
        let put = |i| PutRequest {
            key: key(key_size, (number * ops + i) % space),
            value: value.clone(),
            ..Default::default()
        };
        let success = (0..ops).map(|i| put(i).into()).collect();
        async move { client.txn(TxnRequest { success, ..Default::default() }).await.map(drop) }
    };
    print_report(&flags.bench, "txn-put", &measure(&call, &flags.bench, flags.load, job).await?)
}

async fn txn_mixed(call: Call, flags: TxnMixedFlags) -> Result<(), Exit> {
    let (space, key_size, limit) = (key_space(flags.sizes.key_space_size)?, flags.sizes.key_size, flags.limit);
    let ratio: f64 = flags.rw_ratio.parse().map_err(|_| Exit::failed("--rw-ratio must be a number"))?;
    let (serializable, value) = (print_consistency(&flags.consistency)?, random_bytes(flags.sizes.val_size));
    let (results, mut receiver) = mpsc::unbounded_channel();
    let job = move |client: Client, number| {
        let is_read = (random() as f64 / u64::MAX as f64) < ratio / (1.0 + ratio);
        let request = if is_read {
            // Like etcd's benchmark tool, ignore the arguments `key` and `end-range`, and read all keys.
            RequestOp::from(RangeRequest { limit, serializable, ..RangeRequest::prefix("") })
        } else {
            PutRequest::new(key(key_size, number % space), &value).into()
        };
        let txn = TxnRequest { success: vec![request], ..Default::default() };
        let results = results.clone();
        async move {
            let began = Instant::now();
            let result = client.txn(txn).await.map(drop);
            let _ = results.send((is_read, result.map(|()| began.elapsed()).map_err(|status| error_text(&status))));
            Ok(())
        }
    };
    let (mut reads, mut writes) = (Report::new(), Report::new());
    measure(&call, &flags.bench, flags.load, job).await?;
    let mut counts = [0; 2];
    while let Ok((is_read, result)) = receiver.try_recv() {
        counts[usize::from(is_read)] += 1;
        if is_read { reads.add(result) } else { writes.add(result) }
    }
    write(format!("Total Read Ops: {}\nDetails:", counts[1]))?;
    print_report(&flags.bench, "txn-mixed-read", &reads.finish())?;
    write(format!("\nTotal Write Ops: {}\nDetails:", counts[0]))?;
    print_second_report(&flags.bench, "txn-mixed-write", &writes.finish())
}

async fn lease_keepalive(call: Call, flags: KeepAliveFlags) -> Result<(), Exit> {
    let client = call.client().await?;
    let mut leases = Vec::new();
    for _ in 0..flags.bench.clients.max(1) {
        leases.push(client.lease_grant(LeaseGrantRequest { ttl: 100, id: 0 }).await?.id);
    }
    let leases = Arc::new(leases);
    let job = move |client: Client, number: u64| {
        let id = leases[number as usize % leases.len()];
        async move { client.lease_keep_alive_once(id).await.map(drop) }
    };
    print_report(&flags.bench, "lease-keepalive", &measure(&call, &flags.bench, flags.load, job).await?)
}

/// Opens `streams` connections with `per_stream` watchers each, and distributes the watchers evenly over `keys`.
/// Returns how long it took to open each watcher, a channel with the arrival time of each event, and the tasks of the
/// watchers. A watcher that fails sends its error to the channel.
async fn open_watchers(
    call: &Call,
    (streams, per_stream): (u64, u64),
    keys: &[Bytes],
    prev_kv: bool,
) -> Result<(Report, mpsc::UnboundedReceiver<Result<Instant, Exit>>, JoinSet<()>), Exit> {
    let connections = call.connections(streams.max(1), None).await?;
    let (events, receiver) = mpsc::unbounded_channel();
    let (mut report, mut watchers) = (Report::new(), JoinSet::new());
    let response = connections[0].range(RangeRequest { key: "\0".into(), ..Default::default() }).await?;
    let start_revision = response.header.map_or(0, |header| header.revision) + 1;
    for number in 0..streams * per_stream {
        let began = Instant::now();
        let key = keys[number as usize % keys.len()].clone();
        let mut watch = connections[(number / per_stream.max(1)) as usize].watch_responses(WatchCreateRequest {
            key,
            start_revision,
            prev_kv,
            ..Default::default()
        });
        let opened = watch.opened().await;
        report.add(opened.map(|()| began.elapsed()).map_err(|status| error_text(&status)));
        let events = events.clone();
        watchers.spawn(async move {
            loop {
                match next_event_count(&mut watch).await {
                    Ok(count) => {
                        let arrival = Instant::now();
                        (0..count).for_each(|_| _ = events.send(Ok(arrival)));
                    }
                    Err(exit) => {
                        let _ = events.send(Err(exit));
                        return;
                    }
                }
            }
        });
    }
    Ok((report.finish(), receiver, watchers))
}

/// Waits for the next response of a watch, and returns the number of its events. Fails if the watch has ended.
async fn next_event_count(watch: &mut WatchResponses) -> Result<usize, Exit> {
    let failed = |reason: String| Exit::failed(format!("a watcher failed: {reason}"));
    let response = watch.next().await.map_err(|status| failed(error_text(&status)))?;
    end_reason(&response).map_or(Ok(response.events.len()), |reason| Err(failed(reason)))
}

async fn watch(call: Call, flags: WatchFlags) -> Result<(), Exit> {
    let (streams, per_stream) = (flags.streams, flags.watch_per_stream);
    let (space, sequential, size) = (key_space(flags.key_space_size)?, flags.sequential_keys, flags.key_size);
    let key = |number| key(size, if sequential { number } else { random() } % space);
    let keys: Vec<Bytes> = (0..flags.watched_key_total.max(1)).map(key).collect();
    let (opened, mut receiver, watchers) = open_watchers(&call, (streams, per_stream), &keys, false).await?;
    write(b"Watch creation summary:")?;
    print_report(&flags.bench, "watch-create", &opened)?;
    let (put_total, key_count) = (flags.put_total, keys.len() as u64);
    let mut watcher_counts: HashMap<Bytes, u64> = HashMap::new();
    for number in 0..streams * per_stream {
        *watcher_counts.entry(keys[(number % key_count) as usize].clone()).or_default() += 1;
    }
    // Each successful write sends one event to every watcher of its key.
    let expected_events = Arc::new(AtomicU64::new(0));
    let expected = expected_events.clone();
    let job = move |client: Client, number: u64| {
        let key = keys[(number % key_count) as usize].clone();
        let (watchers, expected) = (watcher_counts.get(&key).copied().unwrap_or(0), expected.clone());
        async move {
            client.put(key, "data").await?;
            expected.fetch_add(watchers, Relaxed);
            Ok(())
        }
    };
    let (mut report, mut received, mut are_writes_done) = (Report::new(), 0, false);
    let writes = measure(&call, &flags.bench, Load { total: put_total, rate: flags.put_rate }, job);
    let interrupted = interrupted();
    tokio::pin!(writes, interrupted);
    while !are_writes_done || received < expected_events.load(Relaxed) {
        tokio::select! {
            written = &mut writes, if !are_writes_done => {
                are_writes_done = true;
                report.add_errors_of(&written?);
            }
            Some(arrival) = receiver.recv() => {
                // As in etcd's benchmark tool, the latencies in this report mean nothing. Only the number of events per
                // second is useful.
                report.add(Ok(arrival?.elapsed()));
                received += 1;
            }
            () = &mut interrupted => break,
            else => break,
        }
    }
    drop(watchers);
    write(b"\nWatch events received summary:")?;
    print_second_report(&flags.bench, "watch-events", &report.finish())
}

async fn watch_latency(call: Call, flags: WatchLatencyFlags) -> Result<(), Exit> {
    let (streams, per_stream) = (flags.streams, flags.watchers_per_stream);
    let key = key(flags.key_size, 0);
    let keys = [key.clone()];
    let (_, mut receiver, watchers) = open_watchers(&call, (streams, per_stream), &keys, flags.prevkv).await?;
    let (value, client) = (random_bytes(flags.val_size), call.client_with_timeout().await?);
    let (mut puts, mut events) = (Report::new(), Report::new());
    let (began, rate) = (Instant::now(), flags.put_rate);
    let measure = async {
        for number in 0..flags.put_total {
            if rate > 0 {
                sleep_until((began + Duration::from_secs_f64(number as f64 / rate as f64)).into()).await;
            }
            let sent = Instant::now();
            client.put(&key, &value).await?;
            let answered = Instant::now();
            puts.add(Ok(answered - sent));
            for _ in 0..streams * per_stream {
                let Some(arrival) = receiver.recv().await else { return Err(Exit::failed("all watchers have ended")) };
                // If an event arrives before the response to the write, count the latency of the event as zero.
                events.add(Ok(arrival?.saturating_duration_since(answered)));
            }
        }
        Ok(())
    };
    tokio::select! {
        measured = measure => measured?,
        () = interrupted() => {}
    }
    drop(watchers);
    write(b"\nPut summary:")?;
    print_report(&flags.bench, "watch-latency-put", &puts.finish())?;
    write(b"\nWatch events summary:")?;
    print_second_report(&flags.bench, "watch-latency", &events.finish())
}

/// Time after which the lock of a crashed client is released.
const LOCK_TTL: Duration = Duration::from_secs(10);
const LOCK_NAME: &str = "stmlock";

async fn stm(call: Call, flags: StmFlags) -> Result<(), Exit> {
    let (key_count, keys_per_txn) = (flags.keys, flags.keys_per_txn);
    let isolation = match flags.isolation.as_str() {
        "c" => Isolation::ReadCommitted,
        "r" => Isolation::RepeatableReads,
        "s" => Isolation::Serializable,
        "ss" => Isolation::SerializableSnapshot,
        other => return Err(Exit::failed(format!("--isolation must be c, r, s or ss, not {other:?}"))),
    };
    if keys_per_txn == 0 || keys_per_txn > key_count {
        return Err(Exit::failed(format!("--keys-per-txn must be between 1 and --keys ({key_count})")));
    }
    let written_keys = keys_per_txn * flags.txn_wr_percent / 100;
    let locker = flags.stm_locker.clone();
    if !["stm", "lock-client", "lock-rpc"].contains(&&*locker) {
        return Err(Exit::failed(format!("--stm-locker must be stm, lock-client or lock-rpc, not {locker:?}")));
    }
    let keys: Arc<Vec<Bytes>> = Arc::new((0..key_count).map(|number| key(16, number)).collect());
    let value = random_bytes(flags.val_size);
    let session = Arc::new(Session::new(&call.client().await?, LOCK_TTL).await?);
    let job = move |client: Client, _| {
        let (keys, value, locker, session) = (keys.clone(), value.clone(), locker.clone(), session.clone());
        async move {
            let update = async {
                let mut txn = client.transaction(isolation);
                // Use consecutive keys, beginning with a random one, so that a transaction uses no key twice.
                let first = random() % key_count;
                loop {
                    for offset in 0..keys_per_txn {
                        let key = &keys[((first + offset) % key_count) as usize];
                        txn.get(key.clone()).await?;
                        if offset < written_keys {
                            txn.put(key.clone(), value.clone());
                        }
                    }
                    if txn.commit().await? {
                        return Ok(());
                    }
                }
            };
            match &*locker {
                "lock-client" => {
                    // Each transaction needs its own session. With a shared session, all transactions would hold the
                    // lock at the same time.
                    let lock_session = Session::new(session.client(), LOCK_TTL).await?;
                    let result = match Mutex::new(&lock_session, LOCK_NAME).lock().await {
                        Ok(_) => update.await,
                        Err(status) => Err(status),
                    };
                    // Release the lock even after an error. Otherwise the next transaction would have to wait until the
                    // lease of the lock expires.
                    let released = lock_session.close().await;
                    result.and(released)
                }
                "lock-rpc" => {
                    let lease =
                        client.lease_grant(LeaseGrantRequest { ttl: LOCK_TTL.as_secs() as i64, id: 0 }).await?.id;
                    let result = match client.lock(LockRequest { name: LOCK_NAME.into(), lease }).await {
                        Ok(_) => update.await,
                        Err(status) => Err(status),
                    };
                    let released = client.lease_revoke(LeaseRevokeRequest { id: lease }).await.map(drop);
                    result.and(released)
                }
                _ => update.await,
            }
        }
    };
    print_report(&flags.bench, "stm", &measure(&call, &flags.bench, flags.load, job).await?)
}

async fn watch_get(call: Call, flags: WatchGetFlags) -> Result<(), Exit> {
    let client = call.client_with_timeout().await?;
    let (watchers, streams, events) = (flags.watchers, flags.streams.max(1), flags.events);
    let (key, mut first_revision) = (key(8, 0), 0);
    for number in 0..events {
        let revision = client.put(&key, "x").await?;
        first_revision = if number == 0 { revision } else { first_revision };
    }
    let create = WatchCreateRequest { key, start_revision: first_revision, ..Default::default() };
    let (finished_watchers, mut watcher_tasks) = (Arc::new(AtomicU64::new(0)), JoinSet::new());
    let connections = call.connections(streams, None).await?;
    for number in 0..watchers {
        let (client, create, finished_watchers) =
            (connections[(number % streams) as usize].clone(), create.clone(), finished_watchers.clone());
        watcher_tasks.spawn(async move {
            let (mut watch, mut missing_events) = (client.watch_responses(create), events as usize);
            while missing_events > 0 {
                missing_events = missing_events.saturating_sub(next_event_count(&mut watch).await?);
            }
            finished_watchers.fetch_add(1, Relaxed);
            Ok::<(), Exit>(())
        });
    }
    let (mut report, read) =
        (Report::new(), RangeRequest { key: "abc".into(), serializable: true, ..Default::default() });
    let measure = async {
        while finished_watchers.load(Relaxed) < watchers {
            let began = Instant::now();
            let result = client.range(read.clone()).await;
            report.add(result.map(|_| began.elapsed()).map_err(|status| error_text(&status)));
            while let Some(result) = watcher_tasks.try_join_next() {
                result.map_err(|e| Exit::failed(format!("a watcher failed: {e}")))??;
            }
        }
        Ok::<(), Exit>(())
    };
    tokio::select! {
        measured = measure => measured?,
        () = interrupted() => {}
    }
    write(b"Get during watch summary:")?;
    print_report(&flags.bench, "watch-get", &report.finish())
}
