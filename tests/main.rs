//! The tests with real processes and files. They are one program, because each program takes long to build.
//! `README.md` in this directory says which of them `cargo test` runs. Modules in which it would run none are compiled
//! only with the feature `all-tests`.

// Some helpers serve only those modules.
#![cfg_attr(not(feature = "all-tests"), allow(dead_code, unused_imports))]

mod api;
#[cfg(feature = "all-tests")]
mod attacks;
mod backup;
mod busy_lists;
mod clients;
mod cluster;
mod cold_reads;
mod config;
#[cfg(feature = "all-tests")]
mod differential;
mod formats;
mod http;
mod interop;
mod large_events;
mod large_revisions;
mod library;
mod limits;
mod long_lists;
mod manual;
#[cfg(feature = "all-tests")]
mod memory_limit;
#[cfg(feature = "all-tests")]
mod memory_warning;
mod monitoring;
#[cfg(feature = "all-tests")]
mod packages;
mod recovery;
mod security;
mod stalled_lists;
mod support;
mod tidy;
