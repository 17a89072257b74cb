//! Accepts client connections and passes each of them to the RPC runtime with the fewest connections.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use actd_kit::web::{
    clients::Clients,
    listen::{Listener, accept_next},
};

use super::runtime::{AcceptedConnection, ClientSocket, Runtimes, Tls};
use crate::connection::ServedEndpoints;

/// Idle time before the first TCP keep-alive probe, and the time between probes.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// A connection that was accepted during startup, with the address of its client.
pub(crate) type EarlyConnection = (std::net::TcpStream, SocketAddr);

/// Enables TCP keep-alive probes, which detect clients that disappear without closing their connection. Errors are
/// ignored.
fn enable_keep_alive(socket: &tokio::net::TcpStream) {
    let keepalive = socket2::TcpKeepalive::new().with_time(KEEP_ALIVE_INTERVAL).with_interval(KEEP_ALIVE_INTERVAL);
    let _ = socket2::SockRef::from(socket).set_tcp_keepalive(&keepalive);
}

/// Keeps unsent data out of the kernel. There, it would be a copy for each client that nobody counts, and it would hide
/// how fast a client reads. Data that is on its way is not limited. Errors are ignored.
pub(crate) fn limit_unsent_bytes(socket: &tokio::net::TcpStream) {
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(socket).set_tcp_notsent_lowat(128 << 10);
    #[cfg(not(target_os = "linux"))]
    let _ = socket;
}

/// Accepts connections until the process ends. If there are too many, closes the ones that were idle for the longest
/// time.
pub(crate) async fn accept(
    listener: Listener,
    accepted_early: Option<flume::Receiver<EarlyConnection>>,
    runtimes: Arc<Runtimes>,
    endpoints: ServedEndpoints,
    tls: Option<Tls>,
    clients: Clients,
) {
    loop {
        let (socket, address, is_local) = accept_next(|| async {
            match &listener {
                Listener::Tcp(l) => {
                    let early = async { accepted_early.as_ref()?.recv_async().await.ok() };
                    let (s, address) = tokio::select! {
                        biased;
                        Some((s, address)) = early => (tokio::net::TcpStream::from_std(s)?, address),
                        accepted = l.accept() => accepted?,
                    };
                    s.set_nodelay(true)?;
                    enable_keep_alive(&s);
                    limit_unsent_bytes(&s);
                    let is_local = is_local(address, s.local_addr()?);
                    Ok((ClientSocket::Tcp(s.into_std()?), Some(address), is_local))
                }
                Listener::Unix(l) => {
                    let (s, _) = l.accept().await?;
                    Ok((ClientSocket::Unix(s.into_std()?), None, true))
                }
            }
        })
        .await;
        if let Some(open) = clients.open(address.map(|a| a.ip()), is_local).await {
            runtimes.assign(AcceptedConnection { socket, address, endpoints, tls: tls.clone(), open });
        }
    }
}

/// Returns whether a client runs on this machine.
fn is_local(client: SocketAddr, server: SocketAddr) -> bool {
    client.ip().to_canonical().is_loopback() || client.ip() == server.ip()
}
