//! Tests all kinds of listeners: client URLs for gRPC only, HTTP URLs, metrics URLs and unix sockets.

use std::{
    fs::File,
    io::{self, Read, Write},
    net::TcpStream,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    pin::Pin,
    process::{Child, Command, Stdio},
    task::{Context, Poll},
};

use actd_client::pb::etcdserverpb::WatchCreateRequest;
use common::{
    Client,
    calls::{TIMEOUT, WatchStream, block_on, put},
    eventually,
};
use hyper_util::rt::TokioIo;
use rustix::process::{Pid, Signal, kill_process};
use tonic::transport::{Channel, Endpoint, Uri};

/// A server with client URLs chosen by the test. Dropping it kills the process.
struct Member {
    child: Child,
    dir: tempfile::TempDir,
}

impl Member {
    /// Starts the server in its own directory. The paths of unix URLs are relative to this directory.
    fn start(client_urls: &str, flags: &[String]) -> Self {
        let dir = tempfile::tempdir().expect("create a directory");
        let mut member = Self { child: Self::spawn(dir.path(), client_urls, flags), dir };
        member.wait_until_ready();
        member
    }

    fn spawn(dir: &Path, client_urls: &str, flags: &[String]) -> Child {
        let [peer] = common::free_ports();
        let peer = format!("http://127.0.0.1:{peer}");
        let log = File::options().create(true).append(true).open(dir.join("log")).expect("the log opens");
        Command::new(common::server_under_test())
            .current_dir(dir)
            .args(["--name=m0", "--data-dir=data"])
            .args([format!("--listen-client-urls={client_urls}"), format!("--advertise-client-urls={client_urls}")])
            .args([format!("--listen-peer-urls={peer}"), format!("--initial-advertise-peer-urls={peer}")])
            .arg(format!("--initial-cluster=m0={peer}"))
            .args(flags)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("duplicate the handle"))
            .stderr(log)
            .spawn()
            .expect("the server starts")
    }

    fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.dir.path().join("log")).unwrap_or_default()).into_owned()
    }

    /// Kills the server and starts it again.
    fn restart(&mut self, client_urls: &str) {
        self.child.kill().expect("the child process exists");
        self.child.wait().expect("the child process exists");
        std::fs::remove_file(self.dir.path().join("log")).expect("delete the old log");
        self.child = Self::spawn(self.dir.path(), client_urls, &[]);
        self.wait_until_ready();
    }

    fn wait_until_ready(&mut self) {
        eventually("the member is ready", || {
            let (ended, log) = (self.child.try_wait().expect("the child process exists"), self.log());
            assert!(ended.is_none(), "{ended:?}\n{log}");
            log.contains("ready to serve client requests").then_some(()).ok_or(log)
        });
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a GET request. Returns the status and the body, or `None` if the response is not HTTP/1.1.
fn http_get(mut socket: impl Read + Write, path: &str) -> Option<(String, String)> {
    write!(socket, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").ok()?;
    let mut answer = Vec::new();
    let _ = socket.read_to_end(&mut answer);
    let answer = String::from_utf8_lossy(&answer).into_owned();
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let status = head.lines().next()?.strip_prefix("HTTP/1.1 ")?;
    Some((status.to_owned(), body.to_owned()))
}

fn http_get_from_port(port: u16, path: &str) -> Option<(String, String)> {
    let socket = TcpStream::connect(("127.0.0.1", port)).expect("the server accepts connections");
    socket.set_read_timeout(Some(TIMEOUT)).expect("set the timeout");
    http_get(socket, path)
}

async fn channel(port: u16) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).expect("the address is valid");
    endpoint.connect().await.expect("the server accepts connections")
}

/// Connects to the unix socket at this path, whatever the URL of the request is.
struct UnixConnector(PathBuf);

impl tonic::codegen::Service<Uri> for UnixConnector {
    type Response = TokioIo<tokio::net::UnixStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let path = self.0.clone();
        Box::pin(async move { Ok(TokioIo::new(tokio::net::UnixStream::connect(path).await?)) })
    }
}

const OK: &str = "200 OK";

#[test]
fn client_urls_serve_only_grpc_if_there_are_client_http_urls() {
    let [grpc, http] = common::free_ports();
    let flags = [format!("--listen-client-http-urls=http://127.0.0.1:{http}")];
    let _member = Member::start(&format!("http://127.0.0.1:{grpc}"), &flags);
    block_on(async {
        let mut c = Client::from_channel(channel(grpc).await);
        assert_eq!(c.set("k", "v").await, 2);
        let mut http_client = Client::from_channel(channel(http).await);
        let refused = http_client.put(put("k", "v")).await.expect_err("this port does not serve gRPC");
        assert!(!refused.message().starts_with("etcdserver"), "{refused:?}");
        assert_eq!(c.revision().await, 2);
    });
    let (status, body) = http_get_from_port(http, "/health").expect("the HTTP request succeeds");
    assert_eq!((status.as_str(), body.as_str()), (OK, r#"{"health":"true","reason":""}"#));
    for path in ["/version", "/metrics", "/livez", "/readyz"] {
        assert_eq!(http_get_from_port(http, path).expect("the HTTP request succeeds").0, OK, "{path}");
    }
    for path in ["/health", "/version", "/metrics", "/"] {
        assert_eq!(http_get_from_port(grpc, path), None, "{path} must not be served on the port for gRPC");
    }
}

#[test]
fn metrics_urls_serve_metrics_and_health_only() {
    let [client, metrics] = common::free_ports();
    let flags = [format!("--listen-metrics-urls=http://127.0.0.1:{metrics}")];
    let _member = Member::start(&format!("http://127.0.0.1:{client}"), &flags);
    block_on(async { Client::from_channel(channel(client).await).set("k", "v").await });
    let (status, body) = http_get_from_port(metrics, "/metrics").expect("the HTTP request succeeds");
    assert_eq!(status, OK);
    assert!(body.contains("\netcd_mvcc_put_total 1\n"));
    for path in ["/health", "/livez", "/livez/serializable_read", "/readyz", "/readyz/data_corruption"] {
        assert_eq!(http_get_from_port(metrics, path).expect("the HTTP request succeeds").0, OK, "{path}");
        assert_eq!(
            http_get_from_port(client, path).expect("the HTTP request succeeds").0,
            OK,
            "{path} must also be served on the client port"
        );
    }
    for path in ["/version", "/v3/kv/range", "/", "/debug/vars"] {
        let (status, body) = http_get_from_port(metrics, path).expect("the HTTP request succeeds");
        assert_eq!((status.as_str(), body.as_str()), ("404 Not Found", "404 page not found\n"), "{path}");
    }
    assert_eq!(http_get_from_port(client, "/version").expect("the HTTP request succeeds").0, OK);
    block_on(async {
        let refused = Client::from_channel(channel(metrics).await).put(put("k", "v")).await;
        assert!(!refused.expect_err("this port does not serve gRPC").message().starts_with("etcdserver"));
    });
}

#[test]
fn clients_can_connect_over_a_unix_socket() {
    // In the URL of a unix socket, host and path together form a relative file path.
    let url = "unix://client.sock:1";
    let mut member = Member::start(url, &[]);
    let path = member.dir.path().join("client.sock:1");
    assert!(!member.dir.path().join("data").join("client.sock:1").exists());
    let connect = || {
        let path = path.clone();
        async move {
            // This URL only appears in the request headers. The connector always uses the unix socket.
            let endpoint = Endpoint::from_static("http://socket");
            endpoint.connect_with_connector(UnixConnector(path)).await.expect("the server accepts connections")
        }
    };
    block_on(async {
        let mut c = Client::from_channel(connect().await);
        assert_eq!(c.set("k", "v").await, 2);
        assert_eq!(c.record("k").await.expect("the record").value, "v");
        let create = WatchCreateRequest { key: "k".into(), start_revision: 2, ..Default::default() };
        assert_eq!(WatchStream::with_watcher(&c, create).await.events(1).await.len(), 1);
    });
    let socket = || UnixStream::connect(&path).expect("the server accepts connections");
    assert_eq!(http_get(socket(), "/health").expect("the HTTP request succeeds").1, r#"{"health":"true","reason":""}"#);
    // The killed process has left its socket file. The new process must replace it.
    member.restart(url);
    block_on(async {
        assert_eq!(Client::from_channel(connect().await).revision().await, 2);
    });
    kill_process(Pid::from_child(&member.child), Signal::TERM).expect("the child process exists");
    eventually("the server ignores SIGTERM", || member.child.try_wait().expect("the child process exists").is_some());
}

/// Go clients send the path or URL of the unix socket as `:authority`, and the server must accept it.
#[test]
#[ignore = "needs root or other programs"]
fn etcdctl_connects_over_a_unix_socket() {
    let etcdctl = common::tool("etcdctl");
    let member = Member::start("unix://client.sock:1", &[]);
    let endpoint = format!("unix://{}/client.sock:1", member.dir.path().display());
    for command in ["put k v", "get k", "endpoint health", "endpoint status"] {
        let output = Command::new(&etcdctl)
            .args(["--command-timeout=30s", "--endpoints", &endpoint])
            .args(command.split(' '))
            .env("ETCDCTL_API", "3")
            .output()
            .expect("run etcdctl");
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn several_client_urls_are_all_served() {
    let [first_port, second_port] = common::free_ports();
    let urls = format!("http://127.0.0.1:{first_port},http://127.0.0.1:{second_port}");
    let _member = Member::start(&urls, &[]);
    block_on(async {
        let mut first = Client::from_channel(channel(first_port).await);
        let mut second = Client::from_channel(channel(second_port).await);
        assert_eq!(first.set("k", "v").await, 2);
        assert_eq!(second.record("k").await.expect("the record").mod_revision, 2);
    });
    for port in [first_port, second_port] {
        assert_eq!(http_get_from_port(port, "/health").expect("the HTTP request succeeds").0, OK);
    }
}
