//! Checks the files of the storage engine fjall, because the engine itself does not always notice that one is missing.
//!
//! ```text
//! <rows>/version                    version of the engine's format
//! <rows>/keyspaces/<n>/current      number and checksum of the newest list of tables
//! <rows>/keyspaces/<n>/v<number>    a list of tables
//! <rows>/keyspaces/<n>/tables/<id>  a table
//! ```
//!
//! If the file `current` is missing, the engine assumes that the creation of the keyspace was interrupted: it deletes
//! the tables and creates an empty keyspace. But a store gets its final name only when all keyspaces are complete
//! (`layout.rs`). So a missing file always means that data was lost.

pub(crate) mod journal;

use std::{
    fs::{self, File},
    io::{self, Cursor, Read},
    ops::Range,
    path::{Path, PathBuf},
};

use ::fjall::{AbstractTree, Keyspace};
use bytes::Buf;
use lsm_tree::SequenceNumberCounter;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use crate::storage::{
    Error, REMEDY,
    fjall::files::journal::{access_error, damaged_error},
};

/// The numbers of the keyspaces: the engine's own one, `key` and `rest`.
const KEYSPACES: Range<u8> = 0..3;

/// A table in the newest list of its keyspace.
struct ListedTable {
    path: PathBuf,
    checksum: u128,
}

/// Returns an error if the engine needs a file that is missing. Must be called before the engine opens the store.
pub(in crate::storage) fn check_all_exist(rows_dir: &Path) -> Result<(), Error> {
    check_exists(&rows_dir.join("version"))?;
    for table in list_tables(rows_dir)? {
        check_exists(&table.path)?;
    }
    Ok(())
}

/// Returns the first table whose content has changed since it was written. Reads all tables.
pub(in crate::storage) fn find_damaged_table(rows_dir: &Path) -> Option<PathBuf> {
    let tables = list_tables(rows_dir).ok()?;
    tables.into_iter().find(|table| !has_checksum(&table.path, table.checksum)).map(|table| table.path)
}

/// Returns the sequence number of the newest row in the tables of `key` (0) or `rest` (1).
pub(in crate::storage) fn newest_row(rows_dir: &Path, keyspace: usize) -> Result<Option<u64>, Error> {
    let dir = rows_dir.join(format!("keyspaces/{}", keyspace + 1));
    let tree = lsm_tree::Config::new(&dir, SequenceNumberCounter::default(), SequenceNumberCounter::default()).open();
    let tree = tree.map_err(|e| damaged_error(&dir, &format!("cannot read the tables ({e})")))?;
    Ok(tree.get_highest_persisted_seqno())
}

/// Creates the error for a failed read in `keyspace`. `from` is the key of the row that could not be read, or a bound
/// below it. The error names the table that contains the row.
pub(in crate::storage) fn read_error(keyspace: &Keyspace, from: &[u8], error: &::fjall::Error) -> Error {
    let version = keyspace.tree.current_version();
    // The tables of a run do not overlap, so at most one table of each run can contain the next row.
    let runs = version.iter_levels().flat_map(|level| level.iter());
    let mut tables: Vec<_> =
        runs.filter_map(|run| run.iter().find(|table| **table.metadata.key_range.max() >= *from)).collect();
    if let Some(damaged) = tables.iter().position(|table| !has_checksum(&table.path, table.checksum().into_u128())) {
        tables = vec![tables[damaged]];
    }
    let paths: Vec<_> = tables.iter().map(|table| table.path.display().to_string()).collect();
    let text = format!("cannot read {}: {error}. If the disk works: {REMEDY}", paths.join(" or "));
    if is_damage(error) { Error::Damaged(text) } else { Error::Fatal(text) }
}

/// Returns whether a read has failed because of the content of a file, for example because of a wrong checksum.
pub(in crate::storage) fn is_damage(error: &::fjall::Error) -> bool {
    matches!(error, ::fjall::Error::Storage(error) if !matches!(error, lsm_tree::Error::Io(_)))
}

/// Syncs all directories of the store, because fjall syncs only its files and some directories.
pub(in crate::storage) fn sync_directories(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_directories(&entry.path())?;
        }
    }
    File::open(dir)?.sync_all()
}

fn check_exists(path: &Path) -> Result<(), Error> {
    match path.try_exists() {
        Ok(true) => Ok(()),
        Ok(false) => Err(damaged_error(path, "the file is missing")),
        Err(e) => Err(access_error(path, e)),
    }
}

/// Returns whether the file can be read and has this checksum.
fn has_checksum(path: &Path, checksum: u128) -> bool {
    let hash = || {
        let (mut file, mut hasher, mut buffer) = (File::open(path)?, Xxh3::new(), vec![0; 1 << 20]);
        loop {
            match file.read(&mut buffer)? {
                0 => return io::Result::Ok(hasher.digest128()),
                count => hasher.update(&buffer[..count]),
            }
        }
    };
    hash().is_ok_and(|found| found == checksum)
}

fn list_tables(rows_dir: &Path) -> Result<Vec<ListedTable>, Error> {
    let read = |path: &Path| match fs::read(path) {
        Ok(content) => Ok(content),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Err(damaged_error(path, "the file is missing")),
        Err(e) => Err(access_error(path, e)),
    };
    let mut tables = Vec::new();
    for keyspace in KEYSPACES {
        let dir = rows_dir.join(format!("keyspaces/{keyspace}"));
        let current = dir.join("current");
        let mut content = &read(&current)?[..];
        let (Ok(number), Ok(checksum)) = (content.try_get_u64_le(), content.try_get_u128_le()) else {
            return Err(damaged_error(&current, "the file is damaged"));
        };
        let list = dir.join(format!("v{number}"));
        let content = read(&list)?;
        let entries = if xxh3_128(&content) == checksum { decode_list(&content) } else { None };
        let entries = entries.ok_or_else(|| damaged_error(&list, "the file is damaged"))?;
        let tables_dir = dir.join("tables");
        tables.extend(
            entries.into_iter().map(|(id, checksum)| ListedTable { path: tables_dir.join(id.to_string()), checksum }),
        );
    }
    Ok(tables)
}

/// Returns the number and checksum of each table in a list of tables.
fn decode_list(content: &[u8]) -> Option<Vec<(u64, u128)>> {
    let archive = sfa::Reader::from_reader(&mut Cursor::new(content)).ok()?;
    let section = archive.toc().section(b"tables")?;
    let mut rest = content.get(section.pos() as usize..)?.get(..section.len() as usize)?;
    let mut tables = Vec::new();
    for _level in 0..rest.try_get_u8().ok()? {
        for _run in 0..rest.try_get_u8().ok()? {
            for _table in 0..rest.try_get_u32_le().ok()? {
                let (id, _checksum_type) = (rest.try_get_u64_le().ok()?, rest.try_get_u8().ok()?);
                let (checksum, _seqno) = (rest.try_get_u128_le().ok()?, rest.try_get_u64_le().ok()?);
                tables.push((id, checksum));
            }
        }
    }
    Some(tables)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{
        FjallStorage, Storage,
        fjall::{
            FLUSH_TIMEOUT,
            tests::{commit, test_options},
        },
    };

    const ADVICE: &str = "the format of fjall's files has changed; adapt this folder, and keep old stores readable";

    fn file_names(dir: &Path, prefix: &str) -> Vec<String> {
        let names = fs::read_dir(dir).unwrap().flat_map(|entry| {
            let path = entry.unwrap().path();
            let name = prefix.to_owned() + path.file_name().unwrap().to_str().unwrap();
            if path.is_dir() { file_names(&path, &(name + "/")) } else { vec![name] }
        });
        names.collect()
    }

    /// Lets fjall write a store, and compares its files with what this folder assumes.
    #[test]
    fn the_format_of_the_files_is_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let store = FjallStorage::create(&dir.path().join("s"), &test_options()).unwrap();
        commit(&store, 7..=7);
        store.flush(&store.key, FLUSH_TIMEOUT).unwrap();
        store.sync().unwrap();
        let (seqno, version) =
            (store.key.tree.get_highest_persisted_seqno().unwrap(), store.key.tree.current_version());
        let table = version.iter_tables().map(|table| (table.path.to_path_buf(), table.checksum().into_u128())).next();
        drop((version, store));
        let rows = dir.path().join("s/rows");

        // The numbers of lists and tables depend on when the engine has merged.
        let without_number = |name: &str| name.trim_end_matches(|c: char| c.is_ascii_digit()).to_owned();
        let kinds: std::collections::BTreeSet<_> =
            file_names(&rows, "").iter().map(|name| without_number(name)).collect();
        let expected = "0.jnl keyspaces/0/current keyspaces/0/tables/ keyspaces/0/v keyspaces/1/current keyspaces/1/tables/ \
                        keyspaces/1/v keyspaces/2/current keyspaces/2/v lock version";
        assert_eq!(Vec::from_iter(kinds).join(" "), expected, "{ADVICE}");
        assert_eq!(fs::read(rows.join("version")).unwrap(), b"FJL\x03", "{ADVICE}");

        let listed = list_tables(&rows).expect(ADVICE).pop().map(|table| (table.path, table.checksum));
        assert!(table.is_some() && listed == table && find_damaged_table(&rows).is_none(), "{ADVICE}");
        assert_eq!([0, 1].map(|keyspace| newest_row(&rows, keyspace).unwrap()), [Some(seqno), None], "{ADVICE}");

        let mut item = [&[2, 0, 0][..], &1_u64.to_le_bytes(), &1_u16.to_le_bytes()].concat();
        item.extend([700_u32.to_le_bytes(); 2].concat());
        item.extend([7; 1 + 700]);
        let batch_start = [&[1][..], &2_u32.to_le_bytes(), &seqno.to_le_bytes(), &item].concat();
        let path = journal::path(&rows, 0);
        let found = journal::scan(&File::open(&path).unwrap(), 0, None).unwrap();
        assert_eq!((found.last_seqno, found.newest_rows), (Some(seqno), [Some(seqno); 2]), "{ADVICE}");
        let mut content = Vec::new();
        File::open(&path).unwrap().take(found.end).read_to_end(&mut content).unwrap();
        assert!(content.windows(batch_start.len()).any(|bytes| bytes == batch_start), "{ADVICE}");
    }
}
