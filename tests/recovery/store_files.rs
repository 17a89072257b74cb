//! Tests what a member does if a file of its store is missing or damaged, and who can read these files.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{FileExt, PermissionsExt},
    path::{Path, PathBuf},
};

use common::{
    Client, Server,
    calls::{get, get_all},
    eventually,
};

use crate::recovery::damaged_data::{copy_dir, expect_start_failure, put_keys, runtime};

const REMEDY: &str = "Move the data directory away and add this member to its cluster again, or restore a backup";

/// The files without which a member starts with all its data. Paths are relative to `member/store`.
const EXPENDABLE: [&str; 6] = ["APPLIED", "LOCK", "0/applied", "0/index", "0/rows/0.jnl", "0/rows/lock"];

/// Returns all files and directories below `dir`, with their modes and sizes. The paths are relative to `dir`.
fn list(dir: &Path) -> BTreeMap<PathBuf, (u32, u64)> {
    let mut found = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(parent) = dirs.pop() {
        for entry in fs::read_dir(&parent).expect("list a directory") {
            let path = entry.expect("an entry").path();
            let metadata = fs::metadata(&path).expect("the file exists");
            let relative = path.strip_prefix(dir).expect("a path below `dir`").to_owned();
            found.insert(relative, (metadata.permissions().mode(), if metadata.is_dir() { 0 } else { metadata.len() }));
            if metadata.is_dir() {
                dirs.push(path);
            }
        }
    }
    found
}

fn is_dir(mode: u32) -> bool {
    mode & 0o170_000 == 0o040_000
}

/// Returns whether `file` is a list of tables that a newer one has replaced.
fn is_old_list(store: &Path, file: &Path) -> bool {
    let number = file.file_name().and_then(|name| name.to_str()?.strip_prefix('v')?.parse::<u64>().ok());
    let Some(number) = number else { return false };
    let current = fs::read(store.join(file).with_file_name("current")).expect("read the number of the newest list");
    current[..8] != number.to_le_bytes()
}

/// Starts a member with a copy of `data`, and checks that it has all keys.
fn check_complete(data: &Path, keys: i64, context: &str) {
    let mut member = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    copy_dir(data, &member.data_dir());
    member.restart();
    let found = runtime().block_on(async { Client::connect(&member).await.range(get_all()).await });
    let found = found.unwrap_or_else(|e| panic!("{context}: {e}\n{}", member.stderr_tail()));
    assert_eq!((found.count, found.header.map(|header| header.revision)), (keys, Some(keys + 1)), "{context}");
}

/// A member that was stopped normally once, so that its rows are in tables, and then has written more and was killed.
fn member_with_tables() -> Server {
    let mut server = Server::start(&common::server_under_test(), &[]);
    runtime().block_on(put_keys(&server, 0, 300));
    server.terminate();
    server.restart();
    runtime().block_on(put_keys(&server, 300, 50));
    server
}

#[test]
#[ignore = "slow"]
fn every_lost_file_of_a_store_is_noticed() {
    let mut server = member_with_tables();
    for is_killed in [true, false] {
        if is_killed {
            server.kill();
        } else {
            server.restart();
            server.terminate();
        }
        let data = server.data_dir();
        let store = data.join("member/store");
        let before = list(&store);
        let files: Vec<_> = before.iter().filter(|(_, (mode, _))| !is_dir(*mode)).map(|(path, _)| path).collect();
        let tables = files.iter().filter(|path| path.parent().is_some_and(|dir| dir.ends_with("tables"))).count();
        assert!(tables >= 3 && files.len() >= 16, "{files:?}");
        for file in files {
            // The process may have ended while the engine was replacing a small file.
            let is_temporary = file.file_name().is_some_and(|name| name.to_string_lossy().starts_with(".tmp"));
            if is_temporary || is_old_list(&store, file) {
                continue;
            }
            let (path, kept) = (store.join(file), data.join("kept"));
            fs::rename(&path, &kept).expect("move the file");
            let name = file.to_str().expect("the path is UTF-8");
            if EXPENDABLE.contains(&name) {
                check_complete(&data, 350, name);
            } else {
                // CURRENT can be written again, and the text says how.
                let remedy = if name == "CURRENT" { "Write its name into CURRENT" } else { REMEDY };
                expect_start_failure(&data, &[name, "missing", remedy]);
            }
            fs::rename(&kept, &path).expect("move the file back");
            assert_eq!(list(&store), before, "the start without {name} has changed the store");
        }
        check_complete(&data, 350, "all files are back");
    }
}

#[test]
#[ignore = "slow"]
fn a_store_that_is_older_than_its_last_checkpoint_is_refused() {
    let mut server = member_with_tables();
    let applied_file = server.data_dir().join("member/store/APPLIED");
    let old_rows = server.dir().join("old rows");
    server.terminate();
    copy_dir(&server.data_dir().join("member/store/0"), &old_rows);
    server.restart();
    runtime().block_on(put_keys(&server, 350, 50));
    server.kill();
    // A start begins with a checkpoint.
    server.restart();
    let progress = || fs::read_to_string(&applied_file).unwrap_or_default();
    eventually("the progress is recorded", || progress().contains(" 00000000000000000401 "));
    server.kill();
    let rows = server.data_dir().join("member/store/0");
    fs::remove_dir_all(&rows).expect("delete the store");
    copy_dir(&old_rows, &rows);
    expect_start_failure(&server.data_dir(), &["member/store has lost data", "revision 351", REMEDY]);
}

#[test]
fn a_damaged_row_is_reported_with_its_file() {
    let mut server = member_with_tables();
    server.kill();
    let tables = server.data_dir().join("member/store/0/rows/keyspaces/1/tables");
    let (table, _) = list(&tables).into_iter().max_by_key(|(_, (_, bytes))| *bytes).expect("there is a table");
    let path = tables.join(table);
    let file = fs::File::options().read(true).write(true).open(&path).expect("open the table");
    let mut byte = [0];
    file.read_exact_at(&mut byte, 5_000).expect("read the table");
    file.write_all_at(&[byte[0] ^ 1], 5_000).expect("change the table");
    expect_start_failure(&server.data_dir(), &[path.to_str().expect("the path is UTF-8"), REMEDY]);
}

/// Returns a stopped member whose saved index is from another cluster, where the same two keys have each other's
/// revisions. The index keeps the first `own_bytes` of the member's own one.
fn member_with_foreign_index(own_bytes: usize) -> Server {
    let [own, other] = [["/secret/password", "/public/motd"], ["/public/motd", "/secret/password"]].map(|keys| {
        let mut server = Server::start(&common::server_under_test(), &[]);
        for key in keys {
            runtime().block_on(async { Client::connect(&server).await.set(key, key).await });
        }
        server.terminate();
        server
    });
    let path = |server: &Server| server.data_dir().join("member/store/0/index");
    let [own_index, other_index] = [&own, &other].map(|server| fs::read(path(server)).expect("the index is saved"));
    fs::write(path(&own), [&own_index[..own_bytes], &other_index[own_bytes..]].concat()).expect("write the index");
    own
}

fn check_public_key(server: &Server) {
    let found = runtime().block_on(async { Client::connect(server).await.record("/public/motd").await });
    assert_eq!(found.expect("the key exists").value, "/public/motd");
}

#[test]
fn the_saved_index_of_another_cluster_is_ignored() {
    let mut server = member_with_foreign_index(0);
    server.restart();
    check_public_key(&server);
}

#[test]
#[ignore = "slow"]
fn a_wrong_index_is_noticed_by_a_read_and_by_a_compaction() {
    /// The id of the store, which a cloned disk has, too.
    const ID_BYTES: usize = 33;
    for compacts in [false, true] {
        let mut server = member_with_foreign_index(ID_BYTES);
        server.restart();
        runtime().block_on(async {
            let mut client = Client::connect(&server).await;
            if compacts {
                drop(client.compact(3, false).await)
            } else {
                drop(client.range(get("/public/motd")).await.expect_err("the read fails"))
            }
        });
        eventually("the member ends", || common::http_get(server.client_port, "/version").is_none());
        assert!(server.log().contains("the key index does not match the rows"), "{}", server.stderr_tail());
        server.restart();
        check_public_key(&server);
    }
}

#[test]
fn only_the_owner_can_read_the_data_directory() {
    let check = |server: &Server| {
        for (path, (mode, _)) in list(&server.data_dir()) {
            // As in etcd.
            let expected = if is_dir(mode) { 0o700 } else { 0o600 };
            assert_eq!(mode & 0o777, expected, "mode of {}: {mode:o}", path.display());
        }
    };
    let mut server = member_with_tables();
    check(&server);
    server.terminate();
    check(&server);
    // A restored or copied store may be readable for everybody.
    let store = server.data_dir().join("member/store");
    for (path, (mode, _)) in list(&store) {
        let old_mode = if is_dir(mode) { 0o755 } else { 0o644 };
        fs::set_permissions(store.join(path), fs::Permissions::from_mode(old_mode)).expect("change the mode");
    }
    server.restart();
    check(&server);
}

#[test]
fn a_store_in_an_older_format_is_refused_and_not_changed() {
    let mut server = member_with_tables();
    server.kill();
    let data = server.data_dir();
    fs::write(data.join("member/store/0/format"), "actd store 1\n").expect("write the format");
    // A normal start would delete this incomplete store.
    fs::create_dir(data.join("member/store/7.new")).expect("create a directory");
    let files = || {
        let with_content = |(path, (mode, _)): (PathBuf, (u32, u64))| {
            let content = (!is_dir(mode)).then(|| fs::read(data.join(&path)).expect("read a file"));
            (path, mode, content)
        };
        list(&data).into_iter().map(with_content).collect::<Vec<_>>()
    };
    let before = files();
    expect_start_failure(&data, &["format 1 is too old", "actdctl snapshot save"]);
    assert!(files() == before, "the start has changed the data directory");
}
