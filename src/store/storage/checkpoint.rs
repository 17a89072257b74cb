//! Writes pieces and manifests, reads the manifests at the start, and deletes the files that nobody needs anymore.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use imbl::OrdMap;
use prost::Message;
use roaring::RoaringTreemap;

use super::{
    Error, Files, PieceStorage, REMEDY, Space,
    fjall::Key,
    pieces::Rows,
    state::{Changes, Piece, State, Stored, row_bytes, row_number, shared_prefix},
};

/// After this many partial manifests, a complete one replaces them.
const PARTIAL_MANIFESTS_MAX: usize = 32;
/// A complete manifest is also written if it frees more than this, and more than a quarter of its own size.
const OUTDATED_BYTES_MAX: u64 = 4 << 20;
/// Free disk space that a write needs for the engine's own files and for a manifest.
const SPARE_BYTES: u64 = 512 << 10;

/// Describes the store after a checkpoint or a rewrite. This is the first row of its file. A [`ManifestRow`] follows for
/// each row of the other buckets.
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
        let (first_key, last_key) = (piece.first_key.to_vec(), piece.last_key.to_vec());
        Self { number: *piece.number, first_key, last_key, bytes: piece.bytes, dead_rows, dead_bytes: piece.dead_bytes }
    }

    fn into_piece(self) -> Option<Arc<Piece>> {
        let Self { number, first_key, last_key, bytes, dead_rows, dead_bytes } = self;
        let dead_rows = RoaringTreemap::deserialize_from(&dead_rows[..]).ok()?;
        let (number, first_key, last_key) = (number.into(), first_key.into(), last_key.into());
        Some(Arc::new(Piece { number, first_key, last_key, bytes, dead_rows, dead_bytes }))
    }
}

/// The state of the one thread that may change the files of a store.
#[derive(Default)]
pub(super) struct Writer {
    /// The highest number of a piece or manifest so far.
    last_number: u64,
    /// The numbers and sizes of the last complete manifest and of the later ones.
    manifests: Vec<(u64, u64)>,
    /// Set if writing the last manifest failed. It may be on disk anyway, so no file is deleted until a later one succeeds.
    is_uncertain: bool,
    /// The numbers of replaced pieces that readers may still use.
    pub replaced: Vec<Arc<u64>>,
    /// Whether there may be files that nobody needs.
    has_unused_files: bool,
    /// Pieces that a rewrite could not read.
    pub unreadable: BTreeSet<u64>,
}

impl Writer {
    pub(super) fn load(files: &dyn Files) -> Result<(Self, Stored), Error> {
        let damaged = |what: String| Error::Refused(format!("{what} of the store is missing or damaged. {REMEDY}"));
        let (mut manifests, existing) = (files.numbers(Space::Manifests), files.numbers(Space::Pieces));
        let last_number = manifests.last().max(existing.last()).copied().unwrap_or(0);
        let mut writer = Self { last_number, has_unused_files: true, ..Self::default() };
        let mut needed: Vec<(u64, Manifest)> = Vec::new();
        while needed.last().map_or(!manifests.is_empty(), |(_, oldest)| !oldest.is_complete) {
            let (number, mut manifest) = (manifests.pop_last().ok_or_else(|| damaged("a manifest".into()))?, None);
            files.scan(Space::Manifests, number, &[], &mut |_, row| {
                manifest = Manifest::decode(row).ok();
                false
            })?;
            needed.push((number, manifest.ok_or_else(|| damaged(format!("manifest {number}")))?));
        }
        let (mut stored, mut pieces, mut listed) = (Stored::default(), BTreeMap::new(), Vec::new());
        for (number, manifest) in needed.into_iter().rev() {
            let (mut bytes, mut decoded) = (manifest.encoded_len(), Ok(()));
            files.scan(Space::Manifests, number, &1_u64.to_be_bytes(), &mut |_, row| {
                bytes += row.len();
                decoded = ManifestRow::decode(row).map(|row| stored.set_other(&row.key.into(), row.value.as_ref()));
                decoded.is_ok()
            })?;
            decoded.map_err(|_| damaged(format!("manifest {number}")))?;
            writer.manifests.push((number, bytes as u64));
            listed = manifest.numbers;
            pieces.extend(manifest.pieces.into_iter().map(|piece| (piece.number, piece)));
        }
        for number in listed {
            let piece = pieces.remove(&number).filter(|_| existing.contains(&number));
            let piece = piece.and_then(ManifestPiece::into_piece).ok_or_else(|| damaged(format!("piece {number}")))?;
            stored.bytes += piece.bytes;
            stored.pieces.push(piece);
        }
        Ok((writer, stored))
    }

    fn write(&mut self, files: &dyn Files, space: Space, rows: Rows<'_>) -> Result<u64, Error> {
        self.last_number += 1;
        files.write(space, self.last_number, rows).inspect_err(|_| self.has_unused_files = true)?;
        Ok(self.last_number)
    }

    /// Writes sorted rows as pieces of about `piece_bytes`. They become part of the store with the next manifest.
    pub(super) fn write_pieces(
        &mut self,
        files: &dyn Files,
        rows: &[(Key, Bytes)],
        piece_bytes: u64,
    ) -> Result<Vec<Arc<Piece>>, Error> {
        let mut pieces = Vec::new();
        for mut rest in rows.chunk_by(|a, b| shared_prefix(&a.0) == shared_prefix(&b.0)) {
            let total: u64 = rest.iter().map(row_bytes).sum();
            let target_bytes = total.div_ceil((total / piece_bytes).max(1));
            while !rest.is_empty() {
                let mut bytes = 0;
                let is_last = |row| {
                    bytes += row_bytes(row);
                    bytes >= target_bytes
                };
                let rows;
                (rows, rest) = rest.split_at(rest.iter().position(is_last).map_or(rest.len(), |last| last + 1));
                let number = Arc::new(self.write(files, Space::Pieces, &mut rows.iter().cloned())?);
                let (first_key, last_key) = (rows[0].0.clone(), rows[rows.len() - 1].0.clone());
                let (dead_rows, dead_bytes) = Default::default();
                pieces.push(Arc::new(Piece { number, first_key, last_key, bytes, dead_rows, dead_bytes }));
            }
        }
        Ok(pieces)
    }

    /// Writes the manifest that leads from `old` to `new`. `changes` are the differences in the other buckets.
    fn write_manifest(
        &mut self,
        files: &dyn Files,
        (old, new): (&Stored, &Stored),
        changes: &OrdMap<Key, Option<Bytes>>,
    ) -> Result<(), Error> {
        let outdated_bytes = self.manifests.iter().map(|(_, bytes)| bytes).sum::<u64>().saturating_sub(new.other_bytes);
        let is_worthwhile = self.manifests.len() > PARTIAL_MANIFESTS_MAX
            || outdated_bytes > OUTDATED_BYTES_MAX.max(new.other_bytes / 4);
        // The margin keeps a large manifest from using up the reserve of the disk.
        let has_room = || check_room(files, new.other_bytes + (16 * new.other_bytes).min(256 << 20)).is_ok();
        let is_complete = self.is_uncertain || self.manifests.is_empty() || is_worthwhile && has_room();
        let is_unchanged = |piece: &Arc<Piece>| {
            old.pieces.get(old.position(&piece.last_key)).is_some_and(|old| Arc::ptr_eq(old, piece))
        };
        let pieces = new.pieces.iter().filter(|piece| is_complete || !is_unchanged(piece));
        let numbers = new.pieces.iter().map(|piece| *piece.number).collect();
        let manifest = Manifest { is_complete, numbers, pieces: pieces.map(ManifestPiece::new).collect() };
        let all = is_complete.then(|| new.others.iter().map(|(key, value)| (key, Some(value.clone()))));
        let changed = (!is_complete).then(|| changes.iter().map(|(key, value)| (key, value.clone())));
        let others = all.into_iter().flatten().chain(changed.into_iter().flatten());
        let others = others.map(|(key, value)| ManifestRow { key: key.to_vec(), value }.encode_to_vec());
        let mut bytes = 0;
        let rows = [manifest.encode_to_vec()].into_iter().chain(others).inspect(|row| bytes += row.len() as u64);
        let mut rows = (0_u64..).zip(rows).map(|(n, row)| (n.to_be_bytes().into(), row.into()));
        self.is_uncertain = true;
        let number = self.write(files, Space::Manifests, &mut rows)?;
        self.is_uncertain = false;
        if is_complete {
            self.has_unused_files |= !std::mem::take(&mut self.manifests).is_empty();
        }
        self.manifests.push((number, bytes));
        Ok(())
    }
}

/// Returns the free disk space that is required to write this many bytes of rows.
fn required_room(bytes: u64) -> u64 {
    bytes + bytes / 8 + SPARE_BYTES
}

/// Fails if the disk has no room for this many bytes of rows.
pub(super) fn check_room(files: &dyn Files, bytes: u64) -> Result<(), Error> {
    let (needed, free) = (required_room(bytes), files.free_bytes());
    match needed <= free {
        true => Ok(()),
        false => Err(Error::Refused(format!("No space left on the disk: {needed} bytes are needed, {free} are free"))),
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

    /// Writes all changes that were committed before this call. After an error, they stay in memory for the next call.
    pub(super) fn write_checkpoint(&self) -> Result<(), Error> {
        let mut writer = self.lock_writer()?;
        self.write_changes(&mut writer)?;
        // Without room, the changes stay in `new`. There, a compaction can still delete rows, so that the rest fits.
        if let Err(e) = check_room(&*self.files, self.state.load().new.disk_bytes()) {
            self.state.rcu(|state| State { lacks_room: true, ..State::clone(state) });
            return Err(e);
        }
        self.state.rcu(|state| State {
            new: Changes::default(),
            writing: Arc::new(state.new.clone()),
            stored: state.stored.clone(),
            lacks_room: false,
        });
        self.write_changes(&mut writer)
    }

    /// Moves [`State::writing`] to the disk.
    fn write_changes(&self, writer: &mut Writer) -> Result<(), Error> {
        let (changes, old) = (self.state.load().writing.clone(), self.stored());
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
        let rows: Vec<_> = changes.rows.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
        new.pieces.extend(writer.write_pieces(&*self.files, &rows, self.options.piece_bytes_for(&old))?);
        new.bytes += rows.iter().map(row_bytes).sum::<u64>();
        changes.others.iter().for_each(|(key, value)| new.set_other(key, value.as_ref()));
        writer.write_manifest(&*self.files, (&old, &new), &changes.others)?;
        self.files.cache(rows);
        let stored = Arc::new(new);
        self.state.rcu(|state| State { writing: Arc::default(), stored: stored.clone(), ..State::clone(state) });
        Ok(())
    }

    /// Makes `pieces` the pieces of the store.
    pub(super) fn replace_pieces(&self, writer: &mut Writer, pieces: Vec<Arc<Piece>>) -> Result<(), Error> {
        let (old, bytes) = (self.stored(), pieces.iter().map(|piece| piece.bytes).sum());
        let new = Arc::new(Stored { pieces, others: old.others.clone(), bytes, ..*old });
        writer.write_manifest(&*self.files, (&old, &new), &OrdMap::new())?;
        self.state.rcu(|state| State { stored: new.clone(), ..State::clone(state) });
        Ok(())
    }

    /// Deletes old manifests, replaced pieces without readers, and the remains of failed writes and of crashes.
    pub(super) fn delete_unused_files(&self, writer: &mut Writer) -> Result<(), Error> {
        if writer.is_uncertain {
            self.replace_pieces(writer, self.stored().pieces.clone())?;
        }
        let replaced_before = writer.replaced.len();
        writer.replaced.retain(|number| Arc::strong_count(number) > 1);
        writer.has_unused_files |= writer.replaced.len() < replaced_before;
        if writer.has_unused_files {
            let stored = self.stored();
            let pieces = stored.pieces.iter().map(|piece| &piece.number).chain(&writer.replaced);
            self.files.retain(Space::Pieces, &pieces.map(|number| **number).collect())?;
            self.files.retain(Space::Manifests, &writer.manifests.iter().map(|(number, _)| *number).collect())?;
            writer.has_unused_files = false;
        }
        Ok(())
    }
}
