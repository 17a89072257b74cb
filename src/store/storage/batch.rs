//! The writes of one commit.

use bytes::Bytes;

use super::{
    Bucket,
    new_rows::{Block, Packer},
};

/// A list of writes that are committed together. After a crash, either all or none of them exist.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    /// Bucket, key and value of each write, except packed rows. A value of `None` deletes the row. If there are several
    /// writes to a row, only the last one takes effect. Keys of `Bucket::Key` must be higher than those of earlier
    /// checkpoints.
    pub writes: Vec<(Bucket, Bytes, Option<Bytes>)>,
    /// The keys and sizes of rows of `Bucket::Key` that are deleted. They must not be written again.
    pub deleted_rows: Vec<(Bytes, u32)>,
    /// The index of the last log entry whose writes are in this batch, or 0.
    pub applied_index: u64,
    /// See [`Self::pack_rows`].
    pub packed: Option<PackedRows>,
}

#[derive(Clone, Debug)]
pub struct PackedRows {
    /// The number of [`WriteBatch::writes`] that came before these rows.
    position: usize,
    rows: Packer,
}

impl WriteBatch {
    pub fn put(&mut self, bucket: Bucket, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        match &mut self.packed {
            Some(packed) if bucket == Bucket::Key => packed.rows.push(&key.into(), &value.into()),
            _ => self.writes.push((bucket, key.into(), Some(value.into()))),
        }
    }

    pub fn delete(&mut self, bucket: Bucket, key: impl Into<Bytes>) {
        assert!(bucket != Bucket::Key, "rows of this bucket belong into `deleted_rows`");
        self.writes.push((bucket, key.into(), None));
    }

    /// Packs all further rows of `Bucket::Key`, which saves much memory if they are small. They must be new, and in
    /// ascending order.
    pub(crate) fn pack_rows(&mut self) {
        self.packed.get_or_insert(PackedRows { position: self.writes.len(), rows: Packer::default() });
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.deleted_rows.is_empty() && self.packed.is_none()
    }

    /// Calls `visit` for [`Self::writes`] and the packed rows. The writes of each bucket keep their order.
    pub fn for_each_write(&self, mut visit: impl FnMut(Bucket, &[u8], Option<&[u8]>)) {
        let position = self.packed.as_ref().map_or(0, |packed| packed.position);
        let (earlier, later) = self.writes.split_at(position);
        earlier.iter().for_each(|(bucket, key, value)| visit(*bucket, key, value.as_deref()));
        for block in self.blocks() {
            block.rows().for_each(|(key, value)| visit(Bucket::Key, key, Some(value)));
        }
        later.iter().for_each(|(bucket, key, value)| visit(*bucket, key, value.as_deref()));
    }

    pub(super) fn blocks(&self) -> impl Iterator<Item = Block> {
        self.packed.iter().flat_map(|packed| packed.rows.blocks())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packing_keeps_the_rows_and_their_order() {
        let [plain, packed] = [usize::MAX, 10].map(|first_packed| {
            let mut batch = WriteBatch::default();
            for n in 0..500 {
                if n == first_packed {
                    batch.pack_rows();
                }
                batch.put(Bucket::Key, format!("{n:03}"), vec![7; n]);
            }
            batch.delete(Bucket::Lease, "lease");
            let mut writes = Vec::new();
            batch.for_each_write(|bucket, key, value| writes.push((bucket, key.to_vec(), value.map(<[u8]>::to_vec))));
            writes
        });
        assert_eq!(plain.len(), 501);
        assert!(plain == packed);
    }
}
