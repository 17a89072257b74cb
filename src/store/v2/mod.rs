//! The keys of etcd's v2 API: directories, keys that expire, and a history of recent changes. The v3 API has separate
//! keys.
//!
//! [`Store`] is the replicated state, and applies one [`Request`] at a time. It uses no clock, threads or sockets. The
//! current time is part of each request. `form.rs` reads the parameters of HTTP requests.
//!
//! Other modules handle HTTP and JSON (`v2_api`), and write requests into the log (`node::v2`).
//!
//! - **Writes** go through the same log, in etcd's v2 format with the time of the proposing member. The applier changes
//!   the directory tree, which is part of the view, and stores it in a bucket of its own. Members without `--enable-v2`
//!   apply these entries, too.
//! - **Watches** read the recent changes, which are replicated and stored as well. So a client can go on with another
//!   member. Each change of a v2 key wakes all waiting clients. Other changes wake none.
//! - **Expiration.** The leader writes an entry with its time when a key has expired.
//! - **etcd cannot read these entries.** The first write asks every member whether it supports them, and the applier
//!   checks that the members are still the same. Afterwards a new member gets no data before it has answered this
//!   question (`membership::v2`).

use std::sync::Arc;

use bytes::{Buf, Bytes};
use prost::{
    DecodeError, Message,
    encoding::{DecodeContext, WireType, decode_key, skip_field},
};

use crate::text;

pub(crate) mod event_filter;
pub mod form;
mod path;
mod store;

pub use event_filter::Watch;
pub use path::Path;
pub use store::{Counts, Store};

#[cfg(test)]
mod tests;

/// A v2 request in the format in which etcd writes it into the log. Required fields are always written, even if they
/// have their default value.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    #[prost(uint64, required, tag = "1")]
    pub id: u64,
    /// In the log: `PUT`, `POST`, `DELETE` or `SYNC`. `SYNC` deletes expired keys and directories.
    #[prost(string, required, tag = "2")]
    pub method: String,
    /// Path of the key or directory. Begins with [`CLIENT_KEYS_PREFIX`].
    #[prost(string, required, tag = "3")]
    pub path: String,
    #[prost(string, required, tag = "4")]
    pub value: String,
    #[prost(bool, required, tag = "5")]
    pub dir: bool,
    #[prost(string, required, tag = "6")]
    pub prev_value: String,
    #[prost(uint64, required, tag = "7")]
    pub prev_index: u64,
    #[prost(bool, optional, tag = "8")]
    pub prev_exist: Option<bool>,
    /// Expiration time of the key or directory in Unix nanoseconds. 0 means never.
    #[prost(int64, required, tag = "9")]
    pub expiration: i64,
    #[prost(bool, required, tag = "10")]
    pub wait: bool,
    #[prost(uint64, required, tag = "11")]
    pub since: u64,
    #[prost(bool, required, tag = "12")]
    pub recursive: bool,
    #[prost(bool, required, tag = "13")]
    pub sorted: bool,
    #[prost(bool, required, tag = "14")]
    pub quorum: bool,
    /// Time at which the request was proposed, in Unix nanoseconds.
    #[prost(int64, required, tag = "15")]
    pub time: i64,
    #[prost(bool, required, tag = "16")]
    pub stream: bool,
    #[prost(bool, optional, tag = "17")]
    pub refresh: Option<bool>,
    /// Ids of the members that can apply v2 requests. Only the first v2 write of a cluster contains this list. That
    /// write is refused if a member of the cluster is missing from the list. etcd does not have this field.
    #[prost(uint64, repeated, tag = "1000")]
    pub supported_by: Vec<u64>,
}

/// Field number of `supported_by`. All other length-delimited fields of a request are texts.
const SUPPORTED_BY_TAG: u32 = 1000;

impl Request {
    /// Returns how many bytes of the space quota this request needs.
    pub fn cost(&self) -> u64 {
        let needs_space = self.method == "PUT" || self.method == "POST";
        if needs_space { (self.path.len() + self.value.len()) as u64 } else { 0 }
    }

    /// Decodes a request. Replaces invalid bytes in texts, because etcd 3.4 also writes texts that are not UTF-8.
    pub(crate) fn decode_lossy(data: &[u8]) -> Result<Self, DecodeError> {
        let mut left = Bytes::copy_from_slice(data);
        let mut valid = Vec::with_capacity(data.len());
        while left.has_remaining() {
            let field = left.clone();
            let (tag, wire) = decode_key(&mut left)?;
            if wire == WireType::LengthDelimited && tag != SUPPORTED_BY_TAG {
                let text = text::read_length_delimited(&mut left)?;
                prost::encoding::string::encode(tag, &String::from_utf8_lossy(&text).into_owned(), &mut valid);
            } else {
                skip_field(wire, tag, &mut left, DecodeContext::default())?;
                valid.extend_from_slice(&field[..field.len() - left.len()]);
            }
        }
        Self::decode(&*valid)
    }
}

/// In the log, the paths of all client keys begin with this prefix, as in etcd.
pub const CLIENT_KEYS_PREFIX: &str = "/1";

/// A v2 key or directory. `created` and `modified` are indexes of changes, not times.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Node {
    #[prost(uint64, tag = "1")]
    pub created: u64,
    #[prost(uint64, tag = "2")]
    pub modified: u64,
    /// Expiration time in Unix nanoseconds. 0 means never.
    #[prost(int64, tag = "3")]
    pub expiration: i64,
    #[prost(bool, tag = "4")]
    pub dir: bool,
    /// The value of a key. `None` for a directory. Clones share the bytes.
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub value: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum Action {
    Get = 0,
    Create = 1,
    Set = 2,
    Update = 3,
    Delete = 4,
    CompareAndSwap = 5,
    CompareAndDelete = 6,
    Expire = 7,
}

impl Action {
    /// etcd's name of the action.
    pub fn name(self) -> &'static str {
        match self {
            Action::Get => "get",
            Action::Create => "create",
            Action::Set => "set",
            Action::Update => "update",
            Action::Delete => "delete",
            Action::CompareAndSwap => "compareAndSwap",
            Action::CompareAndDelete => "compareAndDelete",
            Action::Expire => "expire",
        }
    }
}

/// A change of a v2 key or directory, as clients see it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Event {
    #[prost(enumeration = "Action", tag = "1")]
    pub action: i32,
    #[prost(string, tag = "2")]
    pub path: String,
    /// The node after the change. Its modification index is the index of the event.
    #[prost(message, required, tag = "3")]
    pub node: Node,
    #[prost(message, optional, tag = "4")]
    pub prev_node: Option<Node>,
    /// Whether the request only sets a new expiration time. Such a change is not reported to watchers.
    #[prost(bool, tag = "5")]
    pub refresh: bool,
    /// Time of the change in Unix nanoseconds.
    #[prost(int64, tag = "6")]
    pub time: i64,
}

impl Event {
    fn new(action: Action, path: &Path, node: Node, prev_node: Option<Arc<Node>>, request: &Request) -> Self {
        Self {
            action: action.into(),
            path: path.as_str().to_owned(),
            node,
            prev_node: prev_node.map(Arc::unwrap_or_clone),
            refresh: request.refresh(),
            time: request.time,
        }
    }

    pub fn has_created_node(&self) -> bool {
        self.action() == Action::Create || (self.action() == Action::Set && self.prev_node.is_none())
    }
}

/// The error codes of the v2 API, with the same numbers as in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorCode {
    KeyNotFound = 100,
    TestFailed = 101,
    NotFile = 102,
    NotDir = 104,
    NodeExist = 105,
    RootReadOnly = 107,
    DirNotEmpty = 108,
    Unauthorized = 110,
    PrevValueRequired = 201,
    TtlNotANumber = 202,
    IndexNotANumber = 203,
    InvalidField = 209,
    InvalidForm = 210,
    RefreshValue = 211,
    RefreshTtlRequired = 212,
    Raft = 300,
    EventIndexCleared = 401,
}

impl ErrorCode {
    /// Returns the text that etcd uses for this error code.
    pub fn message(self) -> &'static str {
        match self {
            ErrorCode::KeyNotFound => "Key not found",
            ErrorCode::TestFailed => "Compare failed",
            ErrorCode::NotFile => "Not a file",
            ErrorCode::NotDir => "Not a directory",
            ErrorCode::NodeExist => "Key already exists",
            ErrorCode::RootReadOnly => "Root is read only",
            ErrorCode::DirNotEmpty => "Directory not empty",
            ErrorCode::Unauthorized => "The request requires user authentication",
            ErrorCode::PrevValueRequired => "PrevValue is Required in POST form",
            ErrorCode::TtlNotANumber => "The given TTL in POST form is not a number",
            ErrorCode::IndexNotANumber => "The given index in POST form is not a number",
            ErrorCode::InvalidField => "Invalid field",
            ErrorCode::InvalidForm => "Invalid POST form",
            ErrorCode::RefreshValue => "Value provided on refresh",
            ErrorCode::RefreshTtlRequired => "A TTL must be provided on refresh",
            ErrorCode::Raft => "Raft Internal Error",
            ErrorCode::EventIndexCleared => "The event in requested index is outdated and cleared",
        }
    }
}

/// The error of a v2 request, as clients see it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} ({cause})", code.message())]
pub struct Error {
    pub code: ErrorCode,
    pub cause: String,
    /// Index of the newest change when the error occurred. 0 if the request did not reach the store.
    pub index: u64,
}

/// Maximum length of a path in bytes. A path is part of a row's key, and etcd's database files limit the length of
/// keys.
const PATH_BYTES_MAX: usize = 4096;
/// Maximum number of directories above a key. A recursive listing needs stack space for each of them, so without this
/// limit the stack could overflow.
const PATH_DEPTH_MAX: usize = 100;

/// Refuses paths that are too long or too deep to be stored and listed.
fn check_path(path: &Path) -> Result<(), Error> {
    let invalid = |text: String| Err(Error::new(ErrorCode::InvalidForm, text));
    if path.as_str().len() > PATH_BYTES_MAX {
        return invalid(format!("the path of a key can have at most {PATH_BYTES_MAX} bytes"));
    }
    if path.parents().count() > PATH_DEPTH_MAX {
        return invalid(format!("a key can be at most {PATH_DEPTH_MAX} directories deep"));
    }
    Ok(())
}

impl Error {
    pub fn new(code: ErrorCode, cause: impl Into<String>) -> Self {
        Self { code, cause: cause.into(), index: 0 }
    }
}
