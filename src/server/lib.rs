//! Puts the actors together as a member, and serves clients.
//!
//! Each module uses only those that are listed below it.
//!
//! - [`lifecycle`] starts and stops a member, and connects its actors. Begin here.
//! - [`proxy`] has the TCP gateway and the gRPC proxy, which run without a member.
//! - [`http`] accepts the connections of clients, and passes their requests on.
//! - [`peer_api`] answers the calls of other members, except for raft's messages.
//! - [`admin`] serves health, metrics, actors and the dashboard.
//! - [`v2_api`] and [`gateway`] serve JSON.
//! - [`connection`] is what these handlers know about their client's connection.
//! - [`api`] serves gRPC.
//! - [`node`] has every operation of a member. All protocols call these operations. [`admission`] decides whether they
//!   may begin, and when. These two use each other, because admission checks permissions and takes a cluster-wide lock.
//! - [`telemetry`] has the metrics of requests, and distributed tracing.

mod admin;
pub mod admission;
mod api;
mod connection;
pub mod gateway;
pub mod http;
pub mod lifecycle;
pub mod node;
mod peer_api;
pub mod proxy;
pub mod telemetry;
mod v2_api;

actd_kit::use_small_limits_in_tests!();
