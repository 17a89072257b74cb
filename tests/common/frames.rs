//! An HTTP/2 client that sends frames which no library would send.

use std::{
    io::{self, BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;

pub const ACK: u8 = 1;
pub const END_STREAM: u8 = 1;
pub const END_HEADERS: u8 = 4;

/// Timeout of each read and write.
const IO_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, PartialEq, Eq)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

pub struct Connection {
    socket: BufReader<TcpStream>,
}

impl Connection {
    pub fn open(port: u16) -> Self {
        let socket = TcpStream::connect(("127.0.0.1", port)).expect("the server accepts connections");
        socket.set_read_timeout(Some(IO_TIMEOUT)).expect("a timeout can be set");
        socket.set_write_timeout(Some(IO_TIMEOUT)).expect("a timeout can be set");
        let mut connection = Self { socket: BufReader::new(socket) };
        let preface = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &encode_frame(SETTINGS, 0, 0, b"")[..]].concat();
        connection.send(&preface).expect("a new connection");
        connection
    }

    /// Sends one or more encoded frames.
    pub fn send(&mut self, frames: &[u8]) -> io::Result<()> {
        self.socket.get_mut().write_all(frames)
    }

    /// Returns the next frame of `stream`, or the GOAWAY frame that ends the connection.
    pub fn next(&mut self, stream: u32) -> io::Result<Frame> {
        loop {
            let mut head = [0; 9];
            self.socket.read_exact(&mut head)?;
            let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
            self.socket.read_exact(&mut payload)?;
            let found = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
            if found == stream || head[3] == GOAWAY {
                return Ok(Frame { kind: head[3], flags: head[4], stream: found, payload });
            }
        }
    }
}

pub fn encode_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes the headers of a gRPC call.
pub fn encode_call(path: &str) -> Vec<u8> {
    let content_type = b"application/grpc";
    // HPACK encoding of POST, http, the path and the content type. Names are from the static table, values are not
    // compressed.
    let head = [0x83, 0x86, 0x04, path.len() as u8];
    [&head, path.as_bytes(), &[0x0f, 0x10, content_type.len() as u8], content_type].concat()
}

/// Returns the resident memory of a process.
pub fn resident_bytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("the kernel reports the memory");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") << 10
}
