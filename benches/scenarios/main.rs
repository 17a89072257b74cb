//! Scenarios with a load on a server, and a probe beside it. See `benches/RUNNING.md`.

mod beside_lists;
#[path = "../harness/mod.rs"]
mod harness;
mod knobs;
mod large_cluster;
mod logins;
mod overload;
mod scale;
mod storms;

use harness::{Options, Scenario};

const SCENARIOS: [Scenario; 8] = [
    ("storms", storms::run),
    ("beside_lists", beside_lists::run),
    ("logins", logins::run),
    ("knobs", knobs::run),
    ("scale", scale::run),
    ("overload", overload::run),
    ("capacity", large_cluster::capacity::run),
    ("large_cluster", large_cluster::run),
];

fn main() {
    Options::parse().run_selected(&SCENARIOS);
}
