//! The clients of the exam.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{AuthenticateRequest, RangeRequest, auth_client::AuthClient};
use common::{
    Client, Server,
    calls::{Op, get, get_range, put, unconditional_txn},
};
use tokio::runtime::Runtime;
use tonic::Request;

use crate::support::run_successfully;

pub(crate) async fn fill(member: &Server, keys: usize) {
    let mut client = Client::connect(member).await;
    for first in (0..keys).step_by(100) {
        let puts = Vec::from_iter((first..first + 100).map(|n| put(format!("/data/{n:06}"), vec![b'v'; 100]).op()));
        client.txn(unconditional_txn(puts)).await.unwrap();
    }
}

/// Returns a token of root.
pub(crate) async fn enable_logins(member: &Server) -> String {
    for command in ["user add root:secret", "user grant-role root root", "auth enable"] {
        run_successfully(member, command);
    }
    let login = AuthenticateRequest { name: "root".into(), password: "secret".into() };
    AuthClient::new(common::raw::channel(member).await).authenticate(login).await.unwrap().into_inner().token
}

/// Sorting costs the member much more than this process, which would otherwise be the slow part.
pub(crate) fn sorted_list() -> RangeRequest {
    RangeRequest { sort_order: 2, sort_target: 4, limit: 2_000, ..get_range("/data/", "/data0") }
}

#[derive(Clone, Copy)]
struct Ended {
    at: Instant,
    seconds: f64,
    is_ok: bool,
}

/// The requests of a light load, in the order in which they were sent. `None` while a request is in progress.
#[derive(Clone, Default)]
pub(crate) struct Times(Arc<Mutex<Vec<Option<Ended>>>>);

impl Times {
    pub(crate) fn p99_of_next(&self, count: usize) -> f64 {
        self.percentile_of_next(99, count)
    }

    pub(super) fn percentile_of_next(&self, percent: usize, count: usize) -> f64 {
        let first = self.0.lock().unwrap().len();
        let ended = || self.0.lock().unwrap().get(first..first + count)?.iter().copied().collect::<Option<Vec<_>>>();
        let mut times = Vec::from_iter(common::eventually("requests", ended).iter().map(|request| request.seconds));
        times.sort_by(f64::total_cmp);
        times[(times.len() * percent).div_ceil(100) - 1]
    }

    /// Returns whether a request has failed 15 s ago, and a fifth of them in each five seconds since.
    pub(super) fn have_failed_for_15_seconds(&self) -> bool {
        let requests = self.0.lock().unwrap();
        let failed_share = |period| {
            let ended = requests.iter().flatten().filter(|request| request.at.elapsed().as_secs() / 5 == period);
            ended.clone().filter(|request| !request.is_ok || request.seconds > 5.0).count() as f64
                / ended.count() as f64
        };
        failed_share(3) > 0.0 && (0..3).all(|period| failed_share(period) >= 0.2)
    }
}

/// Sends 10 puts, 9 gets and a list in each second, whatever the member does. The list sorts `listed` keys and returns
/// ten, because this process would need much longer for a large response than the member.
pub(crate) fn light_load(
    runtime: &Runtime,
    member: &Server,
    token: Option<String>,
    listed: usize,
    value_bytes: usize,
) -> Times {
    fn with<T>(token: Option<String>, message: T) -> Request<T> {
        let mut request = Request::new(message);
        token.map(|token| request.metadata_mut().insert("token", token.parse().unwrap()));
        request
    }
    let (client, times) = (runtime.block_on(Client::connect(member)), Times::default());
    let result = times.clone();
    runtime.spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_millis(50));
        for n in (0..20).cycle() {
            ticks.tick().await;
            let (mut kv, times, token, began) = (client.kv.clone(), times.clone(), token.clone(), Instant::now());
            let list = RangeRequest { range_end: format!("/data/{listed:06}").into(), limit: 10, ..sorted_list() };
            let position = times.0.lock().unwrap().len();
            times.0.lock().unwrap().push(None);
            tokio::spawn(async move {
                let is_ok = match n {
                    0 => kv.range(with(token, list)).await.is_ok(),
                    _ if n % 2 == 0 => kv.range(with(token, get("/light"))).await.is_ok(),
                    _ => kv.put(with(token, put("/light", vec![b'v'; value_bytes]))).await.is_ok(),
                };
                times.0.lock().unwrap()[position] =
                    Some(Ended { at: Instant::now(), seconds: began.elapsed().as_secs_f64(), is_ok });
            });
        }
    });
    result
}

/// Keeps `count` requests in progress. After an error, a client waits a second.
pub(crate) fn greedy_load<F: Future<Output = bool> + Send>(
    runtime: &Runtime,
    client: Client,
    count: usize,
    request: impl FnOnce(Client) -> F + Clone + Send + 'static,
) {
    for _ in 0..count {
        let (client, request) = (client.clone(), request.clone());
        runtime.spawn(async move {
            loop {
                if !request.clone()(client.clone()).await {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        });
    }
}
