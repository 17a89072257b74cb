//! Tests with unusual certificates and keys that work with etcd, and with certificates that must be rejected.

use rcgen::{PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P521_SHA512, PKCS_RSA_SHA256, SerialNumber, SigningKey, date_time_ymd};

use super::*;

/// Encodes a DER element.
fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let [high, low] = u16::try_from(content.len()).unwrap().to_be_bytes();
    let length: &[u8] = match (high, low) {
        (0, 0..0x80) => &[low],
        (0, _) => &[0x81, low],
        _ => &[0x82, high, low],
    };
    [&[tag], length, &content].concat()
}

/// Removes the first DER element from `input` and returns it, including its tag and length.
fn split_element<'a>(input: &mut &'a [u8]) -> &'a [u8] {
    let (header_length, length) = match input[1] {
        0x82 => (4, usize::from(input[2]) << 8 | usize::from(input[3])),
        0x81 => (3, usize::from(input[2])),
        short => (2, usize::from(short)),
    };
    let (element, rest) = input.split_at(header_length + length);
    *input = rest;
    element
}

fn content(element: &[u8]) -> &[u8] {
    let header_length = if element[1] < 0x80 { 2 } else { 2 + usize::from(element[1] & 0x7f) };
    &element[header_length..]
}

#[tokio::test]
async fn clients_and_servers_may_present_a_ca_certificate_as_their_own() {
    let (files, root) = (Files::new(), ca("root"));
    let owner = files.settings("root", &root.pem(), &root.key().serialize_pem(), &root.pem());
    let leaf = files.signed("leaf", &root, &certificate_params("leaf", &["localhost"]));
    for version in ["TLS1.2", "TLS1.3"] {
        let owner = Settings { max_version: version.into(), ..owner.clone() };
        let (accepted, _) = check_connection(handshake_with(&owner, &owner).await).await;
        assert_eq!(accepted.identity().unwrap().common_name, "root");
        check_connection(handshake_with(&owner, &leaf).await).await;
        check_connection(handshake_with(&leaf, &owner).await).await;
    }
    // The owner of an intermediate CA certificate may also use it as client or server.
    let mut intermediate = certificate_params("intermediate", &["localhost"]);
    intermediate.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let intermediate = files.signed("intermediate", &root, &intermediate);
    check_connection(handshake_with(&intermediate, &intermediate).await).await;
    // A CA that is not trusted is rejected, even if it has the name of a trusted CA.
    let other = ca("root");
    let other = files.settings("other", &other.pem(), &other.key().serialize_pem(), &root.pem());
    let (server_error, _) = expect_refusal(handshake_with(&leaf, &other).await).await;
    assert!(server_error.starts_with("tls: "), "{server_error}");
}

#[tokio::test]
async fn certificates_of_an_expired_ca_are_rejected() {
    let (files, valid_ca) = (Files::new(), ca("valid"));
    let mut expired_ca = certificate_params("expired", &[]);
    expired_ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    (expired_ca.not_before, expired_ca.not_after) = (date_time_ymd(2019, 1, 1), date_time_ymd(2020, 1, 1));
    let expired_ca = Ca::self_signed(expired_ca, KeyPair::generate().unwrap()).unwrap();
    let both_cas = files.write("both.ca", valid_ca.pem() + &expired_ca.pem());
    let good = files.signed("good", &valid_ca, &certificate_params("", &["localhost"]));
    let good = Settings { trusted_ca_file: both_cas, ..good };
    let key = KeyPair::generate().unwrap();
    let bad = certificate_params("", &["localhost"]).signed_by(&key, &expired_ca).unwrap();
    let bad = files.settings("bad", &bad.pem(), &key.serialize_pem(), &valid_ca.pem());
    check_connection(handshake_with(&good, &good).await).await;
    let (server_error, _) = expect_refusal(handshake_with(&good, &bad).await).await;
    assert!(server_error.contains("Expired"), "{server_error}");
    let (_, connected) = handshake_with(&bad, &good).await;
    let error = connected.expect_err("the client refuses").to_string();
    assert!(error.contains("Expired"), "{error}");
}

/// If a client certificate could sign other certificates, its owner could log in as any user.
#[tokio::test]
async fn a_trusted_client_certificate_cannot_sign_others() {
    let (files, ca) = (Files::new(), ca("ca"));
    let server = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let key = KeyPair::generate().unwrap();
    let alice = certificate_params("alice", &[]);
    let certificate = alice.signed_by(&key, &ca).unwrap();
    let pinned = Settings { trusted_ca_file: files.write("pinned", certificate.pem()), ..server.clone() };
    let client = files.settings("alice", &certificate.pem(), &key.serialize_pem(), &ca.pem());
    let (accepted, _) = check_connection(handshake_with(&pinned, &client).await).await;
    assert_eq!(accepted.identity().unwrap().common_name, "alice");

    let alice = rcgen::Issuer::new(alice, key);
    let key = KeyPair::generate().unwrap();
    for is_ca in [IsCa::NoCa, IsCa::Ca(BasicConstraints::Unconstrained)] {
        let mut root = certificate_params("root", &[]);
        root.is_ca = is_ca;
        let root = root.signed_by(&key, &alice).unwrap();
        let root = files.settings("root", &root.pem(), &key.serialize_pem(), &ca.pem());
        let (server_error, _) = expect_refusal(handshake_with(&pinned, &root).await).await;
        assert_eq!(server_error, "tls: certificate signed by unknown authority");
    }
}

/// Older versions of `openssl x509 -req` create version 1 certificates by default.
#[tokio::test]
async fn clients_may_have_certificates_of_version_1() {
    let (files, ca) = (Files::new(), ca("ca"));
    let server = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let key = KeyPair::generate().unwrap();
    let version_3 = certificate_params("alice", &[]).signed_by(&key, &ca).unwrap();
    let mut parts = content(version_3.der());
    let (mut signed, algorithm) = (content(split_element(&mut parts)), split_element(&mut parts));
    split_element(&mut signed); // version
    let fields: Vec<_> = (0..6).map(|_| split_element(&mut signed)).collect();
    let signed = der(0x30, &fields);
    let signature = ca.key().sign(&signed).unwrap();
    let version_1 = der(0x30, &[&signed, algorithm, &der(0x03, &[&[0], &signature])]);
    let client = files.settings("alice", &pem("CERTIFICATE", &version_1), &key.serialize_pem(), &ca.pem());
    for version in ["TLS1.2", "TLS1.3"] {
        let client = Settings { max_version: version.into(), ..client.clone() };
        let (accepted, _) = check_connection(handshake_with(&server, &client).await).await;
        assert_eq!(accepted.identity().unwrap().common_name, "alice");
    }
    let forged = KeyPair::generate().unwrap().sign(&signed).unwrap();
    let forged = der(0x30, &[&signed, algorithm, &der(0x03, &[&[0], &forged])]);
    let client = files.settings("forged", &pem("CERTIFICATE", &forged), &key.serialize_pem(), &ca.pem());
    expect_refusal(handshake_with(&server, &client).await).await;
}

#[tokio::test]
async fn keys_of_all_usual_formats_are_read() {
    let (files, ca) = (Files::new(), ca("ca"));
    let client = files.signed("client", &ca, &certificate_params("", &[]));
    let serve = async |key: &KeyPair, pem: &str| {
        let certificate = certificate_params("", &["localhost"]).signed_by(key, &ca).unwrap();
        check_connection(handshake_with(&files.settings("server", &certificate.pem(), pem, &ca.pem()), &client).await)
            .await;
    };
    let rsa = KeyPair::generate_for(&PKCS_RSA_SHA256).unwrap();
    // PKCS#8 consists of a version, an algorithm and the key as PKCS#1.
    let pkcs8 = rsa.serialize_der();
    let mut parts = content(&pkcs8);
    let (_version, _algorithm, pkcs1) =
        (split_element(&mut parts), split_element(&mut parts), content(split_element(&mut parts)));
    serve(&rsa, &rsa.serialize_pem()).await;
    serve(&rsa, &pem("RSA PRIVATE KEY", pkcs1)).await;
    serve(&rsa, &pem("PRIVATE KEY", pkcs1)).await;

    let ecdsa = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let pkcs8 = ecdsa.serialize_der();
    let secret = pkcs8.windows(5).position(|part| part == [2, 1, 1, 4, 32]).unwrap() + 5;
    let curve = &[0x06, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7][..];
    let public = der(0x03, &[&[0], ecdsa.public_key_raw()]);
    let secret = der(0x04, &[&pkcs8[secret..secret + 32]]);
    let sec1 = der(0x30, &[&[2, 1, 1], &secret, &der(0xa0, &[curve]), &der(0xa1, &[&public])]);
    serve(&ecdsa, &ecdsa.serialize_pem()).await;
    serve(&ecdsa, &(pem("EC PARAMETERS", curve) + &pem("EC PRIVATE KEY", &sec1))).await;
    // etcd's self-signed certificates use the curve P-521.
    let ecdsa = KeyPair::generate_for(&PKCS_ECDSA_P521_SHA512).unwrap();
    serve(&ecdsa, &ecdsa.serialize_pem()).await;
}

#[test]
fn errors_contain_the_path_of_the_unusable_file() {
    let (files, ca) = (Files::new(), ca("ca"));
    let good = files.signed("server", &ca, &certificate_params("", &[]));
    let failed = |settings: Settings| Acceptor::new(&settings, ListenerKind::Clients).unwrap_err().to_string();
    let with_key = |name: &str, key: &str| failed(Settings { key_file: files.write(name, key), ..good.clone() });
    let path = |name: &str| files.path().join(name).display().to_string();

    let text = failed(Settings { key_file: path("none.key"), ..good.clone() });
    assert_eq!(text, format!("cannot read TLS key {}: No such file or directory (os error 2)", path("none.key")));
    let text = with_key("locked.key", &pem("ENCRYPTED PRIVATE KEY", &[0]));
    let start = format!("cannot read TLS key {}: it is encrypted; use a key without a passphrase", path("locked.key"));
    assert!(text.starts_with(&start), "{text}");
    let old = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\nAAAA\n-----END RSA PRIVATE KEY-----\n";
    assert!(with_key("old.key", old).contains("it is encrypted"));
    assert!(with_key("empty.key", "").contains("it holds no private key"));
    assert!(with_key("short.key", &pem("PRIVATE KEY", &[1, 2])).contains("it is none of these"));
    let other = KeyPair::generate().unwrap().serialize_pem();
    assert!(with_key("other.key", &other).contains("it does not match the certificate"));
    let text = failed(Settings { trusted_ca_file: files.write("empty.ca", ""), ..good.clone() });
    assert!(text.contains("empty.ca: it holds no certificate"), "{text}");
    let text = failed(Settings { crl_file: files.write("bad.crl", "no list"), ..good });
    assert!(text.contains("bad.crl: it contains no revocation list in DER or PEM format"), "{text}");
    let text = failed(Settings::default());
    assert_eq!(text, "TLS needs a certificate and its key; set both files");
}

/// Encodes a revocation list that has no CRL number, no date of the next update and no valid signature. etcd accepts
/// such lists.
fn revocation_list(serials: &[&[u8]]) -> Vec<u8> {
    let date = der(0x17, &[b"210228105243Z"]);
    let entries: Vec<_> = serials.iter().map(|serial| der(0x30, &[&der(0x02, &[serial]), &date])).collect();
    let entries: Vec<_> = entries.iter().map(Vec::as_slice).collect();
    let ecdsa_with_sha256 = der(0x30, &[&der(0x06, &[&[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2]])]);
    let list = der(0x30, &[&ecdsa_with_sha256, &der(0x30, &[]), &date, &der(0x30, &entries)]);
    der(0x30, &[&list, &ecdsa_with_sha256, &der(0x03, &[&[0]])])
}

#[tokio::test]
async fn a_changed_revocation_list_applies_to_the_next_connection() {
    let (files, ca) = (Files::new(), ca("ca"));
    let server = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let mut client = certificate_params("client", &[]);
    client.serial_number = Some(SerialNumber::from_slice(&[0x8a, 1, 2]));
    let client = files.signed("client", &ca, &client);
    for is_pem in [false, true] {
        let write = |serials: &[&[u8]]| {
            let list = revocation_list(serials);
            if is_pem { files.write("list", pem("X509 CRL", &list)) } else { files.write("list", list) }
        };
        let strict = Settings { crl_file: write(&[&[1]]), ..server.clone() };
        let (acceptor, connector) =
            (Acceptor::new(&strict, ListenerKind::Clients).unwrap(), Connector::new(&client).unwrap());
        check_connection(handshake(&acceptor, &connector).await).await;
        write(&[&[1], &[0, 0x8a, 1, 2]]);
        let (server_error, client_error) = expect_refusal(handshake(&acceptor, &connector).await).await;
        assert_eq!(server_error, "tls: certificate revoked");
        assert_eq!(client_error, "remote error: tls: revoked certificate");
        write(&[]);
        check_connection(handshake(&acceptor, &connector).await).await;
    }
}

#[tokio::test]
async fn the_error_for_a_malformed_certificate_says_what_to_look_for() {
    let (files, ca) = (Files::new(), ca("ca"));
    let server = files.signed("server", &ca, &certificate_params("", &["localhost"]));
    let mut client = certificate_params("client", &[]);
    client.custom_extensions = vec![rcgen::CustomExtension::from_oid_content(&[1, 2, 3], der(0x05, &[])); 2];
    let client = files.signed("client", &ca, &client);
    let (server_error, _) = expect_refusal(handshake_with(&server, &client).await).await;
    assert!(server_error.contains("a negative serial number or a repeated extension"), "{server_error}");
}

#[tokio::test]
async fn an_intermediate_needs_the_permission_to_sign() {
    use BasicConstraints::{Constrained, Unconstrained};
    use KeyUsagePurpose::{DigitalSignature, KeyCertSign};
    for (path_length, key_usages, is_accepted) in [
        (Unconstrained, vec![KeyCertSign], true),
        (Unconstrained, vec![], true),
        (Unconstrained, vec![DigitalSignature], false),
        (Constrained(0), vec![KeyCertSign], false),
    ] {
        let mut ca = certificate_params("ca", &[]);
        ca.is_ca = IsCa::Ca(path_length);
        let ca = Ca::self_signed(ca, KeyPair::generate().unwrap()).unwrap();
        let mut alice = certificate_params("alice", &[]);
        alice.is_ca = IsCa::Ca(Unconstrained);
        alice.key_usages = key_usages;
        let alice = Ca::signed_by(alice, KeyPair::generate().unwrap(), &ca).unwrap();
        let key = KeyPair::generate().unwrap();
        let root = certificate_params("root", &["localhost"]).signed_by(&key, &alice).unwrap();

        let files = Files::new();
        let with_chain = files.settings("root", &(root.pem() + &alice.pem()), &key.serialize_pem(), &ca.pem());
        let other = files.signed("other", &ca, &certificate_params("other", &["localhost"]));
        assert_eq!(handshake_with(&other, &with_chain).await.0.is_ok(), is_accepted, "as a client");
        assert_eq!(handshake_with(&with_chain, &other).await.1.is_ok(), is_accepted, "as a server");
    }
}
