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

/// Returns an error if the engine needs a file that is missing. Must be called before the engine opens the store.
pub(super) fn check_all_exist(rows_dir: &Path) -> Result<(), Error> {
    let tables = all_tables(rows_dir)?.into_iter().map(|(path, _)| path);
    tables.chain([rows_dir.join("version")]).try_for_each(|path| fs::metadata(&path).map(drop).map_err(error(&path)))
}

/// Returns the first table whose content has changed since it was written. Reads all tables.
pub(super) fn find_damaged_table(rows_dir: &Path) -> Option<PathBuf> {
    all_tables(rows_dir).ok()?.into_iter().find(|(path, checksum)| !has_checksum(path, *checksum)).map(|table| table.0)
}

/// Returns the tables of the engine's own keyspace and of our two.
fn all_tables(rows_dir: &Path) -> Result<Vec<(PathBuf, u128)>, Error> {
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

/// Returns the number and checksum of the newest list of the keyspace in `dir`.
pub(super) fn read_current(dir: &Path) -> Result<(u64, u128), Error> {
    let current = dir.join("current");
    let mut content = &fs::read(&current).map_err(error(&current))?[..];
    match (content.try_get_u64_le(), content.try_get_u128_le()) {
        (Ok(number), Ok(checksum)) => Ok((number, checksum)),
        _ => Err(damaged_error(&current, "the file is damaged")),
    }
}

/// Returns the path and checksum of each table in the newest list of the keyspace in `dir`.
pub(super) fn list_tables(dir: &Path) -> Result<Vec<(PathBuf, u128)>, Error> {
    let (number, checksum) = read_current(dir)?;
    let list = dir.join(format!("v{number}"));
    let content = fs::read(&list).map_err(error(&list))?;
    let tables = if xxh3_128(&content) == checksum { decode_list(&content) } else { None };
    let tables = tables.ok_or_else(|| damaged_error(&list, "the file is damaged"))?;
    Ok(tables.into_iter().map(|(id, checksum)| (dir.join(format!("tables/{id}")), checksum)).collect())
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
