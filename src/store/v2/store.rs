//! The replicated state of the v2 API: its keys, directories and recent events. As in etcd, keys and directories are
//! called nodes.

use std::{
    ops::Bound::{Excluded, Unbounded},
    sync::Arc,
};

use bytes::Bytes;
use imbl::{OrdMap, OrdSet, Vector};
use prost::Message;

use super::{Action, CLIENT_KEYS_PREFIX, Error, ErrorCode, Event, Node, Path, Request};
use crate::{
    storage::{self, Bucket, Storage, WriteBatch},
    v2::event_filter::RecordedEvent,
};

/// A new watch can start at most this many events in the past. etcd has the same limit.
const EVENTS_FOR_NEW_WATCHES: u64 = 1000;
/// Maximum number of stored events. It is higher than [`EVENTS_FOR_NEW_WATCHES`], so that running watches miss nothing
/// if many changes are applied at once.
const EVENTS_MAX: usize = 20_000;
/// Maximum total size of the stored events.
const EVENT_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of expired keys and directories that one `SYNC` request removes, so that other requests do not wait
/// long for it. The next `SYNC` request removes more.
const EXPIRED_PER_REQUEST: usize = 5_000;

/// Row keys in `Bucket::V2`. The state has a single row. Row keys of events begin with `e`, those of nodes with `n`.
const STATE_KEY: &[u8] = b"state";
const EVENT_KEY_PREFIX: u8 = b'e';
const NODE_KEY_PREFIX: u8 = b'n';

/// Minimum expiration time in Unix nanoseconds (the start of the year 2000). A new node with an earlier expiration time
/// never expires. etcd has the same rule.
const EXPIRATION_MIN: i64 = 946_684_800_000_000_000;

/// All v2 keys and directories, and the recent events. Clones share their data.
#[derive(Clone, Debug, Default)]
pub struct Store {
    state: State,
    /// All keys and directories except the root.
    nodes: OrdMap<Path, Arc<Node>>,
    expirations: OrdSet<(i64, Path)>,
    history: Vector<RecordedEvent>,
    /// Approximate size of the nodes.
    node_bytes: u64,
    /// Approximate size of the events.
    event_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct State {
    /// Number of changes so far. This is also the index of the newest change.
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(message, required, tag = "2")]
    counts: Counts,
}

/// Numbers of v2 requests by type and outcome. Clients can read them as statistics.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Counts {
    #[prost(uint64, tag = "1")]
    pub sets: u64,
    #[prost(uint64, tag = "2")]
    pub sets_failed: u64,
    #[prost(uint64, tag = "3")]
    pub deletes: u64,
    #[prost(uint64, tag = "4")]
    pub deletes_failed: u64,
    #[prost(uint64, tag = "5")]
    pub updates: u64,
    #[prost(uint64, tag = "6")]
    pub updates_failed: u64,
    #[prost(uint64, tag = "7")]
    pub creates: u64,
    #[prost(uint64, tag = "8")]
    pub creates_failed: u64,
    #[prost(uint64, tag = "9")]
    pub swaps: u64,
    #[prost(uint64, tag = "10")]
    pub swaps_failed: u64,
    #[prost(uint64, tag = "11")]
    pub compared_deletes: u64,
    #[prost(uint64, tag = "12")]
    pub compared_deletes_failed: u64,
    #[prost(uint64, tag = "13")]
    pub expired: u64,
}

impl Counts {
    /// The number of writes of each action, including failed ones.
    pub fn writes(&self) -> [(Action, u64); 6] {
        [
            (Action::Set, self.sets + self.sets_failed),
            (Action::Create, self.creates + self.creates_failed),
            (Action::Update, self.updates + self.updates_failed),
            (Action::Delete, self.deletes + self.deletes_failed),
            (Action::CompareAndSwap, self.swaps + self.swaps_failed),
            (Action::CompareAndDelete, self.compared_deletes + self.compared_deletes_failed),
        ]
    }

    fn count(&mut self, action: Action, succeeded: bool) {
        let (successes, failures) = match action {
            Action::Set => (&mut self.sets, &mut self.sets_failed),
            Action::Delete => (&mut self.deletes, &mut self.deletes_failed),
            Action::Update => (&mut self.updates, &mut self.updates_failed),
            Action::Create => (&mut self.creates, &mut self.creates_failed),
            Action::CompareAndSwap => (&mut self.swaps, &mut self.swaps_failed),
            Action::CompareAndDelete => (&mut self.compared_deletes, &mut self.compared_deletes_failed),
            Action::Get | Action::Expire => return,
        };
        let counter = if succeeded { successes } else { failures };
        *counter += 1;
    }
}

impl Store {
    pub fn load(storage: &dyn Storage) -> Result<Self, storage::Error> {
        let mut store = Self::default();
        let damaged = || storage::Error::Fatal("a row of the v2 bucket is damaged".to_owned());
        storage.try_scan(Bucket::V2, &[], &[], |key, value| {
            store.add_row(key, value).map(|()| true).ok_or_else(damaged)
        })?;
        Ok(store)
    }

    fn add_row(&mut self, key: &[u8], value: Bytes) -> Option<()> {
        match key.split_first()? {
            _ if key == STATE_KEY => self.state = State::decode(value).ok()?,
            (&EVENT_KEY_PREFIX, _) => {
                let event = Arc::new(Event::decode(value).ok()?);
                self.event_bytes += event_bytes(&event);
                self.history.push_back(RecordedEvent { event, removed: None });
            }
            (&NODE_KEY_PREFIX, path) => {
                let path = Path::from_normal_form(std::str::from_utf8(path).ok()?);
                let node = Node::decode(value).ok()?;
                if node.expiration != 0 {
                    self.expirations.insert((node.expiration, path.clone()));
                }
                self.node_bytes += node_bytes(&path, &node);
                self.nodes.insert(path, Arc::new(node));
            }
            _ => return None,
        }
        Some(())
    }

    /// Returns whether a row of `Bucket::V2` contains a key or directory.
    pub fn is_node_row(key: &[u8]) -> bool {
        key.first() == Some(&NODE_KEY_PREFIX)
    }

    /// Returns whether a row of `Bucket::V2` can be decoded.
    pub fn is_valid_row(key: &[u8], value: &Bytes) -> bool {
        Self::default().add_row(key, value.clone()).is_some()
    }

    /// Returns the index of the newest change, or 0 if there was none.
    pub fn index(&self) -> u64 {
        self.state.index
    }

    pub fn counts(&self) -> &Counts {
        &self.state.counts
    }

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns the approximate size of all keys, which counts towards the quota. The events do not count, because
    /// clients cannot free their space by deleting keys.
    pub fn bytes(&self) -> u64 {
        self.node_bytes
    }

    /// Returns the time at which the next key or directory expires, in Unix nanoseconds.
    pub fn next_expiration(&self) -> Option<i64> {
        self.expirations.get_min().map(|(time, _)| *time)
    }

    /// Returns the index of the oldest event in the history.
    pub(super) fn history_start(&self) -> u64 {
        self.history.front().map_or(1, RecordedEvent::index)
    }

    /// Returns the index of the oldest event with which a new watch can begin.
    pub(super) fn first_index_for_new_watches(&self) -> u64 {
        self.history_start().max((self.state.index + 1).saturating_sub(EVENTS_FOR_NEW_WATCHES))
    }

    pub(super) fn events_from(&self, index: u64) -> impl Iterator<Item = &RecordedEvent> {
        // The index of each event is one higher than that of the event before it.
        let skipped = index.saturating_sub(self.history_start());
        self.history.iter().skip(usize::try_from(skipped).unwrap_or(usize::MAX))
    }

    /// Finds a key or directory. The root cannot be found, because it is not stored.
    fn find(&self, path: &Path) -> Result<&Arc<Node>, Error> {
        if let Some(node) = self.nodes.get(path) {
            return Ok(node);
        }
        for parent in path.parents() {
            match self.nodes.get(&parent) {
                None => return Err(self.error(ErrorCode::KeyNotFound, &parent)),
                Some(node) if !node.dir => return Err(self.error(ErrorCode::NotDir, &parent)),
                Some(_) => {}
            }
        }
        Err(self.error(ErrorCode::KeyNotFound, path))
    }

    fn error(&self, code: ErrorCode, path: &Path) -> Error {
        self.error_with(code, path.as_str())
    }

    fn error_with(&self, code: ErrorCode, cause: impl Into<String>) -> Error {
        Error { index: self.state.index, ..Error::new(code, cause) }
    }

    /// Returns a key or a directory, which can be the root.
    pub fn get(&self, path: &Path) -> Result<Arc<Node>, Error> {
        if path.is_root() { Ok(Arc::new(Node { dir: true, ..Node::default() })) } else { self.find(path).cloned() }
    }

    /// Returns the nodes directly in the directory `dir`, sorted by name. Hidden nodes, whose names begin with `_`, are
    /// included only if `include_hidden` is set.
    pub fn children(&self, dir: &Path, include_hidden: bool) -> impl Iterator<Item = (Path, Arc<Node>)> {
        let mut last = dir.clone();
        std::iter::from_fn(move || {
            loop {
                // Begin with the first child, or after the previous child and everything in it.
                let mut range = if last == *dir {
                    self.nodes.range((Excluded(last.clone()), Unbounded))
                } else {
                    self.nodes.range(last.subtree_end()..)
                };
                let (path, node) = range.next().filter(|(path, _)| path.is_below(dir))?;
                last = path.clone();
                if include_hidden || !path.is_hidden() {
                    return Some((path.clone(), node.clone()));
                }
            }
        })
    }

    /// Applies a request and returns its event. Returns `None` for a `SYNC` request, which has no answer.
    pub fn apply(&mut self, request: &Request, batch: &mut WriteBatch) -> Result<Option<Arc<Event>>, Error> {
        if request.method == "SYNC" {
            self.remove_expired(request.time, batch);
            batch.put(Bucket::V2, STATE_KEY, self.state.encode_to_vec());
            return Ok(None);
        }
        let path = Path::new(request.path.strip_prefix(CLIENT_KEYS_PREFIX).unwrap_or(&request.path));
        super::check_path(&path).map_err(|e| self.error_with(e.code, e.cause))?;
        let has_comparison = request.prev_index > 0 || !request.prev_value.is_empty();
        let action = match (&*request.method, request.prev_exist) {
            ("DELETE", _) if has_comparison => Action::CompareAndDelete,
            ("DELETE", _) => Action::Delete,
            ("POST", _) | (_, Some(false)) => Action::Create,
            _ if has_comparison => Action::CompareAndSwap,
            (_, Some(true)) => Action::Update,
            (_, None) => Action::Set,
        };
        let result = match action {
            Action::Create => self.create_node(path, request, batch),
            Action::Set => self.set_key(path, request, batch),
            Action::Update | Action::CompareAndSwap => self.update_node(action, path, request, batch),
            _ => self.delete(action, path, request, batch),
        };
        self.state.counts.count(action, result.is_ok());
        // The state is not stored before the first change, so that a failed request writes no rows to an unused store.
        if self.state.index > 0 {
            batch.put(Bucket::V2, STATE_KEY, self.state.encode_to_vec());
        }
        result.map(Some)
    }

    fn create_node(&mut self, mut path: Path, request: &Request, batch: &mut WriteBatch) -> Result<Arc<Event>, Error> {
        if request.method == "POST" {
            path = path.child(&format!("{:020}", self.state.index + 1));
        }
        self.check_writable(&path)?;
        self.check_parents(&path)?;
        if self.nodes.contains_key(&path) {
            return Err(self.error(ErrorCode::NodeExist, &path));
        }
        Ok(self.insert(Action::Create, path, None, request.value.clone().into(), request, batch))
    }

    fn set_key(&mut self, path: Path, request: &Request, batch: &mut WriteBatch) -> Result<Arc<Event>, Error> {
        let old = match self.get(&path) {
            Ok(old) => Some(old),
            Err(e) if e.code == ErrorCode::KeyNotFound && !request.refresh() => None,
            Err(e) => return Err(e),
        };
        self.check_writable(&path)?;
        self.check_parents(&path)?;
        if old.as_ref().is_some_and(|old| old.dir) {
            return Err(self.error(ErrorCode::NotFile, &path));
        }
        let value = match &old {
            Some(old) if request.refresh() => old.value.clone().unwrap_or_default(),
            _ => request.value.clone().into(),
        };
        Ok(self.insert(Action::Set, path, old, value, request, batch))
    }

    /// Stores a new node in place of `prev_node`, if there was one. Creates missing directories above it.
    fn insert(
        &mut self,
        action: Action,
        path: Path,
        prev_node: Option<Arc<Node>>,
        value: Bytes,
        request: &Request,
        batch: &mut WriteBatch,
    ) -> Arc<Event> {
        let index = self.state.index + 1;
        let parents: Vec<Path> = path.parents().filter(|parent| !self.nodes.contains_key(parent)).collect();
        for parent in parents {
            self.put(parent, Node { created: index, modified: index, dir: true, ..Node::default() }, batch);
        }
        let expiration = if request.expiration < EXPIRATION_MIN { 0 } else { request.expiration };
        let value = (!request.dir).then_some(value);
        let node = Node { created: index, modified: index, expiration, dir: request.dir, value };
        self.put(path.clone(), node.clone(), batch);
        self.record(Event::new(action, &path, node, prev_node, request), &[], batch)
    }

    fn update_node(
        &mut self,
        action: Action,
        path: Path,
        request: &Request,
        batch: &mut WriteBatch,
    ) -> Result<Arc<Event>, Error> {
        self.check_writable(&path)?;
        let old = self.find(&path)?.clone();
        // The only property of a directory that can change is its expiration time.
        if old.dir && (action == Action::CompareAndSwap || !request.value.is_empty()) {
            return Err(self.error(ErrorCode::NotFile, &path));
        }
        if action == Action::CompareAndSwap {
            self.check_expected_state(&old, request)?;
        }
        let index = self.state.index + 1;
        let mut node = Node { expiration: request.expiration, ..(*old).clone() };
        if !old.dir {
            node.modified = index;
            if !request.refresh() {
                node.value = Some(request.value.clone().into());
            }
        }
        self.put(path.clone(), node.clone(), batch);
        let node = Node { modified: index, ..node };
        Ok(self.record(Event::new(action, &path, node, Some(old), request), &[], batch))
    }

    fn delete(
        &mut self,
        action: Action,
        path: Path,
        request: &Request,
        batch: &mut WriteBatch,
    ) -> Result<Arc<Event>, Error> {
        if action == Action::CompareAndDelete {
            let old = self.get(&path)?;
            if old.dir {
                return Err(self.error(ErrorCode::NotFile, &path));
            }
            self.check_expected_state(&old, request)?;
        } else {
            self.check_writable(&path)?;
            let old = self.find(&path)?;
            if old.dir && !request.dir && !request.recursive {
                return Err(self.error(ErrorCode::NotFile, &path));
            }
            let next_node = self.nodes.range((Excluded(path.clone()), Unbounded)).next();
            if old.dir && !request.recursive && next_node.is_some_and(|(next, _)| next.is_below(&path)) {
                return Err(self.error(ErrorCode::DirNotEmpty, &path));
            }
        }
        Ok(self.remove(action, path, request, batch))
    }

    /// Removes a node. If it is a directory, also removes everything in it.
    fn remove(&mut self, action: Action, path: Path, request: &Request, batch: &mut WriteBatch) -> Arc<Event> {
        let candidates = self.nodes.range(path.clone()..).map(|(found, _)| found.clone());
        let removed_paths: Vec<Path> = candidates.take_while(|found| *found == path || found.is_below(&path)).collect();
        let mut old = None;
        for removed_path in &removed_paths {
            if let Some(node) = self.nodes.remove(removed_path) {
                self.expirations.remove(&(node.expiration, removed_path.clone()));
                self.node_bytes -= node_bytes(removed_path, &node);
                old.get_or_insert(node);
            }
            batch.delete(Bucket::V2, node_row_key(removed_path));
        }
        let old = old.expect("the node was found before");
        // The answer to a delete contains the node without its value.
        let node = Node { created: old.created, modified: self.state.index + 1, dir: old.dir, ..Node::default() };
        self.record(Event::new(action, &path, node, Some(old), request), &removed_paths, batch)
    }

    /// Removes nodes whose expiration time is `now` or earlier, the earliest first.
    fn remove_expired(&mut self, now: i64, batch: &mut WriteBatch) {
        let request = Request { time: now, ..Request::default() };
        for _ in 0..EXPIRED_PER_REQUEST {
            let next = self.expirations.get_min().cloned().filter(|(time, _)| *time <= now);
            let Some((_, path)) = next else { return };
            self.remove(Action::Expire, path, &request, batch);
            self.state.counts.expired += 1;
        }
    }

    fn check_writable(&self, path: &Path) -> Result<(), Error> {
        if path.is_root() { Err(self.error_with(ErrorCode::RootReadOnly, "/")) } else { Ok(()) }
    }

    /// Fails if one of the parents of `path` is a key, because only directories can contain nodes.
    fn check_parents(&self, path: &Path) -> Result<(), Error> {
        let is_key = |parent: &Path| self.nodes.get(parent).is_some_and(|node| !node.dir);
        path.parents().find(is_key).map_or(Ok(()), |parent| Err(self.error(ErrorCode::NotDir, &parent)))
    }

    /// Checks that the node has the value and the index that the request expects.
    fn check_expected_state(&self, node: &Node, request: &Request) -> Result<(), Error> {
        let value = String::from_utf8_lossy(node.value.as_deref().unwrap_or_default());
        let index = node.modified;
        let Request { prev_value: ref expected, prev_index: expected_index, .. } = *request;
        let same_value = expected.is_empty() || *expected == value;
        let same_index = expected_index == 0 || expected_index == index;
        let cause = match (same_value, same_index) {
            (true, true) => return Ok(()),
            (true, false) => format!("[{expected_index} != {index}]"),
            (false, true) => format!("[{expected} != {value}]"),
            (false, false) => format!("[{expected} != {value}] [{expected_index} != {index}]"),
        };
        Err(self.error_with(ErrorCode::TestFailed, cause))
    }

    fn put(&mut self, path: Path, node: Node, batch: &mut WriteBatch) {
        batch.put(Bucket::V2, node_row_key(&path), node.encode_to_vec());
        if node.expiration != 0 {
            self.expirations.insert((node.expiration, path.clone()));
        }
        let expiration = node.expiration;
        let key = path.clone();
        self.node_bytes += node_bytes(&path, &node);
        if let Some(old) = self.nodes.insert(path, Arc::new(node)) {
            self.node_bytes -= node_bytes(&key, &old);
            if old.expiration != expiration {
                self.expirations.remove(&(old.expiration, key));
            }
        }
    }

    /// Adds an event to the history. If the history is full, removes the oldest events, but never the new one.
    fn record(&mut self, event: Event, removed_paths: &[Path], batch: &mut WriteBatch) -> Arc<Event> {
        self.state.index += 1;
        debug_assert_eq!(event.node.modified, self.state.index, "an event has the index of its change");
        let event = Arc::new(event);
        batch.put(Bucket::V2, event_row_key(self.state.index), event.encode_to_vec());
        self.event_bytes += event_bytes(&event);
        self.history.push_back(RecordedEvent { event: event.clone(), removed: Some(removed_paths.into()) });
        while self.history.len() > EVENTS_MAX || (self.event_bytes > EVENT_BYTES_MAX && self.history.len() > 1) {
            let Some(oldest) = self.history.pop_front() else { break };
            self.event_bytes -= event_bytes(&oldest.event);
            batch.delete(Bucket::V2, event_row_key(oldest.index()));
        }
        event
    }
}

/// Approximate size of a node in memory and on disk, without its path and value.
const NODE_OVERHEAD: usize = 64;

fn value_bytes(node: &Node) -> usize {
    node.value.as_ref().map_or(0, Bytes::len)
}

fn node_bytes(path: &Path, node: &Node) -> u64 {
    (path.as_str().len() + value_bytes(node) + NODE_OVERHEAD) as u64
}

fn event_bytes(event: &Event) -> u64 {
    let values = value_bytes(&event.node) + event.prev_node.as_ref().map_or(0, value_bytes);
    (event.path.len() + values + 2 * NODE_OVERHEAD) as u64
}

fn node_row_key(path: &Path) -> Vec<u8> {
    [&[NODE_KEY_PREFIX], path.as_str().as_bytes()].concat()
}

fn event_row_key(index: u64) -> Vec<u8> {
    [&[EVENT_KEY_PREFIX], &index.to_be_bytes()[..]].concat()
}
