//! The command `check`: checks the speed of a cluster, and measures how much memory its data takes.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    time::{Duration, Instant},
};

use actd_cli::{
    Command, Exit, Task,
    exit::{BAD_INPUT, FAILED, UNSUPPORTED_VALUE, error_text, write},
    http::get,
};
use actd_client::{
    Client,
    pb::etcdserverpb::{CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest},
    prefix_end,
};
use clap::Args;
use futures_util::future::join_all;

use crate::{
    bench::{interrupted, random},
    connect::Call,
    terminal::progress_bar,
};

pub(crate) static CHECK: Command =
    Command::new("check", "Checks a cluster's performance and memory usage").group(&[&DATASCALE, &PERF]);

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
    latencies: RefCell<Vec<Duration>>,
    errors: RefCell<BTreeMap<String, u64>>,
}

impl Results {
    /// Writes a random key with this prefix, and records the latency or the error.
    async fn measure_put(&self, client: &Client, prefix: &str, key_bytes: usize, value_bytes: usize) {
        let mut key = vec![0; prefix.len() + key_bytes];
        key[..prefix.len()].copy_from_slice(prefix.as_bytes());
        key[prefix.len()..][..8].copy_from_slice(&random().to_be_bytes());
        let began = Instant::now();
        let put = PutRequest { key: key.into(), value: vec![0; value_bytes].into(), ..Default::default() };
        match client.put_with(put).await {
            Ok(_) => self.latencies.borrow_mut().push(began.elapsed()),
            Err(status) => *self.errors.borrow_mut().entry(error_text(&status)).or_default() += 1,
        }
    }

    /// Formats the errors for the report. Returns an empty string if there are none.
    fn error_report(&self) -> String {
        let errors = self.errors.borrow();
        if errors.is_empty() {
            return String::new();
        }
        let lines = errors.iter().map(|(text, count)| format!("FAIL: ERROR({text}) -> {count}\n"));
        "FAIL: too many errors\n".to_owned() + &lines.collect::<String>()
    }
}

async fn has_keys(client: &Client, prefix: &str) -> Result<bool, Exit> {
    Ok(!client.range(RangeRequest::prefix(prefix).with_limit(1)).await?.kvs.is_empty())
}

/// Deletes the keys of a check. Then compacts and defragments, if the flags request this.
async fn clean_up(call: &Call, flags: &CheckFlags, client: &Client, prefix: &str) -> Result<(), Exit> {
    let (key, range_end) = (prefix.as_bytes().to_vec(), prefix_end(prefix.as_bytes()));
    let delete = DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
    let deleted = client.with_timeout(Some(CLEAN_UP_TIMEOUT)).delete_range(delete).await?;
    let revision = deleted.header.map_or(0, |header| header.revision);
    if flags.auto_compact {
        write(format!("Compacting with revision {revision}\n"))?;
        client.compact(CompactionRequest { revision, physical: true }).await?;
        write(format!("Compacted with revision {revision}\n"))?;
    }
    if flags.auto_defrag {
        for (endpoint, client) in call.clients(false).await? {
            write(format!("Defragmenting {endpoint:?}\n"))?;
            client.with_timeout(None).defragment(DefragmentRequest {}).await?;
            write(format!("Defragmented {endpoint:?}\n"))?;
        }
    }
    Ok(())
}

const BAR: &str = "{bar:60} {percent}%";

async fn perf(call: Call, flags: PerfFlags) -> Result<(), Exit> {
    let (rate, client_count) = [(150, 50), (1000, 200), (8000, 500), (15000, 1000)][requested_load(&flags.check)?];
    let prefix = flags.prefix;
    let clients = call.connections(client_count, Some(CHECK_DURATION)).await?;
    if has_keys(&clients[0], &prefix).await? {
        let text = format!("prefix {prefix:?} has keys. Delete with 'etcdctl del --prefix {prefix}' first");
        return Err(Exit::new(BAD_INPUT, text));
    }
    let (results, sent, began) = (Results::default(), Cell::new(0), Instant::now());
    let bar = progress_bar(CHECK_DURATION.as_secs(), BAR);
    let run_writer = async |client| loop {
        // Each write has a scheduled time, so that all clients together send `rate` writes per second.
        let due = Duration::from_secs(1) * sent.replace(sent.get() + 1) / rate;
        tokio::time::sleep_until((began + due.min(CHECK_DURATION)).into()).await;
        // A slow cluster does not get more time for the remaining puts.
        if began.elapsed() >= CHECK_DURATION {
            return;
        }
        results.measure_put(client, &prefix, 256, 1024).await;
        bar.set_position(began.elapsed().as_secs());
    };
    tokio::select! {
        _ = join_all(clients.iter().map(run_writer)) => {}
        () = interrupted() => {}
    }
    bar.finish_and_clear();
    let elapsed_seconds = began.elapsed().as_secs_f64();
    clean_up(&call, &flags.check, &clients[0], &prefix).await?;
    let latencies = results.latencies.take();
    let (text, passed) = judge_results(&latencies, elapsed_seconds, f64::from(rate), &results.error_report());
    write(text)?;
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
    text += &if throughput_ok {
        format!("PASS: Throughput is {shown_throughput} writes/s\n")
    } else {
        format!("FAIL: Throughput too low: {shown_throughput} writes/s\n")
    };
    text += &if latency_ok {
        format!("PASS: Slowest request took {:.6}s\n", slowest.as_secs_f64())
    } else {
        format!("Slowest request took too long: {:.6}s\n", slowest.as_secs_f64())
    };
    text += &if deviation_ok {
        format!("PASS: Stddev is {deviation:.6}s\n")
    } else {
        format!("Stddev too high: {deviation:.6}s\n")
    };
    let passed = errors.is_empty() && throughput_ok && latency_ok && deviation_ok;
    text += if passed { "PASS\n" } else { "FAIL\n" };
    (text, passed)
}

/// Returns the resident memory of the first endpoint's process, in bytes.
async fn resident_memory(call: &Call) -> Option<f64> {
    let metrics = get(call.timeout(), &call.target().await.ok()?, None, "/metrics").await.ok()?;
    let text = std::str::from_utf8(&metrics).ok()?;
    text.lines().find_map(|line| line.strip_prefix("process_resident_memory_bytes ")?.parse().ok())
}

async fn datascale(call: Call, flags: DatascaleFlags) -> Result<(), Exit> {
    let (pairs, client_count) =
        [(10_000, 50), (100_000, 200), (1_000_000, 500), (3_000_000, 1000)][requested_load(&flags.check)?];
    let prefix = flags.prefix;
    let clients = call.connections(client_count, Some(CHECK_DURATION)).await?;
    if has_keys(&clients[0], &prefix).await? {
        let text = format!("prefix {prefix:?} has keys. Delete with etcdctl del --prefix {prefix} first");
        return Err(Exit::new(BAD_INPUT, text));
    }
    let failed = |text: &str| {
        write(format!("{text}\n"))?;
        Err(Exit { code: FAILED, ..Exit::default() })
    };
    let Some(memory_before) = resident_memory(&call).await else {
        return failed("FAIL: Could not read process_resident_memory_bytes before the put operations.");
    };
    write(format!(
        "Start data scale check for work load [{pairs} key-value pairs, 1024 bytes per key-value, {client_count} concurrent clients].\n"
    ))?;
    let (results, sent, bar) = (Results::default(), Cell::new(0), progress_bar(pairs, BAR));
    let run_writer = async |client| {
        while sent.replace(sent.get() + 1) < pairs {
            results.measure_put(client, &prefix, 512, 512).await;
            bar.inc(1);
        }
    };
    join_all(clients.iter().map(run_writer)).await;
    bar.finish_and_clear();
    let memory_after = resident_memory(&call).await;
    clean_up(&call, &flags.check, &clients[0], &prefix).await?;
    let Some(memory_after) = memory_after else {
        return failed("FAIL: Could not read process_resident_memory_bytes after the put operations.");
    };
    match results.error_report() {
        errors if errors.is_empty() => {
            let used = (memory_after - memory_before) / f64::from(1 << 20);
            write(format!("PASS: Approximate system memory used : {used:.2} MB.\n"))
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
