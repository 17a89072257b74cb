//! Many leases that expire at the same moment.

use std::time::{Duration, Instant};

use super::start_cluster;
use crate::harness::{Connections, Goal::AtMost, MIB, Options, Results, memory_bytes, probe, requests::grant, sleep};

pub fn measure(options: &Options) {
    let leases = options.number("--leases", 1_000, 1_000_000);
    let cluster = start_cluster(options, 1);
    let connections = Connections::open(&cluster, usize::MAX);
    let title = format!("{leases} leases");
    let mut results = Results::begin(&title);

    let start = Instant::now();
    // All leases expire in the last second before this time, because TTLs are rounded down to seconds.
    let expiry = start + Duration::from_secs(options.number("--expire-after", 4, 90) as u64);
    connections.send_all(leases, move |i| grant(i, expiry.saturating_duration_since(Instant::now()).as_secs() as i64));
    results.add("grant rate", leases as f64 / start.elapsed().as_secs_f64(), "lease/s");
    let revoked = || cluster.members[0].metric("etcd_debugging_lease_revoked_total").unwrap_or(0.0) as usize;
    assert_eq!(revoked(), 0, "leases expire before all are granted; choose a higher --expire-after");
    results.add("memory", memory_bytes(cluster.leader()) / MIB, "MiB");

    sleep(expiry.saturating_duration_since(Instant::now() + Duration::from_secs(1)));
    let latencies = probe::puts_during(&cluster, || {
        while revoked() < leases {
            sleep(Duration::from_millis(100));
        }
    });
    results.add_with_goal("delay of the last expiry", expiry.elapsed().as_secs_f64(), "s", AtMost(10.0));
    results.add_with_goal("p99 of puts during the expiry", latencies.percentile_ms(99), "ms", AtMost(100.0));
    results.add_with_goal("longest put during the expiry", latencies.longest_ms(), "ms", AtMost(100.0));
}
