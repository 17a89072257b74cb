//! Starts a cluster with TLS between its members, with proxies before them, or with a network that has faults.

use std::{fs, path::PathBuf};

use common::{Server, calls::block_on, start_all, tls::Authority};
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{Leader, find_leader, prepare_members};
use crate::{
    Run,
    network::{LOCAL, Link, Network, REMOTE},
    proxy::Proxy,
};

#[derive(Clone, Copy)]
pub enum Setup {
    Three,
    ThreeBehindProxies,
    FiveWithTls,
    ThreeWith(Link),
}

pub struct Cluster {
    pub members: Vec<Server>,
    pub tls: Option<Authority>,
    /// The directory that receives the logs of the members at the end.
    logs: Option<PathBuf>,
    pub network: Option<Network>,
    pub proxies: Vec<Proxy>,
}

impl Cluster {
    /// Fails if this machine cannot provide the network.
    pub fn start(run: &Run, setup: Setup, flags: &[&str]) -> Result<Self, String> {
        let (count, tls, network) = match setup {
            Setup::Three | Setup::ThreeBehindProxies => (3, None, None),
            Setup::FiveWithTls => (5, Some(Authority::generate()), None),
            Setup::ThreeWith(link) => (3, None, Some(Network::enter(link).ok_or("needs root, `ip` and TUN devices")?)),
        };
        tls.iter().for_each(|authority| authority.sign("member"));
        let mut members = prepare_members(run.options, &run.program, count, flags);
        let scheme = if tls.is_some() { "https" } else { "http" };
        let (local, remote) = if network.is_some() { (LOCAL, REMOTE) } else { ("127.0.0.1", "127.0.0.1") };
        let has_proxies = matches!(setup, Setup::ThreeBehindProxies);
        let proxies: Vec<_> = members.iter().filter(|_| has_proxies).map(|m| Proxy::start(m.peer_port)).collect();
        let advertised: Vec<_> = (0..count)
            .map(|i| format!("{scheme}://{remote}:{}", proxies.get(i).map_or(members[i].peer_port, |proxy| proxy.port)))
            .collect();
        let all: Vec<_> = advertised.iter().enumerate().map(|(i, url)| format!("n{i}={url}")).collect();
        for (member, url) in members.iter_mut().zip(advertised) {
            member.add_flags(&[
                format!("--listen-peer-urls={scheme}://{local}:{}", member.peer_port),
                format!("--initial-advertise-peer-urls={url}"),
                format!("--initial-cluster={}", all.join(",")),
            ]);
            if let Some(authority) = &tls {
                let [certificate, key] = authority.server_flags("member");
                member.accept_tls(&[&certificate, &key]);
                let peer_flags = [certificate, key, authority.trust_flag(), "--client-cert-auth".to_owned()];
                member.add_flags(&peer_flags.map(|flag| flag.replacen("--", "--peer-", 1)));
            }
        }
        start_all(&mut members);
        Ok(Self { members, tls, logs: run.options.value("--logs"), network, proxies })
    }

    pub fn signal(&self, position: usize, signal: Signal) {
        let pid = Pid::from_raw(self.members[position].pid().cast_signed()).expect("a process id");
        kill_process(pid, signal).expect("signal the member");
    }

    pub fn leader(&self) -> Leader {
        block_on(find_leader(&self.members, None))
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
