//! A new member joins a cluster that has much data and serves clients.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{MemberAddRequest, MemberPromoteRequest, RangeRequest};
use common::{
    Client, Server,
    calls::{block_on, get_all},
};

use crate::{
    Goal::{Any, AtLeast, AtMost},
    NO_QUOTA, START_TIMEOUT,
    client::{Connections, within_timeout},
    cluster::{Cluster, read_status},
    load::{Measurement, closed_loop, settle, sleep},
    options::Options,
    report,
    requests::{Operation, calls, put},
    start_cluster,
};

const CLIENTS: usize = 10;

pub fn measure(options: &Options) {
    let value_bytes = options.args.number("--large-value-bytes", 10_000, 65_536);
    let data_mib = options.args.number("--join-mib", 4, 2_048);
    let keys = (data_mib << 20) / value_bytes;
    let cluster = start_cluster(options, options.args.number("--members", 1, 1));
    let connections = Connections::open(&cluster, CLIENTS);
    connections.send_all(keys, move |i| put(i, value_bytes));
    settle(options);

    let puts = calls(options.keys.min(keys), options.value_bytes, &[Operation::Put]);
    let measure = |work: &dyn Fn()| Measurement::of(&cluster, || closed_loop(&connections, CLIENTS, &puts, work));
    let mut before = measure(&|| sleep(options.args.round_time * options.args.rounds as u32));
    let new_member = std::cell::OnceCell::new();
    let term = || read_status(&cluster.members[0]).expect("the server responds").raft_term;
    let (term_before, start) = (term(), Instant::now());
    let mut during = measure(&|| _ = new_member.set(join(options, &cluster)));
    let name = |result: &str| format!("new member, {data_mib} MiB: {result}");
    report(&name("time until it can vote"), start.elapsed().as_secs_f64(), "s", Any);
    report(&name("put rate before"), before.rate(), "put/s", Any);
    report(&name("put rate meanwhile, relative to before"), during.rate() / before.rate(), "×", AtLeast(0.9));
    report(&name("p99 of puts before"), before.latency_millis(99), "ms", Any);
    report(&name("p99 of puts meanwhile"), during.latency_millis(99), "ms", Any);
    report(&name("longest put meanwhile"), during.latency_millis(100), "ms", Any);
    report(&name("elections meanwhile"), (term() - term_before) as f64, "", AtMost(0.0));

    let count = RangeRequest { count_only: true, ..get_all() };
    let new_member = new_member.get().expect("the member has joined");
    let received = within_timeout(async {
        let mut client = Client::connect(new_member).await;
        loop {
            match client.range(count.clone()).await {
                Ok(response) => return response.count as usize,
                // It refuses reads until it has applied its own promotion.
                Err(error) if error.code() == tonic::Code::FailedPrecondition => sleep_briefly().await,
                Err(error) => panic!("the new member responds: {error}"),
            }
        }
    });
    assert_eq!(received, keys, "the new member has all keys");
}

/// Adds a learner, and waits until it has caught up and was promoted to a voter.
fn join(options: &Options, cluster: &Cluster) -> Server {
    let url = |server: &Server| format!("http://127.0.0.1:{}", server.peer_port);
    let data = options.args.text("--join-data").map_or_else(|| options.args.data.clone(), PathBuf::from);
    let mut server = Server::prepare_in(&data, &options.args.actd, &[NO_QUOTA]);
    server.start_timeout = START_TIMEOUT;
    block_on(async {
        let mut client = Client::connect(&cluster.members[0]).await;
        let add = MemberAddRequest { peer_urls: vec![url(&server)], is_learner: true };
        let added = client.cluster.member_add(add).await.expect("the member is added").into_inner();
        let id = added.member.expect("the response contains the member").id;
        let others = added.members.iter().filter(|member| member.id != id);
        let others = others.map(|member| format!("{}={}", member.name, member.peer_urls[0]));
        let initial_cluster: Vec<String> = others.chain([format!("new={}", url(&server))]).collect();
        server.join("new", &initial_cluster.join(","));
        while client.cluster.member_promote(MemberPromoteRequest { id }).await.is_err() {
            sleep_briefly().await;
        }
    });
    server
}

async fn sleep_briefly() {
    tokio::time::sleep(Duration::from_millis(100)).await;
}
