//! Streams a snapshot: the database file in chunks, followed by its SHA-256 digest.

use actd_kit::actor::Knob;
use actd_store::storage::Storage;
use aws_lc_rs::digest;
use bytes::Bytes;

use super::{Error, bbolt::Source, export::Export};

/// Length of the digest at the end of a snapshot. A database file without a digest is a multiple of 512 bytes long, so
/// the length shows whether there is a digest.
const DIGEST_BYTES: u64 = 32;
const SECTOR_BYTES: u64 = 512;

/// The content of one message in the stream of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// A chunk of the database file. In the last part, the digest.
    pub blob: Bytes,
    /// Number of bytes of the database file that follow in later parts. The digest at the end does not count.
    pub remaining_bytes: u64,
    /// Version of the storage format, see [`Export::storage_version`].
    pub version: String,
}

/// The connection to the client that receives a snapshot.
pub trait Receiver {
    fn is_connected(&self) -> bool;

    /// Sends the part to the client, and blocks while the client is slow. Returns false if the client has disconnected.
    fn send_part(&mut self, part: Part) -> bool;
}

/// A receiver that is told how its snapshot has ended.
pub trait Client: Receiver + Send {
    /// Not called if the client has disconnected.
    fn end(&mut self, result: Result<(), Error>);
}

/// Sends the current state as a snapshot. Blocks until the client has received everything, so it must run on a separate
/// thread. Meanwhile the rows of the snapshot stay on disk.
pub fn send(storage: &dyn Storage, receiver: &mut dyn Receiver, rate: &Knob) -> Result<(), Error> {
    let export = Export::take(storage)?;
    let version = export.storage_version();
    let layout = export.measure(&mut || receiver.is_connected())?;
    let mut digest = digest::Context::new(&digest::SHA256);
    let mut remaining_bytes = layout.file_len();
    let mut send = |blob: Bytes, remaining_bytes| {
        if receiver.send_part(Part { blob, remaining_bytes, version: version.clone() }) {
            Ok(())
        } else {
            Err(Error::Disconnected)
        }
    };
    export.send(&layout, &mut |blob| {
        rate.sleep_for(blob.len());
        digest.update(&blob);
        remaining_bytes -= blob.len() as u64;
        send(blob, remaining_bytes)
    })?;
    // Release the snapshot of the store before sending the last part. The client may be slow, and the snapshot keeps
    // deleted rows on disk.
    drop(export);
    send(Bytes::copy_from_slice(digest.finish().as_ref()), 0)
}

/// Verifies the digest of a snapshot. Returns an error if the digest is wrong, and false if the file has no digest.
pub fn verify_digest(file: &dyn Source) -> Result<bool, Error> {
    let len = file.size()?;
    if len % SECTOR_BYTES != DIGEST_BYTES {
        return Ok(false);
    }
    let content_len = len - DIGEST_BYTES;
    let mut digest = digest::Context::new(&digest::SHA256);
    let mut buffer = vec![0; 64 << 10];
    let mut offset = 0;
    while offset < content_len {
        let chunk_len = (content_len - offset).min(buffer.len() as u64) as usize;
        file.read_exact_at(&mut buffer[..chunk_len], offset)?;
        digest.update(&buffer[..chunk_len]);
        offset += chunk_len as u64;
    }
    let mut expected = [0; DIGEST_BYTES as usize];
    file.read_exact_at(&mut expected, content_len)?;
    let found = digest.finish();
    if found.as_ref() != expected {
        return Err(Error::Digest { expected: expected.into(), found: found.as_ref().into() });
    }
    Ok(true)
}
