//! Writes pieces and manifests, reads the manifests at the start, and drops the files that nobody needs anymore.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use actd_kit::sim;
use bytes::Bytes;
use imbl::OrdMap;
use prost::Message;
use roaring::RoaringTreemap;

use super::{
    Error, Files, PieceStorage, REMEDY, Space,
    fjall::Key,
    pieces::{RowFile, Rows},
    scan_with_errors,
    state::{Changes, Piece, PieceFile, State, Stored, other_row_bytes, row_bytes, row_number, shared_prefix},
};

/// After this many partial manifests, a complete one replaces them.
const PARTIAL_MANIFESTS_MAX: usize = 32;
/// A complete manifest is also written if it frees more than this, and more than a quarter of its own size.
const OUTDATED_BYTES_MAX: u64 = 4 << 20;
/// Free disk space that a write needs for the engine's own files and for a manifest.
const SPARE_BYTES: u64 = 512 << 10;

/// Describes the store after a checkpoint or a rewrite. This is the first row of its file. A [`ManifestRow`] follows
/// for each row of the other buckets.
#[derive(Message)]
struct Manifest {
    /// If this is false, `pieces` and the rows are only the changes since the previous manifest.
    #[prost(bool, tag = "1")]
    is_complete: bool,
    /// The numbers of all pieces, in the order of their keys.
    #[prost(uint64, repeated, tag = "2")]
    numbers: Vec<u64>,
    #[prost(message, repeated, tag = "3")]
    pieces: Vec<ManifestPiece>,
}

/// An encoded [`Piece`].
#[derive(Message)]
struct ManifestPiece {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(bytes = "vec", tag = "2")]
    first_key: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    last_key: Vec<u8>,
    #[prost(uint64, tag = "4")]
    bytes: u64,
    #[prost(bytes = "vec", tag = "5")]
    dead_rows: Vec<u8>,
    #[prost(uint64, tag = "6")]
    dead_bytes: u64,
}

#[derive(Message)]
struct ManifestRow {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    /// `None` deletes the row.
    #[prost(bytes = "bytes", optional, tag = "2")]
    value: Option<Bytes>,
}

impl ManifestPiece {
    fn new(piece: &Arc<Piece>) -> Self {
        let mut dead_rows = Vec::new();
        piece.dead_rows.serialize_into(&mut dead_rows).expect("writing to memory cannot fail");
        Self {
            number: piece.file.number,
            first_key: piece.first_key.to_vec(),
            last_key: piece.last_key.to_vec(),
            bytes: piece.bytes,
            dead_rows,
            dead_bytes: piece.dead_bytes,
        }
    }

    fn into_piece(self, rows: Box<dyn RowFile>) -> Option<Arc<Piece>> {
        let Self { number, first_key, last_key, bytes, dead_rows, dead_bytes } = self;
        let dead_rows = RoaringTreemap::deserialize_from(&dead_rows[..]).ok()?;
        let file = PieceFile::new(number, rows);
        Some(Arc::new(Piece {
            file,
            first_key: first_key.into(),
            last_key: last_key.into(),
            bytes,
            dead_rows,
            dead_bytes,
        }))
    }
}

/// The manifests on disk, and which files are still needed. Only the thread that writes uses this.
#[derive(Default)]
pub(super) struct Manifests {
    /// The highest number of a piece or manifest so far.
    last_number: u64,
    /// The last complete manifest, and the later ones.
    needed: Vec<WrittenManifest>,
    /// Set if writing the last manifest failed. It may be on disk anyway, so no file is deleted until a later one
    /// succeeds.
    is_uncertain: bool,
    /// The files of replaced pieces that readers may still use. These references are always the last ones.
    pub replaced: Vec<Arc<PieceFile>>,
    /// Whether there may be files that nobody needs.
    has_unused_files: bool,
}

struct WrittenManifest {
    number: u64,
    bytes: u64,
}

impl Manifests {
    pub(super) fn load(files: &dyn Files) -> Result<(Self, Stored), Error> {
        let damaged = |what: String| Error::Refused(format!("{what} of the store is missing or damaged. {REMEDY}"));
        let mut manifest_files = files.list(Space::Manifests);
        let mut piece_files = files.list(Space::Pieces);
        let last_number = manifest_files.keys().chain(piece_files.keys()).max().copied().unwrap_or(0);
        let mut manifests = Self { last_number, has_unused_files: true, ..Self::default() };

        let mut newest_first = Vec::new();
        let mut is_complete = manifest_files.is_empty();
        while !is_complete {
            let (number, file) = manifest_files.pop_last().ok_or_else(|| damaged("a manifest".into()))?;
            let mut manifest = None;
            file.scan(&[], &mut |_, row| {
                manifest = Manifest::decode(row).ok();
                false
            })?;
            let manifest = manifest.ok_or_else(|| damaged(format!("manifest {number}")))?;
            is_complete = manifest.is_complete;
            newest_first.push((number, file, manifest));
        }

        let mut stored = Stored::default();
        let mut pieces = BTreeMap::new();
        let mut listed = Vec::new();
        for (number, file, manifest) in newest_first.into_iter().rev() {
            let mut bytes = manifest.encoded_len() as u64;
            let add_row = |_: &[u8], row: Bytes| {
                bytes += row.len() as u64;
                let row = ManifestRow::decode(row).map_err(|_| damaged(format!("manifest {number}")))?;
                stored.set_other(&row.key.into(), row.value.as_ref());
                Ok::<_, Error>(true)
            };
            scan_with_errors(|visit| file.scan(&1_u64.to_be_bytes(), visit), add_row)?;
            manifests.needed.push(WrittenManifest { number, bytes });
            listed = manifest.numbers;
            pieces.extend(manifest.pieces.into_iter().map(|piece| (piece.number, piece)));
        }
        for number in listed {
            let piece = pieces.remove(&number).zip(piece_files.remove(&number));
            let piece = piece.and_then(|(piece, file)| piece.into_piece(file));
            let piece = piece.ok_or_else(|| damaged(format!("piece {number}")))?;
            stored.bytes = stored.bytes.saturating_add(piece.bytes);
            stored.pieces.push(piece);
        }
        stored.check_pieces().map_err(|error| Error::Refused(format!("{error}. {REMEDY}")))?;
        Ok((manifests, stored))
    }

    /// Writes a file with the number `last_number + 1`.
    fn write(&mut self, files: &dyn Files, space: Space, rows: Rows<'_>) -> Result<Box<dyn RowFile>, Error> {
        self.last_number += 1;
        files.write(space, self.last_number, rows).inspect_err(|_| self.has_unused_files = true)
    }

    /// Writes sorted rows as pieces of about `piece_bytes`. They become part of the store with the next manifest.
    ///
    /// The rows are not collected first: for a large deletion, such a list would need more memory than the rows.
    pub(super) fn write_pieces(
        &mut self,
        files: &dyn Files,
        rows: Rows<'_>,
        piece_bytes: u64,
    ) -> Result<Vec<Arc<Piece>>, Error> {
        let mut rows = rows.peekable();
        let mut pieces = Vec::new();
        while let Some((first_key, _)) = rows.peek() {
            let first_key = first_key.clone();
            let mut last_key = first_key.clone();
            let mut bytes = 0;
            let mut rows_of_piece = std::iter::from_fn(|| {
                let row =
                    rows.next_if(|(key, _)| bytes < piece_bytes && shared_prefix(key) == shared_prefix(&first_key))?;
                bytes += row_bytes(&row);
                last_key = row.0.clone();
                Some(row)
            });
            let file = self.write(files, Space::Pieces, &mut rows_of_piece)?;
            let file = PieceFile::new(self.last_number, file);
            let dead_rows = RoaringTreemap::new();
            pieces.push(Arc::new(Piece { file, first_key, last_key, bytes, dead_rows, dead_bytes: 0 }));
        }
        Ok(pieces)
    }

    /// Writes the manifest that leads from `old` to `new`. `changes` are the differences in the other buckets.
    ///
    /// Panics if `new` is invalid. The files are then still intact, and the next start can use them.
    fn write_manifest(
        &mut self,
        files: &dyn Files,
        old: &Stored,
        new: &Stored,
        changes: &OrdMap<Key, Option<Bytes>>,
    ) -> Result<(), Error> {
        if let Err(error) = new.check_pieces() {
            panic!("refusing to write a manifest: {error}");
        }
        let needed_bytes: u64 = self.needed.iter().map(|manifest| manifest.bytes).sum();
        let outdated_bytes = needed_bytes.saturating_sub(new.other_bytes);
        let is_worthwhile =
            self.needed.len() > PARTIAL_MANIFESTS_MAX || outdated_bytes > OUTDATED_BYTES_MAX.max(new.other_bytes / 4);
        // The margin keeps a large manifest from using up the reserve of the disk.
        let has_room = || check_room(files, new.other_bytes + (16 * new.other_bytes).min(256 << 20)).is_ok();
        // A partial manifest needs a previous one that is known to be on disk.
        let must_be_complete = self.is_uncertain || self.needed.is_empty();
        let is_complete = must_be_complete || is_worthwhile && has_room();
        if is_complete {
            let other_bytes: u64 = new.others.iter().map(|(key, value)| other_row_bytes(key, value)).sum();
            assert_eq!(other_bytes, new.other_bytes, "refusing to write a manifest: the sum of its rows is wrong");
        }
        let is_unchanged = |piece: &Arc<Piece>| {
            let Some(old) = old.pieces.get(old.position(&piece.last_key)) else { return false };
            sim::plant_bug!(ManifestLacksDeadRows, return Arc::ptr_eq(&old.file, &piece.file));
            Arc::ptr_eq(old, piece)
        };
        let pieces = new.pieces.iter().filter(|piece| is_complete || !is_unchanged(piece));
        let numbers = new.pieces.iter().map(|piece| piece.file.number).collect();
        let manifest = Manifest { is_complete, numbers, pieces: pieces.map(ManifestPiece::new).collect() };
        let all = is_complete.then(|| new.others.iter().map(|(key, value)| (key, Some(value.clone()))));
        let changed = (!is_complete).then(|| changes.iter().map(|(key, value)| (key, value.clone())));
        let others = all.into_iter().flatten().chain(changed.into_iter().flatten());
        let others = others.map(|(key, value)| ManifestRow { key: key.to_vec(), value }.encode_to_vec());
        let mut bytes = 0;
        let rows = [manifest.encode_to_vec()].into_iter().chain(others).inspect(|row| bytes += row.len() as u64);
        let mut rows = (0_u64..).zip(rows).map(|(n, row)| (n.to_be_bytes().into(), row.into()));
        self.is_uncertain = true;
        self.write(files, Space::Manifests, &mut rows)?;
        self.is_uncertain = false;
        if is_complete {
            self.has_unused_files |= !std::mem::take(&mut self.needed).is_empty();
        }
        self.needed.push(WrittenManifest { number: self.last_number, bytes });
        Ok(())
    }
}

/// Returns the free disk space that is required to write this many bytes of rows.
fn required_room(bytes: u64) -> u64 {
    bytes + bytes / 8 + SPARE_BYTES
}

/// Fails if the disk has no room for this many bytes of rows.
pub(super) fn check_room(files: &dyn Files, bytes: u64) -> Result<(), Error> {
    let needed = required_room(bytes);
    let free = files.free_bytes();
    if needed <= free {
        Ok(())
    } else {
        Err(Error::Refused(format!("No space left on the disk: {needed} bytes are needed, {free} are free")))
    }
}

impl<F: Files> PieceStorage<F> {
    /// Returns the free disk space that the changes in memory require.
    pub fn checkpoint_bytes(&self) -> u64 {
        let state = self.state.load();
        required_room(state.new.disk_bytes() + state.writing.disk_bytes())
    }

    /// Returns how many bytes of further changes fit into `free_bytes` of disk space.
    pub fn room_for_changes(&self, free_bytes: u64) -> u64 {
        // `required_room` adds an eighth.
        free_bytes.saturating_sub(self.checkpoint_bytes()) / 9 * 8
    }

    /// Fixes the content of a checkpoint: all changes that were committed before this call. Returns their applied
    /// index. The log must have this entry before [`Self::finish_checkpoint`] is called.
    pub fn begin_checkpoint(&self) -> Result<u64, Error> {
        let _only_writer = self.manifests()?;
        assert_eq!(self.state.load().writing.memory_bytes, 0, "the previous checkpoint must be finished");
        // Without room, the changes stay in `new`. There, a compaction can still delete rows, so that the rest fits.
        if let Err(e) = check_room(&*self.files, self.state.load().new.disk_bytes()) {
            self.state.rcu(|state| State { lacks_room: true, ..State::clone(state) });
            return Err(e);
        }
        let fixed = self.state.rcu(|state| State {
            new: Changes::default(),
            writing: Arc::new(state.new.clone()),
            stored: state.stored.clone(),
            lacks_room: false,
            applied_index: state.applied_index,
        });
        Ok(fixed.applied_index)
    }

    /// Writes the changes that [`Self::begin_checkpoint`] has fixed. After an error, they stay in memory.
    ///
    /// Returns [`Error::Refused`] if the disk has filled up meanwhile. The next checkpoint then includes these changes.
    pub fn finish_checkpoint(&self) -> Result<(), Error> {
        let mut manifests = self.manifests()?;
        let result = self.write_checkpoint(&mut manifests);
        if let Err(Error::Refused(_)) = result {
            sim::count_branch("the disk fills up during a checkpoint");
            // A concurrent commit makes `rcu` repeat the merge. This ends, because the applier stops when the memory is
            // full.
            self.state.rcu(|state| State {
                new: state.writing.followed_by(&state.new),
                writing: Arc::default(),
                lacks_room: true,
                ..State::clone(state)
            });
            self.clean_up_failed_write(&mut manifests);
        }
        result
    }

    fn write_checkpoint(&self, manifests: &mut Manifests) -> Result<(), Error> {
        let changes = self.state.load().writing.clone();
        let old = self.stored();
        if changes.memory_bytes == 0 {
            return Ok(());
        }
        let mut new = Stored::clone(&old);
        for (key, bytes) in &changes.deleted {
            let position = new.position(key);
            let Some((piece, number)) = new.pieces.get_mut(position).zip(row_number(key)) else { continue };
            if piece.first_key <= *key && !piece.dead_rows.contains(number) {
                let piece = Arc::make_mut(piece);
                piece.dead_rows.insert(number);
                piece.dead_bytes += u64::from(*bytes).max(1);
            }
        }
        let total_bytes: u64 = changes.rows.iter_from(&[]).map(|row| row_bytes(&row)).sum();
        let piece_bytes = self.equal_piece_bytes(total_bytes, &old);
        if piece_bytes >= 2 * self.options.piece_bytes_for(&old) {
            sim::count_branch("a checkpoint writes a large piece");
        }
        new.pieces.extend(manifests.write_pieces(&*self.files, &mut changes.rows.iter_from(&[]), piece_bytes)?);
        new.bytes += total_bytes;
        changes.others.iter().for_each(|(key, value)| new.set_other(key, value.as_ref()));
        manifests.write_manifest(&*self.files, &old, &new, &changes.others)?;
        // Packed rows are tombstones. Hardly anybody reads them, and they would evict all other rows.
        self.files.cache(changes.rows.single_rows().map(|(key, value)| (key.clone(), value.clone())).collect());
        let stored = Arc::new(new);
        self.state.rcu(|state| State { writing: Arc::default(), stored: stored.clone(), ..State::clone(state) });
        Ok(())
    }

    /// Returns the size of the equal pieces into which rows of `total_bytes` are divided.
    pub(super) fn equal_piece_bytes(&self, total_bytes: u64, stored: &Stored) -> u64 {
        let piece_count = total_bytes / self.options.split_bytes_for(stored, self.files.free_bytes());
        total_bytes.div_ceil(piece_count.max(1))
    }

    /// Makes `pieces` the pieces of the store.
    pub(super) fn replace_pieces(&self, manifests: &mut Manifests, pieces: Vec<Arc<Piece>>) -> Result<(), Error> {
        let old = self.stored();
        let bytes = pieces.iter().map(|piece| piece.bytes).sum();
        let new = Arc::new(Stored { pieces, others: old.others.clone(), bytes, ..*old });
        manifests.write_manifest(&*self.files, &old, &new, &OrdMap::new())?;
        self.state.rcu(|state| State { stored: new.clone(), ..State::clone(state) });
        Ok(())
    }

    /// Drops old manifests, replaced pieces without readers, and the remains of failed writes and of crashes. Returns
    /// their files, which the caller must delete.
    pub(super) fn drop_unused_files(&self, manifests: &mut Manifests) -> Result<Vec<PathBuf>, Error> {
        if manifests.is_uncertain {
            self.replace_pieces(manifests, self.stored().pieces.clone())?;
        }
        // IMPORTANT: close these files before the engine drops them. Afterwards, closing the last handle deletes a
        // file.
        let replaced_before = manifests.replaced.len();
        manifests.replaced.retain(|file| Arc::strong_count(file) > 1);
        manifests.has_unused_files |= manifests.replaced.len() < replaced_before;
        if !manifests.has_unused_files {
            return Ok(Vec::new());
        }
        let stored = self.stored();
        let piece_files = stored.pieces.iter().map(|piece| &piece.file).chain(&manifests.replaced);
        let needed_pieces = piece_files.map(|file| file.number).collect();
        let needed_manifests = manifests.needed.iter().map(|manifest| manifest.number).collect();
        let mut unused = self.files.retain(Space::Pieces, &needed_pieces)?;
        unused.extend(self.files.retain(Space::Manifests, &needed_manifests)?);
        // Their deletion can fail, so the next call looks again.
        manifests.has_unused_files = !unused.is_empty();
        Ok(unused)
    }
}
