//! The building blocks of all parts of actd. It has no code for keys, raft or flags.
//!
//! - [`actor`]: mailboxes, gates, timers, effects, threads, and the shell that runs each core. Begin here. A new actor
//!   needs a row in [`actor::placement`].
//! - [`disk`]: the file system behind a trait, a disk for tests, and the atomic replacement of a file.
//! - [`memory`]: the memory limit of the process, the sizes of buffers, and the memory for large requests.
//! - [`web`]: listening sockets, limits for clients, and simple HTTP responses.
//! - [`logs`], [`metrics`], [`profile`]: how log lines, metrics and CPU profiles are written. Each crate lists its own
//!   metrics, but those of the WAL writer are in the server's `telemetry::metrics`.
//! - [`go`]: durations, URLs and numbers in the formats that etcd inherits from Go.
//! - [`backup_options`]: the URL of a backup, and the rule for what it keeps.
//! - [`random`]: random numbers for secrets and ids.
//! - [`sim`]: switches and hooks for the simulation. They do nothing in a release.

pub mod actor;
pub mod backup_options;
pub mod disk;
pub mod go;
pub mod logs;
pub mod memory;
pub mod metrics;
#[cfg_attr(
    not(all(feature = "profiler", target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"))),
    path = "profile/absent.rs"
)]
pub mod profile;
pub mod random;
pub mod sim;
pub mod version;
pub mod weak_map;
pub mod web;
