//! A network that delays and drops packets. Unlike with a TCP relay, the port of a dead member refuses connections.
//!
//! Members listen on [`LOCAL`] and advertise [`REMOTE`]. Packets for that address arrive at a TUN device. A thread
//! swaps their source and destination, which leaves the checksums valid, and writes them back later. Not all kernels
//! have netem or a firewall.

use std::{
    collections::{HashMap, VecDeque},
    fs::File,
    io::{Read, Write},
    os::fd::AsRawFd,
    process::Command,
    sync::{Arc, Mutex, Weak},
    thread,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

pub const LOCAL: &str = "192.0.2.1";
pub const REMOTE: &str = "192.0.2.2";
const DEVICE: &str = "peers";
const PACKET_BYTES_MAX: usize = 1500;

/// Applies to each packet, in each direction.
#[derive(Clone, Copy)]
pub struct Link {
    pub delay_ms: u64,
    /// Packets can overtake each other, as with netem.
    pub jitter_ms: u64,
    pub loss: f64,
}

/// What happens to the packets of one member.
#[derive(Clone, Copy, PartialEq)]
pub enum PacketFault {
    Drop,
    Delay(u64),
    /// Packets to its peer port are answered with a reset, as by a firewall.
    Reset,
}

/// Forwards packets until it is dropped.
pub struct Network(Arc<Shared>);

struct Shared {
    device: File,
    /// With the peer port of the member.
    fault: Mutex<Option<(u16, PacketFault)>>,
}

impl Network {
    /// Moves this thread, and the threads and processes that it starts later, to a new network namespace. Returns
    /// `None` if this is not allowed here.
    pub fn enter(link: Link) -> Option<Self> {
        // SAFETY: The call accesses no memory.
        (unsafe { libc::unshare(libc::CLONE_NEWNET) } == 0).then_some(())?;
        let shared = Arc::new(Shared { device: create_device()?, fault: Mutex::new(None) });
        for args in ["link set lo up", &format!("addr add {LOCAL}/24 dev {DEVICE}"), &format!("link set {DEVICE} up")] {
            Command::new("ip").args(args.split(' ')).status().ok()?.success().then_some(())?;
        }
        let weak = Arc::downgrade(&shared);
        thread::spawn(move || forward(&weak, link));
        Some(Self(shared))
    }

    pub fn disturb(&self, peer_port: u16, fault: PacketFault, length: Duration) {
        *self.0.fault.lock().expect("no panic") = Some((peer_port, fault));
        super::sleep(length);
        *self.0.fault.lock().expect("no panic") = None;
    }
}

fn create_device() -> Option<File> {
    let device = File::options().read(true).write(true).open("/dev/net/tun").ok()?;
    // SAFETY: All fields may be zero.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name.iter_mut().zip(DEVICE.bytes()).for_each(|(to, from)| *to = from as libc::c_char);
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: The call only accesses `request`, which has the type that it expects.
    (unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &mut request) } == 0).then_some(device)
}

fn forward(shared: &Weak<Shared>, link: Link) {
    // A real network does not wait for a core.
    let _ = rustix::process::setpriority_process(None, -20);
    let mut random = StdRng::seed_from_u64(std::process::id().into());
    let mut queue: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    // For the port of each outgoing connection, the peer port of its member.
    let mut callers = HashMap::new();
    while let Some(shared) = shared.upgrade() {
        let (mut device, now) = (&shared.device, Instant::now());
        for (_, packet) in queue.drain(..queue.partition_point(|(due, _)| *due <= now)) {
            device.write_all(&packet).expect("write a packet");
        }
        if !wait_for_packet(device, queue.front().map_or(Duration::from_secs(1), |(due, _)| *due - now)) {
            continue;
        }
        let mut packet = [0; PACKET_BYTES_MAX];
        let length = device.read(&mut packet).expect("read a packet");
        let is_tcp = packet[0] == 0x45 && packet[9] == 6;
        if !is_tcp || random.random_bool(link.loss) {
            continue;
        }
        // The source and the destination.
        packet[12..20].rotate_left(4);
        let mut packet = packet[..length].to_vec();
        let ports = [20, 22].map(|at| u16::from_be_bytes([packet[at], packet[at + 1]]));
        callers.extend(caller_of(&packet).map(|peer_port| (ports[0], peer_port)));
        let belongs_to = |member| ports.iter().any(|port| *port == member || callers.get(port) == Some(&member));
        let mut delay = random.random_range(link.delay_ms - link.jitter_ms..=link.delay_ms + link.jitter_ms);
        match *shared.fault.lock().expect("no panic") {
            Some((member, PacketFault::Drop)) if belongs_to(member) => continue,
            Some((member, PacketFault::Delay(ms))) if belongs_to(member) => delay += ms,
            Some((member, PacketFault::Reset)) if ports[1] == member && packet[33] & RST != 0 => continue,
            Some((member, PacketFault::Reset)) if ports[1] == member => packet = reset_for(&packet),
            _ => {}
        }
        let due = Instant::now() + Duration::from_millis(delay);
        queue.insert(queue.partition_point(|(other, _)| *other <= due), (due, packet));
    }
}

/// If a packet has the head of a request between members, returns the peer port of the sender.
fn caller_of(packet: &[u8]) -> Option<u16> {
    let text = String::from_utf8_lossy(packet).to_lowercase();
    text.split_once(&format!("x-peerurls: http://{REMOTE}:"))?.1.lines().next()?.parse().ok()
}

const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// Returns the reset that answers a TCP packet whose addresses are already swapped.
fn reset_for(packet: &[u8]) -> Vec<u8> {
    let mut reset = [&packet[..20], &packet[22..24], &packet[20..22], &packet[28..32], &[0; 12]].concat();
    (reset[2], reset[3], reset[10], reset[11], reset[32], reset[33]) = (0, 40, 0, 0, 5 << 4, RST);
    if packet[33] & ACK == 0 {
        // The first packet of a connection must be acknowledged.
        let sequence = u32::from_be_bytes([packet[24], packet[25], packet[26], packet[27]]);
        reset[28..32].copy_from_slice(&sequence.wrapping_add(1).to_be_bytes());
        reset[33] |= ACK;
    }
    let (ip, tcp) = (checksum(&reset[..20]), checksum(&[&reset[12..], &[0, 6, 0, 20]].concat()));
    reset[10..12].copy_from_slice(&ip);
    reset[36..38].copy_from_slice(&tcp);
    reset
}

fn checksum(bytes: &[u8]) -> [u8; 2] {
    let sum: u32 = bytes.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
    let sum = (sum & 0xffff) + (sum >> 16);
    (!((sum + (sum >> 16)) as u16)).to_be_bytes()
}

fn wait_for_packet(device: &File, timeout: Duration) -> bool {
    let mut request = libc::pollfd { fd: device.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: The call only accesses `request`.
    unsafe { libc::poll(&mut request, 1, timeout.as_micros().div_ceil(1000) as i32) > 0 }
}
