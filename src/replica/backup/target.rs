//! The place of a backup: a directory or a bucket. All functions block, so they must not run in an async task.

use std::{
    collections::VecDeque,
    fs::{DirBuilder, File},
    ops::Range,
    os::unix::fs::DirBuilderExt,
    path::PathBuf,
    sync::{Arc, LazyLock},
    time::Duration,
};

use actd_kit::{backup_options::BackupUrl, logs::secrets::hide_in_urls, sim};
use bytes::{Bytes, BytesMut};
use futures_util::TryStreamExt;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, local::LocalFileSystem, path::Path};
use tokio::{runtime::Runtime, task::JoinHandle};

use super::{
    Error,
    ancestry::{self, Ancestry},
    catalog::{Object, SeriesId},
    current_second,
    object::Key,
};

/// Larger objects are uploaded in parts of this size. S3 allows 10,000 parts, so a base can have 160 GiB.
const PART_BYTES: usize = 16 << 20;
/// Objects are downloaded in chunks of at most this size, and this number of chunks at a time.
const CHUNK_BYTES: u64 = 4 << 20;
const CHUNKS_IN_FLIGHT: usize = 16;
/// The clocks of members may differ by this number of seconds.
const CLOCK_MARGIN_SECONDS: u64 = 60;
/// An incomplete upload is deleted if its file has not changed for this time.
const INCOMPLETE_UPLOAD_AGE_MAX: Duration = Duration::from_secs(3600);

/// Runs the connections to the target, so that they do not delay the requests of clients.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).max_blocking_threads(4).thread_name("backup-io").enable_all();
    actd_kit::actor::jobs::start_runtime(&mut builder).expect("the system can start a thread")
});

#[derive(Clone)]
pub struct Target {
    store: Arc<dyn ObjectStore>,
    root: Path,
    /// `None` if the target is a bucket.
    directory: Option<PathBuf>,
    pub key: Option<Arc<Key>>,
}

/// A directory with changes of a series.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangeDir {
    pub first_second: u64,
    pub path: String,
}

impl Target {
    /// Does not access the target yet. With a key, all objects are encrypted.
    pub fn new(url: &BackupUrl, key: Option<Key>) -> Result<Self, Error> {
        let invalid = |e| Error::Failed(format!("the backup path is invalid: {e}"));
        let key = key.map(Arc::new);
        if let Some(machine) = sim::machine() {
            return Ok(Self { store: machine.bucket(), root: Path::default(), directory: None, key });
        }
        match url {
            BackupUrl::Directory(dir) => Ok(Self {
                store: Arc::new(LocalFileSystem::new().with_fsync(true)),
                root: Path::from_absolute_path(dir).map_err(invalid)?,
                directory: Some(dir.clone()),
                key,
            }),
            #[cfg(feature = "cloud")]
            BackupUrl::Cloud { scheme, bucket, prefix } => {
                let store = super::cloud::connect(scheme, bucket).map_err(failed)?;
                Ok(Self { store, root: Path::parse(prefix).map_err(invalid)?, directory: None, key })
            }
            #[cfg(not(feature = "cloud"))]
            BackupUrl::Cloud { .. } => Err(Error::Failed(
                "this program supports only file://, because it was built without the `cloud` feature".into(),
            )),
        }
    }

    pub fn is_directory(&self) -> bool {
        self.directory.is_some()
    }

    /// Creates the directory of the backup, so that only this user can read it.
    pub fn create_directory(&self) -> Result<(), Error> {
        let Some(dir) = &self.directory else { return Ok(()) };
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.map_err(|e| Error::Failed(format!("cannot create {}: {e}", dir.display())))
    }

    fn path(&self, name: &str) -> Path {
        self.root.parts().chain(name.split('/').filter(|part| !part.is_empty()).map(Into::into)).collect()
    }

    fn list_dirs(&self, dir: &str) -> Result<Vec<String>, Error> {
        let listed = RUNTIME.block_on(self.store.list_with_delimiter(Some(&self.path(dir)))).map_err(failed)?;
        Ok(listed.common_prefixes.iter().filter_map(|path| Some(path.filename()?.to_owned())).collect())
    }

    /// Returns all objects below `dir`. Ignores those with foreign names.
    pub fn list(&self, dir: &str) -> Result<Vec<Object>, Error> {
        let objects = self.store.list(Some(&self.path(dir))).try_filter_map(async |meta| {
            let name = meta.location.as_ref().strip_prefix(self.root.as_ref()).unwrap_or_default();
            let stored_at = u64::try_from(meta.last_modified.timestamp()).unwrap_or(0);
            Ok(Object::parse(name.trim_start_matches('/'), meta.size).map(|object| Object { stored_at, ..object }))
        });
        RUNTIME.block_on(objects.try_collect()).map_err(failed)
    }

    pub fn series_ids(&self) -> Result<Vec<SeriesId>, Error> {
        Ok(self.list_dirs("")?.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Call this after listing the objects. Links are written first, so the result then covers all listed objects.
    pub fn ancestry(&self) -> Result<Ancestry, Error> {
        let listed = self.store.list(Some(&self.path(ancestry::DIRECTORY))).try_collect::<Vec<_>>();
        let mut ancestry = Ancestry::default();
        for meta in RUNTIME.block_on(listed).map_err(failed)? {
            ancestry.add(meta.location.filename().unwrap_or_default());
        }
        Ok(ancestry)
    }

    pub fn add_to_ancestry(&self, name: &str) -> Result<(), Error> {
        self.upload(&format!("{}/{name}", ancestry::DIRECTORY)).finish().map(drop)
    }

    /// Returns the directories with changes of a series in ascending order.
    pub fn change_dirs(&self, series: SeriesId) -> Result<Vec<ChangeDir>, Error> {
        let names = self.list_dirs(&format!("{series}/changes"))?.into_iter();
        let parse = |name: String| {
            Some(ChangeDir { first_second: name.parse().ok()?, path: format!("{series}/changes/{name}") })
        };
        let mut dirs: Vec<_> = names.filter_map(parse).collect();
        dirs.sort();
        Ok(dirs)
    }

    /// Returns the changes of a series from `second` on, and some earlier ones, because the second in an object's name
    /// may be older than its changes.
    pub fn changes_since(&self, series: SeriesId, second: u64) -> Result<Vec<Object>, Error> {
        let dirs = self.change_dirs(series)?;
        let start = dirs.iter().rposition(|dir| dir.first_second + CLOCK_MARGIN_SECONDS <= second).unwrap_or(0);
        Ok(dirs[start..].iter().map(|dir| self.list(&dir.path)).collect::<Result<Vec<_>, _>>()?.concat())
    }

    /// Returns the newest changes of a series, without listing all of them.
    pub fn newest_changes(&self, series: SeriesId) -> Result<Option<Object>, Error> {
        // A directory in the future comes from a wrong clock, and may have older changes than the others.
        let latest = current_second() + CLOCK_MARGIN_SECONDS;
        for dir in self.change_dirs(series)?.iter().rev().filter(|dir| dir.first_second <= latest) {
            if let Some(newest) = self.list(&dir.path)?.into_iter().max_by_key(Object::order) {
                return Ok(Some(newest));
            }
        }
        Ok(None)
    }

    pub fn exists(&self, object: &Object) -> Result<bool, Error> {
        match RUNTIME.block_on(self.store.head(&self.path(&object.name()))) {
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            result => result.map(|_| true).map_err(failed),
        }
    }

    /// Deletes objects one after another, in their order.
    pub fn delete(&self, objects: &[Object]) -> Result<(), Error> {
        objects.iter().try_for_each(|object| match RUNTIME.block_on(self.store.delete(&self.path(&object.name()))) {
            // Another member may have deleted the object.
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(e) => Err(failed(e)),
        })
    }

    /// Deletes the files of uploads that a crash has interrupted, and empty directories. Buckets have lifecycle rules
    /// for this. Errors are ignored, because the next call tries again.
    pub fn delete_leftovers(&self, series: SeriesId) {
        fn clean(dir: &std::path::Path) {
            for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
                let Ok(meta) = entry.metadata() else { continue };
                let age = meta.modified().ok().and_then(|time| time.elapsed().ok());
                if meta.is_dir() {
                    clean(&entry.path());
                } else if entry.file_name().to_string_lossy().contains('#') && age > Some(INCOMPLETE_UPLOAD_AGE_MAX) {
                    let _ = std::fs::remove_file(entry.path());
                }
            }
            let _ = std::fs::remove_dir(dir);
        }
        if let Some(dir) = &self.directory {
            clean(&dir.join(series.to_string()));
        }
    }

    pub fn upload(&self, name: &str) -> Upload {
        let file = self.directory.as_ref().map(|dir| dir.join(name));
        Upload {
            store: self.store.clone(),
            path: self.path(name),
            file,
            buffer: BytesMut::new(),
            parts: None,
            bytes: 0,
        }
    }

    /// Starts to download objects. `on_progress` is called with the size of each chunk.
    pub fn download(&self, objects: &[Object], on_progress: impl Fn(u64) + 'static) -> Download {
        let chunks = objects.iter().flat_map(|object| {
            let (path, bytes) = (self.path(&object.name()), object.bytes);
            (0..bytes)
                .step_by(CHUNK_BYTES as usize)
                .map(move |start| (path.clone(), start..bytes.min(start + CHUNK_BYTES)))
        });
        Download {
            store: self.store.clone(),
            waiting: chunks.collect(),
            in_flight: VecDeque::new(),
            current: Bytes::new(),
            on_progress: Box::new(on_progress),
        }
    }
}

/// An object that is being written. If it is dropped before [`Upload::finish`], the object does not exist.
pub struct Upload {
    store: Arc<dyn ObjectStore>,
    path: Path,
    /// The final file, if the target is a directory.
    file: Option<PathBuf>,
    buffer: BytesMut,
    /// `None` while everything fits into one request.
    parts: Option<Box<dyn MultipartUpload>>,
    bytes: u64,
}

impl Upload {
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.buffer.extend_from_slice(bytes);
        self.bytes += bytes.len() as u64;
        while self.buffer.len() > PART_BYTES {
            let part = self.buffer.split_to(PART_BYTES).freeze();
            let parts = match &mut self.parts {
                Some(parts) => parts,
                None => self.parts.insert(RUNTIME.block_on(self.store.put_multipart(&self.path)).map_err(failed)?),
            };
            RUNTIME.block_on(async { parts.put_part(part.into()).await }).map_err(failed)?;
            self.sync_parts().map_err(|e| Error::Failed(format!("cannot sync {}: {e}", self.path)))?;
        }
        Ok(())
    }

    /// Syncs the incomplete file in a directory, whose name is the final one with `#` and a number. A single sync at
    /// the end would block the disk for seconds, and the log may be on the same disk.
    fn sync_parts(&self) -> std::io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let Some(dir) = file.parent() else { return Ok(()) };
        let prefix = format!("{}#", file.display());
        for entry in std::fs::read_dir(dir)? {
            let path = entry?.path();
            if path.to_string_lossy().starts_with(&prefix) {
                File::open(path)?.sync_data()?;
            }
        }
        Ok(())
    }

    /// Returns the size of the object when it is durable.
    pub fn finish(mut self) -> Result<u64, Error> {
        let rest = self.buffer.split().freeze().into();
        let finish = async {
            let Some(parts) = &mut self.parts else { return self.store.put(&self.path, rest).await };
            parts.put_part(rest).await?;
            parts.complete().await
        };
        RUNTIME.block_on(finish).map_err(failed)?;
        self.parts = None;
        Ok(self.bytes)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some(mut parts) = self.parts.take() {
            RUNTIME.spawn(async move { parts.abort().await });
        }
    }
}

/// The bytes of several objects, one after another. The next chunks are downloaded while the caller reads.
pub struct Download {
    store: Arc<dyn ObjectStore>,
    waiting: VecDeque<(Path, Range<u64>)>,
    in_flight: VecDeque<JoinHandle<object_store::Result<Bytes>>>,
    current: Bytes,
    on_progress: Box<dyn Fn(u64)>,
}

impl Download {
    /// Returns the next `len` bytes.
    pub fn read(&mut self, len: usize) -> Result<Bytes, Error> {
        if self.current.len() >= len {
            return Ok(self.current.split_to(len));
        }
        let mut joined = BytesMut::with_capacity(len);
        loop {
            joined.extend_from_slice(&self.current.split_to(self.current.len().min(len - joined.len())));
            if joined.len() == len {
                return Ok(joined.freeze());
            }
            self.current = self.next_chunk()?;
        }
    }

    fn next_chunk(&mut self) -> Result<Bytes, Error> {
        while self.in_flight.len() < CHUNKS_IN_FLIGHT
            && let Some((path, range)) = self.waiting.pop_front()
        {
            let store = self.store.clone();
            self.in_flight.push_back(RUNTIME.spawn(async move { store.get_range(&path, range).await }));
        }
        let next =
            self.in_flight.pop_front().ok_or_else(|| Error::Failed("an object is shorter than listed".to_owned()))?;
        let chunk = RUNTIME.block_on(next).map_err(|e| failed(e.into()))?.map_err(failed)?;
        (self.on_progress)(chunk.len() as u64);
        Ok(chunk)
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.in_flight.iter().for_each(JoinHandle::abort);
    }
}

fn failed(error: object_store::Error) -> Error {
    let mut text = without_credentials(&error.to_string());
    let causes = std::iter::successors(std::error::Error::source(&error), |cause| cause.source());
    // The text of a failed request lacks the reason, such as "connection refused".
    if let Some(cause) = causes.last().map(|cause| without_credentials(&cause.to_string()))
        && !text.contains(&cause)
    {
        text = format!("{text}: {cause}");
    }
    Error::Failed(text)
}

/// Removes the parts of an error text that can contain credentials: users and parameters of URLs, and the response of
/// the server except for its error code.
pub fn without_credentials(text: &str) -> String {
    let (text, response) = text.split_at(text.find(['<', '{']).unwrap_or(text.len()));
    let code = response.split_once("<Code>").and_then(|(_, rest)| rest.split_once('<')).map(|(code, _)| code);
    let words = text.split_whitespace().map(|word| word.split('?').next().unwrap_or_default());
    hide_in_urls(&words.chain(code).collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_found_by_their_second() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::new(&BackupUrl::Directory(dir.path().to_owned()), None).unwrap();
        let series = SeriesId::default();
        // Each object has a directory of its own. As texts, their names would have another order.
        for to_second in [700, 1_300, 1_900] {
            target.upload(&Object { series, to_second, ..Object::default() }.name()).finish().unwrap();
        }
        let since = |second| Vec::from_iter(target.changes_since(series, second).unwrap().iter().map(|o| o.to_second));
        assert_eq!(since(1_300), [1_300, 1_900]);
        assert_eq!(since(1_210), [700, 1_300, 1_900], "a clock may have been a little behind");
        assert_eq!(target.newest_changes(series).unwrap().map(|newest| newest.to_second), Some(1_900));
    }
}
