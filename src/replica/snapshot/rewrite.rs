//! Copies a database file with some rows changed, for example to restore a snapshot as a new cluster.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    Error,
    bbolt::{Layout, Reader, Source, Visitor, Writer},
};

/// Changes to the rows of one bucket.
#[derive(Clone, Debug, Default)]
pub struct BucketChanges {
    /// Whether to drop all old rows of the bucket.
    pub drops_old_rows: bool,
    /// The new value of each changed row. `None` deletes the row.
    pub rows: BTreeMap<Bytes, Option<Bytes>>,
}

/// The changes of each bucket, by its name.
pub type Changes = BTreeMap<&'static str, BucketChanges>;

/// Creates a copy of the database `file` with `changes`. A bucket that `file` lacks is created if there are changes to
/// it. Reads the old file twice: first to compute the size of the new file, then to pass the new file to `sink` in
/// chunks.
pub fn rewrite(
    file: &dyn Fn() -> Result<Box<dyn Source>, Error>,
    changes: &Changes,
    sink: &mut dyn FnMut(Bytes) -> Result<(), Error>,
) -> Result<Layout, Error> {
    let copy = |writer| {
        let mut copy = CopyVisitor { writer, changes: changes.clone(), bucket_changes: BucketChanges::default() };
        Reader::open(file()?)?.read(&mut copy)?;
        copy.end_bucket(None)?;
        copy.writer.finish()
    };
    let layout = copy(Writer::measure())?;
    copy(Writer::stream(&layout, sink))
}

struct CopyVisitor<'a> {
    writer: Writer<'a>,
    /// Changes to the buckets that come after the current bucket.
    changes: Changes,
    /// Changes to the current bucket that are not written yet.
    bucket_changes: BucketChanges,
}

impl CopyVisitor<'_> {
    /// Ends the current bucket: writes its remaining changes, which belong after the last old row. Then writes the new
    /// buckets that belong before `next`, the next bucket of the old file. `next` is `None` at the end of the file.
    fn end_bucket(&mut self, next: Option<&[u8]>) -> Result<(), Error> {
        loop {
            let rest = std::mem::take(&mut self.bucket_changes).rows;
            rest.iter().try_for_each(|(key, value)| self.write(key, value.as_ref()))?;
            let changed = self.changes.first_entry();
            let missing = changed.filter(|changed| next.is_none_or(|next| changed.key().as_bytes() < next));
            let Some((name, changes)) = missing.map(|missing| missing.remove_entry()) else { return Ok(()) };
            self.writer.start_bucket(name.as_bytes())?;
            self.bucket_changes = changes;
        }
    }

    /// Writes a changed row, unless the change deletes it.
    fn write(&mut self, key: &[u8], value: Option<&Bytes>) -> Result<(), Error> {
        value.map_or(Ok(()), |value| self.writer.add_row(key, value))
    }
}

impl Visitor for CopyVisitor<'_> {
    fn on_bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        self.end_bucket(Some(name))?;
        self.bucket_changes =
            std::str::from_utf8(name).ok().and_then(|name| self.changes.remove(name)).unwrap_or_default();
        self.writer.start_bucket(name)
    }

    fn on_row(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        while let Some(next) = self.bucket_changes.rows.first_entry().filter(|next| *next.key() < key) {
            let (key, value) = next.remove_entry();
            self.write(&key, value.as_ref())?;
        }
        match self.bucket_changes.rows.remove(&key) {
            Some(value) => self.write(&key, value.as_ref()),
            None if self.bucket_changes.drops_old_rows => Ok(()),
            None => self.writer.add_row(&key, &value),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct RowCollector(Vec<String>);

    impl Visitor for RowCollector {
        fn on_bucket(&mut self, name: &[u8]) -> Result<(), Error> {
            self.0.push(format!("[{}]", name.escape_ascii()));
            Ok(())
        }

        fn on_row(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
            self.0.push(format!("{}={}", key.escape_ascii(), value.escape_ascii()));
            Ok(())
        }
    }

    fn write_file(fill: impl Fn(&mut Writer<'_>)) -> Bytes {
        let mut measure = Writer::measure();
        fill(&mut measure);
        let (layout, mut file) = (measure.finish().unwrap(), Vec::new());
        let mut sink = |chunk: Bytes| {
            file.extend_from_slice(&chunk);
            Ok(())
        };
        let mut writer = Writer::stream(&layout, &mut sink);
        fill(&mut writer);
        writer.finish().unwrap();
        file.into()
    }

    #[test]
    fn rewritten_file_contains_the_changes() {
        let file = write_file(|writer| {
            for bucket in ["a", "b", "c"] {
                writer.start_bucket(bucket.as_bytes()).unwrap();
                [(b"k2", b"2"), (b"k4", b"4")].iter().for_each(|(key, value)| writer.add_row(*key, *value).unwrap());
            }
        });
        let rows = |rows: &[(&'static str, &'static str)]| {
            rows.iter().map(|(k, v)| ((*k).into(), (!v.is_empty()).then(|| (*v).into()))).collect()
        };
        let changes = Changes::from([
            (
                "a",
                BucketChanges {
                    drops_old_rows: false,
                    rows: rows(&[("k1", "1"), ("k2", "new"), ("k4", ""), ("k5", "5")]),
                },
            ),
            ("c", BucketChanges { drops_old_rows: true, rows: rows(&[("k3", "3")]) }),
            // The old file lacks these buckets.
            ("bb", BucketChanges { drops_old_rows: true, rows: rows(&[("k5", "5")]) }),
            ("d", BucketChanges { drops_old_rows: false, rows: rows(&[("k6", "6"), ("k7", "")]) }),
        ]);
        let mut copy = Vec::new();
        let mut sink = |chunk: Bytes| {
            copy.extend_from_slice(&chunk);
            Ok(())
        };
        rewrite(&|| Ok(Box::new(file.clone())), &changes, &mut sink).unwrap();
        let mut found = RowCollector::default();
        Reader::open(Box::new(Bytes::from(copy))).unwrap().read(&mut found).unwrap();
        let expected = "[a] k1=1 k2=new k5=5 [b] k2=2 k4=4 [bb] k5=5 [c] k3=3 [d] k6=6";
        assert_eq!(found.0.join(" "), expected);
    }
}
