//! The tests with real processes and files. They are one program, because each program takes long to build.
//! `README.md` in this directory says which of them `cargo test` runs. Modules in which it would run none are compiled
//! only with the feature `all-tests`.

// Some helpers serve only those modules.
#![cfg_attr(not(feature = "all-tests"), allow(dead_code, unused_imports))]

mod api;
#[cfg(feature = "all-tests")]
mod attacks;
mod backup;
mod clients;
mod cluster;
mod config;
#[cfg(feature = "all-tests")]
mod differential;
mod formats;
mod http;
mod interop;
mod large;
mod library;
mod limits;
mod manual;
mod monitoring;
#[cfg(feature = "all-tests")]
mod packages;
mod recovery;
mod security;
mod support;
mod tidy;
