//! Remembers who has made each change of keys through this member. [`super::blame`] answers questions about it.
//!
//! The log of the cluster does not contain this, so that it stays the same as etcd's. The member that has received a write
//! notes its revision, its time and its client in the file `member/authors`. When this file is full, it replaces
//! `member/authors.old`. Nothing depends on these files: they are not synced, and after a crash up to a second is missing.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use prost::Message;
use serde::{Deserialize, Serialize};

use super::members::unix_secs;
use crate::{
    actor::Owner,
    pb::etcdserverpb::{ResponseOp, response_op},
    request::Response,
};

/// Maximum size of each of the two files. Each has room for about ten million changes.
const FILE_BYTES_MAX: u64 = 32 << 20;
/// Maximum number of changes in memory. More changes are only in memory while the disk does not respond.
const UNSAVED_MAX: usize = 100_000;
/// The author of changes that the member itself makes.
const MEMBER: &str = "(expired lease)";

/// Who has made a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    pub revision: i64,
    pub unix_secs: u64,
    /// The user, or else the name in the client's certificate, or else its address.
    pub name: String,
    /// Empty for a Unix socket.
    pub address: String,
}

#[derive(Default)]
pub struct Authors {
    unsaved: Mutex<Vec<Change>>,
    /// Held while the files are read or written.
    files: Mutex<Option<Files>>,
    has_failed: AtomicBool,
}

struct Change {
    revision: i64,
    unix_secs: u64,
    owner: Option<Owner>,
    address: Option<SocketAddr>,
}

struct Files {
    path: PathBuf,
    newest: File,
    bytes: u64,
}

/// All changes of a client within one second.
#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(uint64, tag = "1")]
    unix_secs: u64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    address: String,
    /// The first revision, and then the difference of each revision to the previous one.
    #[prost(uint64, repeated, tag = "4")]
    revisions: Vec<u64>,
}

impl Record {
    fn authors(self) -> impl Iterator<Item = Author> {
        let Self { unix_secs, name, address, revisions } = self;
        let revisions = revisions.into_iter().scan(0_i64, |last, difference| {
            *last = last.wrapping_add(difference as i64);
            Some(*last)
        });
        revisions.map(move |revision| Author { revision, unix_secs, name: name.clone(), address: address.clone() })
    }
}

/// Groups changes by time and client.
fn to_records(changes: &[Change]) -> Vec<Record> {
    let mut groups: BTreeMap<_, (&Change, Vec<i64>)> = BTreeMap::new();
    for change in changes {
        let group = (change.unix_secs, change.owner.as_ref().map(Owner::id), change.address);
        groups.entry(group).or_insert((change, Vec::new())).1.push(change.revision);
    }
    let record = |(Change { unix_secs, owner, address, .. }, mut revisions): (&Change, Vec<i64>)| {
        let name = owner.as_ref().map_or(MEMBER, |owner| &owner.name);
        revisions.sort_unstable();
        let previous = [0].into_iter().chain(revisions.iter().copied());
        let differences = revisions.iter().zip(previous).map(|(revision, previous)| (revision - previous) as u64);
        let address = address.map_or_else(String::new, |address| address.to_string());
        Record { unix_secs: *unix_secs, name: name.to_owned(), address, revisions: differences.collect() }
    };
    groups.into_values().map(record).collect()
}

/// Passes the records in a file to `visit`, up to the first incomplete one. Returns the size of the complete ones. In
/// memory, a record is eight times as large as in the file, so only one is decoded at a time.
fn read_records(mut content: &[u8], mut visit: impl FnMut(Record)) -> usize {
    let (mut valid_bytes, total) = (0, content.len());
    while !content.is_empty()
        && let Ok(record) = Record::decode_length_delimited(&mut content)
    {
        visit(record);
        valid_bytes = total - content.len();
    }
    valid_bytes
}

fn old_path(path: &Path) -> PathBuf {
    path.with_extension("old")
}

impl Files {
    /// Opens the file, and removes an incomplete record at its end.
    fn open(path: &Path) -> io::Result<Self> {
        let content = match fs::read(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            content => content?,
        };
        let bytes = read_records(&content, |_| {}) as u64;
        let newest = File::options().append(true).create(true).open(path)?;
        newest.set_len(bytes)?;
        Ok(Self { path: path.to_owned(), newest, bytes })
    }

    fn append(&mut self, records: &[Record]) -> io::Result<()> {
        let content: Vec<u8> = records.iter().flat_map(Message::encode_length_delimited_to_vec).collect();
        if self.bytes > 0 && self.bytes + content.len() as u64 > FILE_BYTES_MAX {
            fs::rename(&self.path, old_path(&self.path))?;
            *self = Self::open(&self.path)?;
        }
        if let Err(e) = self.newest.write_all(&content) {
            // Nothing after an incomplete record could be read.
            self.newest.set_len(self.bytes)?;
            return Err(e);
        }
        self.bytes += content.len() as u64;
        Ok(())
    }
}

/// Returns whether a request has changed keys. If not, the revision in its response belongs to another change.
pub fn has_changed_keys(response: &Response) -> bool {
    fn has_changed((op, depth): (&ResponseOp, usize)) -> bool {
        match &op.response {
            Some(response_op::Response::ResponsePut(_)) => true,
            Some(response_op::Response::ResponseDeleteRange(deleted)) => deleted.deleted > 0,
            Some(response_op::Response::ResponseTxn(txn)) => {
                depth > 0 && txn.responses.iter().any(|op| has_changed((op, depth - 1)))
            }
            _ => false,
        }
    }
    /// Transactions that are nested deeper are refused.
    const DEPTH_MAX: usize = 128;
    match response {
        Response::Put(_) => true,
        Response::DeleteRange(deleted) => deleted.deleted > 0,
        Response::Txn(txn) => txn.responses.iter().any(|op| has_changed((op, DEPTH_MAX))),
        _ => false,
    }
}

impl Authors {
    /// Uses the file at `path` from now on.
    pub fn open(&self, path: &Path) {
        match Files::open(path) {
            Ok(files) => *lock(&self.files) = Some(files),
            Err(e) => tracing::warn!(
                path = %path.display(),
                "cannot open the file with the authors of changes, so `actdctl blame` will not know them: {e}"
            ),
        }
    }

    pub fn add(&self, revision: i64, owner: Option<Owner>, address: Option<SocketAddr>) {
        let mut unsaved = lock(&self.unsaved);
        if unsaved.len() < UNSAVED_MAX {
            unsaved.push(Change { revision, unix_secs: unix_secs(), owner, address });
        }
    }

    /// Whether [`Self::save`] has something to do.
    pub fn has_unsaved(&self) -> bool {
        !lock(&self.unsaved).is_empty()
    }

    /// Writes all new changes to the file. This may have to wait for the disk.
    pub fn save(&self) {
        // While the files are locked, `find` misses no change that is neither in memory nor in the file.
        let mut files = lock(&self.files);
        let changes = std::mem::take(&mut *lock(&self.unsaved));
        let Some(files) = files.as_mut().filter(|_| !changes.is_empty()) else { return };
        if let Err(e) = files.append(&to_records(&changes))
            && !self.has_failed.swap(true, Relaxed)
        {
            tracing::warn!("cannot save who has changed keys, so `actdctl blame` will not know it: {e}");
        }
    }

    /// Returns the authors of these changes, as far as this member knows them. Reads up to 64 MiB from the disk.
    pub fn find(&self, revisions: &BTreeSet<i64>) -> Vec<Author> {
        self.save();
        let files = lock(&self.files);
        let Some(files) = &*files else { return Vec::new() };
        let (Some(first), Some(last)) = (revisions.first(), revisions.last()) else { return Vec::new() };
        let mut found = Vec::new();
        for path in [old_path(&files.path), files.path.clone()] {
            read_records(&fs::read(path).unwrap_or_default(), |record| {
                let lowest = record.revisions.first().copied().unwrap_or_default() as i64;
                let highest = lowest.saturating_add(record.revisions.iter().skip(1).sum::<u64>() as i64);
                if lowest <= *last && highest >= *first {
                    found.extend(record.authors().filter(|author| revisions.contains(&author.revision)));
                }
            });
        }
        found
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(authors: &Authors, revisions: impl IntoIterator<Item = i64>) -> Vec<(i64, String)> {
        let found = authors.find(&revisions.into_iter().collect());
        found.into_iter().map(|author| (author.revision, author.name)).collect()
    }

    #[test]
    fn authors_survive_a_restart_and_a_torn_record() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("authors");
        let (alice, bob) = (Owner::new(1, "alice"), Owner::new(2, "bob"));
        let authors = Authors::default();
        authors.add(1, Some(alice.clone()), None);
        assert!(names(&authors, [1]).is_empty(), "there is no file");
        authors.open(&path);
        for revision in [7, 3, 5] {
            authors.add(revision, Some(alice.clone()), "10.0.0.1:5".parse().ok());
        }
        authors.add(4, Some(bob.clone()), None);
        authors.add(9, None, None);
        let expected = [(4, "bob".to_owned()), (5, "alice".to_owned()), (9, MEMBER.to_owned())];
        let sorted = |mut found: Vec<(i64, String)>| {
            found.sort();
            found
        };
        assert_eq!(sorted(names(&authors, [4, 5, 6, 9])), expected);
        assert_eq!(authors.find(&[3].into())[0].address, "10.0.0.1:5");

        let len = fs::metadata(&path).unwrap().len();
        File::options().append(true).open(&path).unwrap().write_all(&[50, 1, 2, 3]).unwrap();
        let authors = Authors::default();
        authors.open(&path);
        assert_eq!(fs::metadata(&path).unwrap().len(), len);
        authors.add(10, Some(bob), None);
        assert_eq!(sorted(names(&authors, [4, 5, 9, 10])).len(), 4);
    }

    #[test]
    fn the_files_have_a_limited_size() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("authors");
        let mut files = Files::open(&path).unwrap();
        let record = |n: u64| Record { revisions: vec![n], name: "x".repeat(1 << 20), ..Record::default() };
        for n in 0..100 {
            files.append(&[record(n)]).unwrap();
        }
        let sizes = [&path, &old_path(&path)].map(|path| fs::metadata(path).unwrap().len());
        assert!(sizes.iter().all(|bytes| *bytes <= FILE_BYTES_MAX) && sizes.iter().sum::<u64>() > FILE_BYTES_MAX);
        let authors = Authors::default();
        authors.open(&path);
        assert!(names(&authors, [0]).is_empty());
        assert_eq!(names(&authors, [70, 99]).len(), 2);
    }
}
