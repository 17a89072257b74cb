//! Measures the latency of short requests while a server is busy with other work.

use std::{
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use common::calls::{self, block_on};

use crate::{
    client::{Call, Client},
    cluster::Cluster,
    load::Stop,
};

const INTERVAL: Duration = Duration::from_millis(5);

/// A client that sends the same request every 5 ms, on a connection and a thread of its own. If a response takes
/// longer, the next request follows at once.
pub struct Probe {
    stop: Stop,
    thread: JoinHandle<Vec<Duration>>,
}

impl Probe {
    pub fn start(cluster: &Cluster, call: Call) -> Self {
        let (connect, stop) = (cluster.connect(0), Stop::default());
        let client_stop = stop.clone();
        let send = async move {
            let mut client = Client::new(connect.await);
            let mut latencies = Vec::new();
            loop {
                let start = Instant::now();
                client.send(&call).await.expect("the request succeeds");
                latencies.push(start.elapsed());
                if client_stop.requested() {
                    return latencies;
                }
                tokio::time::sleep_until((start + INTERVAL).into()).await;
            }
        };
        Self { stop, thread: thread::spawn(move || block_on(send)) }
    }

    pub fn stop(self) -> Latencies {
        self.stop.request();
        let mut sorted = self.thread.join().expect("the client does not panic");
        sorted.sort_unstable();
        Latencies { sorted }
    }
}

pub struct Latencies {
    sorted: Vec<Duration>,
}

impl Latencies {
    pub fn p99_millis(&self) -> f64 {
        self.millis_at(self.sorted.len() * 99 / 100)
    }

    pub fn max_millis(&self) -> f64 {
        self.millis_at(self.sorted.len() - 1)
    }

    fn millis_at(&self, position: usize) -> f64 {
        self.sorted[position].as_secs_f64() * 1_000.0
    }
}

/// Runs `work`, and sends puts and gets at the same time. Returns the latencies of the puts and of the gets.
pub fn puts_and_gets_during(cluster: &Cluster, work: impl FnOnce()) -> [Latencies; 2] {
    let probes = [put(), get()].map(|call| Probe::start(cluster, call));
    work();
    probes.map(Probe::stop)
}

/// Runs `work`, and sends puts at the same time. Returns their latencies.
pub fn puts_during(cluster: &Cluster, work: impl FnOnce()) -> Latencies {
    let probe = Probe::start(cluster, put());
    work();
    probe.stop()
}

fn put() -> Call {
    Call::new("/etcdserverpb.KV/Put", &calls::put("/probe", "small"))
}

fn get() -> Call {
    Call::new("/etcdserverpb.KV/Range", &calls::get("/probe"))
}
