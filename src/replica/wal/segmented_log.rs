//! The open write-ahead log. Stores raft's entries, hard states (term, vote and commit index) and snapshot records in
//! etcd's file format. The log consists of several files, called segments.
//!
//! [`Wal`] is a plain struct with one owner. It creates, locks, reads, repairs and purges segments. Its calls block
//! until the disk has completed the operation. The owner decides when to sync and purge. In the server, the owner is
//! the [WAL writer](super).
//!
//! Invariants:
//! 1. After a crash, [`Wal::open`] returns all records that were synced, or fails. It drops only a torn end: the part
//!    of an interrupted write that begins with the first incomplete record. The server first compares the log with the
//!    store ([`ReadLog::check_contains`]), because lost data can look like a torn end.
//! 2. After a failed write or sync, the content of the disk is unknown. So there is no retry, and all later calls
//!    return the first error (the log is "poisoned"). A restart reads the actual content.
//! 3. The indexes of appended entries have no gaps.
//! 4. Segments that are needed for a restart are never purged.
//!
//! While its writes are small, the log keeps some zeros written ahead of its last record. A file system with a journal
//! then needs one flush of the device for a sync instead of two, because it need not record that a block is now in use.
//!
//! A torn end is truncated as in etcd, with one exception. A damaged length field can look like the end of the log. But
//! if valid records follow it, [`Wal::open`] reports damage, because truncating the log there would silently drop
//! synced records.

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use actd_client::pb::{etcdserverpb::Metadata, raftpb, walpb};
use actd_kit::{
    disk::{Disk, File, OpenMode, shrink_if_deleted},
    sim,
};
use bytes::Bytes;
use prost::Message;

use super::{
    Error, Options, ReadLog, Recovered, Result,
    options::usual_segment_bytes,
    read_log::last_index_of,
    record::Encoder,
    recovery,
    segment::{self, Segment, SegmentName},
};

/// Records are buffered in memory until the next sync. If the buffer reaches this size, it is written to disk earlier.
pub(super) const BUFFERED_BYTES_MAX: usize = 128 << 10;

/// After a large write, the capacity of the write buffer is reduced to this size.
const BUFFER_CAPACITY_MAX: usize = 4 << 20;

/// Zeros are written ahead only after writes up to this size. With larger ones, writing everything twice costs more
/// than it saves.
const SMALL_WRITE_BYTES: u64 = 16 << 10;
/// Zeros are written in steps of this size, when less than [`SMALL_WRITE_BYTES`] of them are left.
pub(super) const ZEROS_STEP_BYTES: u64 = 256 << 10;
pub(super) const PAGE_BYTES: u64 = 4 << 10;

/// A sync that takes longer than this is logged as a warning.
const SLOW_SYNC: Duration = Duration::from_secs(1);

/// The writes and syncs that an append has caused, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppendStats {
    /// Bytes written to disk. 0 if the records are still in the buffer.
    pub bytes: u64,
    /// Duration of the write, if there was one.
    pub write_time: Option<Duration>,
    /// Duration of the sync, if there was one. The sync also covers earlier appends.
    pub sync_time: Option<Duration>,
    /// Whether a new segment was started. Starting a segment also syncs all earlier records.
    pub has_started_segment: bool,
}

/// The log of one member, open for appending.
pub struct Wal {
    options: Options,
    /// All segments in order. Records are appended to the last one. Invariant: there is at least one segment, and the
    /// sequence numbers have no gaps.
    pub(super) segments: VecDeque<Segment>,
    /// Temporary path and file of the next segment. The file is created and preallocated early, so that no append waits
    /// for it.
    next_file: Option<(PathBuf, Box<dyn File>)>,
    /// Whether the log has tried to preallocate `next_file` since the current segment was started.
    has_tried_preallocation: bool,
    /// Offset in the last segment at which the next write begins.
    pub(super) offset: u64,
    /// The end of the zeros that were written to the last segment, or 0.
    zeros_end: u64,
    encoder: Encoder,
    /// Whether the last segment contains data that is not synced.
    is_dirty: bool,
    /// The encoded metadata record, which is repeated in every segment.
    metadata: Bytes,
    hard_state: raftpb::HardState,
    /// Commit index of the last synced hard state.
    durable_commit: u64,
    /// Index of the last entry, or of a later snapshot. The next entry has this index plus one, or a lower index if it
    /// replaces earlier entries.
    last_index: u64,
    /// The highest value of `last_index` so far. The name of the next segment contains this index plus one.
    highest_index: u64,
    /// Indexes of the snapshot records, in log order. The first one belongs to the snapshot from which raft would start
    /// if the process restarted now.
    snapshot_indexes: VecDeque<u64>,
    written_bytes: u64,
    pub(super) deleted_segment: Option<DeletedSegment>,
    /// The error of the write or sync that has failed. From then on, the log accepts no writes.
    poison_reason: Option<String>,
}

/// The last deleted segment, kept open until it is truncated to nothing.
pub(super) struct DeletedSegment {
    file: Box<dyn File>,
    /// The next truncation is due when `written_bytes` of the log reaches this number.
    shrink_at_bytes: u64,
}

impl Wal {
    /// Whether the directory contains a log.
    pub fn exists(disk: &dyn Disk, dir: &Path) -> Result<bool> {
        match disk.list(dir) {
            Ok(names) => Ok(names.iter().any(|name| name.ends_with(".wal"))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(source) => Err(Error::Io { action: "list", path: dir.to_owned(), source }),
        }
    }

    /// Creates a log that starts with `entries` and `hard_state`. If the process crashes during this call, there is
    /// either a complete log or none.
    pub fn create(
        options: Options,
        metadata: &Metadata,
        entries: &[raftpb::Entry],
        hard_state: Option<&raftpb::HardState>,
    ) -> Result<Wal> {
        let disk = options.disk.clone();
        let dir = options.dir.clone();
        if Wal::exists(disk.as_ref(), &dir)? {
            return Err(Error::Exists { dir });
        }
        // The log is built in a temporary directory, which gets its final name when all records are synced.
        let mut tmp_dir = dir.clone().into_os_string();
        tmp_dir.push(".tmp");
        let tmp_dir = PathBuf::from(tmp_dir);
        // An earlier attempt may have crashed and left this directory behind.
        disk.remove_dir(&tmp_dir).map_err(Error::io("remove", &tmp_dir))?;
        disk.create_dir(&tmp_dir).map_err(Error::io("create", &tmp_dir))?;

        let name = SegmentName { sequence: 0, index: 0 };
        let path = tmp_dir.join(name.to_string());
        let file = create_segment_file(&options, &path)?;
        let metadata = Metadata { node_id: Some(metadata.node_id()), cluster_id: Some(metadata.cluster_id()) };
        let mut wal = Wal {
            segments: VecDeque::from([Segment { name, file }]),
            next_file: None,
            has_tried_preallocation: false,
            offset: 0,
            zeros_end: 0,
            encoder: Encoder::default(),
            is_dirty: false,
            metadata: metadata.encode_to_vec().into(),
            hard_state: raftpb::HardState::default(),
            durable_commit: 0,
            last_index: 0,
            highest_index: 0,
            snapshot_indexes: VecDeque::from([0]),
            written_bytes: 0,
            deleted_segment: None,
            poison_reason: None,
            options: Options { dir: tmp_dir.clone(), ..options },
        };
        wal.encoder.put_crc();
        wal.encoder.put_metadata(&wal.metadata);
        wal.encoder.put_snapshot(&walpb::Snapshot::default());
        wal.encode_entries_and_state(entries, hard_state);
        wal.flush_and_sync(&mut AppendStats::default())?;

        disk.sync_dir(&tmp_dir).map_err(Error::io("sync", &tmp_dir))?;
        disk.rename(&tmp_dir, &dir).map_err(Error::io("move the new log to", &dir))?;
        if let Some(parent) = dir.parent() {
            // The parent of a relative path with one component is empty.
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            disk.sync_dir(parent).map_err(Error::io("sync", parent))?;
        }
        wal.options.dir = dir;
        Ok(wal)
    }

    /// Reads the log, truncates a torn end and opens the log for appending.
    pub fn open(options: Options) -> Result<(Wal, Recovered)> {
        Self::open_read(ReadLog::new(options)?)
    }

    /// Truncates a torn end of a log that was already read, and opens the log for appending.
    pub fn open_read(ReadLog { options, log }: ReadLog) -> Result<(Wal, Recovered)> {
        let disk = options.disk.clone();
        let dir = options.dir.clone();
        let mut recovered = log.recovered;
        let mut segments = VecDeque::from(log.segments);
        let last = segments.back_mut().expect("recovery fails if there are no segments");
        if let Some(torn_end) = log.torn_end {
            let repair = recovery::truncate_torn_end(&options, last, torn_end)?;
            tracing::warn!(
                segment = %repair.segment.display(), offset = repair.offset,
                copy = repair.copy.as_ref().map(|copy| tracing::field::display(copy.display())),
                reason = repair.reason, "truncated the torn end of the write-ahead log"
            );
            recovered.repair = Some(repair);
        }
        let path = dir.join(last.name.to_string());
        // Removes old data after the last record. Otherwise a later start could read this data as records.
        last.file.set_size(log.end).map_err(Error::io("truncate", &path))?;
        preallocate(last.file.as_mut(), options.segment_bytes, &path)?;
        if !options.unsafe_no_fsync {
            // Syncs records and file names that the previous process wrote but did not sync. From here on they count as
            // synced.
            last.file.sync().map_err(Error::io("sync", &path))?;
            disk.sync_dir(&dir).map_err(Error::io("sync", &dir))?;
        }
        remove_unused_segments(disk.as_ref(), &dir)?;

        let last_index = last_index_of(&recovered);
        // The log was once longer if a new leader has replaced entries. The indexes in names of segments must not fall.
        let highest_index = last_index.max(last.name.index.saturating_sub(1));
        let mut wal = Wal {
            offset: log.end,
            zeros_end: 0,
            encoder: Encoder::with_crc(log.crc),
            next_file: None,
            has_tried_preallocation: false,
            is_dirty: false,
            metadata: log.metadata_bytes,
            hard_state: recovered.hard_state,
            durable_commit: recovered.hard_state.commit(),
            last_index,
            highest_index,
            snapshot_indexes: VecDeque::from([recovered.snapshot.index()]),
            written_bytes: 0,
            deleted_segment: None,
            poison_reason: None,
            segments,
            options,
        };
        if log.end == 0 {
            // The last segment had at most a CRC record, and is empty now.
            wal.put_segment_header();
        }
        if log.has_unusable_snapshots {
            // The log contains a snapshot record above the commit index. The previous process ended before it wrote the
            // hard state that commits the snapshot, so the snapshot was never installed. Write the record of the
            // current snapshot again, at the end of the log. Otherwise a later restart could use the snapshot that was
            // never installed: a restart uses the last snapshot record that is not above the commit index, and the
            // commit index grows.
            wal.append_snapshot(&recovered.snapshot)?;
        }
        Ok((wal, recovered))
    }

    /// Appends the entries, and the hard state if it has changed. If `sync` is true, these and all earlier records are
    /// durable when this function returns. Otherwise they may stay in memory until the next sync.
    ///
    /// Panics if the indexes have a gap.
    pub fn append(
        &mut self,
        entries: &[raftpb::Entry],
        hard_state: Option<&raftpb::HardState>,
        sync: bool,
    ) -> Result<AppendStats> {
        self.check_not_poisoned()?;
        self.encode_entries_and_state(entries, hard_state);
        let result = self.write_if_needed(sync);
        self.poison_on_error(result)
    }

    /// Appends a snapshot record and syncs it. After a restart, raft starts from this snapshot if the last durable
    /// commit index is at least the index of the snapshot.
    pub fn append_snapshot(&mut self, snapshot: &walpb::Snapshot) -> Result<AppendStats> {
        self.check_not_poisoned()?;
        self.encode_snapshot(snapshot);
        let mut stats = AppendStats::default();
        let result = self.flush_and_sync(&mut stats);
        self.poison_on_error(result)?;
        Ok(stats)
    }

    /// Appends the record of a snapshot from the leader, together with the hard state that commits it, in one synced
    /// write.
    pub fn install_snapshot(
        &mut self,
        snapshot: &walpb::Snapshot,
        hard_state: &raftpb::HardState,
    ) -> Result<AppendStats> {
        self.check_not_poisoned()?;
        self.encode_snapshot(snapshot);
        self.append(&[], Some(hard_state), true)
    }

    /// Writes all appended records without a sync. They then survive a kill, but not a power loss.
    pub fn write_buffered(&mut self) -> Result<AppendStats> {
        self.check_not_poisoned()?;
        let mut stats = AppendStats::default();
        let result = self.flush(&mut stats);
        self.poison_on_error(result)?;
        Ok(stats)
    }

    /// Writes and syncs all appended records.
    pub fn sync_all(&mut self) -> Result<AppendStats> {
        self.append(&[], None, true)
    }

    /// Deletes old segments that contain only entries below `below_index`, until `keep_files` segments are left. If
    /// `keep_files` is 0, all segments are kept. Never deletes a segment that is needed for a restart, and keeps no
    /// others if the disk has little space. Returns the number of deleted segments.
    pub fn purge(&mut self, below_index: u64, keep_files: usize) -> Result<usize> {
        /// The disk has little space if fewer usual segments fit on it. This covers the reserve of a small disk, the
        /// margin above the reserve at which writes resume, and the next two segments.
        const FREE_SEGMENTS_MIN: u64 = 5;
        self.check_not_poisoned()?;
        let free_bytes = self.options.disk.free_bytes(&self.options.dir);
        let lacks_space = free_bytes < FREE_SEGMENTS_MIN * usual_segment_bytes();
        if keep_files == 0 {
            return Ok(0);
        }
        let keep_files = if lacks_space { 1 } else { keep_files };
        // A restart reads the log from its snapshot on, so these entries must stay whatever the caller asks for.
        let first_needed_index = below_index.min(self.restart_snapshot_index());
        let mut deleted = 0;
        let mut last_deleted = None;
        // The oldest segment is deleted first, so that a crash leaves no gap.
        while self.segments.len() > keep_files {
            // All entries of the oldest segment are below the index in the name of the second one.
            if self.segments[1].name.index > first_needed_index {
                break;
            }
            let path = self.path_of(&self.segments[0].name);
            self.options.disk.remove_file(&path).map_err(Error::io("remove", &path))?;
            last_deleted = self.segments.pop_front();
            deleted += 1;
        }
        debug_assert!(!self.segments.is_empty(), "the open segment is never purged");
        if let Some(segment) = last_deleted
            && !self.options.unsafe_no_fsync
        {
            // The deletion must be durable before the file shrinks. Otherwise a crash could leave a truncated segment.
            let synced = self.options.disk.sync_dir(&self.options.dir).map_err(Error::io("sync", &self.options.dir));
            self.poison_on_error(synced)?;
            self.deleted_segment = Some(DeletedSegment { file: segment.file, shrink_at_bytes: self.written_bytes });
        }
        Ok(deleted)
    }

    pub(super) fn free_deleted_segment(&mut self) {
        self.deleted_segment = None;
    }

    /// Frees the space of the last deleted segment in small steps, twice as fast as the log grows. Freeing it at once
    /// can block the disk for 70 ms.
    fn shrink_deleted_segment(&mut self) {
        let step_bytes = self.options.segment_bytes.div_ceil(64);
        while let Some(segment) = &mut self.deleted_segment
            && segment.shrink_at_bytes <= self.written_bytes
        {
            segment.shrink_at_bytes += step_bytes.div_ceil(2);
            let can_shrink_further = shrink_if_deleted(&mut *segment.file, step_bytes);
            if !can_shrink_further {
                self.free_deleted_segment();
            }
        }
    }

    /// Syncs all records and deletes the preallocated next segment. If a log is dropped without this call, it leaves
    /// the same files as after a crash.
    pub fn close(mut self) -> Result<()> {
        self.sync_all()?;
        if let Some((path, file)) = self.next_file.take() {
            drop(file);
            self.options.disk.remove_file(&path).map_err(Error::io("remove", &path))?;
        }
        Ok(())
    }

    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Returns the size of the segments, if [`Options::fit_to_disk`] has reduced it.
    pub fn reduced_segment_bytes(&self) -> Option<u64> {
        let bytes = self.options.segment_bytes;
        if bytes < usual_segment_bytes() { Some(bytes) } else { None }
    }

    /// Index of the last entry, or of a later snapshot.
    pub fn last_index(&self) -> u64 {
        self.last_index
    }

    /// Number of bytes written since the log was created or opened.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// Index of the snapshot from which raft would start if the process restarted now.
    pub(crate) fn restart_snapshot_index(&self) -> u64 {
        match self.restart_snapshot_position() {
            Some(position) => self.snapshot_indexes[position],
            None => 0,
        }
    }

    /// Position of that snapshot in `snapshot_indexes`. A restart uses the last one that is durably committed.
    fn restart_snapshot_position(&self) -> Option<usize> {
        self.snapshot_indexes.iter().rposition(|index| *index <= self.durable_commit)
    }

    pub(super) fn check_not_poisoned(&self) -> Result<()> {
        match &self.poison_reason {
            None => Ok(()),
            Some(first) => Err(Error::Poisoned(first.clone())),
        }
    }

    fn poison_on_error<T>(&mut self, result: Result<T>) -> Result<T> {
        if let Err(error) = &result {
            self.poison_reason = Some(error.to_string());
        }
        result
    }

    fn encode_entries_and_state(&mut self, entries: &[raftpb::Entry], hard_state: Option<&raftpb::HardState>) {
        for (position, entry) in entries.iter().enumerate() {
            let index = entry.index();
            assert!(index > 0, "entry without an index");
            assert!(index <= self.last_index + 1, "entry {index} leaves a gap after {}", self.last_index);
            assert!(position == 0 || index == self.last_index + 1, "entries of a batch are not in order");
            self.encoder.put_entry(entry);
            self.last_index = index;
        }
        self.highest_index = self.highest_index.max(self.last_index);
        if let Some(state) = hard_state
            && term_vote_commit(state) != term_vote_commit(&self.hard_state)
        {
            self.hard_state = *state;
            self.encoder.put_state(state);
        }
    }

    fn encode_snapshot(&mut self, snapshot: &walpb::Snapshot) {
        self.encoder.put_snapshot(snapshot);
        self.last_index = self.last_index.max(snapshot.index());
        self.highest_index = self.highest_index.max(self.last_index);
        self.snapshot_indexes.push_back(snapshot.index());
    }

    fn write_if_needed(&mut self, sync: bool) -> Result<AppendStats> {
        let mut stats = AppendStats::default();
        let is_full = self.offset + self.encoder.buffer.len() as u64 >= self.options.segment_bytes;
        if sync || is_full || self.encoder.buffer.len() >= BUFFERED_BYTES_MAX {
            self.flush(&mut stats)?;
        }
        if sync {
            let is_small_write = (1..=SMALL_WRITE_BYTES).contains(&stats.bytes);
            if is_small_write && !self.options.unsafe_no_fsync {
                self.write_zeros_ahead()?;
            }
            self.sync(&mut stats)?;
        }
        self.shrink_deleted_segment();
        if is_full {
            self.start_segment(&mut stats)?;
        } else if !self.has_tried_preallocation && self.offset >= self.options.segment_bytes / 2 {
            self.preallocate_next_segment();
        }
        Ok(stats)
    }

    /// Takes about 50 µs. If it fails, the log tries again when the current segment is full.
    fn preallocate_next_segment(&mut self) {
        self.has_tried_preallocation = true;
        match self.create_next_file() {
            Ok(created) => self.next_file = Some(created),
            Err(error) => tracing::warn!(%error, "cannot preallocate the next segment of the write-ahead log"),
        }
    }

    /// Writes zeros beyond the last record, if few are left. The next sync makes them durable.
    fn write_zeros_ahead(&mut self) -> Result<()> {
        let start = self.zeros_end.max(self.offset.next_multiple_of(PAGE_BYTES));
        if start > self.offset + SMALL_WRITE_BYTES {
            return Ok(());
        }
        let file = &mut self.segments.back_mut().expect("there is a last segment").file;
        // A segment that could not be preallocated must leave the rest of the disk to records.
        let end_max = file.size().unwrap_or(0).min(start + ZEROS_STEP_BYTES);
        let end = end_max / PAGE_BYTES * PAGE_BYTES;
        self.zeros_end = start + ZEROS_STEP_BYTES;
        // One page at a time. After a larger write, the kernel would cache these pages as one unit, and write all of
        // them at each sync.
        for offset in (start..end).step_by(PAGE_BYTES as usize) {
            if let Err(source) = file.write_at(offset, &[0; PAGE_BYTES as usize]) {
                return Err(self.segment_error("write to", source));
            }
        }
        Ok(())
    }

    fn flush_and_sync(&mut self, stats: &mut AppendStats) -> Result<()> {
        self.flush(stats)?;
        self.sync(stats)
    }

    /// Writes all buffered records to the last segment, but does not sync them.
    fn flush(&mut self, stats: &mut AppendStats) -> Result<()> {
        if self.encoder.buffer.is_empty() {
            return Ok(());
        }
        let last = self.segments.back_mut().expect("there is a last segment");
        let took = match last.file.write_at(self.offset, &self.encoder.buffer) {
            Ok(took) => took,
            Err(source) => return Err(self.segment_error("write to", source)),
        };
        let bytes = self.encoder.buffer.len() as u64;
        self.encoder.buffer.clear();
        self.encoder.buffer.shrink_to(BUFFER_CAPACITY_MAX);
        self.offset += bytes;
        self.is_dirty = true;
        self.written_bytes += bytes;
        stats.bytes += bytes;
        stats.write_time = Some(stats.write_time.unwrap_or_default() + took);
        Ok(())
    }

    /// Syncs the last segment. All buffered records must already be written.
    fn sync(&mut self, stats: &mut AppendStats) -> Result<()> {
        debug_assert!(self.encoder.buffer.is_empty(), "the buffer must be written before a sync");
        sim::plant_bug!(NoSync, self.is_dirty = false);
        if self.is_dirty && !self.options.unsafe_no_fsync {
            let last = self.segments.back_mut().expect("there is a last segment");
            let took = match last.file.sync() {
                Ok(took) => took,
                Err(source) => return Err(self.segment_error("sync", source)),
            };
            if took > SLOW_SYNC {
                tracing::warn!(took_ms = took.as_millis() as u64, expected_ms = 1000, "slow fdatasync");
            }
            stats.sync_time = Some(stats.sync_time.unwrap_or_default() + took);
        }
        self.is_dirty = false;
        self.durable_commit = self.hard_state.commit();
        // Forget all snapshot records before the one from which a restart would start.
        if let Some(start) = self.restart_snapshot_position() {
            self.snapshot_indexes.drain(..start);
        }
        Ok(())
    }

    /// Completes the last segment and starts the next one.
    fn start_segment(&mut self, stats: &mut AppendStats) -> Result<()> {
        debug_assert!(self.encoder.buffer.is_empty(), "a segment is complete only when its records are written");
        // Only the last segment may have a torn end. So this one is truncated and synced before the next one exists.
        let last = self.segments.back_mut().expect("there is a last segment");
        if let Err(source) = last.file.set_size(self.offset) {
            return Err(self.segment_error("truncate", source));
        }
        self.is_dirty = true;
        self.sync(stats)?;

        self.has_tried_preallocation = false;
        let (tmp_path, file) = match self.next_file.take() {
            Some(created) => created,
            None => self.create_next_file()?,
        };
        let name = SegmentName { sequence: self.last_segment_name().sequence + 1, index: self.highest_index + 1 };
        self.segments.push_back(Segment { name, file });
        self.offset = 0;
        self.zeros_end = 0;
        self.put_segment_header();
        self.flush_and_sync(stats)?;
        // The new segment gets its final name only now, so that every segment has a complete header.
        let path = self.path_of(&name);
        self.options.disk.rename(&tmp_path, &path).map_err(Error::io("rename the new segment to", &path))?;
        if !self.options.unsafe_no_fsync {
            self.options.disk.sync_dir(&self.options.dir).map_err(Error::io("sync", &self.options.dir))?;
        }
        stats.has_started_segment = true;
        Ok(())
    }

    /// Buffers the records with which a new segment begins. Only the very first segment begins differently, see
    /// [`Wal::create`].
    fn put_segment_header(&mut self) {
        self.encoder.put_crc();
        self.encoder.put_metadata(&self.metadata);
        // The hard state is repeated, because the older segments that contain it will be purged.
        if term_vote_commit(&self.hard_state) != (0, 0, 0) {
            self.encoder.put_state(&self.hard_state);
        }
    }

    /// Creates the file of the next segment, with a temporary name.
    fn create_next_file(&self) -> Result<(PathBuf, Box<dyn File>)> {
        let next_sequence = self.last_segment_name().sequence + 1;
        let path = self.options.dir.join(format!("{}.tmp", next_sequence % 2));
        let file = create_segment_file(&self.options, &path)?;
        Ok((path, file))
    }

    fn last_segment_name(&self) -> SegmentName {
        self.segments.back().expect("there is a last segment").name
    }

    fn path_of(&self, name: &SegmentName) -> PathBuf {
        self.options.dir.join(name.to_string())
    }

    fn segment_error(&self, action: &'static str, source: io::Error) -> Error {
        Error::Io { action, path: self.path_of(&self.last_segment_name()), source }
    }
}

/// Returns term, vote and commit index. A missing value counts as 0.
fn term_vote_commit(state: &raftpb::HardState) -> (u64, u64, u64) {
    (state.term(), state.vote(), state.commit())
}

/// Removes the segments that the previous process has preallocated, but not used.
fn remove_unused_segments(disk: &dyn Disk, dir: &Path) -> Result<()> {
    for name in ["0.tmp", "1.tmp"] {
        let path = dir.join(name);
        match disk.remove_file(&path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(Error::Io { action: "remove", path, source }),
        }
    }
    Ok(())
}

/// Creates, locks and preallocates the file of a segment.
fn create_segment_file(options: &Options, path: &Path) -> Result<Box<dyn File>> {
    let mut file = options.disk.open(path, OpenMode::Create).map_err(Error::io("create", path))?;
    segment::lock(file.as_mut(), path)?;
    preallocate(file.as_mut(), options.segment_bytes, path)?;
    Ok(file)
}

/// Preallocates the file of a segment. If the disk has not enough free space, the file grows with each write instead,
/// so that the log can use the remaining space.
fn preallocate(file: &mut dyn File, size: u64, path: &Path) -> Result<()> {
    let has_space = file.preallocate(size).map_err(Error::io("preallocate", path))?;
    if !has_space {
        tracing::warn!(path = %path.display(), bytes = size, "not enough disk space to preallocate a segment of the \
             write-ahead log; writes continue until the disk is full");
    }
    Ok(())
}
