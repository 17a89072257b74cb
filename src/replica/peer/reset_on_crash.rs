//! Makes the kernel reset the connections of the peer port if this process crashes.
//!
//! By default, the kernel goes on sending what a dead process has written. On a slow link, that can take a minute. The
//! other members then still see the stream of the old process, and refuse the restarted one as a copy. With a
//! `SO_LINGER` of 0, the kernel drops this data instead. Raft repeats whatever it still needs.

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

/// A socket whose unsent data is delivered only if the process closes the socket itself.
pub(super) struct ResetOnCrash(TcpStream);

impl ResetOnCrash {
    pub(super) fn new(socket: TcpStream) -> io::Result<Self> {
        SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
        Ok(Self(socket))
    }
}

impl Drop for ResetOnCrash {
    fn drop(&mut self) {
        // This fails only if the connection is broken already, and then there is nothing left to deliver.
        let _ = SockRef::from(&self.0).set_linger(None);
    }
}

impl AsyncRead for ResetOnCrash {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for ResetOnCrash {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
