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

use std::{
    fs::{self, File},
    io::{self, Cursor, Read},
    path::{Path, PathBuf},
};

use bytes::Buf;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use crate::storage::{Error, access_error, damaged_error};

/// The content of the file `current`, which names the newest list of tables.
pub(super) struct CurrentList {
    pub number: u64,
    checksum: u128,
}

/// An entry in a list of tables.
#[derive(Clone)]
pub(super) struct ListedTable {
    pub path: PathBuf,
    checksum: u128,
}

/// Returns an error if the engine needs a file that is missing. Must be called before the engine opens the store.
pub(super) fn check_all_exist(rows_dir: &Path) -> Result<(), Error> {
    let tables = all_tables(rows_dir)?.into_iter().map(|table| table.path);
    tables.chain([rows_dir.join("version")]).try_for_each(|path| fs::metadata(&path).map(drop).map_err(error(&path)))
}

/// Returns the first table whose content has changed since it was written. Reads all tables.
pub(super) fn find_damaged_table(rows_dir: &Path) -> Option<PathBuf> {
    let tables = all_tables(rows_dir).ok()?;
    tables.into_iter().find(|table| !has_checksum(&table.path, table.checksum)).map(|table| table.path)
}

/// Returns the tables of the engine's own keyspace and of our two.
fn all_tables(rows_dir: &Path) -> Result<Vec<ListedTable>, Error> {
    let lists = (0..3).map(|keyspace| list_tables(&rows_dir.join(format!("keyspaces/{keyspace}"))));
    Ok(lists.collect::<Result<Vec<_>, _>>()?.concat())
}

fn error(path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |e| match e.kind() {
        io::ErrorKind::NotFound => damaged_error(path, "the file is missing"),
        _ => access_error(path, e),
    }
}

/// Returns whether the file can be read and has this checksum.
fn has_checksum(path: &Path, checksum: u128) -> bool {
    let hash = || {
        let mut file = File::open(path)?;
        let mut hasher = Xxh3::new();
        let mut buffer = vec![0; 1 << 20];
        loop {
            match file.read(&mut buffer)? {
                0 => return io::Result::Ok(hasher.digest128()),
                count => hasher.update(&buffer[..count]),
            }
        }
    };
    hash().is_ok_and(|found| found == checksum)
}

/// Reads the file `current` of the keyspace in `dir`.
pub(super) fn read_current(dir: &Path) -> Result<CurrentList, Error> {
    let current = dir.join("current");
    let mut content = &fs::read(&current).map_err(error(&current))?[..];
    match (content.try_get_u64_le(), content.try_get_u128_le()) {
        (Ok(number), Ok(checksum)) => Ok(CurrentList { number, checksum }),
        _ => Err(damaged_error(&current, "the file is damaged")),
    }
}

/// Returns the tables in the newest list of the keyspace in `dir`.
pub(super) fn list_tables(dir: &Path) -> Result<Vec<ListedTable>, Error> {
    let CurrentList { number, checksum } = read_current(dir)?;
    let list = dir.join(format!("v{number}"));
    let content = fs::read(&list).map_err(error(&list))?;
    let tables = if xxh3_128(&content) == checksum { decode_list(dir, &content) } else { None };
    tables.ok_or_else(|| damaged_error(&list, "the file is damaged"))
}

/// Decodes a list of tables of the keyspace in `dir`.
fn decode_list(dir: &Path, content: &[u8]) -> Option<Vec<ListedTable>> {
    let archive = sfa::Reader::from_reader(&mut Cursor::new(content)).ok()?;
    let section = archive.toc().section(b"tables")?;
    let mut rest = content.get(section.pos() as usize..)?.get(..section.len() as usize)?;
    let mut tables = Vec::new();
    for _level in 0..rest.try_get_u8().ok()? {
        for _run in 0..rest.try_get_u8().ok()? {
            for _table in 0..rest.try_get_u32_le().ok()? {
                let id = rest.try_get_u64_le().ok()?;
                let _checksum_type = rest.try_get_u8().ok()?;
                let checksum = rest.try_get_u128_le().ok()?;
                let _seqno = rest.try_get_u64_le().ok()?;
                tables.push(ListedTable { path: dir.join(format!("tables/{id}")), checksum });
            }
        }
    }
    Some(tables)
}
