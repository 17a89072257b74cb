//! The command `check`: checks the speed of a cluster, and measures how much memory its data takes.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_cli::{
    Command, Exit, Task,
    exit::{BAD_INPUT, FAILED, UNSUPPORTED_VALUE, error_text, write},
    http::request,
};
use actd_client::{
    Client,
    pb::etcdserverpb::{CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest},
    prefix_end,
};
use clap::Args;
use http::Method;
use indicatif::{ProgressBar, ProgressStyle};
use tokio::task::JoinSet;

use crate::connect::Call;

pub(crate) static CHECK: Command =
    Command::new("check", "Checks the speed of a cluster, and the memory that data takes").group(&[&DATASCALE, &PERF]);

#[derive(Args)]
struct CheckFlags {
    /// size of the check: s, m, l or xl
    #[arg(default_value = "s")]
    load: String,
    /// compact the history afterwards
    auto_compact: bool,
    /// defragment the members afterwards
    auto_defrag: bool,
}

static PERF: Command = Command::new("perf [options]", "Writes for a minute, and checks throughput and latency")
    .remote(|| Task::with_flags(perf));

#[derive(Args)]
struct PerfFlags {
    #[command(flatten)]
    check: CheckFlags,
    /// prefix of the keys
    #[arg(default_value = "/etcdctl-check-perf/")]
    prefix: String,
}

static DATASCALE: Command =
    Command::new("datascale [options]", "Writes data, and shows how much memory the first endpoint needs for it")
        .remote(|| Task::with_flags(datascale));

#[derive(Args)]
struct DatascaleFlags {
    #[command(flatten)]
    check: CheckFlags,
    /// prefix of the keys
    #[arg(default_value = "/etcdctl-check-datascale/")]
    prefix: String,
}

const CHECK_DURATION: Duration = Duration::from_secs(60);
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The cluster fails the check if the slowest request takes longer than this.
const LATENCY_MAX: Duration = Duration::from_millis(500);
/// The cluster fails the check if the standard deviation of the latencies is higher than this.
const DEVIATION_SECONDS_MAX: f64 = 0.1;
/// The cluster passes the check only if its throughput is higher than this share of the requested rate.
const THROUGHPUT_SHARE_MIN: f64 = 0.9;

/// Returns the requested load as an index into arrays of parameters: 0 for the smallest load, 3 for the largest.
fn requested_load(flags: &CheckFlags) -> Result<usize, Exit> {
    Ok(match flags.load.as_str() {
        "s" | "small" => 0,
        "m" | "medium" => 1,
        "l" | "large" => 2,
        "xl" | "xLarge" => 3,
        other => return Err(Exit::new(UNSUPPORTED_VALUE, format!("unknown load option {other}"))),
    })
}

/// The results of all writes.
#[derive(Default)]
struct Results {
    latencies: Mutex<Vec<Duration>>,
    errors: Mutex<BTreeMap<String, u64>>,
}

impl Results {
    /// Writes a random key with this prefix, and records the latency or the error.
    async fn measure_put(&self, client: &Client, prefix: &str, key_bytes: usize, value_bytes: usize) {
        use std::hash::{BuildHasher, RandomState};
        let mut key = vec![0; prefix.len() + key_bytes];
        key[..prefix.len()].copy_from_slice(prefix.as_bytes());
        key[prefix.len()..][..8].copy_from_slice(&RandomState::new().hash_one(0).to_be_bytes());
        let began = Instant::now();
        let put = PutRequest { key: key.into(), value: vec![0; value_bytes].into(), ..Default::default() };
        match client.put_with(put).await {
            Ok(_) => self.latencies.lock().unwrap_or_else(PoisonError::into_inner).push(began.elapsed()),
            Err(status) => {
                let mut errors = self.errors.lock().unwrap_or_else(PoisonError::into_inner);
                *errors.entry(error_text(&status)).or_default() += 1;
            }
        }
    }

    /// Formats the errors for the report. Returns an empty string if there are none.
    fn error_report(&self) -> String {
        let errors = self.errors.lock().unwrap_or_else(PoisonError::into_inner);
        if errors.is_empty() {
            return String::new();
        }
        let lines = errors.iter().map(|(text, count)| format!("FAIL: ERROR({text}) -> {count}\n"));
        "FAIL: too many errors\n".to_owned() + &lines.collect::<String>()
    }
}

async fn has_keys(client: &Client, prefix: &str) -> Result<bool, Exit> {
    let (key, range_end) = (prefix.as_bytes().to_vec(), prefix_end(prefix.as_bytes()));
    let range = RangeRequest { key: key.into(), range_end: range_end.into(), limit: 1, ..Default::default() };
    Ok(!client.range(range).await?.kvs.is_empty())
}

async fn clients(call: &Call, count: usize) -> Result<Vec<Client>, Exit> {
    let target = call.target().await?;
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(call.client_of(target.clone()).await?.with_timeout(Some(CHECK_DURATION)));
    }
    Ok(clients)
}

/// Deletes the keys of a check. Then compacts and defragments, if the flags request this.
async fn clean_up(call: &Call, flags: &CheckFlags, client: &Client, prefix: &str) -> Result<(), Exit> {
    let (key, range_end) = (prefix.as_bytes().to_vec(), prefix_end(prefix.as_bytes()));
    let delete = DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
    let deleted = client.with_timeout(Some(CLEAN_UP_TIMEOUT)).delete_range(delete).await?;
    let revision = deleted.header.map_or(0, |header| header.revision);
    if flags.auto_compact {
        write(format!("Compacting with revision {revision}\n").as_bytes())?;
        client.compact(CompactionRequest { revision, physical: true }).await?;
        write(format!("Compacted with revision {revision}\n").as_bytes())?;
    }
    if flags.auto_defrag {
        for (endpoint, client) in call.clients(false).await? {
            write(format!("Defragmenting {endpoint:?}\n").as_bytes())?;
            client.with_timeout(None).defragment(DefragmentRequest {}).await?;
            write(format!("Defragmented {endpoint:?}\n").as_bytes())?;
        }
    }
    Ok(())
}

fn progress_bar(length: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:60} {percent}%").unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(length).with_style(style)
}

async fn perf(call: Call, flags: PerfFlags) -> Result<(), Exit> {
    let (rate, client_count) = [(150, 50), (1000, 200), (8000, 500), (15000, 1000)][requested_load(&flags.check)?];
    let prefix = flags.prefix;
    let clients = clients(&call, client_count).await?;
    if has_keys(&clients[0], &prefix).await? {
        let text = format!("prefix {prefix:?} has keys. Delete with 'etcdctl del --prefix {prefix}' first");
        return Err(Exit::new(BAD_INPUT, text));
    }
    let (results, next, began) = (Arc::new(Results::default()), Arc::new(AtomicU64::new(0)), Instant::now());
    let mut writers = JoinSet::new();
    for client in clients.clone() {
        let (results, next, prefix) = (results.clone(), next.clone(), prefix.clone());
        writers.spawn(async move {
            loop {
                // Each write has a scheduled time, so that all clients together send `rate` writes per second.
                let due = Duration::from_secs(1) * u32::try_from(next.fetch_add(1, Relaxed)).unwrap_or(u32::MAX) / rate;
                if due >= CHECK_DURATION {
                    return;
                }
                tokio::time::sleep_until((began + due).into()).await;
                if began.elapsed() >= CHECK_DURATION {
                    return;
                }
                results.measure_put(&client, &prefix, 256, 1024).await;
            }
        });
    }
    let bar = progress_bar(CHECK_DURATION.as_secs());
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    loop {
        tokio::select! {
            _ = ticks.tick() => bar.set_position(began.elapsed().as_secs()),
            writer = writers.join_next() => if writer.is_none() { break },
            _ = tokio::signal::ctrl_c() => break,
        }
    }
    bar.finish_and_clear();
    writers.shutdown().await;
    let elapsed_seconds = began.elapsed().as_secs_f64();
    clean_up(&call, &flags.check, &clients[0], &prefix).await?;
    let latencies = results.latencies.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let (text, passed) = judge_results(&latencies, elapsed_seconds, f64::from(rate), &results.error_report());
    write(text.as_bytes())?;
    if passed { Ok(()) } else { Err(Exit { code: FAILED, ..Exit::default() }) }
}

/// Returns the report, and whether the cluster has passed the check.
fn judge_results(latencies: &[Duration], elapsed_seconds: f64, rate: f64, errors: &str) -> (String, bool) {
    let throughput = latencies.len() as f64 / elapsed_seconds;
    // Like etcdctl, print the integer part plus one.
    let shown_throughput = throughput as u64 + 1;
    let slowest = latencies.iter().max().copied().unwrap_or_default();
    let mean = latencies.iter().map(Duration::as_secs_f64).sum::<f64>() / latencies.len().max(1) as f64;
    let squares = latencies.iter().map(|latency| (latency.as_secs_f64() - mean).powi(2)).sum::<f64>();
    let deviation = (squares / latencies.len().max(1) as f64).sqrt();
    let throughput_ok = throughput / rate > THROUGHPUT_SHARE_MIN;
    let (latency_ok, deviation_ok) = (slowest <= LATENCY_MAX, deviation <= DEVIATION_SECONDS_MAX);
    let mut text = errors.to_owned();
    text += &match throughput_ok {
        true => format!("PASS: Throughput is {shown_throughput} writes/s\n"),
        false => format!("FAIL: Throughput too low: {shown_throughput} writes/s\n"),
    };
    text += &match latency_ok {
        true => format!("PASS: Slowest request took {:.6}s\n", slowest.as_secs_f64()),
        false => format!("Slowest request took too long: {:.6}s\n", slowest.as_secs_f64()),
    };
    text += &match deviation_ok {
        true => format!("PASS: Stddev is {deviation:.6}s\n"),
        false => format!("Stddev too high: {deviation:.6}s\n"),
    };
    let passed = errors.is_empty() && throughput_ok && latency_ok && deviation_ok;
    text += if passed { "PASS\n" } else { "FAIL\n" };
    (text, passed)
}

/// Returns the resident memory of the first endpoint's process, in bytes.
async fn resident_memory(call: &Call) -> Option<f64> {
    let metrics = request(call.timeout(), &call.target().await.ok()?, None, (Method::GET, "/metrics"), String::new())
        .await
        .ok()?;
    let text = std::str::from_utf8(&metrics).ok()?;
    text.lines().find_map(|line| line.strip_prefix("process_resident_memory_bytes ")?.parse().ok())
}

async fn datascale(call: Call, flags: DatascaleFlags) -> Result<(), Exit> {
    let (pairs, client_count) =
        [(10_000, 50), (100_000, 200), (1_000_000, 500), (3_000_000, 1000)][requested_load(&flags.check)?];
    let prefix = flags.prefix;
    let clients = clients(&call, client_count).await?;
    if has_keys(&clients[0], &prefix).await? {
        let text = format!("prefix {prefix:?} has keys. Delete with etcdctl del --prefix {prefix} first");
        return Err(Exit::new(BAD_INPUT, text));
    }
    let failed = |text: &str| {
        write(format!("{text}\n").as_bytes())?;
        Err(Exit { code: FAILED, ..Exit::default() })
    };
    let Some(memory_before) = resident_memory(&call).await else {
        return failed("FAIL: Could not read process_resident_memory_bytes before the put operations.");
    };
    write(
        format!(
            "Start data scale check for work load [{pairs} key-value pairs, 1024 bytes per key-value, {client_count} concurrent clients].\n"
        )
        .as_bytes(),
    )?;
    let (results, next, bar) = (Arc::new(Results::default()), Arc::new(AtomicU64::new(0)), progress_bar(pairs));
    let mut writers = JoinSet::new();
    for client in clients.clone() {
        let (results, next, prefix, bar) = (results.clone(), next.clone(), prefix.clone(), bar.clone());
        writers.spawn(async move {
            while next.fetch_add(1, Relaxed) < pairs {
                results.measure_put(&client, &prefix, 512, 512).await;
                bar.inc(1);
            }
        });
    }
    while writers.join_next().await.is_some() {}
    bar.finish_and_clear();
    let memory_after = resident_memory(&call).await;
    clean_up(&call, &flags.check, &clients[0], &prefix).await?;
    let Some(memory_after) = memory_after else {
        return failed("FAIL: Could not read process_resident_memory_bytes after the put operations.");
    };
    match results.error_report() {
        errors if errors.is_empty() => {
            let used = (memory_after - memory_before) / f64::from(1 << 20);
            write(format!("PASS: Approximate system memory used : {used:.2} MB.\n").as_bytes())
        }
        errors => failed(errors.trim_end()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_cluster_fails_the_check() {
        let fast = vec![Duration::from_millis(2); 9000];
        let (text, passed) = judge_results(&fast, 60.0, 150.0, "");
        assert!(
            passed && text.starts_with("PASS: Throughput is 151 writes/s\n") && text.ends_with("\nPASS\n"),
            "{text}"
        );
        let (text, passed) = judge_results(&fast[..3000], 60.0, 150.0, "");
        assert!(!passed && text.starts_with("FAIL: Throughput too low: 51 writes/s\n"), "{text}");
        let mut one_slow = fast.clone();
        one_slow.push(Duration::from_secs(1));
        assert!(!judge_results(&one_slow, 60.0, 150.0, "").1);
    }
}
