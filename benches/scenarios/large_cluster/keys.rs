//! Keys in the shapes that Kubernetes gives them, with 64 bytes on average, and values that cannot be compressed.

use rand::RngExt;

const VALUE_BYTES: usize = 300;
/// The resources whose objects belong to a namespace, each as often as it has tenths of these objects.
const RESOURCES: [&str; 10] =
    ["pods", "pods", "pods", "pods", "pods", "pods", "secrets", "configmaps", "replicasets", "endpointslices"];
const TEAMS: [&str; 5] = ["payments", "search", "machine-learning", "frontend", "logistics"];
const APPS: [&str; 7] = ["api", "worker", "checkout-service", "cache", "gateway", "batch-export", "scheduler"];
const OBJECTS_PER_APP: usize = 100;
const APPS_PER_NAMESPACE: usize = 20;

pub const LEASES: &str = "/registry/leases/";
pub const PODS: &str = "/registry/pods/";
pub const EVENTS: &str = "/registry/events/";

/// Returns the names of all resources, some of them more than once.
pub fn resources() -> impl Iterator<Item = &'static str> {
    RESOURCES.into_iter().chain(["leases", "events"])
}

/// Returns for example `pods` for a key or a prefix of pods.
pub fn resource_of(key: &str) -> Option<&str> {
    key.split('/').nth(2)
}

/// Returns the key of object `n`. Any number gives a different one.
pub fn object(n: usize) -> String {
    named(&format!("/registry/{}/", RESOURCES[n % RESOURCES.len()]), n)
}

/// Returns the key of a pod or an event that is created later. It belongs to the same app as object `n`.
pub fn named(resource: &str, n: usize) -> String {
    let app = n / OBJECTS_PER_APP;
    let (namespace, name) = (namespace(app / APPS_PER_NAMESPACE), APPS[app % APPS.len()]);
    format!(
        "{resource}{namespace}/{name}-{:010x}-{:03x}{:02}",
        scatter(app) >> 24,
        scatter(n) >> 52,
        n % OBJECTS_PER_APP
    )
}

pub fn namespace(n: usize) -> String {
    format!("{}-prod-{n}", TEAMS[n % TEAMS.len()])
}

pub fn namespace_count(objects: usize) -> usize {
    objects.div_ceil(OBJECTS_PER_APP * APPS_PER_NAMESPACE)
}

pub fn node_lease(node: usize) -> String {
    format!("{LEASES}kube-node-lease/ip-10-{}-{}-{}.ec2.internal", node >> 16, node >> 8 & 255, node & 255)
}

/// Returns the end of the range of a prefix that ends with a slash.
pub fn end_of(prefix: &str) -> String {
    format!("{}0", prefix.trim_end_matches('/'))
}

pub fn value() -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    rand::rng().fill(&mut value[..]);
    value
}

pub fn scatter(n: usize) -> u64 {
    (n as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
