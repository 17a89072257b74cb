//! The network between members: a listener in front of the peer port of each member. Every link can be cut, delayed or
//! reset at runtime. The connections that others have opened to a member can also lose all their packets.
//!
//! The advertised peer URLs are those of the listeners. The relay asks the kernel which member has opened a connection
//! (`sockets.rs`), because forwarded renewals and version requests do not contain the ID of their sender.

use std::{
    collections::HashMap,
    io,
    os::fd::{AsFd, OwnedFd},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::OptionFuture;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use socket2::{SockFilter, SockRef};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep_until},
};

use crate::cluster::sockets::{self, Owner};

/// The state of a link from one member to another. By default, it works.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Link {
    /// If true, the relay forwards no data. Connections stay open.
    pub is_cut: bool,
    /// Each piece of data waits this long, and the next one waits behind it.
    pub delay: Duration,
    /// Each piece of data is on its way for this long. It still arrives if the link is cut meanwhile.
    pub latency: Duration,
    /// If not zero, data arrives byte by byte. What is already on its way stays slow when the link heals.
    pub pause_per_byte: Duration,
    /// Probability, for each piece of data, that the relay closes the connection instead of forwarding the data.
    pub reset_probability: f64,
}

#[derive(Clone, Default)]
pub struct Network(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    /// For each pair of members, the state of the link from the first to the second.
    links: HashMap<(u64, u64), watch::Sender<Link>>,
    /// The process id of each member.
    processes: HashMap<u64, u32>,
    /// For each pair of members, the number of connections that the first has opened to the second.
    opened_connections: HashMap<(u64, u64), usize>,
    /// For each member, whether all packets of the connections that others have opened to it are dropped.
    unreachable: HashMap<u64, watch::Sender<bool>>,
}

impl Network {
    /// Returns a channel through which the state of a link can be read and changed.
    fn link_state(&self, from_id: u64, to_id: u64) -> watch::Sender<Link> {
        let mut inner = self.0.lock().unwrap();
        inner.links.entry((from_id, to_id)).or_insert_with(|| watch::Sender::new(Link::default())).clone()
    }

    /// Stores the process id of a member, so that the relay can recognize the member's connections.
    pub fn set_process(&self, member: u64, process: u32) {
        self.0.lock().unwrap().processes.insert(member, process);
    }

    fn processes(&self) -> HashMap<u64, u32> {
        self.0.lock().unwrap().processes.clone()
    }

    pub fn set_link(&self, from_id: u64, to_id: u64, link: Link) {
        self.link_state(from_id, to_id).send_replace(link);
    }

    pub fn cut_link(&self, from_id: u64, to_id: u64) {
        self.set_link(from_id, to_id, Link { is_cut: true, ..Link::default() });
    }

    /// Cuts all links between the two sides in both directions.
    pub fn split(&self, first_side: &[u64], second_side: &[u64]) {
        for a in first_side {
            for b in second_side {
                self.cut_link(*a, *b);
                self.cut_link(*b, *a);
            }
        }
    }

    /// Closes the connections between the member `id` and `others` at once, and new ones, too.
    pub fn reset_all(&self, id: u64, others: &[u64]) {
        for (from_id, to_id) in others.iter().flat_map(|other| [(id, *other), (*other, id)]) {
            self.set_link(from_id, to_id, Link { reset_probability: 1.0, ..Link::default() });
        }
    }

    pub fn heal(&self) {
        for link in self.0.lock().unwrap().links.values() {
            link.send_replace(Link::default());
        }
        for is_unreachable in self.0.lock().unwrap().unreachable.values() {
            is_unreachable.send_replace(false);
        }
    }

    fn unreachable_state(&self, id: u64) -> watch::Sender<bool> {
        self.0.lock().unwrap().unreachable.entry(id).or_default().clone()
    }

    /// From now on, drops all packets of the connections that other members have opened to the member `id`, or will
    /// open to it. Connections that it opens itself still work.
    pub fn make_unreachable(&self, id: u64) {
        self.unreachable_state(id).send_replace(true);
    }

    /// Number of connections that the member `from_id` has opened to the member `to_id`.
    pub fn opened_connections(&self, from_id: u64, to_id: u64) -> usize {
        self.0.lock().unwrap().opened_connections.get(&(from_id, to_id)).copied().unwrap_or(0)
    }

    /// Forwards connections on `listener` to `port`, the peer port of the member `to_id`.
    pub fn relay(&self, listener: std::net::TcpListener, to_id: watch::Receiver<u64>, port: u16) -> AbortHandle {
        let network = self.clone();
        let task = tokio::spawn(async move {
            // Declared first, so that the listener closes before the connections.
            let mut connections = JoinSet::new();
            let listener = TcpListener::from_std(listener).expect("create the listener");
            while let Ok((socket, _)) = listener.accept().await {
                let (network, to_id) = (network.clone(), to_id.clone());
                while connections.try_join_next().is_some() {}
                connections.spawn(async move {
                    let _ = network.forward_connection(socket, &to_id, port).await;
                });
            }
        });
        task.abort_handle()
    }

    async fn forward_connection(&self, incoming: TcpStream, to_id: &watch::Receiver<u64>, port: u16) -> io::Result<()> {
        // Connects to the member `to_id` first, because this fails quickly if the member is not running. Finding out
        // which member has opened the connection `incoming` takes longer.
        let member = TcpStream::connect(("127.0.0.1", port)).await?;
        let (local, remote) = (incoming.local_addr()?.port(), incoming.peer_addr()?.port());
        let from_id = match sockets::find_owner(remote, local, &self.processes()) {
            Owner::Member(id) => Some(id),
            // The test itself also connects to peer ports.
            Owner::Other => None,
            Owner::Closed => return Ok(()),
        };
        for socket in [&incoming, &member] {
            socket.set_nodelay(true)?;
        }
        let to_id = *to_id.borrow();
        if let Some(from_id) = from_id {
            *self.0.lock().unwrap().opened_connections.entry((from_id, to_id)).or_default() += 1;
        }
        let (request_link, response_link) = match from_id {
            Some(from_id) => (self.link_state(from_id, to_id), self.link_state(to_id, from_id)),
            None => (watch::Sender::new(Link::default()), watch::Sender::new(Link::default())),
        };
        let is_unreachable = if from_id.is_some() { self.unreachable_state(to_id) } else { watch::Sender::default() };
        let mut is_unreachable = is_unreachable.subscribe();
        let both_ends = [dup(&incoming)?, dup(&member)?];
        let (incoming_read, incoming_write) = incoming.into_split();
        let (member_read, member_write) = member.into_split();
        let mut link = request_link.subscribe();
        let forward = async {
            tokio::select! {
                _ = link.wait_for(|link| link.reset_probability == 1.0) => Ok(()),
                done = forward_bytes(incoming_read, member_write, request_link.subscribe()) => done,
                done = forward_bytes(member_read, incoming_write, response_link.subscribe()) => done,
            }
        };
        tokio::pin!(forward);
        tokio::select! {
            done = &mut forward => return done,
            _ = is_unreachable.wait_for(|now| *now) => {}
        }
        // A filter that accepts no packet. The kernel then drops them without an acknowledgement.
        for socket in &both_ends {
            SockRef::from(socket).attach_filter(&[SockFilter::new(BPF_RETURN, 0, 0, 0)])?;
        }
        let _ = is_unreachable.wait_for(|now| !*now).await;
        Ok(())
    }
}

/// The instruction of a packet filter that returns how many bytes of the packet are accepted.
const BPF_RETURN: u16 = 6;

/// Returns a second handle of the socket.
fn dup(socket: &TcpStream) -> io::Result<OwnedFd> {
    socket.as_fd().try_clone_to_owned()
}

/// Waits until the link can transport data. Returns false if the connection must be closed.
async fn wait_for_link(link: &mut watch::Receiver<Link>, rng: &mut StdRng) -> bool {
    let now = *link.borrow_and_update();
    if now.is_cut {
        // The data is lost, so the connection must not continue when the link is restored.
        let _ = link.wait_for(|link| !link.is_cut).await;
        return false;
    }
    if !now.delay.is_zero() {
        tokio::time::sleep(now.delay).await;
    }
    now.reset_probability == 0.0 || !rng.random_bool(now.reset_probability)
}

/// Data that the relay has read and not yet delivered.
struct Piece {
    bytes: Vec<u8>,
    /// `None` on a link without latency.
    arrival: Option<Instant>,
    pause_per_byte: Duration,
}

async fn forward_bytes(
    mut read: tokio::net::tcp::OwnedReadHalf,
    mut write: tokio::net::tcp::OwnedWriteHalf,
    mut link: watch::Receiver<Link>,
) -> io::Result<()> {
    // The seed differs between connections. The result is not reproducible anyway, because it depends on timing.
    let mut rng = StdRng::seed_from_u64(read.peer_addr().map_or(0, |address| u64::from(address.port())));
    let mut buffer = vec![0; 64 << 10];
    let (sender, mut on_their_way) = mpsc::channel(256);
    let receive = async move {
        loop {
            let n = read.read(&mut buffer).await?;
            if n == 0 || !wait_for_link(&mut link, &mut rng).await {
                return io::Result::Ok(());
            }
            let Link { latency, pause_per_byte, .. } = *link.borrow();
            let arrival = (!latency.is_zero()).then(|| Instant::now() + latency);
            let _ = sender.send(Piece { bytes: buffer[..n].to_vec(), arrival, pause_per_byte }).await;
            if latency.is_zero() && pause_per_byte.is_zero() {
                // Wait until the data is written, so that a slow receiver slows the sender down.
                drop(sender.reserve_many(sender.max_capacity()).await);
            }
        }
    };
    let deliver = async {
        while let Some(Piece { bytes, arrival, pause_per_byte }) = on_their_way.recv().await {
            OptionFuture::from(arrival.map(sleep_until)).await;
            if pause_per_byte.is_zero() {
                write.write_all(&bytes).await?;
                continue;
            }
            for byte in bytes {
                write.write_u8(byte).await?;
                tokio::time::sleep(pause_per_byte).await;
            }
        }
        Ok(())
    };
    tokio::try_join!(receive, deliver).map(drop)
}
