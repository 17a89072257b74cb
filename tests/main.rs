//! The tests with real processes and files. They are one program, because each program takes long to build.
//! `README.md` in this directory says which of them `cargo test` runs.

mod api;
mod attacks;
mod backup;
mod busy_lists;
mod clients;
mod cluster;
mod cold_reads;
mod config;
mod differential;
mod formats;
mod http;
mod interop;
mod large_events;
mod library;
mod limits;
mod long_lists;
mod manual;
mod monitoring;
mod packages;
mod recovery;
mod security;
mod support;
mod tidy;
