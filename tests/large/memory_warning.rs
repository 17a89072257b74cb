//! Tests the promise of `store::memory_need`: members that do not warn survive any deletion, lease expiry, snapshot and
//! restart. These tests need root, and optimised programs.
//!
//! With `MEMORY_FULL=1`, they cover two limits, short and long keys with and without a lease, and a backup.

use std::{env, fs, ops::Range, time::Duration};

use actd_client::pb::etcdserverpb::{
    AlarmRequest, AlarmType, LeaseKeepAliveRequest, PutRequest, RangeRequest, alarm_request::AlarmAction,
};
use common::{
    Client, MemoryLimit, Server,
    calls::{Op, delete_range, get_range, put, unconditional_txn},
    eventually, eventually_async,
};
use futures_util::future::join_all;
use tonic::Code;

use crate::support::{doctor, run_successfully};

const WARNING: &str = r#"actd_problem{problem="memory_short",severity="warning"}"#;
const NEED: &str = "actd_memory_need_bytes";
const MIB: f64 = (1 << 20) as f64;
/// Long enough for a lease to survive the restart of its leader.
const LEASE_TTL: i64 = 15;

#[derive(Clone, Copy, Debug)]
struct Case {
    limit_mib: u64,
    key_bytes: usize,
    /// All keys have the same lease, and it expires. Otherwise clients delete them.
    has_lease: bool,
    has_backup: bool,
    has_space_alarm: bool,
}

/// The fields are dropped in this order, because only an empty cgroup can be removed.
struct Members {
    servers: Vec<Server>,
    _limits: Vec<MemoryLimit>,
    peak_bytes: u64,
}

impl Members {
    fn start(count: usize, limit_mib: u64, flags: &[String]) -> Self {
        let mut servers = common::prepare_cluster_in(&env::temp_dir(), common::actd(), count);
        let mut limits = Vec::new();
        for server in &mut servers {
            server.add_flags(&["--max-txn-ops=1000", "--snapshot-count=100", "--snapshot-catchup-entries=50"]);
            server.add_flags(flags);
            limits.push(MemoryLimit::prepare(server, limit_mib));
        }
        common::start_all(&mut servers);
        Self { servers, _limits: limits, peak_bytes: 0 }
    }

    /// Waits until all members have applied all writes, and notes their peak memory.
    async fn expect_alive(&mut self, step: &str) {
        for server in &self.servers {
            let mut client = Client::connect(server).await;
            eventually_async(async || client.range(count_keys()).await).await;
            let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).expect(step);
            let bytes_of = |name| {
                let line = status.lines().find_map(|line| line.strip_prefix(name)).expect(step);
                line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
            };
            // The kernel can take back the pages of files, such as the program.
            self.peak_bytes = self.peak_bytes.max(bytes_of("VmHWM:") - bytes_of("RssFile:"));
        }
    }
}

fn count_keys() -> RangeRequest {
    RangeRequest { count_only: true, ..get_range("/keys/", "/keys0") }
}

/// Neighbouring keys come in groups of eight that differ only in their last byte. For very long keys, this is the worst
/// case: each needs a leaf of its own in the index, and the inner nodes repeat nearly all of it.
fn key(number: usize, bytes: usize) -> String {
    let start = format!("/keys/{:08}", number / 8);
    format!("{start:k<width$}{}", number % 8, width = bytes - 1)
}

async fn put_keys(client: &mut Client, numbers: Range<usize>, key_bytes: usize, lease: i64) {
    let puts = numbers.map(|n| PutRequest { lease, ..put(key(n, key_bytes), "v") });
    client.txn(unconditional_txn(Vec::from_iter(puts.map(Op::op)))).await.expect("the puts succeed");
}

/// Adds keys until the need of the member is `percent` of its limit. Returns their number.
async fn fill(server: &Server, percent: f64, key_bytes: usize, lease: i64) -> usize {
    let mut client = Client::connect(server).await;
    let limit = server.metric("actd_memory_limit_bytes").unwrap();
    let step = (200_000 / key_bytes).min(1_000);
    let mut count = 0;
    while server.metric(NEED).unwrap() < limit * percent / 100.0 {
        put_keys(&mut client, count..count + step, key_bytes, lease).await;
        count += step;
    }
    count
}

/// Writes a quarter of the limit from eight clients. This fills the buffers, and truncates the log.
async fn write_large_values(server: &Server, limit_mib: u64) {
    let client = Client::connect(server).await;
    let write = async |writer| {
        for _ in 0..limit_mib / 8 {
            client.clone().set(format!("large{writer}"), vec![7; 256 << 10]).await;
        }
    };
    join_all((0..8).map(write)).await;
}

async fn renew_for_ever(clients: Vec<Client>, id: i64) {
    for mut client in clients.into_iter().cycle() {
        // A member may be down. The next one renews the lease then.
        let renew = async {
            let renewals = client.lease.lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id })).await;
            renewals?.into_inner().message().await
        };
        let _ = tokio::time::timeout(Duration::from_secs(2), renew).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn delete_through_all(clients: &mut [Client]) {
    let delete_all = async |client: &mut Client| {
        // A member may refuse the deletion while it applies that of another member.
        if let Err(status) = client.delete(delete_range("/keys/", "/keys0")).await {
            assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
        }
    };
    join_all(clients.iter_mut().map(delete_all)).await;
}

async fn survive_just_below_the_warning(case: Case) {
    let backup_dir = tempfile::tempdir().unwrap();
    let backup_flag = case.has_backup.then(|| format!("--backup-url=file://{}", backup_dir.path().display()));
    let mut members = Members::start(3, case.limit_mib, backup_flag.as_slice());
    let mut clients = join_all(members.servers.iter().map(Client::connect)).await;
    let lease = if case.has_lease { clients[0].grant(LEASE_TTL).await } else { 0 };
    let renewals = case.has_lease.then(|| tokio::spawn(renew_for_ever(clients.clone(), lease)));
    let key_count = fill(&members.servers[0], 89.0, case.key_bytes, lease).await;
    let need = members.servers[0].metric(NEED).unwrap();

    // The member loads its old data, and then gets a snapshot beside it.
    members.servers[2].terminate();
    write_large_values(&members.servers[0], case.limit_mib).await;
    members.servers[2].restart();
    members.expect_alive("a snapshot").await;
    assert!(members.servers[2].log().contains("receiving a database snapshot"));
    assert!(members.servers.iter().all(|server| server.metric(WARNING) != Some(1.0)));
    assert_eq!(clients[0].range(count_keys()).await.unwrap().count, key_count as i64);

    let mut clients = join_all(members.servers.iter().map(Client::connect)).await;
    write_large_values(&members.servers[1], case.limit_mib).await;
    if case.has_space_alarm {
        let member_id = clients[0].range(count_keys()).await.unwrap().header.unwrap().member_id;
        let alarm = AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: AlarmType::Nospace.into() };
        clients[0].maintenance.alarm(alarm).await.unwrap();
    }
    match renewals {
        Some(renewals) => renewals.abort(),
        None => delete_through_all(&mut clients).await,
    }
    eventually_async(async || clients[0].range(count_keys()).await.is_ok_and(|found| found.count == 0)).await;
    members.expect_alive("the deletion").await;

    // The start may have to apply the deletion again.
    if case.has_space_alarm {
        run_successfully(&members.servers[0], "alarm disarm");
    }
    members.servers.iter_mut().for_each(Server::kill);
    common::start_all(&mut members.servers);
    members.expect_alive("a restart").await;
    let (need_mib, peak_mib) = (need / MIB, members.peak_bytes as f64 / MIB);
    println!("{case:?}: {key_count} keys, a need of {need_mib:.0} MiB, and a peak of {peak_mib:.0} MiB");
}

async fn survive_all(has_lease: bool) {
    let is_full = env::var_os("MEMORY_FULL").is_some();
    let limits: &[u64] = if is_full { &[128, 512] } else { &[128] };
    // The length of the keys, and whether there is a backup.
    let all_shapes = [(30, false), (8_000, false), (30, true), (2_000, true)];
    let shapes = if is_full { &all_shapes[..] } else { &all_shapes[..1] };
    for &limit_mib in limits {
        for &(key_bytes, has_backup) in shapes {
            let has_space_alarm = !has_backup;
            survive_just_below_the_warning(Case { limit_mib, key_bytes, has_lease, has_backup, has_space_alarm }).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root or other programs"]
async fn members_without_a_warning_survive_the_deletion_of_all_keys() {
    survive_all(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root or other programs"]
async fn members_without_a_warning_survive_the_expiry_of_all_keys() {
    survive_all(true).await;
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn the_warning_refuses_no_put_and_its_advice_works() {
    let members = Members::start(1, 128, &[]);
    let server = &members.servers[0];
    let mut client = Client::connect(server).await;
    assert!(doctor(server, "").contains("No problems found"));

    let key_count = fill(server, 75.0, 30, 0).await;
    // Old revisions fill the rest.
    while server.metric(NEED).unwrap() < 0.91 * 128.0 * MIB {
        put_keys(&mut client, 0..1_000, 30, 0).await;
    }
    eventually("the member warns", || server.metric(WARNING) == Some(1.0));
    let report = doctor(server, "");
    let words = Vec::from_iter(report.split_whitespace()).join(" ");
    assert!(words.contains("a limit of 192 MiB would suffice; a compaction would reduce this"), "{report}");
    put_keys(&mut client, key_count..key_count + 1, 30, 0).await;
    assert!(!run_successfully(server, "alarm list").contains("NOSPACE"));

    run_successfully(server, "compaction now");
    eventually("the warning ends", || server.metric(WARNING) != Some(1.0));
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn a_start_with_leased_keys_needs_no_more_memory_than_the_running_member() {
    let mut members = Members::start(1, 512, &[]);
    let lease = Client::connect(&members.servers[0]).await.grant(600).await;
    fill(&members.servers[0], 80.0, 30, lease).await;
    members.expect_alive("the puts").await;
    let running_peak = std::mem::take(&mut members.peak_bytes);
    members.servers[0].terminate();
    members.servers[0].restart();
    members.expect_alive("a restart").await;
    assert!(members.peak_bytes <= running_peak, "{} and {running_peak} bytes", members.peak_bytes);
    assert!(members.servers[0].metric(r#"actd_memory_bytes{part="leases"}"#) > Some(10.0 * MIB));
}
