//! Tests with running servers, mostly with a single one. All these tests are in one program, because each test program
//! takes several seconds to build.

mod advisories;
mod audit;
mod auth;
mod bad_input;
mod bootstrap;
#[path = "../common/browser.rs"]
mod browser;
mod budgets;
mod client;
#[path = "../common/mod.rs"]
mod common;
mod compatibility;
mod ctl;
mod du;
mod etcd_wal;
mod lock_election;
mod metrics_table;
mod migration;
mod operator_output;
mod owners;
mod peer_interop;
mod peer_port;
mod problems;
mod proto_table;
mod proxy;
mod recipes;
mod snapshot_files;
mod stalls;
mod tls;
mod tracing;
mod v2;
mod web_page;
