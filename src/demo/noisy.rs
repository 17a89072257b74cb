//! The greedy client of `actd demo --noisy`. It keeps the appliers busy with transactions that compare many keys.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use actd_client::{Client, Compare, PutRequest, TxnRequest, pb::etcdserverpb::compare::CompareResult, prefix_end};
use anyhow::{Context, Result};
use tokio::{task::JoinSet, time::sleep};

use super::{NOISY_CLIENT, Report, START_TIMEOUT, certificates};

const PREFIX: &str = "/jobs/";
const KEYS: usize = 20_000;
const KEYS_PER_TRANSACTION: usize = 100;
/// A transaction compares each key so many times.
const COMPARISONS: usize = 4;
const REQUESTS_IN_PROGRESS: usize = 64;
const ERROR_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct NoisyClient {
    client: Client,
    /// Each request returns how it has ended.
    requests: JoinSet<Report>,
}

impl NoisyClient {
    /// Connects only to `port`, so that one member applies its rate limit. Writes the keys that it will compare.
    pub(super) async fn connect(dir: &Path, port: u16) -> Result<Self> {
        let client = certificates::client(dir, NOISY_CLIENT, &[port])?.with_timeout(Some(START_TIMEOUT));
        for first in (0..KEYS).step_by(KEYS_PER_TRANSACTION) {
            let puts = (first..first + KEYS_PER_TRANSACTION).map(|n| PutRequest::new(format!("{PREFIX}{n}"), ""));
            let request = puts.fold(TxnRequest::default(), TxnRequest::then);
            client.txn(request).await.context("cannot write the keys of the noisy client")?;
        }
        Ok(Self { client, requests: JoinSet::new() })
    }

    /// Sends requests, and adds them to `report`, until this future is dropped. The requests in progress then go on.
    pub(super) async fn run(&mut self, report: &mut Report) -> ! {
        loop {
            while self.requests.len() < REQUESTS_IN_PROGRESS {
                self.requests.spawn(send(self.client.clone()));
            }
            if let Some(Ok(ended)) = self.requests.join_next().await {
                report.add(ended);
            }
        }
    }
}

async fn send(client: Client) -> Report {
    let range_end = prefix_end(PREFIX.as_bytes()).into();
    let all_exist = Compare { range_end, result: CompareResult::Greater.into(), ..Compare::created_at(PREFIX, 0) };
    let request = TxnRequest::when(vec![all_exist; COMPARISONS]).then(PutRequest::new(format!("{PREFIX}0"), ""));
    let sent = Instant::now();
    let ended = Report::of_request(sent, client.txn(request).await.err());
    if ended.failed > 0 {
        sleep(ERROR_PAUSE).await;
    }
    ended
}
