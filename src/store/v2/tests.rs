//! Tests of the replicated state of the v2 API.

use super::*;
use crate::storage::{MemStorage, Storage, WriteBatch};

const SECOND: i64 = 1_000_000_000;
/// The time at which the test requests are made, in the year 2026.
const NOW: i64 = 1_767_225_600 * SECOND;

/// A v2 store under test. After each request, the stored rows are loaded again and compared with the store in memory.
struct TestStore {
    store: Store,
    storage: MemStorage,
}

impl TestStore {
    fn new() -> Self {
        Self { store: Store::default(), storage: MemStorage::new() }
    }

    fn apply(&mut self, method: &str, path: &str, form: &str) -> Result<Option<std::sync::Arc<Event>>, Error> {
        self.apply_at(NOW, method, path, form)
    }

    fn apply_at(
        &mut self,
        now: i64,
        method: &str,
        path: &str,
        form: &str,
    ) -> Result<Option<std::sync::Arc<Event>>, Error> {
        let mut parameters = form::Form::default();
        parameters.add(form)?;
        let (request, _) = parameters.to_request(method, path, now)?;
        let mut batch = WriteBatch::default();
        let result = self.store.apply(&request, &mut batch);
        self.storage.commit(batch).unwrap();
        self.check_rows();
        result
    }

    fn check_rows(&self) {
        let loaded = Store::load(&self.storage).unwrap();
        assert_eq!((loaded.index(), loaded.len()), (self.store.index(), self.store.len()));
        assert_eq!(loaded.next_expiration(), self.store.next_expiration());
        assert_eq!(loaded.history_start(), self.store.history_start());
        let all = |store: &Store| store.children(&Path::new(""), true).collect::<Vec<_>>();
        assert_eq!(all(&loaded), all(&self.store));
    }

    fn error_code(&mut self, method: &str, path: &str, form: &str) -> ErrorCode {
        self.apply(method, path, form).unwrap_err().code
    }

    fn paths_in(&self, dir: &str) -> Vec<String> {
        self.store.children(&Path::new(dir), false).map(|(path, _)| path.as_str().to_owned()).collect()
    }
}

#[test]
fn directory_listing_contains_only_direct_children() {
    let mut keys = TestStore::new();
    for path in ["/a/b/c", "/a/b-c", "/a/b!", "/a/_hidden", "/ab", "/a/z/y/x"] {
        keys.apply("PUT", path, "value=1").unwrap();
    }
    assert_eq!(keys.paths_in(""), ["/a", "/ab"]);
    assert_eq!(keys.paths_in("/a"), ["/a/b", "/a/b!", "/a/b-c", "/a/z"]);
    assert_eq!(keys.paths_in("/a/z"), ["/a/z/y"]);
    assert!(keys.paths_in("/ab").is_empty());
}

#[test]
fn directories_that_are_created_for_a_key_get_its_index() {
    let mut keys = TestStore::new();
    keys.apply("PUT", "/a/b", "value=1").unwrap();
    let directory = keys.store.get(&Path::new("/a")).unwrap();
    assert_eq!((directory.created, directory.modified), (keys.store.index(), keys.store.index()));
}

#[test]
fn deleting_a_directory_removes_its_content_and_nothing_else() {
    let mut keys = TestStore::new();
    for path in ["/a/b/c", "/a/_hidden", "/ab", "/a-b"] {
        keys.apply("PUT", path, "value=1&ttl=100").unwrap();
    }
    assert_eq!(keys.error_code("DELETE", "/a", ""), ErrorCode::NotFile);
    assert_eq!(keys.error_code("DELETE", "/a", "dir=true"), ErrorCode::DirNotEmpty);
    assert_eq!(keys.error_code("DELETE", "/", "recursive=true"), ErrorCode::RootReadOnly);
    let event = keys.apply("DELETE", "/a", "recursive=true").unwrap().unwrap();
    assert_eq!((event.action(), event.node.modified, event.node.dir), (Action::Delete, 5, true));
    assert_eq!(keys.paths_in(""), ["/a-b", "/ab"]);
    assert_eq!(keys.store.len(), 2);
}

#[test]
fn keys_expire_in_order_unless_they_are_refreshed() {
    let mut keys = TestStore::new();
    keys.apply("PUT", "/late", "value=1&ttl=20").unwrap();
    keys.apply("PUT", "/early", "value=1&ttl=10").unwrap();
    keys.apply("PUT", "/dir", "dir=true&ttl=5").unwrap();
    keys.apply("PUT", "/dir/x", "value=1").unwrap();
    keys.apply("PUT", "/kept", "value=1&ttl=10").unwrap();
    let mut watch = Watch::new(&keys.store, Path::new("/"), true, 0).unwrap();
    keys.apply("PUT", "/kept", "refresh=true&prevExist=true&ttl=100").unwrap();
    assert_eq!(keys.store.next_expiration(), Some(NOW + 5 * SECOND));
    keys.apply_at(NOW + 30 * SECOND, "SYNC", "", "").unwrap();
    assert_eq!(keys.paths_in(""), ["/kept"]);
    let mut found = Vec::new();
    while let Some(event) = watch.next(&keys.store).unwrap() {
        assert_eq!(event.action(), Action::Expire);
        found.push(event.path.clone());
    }
    assert_eq!(found, ["/dir", "/early", "/late"], "the refresh is not reported");
    assert_eq!(keys.store.counts().expired, 3);
}

#[test]
fn error_of_a_failed_comparison_contains_the_differences() {
    let mut keys = TestStore::new();
    keys.apply("PUT", "/a", "value=x").unwrap();
    for (form, cause) in
        [("prevValue=y", "[y != x]"), ("prevIndex=7", "[7 != 1]"), ("prevIndex=7&prevValue=y", "[y != x] [7 != 1]")]
    {
        for method in ["PUT", "DELETE"] {
            let error = keys.apply(method, "/a", &format!("value=z&{form}")).unwrap_err();
            assert_eq!((error.code, &*error.cause, error.index), (ErrorCode::TestFailed, cause, 1), "{method}");
        }
    }
    assert_eq!(keys.error_code("PUT", "/a", "prevExist=false"), ErrorCode::NodeExist);
    assert_eq!(keys.error_code("PUT", "/b", "prevExist=true"), ErrorCode::KeyNotFound);
    assert_eq!(keys.error_code("PUT", "/a/b", "value=1"), ErrorCode::NotDir);
    keys.apply("PUT", "/a", "value=z&prevValue=x&prevIndex=1").unwrap();
    keys.apply("DELETE", "/a", "prevValue=z").unwrap();
}

#[test]
fn watch_reports_each_change_once_and_cannot_start_too_far_back() {
    let mut keys = TestStore::new();
    let mut watch = Watch::new(&keys.store, Path::new("/a"), true, 0).unwrap();
    let (mut watch_of_deleted_key, mut watch_of_missing_key) = (
        Watch::new(&keys.store, Path::new("/a/1"), false, 0).unwrap(),
        Watch::new(&keys.store, Path::new("/a/2"), false, 0).unwrap(),
    );
    assert!(watch.next(&keys.store).unwrap().is_none());
    for (method, path, form) in [
        ("PUT", "/a/1", "value=1"),
        ("PUT", "/b", "value=1"),
        ("PUT", "/a/_hidden", "value=1"),
        ("DELETE", "/a", "recursive=true"),
    ] {
        keys.apply(method, path, form).unwrap();
    }
    let next = |watch: &mut Watch, keys: &TestStore| watch.next(&keys.store).unwrap().map(|event| event.node.modified);
    assert_eq!([next(&mut watch, &keys), next(&mut watch, &keys), next(&mut watch, &keys)], [Some(1), Some(4), None]);
    // The watch on the key `/a/1` also reports that the directory `/a` was deleted.
    assert_eq!([next(&mut watch_of_deleted_key, &keys), next(&mut watch_of_deleted_key, &keys)], [Some(1), Some(4)]);
    assert_eq!(next(&mut watch_of_missing_key, &keys), None);
    for _ in 0..1001 {
        keys.store
            .apply(
                &Request { method: "POST".into(), path: "/1/q".into(), ..Request::default() },
                &mut WriteBatch::default(),
            )
            .unwrap();
    }
    // Event 5 is too old for a new watch, but running watches miss nothing.
    let error = Watch::new(&keys.store, Path::new("/a"), true, 5).unwrap_err();
    assert_eq!(
        (error.code, &*error.cause),
        (ErrorCode::EventIndexCleared, "the requested history has been cleared [6/5]")
    );
    assert_eq!(next(&mut watch, &keys), None);
    let mut slow_watch = Watch { next_index: 1, index_at_start: 0, path: Path::new("/b"), recursive: false };
    assert_eq!(next(&mut slow_watch, &keys), Some(2));
}

#[test]
fn damaged_rows_are_rejected() {
    for (key, value) in [(&b"x"[..], &b""[..]), (b"e", b"\xff"), (b"n\xff", b""), (b"", b""), (b"state", b"\xff")] {
        assert!(!Store::is_valid_row(key, &bytes::Bytes::copy_from_slice(value)), "{key:?}");
    }
}

#[test]
fn watch_reports_a_deleted_directory_after_the_store_is_loaded_again() {
    let mut keys = TestStore::new();
    keys.apply("PUT", "/dir/x", "value=1").unwrap();
    let mut watch = Watch::new(&keys.store, Path::new("/dir/x"), false, 0).unwrap();
    keys.apply("DELETE", "/dir", "recursive=true").unwrap();
    // Loads the store from its rows, as after a snapshot from the leader.
    let loaded = Store::load(&keys.storage).unwrap();
    assert_eq!(watch.next(&loaded).unwrap().map(|event| event.path.clone()), Some("/dir".to_owned()));
}

#[test]
fn too_long_or_too_deep_paths_are_refused() {
    let mut keys = TestStore::new();
    for path in ["/a".repeat(102), format!("/{}", "b".repeat(4096))] {
        assert_eq!(keys.error_code("PUT", &path, "value=1"), ErrorCode::InvalidForm);
        let request = Request { method: "POST".into(), path: format!("/1{path}"), ..Request::default() };
        let refused = keys.store.apply(&request, &mut WriteBatch::default()).unwrap_err();
        assert_eq!(refused.code, ErrorCode::InvalidForm, "also if another member has proposed it");
    }
    keys.apply("POST", &"/a".repeat(101), "value=1").unwrap();
    assert!(keys.store.bytes() > 0);
}

#[test]
fn failed_request_writes_no_rows_to_an_unused_store() {
    let mut keys = TestStore::new();
    assert_eq!(keys.error_code("DELETE", "/a", ""), ErrorCode::KeyNotFound);
    keys.storage.scan(crate::storage::Bucket::V2, &[], &[], &mut |key, _| panic!("{key:?} is stored")).unwrap();
}

#[test]
fn store_size_counts_only_existing_nodes() {
    let mut keys = TestStore::new();
    keys.apply("PUT", "/a", &format!("value={}", "x".repeat(1000))).unwrap();
    let bytes_with_one_key = keys.store.bytes();
    keys.apply("PUT", "/dir/b", "value=1").unwrap();
    keys.apply("PUT", "/a", "value=").unwrap();
    assert_eq!(bytes_with_one_key, 1000 + 2 + 64, "the sizes of value and path, and the overhead");
    for path in ["/a", "/dir"] {
        keys.apply("DELETE", path, "recursive=true").unwrap();
    }
    assert_eq!(keys.store.bytes(), 0);
}
