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
    // The server retries one second after it has found invalid files.
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    while common_name().await != "newer" {
        assert!(std::time::Instant::now() < deadline, "the last certificate is not used");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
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
