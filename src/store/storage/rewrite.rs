//! Frees disk space: copies the live rows of a few neighbouring pieces into a new piece. This also joins small pieces.
//!
//! A rewrite has two halves. [`RewritePlan::read`] reads the old pieces on any thread, while checkpoints go on.
//! [`PieceStorage::write_rewrite`] writes the new piece, on the thread that also writes the checkpoints.

use std::{
    fs, io,
    ops::Range,
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use actd_kit::{disk::delete_slowly, sim};
use bytes::Bytes;

use super::{
    Error, Files, PieceStorage, REMEDY, access_error,
    checkpoint::{Manifests, check_room},
    fjall::Key,
    state::{Piece, PieceFile, Stored, row_bytes, shared_prefix},
};

/// One rewrite reads at most as much as this many full pieces have.
const INPUT_PIECES_MAX: u64 = 8;
/// Small pieces are joined if there are this many in a row, or if the result is not small.
const SMALL_PIECES_MAX: usize = 8;
/// Rewriting a piece that a reader uses needs space until the reader ends. So this much must be free.
const FREE_BYTES_BESIDE_READERS: u64 = 512 << 20;

/// Pieces are rewritten if at least this many eighths of their bytes are dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Threshold {
    Any = 0,
    Normal = 1,
    MostlyDead = 7,
}

impl Threshold {
    fn is_reached(self, dead_bytes: u64, bytes: u64) -> bool {
        dead_bytes > 0 && dead_bytes * 8 >= bytes * self as u64
    }
}

/// Returns the neighbouring pieces whose rewrite is most useful. Their live rows fit into one piece.
fn select(
    pieces: &[Arc<Piece>],
    piece_bytes: u64,
    threshold: Threshold,
    is_allowed: impl Fn(&PieceFile) -> bool,
) -> Option<Range<usize>> {
    let is_small = |bytes| bytes < piece_bytes / 2;
    let is_candidate = |piece: &Piece| {
        is_allowed(&piece.file) && (is_small(piece.bytes) || threshold.is_reached(piece.dead_bytes, piece.bytes))
    };
    let mut useful = Vec::new();
    let mut start = 0;
    while start < pieces.len() {
        let group = Group::longest_from(start, pieces, piece_bytes, is_candidate);
        start = group.positions.end.max(start + 1);
        let count = group.positions.len();
        let is_worth_joining = count >= SMALL_PIECES_MAX || count > 1 && !is_small(group.live_bytes);
        if is_worth_joining || threshold.is_reached(group.dead_bytes(), group.bytes) {
            useful.push(group);
        }
    }
    let dead_percent = |group: &Group| group.dead_bytes() * 100 / group.bytes.max(1);
    useful.into_iter().max_by_key(dead_percent).map(|group| group.positions)
}

/// Neighbouring pieces that one rewrite can turn into one piece.
struct Group {
    positions: Range<usize>,
    bytes: u64,
    live_bytes: u64,
}

impl Group {
    fn longest_from(
        start: usize,
        pieces: &[Arc<Piece>],
        piece_bytes: u64,
        is_candidate: impl Fn(&Piece) -> bool,
    ) -> Self {
        let mut group = Self { positions: start..start, bytes: 0, live_bytes: 0 };
        let has_same_prefix =
            |piece: &Piece| shared_prefix(&piece.first_key) == shared_prefix(&pieces[start].first_key);
        for piece in pieces[start..].iter().take_while(|piece| is_candidate(piece) && has_same_prefix(piece)) {
            let has_room =
                group.live_bytes + piece.live_bytes() <= piece_bytes && group.bytes < INPUT_PIECES_MAX * piece_bytes;
            if !has_room && !group.positions.is_empty() {
                break;
            }
            group.positions.end += 1;
            group.bytes += piece.bytes;
            group.live_bytes += piece.live_bytes();
        }
        group
    }

    fn dead_bytes(&self) -> u64 {
        self.bytes - self.live_bytes
    }
}

/// The files to delete, and the pieces to rewrite next.
pub struct RewritePlan {
    unused_files: Vec<PathBuf>,
    pieces: Vec<Arc<Piece>>,
    /// Keeps the directory of a replaced store, see [`PieceStorage::has_readers`].
    _files: Arc<dyn Files>,
}

/// The live rows of neighbouring pieces.
pub struct Rewrite {
    old_files: Vec<Arc<PieceFile>>,
    rows: Vec<(Key, Bytes)>,
}

impl RewritePlan {
    /// Deletes the unused files, and reads the pieces. Returns `None` if there are no pieces to rewrite. `after_row`
    /// may pause.
    pub fn read(self, mut after_row: impl FnMut()) -> Result<Option<Rewrite>, Error> {
        delete_files(&self.unused_files)?;
        let mut rows = Vec::new();
        for piece in &self.pieces {
            let read = read_live_rows(piece, &mut rows, &mut after_row);
            read.inspect_err(|_| piece.file.is_unreadable.store(true, Relaxed))?;
        }
        let old_files = self.pieces.iter().map(|piece| piece.file.clone()).collect();
        Ok((!self.pieces.is_empty()).then_some(Rewrite { old_files, rows }))
    }
}

fn delete_files(paths: &[PathBuf]) -> Result<(), Error> {
    paths.iter().try_for_each(|path| match delete_slowly(path, || fs::remove_file(path)) {
        // The engine may delete the file at the same time.
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(access_error(path, e)),
        _ => Ok(()),
    })
}

fn read_live_rows(piece: &Piece, rows: &mut Vec<(Key, Bytes)>, after_row: &mut impl FnMut()) -> Result<(), Error> {
    let mut bytes = 0;
    piece.file.rows.scan(&[], &mut |key, value| {
        bytes += (key.len() + value.len()) as u64;
        if !piece.is_dead(key) {
            rows.push((Key::from(key), value));
        }
        after_row();
        true
    })?;
    if bytes != piece.bytes {
        let number = piece.file.number;
        let expected = piece.bytes;
        return Err(Error::Damaged(format!(
            "piece {number} of the store has {bytes} bytes instead of {expected}. {REMEDY}"
        )));
    }
    Ok(())
}

impl<F: Files> PieceStorage<F> {
    /// Drops the files that nobody needs, and selects the pieces for the next rewrite. Returns `None` if there is
    /// nothing to do.
    pub fn plan_rewrite(&self, threshold: Threshold) -> Result<Option<RewritePlan>, Error> {
        let mut manifests = self.manifests()?;
        let unused_files = self.drop_unused_files(&mut manifests)?;
        let stored = self.stored();
        let pieces = self.select(&manifests, &stored, threshold).map_or_else(Vec::new, |at| stored.pieces[at].to_vec());
        let has_work = !unused_files.is_empty() || !pieces.is_empty();
        Ok(has_work.then(|| RewritePlan { unused_files, pieces, _files: self.files.clone() }))
    }

    /// Replaces the old pieces of `rewrite` by a new one. The next plan deletes them. Does nothing if they belong to
    /// another store, which a snapshot has replaced meanwhile.
    pub fn write_rewrite(&self, rewrite: Rewrite) -> Result<(), Error> {
        let mut manifests = self.manifests()?;
        self.replace_by_rows(&mut manifests, rewrite).inspect_err(|_| self.clean_up_failed_write(&mut manifests))
    }

    /// Tries to delete the files of a failed write. On a full disk, the log may need their space before the next try.
    pub(super) fn clean_up_failed_write(&self, manifests: &mut Manifests) {
        let _ = self.drop_unused_files(manifests).and_then(|unused| delete_files(&unused));
    }

    fn replace_by_rows(&self, manifests: &mut Manifests, rewrite: Rewrite) -> Result<(), Error> {
        let Rewrite { old_files, mut rows } = rewrite;
        let stored = self.stored();
        let Some(start) = stored.pieces.iter().position(|piece| Arc::ptr_eq(&piece.file, &old_files[0])) else {
            return Ok(());
        };
        let (before, rest) = stored.pieces.split_at(start);
        let (old, after) = rest.split_at(old_files.len());
        let is_unchanged = old.iter().zip(&old_files).all(|(piece, file)| Arc::ptr_eq(&piece.file, file));
        assert!(is_unchanged, "only one rewrite may run at a time");
        // Checkpoints may have recorded more dead rows since the pieces were read.
        let count_before = rows.len();
        rows.retain(|(key, _)| !stored.pieces[stored.position(key)].is_dead(key));
        if rows.len() < count_before {
            sim::count_branch("rows die between the halves of a rewrite");
        }
        let total_bytes = rows.iter().map(row_bytes).sum();
        check_room(&*self.files, total_bytes)?;
        let piece_bytes = self.equal_piece_bytes(total_bytes, &stored);
        let new = manifests.write_pieces(&*self.files, &mut rows.into_iter(), piece_bytes)?;
        let pieces = [before, &new, after];
        sim::plant_bug!(RewrittenPieceComesLast, let pieces = [before, after, &new]);
        self.replace_pieces(manifests, pieces.concat())?;
        manifests.replaced.extend(old_files);
        Ok(())
    }

    /// Does all steps of one rewrite on this thread. Returns false if there was nothing to do.
    pub fn free_space(&self, threshold: Threshold) -> Result<bool, Error> {
        let Some(plan) = self.plan_rewrite(threshold)? else { return Ok(false) };
        if let Some(rewrite) = plan.read(|| ())? {
            self.write_rewrite(rewrite)?;
        }
        Ok(true)
    }

    fn select(&self, manifests: &Manifests, stored: &Stored, threshold: Threshold) -> Option<Range<usize>> {
        // The readers of replaced pieces probably use all older pieces, too. Skip these if disk space is short.
        let newest_with_readers = manifests.replaced.iter().map(|file| file.number).max();
        let skipped_up_to = newest_with_readers.filter(|_| self.files.free_bytes() < FREE_BYTES_BESIDE_READERS);
        let is_skipped = |file: &PieceFile| skipped_up_to.is_some_and(|last| file.number <= last);
        let is_allowed = |file: &PieceFile| !is_skipped(file) && !file.is_unreadable.load(Relaxed);
        let select = || select(&stored.pieces, self.options.piece_bytes_for(stored), threshold, is_allowed);
        // Unreadable pieces are tried again when all other work is done.
        select().or_else(|| {
            stored.pieces.iter().for_each(|piece| piece.file.is_unreadable.store(false, Relaxed));
            select()
        })
    }
}
