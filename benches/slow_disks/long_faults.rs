//! Faults that a member cannot hide, as a client with all endpoints sees them. Each row has a cluster of its own.

use std::{collections::BTreeSet, time::Duration};

use actd_client::{Client, Session, pb::etcdserverpb::WatchCreateRequest};
use common::{Server, http_get};
use tokio::{
    task::JoinSet,
    time::{Instant, interval, sleep, timeout_at},
};

use crate::{
    HANG, Sick,
    experiment::Experiment,
    harness::{Column::Number, Column::Text, DiskFault, MIB, Options, Table, find_leader},
};

const PUT_INTERVAL: Duration = Duration::from_millis(20);
/// Disks that stall together return this far apart.
const RETURN_INTERVAL: Duration = Duration::from_millis(300);
/// The load goes on for this time after the repair.
const TIME_AFTER: Duration = Duration::from_secs(5);
/// All members should be healthy within this time after the repair.
const RECOVERY_TIME: Duration = Duration::from_secs(30);
const SESSION_TTL: Duration = Duration::from_secs(20);

struct Row {
    name: &'static str,
    fault: DiskFault,
    sick: Sick,
    seconds: f64,
    value_bytes: usize,
}

const ROWS: [Row; 6] = [
    Row {
        name: "long: follower full",
        fault: DiskFault::Full,
        sick: Sick::Follower,
        seconds: 30.0,
        value_bytes: 40_000,
    },
    Row { name: "long: beyond the limit", fault: HANG, sick: Sick::Follower, seconds: 40.0, value_bytes: 100_000 },
    Row { name: "long: all hang for 3 s", fault: HANG, sick: Sick::All, seconds: 3.0, value_bytes: 256 },
    Row { name: "long: all hang for 6 s", fault: HANG, sick: Sick::All, seconds: 6.0, value_bytes: 256 },
    Row { name: "long: all hang for 14 s", fault: HANG, sick: Sick::All, seconds: 14.0, value_bytes: 256 },
    Row { name: "long: leader for 180 s", fault: HANG, sick: Sick::Leader, seconds: 180.0, value_bytes: 256 },
];

pub async fn run(options: &Options, servers: &[String], is_selected: impl Fn(&str) -> bool) {
    let mut table = None;
    for row in ROWS.iter().filter(|row| is_selected(row.name)) {
        for server in servers {
            match measure(options, row, server).await {
                Ok(cells) => table.get_or_insert_with(begin_table).add(&cells),
                Err(reason) => println!("skipped: {reason}"),
            }
        }
    }
}

fn begin_table() -> Table<'static> {
    Table::begin(&[
        Text("row", 24),
        Text("server", 6),
        Number("failed puts", 11),
        Number("over s", 6),
        Number("missed events", 13),
        Text("session", 7),
        Number("elections", 9),
        Number("leader sends MiB/s", 18),
        Text("healthy again", 13),
    ])
}

async fn measure(options: &Options, row: &Row, server: &str) -> Result<[String; 9], String> {
    let experiment = Experiment::start(options, server, options.number("--members", 3, 3)).await?;
    let cluster = &experiment.cluster;
    if row.fault == DiskFault::Full && !cluster.has_own_disks() {
        return Err(format!("{} needs root", row.name));
    }
    let members = &cluster.members;
    let leader = find_leader(members, None).await;
    let (sick, _) = experiment.choose(row.sick, leader.position);
    let duration = options.duration(row.seconds);
    let client = Client::new(members.iter().map(Server::endpoint)).expect("the endpoints are valid");
    let session = Session::new(&client, SESSION_TTL).await.expect("a lease");
    let end = Instant::now() + duration + options.wait_time(TIME_AFTER);
    let mut watchers = JoinSet::new();
    for _ in members {
        let mut watch = client.watch(WatchCreateRequest::from("long")).await.expect("a watch");
        watchers.spawn(async move {
            let mut revisions = BTreeSet::new();
            while let Ok(Ok(Some(event))) = timeout_at(end + Duration::from_secs(2), watch.try_next()).await {
                revisions.insert(event.revision);
            }
            revisions
        });
    }
    let puts = tokio::spawn(put_until(client.clone(), row.value_bytes, end));

    let sent_before = sent_bytes(&members[leader.position]);
    sick.iter().for_each(|member| cluster.begin_fault(*member, row.fault));
    sleep(duration).await;
    for member in &sick {
        cluster.end_fault(*member, row.fault);
        sleep(RETURN_INTERVAL).await;
    }
    let sent = sent_bytes(&members[leader.position]) - sent_before;
    let repaired = Instant::now();

    let puts = puts.await.expect("the load does not panic");
    let failures = BTreeSet::from_iter(puts.iter().filter_map(|put| put.err()));
    let failing_time = failures.last().zip(failures.first()).map_or(Duration::ZERO, |(last, first)| *last - *first);
    let acknowledged = BTreeSet::from_iter(puts.into_iter().flatten());
    let missed: usize = watchers.join_all().await.iter().map(|seen| acknowledged.difference(seen).count()).sum();
    let term = find_leader(members, (row.fault == DiskFault::Full).then_some(sick[0])).await.term;
    let is_healthy = || members.iter().all(|member| http_get(member.client_port, "/health").is_some());
    while !is_healthy() && repaired.elapsed() < options.wait_time(RECOVERY_TIME) {
        sleep(RETURN_INTERVAL).await;
    }
    Ok([
        row.name.to_owned(),
        server.to_owned(),
        failures.len().to_string(),
        format!("{:.1}", failing_time.as_secs_f64()),
        missed.to_string(),
        if session.close().await.is_ok() { "lives" } else { "lost" }.to_owned(),
        (term - leader.term).to_string(),
        format!("{:.1}", sent / MIB / duration.as_secs_f64()),
        if is_healthy() { "yes" } else { "no" }.to_owned(),
    ])
}

/// Returns the revision of each put, or when it began if it has failed. A get follows each, because read rounds cause
/// traffic, too.
async fn put_until(client: Client, value_bytes: usize, end: Instant) -> Vec<Result<i64, Instant>> {
    let mut puts = JoinSet::new();
    let mut schedule = interval(PUT_INTERVAL);
    while schedule.tick().await < end {
        let client = client.with_timeout(Some(crate::load::REQUEST_TIMEOUT));
        puts.spawn(async move {
            let began = Instant::now();
            let result = client.put("long", vec![0; value_bytes]).await;
            let _ = client.get("missing").await;
            result.map_err(|_| began)
        });
    }
    puts.join_all().await
}

/// Returns what a member has sent to all others.
fn sent_bytes(member: &Server) -> f64 {
    let metrics = http_get(member.client_port, "/metrics").unwrap_or_default();
    let lines = metrics.lines().filter(|line| line.starts_with("etcd_network_peer_sent_bytes_total"));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}
