//! Reads what is left of damaged pieces.
//!
//! This uses the iterators of single tables, which go on with the next block after an error. That of a keyspace reads ahead,
//! so it would also lose intact rows before the damage.

use ::fjall::AbstractTree;

use super::{FjallStorage, NUMBER_BYTES};
use crate::storage::{Error, RowWriter, Space};

/// Rows that cannot be read. Each bound is the key of the nearest intact row, or else the first or last key of the piece.
pub struct Gap {
    pub from: Vec<u8>,
    pub to: Vec<u8>,
}

impl FjallStorage {
    /// Passes the intact rows of `Bucket::Key` on disk to `write`, in ascending order. Fails if the disk reports an error,
    /// because another try may then succeed.
    pub fn read_intact_rows(&self, write: RowWriter<'_>) -> Result<Vec<Gap>, Error> {
        let version = self.files.keyspace(Space::Pieces).tree.current_version();
        let mut tables: Vec<_> = version.iter_tables().collect();
        tables.sort_by_key(|table| table.metadata.key_range.min().clone());
        let mut gaps = Vec::new();
        for piece in &self.stored().pieces {
            let prefix = piece.number.to_be_bytes();
            let own_tables = tables.iter().filter(|table| table.metadata.key_range.min().starts_with(&prefix));
            let mut previous_key = piece.first_key.clone();
            let mut gap_start = None;
            for row in own_tables.flat_map(|table| table.iter()) {
                match row.map_err(|e| self.files.read_error(Space::Pieces, *piece.number, &e.into())) {
                    Ok(row) => {
                        let key = &row.key.user_key[NUMBER_BYTES..];
                        gaps.extend(gap_start.take().map(|from| Gap { from, to: key.to_vec() }));
                        if !piece.is_dead(key) {
                            write(key, &row.value)?;
                        }
                        previous_key = key.into();
                    }
                    Err(Error::Damaged(_)) => gap_start = Some(previous_key.to_vec()),
                    Err(e) => return Err(e),
                }
            }
            gaps.extend(gap_start.map(|from| Gap { from, to: piece.last_key.to_vec() }));
        }
        Ok(gaps)
    }
}
