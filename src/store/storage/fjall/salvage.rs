//! Reads what is left of damaged pieces.

use super::{FjallStorage, tables::row_key};
use crate::storage::{Error, RowWriter, Space};

/// Rows that cannot be read. Each bound is the key of the nearest intact row, or else the first or last key of the
/// piece.
pub struct Gap {
    pub from: Vec<u8>,
    pub to: Vec<u8>,
}

impl FjallStorage {
    /// Passes the intact rows of `Bucket::Key` on disk to `write`, in ascending order. Fails if the disk reports an
    /// error, because another try may then succeed.
    pub fn read_intact_rows(&self, write: RowWriter<'_>) -> Result<Vec<Gap>, Error> {
        let tables = self.files.tables(Space::Pieces);
        let mut gaps = Vec::new();
        for piece in &self.stored().pieces {
            let mut previous_key = piece.first_key.clone();
            let mut gap_start = None;
            for row in tables[&piece.file.number].rows(&[]) {
                match row {
                    Ok(row) => {
                        let key = row_key(&row.key.user_key);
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
