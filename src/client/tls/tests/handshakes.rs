//! Tests of accepted and rejected connections, and of the names and errors that each side receives.

use std::sync::Arc;

use rcgen::ExtendedKeyUsagePurpose;
use tokio::sync::Semaphore;

use super::*;
use crate::tls::{Identity, check_versions};

#[tokio::test]
async fn each_side_receives_the_names_in_the_other_certificate() {
    let (files, ca) = (Files::new(), ca("ca"));
    let server = files.signed("server", &ca, &certificate_params("server", &["localhost"]));
    let client = files.signed("client", &ca, &certificate_params("alice", &["a.example", "10.0.0.1", "::1"]));
    let (accepted, connected) = check_connection(handshake_with(&server, &client).await).await;
    let identity = Identity {
        common_name: "alice".into(),
        dns_names: vec!["a.example".into()],
        ip_addresses: vec!["10.0.0.1".parse().unwrap(), "::1".parse().unwrap()],
    };
    assert_eq!(accepted.identity(), Some(&identity));
    assert_eq!(connected.identity().unwrap().common_name, "server");

    // The client certificate takes precedence over the server certificate.
    let both = Settings { client_cert_file: client.cert_file, client_key_file: client.key_file, ..server.clone() };
    let (accepted, _) = check_connection(handshake_with(&server, &both).await).await;
    assert_eq!(accepted.identity(), Some(&identity));

    // Without a trusted CA the server does not ask for a certificate.
    let open = Settings { trusted_ca_file: String::new(), ..server };
    let (accepted, _) = check_connection(handshake_with(&open, &both).await).await;
    assert_eq!(accepted.identity(), None);
}

#[tokio::test]
async fn clients_may_close_connections_without_a_tls_alert() {
    let (files, ca) = (Files::new(), ca("ca"));
    let settings = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let (accepted, connected) = handshake_with(&settings, &settings).await;
    let mut client = connected.unwrap();
    client.write_all(b"hello").await.unwrap();
    client.flush().await.unwrap();
    drop(client);
    let mut received = Vec::new();
    accepted.unwrap().read_to_end(&mut received).await.unwrap();
    assert_eq!(received, b"hello");
}

#[tokio::test]
async fn clients_without_a_trusted_certificate_are_refused() {
    let (files, ca, other) = (Files::new(), ca("ca"), super::ca("other"));
    let server = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    for version in ["TLS1.2", "TLS1.3"] {
        let anonymous = Settings {
            trusted_ca_file: server.trusted_ca_file.clone(),
            max_version: version.into(),
            min_version: version.into(),
            ..Settings::default()
        };
        let (server_error, client_error) = expect_refusal(handshake_with(&server, &anonymous).await).await;
        assert_eq!(server_error, "tls: client didn't provide a certificate");
        assert_eq!(client_error, "remote error: tls: certificate required");

        let stranger = files.signed("stranger", &other, &certificate_params("stranger", &[]));
        let stranger = Settings { trusted_ca_file: server.trusted_ca_file.clone(), ..stranger };
        let stranger = Settings { max_version: version.into(), ..stranger };
        let (server_error, client_error) = expect_refusal(handshake_with(&server, &stranger).await).await;
        assert_eq!(server_error, "tls: certificate signed by unknown authority");
        assert_eq!(client_error, "remote error: tls: unknown certificate authority");
    }
    let mut for_servers = certificate_params("server", &["localhost"]);
    for_servers.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let for_servers = files.signed("for-servers", &ca, &for_servers);
    let (_, client_error) = expect_refusal(handshake_with(&server, &for_servers).await).await;
    assert_eq!(client_error, "remote error: tls: unsupported certificate");
    check_connection(handshake_with(&for_servers, &server).await).await;
}

#[tokio::test]
async fn only_allowed_names_are_accepted() {
    const REJECTION_ERROR: &str = "client certificate authentication failed";
    const RECEIVED_ALERT: &str = "remote error: tls: bad certificate";
    let (files, ca) = (Files::new(), ca("ca"));
    let server = files.signed("server", &ca, &certificate_params("example.com", &["localhost"]));
    let client = files.signed("client", &ca, &certificate_params("example2.com", &["localhost", "10.0.0.1"]));
    let list = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let cases: [(&[&str], &[&str], bool); 7] = [
        (&["example2.com"], &[], true),
        (&["example.com", "example2.com"], &[], true),
        (&["example.com"], &[], false),
        (&[], &["localhost"], true),
        (&[], &["a.example", "10.0.0.1"], true),
        (&[], &["[10.0.0.1]"], true),
        (&[], &["example2.com"], false),
    ];
    for (common_names, hosts, is_allowed) in cases {
        let strict = Settings { allowed_cn: list(common_names), allowed_hostname: list(hosts), ..server.clone() };
        let connection = handshake_with(&strict, &client).await;
        if is_allowed {
            check_connection(connection).await;
        } else {
            assert_eq!(
                expect_refusal(connection).await,
                (REJECTION_ERROR.into(), RECEIVED_ALERT.into()),
                "{common_names:?} {hosts:?}"
            );
        }
    }
    // The allowed names also apply to the certificates of servers.
    let strict = Settings { allowed_cn: list(&["example2.com"]), ..client };
    let (accepted, connected) = handshake_with(&server, &strict).await;
    assert_eq!(
        (accepted.unwrap_err().to_string(), connected.unwrap_err().to_string()),
        (RECEIVED_ALERT.into(), REJECTION_ERROR.into())
    );
}

#[tokio::test]
async fn a_servers_certificate_must_be_valid_for_the_requested_host() {
    let (files, ca) = (Files::new(), ca("ca"));
    let server = files.signed("server", &ca, &certificate_params("localhost", &["etcd.example", "127.0.0.1"]));
    let (accepted, connected) = handshake_with(&server, &server).await;
    assert!(accepted.is_err());
    let failed = connected.unwrap_err().to_string();
    assert!(failed.contains("localhost") && failed.contains("etcd.example"), "{failed}");

    for name in ["etcd.example", "127.0.0.1"] {
        let with_server_name = Settings { server_name: name.into(), ..server.clone() };
        check_connection(handshake_with(&server, &with_server_name).await).await;
    }
    let careless = Settings { insecure_skip_verify: true, ..server.clone() };
    check_connection(handshake_with(&server, &careless).await).await;
}

#[tokio::test]
async fn one_port_accepts_connections_with_and_without_tls() {
    let (files, ca) = (Files::new(), ca("ca"));
    let settings = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let acceptor = Acceptor::new(&settings, ListenerKind::Clients).unwrap();
    let (server, client_address, mut client) = connect_sockets().await;
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    client.shutdown().await.unwrap();
    let options = crate::tls::AcceptOptions { allows_plain: true, ..Default::default() };
    let mut plain = acceptor.accept_with(server, Some(client_address), options, |_| {}).await.unwrap();
    let mut received = String::new();
    plain.read_to_string(&mut received).await.unwrap();
    assert_eq!(received, "GET / HTTP/1.1\r\n\r\n");
    assert!(!plain.is_tls());

    let (server, client_address, client) = connect_sockets().await;
    let connector = Connector::new(&settings).unwrap();
    let accepting = acceptor.accept_with(server, Some(client_address), options, |_| {});
    let connection = tokio::join!(accepting, connector.connect("localhost", client));
    assert!(check_connection(connection).await.0.is_tls());

    // A port that requires TLS rejects connections without TLS.
    let (server, client_address, mut client) = connect_sockets().await;
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let server_error = acceptor.accept(server, Some(client_address)).await.unwrap_err();
    assert_eq!(server_error.to_string(), "tls: first record does not look like a TLS handshake");
}

#[tokio::test]
async fn a_port_for_grpc_requires_http2() {
    let (files, ca) = (Files::new(), ca("ca"));
    let settings = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let acceptor = Acceptor::new(&settings, ListenerKind::Grpc).unwrap();
    let connector = Connector::new(&settings).unwrap();
    let (server_error, _) = expect_refusal(handshake(&acceptor, &connector).await).await;
    assert_eq!(server_error, "the client did not ask for HTTP/2 (ALPN h2), which gRPC needs");
    check_connection(handshake(&acceptor, &connector.clone().for_grpc()).await).await;
    let members = Acceptor::new(&settings, ListenerKind::Peers).unwrap();
    let (_, client_error) = expect_refusal(handshake(&members, &connector.for_grpc()).await).await;
    assert_eq!(client_error, "remote error: tls: no application protocol");
}

#[tokio::test]
async fn members_need_a_certificate_that_is_valid_for_their_address() {
    let (files, ca) = (Files::new(), ca("ca"));
    let server = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let elsewhere = files.signed("elsewhere", &ca, &certificate_params("", &["10.0.0.1"]));
    let acceptor = Acceptor::new(&server, ListenerKind::Peers).unwrap();
    let (server_error, _) = expect_refusal(handshake(&acceptor, &Connector::new(&elsewhere).unwrap()).await).await;
    assert_eq!(server_error, "tls: certificate is valid for 10.0.0.1, not 127.0.0.1");
    check_connection(handshake(&acceptor, &Connector::new(&server).unwrap()).await).await;
    let lax = Settings { skip_client_san_verification: true, ..server };
    check_connection(
        handshake(&Acceptor::new(&lax, ListenerKind::Peers).unwrap(), &Connector::new(&elsewhere).unwrap()).await,
    )
    .await;
}

#[tokio::test]
async fn the_number_of_concurrent_handshakes_is_limited() {
    let (files, ca) = (Files::new(), ca("ca"));
    let settings = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let mut acceptor = Acceptor::new(&settings, ListenerKind::Clients).unwrap();
    acceptor.handshake_slots = Semaphore::new(0);
    let connector = Connector::new(&settings).unwrap();
    let mut handshake = Box::pin(handshake(&acceptor, &connector));
    assert!(tokio::time::timeout(Duration::from_millis(50), &mut handshake).await.is_err());
    acceptor.handshake_slots.add_permits(1);
    check_connection(handshake.await).await;
}

#[tokio::test]
async fn clients_that_do_not_respond_do_not_delay_others() {
    let (files, ca) = (Files::new(), ca("ca"));
    let settings = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let mut acceptor = Acceptor::new(&settings, ListenerKind::Clients).unwrap();
    acceptor.handshake_slots = Semaphore::new(1);
    let connector = Connector::new(&settings).unwrap();
    // This client sends only its first message.
    let (server, client_address, mut client) = connect_sockets().await;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth();
    let name = "localhost".try_into().unwrap();
    let mut hello = Vec::new();
    rustls::ClientConnection::new(Arc::new(config), name).unwrap().write_tls(&mut hello).unwrap();
    client.write_all(&hello).await.unwrap();
    let mut accepting = Box::pin(acceptor.accept(server, Some(client_address)));
    tokio::select! {
        _ = &mut accepting => panic!("the handshake has ended"),
        answer = client.read_u8() => assert!(answer.is_ok()),
    }
    assert_eq!(acceptor.handshake_slots.available_permits(), 1, "the handshake waits for its client with a permit");
    tokio::select! {
        _ = accepting => panic!("the server has waited until the timeout"),
        connection = handshake(&acceptor, &connector) => drop(check_connection(connection).await),
    }
}

#[tokio::test]
async fn silent_clients_are_dropped() {
    let (files, ca) = (Files::new(), ca("ca"));
    let mut acceptor =
        Acceptor::new(&files.signed("server", &ca, &certificate_params("", &[])), ListenerKind::Clients).unwrap();
    acceptor.timeout = Duration::from_millis(50);
    let (server, client_address, client) = connect_sockets().await;
    let server_error = acceptor.accept(server, Some(client_address)).await.unwrap_err();
    assert_eq!(server_error.to_string(), "tls: the client did not finish the handshake in time");
    drop(client);
}

#[test]
fn a_handshake_may_run_on_another_runtime_than_its_socket() {
    let (files, ca) = (Files::new(), ca("ca"));
    let settings = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let crypto = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let requests = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    requests.block_on(async {
        let acceptor = Acceptor::new(&settings, ListenerKind::Clients).unwrap();
        let (server, client_address, client) = connect_sockets().await;
        let accepting = crypto.spawn(async move { acceptor.accept(server, Some(client_address)).await });
        let connected = Connector::new(&settings).unwrap().connect("localhost", client).await;
        check_connection((accepting.await.unwrap(), connected)).await;
    });
    crypto.shutdown_background();
}

#[tokio::test]
async fn tls_versions_and_cipher_suites_can_be_limited() {
    let (files, ca) = (Files::new(), ca("ca"));
    let settings = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let suites = |names: &str| names.split(',').map(str::to_owned).collect::<Vec<_>>();
    let old = Settings { max_version: "TLS1.2".into(), ..settings.clone() };
    let new = Settings { min_version: "TLS1.3".into(), ..settings.clone() };
    let (server_error, client_error) = expect_refusal(handshake_with(&new, &old).await).await;
    assert!(server_error.starts_with("tls: "), "{server_error}");
    assert_eq!(client_error, "remote error: tls: protocol version not supported");
    check_connection(handshake_with(&old, &settings).await).await;

    let one = Settings { cipher_suites: suites("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"), ..old.clone() };
    let another = Settings { cipher_suites: suites("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"), ..old.clone() };
    check_connection(handshake_with(&one, &old).await).await;
    check_connection(handshake_with(&another, &old).await).await;
    let (_, client_error) = expect_refusal(handshake_with(&one, &another).await).await;
    assert_eq!(client_error, "remote error: tls: handshake failure");
    // The list of cipher suites does not affect TLS 1.3.
    let weak = suites("TLS_RSA_WITH_AES_128_CBC_SHA,TLS_AES_128_GCM_SHA256");
    check_connection(handshake_with(&Settings { cipher_suites: weak.clone(), ..settings.clone() }, &settings).await)
        .await;
    let refused = Settings { cipher_suites: weak, ..old }.check().unwrap_err().to_string();
    assert!(refused.starts_with("none of the cipher suites"), "{refused}");
}

#[test]
fn invalid_settings_are_refused() {
    let suites = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let refused = |min, max, names: &[&str]| check_versions(min, max, &suites(names)).unwrap_err().to_string();
    assert_eq!(refused("TLS1.1", "", &[]), r#"unexpected TLS version "TLS1.1" (must be one of: TLS1.2, TLS1.3)"#);
    assert_eq!(refused("TLS1.3", "TLS1.2", &[]), "min version (TLS1.3) is greater than max version (TLS1.2)");
    let text = "cipher suites cannot be configured when only TLS1.3 is enabled";
    assert_eq!(refused("TLS1.3", "", &["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]), text);
    assert_eq!(check_versions("TLS1.2", "", &[]), Ok(()));

    let check = |settings: Settings| settings.check().unwrap_err().to_string();
    let text = check(Settings { cipher_suites: suites(&["AES"]), ..Settings::default() });
    assert_eq!(text, r#"unexpected TLS cipher suite "AES""#);
    let text = check(Settings { cert_file: "a.crt".into(), ..Settings::default() });
    assert_eq!(text, r#"a TLS certificate needs its key: set both files (certificate "a.crt", key "")"#);
    let both = Settings { allowed_cn: suites(&["a", "b"]), allowed_hostname: suites(&["c"]), ..Settings::default() };
    let text = r#"AllowedCNs and AllowedHostnames are mutually exclusive (cns=["a" "b"], hostnames=["c"])"#;
    assert_eq!(check(both), text);

    let listener_error = |kind| Settings::default().check_listener(kind, "https://h:1").unwrap_err().to_string();
    let text = "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url";
    assert_eq!(listener_error(ListenerKind::Metrics), text);
    let text = "TLS key/cert (--cert-file, --key-file) must be provided for client url https://h:1 with HTTPS scheme";
    assert_eq!(listener_error(ListenerKind::Clients), text);
}
