//! What the exam does to the network and to the cores.

use std::{
    net::TcpListener,
    process::{Child, Command},
    time::Duration,
};

use common::{CpuQuota, Server, tls::Authority};

use crate::cluster::relay::Network;

/// Puts a relay in front of each member's peer port.
pub(crate) fn connect_through(network: &Network, members: &mut [Server]) {
    let mut cluster = Vec::new();
    for (id, member) in members.iter_mut().enumerate() {
        let listener = TcpListener::bind(("127.0.0.1", common::free_ports::<1>()[0])).unwrap();
        listener.set_nonblocking(true).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        network.relay(listener, tokio::sync::watch::channel(id as u64).1, member.peer_port);
        member.add_flags(&[format!("--initial-advertise-peer-urls={url}")]);
        cluster.push(format!("n{id}={url}"));
    }
    members.iter_mut().for_each(|member| member.add_flags(&[format!("--initial-cluster={}", cluster.join(","))]));
}

/// Lets the members use TLS on their peer ports.
pub(super) fn use_peer_certificates(authority: &Authority, members: &mut [Server]) {
    let url = |member: &Server| format!("https://127.0.0.1:{}", member.peer_port);
    let cluster = Vec::from_iter(members.iter().enumerate().map(|(n, member)| format!("n{n}={}", url(member))));
    for (n, member) in members.iter_mut().enumerate() {
        let name = format!("n{n}");
        authority.sign(&name);
        member.add_flags(&[
            format!("--listen-peer-urls={}", url(member)),
            format!("--initial-advertise-peer-urls={}", url(member)),
            format!("--initial-cluster={}", cluster.join(",")),
            format!("--peer-cert-file={}", authority.file(&name, "crt").display()),
            format!("--peer-key-file={}", authority.file(&name, "key").display()),
            format!("--peer-trusted-ca-file={}", authority.file("ca", "crt").display()),
            "--peer-client-cert-auth".to_owned(),
        ]);
    }
}

/// The packet filter of a new network namespace.
pub(crate) struct Firewall(());

impl Firewall {
    /// Moves this thread, and the threads and processes that it starts later, to the namespace.
    pub(crate) fn enter() -> Self {
        // SAFETY: The call accesses no memory.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0, "a network namespace needs root");
        assert!(Command::new("ip").args(["link", "set", "lo", "up", "mtu", "1500"]).status().unwrap().success());
        nft("add table ip exam; add chain ip exam input { type filter hook input priority 0; }");
        Self(())
    }

    pub(crate) fn drop_packets(&self, condition: &str) {
        nft(&format!("add rule ip exam input {condition} drop"));
    }
}

fn nft(commands: &str) {
    assert!(Command::new(common::tool("nft")).arg(commands).status().unwrap().success(), "{commands}");
}

pub(super) struct BusyLoop(Child);

impl BusyLoop {
    pub(super) fn start() -> Self {
        Self(Command::new("timeout").args(["--foreground", "240", "sh", "-c", "while :; do :; done"]).spawn().unwrap())
    }
}

impl Drop for BusyLoop {
    fn drop(&mut self) {
        // `timeout` passes this signal on.
        let _ = rustix::process::kill_process(rustix::process::Pid::from_child(&self.0), rustix::process::Signal::TERM);
        let _ = self.0.wait();
    }
}

/// Gives a member only a part of a core, until the result is dropped.
pub(crate) fn throttle(member: &Server, cores: f64) -> CpuQuota {
    CpuQuota::start(member, cores, Duration::from_millis(100)).expect("needs root and a cgroup that limits the CPU")
}
