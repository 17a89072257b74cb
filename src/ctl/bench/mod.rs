//! The command `bench`: runs the workloads of etcd's benchmark tool.

pub mod check;
pub mod report;
pub mod store;

use std::{
    collections::HashMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::{
    Client, Isolation, Mutex, Session, WatchResponses,
    pb::{
        etcdserverpb::{
            CompactionRequest, HashKvRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
            RequestOp, StatusRequest, TxnRequest, WatchCreateRequest, request_op::Request,
        },
        v3lockpb::LockRequest,
    },
    prefix_end,
};
use actd_kit::go::GoDuration;
use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use tokio::{sync::mpsc, task::JoinSet, time::sleep_until};
use tonic::Status;

use super::{
    command::{Call, Command, Exit, Flag},
    go,
    output::{error_text, write},
};
use crate::{
    bench::{
        report::{Report, Style},
        store::MVCC,
    },
    keys::{kv::is_serializable, watch::end_reason},
};

pub static BENCH: Command = Command::new(
    "bench",
    "Measures throughput and latency.\n\nFor example: bench put --clients=100 --total=100000 --key-space-size=10000\n\n\
     Ctrl-C ends a benchmark early and prints its report. The written keys begin with \"bench\" and stay in the store.",
)
.shared_flags(&[
    Flag::uint("conns", "1", "number of connections"),
    Flag::uint("clients", "1", "number of requests in progress at once"),
    Flag::switch("precise", "print numbers in full precision"),
    Flag::switch("sample", "also print the latencies of each second"),
    Flag::switch("report-perfdash", "also write a JSON report to $ARTIFACTS"),
    Flag::switch(
        "open-loop",
        "with --rate: measure from the time at which a request was due, not from when it was sent",
    ),
    Flag::text("plot", "", "file for a plot of the latencies (SVG); a second report gets its own file"),
])
.group(&[&LEASE_KEEPALIVE, &MVCC, &PUT, &RANGE, &STM, &TXN_MIXED, &TXN_PUT, &WATCH, &WATCH_GET, &WATCH_LATENCY]);

const TOTAL: Flag = Flag::uint("total", "10000", "number of requests");
const RATE: Flag = Flag::uint("rate", "0", "requests per second (0: as fast as possible)");
const KEY_SIZE: Flag = Flag::uint("key-size", "8", "size of the keys in bytes");
const VAL_SIZE: Flag = Flag::uint("val-size", "8", "size of the values in bytes");
const KEY_SPACE: Flag = Flag::uint("key-space-size", "1", "number of different keys");
const SEQUENTIAL_KEYS: Flag = Flag::switch("sequential-keys", "use the keys in order instead of at random");
const CONSISTENCY: Flag = Flag::text("consistency", "l", "l: linearizable; s: serializable");

static PUT: Command = Command::new("put", "Writes keys")
    .flags(&[
        TOTAL,
        RATE,
        KEY_SIZE,
        VAL_SIZE,
        KEY_SPACE,
        SEQUENTIAL_KEYS,
        Flag::duration("compact-interval", "0s", "time between two compactions (0: none)"),
        Flag::uint("compact-index-delta", "1000", "number of revisions that a compaction keeps"),
        Flag::switch("check-hashkv", "print the hash of the store at the end"),
    ])
    .remote(|call| Box::pin(put(call)));

static RANGE: Command = Command::new("range key [end-range]", "Reads keys")
    .flags(&[
        TOTAL,
        RATE,
        CONSISTENCY,
        Flag::int("limit", "0", "maximum number of keys"),
        Flag::switch("count-only", "only the number of keys"),
        Flag::switch("keys-only", "only keys, without their values"),
        Flag::switch("prefix", "all keys with this prefix"),
        Flag::switch("stream", "read with the call RangeStream"),
        Flag::switch("paginate", "read 10,000 keys at a time, all at the same revision"),
    ])
    .remote(|call| Box::pin(range(call)));

static TXN_PUT: Command = Command::new("txn-put", "Writes several keys in each transaction")
    .flags(&[TOTAL, RATE, Flag::uint("txn-ops", "1", "number of keys in a transaction"), KEY_SIZE, VAL_SIZE, KEY_SPACE])
    .remote(|call| Box::pin(txn_put(call)));

static TXN_MIXED: Command =
    Command::new("txn-mixed key [end-range]", "Runs a mix of transactions that read and transactions that write")
        .flags(&[
            TOTAL,
            RATE,
            Flag::text("rw-ratio", "1", "number of reads for each write"),
            Flag::int("limit", "1000", "maximum number of keys that a read returns"),
            CONSISTENCY,
            KEY_SIZE,
            VAL_SIZE,
            KEY_SPACE,
        ])
        .remote(|call| Box::pin(txn_mixed(call)));

static LEASE_KEEPALIVE: Command = Command::new("lease-keepalive", "Renews leases")
    .flags(&[TOTAL, RATE])
    .remote(|call| Box::pin(lease_keepalive(call)));

static STM: Command = Command::new("stm", "Runs transactions that read keys and change some of them")
    .flags(&[
        TOTAL,
        RATE,
        Flag::uint("keys", "1", "number of different keys"),
        Flag::uint("keys-per-txn", "1", "number of keys that a transaction reads"),
        Flag::uint("txn-wr-percent", "50", "percentage of the read keys that the transaction changes"),
        Flag::text(
            "isolation",
            "r",
            "c: read committed; r: repeatable reads; s: serializable; ss: serializable snapshot",
        ),
        Flag::text("stm-locker", "stm", "stm: no lock; lock-client, lock-rpc: hold a lock during each transaction"),
        VAL_SIZE,
    ])
    .remote(|call| Box::pin(stm(call)));

static WATCH_GET: Command = Command::new("watch-get", "Reads a key repeatedly while many watchers receive old events")
    .flags(&[
        Flag::uint("watchers", "10000", "number of watchers"),
        Flag::uint("streams", "1", "number of connections that the watchers share"),
        Flag::uint("events", "8", "number of events that each watcher receives"),
    ])
    .remote(|call| Box::pin(watch_get(call)));

static WATCH: Command = Command::new("watch", "Opens many watchers, and counts the events that they receive")
    .flags(&[
        Flag::uint("streams", "10", "number of connections for the watchers"),
        Flag::uint("watch-per-stream", "100", "number of watchers on each connection"),
        Flag::uint("watched-key-total", "1", "number of watched keys"),
        Flag::uint("put-total", "1000", "number of writes"),
        Flag::uint("put-rate", "0", "writes per second (0: as fast as possible)"),
        Flag::uint("key-size", "32", "size of the watched keys in bytes"),
        KEY_SPACE,
        SEQUENTIAL_KEYS,
    ])
    .remote(|call| Box::pin(watch(call)));

static WATCH_LATENCY: Command =
    Command::new("watch-latency", "Measures how long after a write its watchers receive the event")
        .flags(&[
            Flag::uint("streams", "10", "number of connections for the watchers"),
            Flag::uint("watchers-per-stream", "10", "number of watchers on each connection"),
            Flag::uint("put-total", "1000", "number of writes"),
            Flag::uint("put-rate", "100", "writes per second"),
            Flag::uint("key-size", "32", "size of the key in bytes"),
            Flag::uint("val-size", "32", "size of the value in bytes"),
            Flag::switch("prevkv", "request the previous value"),
        ])
        .remote(|call| Box::pin(watch_latency(call)));

/// Returns a key of `bytes` bytes: `bench`, and `number` with leading zeros. The digits are also letters, so that a short
/// key has room for many numbers.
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

pub fn random_bytes(count: u64) -> Bytes {
    (0..count).map(|_| random() as u8).collect()
}

/// Returns a client for each of the `--conns` connections.
async fn connect(call: &Call) -> Result<Vec<Client>, Exit> {
    let target = call.target().await?;
    let mut clients = Vec::new();
    for _ in 0..call.given.uint("conns").max(1) {
        // Use a timeout, so that the benchmark ends if the server does not respond.
        clients.push(call.client_of(target.clone()).await?.with_timeout(call.timeout()));
    }
    Ok(clients)
}

/// Calls `job` with the numbers from 0 to `total` - 1, and measures how long each call takes. Up to `--clients` calls
/// are in progress at once. Starts at most `rate` calls per second (0: no limit).
async fn measure<F>(
    call: &Call,
    total: u64,
    rate: u64,
    job: impl Fn(Client, u64) -> F + Clone + Send + 'static,
) -> Result<Report, Exit>
where
    F: Future<Output = Result<(), actd_client::Error>> + Send,
{
    let connections = connect(call).await?;
    let workers = call.given.uint("clients").max(1);
    let is_open_loop = call.given.is_on("open-loop") && rate > 0;
    let style = ProgressStyle::with_template("{bar:40} {pos} of {len}, {per_sec}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::new(total).with_style(style);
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

pub fn print_report(call: &Call, operation: &str, report: &Report) -> Result<(), Exit> {
    let style = Style { precise: call.given.is_on("precise"), samples: call.given.is_on("sample") };
    write(report.text(style).as_bytes())?;
    let save = |path: &Path, text: String| {
        std::fs::write(path, text).map_err(|e| Exit::failed(format!("cannot write {}: {e}", path.display())))
    };
    let plot = call.given.text("plot");
    if !plot.is_empty() {
        save(plot.as_ref(), report.plot(&format!("Latency of {operation} by percentile")))?;
    }
    if call.given.is_on("report-perfdash") {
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
fn print_second_report(call: &Call, operation: &str, report: &Report) -> Result<(), Exit> {
    let mut call = call.clone();
    let plot = Path::new(call.given.text("plot")).with_extension(format!("{operation}.svg"));
    call.given.set("plot", plot.display().to_string());
    print_report(&call, operation, report)
}

fn key_space(call: &Call) -> Result<u64, Exit> {
    match call.given.uint("key-space-size") {
        0 => Err(Exit::failed("expected positive --key-space-size, got (0)")),
        size => Ok(size),
    }
}

async fn put(call: Call) -> Result<(), Exit> {
    let given = &call.given;
    let (space, sequential, key_size) = (key_space(&call)?, given.is_on("sequential-keys"), given.uint("key-size"));
    let value = random_bytes(given.uint("val-size"));
    let job = move |client: Client, number| {
        let key = key(key_size, if sequential { number } else { random() } % space);
        let put = PutRequest { key, value: value.clone(), ..Default::default() };
        async move { client.put_with(put).await.map(drop) }
    };
    let compactions = match given.duration("compact-interval").if_positive() {
        Some(interval) => {
            let client = call.client_with_timeout().await?;
            Some(tokio::spawn(compact_every(client, interval, given.uint("compact-index-delta"))))
        }
        None => None,
    };
    let report = measure(&call, given.uint("total"), given.uint("rate"), job).await?;
    if let Some(compactions) = compactions {
        compactions.abort();
    }
    print_report(&call, "put", &report)?;
    if given.is_on("check-hashkv") { show_hash(&call).await } else { Ok(()) }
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
    write(text.as_bytes())
}

/// Prints whether the reads are linearizable or serializable. Returns true for serializable reads.
fn print_consistency(call: &Call) -> Result<bool, Exit> {
    let serializable = is_serializable(&call.given)?;
    let kind = if serializable { "serializable" } else { "linearizable" };
    write(format!("bench with {kind} range\n").as_bytes())?;
    Ok(serializable)
}

async fn range(call: Call) -> Result<(), Exit> {
    let given = &call.given;
    let (Some(key), true) = (given.args.first().cloned(), given.args.len() <= 2) else {
        return Err(Exit::failed("expected: bench range key [end-range]"));
    };
    let end = match given.args.get(1) {
        Some(end) => end.clone(),
        None if given.is_on("prefix") => prefix_end(&key),
        None => Vec::new(),
    };
    let paginate = given.is_on("paginate");
    if paginate && given.int("limit") > 0 {
        return Err(Exit::failed("--paginate and --limit are mutually exclusive"));
    }
    if given.is_on("count-only") && given.is_on("keys-only") {
        return Err(Exit::failed("`--keys-only` and `--count-only` cannot be set at the same time"));
    }
    let request = RangeRequest {
        key: key.into(),
        range_end: end.into(),
        limit: if paginate { KEYS_PER_PAGE } else { given.int("limit") },
        serializable: print_consistency(&call)?,
        count_only: given.is_on("count-only"),
        keys_only: given.is_on("keys-only"),
        ..Default::default()
    };
    let use_stream = given.is_on("stream");
    let job = move |client: Client, _| {
        let request = request.clone();
        async move {
            match use_stream {
                _ if paginate => read_pages(client, request).await,
                true => client.range_stream(request).await.map(drop),
                false => client.range(request).await.map(drop),
            }
        }
    };
    print_report(&call, "range", &measure(&call, given.uint("total"), given.uint("rate"), job).await?)
}

/// Number of keys that `--paginate` reads with one request.
const KEYS_PER_PAGE: i64 = 10_000;

async fn read_pages(client: Client, mut request: RangeRequest) -> Result<(), actd_client::Error> {
    loop {
        let page = client.range(request.clone()).await?;
        let (true, Some(last)) = (page.more, page.kvs.last()) else { return Ok(()) };
        request.key =
            [&last.decode_record().map_err(|e| Status::internal(e.to_string()))?.key[..], b"\0"].concat().into();
        if request.revision == 0 {
            request.revision = page.header.map_or(0, |header| header.revision);
        }
    }
}

async fn txn_put(call: Call) -> Result<(), Exit> {
    let given = &call.given;
    let (space, ops, key_size) = (key_space(&call)?, given.uint("txn-ops"), given.uint("key-size"));
    if ops > space {
        let text =
            format!("expected --txn-ops no larger than --key-space-size, got txn-ops({ops}) key-space-size({space})");
        return Err(Exit::failed(text));
    }
    let value = random_bytes(given.uint("val-size"));
    let job = move |client: Client, number| {
        let put = |i| PutRequest {
            key: key(key_size, (number * ops + i) % space),
            value: value.clone(),
            ..Default::default()
        };
        let success = (0..ops).map(|i| RequestOp { request: Some(Request::RequestPut(put(i))) }).collect();
        async move { client.txn(TxnRequest { success, ..Default::default() }).await.map(drop) }
    };
    print_report(&call, "txn-put", &measure(&call, given.uint("total"), given.uint("rate"), job).await?)
}

async fn txn_mixed(call: Call) -> Result<(), Exit> {
    let given = &call.given;
    let (space, key_size, limit) = (key_space(&call)?, given.uint("key-size"), given.int("limit"));
    let ratio: f64 = given.text("rw-ratio").parse().map_err(|_| Exit::failed("--rw-ratio must be a number"))?;
    let (serializable, value) = (print_consistency(&call)?, random_bytes(given.uint("val-size")));
    let (results, mut receiver) = mpsc::unbounded_channel();
    let job = move |client: Client, number| {
        let is_read = (random() as f64 / u64::MAX as f64) < ratio / (1.0 + ratio);
        let request = if is_read {
            // Like etcd's benchmark tool, ignore the arguments `key` and `end-range`, and read all keys.
            let all = Bytes::from_static(b"\0");
            let range = RangeRequest { key: all.clone(), range_end: all, limit, serializable, ..Default::default() };
            Request::RequestRange(range)
        } else {
            Request::RequestPut(PutRequest {
                key: key(key_size, number % space),
                value: value.clone(),
                ..Default::default()
            })
        };
        let txn = TxnRequest { success: vec![RequestOp { request: Some(request) }], ..Default::default() };
        let results = results.clone();
        async move {
            let began = Instant::now();
            let result = client.txn(txn).await.map(drop);
            let _ = results.send((is_read, result.map(|()| began.elapsed()).map_err(|status| error_text(&status))));
            Ok(())
        }
    };
    let (mut reads, mut writes) = (Report::new(), Report::new());
    measure(&call, given.uint("total"), given.uint("rate"), job).await?;
    let mut counts = [0; 2];
    while let Ok((is_read, result)) = receiver.try_recv() {
        counts[usize::from(is_read)] += 1;
        if is_read { reads.add(result) } else { writes.add(result) }
    }
    write(format!("Total Read Ops: {}\nDetails:", counts[1]).as_bytes())?;
    print_report(&call, "txn-mixed-read", &reads.finish())?;
    write(format!("\nTotal Write Ops: {}\nDetails:", counts[0]).as_bytes())?;
    print_second_report(&call, "txn-mixed-write", &writes.finish())
}

async fn lease_keepalive(call: Call) -> Result<(), Exit> {
    let client = call.client().await?;
    let mut leases = Vec::new();
    for _ in 0..call.given.uint("clients").max(1) {
        leases.push(client.lease_grant(LeaseGrantRequest { ttl: 100, id: 0 }).await?.id);
    }
    let leases = Arc::new(leases);
    let job = move |client: Client, number: u64| {
        let id = leases[number as usize % leases.len()];
        async move { client.lease_keep_alive_once(id).await.map(drop) }
    };
    print_report(
        &call,
        "lease-keepalive",
        &measure(&call, call.given.uint("total"), call.given.uint("rate"), job).await?,
    )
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
    let mut connections = Vec::new();
    let target = call.target().await?;
    for _ in 0..streams.max(1) {
        connections.push(call.client_of(target.clone()).await?);
    }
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
    let failed = |reason: String| Exit::failed(format!("a watcher has failed: {reason}"));
    let response = watch.next().await.map_err(|status| failed(error_text(&status)))?;
    end_reason(&response).map_or(Ok(response.events.len()), |reason| Err(failed(reason)))
}

async fn watch(call: Call) -> Result<(), Exit> {
    let given = &call.given;
    let (streams, per_stream) = (given.uint("streams"), given.uint("watch-per-stream"));
    let (space, sequential, size) = (key_space(&call)?, given.is_on("sequential-keys"), given.uint("key-size"));
    let key = |number| key(size, if sequential { number } else { random() } % space);
    let keys: Vec<Bytes> = (0..given.uint("watched-key-total").max(1)).map(key).collect();
    let (opened, mut receiver, watchers) = open_watchers(&call, (streams, per_stream), &keys, false).await?;
    write(b"Watch creation summary:")?;
    print_report(&call, "watch-create", &opened)?;
    let (put_total, key_count) = (given.uint("put-total"), keys.len() as u64);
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
    let writes = measure(&call, put_total, given.uint("put-rate"), job);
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
    print_second_report(&call, "watch-events", &report.finish())
}

async fn watch_latency(call: Call) -> Result<(), Exit> {
    let given = &call.given;
    let (streams, per_stream) = (given.uint("streams"), given.uint("watchers-per-stream"));
    let key = key(given.uint("key-size"), 0);
    let keys = [key.clone()];
    let (_, mut receiver, watchers) = open_watchers(&call, (streams, per_stream), &keys, given.is_on("prevkv")).await?;
    let (value, client) = (random_bytes(given.uint("val-size")), call.client_with_timeout().await?);
    let (mut puts, mut events) = (Report::new(), Report::new());
    let (began, rate) = (Instant::now(), given.uint("put-rate"));
    let measure = async {
        for number in 0..given.uint("put-total") {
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
    print_report(&call, "watch-latency-put", &puts.finish())?;
    write(b"\nWatch events summary:")?;
    print_second_report(&call, "watch-latency", &events.finish())
}

/// Time after which the lock of a crashed client is released.
const LOCK_TTL: Duration = Duration::from_secs(10);
const LOCK_NAME: &str = "stmlock";

async fn stm(call: Call) -> Result<(), Exit> {
    let given = &call.given;
    let (key_count, keys_per_txn, total) = (given.uint("keys"), given.uint("keys-per-txn"), given.uint("total"));
    let isolation = match given.text("isolation") {
        "c" => Isolation::ReadCommitted,
        "r" => Isolation::RepeatableReads,
        "s" => Isolation::Serializable,
        "ss" => Isolation::SerializableSnapshot,
        other => return Err(Exit::failed(format!("--isolation must be c, r, s or ss, not {other:?}"))),
    };
    if keys_per_txn == 0 || keys_per_txn > key_count {
        return Err(Exit::failed(format!("--keys-per-txn must be between 1 and --keys ({key_count})")));
    }
    let written_keys = keys_per_txn * given.uint("txn-wr-percent") / 100;
    let locker = given.text("stm-locker").to_owned();
    if !["stm", "lock-client", "lock-rpc"].contains(&&*locker) {
        return Err(Exit::failed(format!("--stm-locker must be stm, lock-client or lock-rpc, not {locker:?}")));
    }
    let keys: Arc<Vec<Bytes>> = Arc::new((0..key_count).map(|number| key(16, number)).collect());
    let value = random_bytes(given.uint("val-size"));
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
    print_report(&call, "stm", &measure(&call, total, given.uint("rate"), job).await?)
}

async fn watch_get(call: Call) -> Result<(), Exit> {
    let (given, client) = (&call.given, call.client_with_timeout().await?);
    let (watchers, streams, events) = (given.uint("watchers"), given.uint("streams").max(1), given.uint("events"));
    let (key, mut first_revision) = (key(8, 0), 0);
    for number in 0..events {
        let revision = client.put(&key, "x").await?;
        first_revision = if number == 0 { revision } else { first_revision };
    }
    let create = WatchCreateRequest { key, start_revision: first_revision, ..Default::default() };
    let (finished_watchers, mut watcher_tasks) = (Arc::new(AtomicU64::new(0)), JoinSet::new());
    let mut connections = Vec::new();
    for _ in 0..streams {
        connections.push(call.client().await?);
    }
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
                result.map_err(|e| Exit::failed(format!("a watcher has failed: {e}")))??;
            }
        }
        Ok::<(), Exit>(())
    };
    tokio::select! {
        measured = measure => measured?,
        () = interrupted() => {}
    }
    write(b"Get during watch summary:")?;
    print_report(&call, "watch-get", &report.finish())
}
