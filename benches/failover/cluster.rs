//! Starts a cluster with TLS between its members, or with a slow network.

use std::{fs, path::PathBuf};

use common::{Server, calls::block_on, start_all, tls::Authority};

use crate::harness::{Leader, find_leader, prepare_members};
use crate::{
    Run,
    network::{LOCAL, Link, Network, REMOTE},
};

#[derive(Clone, Copy)]
pub enum Setup {
    Three,
    FiveWithTls,
    ThreeWith(Link),
}

pub struct Cluster {
    pub members: Vec<Server>,
    pub tls: Option<Authority>,
    /// The directory that receives the logs of the members at the end.
    logs: Option<PathBuf>,
    _network: Option<Network>,
}

impl Cluster {
    /// Fails if this machine cannot provide the network.
    pub fn start(run: &Run, setup: Setup, flags: &[&str]) -> Result<Self, String> {
        let (count, tls, network) = match setup {
            Setup::Three => (3, None, None),
            Setup::FiveWithTls => (5, Some(Authority::generate()), None),
            Setup::ThreeWith(link) => (3, None, Some(Network::enter(link).ok_or("needs root, `ip` and TUN devices")?)),
        };
        tls.iter().for_each(|authority| authority.sign("member"));
        let mut members = prepare_members(run.options, &run.program, count, flags);
        let scheme = if tls.is_some() { "https" } else { "http" };
        let (local, remote) = if network.is_some() { (LOCAL, REMOTE) } else { ("127.0.0.1", "127.0.0.1") };
        let url = |host: &str, member: &Server| format!("{scheme}://{host}:{}", member.peer_port);
        let all: Vec<_> =
            members.iter().enumerate().map(|(i, member)| format!("n{i}={}", url(remote, member))).collect();
        for member in &mut members {
            member.add_flags(&[
                format!("--listen-peer-urls={}", url(local, member)),
                format!("--initial-advertise-peer-urls={}", url(remote, member)),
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
        Ok(Self { members, tls, logs: run.options.value("--logs"), _network: network })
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
