//! Divides the file descriptors of the process between its parts, so that connections cannot use the descriptors that
//! the log and the store need.

use anyhow::{Context, bail};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Minimum number of descriptors that are reserved for the log, the store, other members and the runtimes. Clients
/// cannot use them.
const RESERVED: u64 = 150;
/// Minimum number of descriptors for open tables of the store. They are part of `RESERVED`.
const TABLES_MIN: u64 = 32;
/// Minimum number of descriptors for connections of other members. They are part of `RESERVED`.
const PEERS_MIN: u64 = 48;
/// Maximum number of descriptors for open tables of the store. More would have no benefit.
const TABLES_MAX: u64 = 900;
/// Maximum number of descriptors for connections of other members. More would have no benefit.
const PEERS_MAX: u64 = 1024;
/// `RESERVED` covers this many runtimes. Each further one needs `DESCRIPTORS_PER_RUNTIME` descriptors.
const RUNTIMES_IN_RESERVED: u64 = 4;
const DESCRIPTORS_PER_RUNTIME: u64 = 5;
/// Minimum number of client connections, even if the process may open only a few files.
const CLIENTS_MIN: u64 = 16;
/// A sixteenth of the clients' connections, within these bounds, is reserved for the metrics listeners, which must
/// respond even when all other connections are in use. They never get more than a quarter.
const METRICS_CONNECTIONS_MIN: usize = 16;
const METRICS_CONNECTIONS_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Descriptors {
    /// Maximum number of client connections, for all listeners together.
    pub clients: usize,
    /// Maximum number of incoming connections of other members.
    pub peers: usize,
    /// Maximum number of tables of the store that are kept open.
    pub tables: usize,
}

impl Descriptors {
    /// Raises the soft limit of open files to the hard limit, as Go programs do. Then divides the descriptors between
    /// clients, members and the store.
    pub(crate) fn of_this_process(runtimes: usize) -> anyhow::Result<Self> {
        let limit = getrlimit(Resource::Nofile);
        if limit.current != limit.maximum {
            let raised = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
            raised.context("cannot raise the open file limit to the hard limit")?;
        }
        Self::divide(limit.maximum.unwrap_or(u64::MAX), runtimes as u64)
    }

    /// Returns the maximum number of connections to the client listeners, and to the metrics listeners.
    pub(crate) fn connection_limits(&self, has_metrics_listeners: bool) -> (usize, usize) {
        let wanted = (self.clients / 16).clamp(METRICS_CONNECTIONS_MIN, METRICS_CONNECTIONS_MAX);
        let metrics = if has_metrics_listeners { wanted.min(self.clients / 4) } else { 0 };
        (self.clients - metrics, metrics)
    }

    fn divide(limit: u64, runtimes: u64) -> anyhow::Result<Self> {
        if limit <= RESERVED {
            bail!(
                "file descriptor limit of etcd process is too low; please set higher: it is {limit}, but must be above {RESERVED}"
            );
        }
        let tables = (limit / 16).clamp(TABLES_MIN, TABLES_MAX);
        // Each other member opens up to 24 connections: 16 for forwarded calls, the others for raft and probes. So
        // `PEERS_MIN` is enough for a cluster of three.
        let peers = (limit / 8).clamp(PEERS_MIN, PEERS_MAX);
        let more_runtimes = runtimes.saturating_sub(RUNTIMES_IN_RESERVED) * DESCRIPTORS_PER_RUNTIME;
        let reserved = RESERVED + (tables - TABLES_MIN) + (peers - PEERS_MIN) + more_runtimes;
        let clients = limit.saturating_sub(reserved).max(CLIENTS_MIN);
        // Connections are counted by a semaphore, which has a maximum of its own.
        let clients = usize::try_from(clients).unwrap_or(usize::MAX).min(tokio::sync::Semaphore::MAX_PERMITS);
        Ok(Self { clients, peers: peers as usize, tables: tables as usize })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_the_remaining_descriptors() {
        let divide = |limit, runtimes| Descriptors::divide(limit, runtimes).expect("enough");
        assert_eq!(divide(200, 2), Descriptors { clients: 50, peers: 48, tables: 32 });
        assert_eq!(divide(1024, 4), Descriptors { clients: 762, peers: 128, tables: 64 });
        assert_eq!(divide(1024, 64).clients, 462);
        assert_eq!(divide(151, 2).clients, 16);
        for limit in [300, 1_000, 10_000, 1 << 20] {
            let Descriptors { clients, peers, tables } = divide(limit, 4);
            // At least 70 descriptors remain for the log, the runtimes and the like.
            assert!((clients + peers + tables) as u64 + 70 <= limit, "{limit}");
        }
        assert_eq!(divide(200, 2).connection_limits(false), (50, 0));
        assert_eq!(divide(200, 2).connection_limits(true), (38, 12));
        assert_eq!(divide(1024, 4).connection_limits(true), (715, 47));
        assert!(divide(u64::MAX, 1).clients > 1 << 20);
        assert!(Descriptors::divide(150, 1).is_err());
    }
}
