//! Members as real processes, which reach each other only through the relay.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use actd_client::pb::etcdserverpb::{
    HashKvRequest, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, StatusRequest, StatusResponse,
};
use actd_store::cluster::bootstrap::InitialCluster;
use common::{Client, eventually_async, repeat_while_refused};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint};

use crate::cluster::relay::Network;

/// Timeout for everything that a test waits for.
pub const TIMEOUT: Duration = Duration::from_secs(40);

pub struct Member {
    pub name: String,
    pub id: u64,
    /// Tells the relay the ID of this member, which is not known yet when the relay starts.
    id_sender: watch::Sender<u64>,
    network: Network,
    dir: TempDir,
    pub client_port: u16,
    /// The peer port of the process. Other members connect to `relay_port`, and the relay forwards to this port.
    pub peer_port: u16,
    relay_port: u16,
    /// Aborting the relay closes the connections to this member, and lets the kernel refuse new ones.
    pub relay: tokio::task::AbortHandle,
    child: Option<Child>,
    initial_cluster: String,
    initial_cluster_state: &'static str,
    program: PathBuf,
    flags: Vec<String>,
}

pub struct Cluster {
    pub members: Vec<Member>,
    pub network: Network,
    /// Flags of new members.
    pub flags: Vec<String>,
    /// Program of new members.
    pub program: PathBuf,
    /// Contains the directories of the members.
    parent_dir: PathBuf,
    last_member_number: usize,
}

impl Member {
    pub fn new(name: String, parent_dir: &Path, network: &Network, program: PathBuf, flags: Vec<String>) -> Self {
        let relay = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a free port");
        relay.set_nonblocking(true).expect("configure the socket");
        let relay_port = relay.local_addr().expect("a bound socket").port();
        let [client_port, peer_port] = common::free_ports();
        let (id_sender, id) = watch::channel(0);
        let relay = network.relay(relay, id, peer_port);
        let dir = tempfile::Builder::new().prefix("member-").tempdir_in(parent_dir).expect("create a directory");
        Self {
            name,
            id: 0,
            id_sender,
            network: network.clone(),
            dir,
            client_port,
            peer_port,
            relay_port,
            relay,
            child: None,
            initial_cluster: String::new(),
            initial_cluster_state: "new",
            program,
            flags,
        }
    }

    pub fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.relay_port)
    }

    /// Sets the ID by which the relay knows this member.
    pub fn set_id(&mut self, id: u64) {
        self.id = id;
        self.id_sender.send_replace(id);
    }

    pub fn name_and_url(&self) -> String {
        format!("{}={}", self.name, self.peer_url())
    }

    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port)
    }

    /// A channel that connects on first use and reconnects if necessary.
    pub fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(self.endpoint()).expect("the address is valid");
        endpoint.connect_timeout(Duration::from_secs(1)).connect_lazy()
    }

    pub fn client(&self) -> Client {
        Client::from_channel(self.channel())
    }

    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    pub fn start(&mut self) {
        self.start_with(&[]);
    }

    /// Starts the member through the command `wrapper`, which must not change the id of the process.
    pub fn start_with(&mut self, wrapper: &[&str]) {
        assert!(self.child.is_none(), "{} is already running", self.name);
        let log = File::options().create(true).append(true).open(self.log_path()).expect("the log file opens");
        let client = self.endpoint();
        let mut words = wrapper.iter().map(PathBuf::from).chain([self.program.clone()]);
        let child = Command::new(words.next().expect("a program"))
            .args(words)
            .args([
                format!("--name={}", self.name),
                format!("--data-dir={}", self.dir.path().join("data").display()),
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
                format!("--listen-peer-urls=http://127.0.0.1:{}", self.peer_port),
                format!("--initial-advertise-peer-urls={}", self.peer_url()),
                format!("--initial-cluster={}", self.initial_cluster),
                format!("--initial-cluster-state={}", self.initial_cluster_state),
            ])
            .args(&self.flags)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("duplicate the handle"))
            .stderr(log)
            .spawn()
            .unwrap_or_else(|e| panic!("{} does not start: {e}", self.program.display()));
        self.network.set_process(self.id, child.id());
        self.child = Some(child);
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Deletes all data. At the next start, the member tries to join the running cluster with its old URLs.
    pub fn wipe(&mut self) {
        assert!(self.child.is_none(), "{} is running", self.name);
        std::fs::remove_dir_all(self.data_dir()).expect("the data can be deleted");
        self.initial_cluster_state = "existing";
    }

    /// Adds a flag for the following starts.
    pub fn add_flag(&mut self, flag: &str) {
        self.flags.push(flag.to_owned());
    }

    /// Removes a flag for the following starts.
    pub fn remove_flag(&mut self, flag: &str) {
        self.flags.retain(|given| given != flag);
    }

    /// Returns the output of all processes of this member so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Returns whether the process has ended by itself.
    pub fn has_ended(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().expect("the child process exists").is_some())
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the process is running").id()
    }

    /// CPU time of the process; zero if it is not running.
    pub fn cpu_time(&self) -> Duration {
        let Some(child) = &self.child else { return Duration::ZERO };
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id())).expect("the child process exists");
        // The fields after the name in parentheses: the state, 10 numbers, then user and system time in units of 10 ms.
        let (_, fields) = stat.rsplit_once(')').expect("a name in parentheses");
        let ticks =
            fields.split_ascii_whitespace().skip(11).take(2).map(|n| n.parse::<u64>().expect("the value is a number"));
        Duration::from_millis(10 * ticks.sum::<u64>())
    }

    fn log_path(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    fn signal(&self, signal: Signal) {
        let child = self.child.as_ref().expect("the process is running");
        kill_process(Pid::from_child(child), signal).expect("signal the child process");
    }

    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends SIGTERM and waits until the process has ended.
    pub async fn terminate(&mut self) {
        self.signal(Signal::TERM);
        self.wait_until_ended().await;
    }

    /// Waits until the process has ended by itself, and returns the exit code.
    pub async fn wait_until_ended(&mut self) -> Option<i32> {
        let child = self.child.as_mut().expect("the process is running");
        let status = eventually_async(async || child.try_wait().expect("the child process exists")).await;
        self.child = None;
        status.code()
    }

    pub async fn status(&self) -> Option<StatusResponse> {
        let mut client = self.client().maintenance;
        let call = tokio::time::timeout(Duration::from_secs(1), client.status(StatusRequest {}));
        Some(call.await.ok()?.ok()?.into_inner())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- last log lines of {} ---", self.name);
            for line in &lines[lines.len().saturating_sub(25)..] {
                eprintln!("{}", line.chars().take(300).collect::<String>());
            }
        }
        self.kill();
    }
}

impl Cluster {
    /// Starts a new cluster of `n` members and waits until all of them serve.
    pub async fn start(n: usize, flags: &[&str]) -> Self {
        Self::start_in(std::env::temp_dir(), n, flags).await
    }

    /// Like `start`, but with the data in this directory.
    pub async fn start_in(parent_dir: PathBuf, n: usize, flags: &[&str]) -> Self {
        // If the test's process stalls, the relay silences the leader. With this flag, that takes a second instead of
        // 400 ms.
        let flags = &[&["--heartbeat-interval=100"], flags].concat();
        Self::start_programs_in(parent_dir, &vec![common::server_under_test(); n], flags).await
    }

    /// Like `start`, but with this program instead of actd.
    pub async fn start_program(program: PathBuf, n: usize, flags: &[&str]) -> Self {
        Self::start_programs(&vec![program; n], flags).await
    }

    /// Starts a new cluster with one member for each program.
    pub async fn start_programs(programs: &[PathBuf], flags: &[&str]) -> Self {
        Self::start_programs_in(std::env::temp_dir(), programs, flags).await
    }

    async fn start_programs_in(parent_dir: PathBuf, programs: &[PathBuf], flags: &[&str]) -> Self {
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let program = PathBuf::new();
        let mut cluster = Self {
            members: Vec::new(),
            network: Network::default(),
            flags,
            program,
            parent_dir,
            last_member_number: 0,
        };
        for program in programs {
            cluster.program.clone_from(program);
            cluster.add_stopped_member();
        }
        let urls: Vec<String> = cluster.members.iter().map(Member::name_and_url).collect();
        // The relay must know the IDs before the members start.
        let initial_cluster = InitialCluster::parse(&urls.join(",")).expect("a list of members");
        let new_cluster = initial_cluster.new_cluster("etcd-cluster");
        for member in &mut cluster.members {
            member.set_id(new_cluster.member_id(&member.name).expect("an initial member"));
            member.initial_cluster = urls.join(",");
            member.start();
        }
        // A majority can elect a leader before the other members listen.
        cluster.wait_for_agreement().await;
        cluster
    }

    fn add_stopped_member(&mut self) -> usize {
        self.last_member_number += 1;
        let name = format!("m{}", self.last_member_number);
        self.members.push(Member::new(name, &self.parent_dir, &self.network, self.program.clone(), self.flags.clone()));
        self.members.len() - 1
    }

    pub fn restart(&mut self, i: usize) {
        self.members[i].start();
    }

    /// Waits for a leader that a majority knows. Returns its position in `members`.
    pub async fn wait_for_leader(&self) -> usize {
        eventually_async(async || self.leader().await.ok_or("no leader")).await
    }

    /// The leader of the highest term, if a majority knows it. A killed one does not count: the others still report it
    /// until their election timeout.
    pub async fn leader(&self) -> Option<usize> {
        let mut reports: Vec<(u64, u64)> = Vec::new();
        for member in self.members.iter().filter(|m| m.is_running()) {
            if let Some(status) = member.status().await {
                reports.push((status.raft_term, status.leader));
            }
        }
        let newest_term = reports.iter().map(|(term, _)| *term).max()?;
        let reported_leaders: Vec<u64> =
            reports.iter().filter(|report| report.0 == newest_term && report.1 != 0).map(|report| report.1).collect();
        if reported_leaders.len() * 2 <= self.members.len() {
            return None;
        }
        self.members.iter().position(|member| member.id == reported_leaders[0] && member.is_running())
    }

    /// Waits until all running members report the same leader and term. Returns the leader's position in `members`, and
    /// the term.
    pub async fn wait_for_agreement(&self) -> (usize, u64) {
        eventually_async(async || {
            let mut reported = Vec::new();
            for member in self.members.iter().filter(|m| m.is_running()) {
                reported.push(member.status().await.map(|status| (status.leader, status.raft_term)));
            }
            if let Some((leader, term)) = reported[0]
                && reported.iter().all(|other| *other == reported[0])
                && let Some(leader) = self.members.iter().position(|member| member.id == leader)
            {
                return Ok((leader, term));
            }
            Err(format!("the members report different leaders: {reported:?}"))
        })
        .await
    }

    pub fn ids(&self) -> Vec<u64> {
        self.members.iter().map(|m| m.id).collect()
    }

    /// Adds a new member through the member `via`, and starts the new member. Returns its position in `members`.
    pub async fn add(&mut self, via: usize, is_learner: bool) -> usize {
        let new = self.add_without_start(via, is_learner).await;
        self.members[new].start();
        new
    }

    pub async fn add_without_start(&mut self, via: usize, is_learner: bool) -> usize {
        let new = self.add_stopped_member();
        let request = MemberAddRequest { peer_urls: vec![self.members[new].peer_url()], is_learner };
        // Connections count as healthy only after some seconds, so the request is repeated.
        let add = async || self.members[via].client().cluster.member_add(request.clone()).await;
        let added = repeat_while_refused("unhealthy", add).await.into_inner();
        let urls: Vec<String> = self.members.iter().map(Member::name_and_url).collect();
        let member = &mut self.members[new];
        member.set_id(added.member.expect("the member").id);
        member.initial_cluster = urls.join(",");
        member.initial_cluster_state = "existing";
        new
    }

    /// Promotes a learner through the member `via`, and waits until the promoted member has applied this.
    /// The call includes `token`. For etcd before 3.7, `token` must be `None`, because these releases refuse
    /// tokens while authentication is disabled.
    pub async fn promote(&self, via: usize, learner: usize, token: Option<&str>) {
        // Reference: semantics.md C-15
        let id = self.members[learner].id;
        repeat_while_refused("in sync", async || {
            let mut request = tonic::Request::new(MemberPromoteRequest { id });
            if let Some(token) = token {
                request.metadata_mut().insert("token", token.parse().expect("a token"));
            }
            self.members[via].client().cluster.member_promote(request).await
        })
        .await;
        eventually_async(async || self.members[learner].status().await.is_some_and(|status| !status.is_learner)).await;
    }

    /// Removes a member through the member `via`. If the removed member is running, waits until its process ends by
    /// itself. Returns the removed member, which still has its data.
    pub async fn remove(&mut self, via: usize, removed: usize) -> Member {
        // Reference: semantics.md C-17
        let id = self.members[removed].id;
        let remove = async || self.members[via].client().cluster.member_remove(MemberRemoveRequest { id }).await;
        repeat_while_refused("unhealthy", remove).await;
        let mut member = self.members.remove(removed);
        if member.is_running() {
            let code = member.wait_until_ended().await;
            // etcd 3.4 may panic if a read arrives while it stops.
            let is_panic_of_etcd = code == Some(2) && member.log().contains("etcdserverpb._KV_Range_Handler");
            assert!(code == Some(0) || is_panic_of_etcd, "the removed member {} has ended with {code:?}", member.name);
        }
        member
    }

    /// Waits until all members have the same revision and the same hash.
    pub async fn wait_until_equal(&self) {
        eventually_async(async || {
            let mut hashes = Vec::new();
            for member in &self.members {
                let mut client = member.client().maintenance;
                let call = tokio::time::timeout(Duration::from_secs(5), client.hash_kv(HashKvRequest { revision: 0 }));
                if let Ok(Ok(answer)) = call.await {
                    let answer = answer.into_inner();
                    let revision = answer.header.map_or(0, |header| header.revision);
                    hashes.push((revision, answer.compact_revision, answer.hash));
                }
            }
            if hashes.len() == self.members.len() && hashes.windows(2).all(|pair| pair[0] == pair[1]) {
                return Ok(());
            }
            let same_revision = hashes.windows(2).all(|pair| pair[0].0 == pair[1].0 && pair[0].1 == pair[1].1);
            assert!(
                hashes.len() != self.members.len() || !same_revision,
                "the members have different data at the same revision (revision, compact revision, hash): {hashes:?}"
            );
            Err(format!("the members have different revisions: {hashes:?}"))
        })
        .await;
    }

    /// The highest term that a running member reports.
    pub async fn term(&self) -> u64 {
        let mut term = 0;
        for member in self.members.iter().filter(|m| m.is_running()) {
            term = term.max(member.status().await.map_or(0, |s| s.raft_term));
        }
        term
    }
}
