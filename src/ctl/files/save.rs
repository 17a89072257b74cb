//! The command `snapshot save`: downloads a snapshot from a member.

use std::{io::Write, path::Path};

use actd_cli::{
    Command, Exit, Task,
    exit::{INTERRUPTED, code_name, write},
};
use actd_client::Client;
use actd_kit::disk::{RealDisk, Replacement};

use super::restore;
use crate::{
    connect::Call,
    files,
    terminal::{BYTES_BAR, progress_bar},
};

pub(crate) static ETCDCTL_SNAPSHOT: Command = Command::new("snapshot", "Saves a snapshot of a member").group(&[&SAVE]);

/// The command group `snapshot` of actdctl. Unlike that of etcdctl, it also has the commands that check and restore
/// snapshot files.
pub(crate) static ACTDCTL_SNAPSHOT: Command =
    Command::new("snapshot", "Saves, checks and restores snapshots").group(&[&restore::RESTORE, &SAVE, &files::STATUS]);

static SAVE: Command = Command::new(
    "save <filename>",
    "Saves a snapshot of a member to a file\n\nFor example: snapshot save backup.db --endpoints=10.0.0.1:2379",
)
.remote(|| Task::new(save));

/// The size of a database file is a multiple of `SECTOR_BYTES`. In a snapshot, a SHA-256 digest follows the database.
/// So the size of a file shows whether the digest is missing.
const SECTOR_BYTES: u64 = 512;
const DIGEST_BYTES: u64 = 32;

async fn save(call: Call) -> Result<(), Exit> {
    let [path] = &call.given.args[..] else {
        return Err(Exit::bad_args("snapshot save expects one argument <filename>"));
    };
    let path = String::from_utf8_lossy(path).into_owned();
    let target = call.target().await?;
    if target.endpoints.len() != 1 {
        let listed = target.endpoints.join(" ");
        let text = format!("snapshot must be requested to one selected node, not multiple [{listed}]");
        return Err(Exit::new(INTERRUPTED, text));
    }
    let client = call.client_of(target).await?;
    // Without the flag `--command-timeout`, the download has no time limit.
    let download = download_to(&client, &path);
    let downloaded = match call.timeout().filter(|_| call.is_timeout_set) {
        Some(limit) => {
            tokio::time::timeout(limit, download).await.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))
        }
        None => download.await,
    };
    let version = downloaded.map_err(|text| Exit::new(INTERRUPTED, text))?;
    let mut text = format!("Snapshot saved at {path}\n");
    if !version.is_empty() {
        text += &format!("Server version {version}\n");
    }
    write(text)
}

/// Replaces the file `path` only if the download is complete. Returns the version of the snapshot's storage format.
async fn download_to(client: &Client, path: &str) -> Result<String, String> {
    let temp_path = format!("{path}.part");
    let file = Replacement::begin(&RealDisk, Path::new(path), Path::new(&temp_path));
    let mut file = file.map_err(|e| format!("could not open {temp_path} ({e})"))?;
    let status_text = |status: tonic::Status| match status.message() {
        text if text.starts_with("etcdserver: ") || status.code() != tonic::Code::DeadlineExceeded => {
            format!("rpc error: code = {} desc = {text}", code_name(status.code()))
        }
        text => text.to_owned(),
    };
    let mut responses = client.snapshot().await.map_err(|e| status_text(e.into()))?;
    let (mut version, mut received) = (String::new(), 0);
    // The progress bar is visible only if standard error is a terminal.
    let progress = progress_bar(0, BYTES_BAR);
    while let Some(response) = responses.message().await.map_err(status_text)? {
        file.write_all(&response.blob).map_err(|e| format!("could not write snapshot: {e}"))?;
        received += response.blob.len() as u64;
        progress.set_length(received + response.remaining_bytes);
        progress.set_position(received);
        if !response.version.is_empty() {
            version = response.version;
        }
    }
    progress.finish_and_clear();
    if received % SECTOR_BYTES != DIGEST_BYTES {
        return Err(format!("sha256 checksum not found [bytes: {received}]"));
    }
    file.finish().map_err(|e| format!("could not rename {temp_path} to {path} ({e})"))?;
    Ok(version)
}
