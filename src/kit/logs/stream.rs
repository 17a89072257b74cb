//! Writes the log to a pipe, socket or terminal without hanging when its reader does.
//!
//! Lines are written by the thread that logs them, so a line is not lost if the process is killed right afterwards. If
//! the reader takes nothing for [`WRITE_TIMEOUT`], lines go to a backlog, and no thread waits again until that is
//! empty. If the backlog is full, too, lines are dropped and counted.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, Write},
    os::fd::AsRawFd,
    time::Duration,
};

/// How long a write waits for the reader. Short enough that the wait cannot cause a leader election.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);
/// About 5,000 lines.
const BACKLOG_BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Stream {
    file: File,
    backlog: VecDeque<u8>,
    dropped_lines: u64,
}

impl Stream {
    pub(super) fn new(file: File) -> Self {
        Self { file, backlog: VecDeque::new(), dropped_lines: 0 }
    }

    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        self.flush(Duration::ZERO)?;
        let timeout = if self.backlog.is_empty() { WRITE_TIMEOUT } else { Duration::ZERO };
        if self.backlog.len() >= BACKLOG_BYTES_MAX {
            self.dropped_lines += 1;
            return Ok(());
        }
        self.backlog.extend(line);
        self.flush(timeout)
    }

    /// Writes the backlog until the reader takes nothing for `timeout`.
    pub(super) fn flush(&mut self, timeout: Duration) -> io::Result<()> {
        while !self.backlog.is_empty() && is_writable(&self.file, timeout) {
            // A pipe that is writable has room for this many bytes. A longer write could block.
            let length = self.backlog.len().min(libc::PIPE_BUF);
            let chunk: Vec<u8> = self.backlog.drain(..length).collect();
            self.file.write_all(&chunk).inspect_err(|_| self.backlog.clear())?;
        }
        Ok(())
    }

    /// Returns how many lines were dropped since the last call, but only when the reader has caught up.
    pub(super) fn take_dropped_lines(&mut self) -> u64 {
        if self.backlog.is_empty() { std::mem::take(&mut self.dropped_lines) } else { 0 }
    }
}

/// Waits until a write would not block. That includes a write that would fail.
fn is_writable(file: &File, timeout: Duration) -> bool {
    let mut request = libc::pollfd { fd: file.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
    // SAFETY: the pointer refers to exactly one `pollfd`, which outlives the call.
    unsafe { libc::poll(&raw mut request, 1, timeout.as_millis() as libc::c_int) > 0 }
}

#[cfg(test)]
mod tests {
    use std::{io::Read, os::fd::OwnedFd};

    use super::*;

    #[test]
    fn a_full_pipe_keeps_the_oldest_lines_and_counts_the_others() {
        const LINES: u64 = 20_000;
        let (mut reader, writer) = io::pipe().unwrap();
        let mut stream = Stream::new(OwnedFd::from(writer).into());
        let line = |n: u64| format!("{n:0199}\n");
        (0..LINES).for_each(|n| stream.write(line(n).as_bytes()).unwrap());
        assert_eq!(stream.take_dropped_lines(), 0, "the notice would be dropped, too");

        let reading = std::thread::spawn(move || {
            let mut text = String::new();
            reader.read_to_string(&mut text).unwrap();
            text
        });
        stream.flush(Duration::from_secs(60)).unwrap();
        let dropped = stream.take_dropped_lines();
        drop(stream);
        assert!((1..LINES - 5_000).contains(&dropped), "{dropped}");
        assert!(reading.join().unwrap() == (0..LINES - dropped).map(line).collect::<String>());
    }
}
