//! Remembers who has made each change of keys through this member. `node::blame` answers questions about it.
//!
//! Authors are not in the raft log, because its format must stay that of etcd. The member that receives a write
//! records its revision, its time and its client in the file `member/authors`. When this file is full, it replaces
//! `member/authors.old`. Nothing depends on these files: they are not synced, and after a crash up to a second is
//! missing.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
};

use actd_client::pb::etcdserverpb::{ResponseOp, response_op};
use actd_kit::actor::Owner;
use actd_store::request::Response;
use prost::Message;
use serde::{Deserialize, Serialize};

/// Maximum size of each of the two files. Each has room for about ten million changes.
const FILE_BYTES_MAX: u64 = 32 << 20;
/// Begins each file. It contains the version of the format.
const HEADER: &[u8] = b"actd authors 1\n";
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

/// A change that is not saved yet.
pub struct Change {
    pub revision: i64,
    pub unix_secs: u64,
    pub owner: Option<Owner>,
    pub address: Option<SocketAddr>,
}

pub struct Files {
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
        let (_, revisions) = groups.entry(group).or_insert((change, Vec::new()));
        revisions.push(change.revision);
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
fn read_records(file: &[u8], mut visit: impl FnMut(Record)) -> usize {
    let Some(mut content) = file.strip_prefix(HEADER) else { return 0 };
    let mut valid_bytes = HEADER.len();
    while !content.is_empty()
        && let Ok(record) = Record::decode_length_delimited(&mut content)
    {
        visit(record);
        valid_bytes = file.len() - content.len();
    }
    valid_bytes
}

fn old_path(path: &Path) -> PathBuf {
    path.with_extension("old")
}

impl Files {
    /// Opens the file, and removes an incomplete record at its end.
    pub fn open(path: &Path) -> io::Result<Self> {
        let content = match fs::read(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            content => content?,
        };
        let bytes = read_records(&content, |_| {}) as u64;
        let newest = File::options().append(true).create(true).open(path)?;
        newest.set_len(bytes)?;
        Ok(Self { path: path.to_owned(), newest, bytes })
    }

    pub fn save(&mut self, changes: &[Change]) -> io::Result<()> {
        self.append(&to_records(changes))
    }

    /// Returns the authors of these changes, as far as the files contain them. Reads up to 64 MiB from the disk.
    pub fn find(&self, revisions: &BTreeSet<i64>) -> Vec<Author> {
        let (Some(first), Some(last)) = (revisions.first(), revisions.last()) else { return Vec::new() };
        let mut found = Vec::new();
        for path in [old_path(&self.path), self.path.clone()] {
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

    fn append(&mut self, records: &[Record]) -> io::Result<()> {
        let mut content: Vec<u8> = records.iter().flat_map(Message::encode_length_delimited_to_vec).collect();
        if self.bytes > 0 && self.bytes + content.len() as u64 > FILE_BYTES_MAX {
            fs::rename(&self.path, old_path(&self.path))?;
            *self = Self::open(&self.path)?;
        }
        if self.bytes == 0 {
            content.splice(..0, HEADER.iter().copied());
        }
        if let Err(e) = self.newest.write_all(&content) {
            // Remove the incomplete record, because it would make all later ones unreadable.
            self.newest.set_len(self.bytes)?;
            return Err(e);
        }
        self.bytes += content.len() as u64;
        Ok(())
    }
}

/// Returns whether a request has changed keys. If not, the revision in its response belongs to another change.
pub fn has_changed_keys(response: &Response) -> bool {
    fn has_changed(op: &ResponseOp, depth: usize) -> bool {
        match &op.response {
            Some(response_op::Response::ResponsePut(_)) => true,
            Some(response_op::Response::ResponseDeleteRange(deleted)) => deleted.deleted > 0,
            Some(response_op::Response::ResponseTxn(txn)) => {
                depth > 0 && txn.responses.iter().any(|op| has_changed(op, depth - 1))
            }
            _ => false,
        }
    }
    /// Transactions that are nested deeper are refused.
    const DEPTH_MAX: usize = 128;
    match response {
        Response::Put(_) => true,
        Response::DeleteRange(deleted) => deleted.deleted > 0,
        Response::Txn(txn) => txn.responses.iter().any(|op| has_changed(op, DEPTH_MAX)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(revision: i64, owner: Option<&Owner>, address: &str) -> Change {
        Change { revision, unix_secs: 1, owner: owner.cloned(), address: address.parse().ok() }
    }

    fn names(authors: &Files, revisions: impl IntoIterator<Item = i64>) -> Vec<(i64, String)> {
        let found = authors.find(&revisions.into_iter().collect());
        found.into_iter().map(|author| (author.revision, author.name)).collect()
    }

    #[test]
    fn authors_survive_a_restart_and_a_torn_record() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("authors");
        let (alice, bob) = (Owner::new(1, "alice"), Owner::new(2, "bob"));
        let mut authors = Files::open(&path).unwrap();
        authors.save(&[7, 3, 5].map(|revision| change(revision, Some(&alice), "10.0.0.1:5"))).unwrap();
        authors.save(&[change(4, Some(&bob), ""), change(9, None, "")]).unwrap();
        let expected = [(4, "bob".to_owned()), (5, "alice".to_owned()), (9, MEMBER.to_owned())];
        let sorted = |mut found: Vec<(i64, String)>| {
            found.sort();
            found
        };
        assert_eq!(sorted(names(&authors, [4, 5, 6, 9])), expected);
        assert_eq!(authors.find(&[3].into())[0].address, "10.0.0.1:5");

        let len = fs::metadata(&path).unwrap().len();
        File::options().append(true).open(&path).unwrap().write_all(&[50, 1, 2, 3]).unwrap();
        let mut authors = Files::open(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), len);
        authors.save(&[change(10, Some(&bob), "")]).unwrap();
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
        let authors = Files::open(&path).unwrap();
        assert!(names(&authors, [0]).is_empty());
        assert_eq!(names(&authors, [70, 99]).len(), 2);
    }
}
