//! Measures single kinds of requests to an API server without controllers, on a store with one member and with three.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use common::{Client, Server, calls::block_on};
use serde_json::{Value, json};

use crate::harness::kubernetes::{api::Api, control_plane::ControlPlane};
use crate::harness::{Latencies, Options, Pace, Probe, Stop, beside, start_members};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const EVENTS: &str = "/api/v1/namespaces/default/events";
const PAUSE: Duration = Duration::from_millis(10);
const FLOOD_CLIENTS: usize = 32;

/// Lists a resource that does not change, first at rest and then while other keys change.
pub fn consistent_lists(options: &Options, api_server: &Path, program: &Path, members: usize) -> String {
    let store = start_members(options, program, members, &[]);
    let plane = ControlPlane::start_api_server(api_server, &store, &options.data, &[]);
    let mut connection = plane.api.connect();
    let mut list = || measure(options, || drop(connection.send("GET", "/api/v1/namespaces/default/configmaps", "")));
    // The API server needs a moment to find out that the store can report its progress.
    list();
    let at_rest = list();
    let write = |_, stop: Stop| {
        block_on(async {
            let mut client = Client::connect(&store[0]).await;
            while !stop.is_due() {
                client.set("/registry/other/key", "").await;
                tokio::time::sleep(PAUSE / 2).await;
            }
        })
    };
    let (busy, _) = beside(1, write, list);
    let (rest_median, median, p99) = (at_rest.percentile_ms(50), busy.percentile_ms(50), busy.percentile_ms(99));
    format!(
        "median {rest_median:.1} ms at rest, {median:.1} ms beside writes ({:.2} ×), p99 {p99:.1} ms",
        median / rest_median
    )
}

/// Updates a Lease beside a flood of Events. These go to the same store, and then to a second one.
pub fn flood_of_events(options: &Options, api_server: &Path, program: &Path, members: usize) -> String {
    let [(rest, same, rate), (_, second, _)] = [false, true].map(|uses_second_store| {
        let (store, second) =
            (start_members(options, program, members, &[]), start_members(options, program, members, &[]));
        let endpoints: Vec<_> = second.iter().map(Server::endpoint).collect();
        let flag = uses_second_store.then(|| format!("--etcd-servers-overrides=/events#{}", endpoints.join(";")));
        let plane = ControlPlane::start_api_server(api_server, &store, &options.data, flag.as_slice());
        let (mut connection, mut renewals) = (plane.api.connect(), 0);
        let mut lease = connection.send("POST", LEASES, &json!({"metadata": {"name": "node"}}).to_string());
        let mut update = || {
            measure(options, || {
                let mut object: Value = serde_json::from_str(&lease).expect("the response is JSON");
                renewals += 1;
                object["spec"] = json!({ "leaseTransitions": renewals });
                lease = connection.send("PUT", &format!("{LEASES}/node"), &object.to_string());
            })
        };
        let (rest, start) = (update(), Instant::now());
        let (busy, events) = beside(FLOOD_CLIENTS, |_, stop| create_events(&plane.api, &stop), update);
        let rate = events.iter().sum::<usize>() as f64 / start.elapsed().as_secs_f64();
        (rest.percentile_ms(99), busy.percentile_ms(99), rate)
    });
    format!(
        "p99 of Leases {rest:.1} ms at rest, {same:.1} ms beside {rate:.0} Events/s, {second:.1} ms with a second store ({:.2} ×)",
        same / second
    )
}

fn create_events(api: &Api, stop: &Stop) -> usize {
    let about = json!({"kind": "Pod", "namespace": "default", "name": "app"});
    let event = json!({"metadata": {"generateName": "app."}, "involvedObject": about, "message": "m".repeat(300)});
    let (mut connection, event) = (api.connect(), event.to_string());
    std::iter::from_fn(|| (!stop.is_due()).then(|| connection.send("POST", EVENTS, &event))).count()
}

/// Repeats a request with pauses.
fn measure(options: &Options, request: impl FnMut()) -> Latencies {
    Probe::new(Pace::Pause(PAUSE), Stop::after(options.total_time())).repeat_blocking(request)
}
