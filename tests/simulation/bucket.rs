//! The bucket to which all simulated members write their backups. It notes what they delete.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{LazyLock, Mutex, MutexGuard},
    time::Duration,
};

use actd_kit::sim::Machine;
use actd_replica::backup::catalog::Object;
use futures_util::{StreamExt, TryStreamExt, stream::BoxStream};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, memory::InMemory, path::Path,
};

use crate::{
    process::{self, CurrentMachine, ProcessId, lock},
    system_calls::{Clock, now, set_clock},
};

static OBJECTS: LazyLock<InMemory> = LazyLock::new(InMemory::new);
static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);

pub fn bucket() -> MutexGuard<'static, State> {
    lock(&STATE)
}

#[derive(Default)]
pub struct State {
    /// By machine.
    pub faults: BTreeMap<usize, Fault>,
    /// When and at which site each object was written.
    written: BTreeMap<Path, (Duration, usize)>,
    pub deletions: Vec<Deletion>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    Unreachable,
    /// Each upload takes this time.
    Slow(Duration),
    /// Uploads succeed, but store nothing, as while a file system is not mounted.
    LosesUploads,
    /// A lookup of a single object fails, as if the URL led to another place.
    FindsNothing,
}

pub struct Deletion {
    pub name: String,
    pub age: Duration,
    pub is_from_other_site: bool,
}

/// The bucket as a process sees it, or as the operator does.
#[derive(Clone, Copy, Debug)]
pub struct Access(pub Option<ProcessId>);

impl Access {
    fn fault(&self) -> Result<Option<Fault>> {
        match self.0.and_then(|process| bucket().faults.get(&process.machine).copied()) {
            fault if fault == Some(Fault::Unreachable) || process::has_ended() => Err(error("connection refused")),
            fault => Ok(fault),
        }
    }

    fn site(&self) -> usize {
        self.0.unwrap_or_default().site
    }
}

fn error(text: &str) -> Error {
    Error::Generic { store: "bucket", source: text.into() }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bucket")
    }
}

#[tonic::async_trait]
impl ObjectStore for Access {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        match self.fault()? {
            Some(Fault::LosesUploads) => return InMemory::new().put_opts(path, payload, options).await,
            Some(Fault::Slow(time)) => CurrentMachine.sleep(time),
            _ => {}
        }
        crate::log::detail(|| format!("site {} uploads {path}", self.site()));
        payload.iter().for_each(|part| crate::trace::record("upload", path, part));
        bucket().written.insert(path.clone(), (now(), self.site()));
        // The bucket has a clock of its own.
        let clock = set_clock(Clock::default());
        let result = OBJECTS.put_opts(path, payload, options).await;
        set_clock(clock);
        result
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        Err(error("simulated objects are small"))
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        if self.fault()? == Some(Fault::FindsNothing) && options.head {
            return InMemory::new().get_opts(path, options).await;
        }
        OBJECTS.get_opts(path, options).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let access = *self;
        let note = move |path: Path| {
            access.fault()?;
            crate::log::detail(|| format!("site {} deletes {path}", access.site()));
            let mut bucket = bucket();
            if let Some((time, site)) = bucket.written.remove(&path) {
                let series = Object::parse(path.as_ref(), 0).map(|object| object.series);
                let changes_of = |site: usize| {
                    let written = bucket.written.iter().filter(move |(_, (_, writer))| *writer == site);
                    let objects = written.filter_map(|(path, _)| Object::parse(path.as_ref(), 0));
                    objects.filter(|object| Some(object.series) == series && !object.is_base)
                };
                // A copy that has all changes in the backup cannot be told from a restart of the original.
                let first_own = changes_of(access.site()).map(|object| object.from_index).min();
                let is_continued = first_own.is_some_and(|own| changes_of(site).all(|object| object.to.index <= own));
                let (name, age) = (path.to_string(), now() - time);
                let is_from_other_site = site != access.site() && !is_continued;
                bucket.deletions.push(Deletion { name, age, is_from_other_site });
            }
            Ok(path)
        };
        OBJECTS.delete_stream(paths.and_then(move |path| std::future::ready(note(path))).boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.fault().map_or_else(|e| futures_util::stream::iter([Err(e)]).boxed(), |_| OBJECTS.list(prefix))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.fault()?;
        OBJECTS.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(error("members copy no objects"))
    }
}
