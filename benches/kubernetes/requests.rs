//! Measures single kinds of requests to an API server without controllers, on a store with one member and with three.

use std::{
    path::Path,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use common::{Client, Server, calls::block_on, prepare_cluster_in, start_all};
use serde_json::{Value, json};

use crate::{
    api::Api,
    comparison::Args,
    control_plane::{ControlPlane, sleep},
};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const EVENTS: &str = "/api/v1/namespaces/default/events";
const PAUSE: Duration = Duration::from_millis(10);
const FLOOD_CLIENTS: usize = 32;

fn start_store(args: &Args, program: &Path, members: usize) -> Vec<Server> {
    let mut store = prepare_cluster_in(&args.data, program, members);
    start_all(&mut store);
    store
}

/// Lists a resource that does not change, first at rest and then while other keys change.
pub fn consistent_lists(args: &Args, api_server: &Path, program: &Path, members: usize) -> String {
    let store = start_store(args, program, members);
    let plane = ControlPlane::start_api_server(api_server, &store, &args.data, &[]);
    let mut connection = plane.api.connect();
    let mut list = || measure(args, || drop(connection.send("GET", "/api/v1/namespaces/default/configmaps", "")));
    // The API server needs a moment to find out that the store can report its progress.
    list();
    let at_rest = list();
    let write = |is_done: &AtomicBool| {
        block_on(async {
            let mut client = Client::connect(&store[0]).await;
            while !is_done.load(Relaxed) {
                client.set("/registry/other/key", "").await;
                tokio::time::sleep(PAUSE / 2).await;
            }
        })
    };
    let (busy, _) = beside(1, write, list);
    let [(rest_median, _), (median, p99)] = [at_rest, busy];
    format!(
        "median {rest_median:.1} ms at rest, {median:.1} ms beside writes ({:.2} ×), p99 {p99:.1} ms",
        median / rest_median
    )
}

/// Updates a Lease beside a flood of Events. These go to the same store, and then to a second one.
pub fn flood_of_events(args: &Args, api_server: &Path, program: &Path, members: usize) -> String {
    let [(rest, same, rate), (_, second, _)] = [false, true].map(|uses_second_store| {
        let (store, second) = (start_store(args, program, members), start_store(args, program, members));
        let endpoints: Vec<_> = second.iter().map(Server::endpoint).collect();
        let flag = uses_second_store.then(|| format!("--etcd-servers-overrides=/events#{}", endpoints.join(";")));
        let plane = ControlPlane::start_api_server(api_server, &store, &args.data, flag.as_slice());
        let (mut connection, mut renewals) = (plane.api.connect(), 0);
        let mut lease = connection.send("POST", LEASES, &json!({"metadata": {"name": "node"}}).to_string());
        let mut update = || {
            measure(args, || {
                let mut object: Value = serde_json::from_str(&lease).expect("the response is JSON");
                renewals += 1;
                object["spec"] = json!({ "leaseTransitions": renewals });
                lease = connection.send("PUT", &format!("{LEASES}/node"), &object.to_string());
            })
        };
        let (rest, start) = (update().1, Instant::now());
        let ((_, p99), events) = beside(FLOOD_CLIENTS, |is_done| create_events(&plane.api, is_done), update);
        (rest, p99, events.iter().sum::<usize>() as f64 / start.elapsed().as_secs_f64())
    });
    format!(
        "p99 of Leases {rest:.1} ms at rest, {same:.1} ms beside {rate:.0} Events/s, {second:.1} ms with a second store ({:.2} ×)",
        same / second
    )
}

fn create_events(api: &Api, is_done: &AtomicBool) -> usize {
    let about = json!({"kind": "Pod", "namespace": "default", "name": "app"});
    let event = json!({"metadata": {"generateName": "app."}, "involvedObject": about, "message": "m".repeat(300)});
    let (mut connection, event) = (api.connect(), event.to_string());
    std::iter::from_fn(|| (!is_done.load(Relaxed)).then(|| connection.send("POST", EVENTS, &event))).count()
}

/// Runs `work` while threads run `background`.
fn beside<T, B: Send>(
    threads: usize,
    background: impl Fn(&AtomicBool) -> B + Sync,
    work: impl FnOnce() -> T,
) -> (T, Vec<B>) {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(|| background(&is_done))).collect();
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_done.store(true, Relaxed);
        let results = threads.into_iter().map(|thread| thread.join().expect("the client does not panic")).collect();
        (result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)), results)
    })
}

/// Repeats a request with pauses. Returns the median and the p99 in milliseconds.
fn measure(args: &Args, mut request: impl FnMut()) -> (f64, f64) {
    let (end, mut times) = (Instant::now() + args.round_time * args.rounds as u32, Vec::new());
    while times.is_empty() || Instant::now() < end {
        sleep(PAUSE);
        let start = Instant::now();
        request();
        times.push(start.elapsed().as_secs_f64() * 1e3);
    }
    times.sort_by(f64::total_cmp);
    (times[times.len() / 2], times[times.len() * 99 / 100])
}
