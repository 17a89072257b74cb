//! A new member joins a cluster that has much data and serves clients.

use std::{
    cell::OnceCell,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::RangeRequest;
use common::{
    Client,
    calls::{block_on, get_all},
};

use super::{large_value_bytes, start_cluster};
use crate::harness::requests::{Operation, calls, put};
use crate::harness::{
    Connections, Goal::AtLeast, Goal::AtMost, Measurement, Options, Results, add_voter, closed_loop, find_leader,
    sleep, within_timeout,
};

const CLIENTS: usize = 10;

pub fn measure(options: &Options) {
    let value_bytes = large_value_bytes(options);
    let data_mib = options.number("--join-mib", 4, 2_048);
    let keys = (data_mib << 20) / value_bytes;
    let cluster = start_cluster(options, options.number("--members", 1, 1));
    let connections = Connections::open(&cluster, CLIENTS);
    connections.send_all(keys, move |i| put(i, value_bytes));
    options.settle();

    let puts = calls(options.keys.min(keys), options.value_bytes, &[Operation::Put]);
    let measure = |work: &dyn Fn()| Measurement::of(&cluster, || closed_loop(&connections, CLIENTS, &puts, work));
    let before = measure(&|| sleep(options.total_time()));
    let new_member = OnceCell::new();
    let data = options.value("--join-data").unwrap_or_else(|| options.data.clone());
    let term = || block_on(find_leader(&cluster.members, None)).term;
    let (term_before, start) = (term(), Instant::now());
    let during = measure(&|| _ = new_member.set(block_on(add_voter(options, cluster.leader(), &data))));
    let title = format!("new member, {data_mib} MiB");
    let mut results = Results::begin(&title);
    results.add("time until it can vote", start.elapsed().as_secs_f64(), "s");
    results.add("put rate before", before.rate(), "put/s");
    results.add_with_goal("put rate meanwhile, relative to before", during.rate() / before.rate(), "×", AtLeast(0.9));
    results.add("p99 of puts before", before.latencies.percentile_ms(99), "ms");
    results.add("p99 of puts meanwhile", during.latencies.percentile_ms(99), "ms");
    results.add("longest put meanwhile", during.latencies.longest_ms(), "ms");
    results.add_with_goal("elections meanwhile", (term() - term_before) as f64, "", AtMost(0.0));

    let count = RangeRequest { count_only: true, ..get_all() };
    let new_member = new_member.get().expect("the member has joined");
    let received = within_timeout(async {
        let mut client = Client::connect(new_member).await;
        loop {
            match client.range(count.clone()).await {
                Ok(response) => return response.count as usize,
                // It refuses reads until it has applied its own promotion.
                Err(error) if error.code() == tonic::Code::FailedPrecondition => {
                    tokio::time::sleep(Duration::from_millis(100)).await
                }
                Err(error) => panic!("the new member responds: {error}"),
            }
        }
    });
    assert_eq!(received, keys, "the new member has all keys");
}
