//! Many clients with deadlines that repeat a transaction with a long list, more often than the applier can execute it.
//!
//! `OVERLOAD_SECONDS` prolongs the comparison with etcd, which prints its results.

use std::{
    net::Ipv4Addr,
    path::Path,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    RangeRequest,
    range_request::{SortOrder, SortTarget},
};
use common::{
    Client, Server,
    calls::{Op, block_on, get, get_range, put, unconditional_txn},
    eventually,
};
use futures_util::future::join_all;

use crate::{
    attacks::scene::wait_until_alone,
    support::{OTHER_ADDRESS, STARTED_TRANSACTIONS, budgets, run_successfully},
};

const KEYS: usize = 30_000;
const CLIENTS: usize = 200;
const DEADLINE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct Results {
    successful_transactions: usize,
    quiet_failures: usize,
    longest_quiet_request: Duration,
}

fn start_with_keys(program: &Path, members: usize) -> Vec<Server> {
    let servers = common::start_cluster(program, members);
    block_on(async {
        let mut client = Client::connect(&servers[0]).await;
        for first in (0..KEYS).step_by(100) {
            let puts = (first..first + 100).map(|n| put(format!("k{n}"), format!("{:0100}", n * 7_919 % KEYS)).op());
            client.txn(unconditional_txn(Vec::from_iter(puts))).await.expect("the keys are stored");
        }
    });
    servers
}

async fn succeeds<Q, R>(message: Q, call: impl AsyncFnOnce(tonic::Request<Q>) -> tonic::Result<R>) -> bool {
    let mut request = tonic::Request::new(message);
    request.set_timeout(DEADLINE);
    call(request).await.is_ok()
}

/// Runs the greedy clients, and a quiet one at another address, until `has_ended` returns true.
async fn overload(server: &Server, has_ended: impl Fn() -> bool) -> Results {
    let (sort_order, sort_target) = (SortOrder::Ascend as i32, SortTarget::Value as i32);
    let list = RangeRequest { limit: 1, sort_order, sort_target, ..get_range("k", "l") };
    let txn = unconditional_txn([list.op(), put("greedy", "").op()]);
    let greedy = async || {
        let (mut client, mut successes) = (Client::connect_from(server, OTHER_ADDRESS).await, 0);
        while !has_ended() {
            if succeeds(txn.clone(), async |request| client.kv.txn(request).await).await {
                successes += usize::from(!has_ended())
            } else {
                tokio::time::sleep(Duration::from_millis(100)).await
            }
        }
        successes
    };
    let quiet = async {
        let mut client = Client::connect_from(server, Ipv4Addr::new(127, 0, 0, 3)).await;
        let mut results = Results::default();
        for is_write in [true, false].into_iter().cycle().take_while(|_| !has_ended()) {
            let began = Instant::now();
            let has_succeeded = if is_write {
                succeeds(put("quiet", ""), async |request| client.kv.put(request).await).await
            } else {
                succeeds(get("quiet"), async |request| client.kv.range(request).await).await
            };
            results.quiet_failures += usize::from(!has_succeeded);
            results.longest_quiet_request = results.longest_quiet_request.max(began.elapsed());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        results
    };
    let (successes, results) = tokio::join!(join_all((0..CLIENTS).map(|_| greedy())), quiet);
    Results { successful_transactions: successes.iter().sum(), ..results }
}

#[test]
#[ignore = "needs an idle machine"]
fn transactions_go_on_and_a_quiet_client_has_no_failure() {
    let _alone = wait_until_alone();
    let seconds = std::env::var("OVERLOAD_SECONDS").map_or(7, |text| text.parse().expect("a number"));
    let [actd, etcd] = [common::server_under_test(), common::tool("etcd")].map(|program| {
        let servers = start_with_keys(&program, 1);
        let end = Instant::now() + Duration::from_secs(seconds);
        block_on(overload(&servers[0], || Instant::now() >= end))
    });
    println!("actd: {actd:?}\netcd: {etcd:?}");
    assert!(actd.quiet_failures == 0 && actd.successful_transactions > 0, "{actd:?}");
}

#[test]
#[ignore = "needs an idle machine"]
fn a_limit_reaches_the_overloaded_member() {
    let _alone = wait_until_alone();
    let servers = start_with_keys(&common::server_under_test(), 3);
    let before = servers[0].metric(STARTED_TRANSACTIONS).expect("the metric exists");
    let operator = || {
        eventually("the overload begins", || servers[0].metric(STARTED_TRANSACTIONS) >= Some(before + CLIENTS as f64));
        // Through the overloaded member, and through another one. The later value must replace the earlier one.
        for (server, rate) in [(&servers[0], 1_000), (&servers[1], 10)] {
            let began = Instant::now();
            run_successfully(server, &format!("limit owner {OTHER_ADDRESS} requests_per_second={rate}"));
            let budget = || budgets(&servers[0], "owner")[OTHER_ADDRESS.to_string()].clone();
            let expected = rate.to_string();
            eventually("the limit is in force", || budget()["requests_per_second"] == expected);
            println!("in force after {:?}", began.elapsed());
            assert!(began.elapsed() < Duration::from_secs(3), "the limit took {:?}", began.elapsed());
        }
    };
    std::thread::scope(|scope| {
        let operator = scope.spawn(operator);
        block_on(overload(&servers[0], || operator.is_finished()));
    });
}
