//! Combines the writes to an HTTP/2 connection.
//!
//! The HTTP/2 library writes a message of more than 1 KiB in two parts, and flushes the socket before the next frame.
//! So a typical Kubernetes object would need two or three system calls, each with a TCP packet and a TLS record of its
//! own. This module ignores those flushes. Instead, the task of the connection flushes once, when it has nothing else
//! to do.
//!
//! The buffer also holds back the server's SETTINGS while the member has not joined its cluster. gRPC clients send no
//! calls before that frame, so they use the other members meanwhile, as with etcd.
//!
//! A flush of the library is always between two frames, so the buffer adds the frames of [`crate::admission::backlog`]
//! there. The library does not promise that, so h2 and hyper are pinned to exact versions.

use std::{
    io,
    pin::{Pin, pin},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use actd_kit::web::clients::Client;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    frame_inspector::{FrameInspector, stream_limit_frame},
    http_socket::HttpSocket,
};
use crate::connection::Connection;

/// The buffer is written when it has this size. Larger writes need less CPU, but delay the other connections of the
/// thread. A stream fills it with its four frames and their heads.
const FULL_BYTES: usize = (64 << 10) + 256;
/// A buffer that grows beyond this size gets its full size at once, so that it is not copied again and again.
const GROWN_BYTES_MAX: usize = 16 << 10;
/// A larger buffer is freed when it is empty, because a server has many idle connections.
const KEPT_CAPACITY_MAX: usize = 1 << 10;

/// A socket with a buffer for writes. The HTTP library and the task of the connection each have a clone. Both run in
/// the same task, so neither ever waits for the lock.
pub struct BufferedSocket<S>(Arc<Mutex<State<S>>>);

struct State<S> {
    socket: HttpSocket<S>,
    unsent: Vec<u8>,
    /// Frames that wait for the next flush of the library.
    own_frames: Vec<u8>,
    /// Whether nothing may be sent to an HTTP/2 client yet.
    is_held: bool,
    /// Whether the port serves only HTTP/2. The library then writes its SETTINGS before it has read anything.
    is_http2_only: bool,
}

impl<S> Clone for BufferedSocket<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> BufferedSocket<S> {
    /// Sends nothing to an HTTP/2 client until [`Self::release`] is called.
    pub(crate) fn new(socket: HttpSocket<S>, is_http2_only: bool) -> Self {
        let state = State { socket, unsent: Vec::new(), own_frames: Vec::new(), is_held: true, is_http2_only };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Puts a socket behind all filters of a client's connection, for tests that run without a server.
    pub fn with_all_filters(socket: S, client: Client) -> Self {
        let connection = Connection::new(client, ());
        let socket =
            Self::new(HttpSocket::new(socket, FrameInspector::new(Duration::ZERO), connection, u32::MAX), false);
        socket.release();
        socket
    }

    /// Returns when the client has sent the calls that the HTTP library has just read.
    pub(crate) fn sent_at(&self) -> Instant {
        self.state().socket.sent_at()
    }

    /// Must be called before each poll of the HTTP library. Returns whether backpressure limits the client's streams.
    pub fn begin_turn(&self, cx: &mut Context<'_>, now: Instant) -> bool {
        let state = &mut *self.state();
        if let Some(streams) = state.socket.begin_turn(cx, now) {
            state.own_frames.extend(stream_limit_frame(streams));
        }
        state.socket.limits_streams()
    }

    /// The HTTP library must be polled afterwards.
    pub(crate) fn release(&self) {
        self.state().is_held = false;
    }

    /// Writes the buffer and flushes the socket. Must be called after each poll of the HTTP library.
    ///
    /// HTTP/1.1 is not buffered, because a WebSocket moves to another task, which would not call this function.
    pub fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = &mut *self.state();
        if state.socket.needs_another_turn() {
            // This wakes the task after the runtime has looked for other ready sockets.
            let _ = pin!(tokio::task::yield_now()).poll(cx);
        }
        if !state.is_buffered() || state.is_held {
            return Poll::Ready(Ok(()));
        }
        ready!(state.poll_write_unsent(cx))?;
        Pin::new(&mut state.socket).poll_flush(cx)
    }

    fn state(&self) -> MutexGuard<'_, State<S>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> State<S> {
    fn is_buffered(&self) -> bool {
        self.is_http2_only || self.socket.is_http2()
    }

    fn poll_write_unsent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => _ = self.unsent.drain(..written),
            }
        }
        if self.unsent.capacity() > KEPT_CAPACITY_MAX {
            self.unsent = Vec::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for BufferedSocket<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.state().socket).poll_read(cx, buf)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for BufferedSocket<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let state = &mut *self.state();
        if !state.is_buffered() {
            return Pin::new(&mut state.socket).poll_write(cx, buf);
        }
        if state.unsent.len() >= FULL_BYTES {
            ready!(state.poll_write_unsent(cx))?;
        }
        let room = FULL_BYTES - state.unsent.len();
        let taken = buf.len().min(room);
        if state.unsent.len() + taken > GROWN_BYTES_MAX {
            state.unsent.reserve_exact(room);
        }
        state.unsent.extend_from_slice(&buf[..taken]);
        Poll::Ready(Ok(taken))
    }

    /// Only HTTP/1.1 uses this. The head and the body of a short response must be sent in one packet.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let len = parts.iter().map(|part| part.len()).sum::<usize>().min(FULL_BYTES);
        if let Some(first) = parts.first().and_then(|first| first.get(..len)) {
            return self.poll_write(cx, first);
        }
        let mut joined = Vec::with_capacity(len);
        for part in parts {
            joined.extend_from_slice(&part[..part.len().min(len - joined.len())]);
        }
        self.poll_write(cx, &joined)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = &mut *self.state();
        if !state.is_buffered() {
            return Pin::new(&mut state.socket).poll_flush(cx);
        }
        state.unsent.append(&mut state.own_frames);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.state().socket).poll_shutdown(cx)
    }
}
