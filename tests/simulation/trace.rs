//! Hashes all file operations and messages of a run, so that a test can see whether a seed repeats exactly.

use std::{
    fmt::Debug,
    hash::{DefaultHasher, Hash, Hasher},
    sync::{LazyLock, Mutex},
};

use crate::{
    process::{self, lock},
    system_calls::now,
};

static HASHER: LazyLock<Mutex<DefaultHasher>> = LazyLock::new(Mutex::default);
static IS_PRINTED: LazyLock<bool> = LazyLock::new(|| std::env::var_os("SIM_TRACE").is_some());

pub fn record(operation: &str, details: impl Hash + Debug, data: &[u8]) {
    (now(), operation, &details, data).hash(&mut *lock(&HASHER));
    if *IS_PRINTED {
        process::outside(|| println!("TRACE {:?} {operation} {details:?} {}", now(), data.escape_ascii()));
    }
}

pub fn hash() -> u64 {
    lock(&HASHER).finish()
}
