//! A log between reading and opening. The server compares it with the store before any file is changed.

use super::{
    Error, Options, Recovered, Result,
    recovery::{self, TornEnd},
    segment,
};

/// A log that was locked and read, but not changed yet.
pub struct ReadLog {
    pub(super) options: Options,
    pub(super) log: recovery::OpenedLog,
}

impl ReadLog {
    pub fn new(options: Options) -> Result<ReadLog> {
        let log = recovery::recover(options.disk.as_ref(), &options.dir)?;
        Ok(ReadLog { options, log })
    }

    pub fn recovered(&self) -> &Recovered {
        &self.log.recovered
    }

    /// Drops the oldest entries from memory until the others have at most `kept_bytes`. The files keep them. The store
    /// on disk must contain the entry `stored_index`. That entry and all later ones stay, and so does the last one.
    pub fn release_entries(&mut self, stored_index: u64, kept_bytes: usize) {
        let Recovered { entries, last_released, .. } = &mut self.log.recovered;
        let mut bytes: usize = entries.iter().map(|entry| entry.data().len()).sum();
        let mut count = 0;
        for entry in entries.iter() {
            let is_last = count + 1 == entries.len();
            if bytes <= kept_bytes || is_last || entry.index() >= stored_index {
                break;
            }
            bytes -= entry.data().len();
            *last_released = Some(crate::raft::EntryId { index: entry.index(), term: entry.term() });
            count += 1;
        }
        entries.drain(..count);
    }

    /// Returns an error if a part of the log was overwritten and the entry `index`, which was synced, is lost. If the
    /// log simply ends before this entry, returns no error.
    pub fn check_contains(&self, index: u64) -> Result<()> {
        if index <= last_index_of(&self.log.recovered) {
            return Ok(());
        }
        let last = self.log.segments.last().expect("a log has at least one segment");
        let segment = self.options.dir.join(last.name.to_string());
        let TornEnd { offset, reason } = match self.log.torn_end {
            Some(torn_end) => torn_end,
            None => {
                // Zeros in place of a record look like the regular end of the log. Only data after them shows the loss.
                let has_data =
                    segment::has_data_after(last.file.as_ref(), self.log.end).map_err(Error::io("read", &segment))?;
                if !has_data {
                    return Ok(());
                }
                TornEnd { offset: self.log.end, reason: "a length field is zero, but there is data after it" }
            }
        };
        let reason = format!("{reason}, and entry {index}, which this member has applied, is lost");
        Err(Error::Damaged { segment, offset, reason })
    }
}

/// Returns the index of the last entry, or that of the snapshot if no entry follows it.
pub(super) fn last_index_of(recovered: &Recovered) -> u64 {
    match recovered.entries.last() {
        Some(entry) => entry.index(),
        None => recovered.snapshot.index(),
    }
}
