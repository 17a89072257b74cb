//! Compares the CPU time of a put on a server with 10,000 idle watch streams and on a server without any. See
//! `benches/README.md`.

use std::{
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::WatchCreateRequest;
use common::{
    Client, Server,
    calls::{WatchStream, block_on, put},
};

const STREAMS_PER_CONNECTION: usize = 500;

fn main() {
    // `cargo bench` passes `--bench`. `cargo test --benches` does not pass it, and needs only a short check.
    let tiny = !std::env::args().any(|arg| arg == "--bench");
    let (streams, rounds, round_time) =
        if tiny { (20, 1, Duration::from_millis(50)) } else { (10_000, 10, Duration::from_secs(1)) };
    let program = common::server_under_test();
    let servers = [(); 2].map(|()| Server::start(&program, &[]));
    block_on(async {
        let mut watches = Vec::new();
        while watches.len() < streams {
            let client = Client::connect(&servers[1]).await;
            for _ in 0..STREAMS_PER_CONNECTION.min(streams - watches.len()) {
                let create = WatchCreateRequest { key: format!("idle/{}", watches.len()).into(), ..Default::default() };
                watches.push(WatchStream::with_watcher(&client, create).await);
            }
        }
        println!("{:<12} {:>16} {:>16} {:>7}", "", "no streams", format!("{streams} streams"), "ratio");
        for clients in [1, 50] {
            let mut costs = [(0, Duration::ZERO); 2];
            for n in 0..rounds {
                // The servers take turns to be first, so that the order does not affect the comparison.
                for server_index in [n % 2, 1 - n % 2] {
                    let server = &servers[server_index];
                    let before = cpu_time(server.pid());
                    costs[server_index].0 += run_clients(server, clients, Instant::now() + round_time).await;
                    costs[server_index].1 += cpu_time(server.pid()) - before;
                }
            }
            let [without, with] = costs.map(|(puts, cpu_time)| cpu_time.as_secs_f64() * 1e6 / f64::from(puts));
            let name = format!("{clients} clients");
            println!("{name:<12} {without:>9.1} µs/put {with:>9.1} µs/put {:>6.2}×", with / without);
        }
    });
}

/// Runs clients until `end`. Each writes its own key repeatedly. Returns the total number of puts.
async fn run_clients(server: &Server, clients: usize, end: Instant) -> u32 {
    let client = Client::connect(server).await;
    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..clients {
        let mut client = client.clone();
        tasks.spawn(async move {
            let mut puts = 0;
            while Instant::now() < end {
                client.put(put(format!("busy/{n}"), vec![b'v'; 256])).await.expect("the put succeeds");
                puts += 1;
            }
            puts
        });
    }
    tasks.join_all().await.into_iter().sum()
}

/// CPU time of all threads of a process.
fn cpu_time(pid: u32) -> Duration {
    let threads = fs::read_dir(PathBuf::from(format!("/proc/{pid}/task"))).expect("the server is running");
    let nanos = threads.filter_map(|thread| {
        let text = fs::read_to_string(thread.ok()?.path().join("schedstat")).ok()?;
        text.split(' ').next()?.parse::<u64>().ok()
    });
    Duration::from_nanos(nanos.sum())
}
