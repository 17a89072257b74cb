//! Measures parts of the store in this process, without a server. See `benches/RUNNING.md`.

#[path = "../harness/mod.rs"]
mod harness;
mod index;
mod storage;
mod watch_catch_up;

use harness::{Options, Scenario};

const PARTS: [Scenario; 3] =
    [("index", index::run), ("storage", storage::run), ("watch_catch_up", watch_catch_up::run)];

fn main() {
    Options::parse().run_selected(&PARTS);
}
