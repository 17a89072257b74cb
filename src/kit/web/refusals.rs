//! Counts requests and connections that this member has refused, by reason. Logs failed TLS handshakes.

use std::{
    collections::BTreeMap,
    io,
    sync::{Mutex, PoisonError},
};

use actd_client::{
    CertificateFault,
    ConnectionFault::{self, Certificate},
    tls::{ListenerKind, Rejected},
};

use crate::logs::PerCauseLogLimiter;

/// Maximum number of different reasons of one kind. All further ones count as `other reasons`.
const REASONS_MAX: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The member has no room for a request or a connection.
    Overload,
    /// A client lacks a password, a permission or a certificate.
    Denial,
    /// The peer port has not accepted a certificate.
    PeerCertificate,
    /// The operating system has failed to accept a connection.
    Accept,
}

/// Numbers since the process started.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// By kind and reason.
    pub refusals: BTreeMap<(Kind, String), u64>,
    /// By one of [`PORTS`], and one of [`handshake_reasons`].
    pub handshakes: BTreeMap<(&'static str, &'static str), u64>,
}

pub const PORTS: [&str; 2] = ["client", "peer"];

/// The labels for failed TLS handshakes in metrics.
const HANDSHAKE_REASONS: [(&str, &[ConnectionFault]); 8] = [
    ("refused_by_other_side", &[ConnectionFault::OwnCertificate, ConnectionFault::Alert]),
    ("no_certificate", &[Certificate(CertificateFault::Missing)]),
    ("unknown_authority", &[Certificate(CertificateFault::UnknownAuthority)]),
    ("expired", &[Certificate(CertificateFault::Expired)]),
    ("revoked", &[Certificate(CertificateFault::Revoked)]),
    ("wrong_name", &[Certificate(CertificateFault::WrongName)]),
    ("not_tls", &[ConnectionFault::NotTls]),
    ("timeout", &[ConnectionFault::Timeout]),
];
const OTHER_REASON: &str = "other";

static COUNTS: Mutex<Counts> = Mutex::new(Counts { refusals: BTreeMap::new(), handshakes: BTreeMap::new() });

pub fn count(kind: Kind, reason: &str) {
    let refusals = &mut COUNTS.lock().unwrap_or_else(PoisonError::into_inner).refusals;
    let key = (kind, reason.to_owned());
    let has_room = || refusals.keys().filter(|(known, _)| *known == kind).count() < REASONS_MAX;
    let key = if refusals.contains_key(&key) || has_room() { key } else { (kind, "other reasons".to_owned()) };
    *refusals.entry(key).or_default() += 1;
}

pub fn counts() -> Counts {
    COUNTS.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

pub fn handshake_reasons() -> impl Iterator<Item = &'static str> {
    HANDSHAKE_REASONS.into_iter().map(|(reason, _)| reason).chain([OTHER_REASON])
}

fn count_handshake(rejected: &Rejected) {
    let error = rejected.error.to_string();
    let fault = ConnectionFault::of(&rejected.error).unwrap_or(ConnectionFault::Tls);
    let known = HANDSHAKE_REASONS.into_iter().find(|(_, faults)| faults.contains(&fault));
    let reason = known.map_or(OTHER_REASON, |(reason, _)| reason);
    // The error for an expired certificate contains the current time, so no two are equal.
    let is_expired = fault == Certificate(CertificateFault::Expired);
    let error = if is_expired { "tls: certificate has expired or is not yet valid" } else { &error };
    let is_peer_port = rejected.listener_kind == ListenerKind::Peers;
    if !is_peer_port {
        count(Kind::Denial, &format!("TLS handshake failed: {error}"));
    } else if matches!(fault, Certificate(_)) {
        count(Kind::PeerCertificate, error);
    }
    let port = PORTS[usize::from(is_peer_port)];
    *COUNTS.lock().unwrap_or_else(PoisonError::into_inner).handshakes.entry((port, reason)).or_default() += 1;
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
    count_handshake(rejected);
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
