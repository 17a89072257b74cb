//! Compares which chains of certificates are accepted: by Go's `crypto/x509`, which etcd uses, and by our client port,
//! peer port and command line tool. `chains.go` creates the chains.

use std::process::{Command, Stdio};

use actd_client::tls::{Acceptor, Connector, ListenerKind, Settings};
use common::{Server, calls::text};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

/// Go accepts these chains, but `rustls-webpki` does not support them. No release of actd has accepted them.
const UNSUPPORTED: &[&str] = &[
    "permits-host ca",
    "permits-ip ca",
    "usual critical-policy",
    "usual critical-policy usual",
    "usual critical-policy usual usual",
    "usual for-any",
    "usual for-any usual",
    "usual for-any usual usual",
];

async fn port_accepts(port: u16, client: &Settings) -> bool {
    let socket = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    socket.set_nodelay(true).unwrap();
    // With TLS 1.3, the server checks the certificate after the client's handshake.
    let mut stream = Connector::new(client).unwrap().connect("localhost", socket).await.unwrap();
    stream.write_all(b"GET /version HTTP/1.0\r\n\r\n").await.is_ok() && stream.read_u8().await.is_ok()
}

async fn tool_accepts(server: &Settings) -> bool {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let without_ca = Settings { trusted_ca_file: String::new(), ..server.clone() };
    let acceptor = Acceptor::new(&without_ca, ListenerKind::Clients).unwrap();
    let endpoint = format!("https://{}", listener.local_addr().unwrap());
    let args = [
        "get",
        "key",
        "--dial-timeout=1m",
        "--command-timeout=1m",
        "--endpoints",
        &endpoint,
        "--cacert",
        &server.trusted_ca_file,
    ];
    let mut tool = Command::new(common::actdctl()).args(args).stderr(Stdio::null()).spawn().unwrap();
    let connected = tokio::time::timeout(std::time::Duration::from_secs(60), listener.accept()).await;
    let (socket, _) = connected.expect("the tool connects").unwrap();
    let is_accepted = acceptor.accept(socket, None).await.is_ok();
    tool.kill().unwrap();
    tool.wait().unwrap();
    is_accepted
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn the_same_chains_are_accepted_as_by_go() {
    let dir = tempfile::tempdir().unwrap();
    let source = common::repository().join("tests/security/chains.go");
    let output = Command::new(common::tool("go")).arg("run").arg(source).current_dir(&dir).output().unwrap();
    assert!(output.status.success() && !output.stdout.is_empty(), "{}", text(&output.stderr));
    let path = |name: &str| dir.path().join(name).display().to_string();

    let mut server =
        Server::prepare_in(&common::memory_dir(), common::actd(), &["--peer-skip-client-san-verification"]);
    let files = [("trusted-ca", "ca.crt"), ("cert", "0.crt"), ("key", "leaf.key")];
    let flags = ["", "peer-"].map(|kind| files.map(|(flag, name)| format!("--{kind}{flag}-file={}", path(name))));
    server.accept_tls(&flags.concat());
    server.add_flags(&[format!("--listen-peer-urls=https://127.0.0.1:{}", server.peer_port)]);
    server.restart();

    let mut differences = Vec::new();
    for (number, line) in text(&output.stdout).lines().enumerate() {
        let [from_client, from_server, chain] = Vec::from_iter(line.splitn(3, ' '))[..] else { panic!("{line}") };
        let cert_file = path(&format!("{number}.crt"));
        let settings =
            Settings { cert_file, key_file: path("leaf.key"), trusted_ca_file: path("ca.crt"), ..Default::default() };
        for (place, by_go, is_accepted) in [
            ("client port", from_client, port_accepts(server.client_port, &settings).await),
            ("peer port", from_client, port_accepts(server.peer_port, &settings).await),
            ("tool", from_server, tool_accepts(&settings).await),
        ] {
            if is_accepted != (by_go == "true" && !UNSUPPORTED.contains(&chain)) {
                differences.push(format!("the {place} {}: {chain}", if is_accepted { "accepts" } else { "refuses" }));
            }
        }
    }
    assert!(differences.is_empty(), "\n{}", differences.join("\n"));
}
