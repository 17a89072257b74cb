//! Writes the log to a file without hanging when its disk does.
//!
//! A thread of its own writes the lines. The thread that logs waits for it, so a line is not lost if the process is
//! killed right afterwards. If a write takes [`WRITE_TIMEOUT`], no thread waits again until the queue is empty. If the
//! queue is full, too, lines are dropped and counted.

use std::{io, time::Duration};

/// Much longer than a write to the page cache takes, and short enough that few requests notice one wait.
const WRITE_TIMEOUT: Duration = Duration::from_millis(20);
const QUEUED_LINES_MAX: usize = 5_000;

#[derive(Debug)]
pub(super) struct FileWriter {
    lines: flume::Sender<Line>,
    /// Gets a message for each line that was written.
    written: flume::Receiver<()>,
    queued_lines: usize,
    dropped_lines: u64,
}

#[derive(Debug)]
struct Line {
    text: Vec<u8>,
    unix_time: Duration,
}

impl FileWriter {
    /// `write` gets each line with its time since 1970.
    pub(super) fn start(mut write: impl FnMut(&[u8], Duration) -> io::Result<()> + Send + 'static) -> io::Result<Self> {
        let (lines, queue) = flume::unbounded::<Line>();
        let (written_tx, written) = flume::unbounded();
        std::thread::Builder::new().name("log-output".to_owned()).spawn(move || {
            for line in queue {
                // There is no other place to report that the log cannot be written.
                let _ = write(&line.text, line.unix_time);
                let _ = written_tx.send(());
            }
        })?;
        Ok(Self { lines, written, queued_lines: 0, dropped_lines: 0 })
    }

    pub(super) fn write(&mut self, text: &[u8], unix_time: Duration) {
        self.flush(Duration::ZERO);
        if self.queued_lines >= QUEUED_LINES_MAX {
            self.dropped_lines += 1;
            return;
        }
        let _ = self.lines.send(Line { text: text.to_vec(), unix_time });
        self.queued_lines += 1;
        if self.queued_lines == 1 {
            self.flush(WRITE_TIMEOUT);
        }
    }

    /// Waits until the queue is empty, or until no line was written for `timeout`.
    pub(super) fn flush(&mut self, timeout: Duration) {
        while self.queued_lines > 0 && self.written.recv_timeout(timeout).is_ok() {
            self.queued_lines -= 1;
        }
    }

    /// Returns how many lines were dropped since the last call, but only when the disk has caught up.
    pub(super) fn take_dropped_lines(&mut self) -> u64 {
        if self.queued_lines == 0 { std::mem::take(&mut self.dropped_lines) } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hanging_disk_keeps_the_oldest_lines_and_counts_the_others() {
        let (disk_tx, disk) = flume::bounded(0);
        let mut writer =
            FileWriter::start(move |line, _| disk_tx.send(line.to_vec()).map_err(io::Error::other)).unwrap();
        let line = |number: usize| number.to_string().into_bytes();
        (0..QUEUED_LINES_MAX + 7).for_each(|number| writer.write(&line(number), Duration::ZERO));
        assert_eq!(writer.take_dropped_lines(), 0, "the notice would be dropped, too");
        assert!(disk.iter().take(QUEUED_LINES_MAX).eq((0..QUEUED_LINES_MAX).map(line)));
        writer.flush(Duration::from_secs(60));
        assert_eq!(writer.take_dropped_lines(), 7);
    }
}
