//! The phases of a run, and what is measured in each of them.

use std::{
    collections::BTreeMap,
    path::Path,
    time::{Duration, Instant},
};

use common::{Server, http_get};
use serde_json::{Value, json};

use crate::harness::kubernetes::{api::Api, control_plane::ControlPlane, programs::Programs};
use crate::harness::{Goal, cpu_time, memory_bytes, sleep};
use crate::metrics::{Latency, Metrics, label};

const NODES: &str = "/api/v1/nodes";
const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const PODS_PER_DEPLOYMENT: usize = 50;
/// The size of the pages that `kubectl` requests.
const PAGE_SIZE: usize = 500;
/// A restart is over when this part of the watches on the API server is open again. Clients wait for a random time
/// before they reconnect, and the last ones would make the phase much longer.
const RECONNECTED_MIN: f64 = 0.9;
/// Goal for the CPU time of `actd`, divided by that of etcd.
const CPU_GOAL: Goal = Goal::Ratio(0.4);

pub struct Workload {
    pub nodes: usize,
    pub pods: usize,
    pub rest_time: Duration,
    /// Time in which the controllers finish their work after a change, for example write their events.
    pub settle_time: Duration,
}

pub struct Phase {
    pub name: &'static str,
    pub cpu_goal: Goal,
    run: fn(&mut ControlPlane, &Workload),
    /// A new API server starts with empty metrics.
    resets_metrics: bool,
}

pub const PHASES: [Phase; 4] = [
    Phase { name: "start", cpu_goal: CPU_GOAL, run: start_pods, resets_metrics: false },
    Phase { name: "rest", cpu_goal: CPU_GOAL, run: rest, resets_metrics: false },
    Phase { name: "restart", cpu_goal: Goal::Any, run: restart_api_server, resets_metrics: true },
    Phase { name: "deletion", cpu_goal: CPU_GOAL, run: delete_pods, resets_metrics: false },
];

/// The results of one phase with one store.
pub struct Measurement {
    pub duration: Duration,
    pub cpu_time: Duration,
    /// Resident memory of the store at the end of the phase.
    pub memory_bytes: f64,
    /// Latencies of requests to the API server, by verb.
    pub api_latencies: BTreeMap<String, Latency>,
    /// Latencies of requests from the API server to the store, by operation.
    pub store_latencies: BTreeMap<String, Latency>,
    /// Number of gRPC messages that the store has received, by method.
    pub received: BTreeMap<String, f64>,
    /// Number of gRPC messages that the store has sent, by method.
    pub sent: BTreeMap<String, f64>,
}

/// Starts a new cluster on the program `store`. Returns one measurement for each of the [`PHASES`].
pub fn run(programs: &Programs, store: &Path, data: &Path, workload: &Workload) -> Vec<Measurement> {
    eprintln!("starting Kubernetes on {}", store.display());
    let store = Server::start_in(data, store, &[]);
    let mut plane = ControlPlane::start(programs, &store, data);
    add_nodes(&mut plane, workload);
    PHASES.iter().map(|phase| measure(phase, &store, &mut plane, workload)).collect()
}

fn measure(phase: &Phase, store: &Server, plane: &mut ControlPlane, workload: &Workload) -> Measurement {
    // Reading metrics costs CPU time, so it happens before and after the measured time.
    let api_before = if phase.resets_metrics { Metrics::default() } else { api_metrics(&plane.api) };
    let store_before = store_metrics(store);
    let (cpu_before, start) = (cpu_time(store.pid()), Instant::now());
    (phase.run)(plane, workload);
    let (cpu_time, duration) = (cpu_time(store.pid()) - cpu_before, start.elapsed());
    let memory_bytes = memory_bytes(store);
    let grpc = store_metrics(store).since(&store_before);
    let api = api_metrics(&plane.api).since(&api_before);
    eprintln!("  {}: {duration:.1?}, store CPU time {cpu_time:.1?}", phase.name);
    // Watches last for minutes. Requests without a resource are health checks and the like.
    let is_short_request = |series: &str| label(series, "verb") != "WATCH" && !label(series, "resource").is_empty();
    Measurement {
        duration,
        cpu_time,
        memory_bytes,
        store_latencies: api.latencies("etcd_request_duration_seconds", "operation"),
        api_latencies: api.filter(is_short_request).latencies("apiserver_request_duration_seconds", "verb"),
        received: grpc.sums("grpc_server_msg_received_total", "grpc_method"),
        sent: grpc.sums("grpc_server_msg_sent_total", "grpc_method"),
    }
}

fn api_metrics(api: &Api) -> Metrics {
    Metrics::parse(&api.send("GET", "/metrics", ""))
}

fn store_metrics(store: &Server) -> Metrics {
    Metrics::parse(&http_get(store.client_port, "/metrics").expect("the store is running"))
}

/// Creates the nodes, and waits until pods can run on them.
fn add_nodes(plane: &mut ControlPlane, workload: &Workload) {
    for number in 0..workload.nodes {
        let name = format!("node-{number}");
        let metadata = json!({"name": name, "labels": {"kubernetes.io/hostname": name}});
        plane.api.create(NODES, &json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata}));
    }
    // A new node has a taint until the controller manager has seen that it is ready.
    let is_ready = |node: &Value| node["spec"]["taints"].is_null();
    plane.wait_until("all nodes are ready", |api| cached_list(api, NODES).iter().all(is_ready));
    plane.wait_until("the service account exists", |api| {
        api.serves("/api/v1/namespaces/default/serviceaccounts/default")
    });
    sleep(workload.settle_time);
}

fn start_pods(plane: &mut ControlPlane, workload: &Workload) {
    for first in (0..workload.pods).step_by(PODS_PER_DEPLOYMENT) {
        let name = format!("app-{}", first / PODS_PER_DEPLOYMENT);
        plane.api.create(DEPLOYMENTS, &deployment(&name, PODS_PER_DEPLOYMENT.min(workload.pods - first)));
    }
    plane.wait_until("all pods are ready", |api| {
        let ready = |deployment: &Value| deployment["status"]["readyReplicas"].as_u64().unwrap_or(0);
        cached_list(api, DEPLOYMENTS).iter().map(ready).sum::<u64>() == workload.pods as u64
    });
    sleep(workload.settle_time);
}

fn deployment(name: &str, replicas: usize) -> Value {
    let container = json!({
        "name": "app", "image": "registry.example/app:1.0", "ports": [{"containerPort": 8080}],
        "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}},
    });
    let template = json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}});
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template},
    })
}

fn rest(_: &mut ControlPlane, workload: &Workload) {
    sleep(workload.rest_time);
}

/// The new API server lists all resources to fill its caches. Then its clients list and watch them again.
fn restart_api_server(plane: &mut ControlPlane, workload: &Workload) {
    let watches = |api: &Api| api_metrics(api).sums("apiserver_longrunning_requests", "verb").remove("WATCH");
    let watches_min = watches(&plane.api).expect("the controllers have watches") * RECONNECTED_MIN;
    plane.restart_api_server();
    assert_eq!(count_pods_in_pages(&plane.api), workload.pods, "all pods exist after the restart");
    plane.wait_until("the controllers watch again", |api| watches(api).is_some_and(|count| count >= watches_min));
    sleep(workload.settle_time);
}

fn count_pods_in_pages(api: &Api) -> usize {
    let (mut count, mut token) = (0, String::new());
    loop {
        let page = api.get(&format!("{PODS}?limit={PAGE_SIZE}&continue={token}"));
        count += items(&page).len();
        match page["metadata"]["continue"].as_str() {
            Some(next) if !next.is_empty() => next.clone_into(&mut token),
            _ => return count,
        }
    }
}

/// Deletes the deployments. The garbage collector then deletes their pods one by one.
fn delete_pods(plane: &mut ControlPlane, workload: &Workload) {
    plane.api.send("DELETE", DEPLOYMENTS, "");
    plane.wait_until("all pods are deleted", |api| items(&api.get(&format!("{PODS}?limit=1"))).is_empty());
    sleep(workload.settle_time);
}

/// Lists objects from the cache of the API server, without a request to the store.
fn cached_list(api: &Api, path: &str) -> Vec<Value> {
    items(&api.get(&format!("{path}?resourceVersion=0"))).to_vec()
}

fn items(list: &Value) -> &[Value] {
    list["items"].as_array().map_or(&[], Vec::as_slice)
}
