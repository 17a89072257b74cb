//! TCP connections in memory. A site is a network of its own, so two sites can use the same addresses.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    pin::Pin,
    sync::{Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
    time::Duration,
};

use actd_kit::sim;
use bytes::Bytes;
use rand::{RngExt, rngs::StdRng};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::{process::ProcessId, system_calls::now, trace};

/// The kernel gives up a connection whose data is not acknowledged for this time.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

static NETWORK: Mutex<Network> = Mutex::new(Network {
    listeners: BTreeMap::new(),
    pipes: Vec::new(),
    sending: Vec::new(),
    links: BTreeMap::new(),
    refused: BTreeSet::new(),
    delay: Duration::ZERO,
    snapshot_resets: None,
    snapshot_time: None,
});

pub fn network() -> MutexGuard<'static, Network> {
    NETWORK.lock().unwrap_or_else(PoisonError::into_inner)
}

pub type Backlog = flume::Sender<Box<dyn sim::Connection>>;

pub struct Network {
    /// By site and address.
    listeners: BTreeMap<(usize, String), (ProcessId, Backlog)>,
    /// The two directions of a connection are at an even index and at the next one.
    pipes: Vec<Pipe>,
    /// The pipes with data on its way.
    sending: Vec<usize>,
    /// The faults between two machines, by sender and receiver.
    pub links: BTreeMap<(usize, usize), Link>,
    /// Pairs of machines, of which the second refuses connections of the first.
    pub refused: BTreeSet<(usize, usize)>,
    pub delay: Duration,
    /// If set, chooses which connections with a snapshot break, and where. Other faults rarely hit such a short
    /// transfer.
    pub snapshot_resets: Option<StdRng>,
    /// If set, the last bytes of each snapshot arrive so much later, as with a large store.
    pub snapshot_time: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Link {
    Cut,
    Delayed(Duration),
    BytesPerSecond(u32),
}

#[derive(Default)]
struct Pipe {
    from: ProcessId,
    to: ProcessId,
    /// With the times of arrival. Empty bytes close the pipe.
    in_flight: VecDeque<(Duration, Bytes)>,
    received: VecDeque<Bytes>,
    reader: Option<Waker>,
    /// Whether the sender has closed the pipe, and whether the receiver knows this.
    is_closed: bool,
    has_ended: bool,
    /// Whether writes succeed, but never arrive.
    is_discarding: bool,
}

impl Network {
    pub fn listen(&mut self, process: ProcessId, address: &str) -> flume::Receiver<Box<dyn sim::Connection>> {
        let (accepted_tx, accepted) = flume::unbounded();
        self.listeners.insert((process.site, address.to_owned()), (process, accepted_tx));
        accepted
    }

    /// Closes the ports and connections of a process that has ended. Returns its connections that were not accepted.
    /// Dropping them locks the network.
    #[must_use]
    pub fn disconnect(&mut self, process: ProcessId) -> Vec<Backlog> {
        let own = self.listeners.values().filter(|(owner, _)| *owner == process);
        let backlogs = own.map(|(_, backlog)| backlog.clone()).collect();
        self.listeners.retain(|_, (owner, _)| *owner != process);
        for pipe in 0..self.pipes.len() {
            if self.pipes[pipe].from == process {
                self.send(pipe, Bytes::new());
            }
        }
        backlogs
    }

    /// Whether data of an earlier process on the machine of `process` is still arriving somewhere.
    pub fn delivers_data_from_before(&self, process: ProcessId) -> bool {
        self.sending.iter().map(|index| &self.pipes[*index]).any(|Pipe { from, to, .. }| {
            let is_cut = self.links.get(&(from.machine, to.machine)) == Some(&Link::Cut);
            from.machine == process.machine && from.number < process.number && !is_cut
        })
    }

    /// Lets a machine refuse the connections of a caller, and resets those that are open. Their data in flight is lost.
    /// The called machine notices this only if `do_both_notice` is true.
    pub fn refuse(&mut self, (caller, called): (usize, usize), do_both_notice: bool) {
        self.refused.insert((caller, called));
        for index in 0..self.pipes.len() {
            let (request, is_request) = (&self.pipes[index & !1], index.is_multiple_of(2));
            if (request.from.machine, request.to.machine) == (caller, called) && !self.pipes[index].is_closed {
                self.pipes[index].in_flight.clear();
                self.sending.retain(|pipe| *pipe != index);
                if is_request && !do_both_notice {
                    self.pipes[index].is_closed = true;
                } else {
                    self.send(index, Bytes::new());
                    // The sender finds out when the other direction ends.
                    (self.pipes[index].is_closed, self.pipes[index].is_discarding) = (is_request, true);
                }
            }
        }
    }

    /// Sends what a process has written, unless the connection breaks in the middle of it.
    fn write(&mut self, index: usize, bytes: &[u8]) {
        let is_snapshot = bytes.starts_with(b"POST /raft/snapshot/records");
        if let Some(time) = self.snapshot_time.filter(|_| is_snapshot) {
            let (first, last) = bytes.split_at(bytes.len() - 100);
            [first, last].into_iter().for_each(|part| self.send(index, Bytes::copy_from_slice(part)));
            if let Some((arrival, _)) = self.pipes[index].in_flight.back_mut() {
                *arrival += time;
            }
            return;
        }
        let rng = self.snapshot_resets.as_mut().filter(|_| is_snapshot);
        // A small snapshot is written at once. Its last kilobytes are the data, after the raft message.
        let lost_bytes = rng.and_then(|rng| rng.random_ratio(2, 3).then(|| rng.random_range(1..bytes.len().min(3000))));
        self.send(index, Bytes::copy_from_slice(&bytes[..bytes.len() - lost_bytes.unwrap_or(0)]));
        if lost_bytes.is_some() {
            [index, index ^ 1].into_iter().for_each(|pipe| self.send(pipe, Bytes::new()));
            // The receiver could ignore a request that arrives together with the end of its connection.
            self.pipes[index].in_flight.back_mut().expect("the end is on its way").0 += Duration::from_millis(100);
        }
    }

    fn send(&mut self, index: usize, bytes: Bytes) {
        let pipe = &mut self.pipes[index];
        if pipe.is_closed || pipe.is_discarding {
            return;
        }
        trace::record("send", (index, pipe.from.machine, pipe.to.machine), &bytes);
        let previous = pipe.in_flight.back().map_or(now(), |(arrival, _)| now().max(*arrival));
        let arrival = match self.links.get(&(pipe.from.machine, pipe.to.machine)) {
            Some(Link::Delayed(delay)) => previous.max(now() + *delay),
            Some(Link::BytesPerSecond(rate)) => previous + Duration::from_secs(bytes.len() as u64) / *rate,
            Some(Link::Cut) | None => previous.max(now() + self.delay),
        };
        if pipe.in_flight.is_empty() {
            self.sending.push(index);
        }
        pipe.is_closed = bytes.is_empty();
        pipe.in_flight.push_back((arrival, bytes));
    }
}

/// Delivers the data that is due. Returns the machines that have received something.
pub fn deliver() -> Vec<usize> {
    let (mut network, mut receivers, mut readers) = (network(), Vec::new(), Vec::new());
    let Network { pipes, sending, links, .. } = &mut *network;
    sending.retain(|index| {
        let pipe = &mut pipes[*index];
        if links.get(&(pipe.from.machine, pipe.to.machine)) == Some(&Link::Cut) {
            if !pipe.is_closed && pipe.in_flight[0].0 + SEND_TIMEOUT < now() {
                (pipe.is_closed, pipe.in_flight) = (true, [(now(), Bytes::new())].into());
                let answers = &mut pipes[index ^ 1];
                answers.has_ended = true;
                readers.extend(answers.reader.take());
            }
            return true;
        }
        while pipe.in_flight.front().is_some_and(|(arrival, _)| *arrival <= now())
            && let Some((_, bytes)) = pipe.in_flight.pop_front()
        {
            pipe.has_ended |= bytes.is_empty();
            pipe.received.push_back(bytes);
            readers.extend(pipe.reader.take());
            receivers.push(pipe.to.machine);
        }
        !pipe.in_flight.is_empty()
    });
    drop(network);
    readers.into_iter().for_each(Waker::wake);
    receivers.sort_unstable();
    receivers.dedup();
    receivers
}

pub async fn connect(from: ProcessId, address: String) -> io::Result<Box<dyn sim::Connection>> {
    loop {
        if let Some((accepted, pipe)) = open_pipes(from, &address)? {
            let _ = accepted.send(Box::new(Socket(pipe ^ 1)));
            return Ok(Box::new(Socket(pipe)));
        }
        // The kernel repeats its first packet.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Returns `None` if the link is cut.
fn open_pipes(from: ProcessId, address: &str) -> io::Result<Option<(Backlog, usize)>> {
    let mut network = network();
    let listener = network.listeners.get(&(from.site, address.to_owned())).cloned();
    let (to, accepted) = listener.ok_or(io::ErrorKind::ConnectionRefused)?;
    if network.refused.contains(&(from.machine, to.machine)) {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    if [(from, to), (to, from)].iter().any(|(a, b)| network.links.get(&(a.machine, b.machine)) == Some(&Link::Cut)) {
        return Ok(None);
    }
    network.pipes.extend([(from, to), (to, from)].map(|(from, to)| Pipe { from, to, ..Pipe::default() }));
    Ok(Some((accepted, network.pipes.len() - 2)))
}

/// Contains the index of the pipe to which it writes.
struct Socket(usize);

impl sim::Connection for Socket {}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut network = network();
        let pipe = &mut network.pipes[self.0 ^ 1];
        if let Some(bytes) = pipe.received.front_mut() {
            buffer.put_slice(&bytes.split_to(bytes.len().min(buffer.remaining())));
            if bytes.is_empty() {
                pipe.received.pop_front();
            }
        } else if !pipe.has_ended {
            let previous = pipe.reader.replace(cx.waker().clone());
            // Dropping a waker can drop a socket.
            drop((network, previous));
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut network = network();
        if network.pipes[self.0].is_closed || network.pipes[self.0 ^ 1].has_ended {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if !bytes.is_empty() {
            network.write(self.0, bytes);
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        network().send(self.0, Bytes::new());
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        network().send(self.0, Bytes::new());
    }
}
