//! Many leases that expire at the same moment.

use std::time::{Duration, Instant};

use actd_client::pb::etcdserverpb::LeaseGrantRequest;

use crate::{
    Goal::{Any, AtMost},
    MIB,
    client::{Call, Connections},
    load::sleep,
    options::Options,
    probe, report, start_cluster,
};

pub fn measure(options: &Options) {
    let leases = options.args.number("--leases", 1_000, 1_000_000);
    let cluster = start_cluster(options, 1);
    let connections = Connections::open(&cluster, usize::MAX);
    let name = |result: &str| format!("{leases} leases: {result}");

    let start = Instant::now();
    // All leases expire in the last second before this time, because TTLs are rounded down to seconds.
    let expiry = start + Duration::from_secs(options.args.number("--expire-after", 4, 90) as u64);
    connections.send_all(leases, move |i| {
        let ttl = expiry.saturating_duration_since(Instant::now()).as_secs() as i64;
        Call::new("/etcdserverpb.Lease/LeaseGrant", &LeaseGrantRequest { id: i as i64 + 1, ttl })
    });
    report(&name("grant rate"), leases as f64 / start.elapsed().as_secs_f64(), "lease/s", Any);
    let revoked = || cluster.members[0].metric("etcd_debugging_lease_revoked_total").unwrap_or(0.0) as usize;
    assert_eq!(revoked(), 0, "leases expire before all are granted; choose a higher --expire-after");
    report(&name("memory"), cluster.memory_bytes() / MIB, "MiB", Any);

    sleep(expiry.saturating_duration_since(Instant::now() + Duration::from_secs(1)));
    let latencies = probe::puts_during(&cluster, || {
        while revoked() < leases {
            sleep(Duration::from_millis(100));
        }
    });
    report(&name("delay of the last expiry"), expiry.elapsed().as_secs_f64(), "s", AtMost(10.0));
    report(&name("p99 of puts during the expiry"), latencies.p99_millis(), "ms", AtMost(100.0));
    report(&name("longest put during the expiry"), latencies.max_millis(), "ms", AtMost(100.0));
}
