//! Puts the actors together as a member, and serves clients.
//!
//! - [`lifecycle`] starts and stops a member, and connects its actors. Begin here.
//! - [`telemetry`] has the metrics of requests, and distributed tracing.
//! - [`node`] has every operation of a member. All protocols call these operations, and keep no state of their own.
//! - [`admission`] decides whether these operations may begin, and when: gates, budgets and load shedding.
//! - [`http`] accepts the connections of clients, and passes their requests to [`api`] (gRPC), [`gateway`] (JSON), [`v2_api`]
//!   or [`admin`] (health, metrics, actors and the dashboard).
//! - [`peer_api`] answers the calls of other members, except for raft's messages.
//! - [`proxy`] has the TCP gateway and the gRPC proxy, which run without a member.

mod admin;
pub mod admission;
mod api;
pub mod gateway;
pub mod http;
pub mod lifecycle;
pub mod node;
mod peer_api;
pub mod proxy;
pub mod telemetry;
mod v2_api;

actd_kit::use_small_limits_in_tests!();
