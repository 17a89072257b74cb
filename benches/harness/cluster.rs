//! Starts clusters, finds their leader, and changes them.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{MemberAddRequest, MemberPromoteRequest, StatusRequest};
use common::{
    Client, CpuQuota, Server,
    calls::{block_on, get},
    eventually_async, prepare_cluster_in, start_all,
    tls::TlsConnector,
};
use rustix::process::Signal;
use tonic::transport::{Channel, Endpoint};

use super::{Options, TIMEOUT, cpu_time, requests::key, within_timeout};

/// The flag that removes the limit on the size of the data.
pub const NO_QUOTA: &str = "--quota-backend-bytes=-1";

/// One or more members, all with the same program. The leader comes first.
pub struct Cluster {
    pub members: Vec<Server>,
    tls: Option<TlsConnector>,
}

impl Cluster {
    pub fn start(options: &Options, program: &Path, members: usize, flags: &[&str]) -> Self {
        let mut members = prepare_members(options, program, members, flags);
        if let Some(authority) = &options.tls {
            members.iter_mut().for_each(|server| server.accept_tls(&authority.server_flags("server")));
        }
        start_all(&mut members);
        let leader = block_on(find_leader(&members, None));
        members[..=leader.position].rotate_right(1);
        Self { members, tls: options.tls.as_ref().map(|authority| authority.connector()) }
    }

    /// Starts a new cluster for each of the [`Options::programs`].
    pub fn start_each(options: &Options, members: usize) -> Vec<Self> {
        options.programs().map(|program| Self::start(options, &program, members, &[])).collect()
    }

    /// The member that was the leader at the start.
    pub fn leader(&self) -> &Server {
        &self.members[0]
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

    /// Compacts all old revisions, and waits until the server has removed them.
    pub fn compact(&self) {
        within_timeout(async {
            let mut client = Client::connect(self.leader()).await;
            let revision = client.revision().await;
            client.compact(revision, true).await.expect("the compaction succeeds");
        });
    }

    /// Stops the leader with `signal` and starts it again. Returns the time from the start of the process to the
    /// response to a linearizable get.
    pub fn restart_seconds(&mut self, signal: Signal) -> f64 {
        let server = &mut self.members[0];
        server.stop(signal);
        let start = Instant::now();
        server.restart();
        let response = within_timeout(async { Client::connect(server).await.range(get(key(0))).await });
        assert_eq!(response.expect("the get succeeds").count, 1, "the key exists after a restart");
        start.elapsed().as_secs_f64()
    }
}

/// Returns the members of a new cluster, without starting them.
pub fn prepare_members(options: &Options, program: &Path, count: usize, flags: &[&str]) -> Vec<Server> {
    let mut members = prepare_cluster_in(&options.data, program, count);
    for member in &mut members {
        member.add_flags(flags);
        member.start_timeout = TIMEOUT;
    }
    members
}

/// Starts a cluster without TLS. Unlike in a [`Cluster`], any of the members can be the leader.
pub fn start_members(options: &Options, program: &Path, count: usize, flags: &[&str]) -> Vec<Server> {
    let mut members = prepare_members(options, program, count, flags);
    start_all(&mut members);
    members
}

/// Limits a server to a part of a core, until the result is dropped. A small server is at its limit long before the clients
/// on the same machine are. The period is short, so that the server pauses for only a few milliseconds at a time.
pub fn limit_cpu(server: &Server, cores: f64) -> CpuQuota {
    CpuQuota::start(server, cores, Duration::from_millis(20)).expect("a CPU quota needs root and cgroups")
}

#[derive(Clone, Copy, PartialEq)]
pub struct Leader {
    pub position: usize,
    pub term: u64,
}

/// Waits until a member is the leader. Does not ask the member at the position `excluded`.
pub async fn find_leader(members: &[Server], excluded: Option<usize>) -> Leader {
    eventually_async(async || {
        let mut leaders = Vec::new();
        for (position, member) in members.iter().enumerate().filter(|(position, _)| Some(*position) != excluded) {
            let status = Client::connect(member).await.maintenance.status(StatusRequest {}).await;
            if let Ok(status) = status.map(tonic::Response::into_inner)
                && status.header.is_some_and(|header| header.member_id == status.leader)
            {
                leaders.push(Leader { position, term: status.raft_term });
            }
        }
        leaders.into_iter().max_by_key(|leader| leader.term).ok_or("the cluster has no leader")
    })
    .await
}

/// Adds a learner with its data below `data` to the cluster of `member`. Waits until it has caught up and was promoted
/// to a voter.
pub async fn add_voter(options: &Options, member: &Server, data: &Path) -> Server {
    let mut server = Server::prepare_in(data, &options.actd, &[NO_QUOTA]);
    server.start_timeout = TIMEOUT;
    let url = format!("http://127.0.0.1:{}", server.peer_port);
    let mut client = Client::connect(member).await;
    let add = MemberAddRequest { peer_urls: vec![url.clone()], is_learner: true };
    // For some seconds after the start of a member, the cluster refuses new ones.
    let added = eventually_async(async || client.cluster.member_add(add.clone()).await).await.into_inner();
    let id = added.member.expect("the response contains the member").id;
    let others = added.members.iter().filter(|member| member.id != id);
    let others = others.map(|member| format!("{}={}", member.name, member.peer_urls[0]));
    let initial_cluster: Vec<String> = others.chain([format!("new={url}")]).collect();
    server.join("new", &initial_cluster.join(","));
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = client.cluster.member_promote(MemberPromoteRequest { id }).await {
        assert!(Instant::now() < deadline, "cannot promote the new member: {error}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    server
}
