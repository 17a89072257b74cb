//! Reads the log at startup, and truncates a torn end when the log is opened for writing.
//!
//! The log is read twice. The first pass reads all segments. It finds the end of the log, the last hard state, and the
//! snapshot record from which raft will start. The second pass collects the entries after that snapshot.

use std::path::{Path, PathBuf};

use actd_client::pb::{etcdserverpb::Metadata, raftpb, walpb};
use actd_kit::disk::{Disk, File, OpenMode};
use bytes::Bytes;
use prost::Message;

use super::{
    Error, Options, Result,
    record::{Record, kind},
    segment::{ReadOutcome, Reader, Segment, SegmentName, lock},
};
use crate::raft::EntryId;

/// The content of a log when it was opened.
#[derive(Clone, Debug, PartialEq)]
pub struct Recovered {
    pub metadata: Metadata,
    /// The last hard state. All fields are 0 if there is none.
    pub hard_state: raftpb::HardState,
    /// The snapshot from which raft starts. It is the last snapshot record whose index is not above the commit index.
    pub snapshot: walpb::Snapshot,
    /// All snapshot records up to the commit index, in log order.
    pub snapshots: Vec<walpb::Snapshot>,
    /// The entries after `last_released`, or else after `snapshot`, without gaps. Those above the commit index may
    /// still be replaced.
    pub entries: Vec<raftpb::Entry>,
    /// See [`ReadLog::release_entries`](super::ReadLog::release_entries).
    pub last_released: Option<EntryId>,
    /// Describes the repair if the log had a torn end, which was truncated.
    pub repair: Option<Repair>,
}

/// Describes a torn end that was truncated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    /// The truncated segment.
    pub segment: PathBuf,
    /// Offset at which the segment was truncated, which is the new length of the segment.
    pub offset: u64,
    /// A copy of the segment before the repair. `None` if the disk has too little space for a copy.
    pub copy: Option<PathBuf>,
    pub reason: &'static str,
}

/// The incomplete record with which the last segment ends.
#[derive(Clone, Copy)]
pub(super) struct TornEnd {
    pub offset: u64,
    pub reason: &'static str,
}

/// The result of reading a log, with everything that is needed to append more records.
pub(super) struct OpenedLog {
    pub recovered: Recovered,
    pub metadata_bytes: Bytes,
    pub segments: Vec<Segment>,
    /// `None` if the end of the last segment is intact.
    pub torn_end: Option<TornEnd>,
    /// Whether there are snapshot records above the commit index.
    pub has_unusable_snapshots: bool,
    /// Offset after the last record in the last segment. 0 if the header of that segment is incomplete and must be
    /// written again.
    pub end: u64,
    /// The rolling CRC of all records before `end`.
    pub crc: u32,
}

/// Locks and reads the log in `dir`. Changes nothing.
pub(super) fn recover(disk: &dyn Disk, dir: &Path) -> Result<OpenedLog> {
    let segments = open_segments(disk, dir)?;
    let first_pass = FirstPass::run(&segments, dir)?;
    let torn_end = first_pass.log_end.torn_reason.map(|reason| TornEnd { offset: first_pass.log_end.offset, reason });

    let commit = first_pass.hard_state.commit();
    let snapshot_count = first_pass.snapshots.len();
    let snapshots: Vec<_> = first_pass.snapshots.into_iter().filter(|snapshot| snapshot.index() <= commit).collect();
    let start_snapshot =
        snapshots.last().cloned().unwrap_or(walpb::Snapshot { index: Some(0), term: Some(0), conf_state: None });
    let Some(first) = segments.iter().rposition(|segment| segment.name.index <= start_snapshot.index()) else {
        let oldest = dir.join(segments[0].name.to_string());
        return Err(Error::Incomplete {
            reason: format!(
                "the entries after index {} are needed, but the oldest segment is {}",
                start_snapshot.index(),
                oldest.display()
            ),
        });
    };
    let second_pass = SecondPass::run(&segments[first..], dir, &start_snapshot)?;
    let last_index = start_snapshot.index().saturating_add(second_pass.entries.len() as u64);
    if commit > last_index {
        return Err(Error::Incomplete {
            reason: format!("the hard state says that index {commit} is committed, but the log ends at {last_index}"),
        });
    }
    let Some((metadata, metadata_bytes)) = second_pass.metadata else {
        return Err(Error::Incomplete { reason: "there is no metadata record".to_owned() });
    };
    let (end, crc) = if first_pass.log_end.has_records {
        (first_pass.log_end.offset, first_pass.log_end.crc)
    } else {
        (0, first_pass.log_end.crc_before_segment)
    };
    Ok(OpenedLog {
        has_unusable_snapshots: snapshots.len() < snapshot_count,
        recovered: Recovered {
            metadata,
            hard_state: first_pass.hard_state,
            snapshot: start_snapshot,
            snapshots,
            entries: second_pass.entries,
            last_released: None,
            repair: None,
        },
        metadata_bytes,
        segments,
        torn_end,
        end,
        crc,
    })
}

/// Opens and locks the segments in `dir`, in order.
pub(super) fn open_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<Segment>> {
    let mut names = Vec::new();
    for text in disk.list(dir).map_err(Error::io("list", dir))? {
        match SegmentName::parse(&text) {
            Some(name) => names.push(name),
            None if text.ends_with(".wal") => tracing::warn!(name = text, "ignored file in WAL directory"),
            None => {}
        }
    }
    names.sort_unstable_by_key(|name| name.sequence);
    if names.is_empty() {
        return Err(Error::NoLog { dir: dir.to_owned() });
    }
    for pair in names.windows(2) {
        if pair[0].sequence.checked_add(1) != Some(pair[1].sequence) {
            return Err(Error::Incomplete {
                reason: format!("segments between {} and {} are missing", pair[0], pair[1]),
            });
        }
    }
    let mut segments = Vec::with_capacity(names.len());
    for name in names {
        let path = dir.join(name.to_string());
        let mut file = disk.open(&path, OpenMode::Existing).map_err(Error::io("open", &path))?;
        lock(file.as_mut(), &path)?;
        segments.push(Segment { name, file });
    }
    Ok(segments)
}

/// Describes where and how the last segment of the log ends.
struct LogEnd {
    /// Offset after the last valid record in the last segment.
    offset: u64,
    /// The rolling CRC after the last valid record.
    crc: u32,
    /// Why the log has a torn end. `None` if its end is intact.
    torn_reason: Option<&'static str>,
    /// The rolling CRC before the last segment.
    crc_before_segment: u32,
    /// Whether the last segment has other records after its initial CRC record.
    has_records: bool,
}

/// Passes every record of the segments to `visit`, which returns an error text if the record is invalid. Only the last
/// segment may have a torn end.
fn visit_records(
    segments: &[Segment],
    dir: &Path,
    mut visit: impl FnMut(&Record) -> std::result::Result<(), String>,
) -> Result<LogEnd> {
    let mut crc = 0;
    let mut log_end = LogEnd { offset: 0, crc: 0, torn_reason: None, crc_before_segment: 0, has_records: false };
    for (position, segment) in segments.iter().enumerate() {
        let is_last = position + 1 == segments.len();
        let path = dir.join(segment.name.to_string());
        let mut reader = Reader::new(segment.file.as_ref()).map_err(Error::io("read", &path))?;
        log_end.crc_before_segment = crc;
        log_end.has_records = false;
        log_end.torn_reason = loop {
            let offset = reader.offset();
            let damaged = |reason: String| Err(Error::Damaged { segment: path.clone(), offset, reason });
            match reader.next(&mut crc).map_err(Error::io("read", &path))? {
                ReadOutcome::Record(record) => {
                    let is_crc = record.kind == i64::from(kind::CRC);
                    if offset == 0 && !is_crc {
                        return damaged("the segment does not start with a CRC record".to_owned());
                    }
                    log_end.has_records |= !is_crc;
                    if let Err(reason) = visit(&record) {
                        return damaged(reason);
                    }
                }
                ReadOutcome::End => break None,
                ReadOutcome::Torn(reason) if is_last => break Some(reason),
                ReadOutcome::Torn(reason) => return damaged(format!("{reason}, although there is a later segment")),
                ReadOutcome::Damaged(reason) => return damaged(reason.to_owned()),
            }
        };
        log_end.offset = reader.offset();
    }
    log_end.crc = crc;
    Ok(log_end)
}

/// The result of the first pass, which reads all segments.
struct FirstPass {
    hard_state: raftpb::HardState,
    snapshots: Vec<walpb::Snapshot>,
    log_end: LogEnd,
}

impl FirstPass {
    fn run(segments: &[Segment], dir: &Path) -> Result<FirstPass> {
        let mut hard_state = raftpb::HardState { term: Some(0), vote: Some(0), commit: Some(0) };
        let mut snapshots = Vec::new();
        let log_end = visit_records(segments, dir, |record| {
            if record.kind == i64::from(kind::STATE) {
                hard_state = decode_state(record)?;
            } else if record.kind == i64::from(kind::SNAPSHOT) {
                snapshots.push(decode_snapshot(record)?);
            }
            Ok(())
        })?;
        Ok(FirstPass { hard_state, snapshots, log_end })
    }
}

/// The result of the second pass. This pass skips the segments whose entries are all included in the snapshot.
struct SecondPass {
    metadata: Option<(Metadata, Bytes)>,
    entries: Vec<raftpb::Entry>,
}

impl SecondPass {
    fn run(segments: &[Segment], dir: &Path, start_snapshot: &walpb::Snapshot) -> Result<SecondPass> {
        let mut pass = SecondPass { metadata: None, entries: Vec::new() };
        visit_records(segments, dir, |record| pass.add(record, start_snapshot))?;
        // A snapshot from the leader replaces the whole log, but its record does not show that it came from the leader.
        // Terms never decrease in a log. So if the entries after the snapshot's index have a lower term than the
        // snapshot, they belong to the replaced log and must be dropped.
        if pass.entries.first().is_some_and(|entry| entry.term() < start_snapshot.term()) {
            pass.entries.clear();
        }
        Ok(pass)
    }

    fn add(&mut self, record: &Record, start_snapshot: &walpb::Snapshot) -> std::result::Result<(), String> {
        match u8::try_from(record.kind).unwrap_or(0) {
            kind::METADATA => match &self.metadata {
                Some((_, first)) if first != record.data => {
                    return Err(
                        "a metadata record differs from the first one: the segments come from different members".into(),
                    );
                }
                Some(_) => {}
                None => {
                    let metadata = Metadata::decode(record.data).map_err(|error| decode_error("metadata", &error))?;
                    self.metadata = Some((metadata, Bytes::copy_from_slice(record.data)));
                }
            },
            kind::ENTRY => {
                let entry = decode_entry(record)?;
                if entry.index() <= start_snapshot.index() {
                    return Ok(());
                }
                let position = entry.index() - start_snapshot.index() - 1;
                if position > self.entries.len() as u64 {
                    let expected = entry.index() - position + self.entries.len() as u64;
                    return Err(format!("entry {expected} is missing before entry {}", entry.index()));
                }
                // An entry replaces the earlier entry with the same index, and all entries after that.
                self.entries.truncate(position as usize);
                self.entries.push(entry);
            }
            kind::STATE | kind::CRC => {}
            kind::SNAPSHOT => {
                let snapshot = decode_snapshot(record)?;
                if snapshot.index() == start_snapshot.index() && snapshot.term() != start_snapshot.term() {
                    return Err(format!(
                        "a snapshot record at index {} has term {}, another has term {}",
                        start_snapshot.index(),
                        snapshot.term(),
                        start_snapshot.term()
                    ));
                }
            }
            _ => return Err(format!("unexpected block type {}", record.kind)),
        }
        Ok(())
    }
}

// The CRC of a record does not cover the record's type, and entries and hard states use the same field numbers. So a
// flipped bit in the type could turn an entry into a hard state, or a hard state into an entry. The following functions
// detect such records.

pub(super) fn decode_state(record: &Record) -> std::result::Result<raftpb::HardState, String> {
    let state = raftpb::HardState::decode(record.data).map_err(|error| decode_error("state", &error))?;
    let is_state = state.encoded_len() == record.data.len();
    let is_possible = state.term() > 0 || (state.vote() == 0 && state.commit() == 0);
    if !is_state || !is_possible {
        return Err("a state record has invalid content".to_owned());
    }
    Ok(raftpb::HardState { term: Some(state.term()), vote: Some(state.vote()), commit: Some(state.commit()) })
}

pub(super) fn decode_entry(record: &Record) -> std::result::Result<raftpb::Entry, String> {
    // Copy the record once. The data of the decoded entry is then a slice of this copy.
    let entry =
        raftpb::Entry::decode(Bytes::copy_from_slice(record.data)).map_err(|error| decode_error("entry", &error))?;
    let raw_type = entry.r#type.unwrap_or(0);
    if raftpb::EntryType::try_from(raw_type).is_err() || (raw_type != 0 && entry.data().is_empty()) {
        return Err(format!("an entry record has invalid content (entry type {raw_type})"));
    }
    Ok(entry)
}

fn decode_snapshot(record: &Record) -> std::result::Result<walpb::Snapshot, String> {
    walpb::Snapshot::decode(record.data).map_err(|error| decode_error("snapshot", &error))
}

fn decode_error(record_type: &str, error: &prost::DecodeError) -> String {
    format!("the {record_type} record does not decode: {error}")
}

/// Copies the segment if there is enough space, and truncates the original at its torn end.
pub(super) fn truncate_torn_end(options: &Options, segment: &mut Segment, torn_end: TornEnd) -> Result<Repair> {
    let TornEnd { offset, reason } = torn_end;
    actd_kit::sim::count_branch("a torn end of the log is truncated");
    let path = options.dir.join(segment.name.to_string());
    let copy = options.dir.join(format!("{}.broken", segment.name));
    // The copy is optional, because the log keeps all valid records. So a full disk must not prevent the start.
    let copied = copy_file(options, segment.file.as_ref(), &copy);
    if let Err(e) = &copied {
        tracing::warn!("cannot copy the torn segment to {}: {e}", copy.display());
        let _ = options.disk.remove_file(&copy);
    }
    segment.file.set_size(offset).map_err(Error::io("truncate", &path))?;
    segment.file.sync().map_err(Error::io("sync", &path))?;
    Ok(Repair { segment: path, offset, copy: copied.is_ok().then_some(copy), reason })
}

/// Copies a segment. Fails if there would be no space for a new segment afterwards.
fn copy_file(options: &Options, source: &dyn File, target: &Path) -> std::io::Result<()> {
    let mut target = options.disk.open(target, OpenMode::Create)?;
    let size = source.size()?;
    if !target.preallocate(size + options.segment_bytes)? {
        return Err(std::io::ErrorKind::StorageFull.into());
    }
    target.set_size(size)?;
    let mut buffer = vec![0; 1 << 20];
    let mut offset = 0;
    loop {
        let count = source.read_at(offset, &mut buffer)?;
        if count == 0 {
            break;
        }
        target.write_at(offset, &buffer[..count])?;
        offset += count as u64;
    }
    target.sync()?;
    options.disk.sync_dir(&options.dir)
}
