//! Tests what callers can do on the peer port while clients must log in.

use std::time::Duration;

use actd_client::tls::{Connector, Settings};
use actd_replica::peer::client::{Client, Error, JoinRequest};
use common::{Server, calls::block_on, eventually, tls::Authority};
use serde_json::Value;

use crate::support::{enable_auth, run, run_successfully};

const TIMEOUT: Duration = Duration::from_secs(20);
const SHARED_AUTHORITY: &str = "clients and members share a certificate authority";

fn path(authority: &Authority, name: &str, extension: &str) -> String {
    authority.file(name, extension).display().to_string()
}

/// Prepares a member that requires certificates from others. Returns it with its peer URL that has TLS. Its `peer_port`
/// has none.
fn prepare_with_certificates(authority: &Authority) -> (Server, String) {
    authority.sign("member");
    let mut server = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    let [tls_port] = common::free_ports();
    let tls_url = format!("https://127.0.0.1:{tls_port}");
    server.add_flags(&[
        format!("--listen-peer-urls=http://127.0.0.1:{},{tls_url}", server.peer_port),
        format!("--peer-cert-file={}", path(authority, "member", "crt")),
        format!("--peer-key-file={}", path(authority, "member", "key")),
        format!("--peer-trusted-ca-file={}", path(authority, "ca", "crt")),
        "--peer-client-cert-auth".to_owned(),
    ]);
    (server, tls_url)
}

#[test]
fn only_a_connection_with_a_certificate_can_join() {
    let authority = Authority::generate();
    let (mut server, tls_url) = prepare_with_certificates(&authority);
    server.restart();
    enable_auth(&server);
    let join = |client: Client, url: &str| {
        let peer_urls = vec!["http://127.0.0.1:1".to_owned()];
        block_on(client.join(url, &JoinRequest { peer_urls, promote: None, as_standby: true }, TIMEOUT))
    };
    let refusal = join(Client::default(), &format!("http://127.0.0.1:{}", server.peer_port));
    let refusal = refusal.expect_err("a stranger has joined").to_string();
    assert!(refusal.contains("use peer URLs with https"), "{refusal}");
    assert_eq!(run_successfully(&server, "--user=root:pw member list").lines().count(), 1);

    let settings = Settings {
        trusted_ca_file: path(&authority, "ca", "crt"),
        cert_file: path(&authority, "member", "crt"),
        key_file: path(&authority, "member", "key"),
        ..Settings::default()
    };
    let member = Client::new(Some(Connector::new(&settings).expect("valid settings")));
    assert_eq!(join(member, &tls_url).expect("a member with a certificate joins").members.len(), 2);
}

#[test]
fn strangers_learn_neither_authors_nor_budgets() {
    let members = common::start_cluster(&common::server_under_test(), 2);
    enable_auth(&members[0]);
    run_successfully(&members[0], "--user=alice:pw put /secret/a 1");
    run_successfully(&members[0], "--user=root:pw limit prefix /secret/ keys=5");

    let (stranger, url) = (Client::default(), format!("http://127.0.0.1:{}", members[0].peer_port));
    let is_refused = |answer: &Result<Value, Error>| answer.as_ref().is_err_and(|e| e.to_string().contains("403"));
    block_on(async {
        let authors = stranger.authors(&url, "guess", &[2].into(), TIMEOUT).await;
        assert!(is_refused(&authors), "{authors:?}");
    });
    for path in ["/members", "/members/status", "/members/replacements", "/raft/probing"] {
        let answer = common::http_get(members[0].peer_port, path).expect("an answer");
        assert!(!answer.contains("/secret"), "{path}: {answer}");
    }

    let blame = || run(&members[1], "--user=root:pw blame /secret/a").stdout;
    eventually("the author", || String::from_utf8_lossy(&blame()).contains("alice"));
}

#[test]
fn a_member_warns_if_it_accepts_the_certificates_of_clients() {
    let (authority, other) = (Authority::generate(), Authority::generate());
    let bundle = authority.file("bundle", "crt");
    let read = |authority: &Authority| std::fs::read(authority.file("ca", "crt")).expect("the certificate");
    std::fs::write(&bundle, [read(&other), read(&authority)].concat()).expect("write the file");
    let warns = |flags: &[String]| {
        let (mut server, _) = prepare_with_certificates(&authority);
        server.accept_tls(&authority.server_flags("member"));
        server.add_flags(flags);
        server.restart();
        server.log().contains(SHARED_AUTHORITY)
    };
    assert!(warns(&[format!("--trusted-ca-file={}", bundle.display())]), "no warning");
    assert!(!warns(&[authority.trust_flag(), "--peer-cert-allowed-cn=member".to_owned()]));
    assert!(!warns(&[other.trust_flag()]));
}
