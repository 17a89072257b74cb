//! The records of one member, and the format of their file: a header of fixed length, then one record per line. Each
//! line has a checksum and a JSON object.

use std::collections::BTreeMap;

use actd_client::admin::{incidents::Kind, problems::Severity};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::monitor::problems::Strength;

/// With texts of the usual length, this is 100 kB.
pub(super) const RECORDS_MAX: usize = 400;
const TEXT_CHARS_MAX: usize = 400;
/// The header is overwritten in place, so it has a fixed length, and fits into one sector.
const HEADER_LEN: usize = 256;
const FORMAT: u32 = 1;

/// An incident as one member has seen it. Times are milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub(super) kind: Kind,
    pub(super) id: String,
    /// The member that it is about, or 0 for the whole cluster. For a change of the leader, the former leader.
    pub(super) member: u64,
    /// The first and the last revision of a deletion. For a change of the leader, both are the term.
    pub(super) range: (u64, u64),
    /// How well this member knows the incident. The story takes the record with the highest rank.
    pub(super) rank: u8,
    pub(super) severity: Severity,
    pub(super) start_ms: u64,
    pub(super) end_ms: Option<u64>,
    /// Whether the problem still existed at `end_ms`, when the process ended.
    pub(super) is_cut_short: bool,
    pub(super) count: u32,
    pub(super) text: String,
    /// Set if `text` may contain names of keys or users.
    pub(super) public_text: Option<String>,
    /// For a change of a setting, the part of the texts that tells its old value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) old_value: Option<String>,
    #[serde(skip)]
    pub(super) is_of_this_process: bool,
    /// How bad the problem was when `text` described it. The worst text stays.
    #[serde(skip)]
    pub(super) strength: Strength,
}

impl Record {
    /// Creates the record of a moment.
    pub(super) fn new(kind: Kind, id: &str, severity: Severity, time_ms: u64, text: &str) -> Self {
        Self {
            kind,
            id: id.to_owned(),
            member: 0,
            range: (0, 0),
            rank: 0,
            severity,
            start_ms: time_ms,
            end_ms: Some(time_ms),
            is_cut_short: false,
            count: 1,
            text: printable(text),
            public_text: None,
            old_value: None,
            is_of_this_process: true,
            strength: Strength::default(),
        }
    }

    pub(super) fn shift(&mut self, millis: i64) {
        self.start_ms = self.start_ms.saturating_add_signed(millis);
        self.end_ms = self.end_ms.map(|end| end.saturating_add_signed(millis));
    }
}

/// Limits the length of a text, and replaces control characters, which keys can contain.
pub(super) fn printable(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).map(|c| if c.is_control() { '?' } else { c }).collect()
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Log {
    pub(super) header: Header,
    /// In the order in which they were added.
    pub(super) records: Vec<Record>,
}

/// All zero if there was no readable header.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    format: u32,
    pub(super) since_ms: u64,
    pub(super) dropped_until_ms: Option<u64>,
    /// The last time at which the process is known to have run.
    pub(super) alive_ms: u64,
    /// Whether the process has stopped cleanly at that time.
    pub(super) is_stopped: bool,
}

impl Header {
    pub(super) fn new(now_ms: u64) -> Self {
        Self { format: FORMAT, since_ms: now_ms, alive_ms: now_ms, ..Self::default() }
    }

    pub(super) fn is_valid(&self) -> bool {
        self.format == FORMAT
    }
}

impl Log {
    /// No valid file is longer: two texts per record, whose characters have up to four bytes.
    pub(crate) const FILE_BYTES_MAX: u64 = (RECORDS_MAX * 10 * TEXT_CHARS_MAX) as u64;

    pub(super) fn add(&mut self, record: Record) {
        self.records.push(record);
        while self.records.len() > RECORDS_MAX {
            // For each kind of record, their number and the position of the oldest one.
            let mut kinds = BTreeMap::new();
            for (position, record) in self.records.iter().enumerate().filter(|(_, record)| record.end_ms.is_some()) {
                kinds.entry((record.kind, &record.id)).or_insert((0, position)).0 += 1;
            }
            let position = kinds.into_values().max().map_or(0, |(_, position)| position);
            let dropped = self.records.remove(position);
            self.header.dropped_until_ms = self.header.dropped_until_ms.max(dropped.end_ms);
        }
    }

    /// Returns how many processes in a row have crashed before the running one, each soon after its start.
    pub(crate) fn crashes_in_a_row(&self) -> usize {
        const SOON_MS: u64 = 10 * 60_000;
        // Each of these records reaches from the end of one process to the start of the next one.
        let is_restart =
            |record: &&Record| record.kind == Kind::Process && ["crashed", "stopped"].contains(&&*record.id);
        let mut count = 0;
        let mut next_crash_ms = None;
        for restart in self.records.iter().rev().filter(is_restart) {
            let ran_ms =
                next_crash_ms.zip(restart.end_ms).map_or(0, |(crash, start)| u64::saturating_sub(crash, start));
            if restart.id != "crashed" || ran_ms > SOON_MS {
                break;
            }
            count += 1;
            next_crash_ms = Some(restart.start_ms);
        }
        count
    }

    /// Removes the names of keys and users.
    pub fn make_public(&mut self) {
        for record in &mut self.records {
            if let Some(text) = record.public_text.take() {
                record.text = text;
            }
        }
    }

    /// Returns the beginning of the file.
    pub(crate) fn encode_header(&self) -> String {
        format!("{:1$}\n", encode_line(&self.header), HEADER_LEN - 1)
    }

    pub(crate) fn encode(&self) -> String {
        self.records.iter().fold(self.encode_header(), |file, record| file + &encode_line(record) + "\n")
    }

    /// Returns what can be read from a file, and whether this is all of it.
    pub(crate) fn decode(file: &[u8]) -> (Self, bool) {
        let (header, rest) = file.split_at(file.len().min(HEADER_LEN));
        let mut header = decode_line(header).filter(Header::is_valid).unwrap_or_default();
        let lines = || rest.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        let records: Vec<Record> = lines().filter_map(decode_line).take(RECORDS_MAX).collect();
        let is_complete = header.is_valid() && records.len() == lines().count();
        if !is_complete && header.is_valid() {
            header.dropped_until_ms = Some(header.alive_ms);
        }
        (Self { header, records }, is_complete)
    }
}

fn encode_line(value: &impl Serialize) -> String {
    let json = serde_json::to_string(value).expect("texts and numbers always encode");
    format!("{:08x} {json}", crc32c::crc32c(json.as_bytes()))
}

fn decode_line<T: DeserializeOwned>(line: &[u8]) -> Option<T> {
    let (checksum, json) = std::str::from_utf8(line).ok()?.trim_end().split_once(' ')?;
    (u32::from_str_radix(checksum, 16) == Ok(crc32c::crc32c(json.as_bytes()))).then_some(())?;
    serde_json::from_str(json).ok()
}
