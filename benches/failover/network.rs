//! A network that delays and drops packets. Unlike with a TCP relay, the port of a dead member refuses connections.
//!
//! Members listen on [`LOCAL`] and advertise [`REMOTE`]. Packets for that address arrive at a TUN device. A thread swaps
//! their source and destination, which leaves the checksums valid, and writes them back later. Not all kernels have netem.

use std::{
    collections::VecDeque,
    fs::File,
    io::{Read, Write},
    os::fd::AsRawFd,
    process::Command,
    sync::{Arc, Weak},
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

/// Forwards packets until it is dropped.
pub struct Network {
    _device: Arc<File>,
}

impl Network {
    /// Moves this thread, and the threads and processes that it starts later, to a new network namespace. Returns `None`
    /// if this is not allowed here.
    pub fn enter(link: Link) -> Option<Self> {
        // SAFETY: The call accesses no memory.
        (unsafe { libc::unshare(libc::CLONE_NEWNET) } == 0).then_some(())?;
        let device = Arc::new(create_device()?);
        for args in ["link set lo up", &format!("addr add {LOCAL}/24 dev {DEVICE}"), &format!("link set {DEVICE} up")] {
            Command::new("ip").args(args.split(' ')).status().ok()?.success().then_some(())?;
        }
        let weak = Arc::downgrade(&device);
        thread::spawn(move || forward(&weak, link));
        Some(Self { _device: device })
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

fn forward(device: &Weak<File>, link: Link) {
    // A real network does not wait for a core.
    let _ = rustix::process::setpriority_process(None, -20);
    let mut random = StdRng::seed_from_u64(std::process::id().into());
    let mut queue: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    while let Some(mut device) = device.upgrade() {
        let now = Instant::now();
        for (_, packet) in queue.drain(..queue.partition_point(|(due, _)| *due <= now)) {
            device.write_all(&packet).expect("write a packet");
        }
        if !wait_for_packet(&device, queue.front().map_or(Duration::from_secs(1), |(due, _)| *due - now)) {
            continue;
        }
        let mut packet = [0; PACKET_BYTES_MAX];
        let length = device.read(&mut packet).expect("read a packet");
        let is_ipv4 = packet[0] >> 4 == 4;
        if is_ipv4 && !random.random_bool(link.loss) {
            // The source and the destination.
            packet[12..20].rotate_left(4);
            let delay = random.random_range(link.delay_ms - link.jitter_ms..=link.delay_ms + link.jitter_ms);
            let due = Instant::now() + Duration::from_millis(delay);
            queue.insert(queue.partition_point(|(other, _)| *other <= due), (due, packet[..length].to_vec()));
        }
    }
}

fn wait_for_packet(device: &File, timeout: Duration) -> bool {
    let mut request = libc::pollfd { fd: device.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: The call only accesses `request`.
    unsafe { libc::poll(&mut request, 1, timeout.as_micros().div_ceil(1000) as i32) > 0 }
}
