//! Fuzz targets for the data that this server parses: the log and its entries, messages of members, HTTP/2 frames,
//! JSON, database files and tokens.
//!
//! Each target starts from valid input and changes a few things in it, so that most inputs pass the first checks. All
//! its decisions come from a sequence of bytes. In `cargo test`, a random number generator creates these bytes from a
//! seed. A failure prints the seed, and `FUZZ_SEED=<seed>` starts with the same input. `FUZZ_SECONDS=600` runs each
//! target for 600 seconds, with new seeds.
//!
//! A target fails if the parser panics, takes much more memory than its input, or does not return. It also fails if an
//! expected result is rare, because then the inputs no longer pass the first checks.
//!
//! The targets also work with a coverage-guided fuzzer: pass its bytes to [`Input::new`].

mod bbolt;
mod entry;
mod gateway;
mod http2;
mod input;
mod jwt;
mod memory;
mod peer;
mod wal;

use std::{
    collections::BTreeMap,
    env,
    hash::{BuildHasher, RandomState},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use input::Input;
use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};

/// Timeout for one input. It is long, because the machine may be busy.
const CASE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of random bytes from which a target generates one input.
const ENTROPY_BYTES_MAX: usize = 2 << 10;

/// A fuzz target. It returns a name for the result of its input, for example "accepted".
type Target = fn(&mut Input) -> &'static str;

fn env_number(name: &str) -> Option<u64> {
    let text = env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// Runs `target` with `input_count` inputs, or for `FUZZ_SECONDS` seconds if this variable is set. Each of the
/// `expected` results must occur for at least one input in fifty.
fn run_target(target: Target, input_count: u64, expected: &[&str]) {
    let seconds = env_number("FUZZ_SECONDS").map(Duration::from_secs);
    let default_seed = || seconds.map_or(0, |_| RandomState::new().hash_one(0) >> 16);
    let first_seed = env_number("FUZZ_SEED").unwrap_or_else(default_seed);
    let start_time = Instant::now();
    let (result_tx, result_rx) = mpsc::channel();
    let worker = thread::spawn(move || {
        for seed in first_seed.. {
            if seconds.map_or(seed - first_seed >= input_count, |seconds| start_time.elapsed() >= seconds) {
                return;
            }
            let mut random = StdRng::seed_from_u64(seed);
            let mut entropy = vec![0; random.random_range(0..ENTROPY_BYTES_MAX)];
            random.fill_bytes(&mut entropy);
            if result_tx.send(target(&mut Input::new(&entropy))).is_err() {
                return;
            }
        }
    });

    let mut results = BTreeMap::new();
    let mut seed = first_seed;
    loop {
        match result_rx.recv_timeout(CASE_TIMEOUT) {
            Ok(result) => *results.entry(result).or_insert(0) += 1,
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => panic!("FUZZ_SEED={seed} takes more than {CASE_TIMEOUT:?}"),
        }
        seed += 1;
    }
    assert!(worker.join().is_ok(), "FUZZ_SEED={seed} reproduces this failure");
    println!("{} inputs: {results:?}", seed - first_seed);
    for result in expected {
        let count = results.get(result).copied().unwrap_or(0);
        assert!(count * 50 >= seed - first_seed, "{result} is rare: {results:?}");
    }
}

#[test]
fn parser_survives_changed_log_segments() {
    run_target(wal::open_log, 3_000, &["complete", "torn", "damaged", "incomplete"]);
}

#[test]
fn parser_survives_changed_streams_between_members() {
    run_target(peer::read_stream, 10_000, &["complete", "malformed", "too long"]);
}

#[test]
fn parser_survives_changed_messages_between_members() {
    run_target(peer::read_posted_message, 10_000, &["complete", "malformed"]);
}

#[test]
fn parser_survives_changed_gateway_requests() {
    run_target(gateway::convert_json, 10_000, &["accepted", "refused"]);
}

#[test]
fn parser_survives_changed_database_files() {
    run_target(bbolt::import_database, 2_000, &["imported", "damaged"]);
}

#[test]
fn parser_survives_changed_json_web_tokens() {
    run_target(jwt::check_token, 5_000, &["accepted", "refused"]);
}

#[test]
fn parser_survives_changed_log_entries() {
    run_target(entry::decode_entry, 10_000, &["decoded", "unknown", "invalid"]);
}

#[test]
fn filters_survive_changed_http2_frames() {
    run_target(
        http2::filter_frames,
        10_000,
        &["unchanged", "joined", "authority replaced", "acknowledgement hidden", "closed"],
    );
}
