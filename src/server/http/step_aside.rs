//! Moves clients to other members while this one has stepped aside. The guard decides when that is so.
//!
//! etcd's Go client ignores health checks, and reconnects after a GOAWAY. It avoids an endpoint only if a connection
//! fails before the server's HTTP/2 settings. So:
//!
//! 1. New HTTP/2 connections get a response of HTTP/1.1 with the reason, instead of the settings.
//! 2. Open connections get a GOAWAY (`Clients::send_away`).
//! 3. Their calls then end with `Unavailable`. This is no refusal: a write may be in the log already.
//!
//! Operators come in with HTTP/1.1, which TLS then prefers. There, only requests for data are refused. The metrics port
//! is not affected.

use std::{io, time::Duration};

use actd_kit::web::AnySocket;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use crate::{api::RECEIVE_TIMEOUT, node::LocalMember};

/// The first bytes of each HTTP/2 connection.
const HTTP2_START: [u8; 3] = *b"PRI";
/// Time for a client to read the refusal. Closing a socket with unread data would reset it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the socket, unless it uses HTTP/2 and this member is still aside.
pub(super) async fn refuse_http2(mut socket: AnySocket, local: &LocalMember) -> io::Result<AnySocket> {
    let mut start = [0; HTTP2_START.len()];
    timeout(RECEIVE_TIMEOUT, socket.read_exact(&mut start)).await??;
    let Some(reason) = local.refusal().filter(|_| start == HTTP2_START) else {
        let (reader, writer) = tokio::io::split(socket);
        return Ok(Box::new(tokio::io::join(io::Cursor::new(start).chain(reader), writer)));
    };
    let response = format!("HTTP/1.1 503 Service Unavailable\r\nContent-Length: {}\r\n\r\n{reason}", reason.len());
    let refuse = async {
        socket.write_all(response.as_bytes()).await?;
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    timeout(CLOSE_TIMEOUT, refuse).await??;
    Err(io::Error::other(reason))
}
