//! The client of one member: puts, gets and renewals at fixed rates, and a watch with `prev_kv` of all keys.
//!
//! Each request counts from the time at which it was due, so a server that stands still cannot hide this.

use std::time::Duration;

use actd_client::pb::etcdserverpb::{LeaseKeepAliveRequest, WatchCreateRequest};
use common::{
    Client, EventRecord,
    calls::{WatchStream, get, put},
};
use rand::{Rng, random_range};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until, timeout_at},
};

use crate::harness::{Latencies, requests::key};

const READS_PER_SECOND: f64 = 50.0;
const RENEWALS_PER_SECOND: f64 = 10.0;
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub struct Load {
    pub keys: usize,
    pub value_bytes: usize,
    /// For each member.
    pub puts_per_second: f64,
    pub lease: i64,
    pub start: Instant,
    pub duration: Duration,
}

/// What a client has seen. A request that has failed has an infinite latency.
#[derive(Default)]
pub struct Seen {
    pub puts: Latencies,
    /// From the time at which a put through any member was due.
    pub events: Latencies,
    pub gets: Latencies,
    pub renewals: Latencies,
    pub errors: usize,
    /// The keys that were written, with their revisions.
    pub acknowledged: Vec<(usize, i64)>,
    pub put_timings: Vec<Timing>,
}

/// The times of one request.
#[derive(Clone, Copy)]
pub struct Timing {
    /// Since the start of the load.
    pub due: Duration,
    /// `None` if the request has failed.
    pub latency: Option<Duration>,
}

struct Outcome<T> {
    timing: Timing,
    /// `None` if the request has failed.
    result: Option<T>,
}

impl Load {
    /// Sends all requests, and waits for their answers. `watch` comes from [`open_watch`].
    pub async fn run(self, client: Client, mut watch: WatchStream) -> Seen {
        let mut seen = Seen::default();
        let requests = async {
            tokio::join!(
                self.repeat(self.puts_per_second, |due| self.put(client.clone(), due)),
                self.repeat(READS_PER_SECOND, |_| self.get(client.clone())),
                self.repeat(RENEWALS_PER_SECOND, |_| self.renew(client.clone())),
            )
        };
        let events = async {
            while let Ok(Some(response)) = watch.message().await {
                for record in response.events.iter().filter_map(|event| EventRecord::decode_raw(event).kv) {
                    let due = u64::from_le_bytes(*record.value.first_chunk().expect("the value has a time"));
                    seen.events.push((self.start + Duration::from_micros(due)).elapsed());
                }
            }
            seen.errors += 1;
            std::future::pending::<()>().await;
        };
        let (puts, gets, renewals) = tokio::select! {
            results = requests => results,
            () = events => unreachable!("it never ends"),
        };
        seen.acknowledged = puts.iter().filter_map(|put| put.result).collect();
        seen.put_timings = puts.iter().map(|put| put.timing).collect();
        seen.puts = latencies(&puts, &mut seen.errors);
        seen.gets = latencies(&gets, &mut seen.errors);
        seen.renewals = latencies(&renewals, &mut seen.errors);
        seen
    }

    /// Sends requests on a schedule, even while earlier ones are pending.
    async fn repeat<T, F>(self, per_second: f64, request: impl Fn(Instant) -> F) -> Vec<Outcome<T>>
    where
        T: Send + 'static,
        F: Future<Output = Option<T>> + Send + 'static,
    {
        let (interval, mut pending) = (Duration::from_secs_f64(1.0 / per_second), JoinSet::new());
        // The clients of the members are not in step.
        let mut due = self.start + interval.min(self.duration).mul_f64(rand::random());
        while due < self.start + self.duration {
            sleep_until(due).await;
            let request = timeout_at(due + REQUEST_TIMEOUT, request(due));
            pending.spawn(async move {
                let result = request.await.ok().flatten();
                let latency = result.is_some().then(|| due.elapsed());
                Outcome { timing: Timing { due: due - self.start, latency }, result }
            });
            due += interval;
        }
        pending.join_all().await
    }

    async fn put(self, mut client: Client, due: Instant) -> Option<(usize, i64)> {
        let (number, mut value) = (random_range(0..self.keys), vec![0; self.value_bytes]);
        rand::rng().fill_bytes(&mut value);
        value[..8].copy_from_slice(&((due - self.start).as_micros() as u64).to_le_bytes());
        Some((number, client.put(put(key(number), value)).await.ok()?.header?.revision))
    }

    async fn get(self, mut client: Client) -> Option<()> {
        client.range(get(key(random_range(0..self.keys)))).await.ok().map(drop)
    }

    async fn renew(self, mut client: Client) -> Option<()> {
        let requests = tokio_stream::iter([LeaseKeepAliveRequest { id: self.lease }]);
        let mut responses = client.lease.lease_keep_alive(requests).await.ok()?.into_inner();
        (responses.message().await.ok()??.ttl > 0).then_some(())
    }
}

pub async fn open_watch(client: &Client, keys: usize) -> WatchStream {
    let create =
        WatchCreateRequest { key: key(0).into(), range_end: key(keys).into(), prev_kv: true, ..Default::default() };
    WatchStream::with_watcher(client, create).await
}

fn latencies<T>(outcomes: &[Outcome<T>], errors: &mut usize) -> Latencies {
    *errors += outcomes.iter().filter(|outcome| outcome.result.is_none()).count();
    Latencies::from_seconds(
        outcomes.iter().map(|outcome| outcome.timing.latency.map_or(f64::INFINITY, |time| time.as_secs_f64())),
    )
}
