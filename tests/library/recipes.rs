//! Tests typical uses of the client library, with actd and with a real etcd: the example programs, barriers, locks, and
//! the isolation levels of transactions. One test also kills leaders.

#[path = "../../src/client/examples/bank_transfer.rs"]
mod bank_transfer;
#[path = "../../src/client/examples/config_center.rs"]
mod config_center;
#[allow(dead_code, reason = "its `main` connects to a fixed port")]
#[path = "../../src/client/examples/first_steps.rs"]
mod first_steps;
#[path = "../../src/client/examples/leader_election.rs"]
mod leader_election;
#[path = "../../src/client/examples/lock.rs"]
mod lock;
#[path = "../../src/client/examples/notification.rs"]
mod notification;
#[path = "../../src/client/examples/service_discovery.rs"]
mod service_discovery;
#[path = "../../src/client/examples/work_queue.rs"]
mod work_queue;

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc, Mutex as StdMutex,
        atomic::{AtomicI64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use actd_client::{
    Client, DoubleBarrier, Error, Isolation, Mutex, RwLock, Session,
    pb::{
        etcdserverpb::{Compare, DeleteRangeRequest, LeaseRevokeRequest, PutRequest, RangeRequest, TxnRequest},
        v3lockpb::LockRequest,
    },
};
use common::{Server, start_cluster};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{task::JoinSet, time::timeout};

use crate::support::with_actd_and_etcd;

with_actd_and_etcd!(example_programs_run);
with_actd_and_etcd!(isolation_levels_allow_only_their_anomalies);
with_actd_and_etcd!(readers_share_a_lock_and_nobody_overtakes);
with_actd_and_etcd!(barrier_participants_start_and_finish_together);
with_actd_and_etcd!(a_paused_lock_holder_is_replaced_and_has_an_older_token);

const TTL: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(60);

fn client_of(servers: &[Server]) -> Client {
    Client::new(servers.iter().map(Server::endpoint)).expect("the endpoints are valid")
}

async fn expect_in_time<T>(what: &str, future: impl Future<Output = Result<T, Error>>) -> T {
    // In builds without optimisation, the future of an example is larger than the stack of a test.
    let result = timeout(TIMEOUT, Box::pin(future)).await.unwrap_or_else(|_| panic!("timed out: {what}"));
    result.unwrap_or_else(|status| panic!("{what}: {status}"))
}

async fn put(client: &Client, key: &str, value: &str) {
    expect_in_time("a write", client.put(key, value)).await;
}

async fn get(client: &Client, key: &str) -> String {
    let found = expect_in_time("a read", client.get(key)).await;
    found.unwrap_or_default().as_str().expect("a text").to_owned()
}

async fn example_programs_run(program: &Path) {
    let server = Server::start(program, &[]);
    let client = client_of(std::slice::from_ref(&server));
    expect_in_time("bank_transfer", bank_transfer::run(client.clone())).await;
    expect_in_time("config_center", config_center::run(client.clone())).await;
    expect_in_time("first_steps", first_steps::run(client.clone())).await;
    expect_in_time("leader_election", leader_election::run(client.clone())).await;
    expect_in_time("lock", lock::run(client.clone())).await;
    expect_in_time("notification", notification::run(client.clone())).await;
    expect_in_time("service_discovery", service_discovery::run(client.clone())).await;
    expect_in_time("work_queue", work_queue::run(client.clone())).await;
}

async fn isolation_levels_allow_only_their_anomalies(program: &Path) {
    use Isolation::{ReadCommitted, RepeatableReads, Serializable, SerializableSnapshot};
    let server = Server::start(program, &[]);
    let client = client_of(std::slice::from_ref(&server));
    for isolation in [ReadCommitted, RepeatableReads, Serializable, SerializableSnapshot] {
        // Two transactions read a counter before either of them commits its write.
        put(&client, "counter", "0").await;
        let [mut first, mut second] = [client.transaction(isolation), client.transaction(isolation)];
        for txn in [&mut first, &mut second] {
            assert_eq!(expect_in_time("a read", txn.get("counter")).await.expect("a value"), "0");
            txn.put("counter", "1");
            assert_eq!(
                expect_in_time("a read", txn.get("counter")).await.expect("a value"),
                "1",
                "a transaction must read its own write"
            );
        }
        assert!(expect_in_time("the first commit", first.commit()).await);
        let loses_update = expect_in_time("the second commit", second.commit()).await;
        assert_eq!(loses_update, isolation == ReadCommitted, "{isolation:?}");
        if !loses_update {
            // The second transaction can now try again. It reads the value that the first one has written.
            assert_eq!(expect_in_time("a read", second.get("counter")).await.expect("a value"), "1");
        }

        // Both keys change after the transaction has read the first one and before it reads the second one.
        put(&client, "a", "old").await;
        put(&client, "b", "old").await;
        let mut reader = client.transaction(isolation);
        assert_eq!(expect_in_time("a read", reader.get("a")).await.expect("a value"), "old");
        let mut writer = client.transaction(ReadCommitted);
        writer.put("a", "new");
        writer.put("b", "new");
        assert!(expect_in_time("a commit", writer.commit()).await);
        let seen = expect_in_time("a read", reader.get("b")).await.expect("a value");
        assert_eq!(seen == "new", isolation < Serializable, "{isolation:?} sees {seen:?}");
        assert_eq!(expect_in_time("a read", reader.get("a")).await.expect("a value"), "old", "the same as before");
        reader.put("c", "x");
        assert_eq!(expect_in_time("a commit", reader.commit()).await, isolation == ReadCommitted, "{isolation:?}");

        // Another client changes a key that the transaction writes but has not read.
        let mut txn = client.transaction(isolation);
        expect_in_time("a read", txn.get("a")).await;
        put(&client, "b", "other").await;
        txn.put("b", "own");
        assert_eq!(expect_in_time("a commit", txn.commit()).await, isolation < SerializableSnapshot, "{isolation:?}");
        assert_eq!(get(&client, "b").await == "own", isolation < SerializableSnapshot, "{isolation:?}");
    }
}

async fn readers_share_a_lock_and_nobody_overtakes(program: &Path) {
    let server = Server::start(program, &[]);
    let client = client_of(std::slice::from_ref(&server));
    let mut sessions = Vec::new();
    for _ in 0..4 {
        sessions.push(expect_in_time("a session", Session::new(&client, TTL)).await);
    }
    let mut locks: Vec<RwLock> = sessions.iter().map(|session| RwLock::new(session, "rw")).collect();
    let [first, second, writer, late] = &mut locks[..] else { unreachable!("there are four") };
    let (a, b) =
        (expect_in_time("the first reader", first.read()).await, expect_in_time("the second", second.read()).await);
    assert!(a < b, "fencing tokens grow");
    let short_timeout = Duration::from_millis(300);
    {
        let mut writing = std::pin::pin!(writer.write());
        // Each session that holds the lock or waits for it has a key. The next reader must come after the writer.
        let arrival_of_writer = async {
            while expect_in_time("a read", client.list(RangeRequest::prefix("rw/"))).await.len() < 3 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            _ = &mut writing => panic!("the writer must wait for readers"),
            () = arrival_of_writer => {}
        }
        let mut reading = std::pin::pin!(late.read());
        assert!(timeout(short_timeout, &mut reading).await.is_err(), "a reader must not overtake the writer");
        expect_in_time("unlock", first.unlock()).await;
        expect_in_time("unlock", second.unlock()).await;
        expect_in_time("the writer", writing).await;
        assert!(timeout(short_timeout, &mut reading).await.is_err(), "a reader must wait for the writer");
        // Revoking the lease of the writer also releases its lock.
        expect_in_time("revoke", client.lease_revoke(LeaseRevokeRequest { id: sessions[2].lease() })).await;
        expect_in_time("the late reader", reading).await;
    }
    expect_in_time("unlock", late.unlock()).await;
}

async fn barrier_participants_start_and_finish_together(program: &Path) {
    let server = Server::start(program, &[]);
    let client = client_of(std::slice::from_ref(&server));
    let (barrier, inside) = (client.barrier("gate"), Arc::new(StdMutex::new(0)));
    expect_in_time("hold", barrier.hold()).await;
    assert!(barrier.hold().await.is_err(), "it is held already");
    let mut tasks = JoinSet::new();
    for _ in 0..3 {
        let (client, barrier, inside) = (client.clone(), barrier.clone(), inside.clone());
        tasks.spawn(async move {
            expect_in_time("the barrier", barrier.wait()).await;
            let session = expect_in_time("a session", Session::new(&client, TTL)).await;
            let all = DoubleBarrier::new(&session, "all", 3);
            for round in 1..=5 {
                *inside.lock().expect("no panic") += 1;
                expect_in_time("all arrive", all.enter()).await;
                assert!(*inside.lock().expect("no panic") >= 3 * round, "a participant entered before all had arrived");
                expect_in_time("all leave", all.leave()).await;
            }
        });
    }
    assert!(timeout(Duration::from_millis(300), tasks.join_next()).await.is_err());
    assert_eq!(*inside.lock().expect("no panic"), 0, "a participant has passed the barrier while it is held");
    expect_in_time("release", barrier.release()).await;
    while let Some(task) = tasks.join_next().await {
        task.expect("a participant");
    }
}

#[tokio::test]
async fn namespaces_hide_their_prefix() {
    let server = Server::start(&common::server_under_test(), &[]);
    let all = client_of(std::slice::from_ref(&server));
    let tenant = all.in_namespace("tenant/");
    put(&all, "outside", "x").await;
    assert!(expect_in_time("a cache of all keys", all.cache("")).await.get("outside").is_some());
    let mut cache = expect_in_time("a cache", tenant.cache("")).await;
    put(&tenant, "k", "v").await;
    assert_eq!((get(&all, "tenant/k").await, get(&tenant, "k").await), ("v".to_owned(), "v".to_owned()));
    assert!(timeout(TIMEOUT, cache.changed()).await.expect("an update"));
    assert_eq!(cache.read(|keys| keys.keys().cloned().collect::<Vec<_>>()), ["k"]);
    let session = expect_in_time("a session", Session::new(&tenant, TTL)).await;
    let mut mutex = Mutex::new(&session, "lock");
    expect_in_time("the lock", mutex.lock()).await;
    assert!(mutex.key().starts_with(b"lock/"));
    let locked = all.list(RangeRequest::prefix("tenant/lock/"));
    assert_eq!(expect_in_time("a read", locked).await.len(), 1);
    // The lock service of the server uses the same key, and the session already has the lock. So the call returns at
    // once.
    let request = LockRequest { name: "lock".into(), lease: session.lease() };
    assert_eq!(expect_in_time("the lock service", tenant.lock(request)).await.key, mutex.key());
}

/// Takes the same lock again and again until `end`, and returns how often it got the lock. Checks that each new holder
/// has a higher fencing token, and that a session has expired if another one got its lock.
async fn work_with_lock(client: Client, newest_token: Arc<AtomicI64>, end: Instant) -> u32 {
    let mut turns = 0;
    // The cluster may have had no leader for most of the time.
    while Instant::now() < end || turns == 0 {
        // The TTL is short, so that some sessions expire while there is no leader.
        let Ok(session) = Session::new(&client, Duration::from_secs(2)).await else { continue };
        let mut mutex = Mutex::new(&session, "shared");
        if mutex.lock().await.is_err() {
            continue;
        }
        let token = mutex.fencing_token();
        assert!(newest_token.swap(token, SeqCst) < token, "a newer session has had the lock already");
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_millis(5)).await;
            if newest_token.load(SeqCst) != token {
                let expired = timeout(Duration::from_secs(3), session.expired()).await;
                assert!(expired.is_ok(), "another session has got the lock although this one lives");
                break;
            }
        }
        turns += 1;
        let _ = session.close().await;
    }
    turns
}

async fn transfer_money(client: Client, account: usize, end: Instant) -> u32 {
    let (from, to) = (format!("account/{account}"), format!("account/{}", (account + 1) % 4));
    let mut transfers = 0;
    // The cluster may have had no leader for most of the time.
    while Instant::now() < end || transfers < 3 {
        let mut txn = client.transaction(Isolation::Serializable);
        let attempt = async {
            loop {
                let number = |value: Option<bytes::Bytes>| -> i64 {
                    String::from_utf8_lossy(&value.unwrap_or_default()).parse().expect("a number")
                };
                let (from_balance, to_balance) = (number(txn.get(&from).await?), number(txn.get(&to).await?));
                txn.put(&from, (from_balance - 1).to_string());
                txn.put(&to, (to_balance + 1).to_string());
                if txn.commit().await? {
                    return Ok::<(), Error>(());
                }
            }
        };
        // If a leader dies during a commit, the client does not know whether the transfer was executed. The sum of all
        // accounts must be the same in both cases.
        transfers += u32::from(attempt.await.is_ok());
    }
    transfers
}

async fn check_locks_while_leaders_die(program: &Path) {
    let mut servers = start_cluster(program, 3);
    let client = client_of(&servers).with_timeout(Some(Duration::from_secs(10)));
    for account in 0..4 {
        put(&client, &format!("account/{account}"), "100").await;
    }
    let newest_token = Arc::new(AtomicI64::new(0));
    let end = Instant::now() + Duration::from_secs(12);
    let (mut lockers, mut payers) = (JoinSet::new(), JoinSet::new());
    for account in 0..4 {
        lockers.spawn(work_with_lock(client.clone(), newest_token.clone(), end));
        payers.spawn(transfer_money(client.clone(), account, end));
    }
    while Instant::now() + Duration::from_secs(3) < end {
        let status = expect_in_time("a status", client.status(Default::default())).await;
        let leads = |server: &Server| server.metric("etcd_server_is_leader") == Some(1.0);
        let leader = servers.iter_mut().find(|server| leads(server));
        if let Some(leader) = leader.filter(|_| status.leader != 0) {
            leader.kill();
            tokio::time::sleep(Duration::from_secs(1)).await;
            leader.restart();
        }
    }
    let (mut turns, mut transfers) = (0, 0);
    while let Some(task) = timeout(TIMEOUT, lockers.join_next()).await.expect("a turn with the lock") {
        turns += task.expect("a task");
    }
    while let Some(task) = timeout(TIMEOUT, payers.join_next()).await.expect("some transfers") {
        transfers += task.expect("a task");
    }
    println!("{}: {turns} turns with the lock, {transfers} transfers", program.display());
    assert!(turns > 0 && transfers > 10);
    let mut sum = 0;
    for account in 0..4 {
        sum += get(&client, &format!("account/{account}")).await.parse::<i64>().expect("a number");
    }
    assert_eq!(sum, 400, "money was lost or made");
}

async fn a_paused_lock_holder_is_replaced_and_has_an_older_token(program: &Path) {
    let server = Server::start(program, &[]);
    let client = client_of(std::slice::from_ref(&server));
    let mut holder = Command::new(common::actdctl());
    holder.args(["--endpoints", &server.endpoint(), "lock", "paused", "--ttl=2"]).stdout(Stdio::piped());
    let mut holder = holder.spawn().expect("run the tool");
    let mut key = String::new();
    BufReader::new(holder.stdout.take().expect("the output")).read_line(&mut key).expect("the key of the lock");
    let old = expect_in_time("a read", client.get(key.trim())).await.expect("the key of the lock");
    let old_token = old.create_revision;
    kill_process(Pid::from_child(&holder), Signal::STOP).expect("pause the process");

    let session = expect_in_time("a session", Session::new(&client, TTL)).await;
    let mut mutex = Mutex::new(&session, "paused");
    expect_in_time("the lock of the paused process", mutex.lock()).await;
    assert!(mutex.fencing_token() > old_token);
    // When the paused process continues, it must notice that it has lost the lock.
    kill_process(Pid::from_child(&holder), Signal::CONT).expect("continue the process");
    let ended = tokio::task::spawn_blocking(move || holder.wait()).await.expect("no panic").expect("the process ends");
    assert!(!ended.success(), "it must notice that it has lost the lock");
}

#[tokio::test]
async fn transaction_builders_create_valid_requests() {
    let server = Server::start(&common::server_under_test(), &[]);
    let client = client_of(std::slice::from_ref(&server));
    let create = || {
        let put = PutRequest::new("k", "new").with_lease(0);
        TxnRequest::when([Compare::is_missing("k")]).then(put).or_else(RangeRequest::prefix("").with_limit(1))
    };
    assert!(expect_in_time("a transaction", client.txn(create())).await.succeeded);
    assert!(!expect_in_time("a transaction", client.txn(create())).await.succeeded);
    let swap = TxnRequest::when([Compare::value_is("k", "new")]).then(DeleteRangeRequest::from("k"));
    assert!(expect_in_time("a transaction", client.txn(swap)).await.succeeded);
    assert!(expect_in_time("a read", client.list(RangeRequest::prefix("").serializable())).await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root or other programs"]
async fn locks_and_transactions_are_safe_while_leaders_die() {
    for program in [common::server_under_test(), common::tool("etcd")] {
        check_locks_while_leaders_die(&program).await;
    }
}
