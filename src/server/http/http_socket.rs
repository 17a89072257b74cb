//! The socket of a client. The HTTP library reads and writes it through [`super::write_buffer`].
//!
//! The socket does not support vectored writes. With them, the library would pass each small frame to the kernel as a
//! separate buffer. Without them, it copies the frames into one buffer, which is much cheaper for responses of a few
//! hundred bytes.
//!
//! The socket also replaces invalid authorities, joins small frames, delays SETTINGS, closes connections whose client
//! pings too often, detects clients that disconnect while they wait for a response, and counts the memory of the HTTP
//! library for the client: calls in progress, and requests that no handler has read yet. And it keeps the connection's
//! [`Backlog`].

use std::{
    io,
    pin::Pin,
    sync::atomic::Ordering::Relaxed,
    task::{Context, Poll, ready},
    time::Instant,
};

use actd_kit::web::{
    HEAD_BYTES_MAX,
    clients::{CALL_BYTES, HeldMemory},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    task::coop,
    time::Sleep,
};

use super::{
    authority::AuthorityFilter,
    data_frames,
    frame_inspector::FrameInspector,
    runtime::CONNECTION_WINDOW_BYTES,
    settings_frames::{self, SettingsLimiter},
};
use crate::{admission::backlog::Backlog, connection::Connection};

/// Tokio makes a task yield to others after 128 operations, and counts a read or write of any size as one operation.
/// This module counts every 128 bytes as a further operation, so a connection yields after 16 to 32 KiB. So other
/// requests can proceed between the parts of a large response. The reads of HTTP/2 have their own limit in [`Backlog`],
/// so that they leave these operations to the writes.
const BYTES_PER_OPERATION: usize = 128;
/// Memory that the headers of an HTTP/2 request may need before they are complete: three times the limit for the size
/// of headers.
const PARTIAL_HEADERS_BYTES: usize = 3 << 20;
/// The memory of the HTTP library is counted in steps of this size, so that short requests cost nothing.
const MEMORY_STEP: usize = 64 << 10;

fn count_towards_yield(cx: &mut Context<'_>, bytes: usize) {
    for _ in 0..bytes / BYTES_PER_OPERATION {
        match coop::poll_proceed(cx) {
            Poll::Ready(operation) => operation.made_progress(),
            Poll::Pending => return,
        }
    }
}

pub(crate) struct HttpSocket<S> {
    socket: S,
    authority_filter: AuthorityFilter,
    inspector: FrameInspector,
    settings: SettingsLimiter,
    backlog: Backlog,
    /// Runs while the streams are limited, because all calls may wait in the client.
    period_timer: Option<Pin<Box<Sleep>>>,
    is_closed: bool,
    connection: Connection,
    /// A byte that `detect_disconnect` has read from the socket. The next read of the HTTP library returns it.
    read_ahead: Option<u8>,
    memory: HeldMemory,
    /// Bytes that were received since the last HTTP/1.1 request.
    unparsed_bytes: usize,
    /// Size of the longest head of an HTTP/1.1 request. The HTTP library keeps a buffer of this size as long as the
    /// connection is open.
    longest_head: usize,
    /// The same for the messages of a WebSocket.
    longest_message: usize,
    /// Bytes of HTTP/2 requests that wait in the library for their handlers.
    unread_bytes: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> HttpSocket<S> {
    pub(crate) fn new(socket: S, inspector: FrameInspector, connection: Connection, streams_max: u32) -> Self {
        let memory = connection.client().hold(0);
        Self {
            socket,
            authority_filter: AuthorityFilter::default(),
            inspector,
            settings: SettingsLimiter::new(settings_frames::INTERVAL),
            backlog: Backlog::new(Instant::now(), streams_max),
            period_timer: None,
            is_closed: false,
            connection,
            read_ahead: None,
            memory,
            unparsed_bytes: 0,
            longest_head: 0,
            longest_message: 0,
            unread_bytes: 0,
        }
    }

    /// Whether the client has begun the connection with the preface of HTTP/2.
    pub(crate) fn is_http2(&self) -> bool {
        self.inspector.is_http2()
    }

    /// Returns when the client has sent the calls that are read now.
    pub(crate) fn sent_at(&self) -> Instant {
        self.backlog.since()
    }

    /// Must be called before each poll of the HTTP library. Returns a limit of streams, if the client must get a
    /// SETTINGS frame.
    pub(crate) fn begin_turn(&mut self, cx: &mut Context<'_>, now: Instant) -> Option<u32> {
        let client = self.connection.client();
        let has_waits = client.has_waited();
        self.backlog.begin_turn(has_waits);
        if now >= self.backlog.period_end() {
            self.backlog.end_period(now, client.sample_load(), self.inspector.open_calls() as u32);
            let timer = || Box::pin(tokio::time::sleep_until(self.backlog.period_end().into()));
            self.period_timer = self.backlog.is_limited().then(timer);
        }
        if self.period_timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
            cx.waker().wake_by_ref();
        }
        self.inspector.has_settings.then(|| self.backlog.next_settings(now, has_waits)).flatten()
    }

    pub(crate) fn limits_streams(&self) -> bool {
        self.backlog.is_limited()
    }

    /// Whether this turn has stopped reading although the socket may have more.
    pub(crate) fn needs_another_turn(&self) -> bool {
        self.is_http2() && self.backlog.turn_bytes_left() == 0
    }

    /// Like [`Self::poll_receive`], but only as much as the turn allows.
    fn poll_receive_in_turn(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.needs_another_turn() {
            return Poll::Pending;
        }
        let bytes_max = if self.is_http2() { self.backlog.turn_bytes_left() } else { usize::MAX };
        let polled = self.authority_filter.poll_read(&mut self.socket, cx, buf, bytes_max);
        if polled.is_pending() && coop::has_budget_remaining() {
            self.backlog.on_no_backlog();
        }
        polled
    }

    /// Reads from the socket, and replaces invalid authorities.
    fn poll_receive(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.authority_filter.poll_read(&mut self.socket, cx, buf, usize::MAX)
    }

    /// Takes back what follows a SETTINGS frame above the rate. The last read begins at `start`.
    fn limit_settings(&mut self, buf: &mut ReadBuf<'_>, start: usize) {
        if !self.is_http2() {
            return;
        }
        let received = &buf.filled()[start..];
        let Some(end) = self.inspector.find_settings(received).find(|_| !self.settings.admit()) else { return };
        self.settings.delay(&received[end..]);
        buf.set_filled(start + end);
    }

    /// Counts the memory that the HTTP library uses for this connection. Called after `received` bytes were read, and
    /// after each write.
    fn count_memory(&mut self, received: usize) {
        let client = self.connection.client();
        if received > 0 {
            client.on_received();
        }
        if self.inspector.is_http2() {
            client.set_calls(self.inspector.open_calls());
        }
        let calls = client.calls();
        let mut bytes = calls * CALL_BYTES;
        if !self.inspector.is_http2() {
            let is_receiving_head = calls == 0 && received > 0;
            self.unparsed_bytes = if is_receiving_head { self.unparsed_bytes + received } else { 0 };
            self.longest_head = self.longest_head.max(self.unparsed_bytes).min(HEAD_BYTES_MAX);
            self.longest_message = self.longest_message.max(self.connection.partial_message_bytes(received));
            bytes += self.longest_head + self.longest_message;
        } else {
            // A client can send a whole window to handlers that do not read, for example while their responses are
            // unread.
            let difference = self.inspector.request_bytes.saturating_sub(self.connection.read_bytes().load(Relaxed));
            // The difference is too high between the end of a handler and the last frame of its response. But only new
            // bytes can add to the unread ones.
            self.unread_bytes = difference.min(self.unread_bytes + received).min(CONNECTION_WINDOW_BYTES as usize);
            bytes += self.unread_bytes;
            if self.inspector.has_partial_headers {
                bytes += PARTIAL_HEADERS_BYTES;
            }
        }
        if bytes.abs_diff(self.memory.bytes()) >= MEMORY_STEP {
            self.memory.resize(bytes);
        }
    }

    /// Tries to read one byte to find out whether the client has disconnected. Used while the HTTP library waits for a
    /// response from its handler, because the library reads nothing in that time.
    fn detect_disconnect(&mut self, cx: &mut Context<'_>) {
        let mut byte = [0];
        let mut buf = ReadBuf::new(&mut byte);
        let Poll::Ready(read) = self.poll_receive(cx, &mut buf) else { return };
        match buf.filled() {
            [byte] if read.is_ok() => {
                self.read_ahead = Some(*byte);
                // Wake the HTTP library, because it may already wait for the byte that was read here.
                cx.waker().wake_by_ref();
            }
            _ => self.connection.notify_disconnected(),
        }
    }

    /// Stops reading, and sends a GOAWAY frame if the socket accepts it at once.
    fn close(&mut self, cx: &mut Context<'_>) {
        self.is_closed = true;
        if let Some(frame) = self.inspector.goaway_frame() {
            let _ = Pin::new(&mut self.socket).poll_write(cx, &frame);
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for HttpSocket<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.is_closed {
            return Poll::Ready(Ok(()));
        }
        if let Some(byte) = self.read_ahead.take() {
            buf.put_slice(&[byte]);
            // Read more if data is available. Errors can be ignored here: the next read returns them again.
            let _ = self.poll_receive(cx, buf);
            return Poll::Ready(Ok(()));
        }
        let filled_before = buf.filled().len();
        let has_delayed_bytes = ready!(self.settings.poll_delayed(cx, buf));
        if has_delayed_bytes {
            // The pause is no sign of an overload, so it must not add to the age of the backlog.
            self.backlog.on_no_backlog();
        } else {
            ready!(self.poll_receive_in_turn(cx, buf))?;
        }
        self.limit_settings(buf, filled_before);
        let received = buf.filled().len() - filled_before;
        let calls_before = self.inspector.begun_calls;
        let acknowledged =
            self.inspector.hide_acknowledgements(&mut buf.filled_mut()[filled_before..], self.backlog.unacknowledged());
        if let Some(offset) = self.inspector.first_frame_start(&buf.filled()[filled_before..]) {
            let start = filled_before + offset;
            let length = data_frames::join(&mut buf.filled_mut()[start..]);
            buf.set_filled(start + length);
        }
        if !self.inspector.inspect_received(&buf.filled()[filled_before..], Instant::now) {
            buf.set_filled(filled_before);
            self.close(cx);
        }
        let calls = self.inspector.begun_calls - calls_before;
        self.backlog.on_read(received, calls, Instant::now);
        self.backlog.on_acknowledged(acknowledged);
        self.count_memory(received);
        if !self.is_http2() {
            count_towards_yield(cx, received);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for HttpSocket<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_closed {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let polled = Pin::new(&mut self.socket).poll_write(cx, buf);
        if polled.is_pending() && coop::has_budget_remaining() {
            self.backlog.on_no_backlog();
        }
        let written = ready!(polled)?;
        self.inspector.inspect_sent(&buf[..written]);
        self.connection.client().on_sent(written);
        self.count_memory(0);
        count_towards_yield(cx, written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.connection.must_detect_disconnect() && self.read_ahead.is_none() {
            self.detect_disconnect(cx);
        }
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
