//! The controller manager and the scheduler of Kubernetes must keep their locks while the leader of the store crashes.

use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::harness::kubernetes::{api::Api, control_plane::ControlPlane, programs::find};
use crate::harness::{Latencies, Setup};
use crate::{Run, load::now, print_distributions};

/// The names of the programs, and of their locks.
const CONTROLLERS: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];

/// Panics if a program exits or a lock changes its holder.
pub fn crashes(run: &Run) -> Result<(), String> {
    let api_server = find("kube-apiserver")?;
    let mut cluster = run.start_cluster(Setup::Three, &[])?;
    let mut plane = ControlPlane::start_api_server(&api_server, &cluster.members, &run.options.data, &[]);
    for name in CONTROLLERS {
        // By default, they renew their locks every 2 seconds, and exit if this fails for 10 seconds.
        plane.start_controller(&find(name)?, &["--secure-port=0", "--leader-elect"]);
    }
    let first = wait_for_renewals(&mut plane, 0.0);
    let mut times = Vec::new();
    for fault in 0..run.faults() {
        // The crashes happen at different times between two renewals.
        run.wait(1.0 + 2.0 * fault as f64 / run.faults() as f64);
        let leader = cluster.current_leader().position;
        cluster.members[leader].kill();
        let crash = now();
        let locks = wait_for_renewals(&mut plane, crash);
        times.push(now() - crash);
        for (lock, first) in locks.iter().zip(&first) {
            for field in ["holderIdentity", "acquireTime", "leaseTransitions"] {
                assert_eq!(lock[field], first[field], "a lock was lost");
            }
        }
        cluster.members[leader].restart();
    }
    wait_for_renewals(&mut plane, now());
    println!("  {} crashes; no program has lost its lock or exited", times.len());
    print_distributions([("both renewals seen after", Latencies::from_seconds(times))]);
    Ok(())
}

/// Waits until all locks have been renewed after `time`, and returns them.
fn wait_for_renewals(plane: &mut ControlPlane, time: f64) -> Vec<Value> {
    let mut locks = Vec::new();
    plane.wait_until("the locks are renewed", |api| {
        locks = CONTROLLERS.iter().filter_map(|name| lock_renewed_after(api, name, time)).collect();
        locks.len() == CONTROLLERS.len()
    });
    locks
}

fn lock_renewed_after(api: &Api, name: &str, time: f64) -> Option<Value> {
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}");
    let lock = serde_json::from_str::<Value>(&api.try_send("GET", &path, "").ok()?).ok()?["spec"].take();
    let renewed = OffsetDateTime::parse(lock["renewTime"].as_str()?, &Rfc3339).ok()?;
    ((renewed - OffsetDateTime::UNIX_EPOCH).as_seconds_f64() > time).then_some(lock)
}
