//! Opens listening sockets, and accepts connections. The kernel refuses a second process on the same port unless
//! `--socket-reuse-port` is set.

use std::{io, net::SocketAddr, time::Duration};

use actd_client::names;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, UnixListener};

use super::refusals;
use crate::{go::Url, logs::PerCauseLogLimiter};

pub enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// Length of the kernel's queue of new connections, in which clients wait while a member starts. Most systems do not
/// allow a longer queue.
const BACKLOG: i32 = 4096;
/// Pause after a connection could not be accepted.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Listens on the address of `url`. Connections wait in the kernel's queue until they are accepted.
pub async fn listen(url: &Url, reuse_port: bool) -> io::Result<Listener> {
    let with_url = |e: io::Error| io::Error::new(e.kind(), format!("cannot listen on {url}: {e}"));
    if url.is_unix_socket() {
        let path = url.socket_path();
        // If nobody listens on the socket file, it is left over from a stopped process. Remove it.
        if std::os::unix::net::UnixStream::connect(&path).is_err() {
            let _ = std::fs::remove_file(&path);
        }
        return UnixListener::bind(&path).map(Listener::Unix).map_err(with_url);
    }
    let addresses = names::resolve(url.authority()).await.map_err(with_url)?;
    let address = choose_address(addresses)
        .ok_or_else(|| with_url(io::Error::other("the host name does not resolve to any address")))?;
    listen_tcp(address, reuse_port).map(Listener::Tcp).map_err(with_url)
}

/// Calls `accept` until it returns a connection. A call can fail because the process is out of file descriptors, or
/// because the client has already disconnected.
pub async fn accept_next<T, F: Future<Output = io::Result<T>>>(accept: impl Fn() -> F) -> T {
    static LOG_LIMITER: PerCauseLogLimiter = PerCauseLogLimiter::new();
    loop {
        match accept().await {
            Ok(connection) => return connection,
            Err(e) => {
                if e.kind() != io::ErrorKind::ConnectionAborted {
                    refusals::count(refusals::Kind::Accept, &e.to_string());
                }
                if let Some(suppressed) = LOG_LIMITER.admit(&e.to_string()) {
                    tracing::warn!(suppressed, "cannot accept a connection: {e}");
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Chooses one of the addresses of a host name. Like etcd, prefers the first IPv4 address.
fn choose_address(addresses: Vec<SocketAddr>) -> Option<SocketAddr> {
    addresses.iter().find(|address| address.is_ipv4()).or(addresses.first()).copied()
}

fn listen_tcp(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // Allows a restart while old connections are in TIME_WAIT. Like etcd, always set this option, even without
    // --socket-reuse-address.
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    if address.is_ipv6() {
        // If the address is `[::]`, accept IPv4 connections as well, like etcd.
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_of_a_host_name_is_chosen() {
        let choose = |addresses: &[&str]| {
            let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
            choose_address(addresses).map(|address| address.to_string())
        };
        assert_eq!(choose(&["[::1]:1", "127.0.0.1:1", "127.0.0.2:1"]).unwrap(), "127.0.0.1:1");
        assert_eq!(choose(&["[::1]:1", "[::2]:1"]).unwrap(), "[::1]:1");
        assert_eq!(choose(&[]), None);
    }
}
