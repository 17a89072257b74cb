//! Replaces the certificate authority of a cluster under load, with the steps of `config/manual/certificates.md`.

use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    thread,
};

use actd_client::{
    pb::etcdserverpb::kv_client::KvClient,
    tls::{Connector, Settings},
};
use common::{
    Server,
    calls::{block_on, put},
    eventually,
    tls::{Authority, TlsConnector},
};
use tonic::transport::Endpoint;

/// Writes through a new connection, so that each write needs a handshake.
fn connect_and_put(endpoint: &str, connector: &TlsConnector) -> anyhow::Result<()> {
    block_on(async {
        let channel = Endpoint::from_shared(endpoint.to_owned())?.connect_with_connector(connector.clone()).await?;
        KvClient::new(channel).put(put("key", "value")).await?;
        Ok(())
    })
}

/// Replaces `file` in one step by the contents of `sources`.
fn install(file: &Path, sources: &[&Path]) {
    let content: String = sources.iter().map(|source| fs::read_to_string(source).unwrap()).collect();
    fs::write(file.with_extension("new"), content).unwrap();
    fs::rename(file.with_extension("new"), file).unwrap();
}

/// Also ends the load if the test fails.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

#[test]
fn an_authority_is_replaced_under_load_without_a_failed_request() {
    let (old, new, dir) = (Authority::generate(), Authority::generate(), tempfile::tempdir().unwrap());
    let [ca, cert, key] = ["ca.crt", "own.crt", "own.key"].map(|name| dir.path().join(name));
    let [old_ca, new_ca] = [&old, &new].map(|authority| authority.file("ca", "crt"));
    let install_certificate = |authority: &Authority| {
        authority.sign("own");
        install(&cert, &[&authority.file("own", "crt")]);
        install(&key, &[&authority.file("own", "key")]);
    };
    install(&ca, &[&old_ca]);
    install_certificate(&old);

    let mut members = common::prepare_cluster_in(&common::memory_dir(), common::actd(), 3);
    let url = |member: &Server| format!("https://127.0.0.1:{}", member.peer_port);
    let cluster: Vec<_> = members.iter().enumerate().map(|(i, member)| format!("n{i}={}", url(member))).collect();
    let files = [("trusted-ca", &ca), ("cert", &cert), ("key", &key)];
    let flags = ["", "peer-"].map(|kind| files.map(|(name, path)| format!("--{kind}{name}-file={}", path.display())));
    for member in &mut members {
        member.accept_tls(&flags.concat());
        member.add_flags(&[
            format!("--listen-peer-urls={}", url(member)),
            format!("--initial-advertise-peer-urls={}", url(member)),
            format!("--initial-cluster={}", cluster.join(",")),
        ]);
    }
    common::start_all(&mut members);
    let connector = |cert: &Path, key: &Path| {
        let [trusted_ca_file, cert_file, key_file] = [&*ca, cert, key].map(|path| path.display().to_string());
        let settings = Settings { trusted_ca_file, cert_file, key_file, ..Default::default() };
        TlsConnector(Connector::new(&settings).unwrap().for_grpc())
    };
    let (client, old_client) = (connector(&cert, &key), connector(&old.file("own", "crt"), &old.file("own", "key")));
    let endpoints: Vec<_> = members.iter().map(Server::tls_endpoint).collect();

    let (writes, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        let _end_of_load = SetOnDrop(&is_done);
        let load = scope.spawn(|| {
            for endpoint in endpoints.iter().cycle().take_while(|_| !is_done.load(Relaxed)) {
                connect_and_put(endpoint, &client).expect("no request fails");
                writes.fetch_add(1, Relaxed);
            }
        });
        let wait_for_writes = || {
            let goal = writes.load(Relaxed) + 12;
            eventually("writes", || writes.load(Relaxed) >= goal || load.is_finished());
        };
        wait_for_writes();
        install(&ca, &[&old_ca, &new_ca]);
        wait_for_writes();
        install_certificate(&new);
        wait_for_writes();
        connect_and_put(&endpoints[0], &old_client).expect("the old authority is still trusted");
        install(&ca, &[&new_ca]);
        wait_for_writes();
    });
    for endpoint in &endpoints {
        assert!(connect_and_put(endpoint, &old_client).is_err(), "the old authority is no longer trusted");
    }

    // The members have kept their connections so far. Now two that were never restarted must accept the new authority.
    members[2].terminate();
    members[2].restart();
    connect_and_put(&endpoints[2], &client).expect("the member is connected to the others");
}
