//! Starts servers, and measures their use of CPU, memory and disk.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{StatusRequest, StatusResponse};
use common::{Client, Server, calls::block_on, pause, prepare_cluster_in, start_all, tls::TlsConnector};
use tonic::transport::{Channel, Endpoint};

use crate::{
    comparison::{ContextSwitches, cpu_time, disk_bytes, memory_bytes},
    options::Options,
};

/// Maximum time until a started server answers requests.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// One or more members of a cluster, all with the same program. The leader comes first.
pub struct Cluster {
    pub members: Vec<Server>,
    tls: Option<TlsConnector>,
}

/// Starts a new cluster for each of the [`Options::programs`].
pub fn start_each(options: &Options, members: usize) -> Vec<Cluster> {
    options.programs().map(|program| Cluster::start(options, program, members, &[])).collect()
}

impl Cluster {
    pub fn start(options: &Options, program: &Path, members: usize, flags: &[&str]) -> Self {
        let mut members = prepare_cluster_in(&options.args.data, program, members);
        members.iter_mut().for_each(|server| server.add_flags(flags));
        if let Some(authority) = &options.tls {
            members.iter_mut().for_each(|server| server.accept_tls(&authority.server_flags("server")));
        }
        start_all(&mut members);
        for server in &mut members {
            // Rarely, etcd 3.4 closes all connections after its start. Only a restart helps.
            if read_status(server).is_none() {
                server.kill();
                server.restart();
            }
        }
        members.sort_by_cached_key(|server| !is_leader(server));
        Self { members, tls: options.tls.as_ref().map(|authority| authority.connector()) }
    }

    /// Opens a connection for load. Connections are distributed over all members, beginning with the leader.
    pub fn connect(&self, connection: usize) -> impl Future<Output = Channel> + Send + 'static {
        let server = &self.members[connection % self.members.len()];
        let address = if self.tls.is_some() { server.tls_endpoint() } else { server.endpoint() };
        let endpoint = Endpoint::from_shared(address).expect("the address is valid").tcp_nodelay(true);
        let tls = self.tls.clone();
        async move {
            let connected = match tls {
                None => endpoint.connect().await,
                Some(tls) => endpoint.connect_with_connector(tls).await,
            };
            connected.expect("the server accepts connections")
        }
    }

    /// CPU time of all members.
    pub fn cpu_time(&self) -> Duration {
        self.members.iter().map(|server| cpu_time(server.pid())).sum()
    }

    /// Context switches of all members.
    pub fn context_switches(&self) -> ContextSwitches {
        ContextSwitches::read(self.members.iter().map(Server::pid))
    }

    /// Resident memory of the leader.
    pub fn memory_bytes(&self) -> f64 {
        self.memory("VmRSS:")
    }

    /// Returns a value of the leader's `/proc/PID/status` in bytes.
    pub fn memory(&self, field: &str) -> f64 {
        memory_bytes(self.members[0].pid(), field)
    }

    /// Space that the leader uses on disk, without its log. The size of the log does not depend on the stored data.
    pub fn store_bytes(&self) -> f64 {
        let member = self.members[0].data_dir().join("member");
        let parts = fs::read_dir(member).expect("the data directory exists").flatten();
        parts.filter(|part| part.file_name() != "wal").map(|part| disk_bytes(&part.path())).sum::<u64>() as f64
    }
}

fn is_leader(server: &Server) -> bool {
    let status = read_status(server).expect("the server responds");
    status.header.expect("the response has a header").member_id == status.leader
}

/// Tries for up to [`START_TIMEOUT`], because etcd 3.4 can close a connection shortly after its start.
pub fn read_status(server: &Server) -> Option<StatusResponse> {
    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline {
        let response = block_on(async { Client::connect(server).await.maintenance.status(StatusRequest {}).await });
        if let Ok(status) = response {
            return Some(status.into_inner());
        }
        pause();
    }
    None
}
