//! Tests who may do what: users and roles, TLS, the peer port, the audit log, and published vulnerabilities.

mod advisories;
mod audit;
mod auth;
mod authorities;
#[cfg(feature = "all-tests")]
mod chains;
mod metrics_port;
mod peer_port;
mod terminal;
mod tls;
