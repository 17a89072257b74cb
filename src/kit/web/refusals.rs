//! Counts requests and connections of clients that this member has refused, by reason. Logs failed TLS handshakes.

use std::{
    collections::BTreeMap,
    io,
    sync::{Mutex, PoisonError},
};

use actd_client::tls::{ListenerKind, Rejected};

use crate::logs::PerCauseLogLimiter;

/// Maximum number of different reasons. All further ones count as `other reasons`.
const REASONS_MAX: usize = 32;

static COUNTS: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());

pub fn count(reason: &str) {
    let mut counts = COUNTS.lock().unwrap_or_else(PoisonError::into_inner);
    let reason = if counts.len() < REASONS_MAX || counts.contains_key(reason) { reason } else { "other reasons" };
    *counts.entry(reason.to_owned()).or_default() += 1;
}

/// Returns the numbers since the process started.
pub fn counts() -> BTreeMap<String, u64> {
    COUNTS.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Logs a rejected connection in the format of etcd, at most once per second for each reason. If the client itself has
/// closed the connection, the level is debug, because health checks often only open and close a connection.
pub fn log_rejected(rejected: &Rejected) {
    static LIMITER: PerCauseLogLimiter = PerCauseLogLimiter::new();
    let message = match rejected.listener_kind {
        ListenerKind::Peers => "rejected connection on peer endpoint",
        _ => "rejected connection on client endpoint",
    };
    let client_address = rejected.client_address.map(|address| address.to_string()).unwrap_or_default();
    if rejected.error.kind() == io::ErrorKind::UnexpectedEof {
        tracing::debug!(
            "remote-addr" = client_address,
            "server-name" = rejected.server_name,
            error = %rejected.error,
            "{message}"
        );
        return;
    }
    if rejected.listener_kind != ListenerKind::Peers {
        count(&format!("TLS handshake failed: {}", rejected.error));
    }
    let Some(suppressed) = LIMITER.admit(&format!("{message}: {}", rejected.error)) else { return };
    match &rejected.identity {
        None => tracing::warn!(
            "remote-addr" = client_address,
            "server-name" = rejected.server_name,
            error = %rejected.error,
            suppressed,
            "{message}"
        ),
        Some(identity) => tracing::warn!(
            "remote-addr" = client_address,
            "server-name" = rejected.server_name,
            "ip-addresses" = ?identity.ip_addresses,
            "dns-names" = ?identity.dns_names,
            error = %rejected.error,
            suppressed,
            "{message}"
        ),
    }
}
