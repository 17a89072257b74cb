//! Continues the transfer of a snapshot on a new connection, if the old one breaks. Only between actd members.
//!
//! Both members keep their place: the sender its snapshot of the store, and the receiver its incomplete store. The
//! sender also keeps the newest bytes that it has sent, because those in the buffers of the old connection are lost.
//!
//! 1. Each request to [`RECORDS_PATH`] has the id of its transfer, and the position of its first byte, in [`HEADER`].
//! 2. After an error of the connection, the sender asks at [`POSITION_PATH`] how many bytes have arrived.
//! 3. It posts the raft message again, followed by the rest. The receiver skips the bytes that it has received
//!    meanwhile.
//!
//! The transfer fails, and raft starts a new one, if one of the two processes has ended, or after [`IDLE_TIMEOUT`]
//! without progress. A member receives one snapshot at a time, so a new transfer ends an interrupted one at once. A
//! mistake here cannot lead to wrong data: the checksums of `snapshot::records` cover the position of each frame.

use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use actd_kit::memory::buffer_bytes;
use bytes::{Buf, Bytes};
use futures_util::{
    FutureExt, StreamExt,
    future::{BoxFuture, Shared},
    stream::BoxStream,
};
use http::HeaderMap;
use tokio::{sync::mpsc, time::timeout};

use super::{metrics::PeerMetrics, wire};

/// Its value is `id/position`.
pub(super) const HEADER: &str = "x-actd-transfer";
/// IMPORTANT: records must never go to `/raft/snapshot`. The member may have been replaced by etcd since its last
/// report. etcd would overwrite its database with them.
pub(super) const RECORDS_PATH: &str = "/raft/snapshot/records";
pub(super) const POSITION_PATH: &str = "/raft/snapshot/position";
/// The sender tries this long to open a new connection.
pub(super) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// If packets just disappear, the sender notices this only when a write times out. The receiver must wait longer than
/// that.
pub(super) const IDLE_TIMEOUT: Duration = wire::POST_WRITE_TIMEOUT.saturating_mul(2);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The sender keeps this many sent bytes. It is more than the socket buffers of a connection, which grow to 10 MiB on
/// Linux. With a very small memory limit it is less, so a broken transfer may have to begin again.
const KEPT_BYTES_MIN: u64 = 32 << 20;

/// The value of [`HEADER`].
#[derive(Clone, Copy)]
pub(super) struct TransferHeader {
    pub id: u64,
    /// The position of the request's first byte in the database.
    pub position: u64,
}

pub(super) fn parse_header(headers: &HeaderMap) -> Option<TransferHeader> {
    let (id, position) = wire::header_text(headers, HEADER).split_once('/')?;
    Some(TransferHeader { id: id.parse().ok()?, position: position.parse().ok()? })
}

/// The chunks of a snapshot on the sender. The newest ones can be read again.
pub(super) struct SentChunks {
    source: mpsc::Receiver<io::Result<Bytes>>,
    kept: VecDeque<Bytes>,
    /// The positions of the first byte in `kept`, and of the byte after its last one.
    start: u64,
    pub end: u64,
    /// False if the transfer cannot continue: the receiver does not support it, or the store could not be read.
    pub can_resume: bool,
}

impl SentChunks {
    pub(super) fn new(source: mpsc::Receiver<io::Result<Bytes>>, can_resume: bool) -> Self {
        Self { source, kept: VecDeque::new(), start: 0, end: 0, can_resume }
    }

    pub(super) fn has(&self, position: u64) -> bool {
        (self.start..=self.end).contains(&position)
    }

    /// Returns some bytes from `position` on.
    pub(super) fn poll_at(&mut self, position: u64, cx: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        if position != self.end {
            return Poll::Ready(Some(
                self.kept_at(position).ok_or_else(|| io::Error::other("the data to resend is no longer buffered")),
            ));
        }
        let next = ready!(self.source.poll_recv(cx));
        match &next {
            Some(Ok(chunk)) => self.keep(chunk.clone()),
            Some(Err(_)) => self.can_resume = false,
            None => {}
        }
        Poll::Ready(next)
    }

    fn kept_at(&self, position: u64) -> Option<Bytes> {
        let mut offset = usize::try_from(position.checked_sub(self.start)?).ok()?;
        self.kept.iter().find_map(|chunk| match offset.checked_sub(chunk.len()) {
            Some(rest) => {
                offset = rest;
                None
            }
            None => Some(chunk.slice(offset..)),
        })
    }

    fn keep(&mut self, chunk: Bytes) {
        self.end += chunk.len() as u64;
        self.kept.push_back(chunk);
        let kept_min = if self.can_resume { buffer_bytes(KEPT_BYTES_MIN as usize) as u64 } else { 0 };
        while let Some(next_start) = self.kept.front().map(|oldest| self.start + oldest.len() as u64)
            && self.end - next_start >= kept_min
        {
            self.kept.pop_front();
            self.start = next_start;
        }
    }
}

/// The part of a database that one request brings.
pub(super) struct Attempt {
    /// The position of the next byte of `bytes` in the database.
    pub position: u64,
    pub bytes: BoxStream<'static, io::Result<Bytes>>,
}

/// A transfer on the receiver. It outlives the requests that bring its bytes, and ends when its last clone is dropped.
#[derive(Clone)]
pub(super) struct Reception {
    pub sender: u64,
    pub id: u64,
    received_bytes: Arc<AtomicU64>,
    attempts: mpsc::Sender<Attempt>,
    pub result: Shared<BoxFuture<'static, Result<(), String>>>,
}

impl Reception {
    /// Starts the task that passes the bytes of all requests to `chunks`. `result` ends when the snapshot is installed.
    pub(super) fn start(
        sender: u64,
        id: u64,
        chunks: mpsc::Sender<io::Result<Bytes>>,
        result: BoxFuture<'static, Result<(), String>>,
        metrics: Arc<PeerMetrics>,
        idle_timeout: Duration,
    ) -> Self {
        let (attempts, attempts_rx) = mpsc::channel(1);
        let received_bytes = Arc::<AtomicU64>::default();
        let received = received_bytes.clone();
        let result = result.shared();
        let end = result.clone();
        tokio::spawn(async move {
            if let Err(reason) = forward(attempts_rx, &chunks, &received, &metrics, idle_timeout).await {
                let _ = chunks.send(Err(io::Error::other(reason))).await;
            }
            drop(chunks);
            // The result is counted and logged even if no request waits for it.
            let _ = end.await;
        });
        Self { sender, id, received_bytes, attempts, result }
    }

    pub(super) fn position(&self) -> u64 {
        self.received_bytes.load(Relaxed)
    }

    /// Continues with the bytes of this request, and returns the result of the whole transfer.
    pub(super) async fn receive(self, attempt: Attempt) -> Result<(), String> {
        // This fails if no more bytes are needed.
        let _ = self.attempts.send(attempt).await;
        drop(self.attempts);
        self.result.await
    }
}

/// Forwards the bytes of all requests to `chunks`, and skips bytes that were already received.
async fn forward(
    mut attempts: mpsc::Receiver<Attempt>,
    chunks: &mpsc::Sender<io::Result<Bytes>>,
    received_bytes: &AtomicU64,
    metrics: &PeerMetrics,
    idle_timeout: Duration,
) -> Result<(), &'static str> {
    enum Next {
        Attempt(Option<Attempt>),
        Chunk(Option<io::Result<Bytes>>),
    }

    let no_connection = || futures_util::stream::pending().boxed();
    let mut current = Attempt { position: 0, bytes: no_connection() };
    loop {
        let next = async {
            // Prefer a new request, because the old connection may be broken without reporting an error.
            tokio::select! {
                biased;
                attempt = attempts.recv() => Next::Attempt(attempt),
                chunk = current.bytes.next() => Next::Chunk(chunk),
            }
        };
        match timeout(idle_timeout, next).await.map_err(|_| "the sender did not resume the transfer in time")? {
            Next::Attempt(attempt) => current = attempt.ok_or("another transfer has begun")?,
            Next::Chunk(None) => return Ok(()),
            Next::Chunk(Some(Err(_))) => current.bytes = no_connection(),
            Next::Chunk(Some(Ok(mut chunk))) => {
                let known = received_bytes
                    .load(Relaxed)
                    .checked_sub(current.position)
                    .ok_or("the sender skipped part of the data")?;
                current.position += chunk.len() as u64;
                metrics.received_bytes.increment(chunk.len() as u64);
                chunk.advance(known.min(chunk.len() as u64) as usize);
                received_bytes.fetch_add(chunk.len() as u64, Relaxed);
                if chunks.send(Ok(chunk)).await.is_err() {
                    return Ok(());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;
    use crate::metrics::Metrics;

    /// Returns a reception whose result is an error with the received text, and with the reason if it has failed.
    fn reception(idle_timeout: Duration) -> Reception {
        let (chunks_tx, mut chunks) = mpsc::channel::<io::Result<Bytes>>(1);
        let collect = async move {
            let mut text = String::new();
            while let Some(chunk) = chunks.recv().await {
                text += &chunk.map_or_else(|e| format!(" ({e})"), |chunk| String::from_utf8_lossy(&chunk).into_owned());
            }
            Err(text)
        };
        let collected = tokio::spawn(collect).map(Result::unwrap).boxed();
        Reception::start(
            2,
            7,
            chunks_tx,
            collected,
            Arc::new(PeerMetrics::new(&Metrics::default(), "1", "2")),
            idle_timeout,
        )
    }

    /// Sends a request that breaks after `text`, or hangs there.
    async fn interrupt(reception: &Reception, text: &'static str, breaks: bool) {
        let error = breaks.then(|| Err(io::Error::other("reset")));
        let body = stream::iter([Ok(text.into())].into_iter().chain(error)).chain(stream::pending());
        reception.attempts.send(Attempt { position: 0, bytes: body.boxed() }).await.unwrap();
        while reception.position() < text.len() as u64 {
            tokio::task::yield_now().await;
        }
    }

    fn rest(position: u64, chunks: &'static [&'static str]) -> Attempt {
        Attempt { position, bytes: stream::iter(chunks.iter().map(|chunk| Ok(Bytes::from(*chunk)))).boxed() }
    }

    #[tokio::test]
    async fn each_byte_arrives_once() {
        for breaks in [true, false] {
            let reception = reception(IDLE_TIMEOUT);
            interrupt(&reception, "abcd", breaks).await;
            assert_eq!(reception.clone().receive(rest(1, &["bc", "def", "g"])).await.unwrap_err(), "abcdefg");
        }
    }

    #[tokio::test]
    async fn a_gap_a_timeout_and_another_transfer_end_it() {
        let [gap, late, replaced] = [IDLE_TIMEOUT, Duration::from_millis(200), IDLE_TIMEOUT].map(reception);
        for reception in [&gap, &replaced] {
            interrupt(reception, "ab", true).await;
        }
        assert_eq!(gap.clone().receive(rest(3, &["d"])).await.unwrap_err(), "ab (the sender skipped part of the data)");
        let result = replaced.result.clone();
        drop(replaced);
        assert_eq!(result.await.unwrap_err(), "ab (another transfer has begun)");
        assert_eq!(late.result.clone().await.unwrap_err(), " (the sender did not resume the transfer in time)");
    }

    #[tokio::test]
    async fn the_sender_keeps_only_the_newest_bytes() {
        const CHUNK_BYTES: u64 = KEPT_BYTES_MIN / 2;
        let (source_tx, source) = mpsc::channel(3);
        (0..3).for_each(|n| source_tx.try_send(Ok(vec![n; CHUNK_BYTES as usize].into())).unwrap());
        let mut sent = SentChunks::new(source, true);
        let mut read = async |position| {
            let chunk = std::future::poll_fn(|cx| sent.poll_at(position, cx)).await.unwrap();
            chunk.ok().map(|chunk| (chunk[0], chunk.len() as u64))
        };
        for n in 0..3 {
            assert_eq!(read(n * CHUNK_BYTES).await, Some((n as u8, CHUNK_BYTES)));
        }
        assert_eq!(read(2 * CHUNK_BYTES - 1).await, Some((1, 1)));
        assert_eq!(read(2 * CHUNK_BYTES).await, Some((2, CHUNK_BYTES)));
        assert_eq!([read(CHUNK_BYTES - 1).await, read(3 * CHUNK_BYTES + 1).await], [None, None]);
    }
}
