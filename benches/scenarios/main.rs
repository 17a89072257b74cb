//! Scenarios with a load on a server, and a probe beside it. See `benches/RUNNING.md`.

mod beside_lists;
#[path = "../harness/mod.rs"]
mod harness;
mod knobs;
mod large_cluster;
mod logins;
mod scale;
mod storms;

use harness::{Options, Scenario};

const SCENARIOS: [Scenario; 6] = [
    ("storms", storms::run),
    ("beside_lists", beside_lists::run),
    ("logins", logins::run),
    ("knobs", knobs::run),
    ("scale", scale::run),
    ("large_cluster", large_cluster::run),
];

fn main() {
    Options::parse().run_selected(&SCENARIOS);
}
