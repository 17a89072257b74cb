//! Makes the kernel reset the connections of the peer port if this process crashes.
//!
//! By default, the kernel goes on sending what a dead process has written. On a slow link, that can take a minute. The
//! other members then still see the stream of the old process, and refuse the restarted one as a copy. With a
//! `SO_LINGER` of 0, the kernel drops this data instead. Raft repeats whatever it still needs.
//!
//! A stream that is closed in the middle of a write, for example after a write timeout, is reset too. Otherwise its
//! data could outlive a later crash.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

/// A socket whose unsent data is delivered only if the process closes the socket after it has written everything.
pub(super) struct ResetOnCrash {
    socket: TcpStream,
    is_write_blocked: bool,
}

impl ResetOnCrash {
    pub(super) fn new(socket: TcpStream) -> io::Result<Self> {
        SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
        Ok(Self { socket, is_write_blocked: false })
    }
}

impl Drop for ResetOnCrash {
    fn drop(&mut self) {
        if !self.is_write_blocked {
            // This fails only if the connection is broken already, and then there is nothing left to deliver.
            let _ = SockRef::from(&self.socket).set_linger(None);
        }
    }
}

impl AsyncRead for ResetOnCrash {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

impl AsyncWrite for ResetOnCrash {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.socket).poll_write(cx, buf);
        self.is_write_blocked = polled.is_pending();
        polled
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.socket).poll_write_vectored(cx, bufs);
        self.is_write_blocked = polled.is_pending();
        polled
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    #[tokio::test]
    async fn a_socket_that_is_closed_while_a_write_is_blocked_is_reset() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut reader = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut writer = ResetOnCrash::new(listener.accept().await.unwrap().0).unwrap();
        writer.write_all(b"x").await.unwrap();
        while writer.write_all(&[0; 4096]).now_or_never().is_some() {}
        drop(writer);
        let error = reader.read_to_end(&mut Vec::new()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}
