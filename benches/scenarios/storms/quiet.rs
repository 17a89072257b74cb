//! Clients with little load: each gets and puts keys, and renews a lease.

use std::{
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::LeaseKeepAliveRequest;
use common::{
    Client,
    calls::{get, put},
};
use tokio::task::JoinSet;

use crate::harness::{Latencies, Pace, Probe, Stop, connect_like_go};

/// Pause of a client between two requests.
const PAUSE: Duration = Duration::from_millis(50);
/// Without a response for this time, a client tries another member.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Without a successful attempt for this time, a client gives up.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Time to live of each client's lease, in seconds.
const TTL: i64 = 5;

/// A client with a connection to each member.
#[derive(Clone)]
struct QuietClient {
    members: Vec<Client>,
    /// The member that it uses now.
    current: usize,
    lease: i64,
}

pub struct Clients(Vec<QuietClient>);

/// What the clients have seen in one period.
#[derive(Default)]
pub struct Report {
    /// Latencies of all requests.
    pub latencies: Latencies,
    /// Number of attempts that got an error, and of those that got no response in time.
    pub errors: usize,
    pub timeouts: usize,
    pub first_error: Option<String>,
    pub lost_leases: usize,
}

impl QuietClient {
    /// Repeats a request on the next member until it succeeds, as client libraries do.
    async fn send<T, F>(&mut self, report: &mut Report, request: impl Fn(Client) -> F) -> Option<T>
    where
        F: Future<Output = Result<T, String>>,
    {
        let start = Instant::now();
        loop {
            let client = self.members[self.current % self.members.len()].clone();
            match tokio::time::timeout(ATTEMPT_TIMEOUT, request(client)).await {
                Ok(Ok(response)) => return Some(response),
                Ok(Err(e)) => {
                    report.errors += 1;
                    report.first_error.get_or_insert(e);
                    tokio::time::sleep(PAUSE).await;
                }
                Err(_) => report.timeouts += 1,
            }
            if start.elapsed() >= TIMEOUT {
                return None;
            }
            self.current += 1;
        }
    }

    async fn write_and_read(mut self, number: usize, mut probe: Probe) -> Report {
        let mut report = Report::default();
        let key = format!("/registry/leases/{number}");
        while probe.next_turn().await {
            let write = |mut client: Client| {
                let put = put(key.clone(), vec![b'v'; 100]);
                async move { client.put(put).await.map_err(|e| e.to_string()) }
            };
            probe.time(self.send(&mut report, write)).await;
            let read = |mut client: Client| {
                let get = get(key.clone());
                async move { client.range(get).await.map_err(|e| e.to_string()) }
            };
            probe.time(self.send(&mut report, read)).await;
        }
        Report { latencies: probe.latencies, ..report }
    }

    async fn renew(mut self, mut probe: Probe) -> Report {
        let mut report = Report::default();
        let id = self.lease;
        while probe.next_turn().await {
            let renew = |mut client: Client| async move {
                let requests = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
                let stream = client.lease.lease_keep_alive(requests).await.map_err(|e| e.to_string())?;
                let response = stream.into_inner().message().await.map_err(|e| e.to_string())?;
                response.map(|response| response.ttl).ok_or_else(|| "the stream has ended".to_owned())
            };
            if probe.time(self.send(&mut report, renew)).await == Some(0) {
                report.lost_leases += 1;
                break;
            }
        }
        Report { latencies: probe.latencies, ..report }
    }
}

impl Clients {
    /// Connects the clients. Each begins with another member.
    pub async fn connect(endpoints: &[String], clients: usize, address: Ipv4Addr) -> Self {
        let mut connected = Vec::new();
        for current in 0..clients {
            let mut members = Vec::new();
            for endpoint in endpoints {
                members.push(Client::from_channel(connect_like_go(endpoint, address).await));
            }
            let lease = members[0].grant(TTL).await;
            connected.push(QuietClient { members, current, lease });
        }
        Self(connected)
    }

    /// Lets all clients work for a while.
    pub async fn measure(&self, period: Duration) -> Report {
        let stop = Stop::after(period);
        let probe = || Probe::new(Pace::Pause(PAUSE), stop.clone());
        let mut tasks = JoinSet::new();
        for (number, client) in self.0.iter().enumerate() {
            tasks.spawn(client.clone().write_and_read(number, probe()));
            tasks.spawn(client.clone().renew(probe()));
            // The clients do not start at the same time.
            tokio::time::sleep(PAUSE / self.0.len() as u32).await;
        }
        let mut sum = Report::default();
        for report in tasks.join_all().await {
            sum.latencies.extend(report.latencies);
            sum.errors += report.errors;
            sum.timeouts += report.timeouts;
            sum.first_error = sum.first_error.or(report.first_error);
            sum.lost_leases += report.lost_leases;
        }
        sum
    }
}
