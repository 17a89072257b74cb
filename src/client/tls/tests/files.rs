//! Tests of certificate files that change while the server runs.

use super::*;

#[tokio::test]
async fn valid_certificates_are_reloaded_and_invalid_ones_ignored() {
    let (files, ca) = (Files::new(), ca("ca"));
    let settings = files.signed("server", &ca, &certificate_params("old", &["localhost"]));
    let client = files.signed("client", &ca, &certificate_params("", &[]));
    let (acceptor, connector) =
        (Acceptor::new(&settings, ListenerKind::Clients).unwrap(), Connector::new(&client).unwrap());
    let common_name = async || {
        check_connection(handshake(&acceptor, &connector).await).await.1.identity().unwrap().common_name.clone()
    };
    assert_eq!(common_name().await, "old");

    files.signed("server", &ca, &certificate_params("new", &["localhost"]));
    assert_eq!(common_name().await, "new");

    // Test an incomplete certificate file, then a missing key file.
    files.write("server.crt", "-----BEGIN CERTIFICATE-----\nAAAA");
    assert_eq!(common_name().await, "new");
    std::fs::remove_file(&settings.key_file).unwrap();
    assert_eq!(common_name().await, "new");

    files.signed("server", &ca, &certificate_params("newer", &["localhost"]));
    assert_eq!(common_name().await, "newer");
}

#[tokio::test]
async fn clients_present_reloaded_certificates() {
    let (files, ca) = (Files::new(), ca("ca"));
    let server = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let client = files.signed("client", &ca, &certificate_params("old", &[]));
    let (acceptor, connector) =
        (Acceptor::new(&server, ListenerKind::Clients).unwrap(), Connector::new(&client).unwrap());
    let common_name = async || {
        check_connection(handshake(&acceptor, &connector).await).await.0.identity().unwrap().common_name.clone()
    };
    assert_eq!(common_name().await, "old");
    files.signed("client", &ca, &certificate_params("new", &[]));
    assert_eq!(common_name().await, "new");
}

#[tokio::test]
async fn servers_and_clients_reload_their_trusted_authorities() {
    let (files, old, new, other) = (Files::new(), ca("old"), ca("new"), ca("other"));
    let sign = |name, ca| files.signed(name, ca, &certificate_params("", &["localhost"]));
    let acceptor = Acceptor::new(&sign("server", &old), ListenerKind::Clients).unwrap();
    let old_client = Connector::new(&sign("old", &old)).unwrap();
    let new_client = Connector::new(&sign("new", &new)).unwrap();
    let both = old.pem() + &new.pem();

    assert!(handshake(&acceptor, &new_client).await.1.is_err(), "the client does not trust the server yet");
    files.write("new.ca", &both);
    let (error, _) = expect_refusal(handshake(&acceptor, &new_client).await).await;
    assert!(error.contains("unknown authority"), "{error}");
    files.write("server.ca", &both);
    check_connection(handshake(&acceptor, &new_client).await).await;
    check_connection(handshake(&acceptor, &old_client).await).await;

    // An unusable file neither locks everybody out nor lets everybody in.
    let stranger = sign("stranger", &other);
    files.write("stranger.ca", &both);
    let stranger = Connector::new(&stranger).unwrap();
    for content in [String::new(), pem("CERTIFICATE", b"damaged")] {
        files.write("server.ca", content);
        check_connection(handshake(&acceptor, &new_client).await).await;
        expect_refusal(handshake(&acceptor, &stranger).await).await;
    }

    files.write("server.ca", new.pem());
    check_connection(handshake(&acceptor, &new_client).await).await;
    expect_refusal(handshake(&acceptor, &old_client).await).await;
}

/// A named pipe without a writer stands for a file system that hangs. Both sides share the only thread of this test.
#[tokio::test]
async fn handshakes_go_on_while_a_read_hangs() {
    let (files, ca) = (Files::new(), ca("ca"));
    let server = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let acceptor = Acceptor::new(&server, ListenerKind::Clients).unwrap();
    let connector = Connector::new(&files.signed("client", &ca, &certificate_params("", &[]))).unwrap();
    std::fs::remove_file(&server.key_file).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&server.key_file).status().unwrap().success());
    // Only the first handshake waits for the read. If each of them did, they would need 40 seconds.
    let handshakes = async {
        for _ in 0..20 {
            check_connection(handshake(&acceptor, &connector).await).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), handshakes).await.unwrap();
}
