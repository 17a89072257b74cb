//! Frees disk space: copies the live rows of a few neighbouring pieces into a new piece. This also joins small pieces.

use std::{ops::Range, sync::Arc};

use super::{
    Error, Files, PieceStorage, Space,
    checkpoint::{Writer, check_room},
    fjall::Key,
    state::{Piece, Stored, row_bytes, shared_prefix},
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
    is_allowed: impl Fn(u64) -> bool,
) -> Option<Range<usize>> {
    let is_small = |bytes| bytes < piece_bytes / 2;
    let (mut best, mut start) = (None, 0);
    while start < pieces.len() {
        let (mut end, mut bytes, mut live) = (start, 0, 0);
        while let Some(piece) = pieces.get(end)
            && is_allowed(*piece.number)
            && (is_small(piece.bytes) || threshold.is_reached(piece.dead_bytes, piece.bytes))
            && (end == start || live + piece.live_bytes() <= piece_bytes && bytes < INPUT_PIECES_MAX * piece_bytes)
            && shared_prefix(&piece.first_key) == shared_prefix(&pieces[start].first_key)
        {
            (end, bytes, live) = (end + 1, bytes + piece.bytes, live + piece.live_bytes());
        }
        let is_join = end - start >= SMALL_PIECES_MAX || end - start > 1 && !is_small(live);
        if is_join || threshold.is_reached(bytes - live, bytes) {
            best = best.max(Some(((bytes - live) * 100 / bytes.max(1), start, end)));
        }
        start = end.max(start + 1);
    }
    best.map(|(_, start, end)| start..end)
}

impl<F: Files> PieceStorage<F> {
    /// Deletes unused files, and does one rewrite. Returns false if there was nothing to rewrite. Only one thread may call
    /// this function. Checkpoints go on while it reads, so `after_row` may pause.
    pub fn free_space(&self, threshold: Threshold, mut after_row: impl FnMut()) -> Result<bool, Error> {
        let (old, selected) = {
            let mut writer = self.lock_writer()?;
            self.delete_unused_files(&mut writer)?;
            let stored = self.stored();
            let Some(selected) = self.select(&mut writer, &stored, threshold) else { return Ok(false) };
            (stored.pieces[selected.clone()].to_vec(), selected)
        };
        let mut rows = Vec::new();
        for piece in &old {
            let read = self.files.scan(Space::Pieces, *piece.number, &[], &mut |key, value| {
                rows.extend((!piece.is_dead(key)).then(|| (Key::from(key), value)));
                after_row();
                true
            });
            if let Err(e) = read {
                self.lock_writer()?.unreadable.insert(*piece.number);
                return Err(e);
            }
        }
        let mut writer = self.lock_writer()?;
        // Meanwhile, checkpoints may have added pieces at the end, and recorded more dead rows.
        let stored = self.stored();
        rows.retain(|(key, _)| !stored.pieces[stored.position(key)].is_dead(key));
        check_room(&*self.files, rows.iter().map(row_bytes).sum())?;
        let written = writer.write_pieces(&*self.files, &rows, self.options.piece_bytes_for(&stored));
        let replaced = written.and_then(|new| {
            let pieces = [&stored.pieces[..selected.start], &new, &stored.pieces[selected.end..]].concat();
            self.replace_pieces(&mut writer, pieces)
        });
        if replaced.is_ok() {
            writer.replaced.extend(old.into_iter().map(|piece| piece.number.clone()));
        }
        drop(stored);
        replaced.and(self.delete_unused_files(&mut writer)).map(|()| true)
    }

    fn select(&self, writer: &mut Writer, stored: &Stored, threshold: Threshold) -> Option<Range<usize>> {
        // The readers of replaced pieces probably use all older pieces, too.
        let used_by_readers = writer.replaced.iter().map(|number| **number).max();
        let used_by_readers = used_by_readers.filter(|_| self.files.free_bytes() < FREE_BYTES_BESIDE_READERS);
        let select = |writer: &Writer| {
            let is_allowed = |number| Some(number) > used_by_readers && !writer.unreadable.contains(&number);
            select(&stored.pieces, self.options.piece_bytes_for(stored), threshold, is_allowed)
        };
        // Unreadable pieces are tried again when all other work is done.
        select(writer).or_else(|| {
            let had_unreadable = !std::mem::take(&mut writer.unreadable).is_empty();
            had_unreadable.then(|| select(writer))?
        })
    }
}
