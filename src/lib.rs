//! `actd` is etcd rebuilt from actors: a distributed, strongly consistent key-value store. This crate contains a client for
//! `actd` and etcd, and the server.
//!
//! ```no_run
#![doc = include_str!("../tests/examples/first_steps.rs")]
//! ```
//!
//! These dependencies are enough. They contain no server:
//!
//! ```toml
//! actd = { version = "0.1", default-features = false, features = ["client"] }
//! tokio = { version = "1", features = ["full"] }
//! ```
//!
//! # Where to go next
//!
//! - [`client`] lists what the client can do: watches, transactions, locks, elections, queues, service discovery, settings
//!   that follow their key. It also compares its calls with those of the crate `etcd-client`.
//! - [`client::Options`] has users, TLS and timeouts. TLS needs the feature `tls`. `metrics` counts and times calls.
//! - [`client::Error`] lists the errors that a program can handle.
//! - `tests/examples` has a short program for each task: `cargo run --example lock`.
//! - To run a server, read the README. To change it, read about its [`architecture`].

#[cfg(feature = "server")]
pub mod accounts;
#[cfg(feature = "server")]
pub mod actor;
#[cfg(feature = "server")]
pub mod api;
#[cfg(feature = "server")]
pub mod apply;
#[doc = include_str!("ARCHITECTURE.md")]
pub mod architecture {}
#[cfg(feature = "server")]
pub mod auth;
#[cfg(feature = "server")]
pub mod backup;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "server")]
pub mod cluster;
#[cfg(feature = "server")]
pub mod config;
#[cfg(feature = "ctl")]
#[allow(clippy::disallowed_methods, reason = "a command line tool runs no actors, so it may use clocks and block")]
pub mod ctl;
#[cfg(feature = "server")]
pub mod disk;
#[cfg(feature = "server")]
pub mod http;
#[cfg(feature = "server")]
pub mod lease;
#[cfg(feature = "server")]
pub mod membership;
#[cfg(feature = "server")]
pub mod monitor;
#[cfg(feature = "server")]
pub mod mvcc;
#[cfg(feature = "client")]
pub mod names;
#[cfg(feature = "server")]
pub mod node;
#[cfg(feature = "client")]
pub mod pb;
#[cfg(feature = "server")]
pub mod peer;
#[cfg(feature = "ctl")]
pub mod proxy;
#[cfg(feature = "server")]
pub mod raft;
#[cfg(feature = "server")]
pub mod request;
#[cfg(feature = "server")]
pub mod server;
#[cfg(feature = "server")]
pub mod sim;
#[cfg(feature = "server")]
pub mod snapshot;
#[cfg(feature = "server")]
pub mod storage;
#[cfg(feature = "server")]
pub mod telemetry;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(feature = "server")]
pub mod v2;
#[cfg(feature = "server")]
pub mod verifier;
#[cfg(feature = "server")]
pub mod wal;
#[cfg(feature = "server")]
pub mod watch;
#[cfg(feature = "server")]
pub mod web;
