//! Starts clusters, also with a network or disks that can have faults. Finds their leader, and changes them.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{MemberAddRequest, MemberPromoteRequest, StatusRequest};
use common::{
    Client, CpuQuota, Server,
    calls::{block_on, get},
    eventually_async, prepare_cluster_in, start_all,
    tls::{Authority, TlsConnector},
};
use rustix::process::{Pid, Signal, kill_process};
use tonic::transport::{Channel, Endpoint};

use super::{
    Options, TIMEOUT, cpu_time,
    disk::Disk,
    network::{LOCAL, Link, Network, REMOTE},
    proxy::Proxy,
    requests::key,
    syncs::SyncDelay,
    within_timeout,
};

/// The flag that removes the limit on the size of the data.
pub const NO_QUOTA: &str = "--quota-backend-bytes=-1";

/// The number of members, and what connects them.
#[derive(Clone, Copy)]
pub enum Setup {
    Three,
    ThreeBehindProxies,
    FiveWithTls,
    ThreeWith(Link),
}

#[derive(Clone, Copy, PartialEq)]
pub enum DiskFault {
    /// Each sync is delayed by this time.
    Syncs(Duration),
    Freeze,
    Full,
}

/// One or more members, all with the same program.
pub struct Cluster {
    /// IMPORTANT: This is the first field, so that the members stop before their network and their disks go away.
    pub members: Vec<Server>,
    /// Set if the members serve clients with TLS.
    tls: Option<TlsConnector>,
    /// The certificate authority of [`Setup::FiveWithTls`].
    pub authority: Option<Authority>,
    pub network: Option<Network>,
    pub proxies: Vec<Proxy>,
    /// Empty, unless the cluster is from [`Self::start_on_own_disks`].
    delays: Vec<SyncDelay>,
    /// Like `delays`, but also empty without root.
    disks: Vec<Disk>,
    /// The directory that receives the logs of the members at the end.
    logs: Option<PathBuf>,
}

impl Cluster {
    fn new(options: &Options, members: Vec<Server>) -> Self {
        Self {
            members,
            tls: None,
            authority: None,
            network: None,
            proxies: Vec::new(),
            delays: Vec::new(),
            disks: Vec::new(),
            logs: options.value("--logs"),
        }
    }

    /// Starts a cluster without faults. The leader comes first.
    pub fn start(options: &Options, program: &Path, members: usize, flags: &[&str]) -> Self {
        let mut cluster = Self::new(options, prepare_members(options, program, members, flags));
        if let Some(authority) = &options.tls {
            cluster.members.iter_mut().for_each(|server| server.accept_tls(&authority.server_flags("server")));
            cluster.tls = Some(authority.connector());
        }
        start_all(&mut cluster.members);
        let leader = cluster.current_leader();
        cluster.members[..=leader.position].rotate_right(1);
        cluster
    }

    /// Starts a cluster in which any member can be the leader. Fails if this machine cannot provide the network.
    pub fn start_with(options: &Options, program: &Path, setup: Setup, flags: &[&str]) -> Result<Self, String> {
        // The members choose their ports in the network that this thread has entered.
        let network = match setup {
            Setup::ThreeWith(link) => Some(Network::enter(link).ok_or("needs root, `ip` and TUN devices")?),
            _ => None,
        };
        let count = if matches!(setup, Setup::FiveWithTls) { 5 } else { 3 };
        let mut cluster = Self::new(options, prepare_members(options, program, count, flags));
        cluster.network = network;
        match setup {
            Setup::Three | Setup::ThreeWith(_) => {}
            Setup::ThreeBehindProxies => {
                cluster.proxies = cluster.members.iter().map(|member| Proxy::start(member.peer_port)).collect();
            }
            Setup::FiveWithTls => cluster.use_tls_everywhere(),
        }
        cluster.set_peer_urls();
        start_all(&mut cluster.members);
        Ok(cluster)
    }

    /// Starts a cluster for [`Self::begin_fault`]. Any member can be the leader.
    pub fn start_on_own_disks(options: &Options, program: &Path, members: usize) -> Result<Self, String> {
        let mut cluster = Self::new(options, prepare_members(options, program, members, &[NO_QUOTA]));
        cluster.disks = cluster.members.iter().map_while(|member| Disk::mount(member.dir().join("disk"))).collect();
        for member in &mut cluster.members {
            member.add_flags(&[format!("--data-dir={}", member.dir().join("disk/data").display())]);
            let delay = SyncDelay::spawn(member).map_err(|error| format!("cannot delay syncs: {error}"))?;
            cluster.delays.push(delay);
        }
        cluster.members.iter_mut().for_each(Server::wait_until_healthy);
        Ok(cluster)
    }

    fn use_tls_everywhere(&mut self) {
        let authority = Authority::generate();
        authority.sign("member");
        for member in &mut self.members {
            let [certificate, key] = authority.server_flags("member");
            member.accept_tls(&[&certificate, &key]);
            let peer_flags = [certificate, key, authority.trust_flag(), "--client-cert-auth".to_owned()];
            member.add_flags(&peer_flags.map(|flag| flag.replacen("--", "--peer-", 1)));
        }
        self.tls = Some(authority.connector());
        self.authority = Some(authority);
    }

    /// Lets the members reach each other through the network or the proxies, if there are any.
    fn set_peer_urls(&mut self) {
        let scheme = if self.authority.is_some() { "https" } else { "http" };
        let (local, remote) = if self.network.is_some() { (LOCAL, REMOTE) } else { ("127.0.0.1", "127.0.0.1") };
        let mut advertised = Vec::new();
        for (i, member) in self.members.iter().enumerate() {
            let port = self.proxies.get(i).map_or(member.peer_port, |proxy| proxy.port);
            advertised.push(format!("{scheme}://{remote}:{port}"));
        }
        let all: Vec<_> = advertised.iter().enumerate().map(|(i, url)| format!("n{i}={url}")).collect();
        for (member, url) in self.members.iter_mut().zip(advertised) {
            member.add_flags(&[
                format!("--listen-peer-urls={scheme}://{local}:{}", member.peer_port),
                format!("--initial-advertise-peer-urls={url}"),
                format!("--initial-cluster={}", all.join(",")),
            ]);
        }
    }

    /// Starts a new cluster for each of the [`Options::programs`].
    pub fn start_each(options: &Options, members: usize) -> Vec<Self> {
        options.programs().map(|program| Self::start(options, &program, members, &[])).collect()
    }

    /// The member that was the leader after [`Self::start`].
    pub fn leader(&self) -> &Server {
        &self.members[0]
    }

    /// Waits until a member is the leader.
    pub fn current_leader(&self) -> Leader {
        block_on(find_leader(&self.members, None))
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

    pub fn signal(&self, position: usize, signal: Signal) {
        let pid = Pid::from_raw(self.members[position].pid().cast_signed()).expect("a process id");
        kill_process(pid, signal).expect("signal the member");
    }

    /// Returns whether the disks can freeze and fill up. Syncs can be delayed in any case.
    pub fn has_own_disks(&self) -> bool {
        self.disks.len() == self.members.len()
    }

    pub fn begin_fault(&self, member: usize, fault: DiskFault) {
        match fault {
            DiskFault::Syncs(delay) => self.delays[member].set(delay),
            DiskFault::Freeze => self.disks[member].freeze(),
            DiskFault::Full => self.disks[member].fill(),
        }
    }

    pub fn end_fault(&self, member: usize, fault: DiskFault) {
        match fault {
            DiskFault::Syncs(_) => self.delays[member].set(Duration::ZERO),
            DiskFault::Freeze => self.disks[member].unfreeze(),
            DiskFault::Full => self.disks[member].free(),
        }
    }

    /// Starts a dead member again, so that its syncs can still be delayed. Does not wait until it is healthy.
    pub fn respawn_on_own_disk(&mut self, member: usize) {
        self.delays[member] = SyncDelay::spawn(&mut self.members[member]).expect("it has worked before");
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let Some(dir) = &self.logs else { return };
        for member in &self.members {
            let path = dir.join(format!("{}.log", member.client_port));
            match fs::create_dir_all(dir).and_then(|()| fs::write(&path, member.log())) {
                Ok(()) => println!("  log: {}", path.display()),
                Err(error) => eprintln!("cannot write {}: {error}", path.display()),
            }
        }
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

/// Starts a cluster without TLS. Unlike with [`Cluster::start`], any of the members can be the leader.
pub fn start_members(options: &Options, program: &Path, count: usize, flags: &[&str]) -> Vec<Server> {
    let mut members = prepare_members(options, program, count, flags);
    start_all(&mut members);
    members
}

/// Limits a server to a part of a core, until the result is dropped. A small server is at its limit long before the
/// clients on the same machine are. The period is short, so that the server pauses for only a few milliseconds at a
/// time.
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
