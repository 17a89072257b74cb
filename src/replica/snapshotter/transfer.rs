//! Sends the leader's store to a follower that needs log entries which the leader no longer has.
//!
//! 1. The leader's raft asks for a snapshot. [`StoreTransfers::open`] reads the store of the leader, and the connection
//!    to the follower sends it: as [`records`] to actd, and as a database file to etcd.
//! 2. On the follower, [`StoreTransfers::receive`] builds a new store from it, beside the current one.
//! 3. The follower's raft checks whether it still needs the snapshot, and writes a snapshot record to its log. From
//!    then on, the new store replaces the old one. If the process ends before the new store is in use, the next start
//!    completes the installation.
//! 4. The applier calls [`install`], which replaces the store.
//!
//! If only the connection breaks, the transfer continues (`peer::resume`). If a step fails, the leader's raft starts
//! again after a pause.

use std::{
    fs::File,
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::pb::raftpb::{Message, Snapshot, SnapshotMetadata};
use actd_kit::{
    actor::{Knob, jobs, jobs::block_on, tuning::UNLIMITED},
    disk, sim,
};
use actd_store::{
    apply::{self, ViewCell},
    storage::{CurrentStore, FjallStorage, Options, Storage, StoreDir},
};
use anyhow::{Context, bail, ensure};
use bytes::{Buf, Bytes};
use futures_util::{FutureExt, future::BoxFuture};
use tokio::sync::{mpsc, oneshot};

use super::{Job, SnapshotterHandle, handle::RefusedSnapshot, store_reads::StoreReads};
use crate::{
    metrics::Metrics,
    raft::{self, InstallSnapshot, RaftSender},
    snapshot::{
        Error,
        bbolt::{Layout, Source},
        checksum::Checksum,
        export::Export,
        import::{self, ExpectedSnapshot, Input},
        records, v2_member_tree,
    },
};

/// How a store is sent to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// etcd's database file.
    File,
    Records,
}

/// A database that is being sent to another member.
pub struct Database {
    /// Number of bytes. `None` if the sender is etcd, and for records.
    pub length: Option<u64>,
    /// The bytes as a bounded stream: the sender waits until the receiver has room.
    pub chunks: mpsc::Receiver<io::Result<Bytes>>,
}

/// Opens databases to send them to members that are too far behind, and installs databases from other members.
pub trait DatabaseSnapshots: Send + Sync + 'static {
    /// Opens a database to send it to another member. `request` is the `MsgSnap` that this member's raft wants to send.
    /// The index of the database must be at least the one in `request`. Returns `request` with the actual index, term
    /// and membership of the database, and the database itself, which is sent after this message.
    fn open(&self, request: Message, format: Format) -> BoxFuture<'static, io::Result<(Message, Database)>>;
    /// Replaces this member's store by a database from another member. Ignores the database if raft no longer needs it.
    /// An error text is sent to the other member.
    fn receive(&self, message: Message, database: Database) -> BoxFuture<'static, Result<(), String>>;
}

/// Sends this member's store to others, and receives theirs.
#[derive(Clone)]
pub struct StoreTransfers {
    pub snapshotter: SnapshotterHandle,
    pub raft: RaftSender,
    pub view: ViewCell,
    pub metrics: Metrics,
    /// Whether so little disk space is left that this member accepts no new data.
    pub is_disk_full: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Counts the bytes of databases when they arrive, and again when a store is built from them. The leader uses this
    /// count to see progress. The bytes that it has sent are not enough, because the network buffers megabytes.
    pub imported_bytes: Arc<AtomicU64>,
    /// The directory in which the store of a received snapshot is built.
    pub dir: Arc<StoreDir>,
    /// The file for a database that is being received.
    pub incoming_file: PathBuf,
}

/// The error text with which a member refuses a snapshot for lack of disk space. The leader recognises the text, and
/// waits longer before it tries again. So it is a part of the peer protocol, and must not change.
pub(crate) const NO_ROOM: &str = "not enough disk space for the database";

/// How long the sender of a snapshot waits until it has applied all entries that the snapshot must contain.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of chunks that are queued between the thread that reads rows and the connection that sends them.
const CHUNKS_MAX: usize = 8;
/// The size of chunks while the knob `bytes_per_second` limits the rate. Larger chunks would fill a narrow link for a
/// moment, and the pauses between them could reach the timeout of the receiver.
const LIMITED_CHUNK_BYTES: usize = 32 << 10;

impl DatabaseSnapshots for StoreTransfers {
    fn open(&self, message: Message, format: Format) -> BoxFuture<'static, io::Result<(Message, Database)>> {
        let view = self.view.clone();
        let snapshotter = self.snapshotter.clone();
        async move {
            // The database must contain at least the entries that raft has asked for.
            let index = snapshot_index(&message);
            let applied = view.until(|view| view.applied_index >= index);
            tokio::time::timeout(APPLY_TIMEOUT, applied).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
            let (prepared_sender, prepared) = oneshot::channel();
            let (chunks, receiver) = mpsc::channel(CHUNKS_MAX);
            let reads = snapshotter.store_reads.clone();
            let job = SendJob { message, format, view, reads, prepared_sender, chunks };
            snapshotter.run(Job::Send(Box::new(job)));
            // The channel closes without an answer if the job was dropped, or has panicked.
            let Ok(prepared) = prepared.await else {
                return Err(io::Error::other("the snapshotter could not read the store"));
            };
            let (message, length) = prepared?;
            Ok((message, Database { length, chunks: receiver }))
        }
        .boxed()
    }

    fn receive(&self, message: Message, database: Database) -> BoxFuture<'static, Result<(), String>> {
        let transfers = self.clone();
        let (result_sender, result) = oneshot::channel();
        let job = ReceiveJob { transfers, message, database, result_sender };
        self.snapshotter.run(Job::Receive(Box::new(job)));
        async {
            match result.await {
                Ok(result) => result.map_err(|e| format!("{e:#}")),
                Err(_) => Err("the snapshotter could not receive the database".to_owned()),
            }
        }
        .boxed()
    }
}

/// Returns the index of the snapshot in a `MsgSnap`, or 0 if it has none.
pub(crate) fn snapshot_index(message: &Message) -> u64 {
    match &message.snapshot {
        Some(Snapshot { metadata: Some(metadata), .. }) => metadata.index(),
        _ => 0,
    }
}

pub struct SendJob {
    message: Message,
    format: Format,
    view: ViewCell,
    reads: Arc<StoreReads>,
    prepared_sender: oneshot::Sender<io::Result<(Message, Option<u64>)>>,
    chunks: mpsc::Sender<io::Result<Bytes>>,
}

pub struct ReceiveJob {
    transfers: StoreTransfers,
    message: Message,
    database: Database,
    result_sender: oneshot::Sender<anyhow::Result<()>>,
}

impl ReceiveJob {
    pub(super) fn run(self) {
        // The other member may have disconnected while this job was waiting.
        if self.result_sender.is_closed() {
            return;
        }
        let last_refusal = &self.transfers.snapshotter.last_refusal;
        let earlier_refusal = last_refusal.load_full();
        let result = self.transfers.receive_database(self.message, self.database);
        // Report a lack of room only if the newest snapshot was refused for it. So clear the refusal of an earlier job,
        // but keep a refusal that this job has stored.
        last_refusal.compare_and_swap(&earlier_refusal, None);
        let _ = self.result_sender.send(result);
    }
}

/// What each format needs besides the rows.
enum Content {
    File(Layout),
    Records(Arc<apply::View>),
}

/// Sends the store to `chunks`. Before the first chunk, adds the index, term and members of this data to `message`, and
/// passes the completed message and the length of the database to `prepared_sender`.
pub(super) fn send_database(storage: &dyn Storage, job: SendJob, rate: &Knob) {
    let SendJob { mut message, format, view, reads, prepared_sender, chunks } = job;
    let mut reading = Some(reads.begin());
    let taken = take_export(storage, format, &view, &mut || {
        reads.count_step();
        !prepared_sender.is_closed()
    });
    let (export, content) = match taken {
        Ok(taken) => taken,
        Err(e) => {
            let _ = prepared_sender.send(Err(io::Error::other(e)));
            return;
        }
    };
    describe_export(&mut message, &export, &content);
    let length = match &content {
        Content::File(layout) => Some(layout.file_len()),
        Content::Records(_) => None,
    };
    let answered = prepared_sender.send(Ok((message, length)));
    if answered.is_err() {
        // The transfer was cancelled meanwhile.
        return;
    }
    let sink = &mut |chunk: Bytes| {
        // Stop counting as a read of the store while the chunk is sent. Otherwise a wait for the receiver or for the
        // rate limit would look like a disk that hangs.
        drop(reading.take());
        send_chunk(chunk, &chunks, rate)?;
        reading = Some(reads.begin());
        Ok(())
    };
    let sent = match content {
        Content::File(layout) => export.send(&layout, sink),
        Content::Records(view) => {
            let mut writer = records::Writer::new(sink);
            let index_sent = writer.write_index(&view);
            // Free the view early: it keeps old copies of all nodes of the key index that change meanwhile.
            drop(view);
            index_sent.and_then(|()| writer.write_rows(&export))
        }
    };
    drop(reading);
    match sent {
        Ok(()) | Err(Error::Disconnected) => {}
        Err(e) => {
            let _ = block_on(chunks.send(Err(io::Error::other(e))));
        }
    }
}

/// Takes a snapshot of the store. For the file format, also computes the file's layout. That computation stops early if
/// `is_connected` returns false.
fn take_export(
    storage: &dyn Storage,
    format: Format,
    view: &ViewCell,
    is_connected: &mut dyn FnMut() -> bool,
) -> Result<(Export, Content), Error> {
    match format {
        Format::Records => {
            // Load the view first, because its key index must not be newer than the rows.
            let view = view.load_full();
            let export = Export::take(storage)?;
            Ok((export, Content::Records(view)))
        }
        Format::File => {
            let export = Export::take(storage)?;
            let layout = export.measure(is_connected)?;
            Ok((export, Content::File(layout)))
        }
    }
}

/// Writes the index, term and members of the export into the `MsgSnap`. They can be newer than raft has asked for.
fn describe_export(message: &mut Message, export: &Export, content: &Content) {
    let metadata = SnapshotMetadata {
        conf_state: Some(export.members().conf_state()),
        index: Some(export.index()),
        term: Some(export.term()),
    };
    let context = match content {
        Content::File(layout) => layout.checksum.to_context(),
        Content::Records(view) => records::to_context(view.kv.sizes.in_use),
    };
    let member_tree = v2_member_tree::encode(export.members());
    message.context = Some(context.into());
    message.snapshot = Some(Snapshot { data: Some(member_tree.into()), metadata: Some(metadata) });
}

/// Passes a chunk to the connection. Blocks until the rate allows this, and the connection has room.
fn send_chunk(mut chunk: Bytes, chunks: &mpsc::Sender<io::Result<Bytes>>, rate: &Knob) -> Result<(), Error> {
    while !chunk.is_empty() {
        let length = if rate.value() == UNLIMITED { chunk.len() } else { chunk.len().min(LIMITED_CHUNK_BYTES) };
        rate.sleep_for(length);
        let part = chunk.split_to(length);
        block_on(chunks.send(Ok(part))).map_err(|_| Error::Disconnected)?;
    }
    Ok(())
}

impl StoreTransfers {
    /// Builds a store from a database of another member, and passes the snapshot message to raft. Returns when the new
    /// store is in use, or was ignored because raft does not need it.
    fn receive_database(&self, message: Message, database: Database) -> anyhow::Result<()> {
        let expected = expected_snapshot(&message);
        // The new store needs space beside the current one.
        if (self.is_disk_full)() {
            bail!(self.refuse_for_lack_of_room("the disk is almost full"));
        }
        let index = expected.index;
        let is_newer = index > self.view.load().applied_index;
        let began = Instant::now();
        let built = if !is_newer {
            skip_database(database)
        } else if let Some(store_bytes) = records::from_context(message.context()) {
            self.build_from_records(database, store_bytes, &expected)
        } else {
            self.build_from_file(database, &expected)
        };
        // "failed to save KV snapshot" is etcd's error text for this failure. The reason follows in parentheses.
        built.map_err(|e| anyhow::anyhow!("failed to save KV snapshot ({e:#})"))?;
        self.metrics.snapshot_save_times.record(began.elapsed());
        let (accepted_sender, accepted) = oneshot::channel();
        self.raft.control(raft::Control::StepSnapshot(Box::new(message), accepted_sender));
        match block_on(accepted) {
            // Wait until the new store is in use, so that the next job cannot begin earlier. The log already refers to
            // this store, and another database with the same index would overwrite it.
            Ok(true) => _ = block_on(self.view.until(|view| view.applied_index >= index)),
            Ok(false) => {
                tracing::info!(index, "ignored a snapshot from the leader: raft no longer needs it");
                if is_newer && let Err(e) = import::discard(&self.dir, index) {
                    tracing::warn!("cannot delete the store built from the snapshot at index {index}: {e}");
                }
            }
            Err(_) => bail!("failed to process raft message (the member is stopping)"),
        }
        Ok(())
    }

    /// Builds a store while its records arrive.
    fn build_from_records(
        &self,
        database: Database,
        store_bytes: u64,
        expected: &ExpectedSnapshot,
    ) -> anyhow::Result<()> {
        self.check_free_space(store_bytes)?;
        let mut input = ChunkReader { transfers: self, database, chunk: Bytes::new(), unchecked_bytes: 0 };
        match import::prepare(Input::Records(&mut input), &self.dir, Some(expected)) {
            Ok(_) => Ok(()),
            // Unwrap the I/O error, because the text of `Error::Io` mentions a database file, and there is none.
            Err(Error::Io(e)) => Err(e.into()),
            Err(e) => Err(e.into()),
        }
    }

    /// Writes a received database to a file, and builds a store from it.
    fn build_from_file(
        &self,
        Database { length, mut chunks }: Database,
        expected: &ExpectedSnapshot,
    ) -> anyhow::Result<()> {
        let path = &self.incoming_file;
        let mut file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
        // Delete the name of the open file now, so that a crash leaves no file behind.
        std::fs::remove_file(path)?;
        // Number of bytes for which there is enough space.
        let mut checked_bytes = length.unwrap_or(0);
        self.check_free_space(checked_bytes)?;
        let mut written_bytes = 0;
        while let Some(chunk) = block_on(chunks.recv()) {
            let chunk = chunk?;
            written_bytes += chunk.len() as u64;
            self.imported_bytes.fetch_add(chunk.len() as u64, Relaxed);
            if written_bytes > checked_bytes {
                self.check_free_space(SPACE_CHECK_BYTES)?;
                checked_bytes = written_bytes + SPACE_CHECK_BYTES;
            }
            file.write_all(&chunk).with_context(|| format!("cannot write {}", path.display()))?;
        }
        let file = CountedFile { file, read_bytes: self.imported_bytes.clone() };
        import::prepare_store(Box::new(file), &self.dir, Some(expected))?;
        Ok(())
    }

    /// Fails if the disk has no room for `bytes` more bytes and [`FREE_SPACE_MIN`].
    fn check_free_space(&self, bytes: u64) -> anyhow::Result<()> {
        let dir = self.incoming_file.with_file_name(".");
        let free = disk::space(&dir)?.usable_bytes();
        let needed = bytes.saturating_add(FREE_SPACE_MIN);
        if free < needed {
            bail!(self.refuse_for_lack_of_room(&format!("{needed} bytes needed, {free} free")));
        }
        Ok(())
    }

    /// Notes the refusal for the monitor, and returns its text.
    fn refuse_for_lack_of_room(&self, details: &str) -> String {
        let reason = format!("{NO_ROOM}: {details}");
        let refusal = RefusedSnapshot { at: Instant::now(), reason: reason.clone() };
        self.snapshotter.last_refusal.store(Some(Arc::new(refusal)));
        reason
    }
}

/// Returns what the `MsgSnap` says about the database that follows it.
fn expected_snapshot(message: &Message) -> ExpectedSnapshot {
    let metadata = match &message.snapshot {
        Some(Snapshot { metadata: Some(metadata), .. }) => metadata.clone(),
        _ => SnapshotMetadata::default(),
    };
    ExpectedSnapshot {
        index: metadata.index(),
        term: metadata.term(),
        conf_state: metadata.conf_state.unwrap_or_default(),
        checksum: message.context.as_deref().and_then(Checksum::from_context),
    }
}

/// Reads the bytes of a database as they arrive. Fails when the disk is almost full.
struct ChunkReader<'a> {
    transfers: &'a StoreTransfers,
    database: Database,
    /// The unread part of the last chunk.
    chunk: Bytes,
    unchecked_bytes: u64,
}

impl Read for ChunkReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(chunk) = block_on(self.database.chunks.recv()) else { return Ok(0) };
            self.chunk = chunk?;
            self.transfers.imported_bytes.fetch_add(self.chunk.len() as u64, Relaxed);
            self.unchecked_bytes += self.chunk.len() as u64;
            if self.unchecked_bytes > SPACE_CHECK_BYTES {
                self.unchecked_bytes = 0;
                self.transfers.check_free_space(SPACE_CHECK_BYTES).map_err(io::Error::other)?;
            }
        }
        let len = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

struct CountedFile {
    file: File,
    read_bytes: Arc<AtomicU64>,
}

impl Source for CountedFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_bytes.fetch_add(buffer.len() as u64, Relaxed);
        self.file.read_exact_at(buffer, offset)
    }
}

/// Reads a database that this member does not need, so that the other member can send it to the end.
fn skip_database(mut database: Database) -> anyhow::Result<()> {
    while let Some(chunk) = block_on(database.chunks.recv()) {
        chunk?;
    }
    Ok(())
}

/// Free disk space that a received database must leave to this member, for example for the next segment of its log.
const FREE_SPACE_MIN: u64 = 64 << 20;
/// While a database of unknown length is received, the free disk space is checked again after this many bytes.
const SPACE_CHECK_BYTES: u64 = 16 << 20;

/// Makes the store of a snapshot the current one. Returns the state with which the applier continues.
pub fn install(
    snapshot: InstallSnapshot,
    current_store: &Arc<CurrentStore>,
    dir: &StoreDir,
    options: &Options,
    settings: &apply::Settings,
) -> anyhow::Result<apply::Applier> {
    let old_name = dir.current_name()?;
    import::make_current(dir, snapshot.index)?;
    let name = dir.current_name()?.context("the CURRENT file is missing, although it was just written")?;
    let new_store = Arc::new(FjallStorage::open(&dir.path(&name), options)?);
    let mut core = apply::Applier::open(new_store.clone(), settings.clone())?;
    core.members().check_release(settings.release)?;
    ensure!(
        core.applied_index() == snapshot.index,
        "the store is at index {}, but the snapshot at {}",
        core.applied_index(),
        snapshot.index
    );
    sim::plant_bug!(InstallKeepsOldStore, return Ok(core));
    // Replace the store only after all checks have passed. From now on, rows of the old view may be missing. Reads that
    // miss a row retry with the new view.
    let old_store = current_store.replace(new_store);
    core.use_storage(current_store.clone());
    if let Some(old_name) = old_name {
        let path = dir.path(&old_name);
        // Delete the old store when the last read or download that uses it has ended. If the process ends earlier, the
        // next start deletes it.
        jobs::start_thread("old-store", move || {
            let mut old_store = old_store;
            while let Err(still_used) = delete_if_unused(old_store, &path) {
                old_store = still_used;
                jobs::sleep(Duration::from_millis(100));
            }
        })?;
    }
    Ok(core)
}

/// Deletes a replaced store. If reads or downloads still use it, returns it instead.
fn delete_if_unused(store: Arc<FjallStorage>, path: &Path) -> Result<(), Arc<FjallStorage>> {
    // Only a holder of the store can take a new snapshot of it. So without other holders, no new reader can appear.
    if Arc::strong_count(&store) > 1 || store.has_readers() {
        return Err(store);
    }
    drop(Arc::try_unwrap(store)?);
    if let Err(e) = std::fs::remove_dir_all(path) {
        tracing::warn!("cannot delete the replaced store {}: {e}; the next start deletes it", path.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use actd_store::storage::{Bucket, WriteBatch};

    use super::*;

    #[test]
    fn a_replaced_store_is_kept_while_a_download_reads_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("old");
        // The store has more tables than may stay open, so the engine has to open them again to read them.
        let options = Options { open_tables: 2, ..Options::default() };
        let create = |path: &Path| FjallStorage::create(path, &options).unwrap();
        let old = create(&path);
        for n in 0..10_u8 {
            let mut batch = WriteBatch::default();
            batch.put(Bucket::Key, vec![n], vec![n; 1000]);
            old.commit(batch).unwrap();
            old.checkpoint().unwrap();
        }
        let current_store = CurrentStore::new(old);

        let download = current_store.snapshot();
        let old = current_store.replace(Arc::new(create(&dir.path().join("new"))));
        let first_attempt = delete_if_unused(old, &path);
        let mut rows = 0;
        let mut count = |_: &[u8], _| {
            rows += 1;
            true
        };
        download.scan(Bucket::Key, b"", b"", &mut count).expect("the tables are still there");
        assert_eq!(rows, 10);
        drop(download);
        assert!(delete_if_unused(first_attempt.unwrap_err(), &path).is_ok() && !path.exists());
    }
}
