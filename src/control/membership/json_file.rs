//! Small JSON files in the data directory. Each change is atomic and durable.

use std::{fs, io, path::Path};

use actd_kit::disk::{RealDisk, replace_file, sync_parent};
use anyhow::Context;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The version of all small files, which `lifecycle::start::formats` checks at the start.
pub const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct File<T> {
    format: u32,
    content: T,
}

/// Returns `None` if the file does not exist.
pub fn read<T: DeserializeOwned>(path: &Path) -> anyhow::Result<Option<T>> {
    let read = match fs::read(path) {
        // If the data directory cannot be used at all, opening it reports a better error.
        Err(_) if !path.exists() => return Ok(None),
        read => read.and_then(|json| Ok(serde_json::from_slice::<File<T>>(&json)?.content)),
    };
    read.map(Some).with_context(|| format!("cannot read {}", path.display()))
}

/// Replaces the file. This also makes earlier renames in its directory durable.
pub fn write(path: &Path, content: &impl Serialize) -> anyhow::Result<()> {
    let write = || replace_file(&RealDisk, path, &serde_json::to_vec(&File { format: FORMAT, content })?);
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Deletes the file if it exists.
pub fn delete(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        deleted => deleted
            .and_then(|()| sync_parent(&RealDisk, path))
            .with_context(|| format!("cannot delete {}", path.display())),
    }
}
