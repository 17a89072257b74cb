//! Every release must read what release 0.1.0 has written, and leave alone what it does not know. See
//! `config/manual/formats.md`.
//!
//! A release that adds a format also adds a fixture: `WRITE_FIXTURE=1 cargo test fixture -- --include-ignored`. Never
//! change an old one.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
};

use common::{
    Client, Server,
    calls::{block_on, put, text},
    eventually,
};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, tcp},
};

use crate::support::{enable_auth, get_json, run_successfully};

const RELEASES: [&str; 6] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0"];
const ROOT: &str = "--user=root:pw";

fn archive(release: &str) -> PathBuf {
    common::repository().join(format!("tests/data/formats/{release}/member.tar.gz"))
}

fn backup_flags(server: &Server) -> String {
    format!("--from=file://{0}/backup --backup-key-file={0}/backup.key", server.dir().display())
}

#[test]
#[ignore = "slow"]
fn write_the_fixture_of_this_release() {
    let path = archive(actd_store::cluster::version::ACTD_VERSION);
    if std::env::var_os("WRITE_FIXTURE").is_none() {
        return assert!(path.exists(), "this release has no fixture");
    }
    let mut server = Server::prepare_in(&std::env::temp_dir(), common::actd(), &["--enable-v2"]);
    let dir = server.dir().to_owned();
    fs::write(dir.join("backup.key"), "0123456789abcdef".repeat(4)).unwrap();
    server.add_flags(&Vec::from_iter(backup_flags(&server).replace("--from", "--backup-url").split(' ')));
    server.restart();
    let lease = run_successfully(&server, "lease grant 9000000000").split(' ').nth(1).unwrap().to_owned();
    for command in [
        "put /a/gone 1",
        "put /a/key first",
        "del /a/gone",
        "put /a/key second",
        &format!("put /a/leased yes --lease={lease}"),
        "compaction 3 --physical",
        "limit prefix /a/ keys=77",
        "limit gate proposals slots=555 --member=m0",
    ] {
        run_successfully(&server, command);
    }
    enable_auth(&server);
    let list = format!("backup list {}", backup_flags(&server).split(' ').next().unwrap());
    eventually("changes in the backup", || text(&crate::support::run(&server, &list).stdout).contains("revision 6;"));
    eventually("a point of the history", || memory_in_history(&server));
    server.terminate();
    let mut tar = tar::Builder::new(GzEncoder::new(File::create_new(path).unwrap(), Compression::best()));
    ["data", "backup"].into_iter().for_each(|name| tar.append_dir_all(name, dir.join(name)).unwrap());
    tar.append_path_with_name(dir.join("backup.key"), "backup.key").unwrap();
    tar.into_inner().unwrap().finish().unwrap();
}

fn memory_in_history(server: &Server) -> bool {
    get_json(server, "/history")["series"]["memory_bytes"].as_array().unwrap().iter().any(|point| !point.is_null())
}

/// Returns a member that is not started yet, with the files of a release.
fn unpack(release: &str) -> Server {
    let server = Server::prepare_in(&common::memory_dir(), common::actd(), &[]);
    tar::Archive::new(GzDecoder::new(File::open(archive(release)).unwrap())).unpack(server.dir()).unwrap();
    server
}

fn check_data(server: &Server) {
    let run = |command: &str| run_successfully(server, &format!("{command} {ROOT}"));
    assert_eq!(run("get /a/ --prefix"), "/a/key\nsecond\n/a/leased\nyes\n");
    assert_eq!(run("get /a/key --rev=3 --print-value-only"), "first\n");
    assert_eq!(run("user list"), "alice\nroot\n");
    let lease = run("lease list").lines().nth(1).expect("a lease").to_owned();
    assert!(run(&format!("lease timetolive {lease} --keys")).contains("/a/leased"));
    // The key index of release 0.1.0 does not say which rows have a lease.
    let id = i64::from_str_radix(&lease, 16).unwrap();
    assert!(run("get /a/leased --keys-only -w json").contains(&format!(r#""lease":{id}"#)));
    assert!(run("limit").contains(" 77 "));
}

#[test]
fn the_data_directory_and_the_backup_in_each_fixture_are_read() {
    for release in RELEASES {
        let mut server = unpack(release);
        let read = |name: &str| fs::read(server.data_dir().join("member").join(name)).unwrap();
        let (identity, history) = (read("identity.json"), read("history"));
        server.restart();
        check_data(&server);
        let run = |command: &str| run_successfully(&server, &format!("{command} {ROOT}"));
        assert!(run("limit").contains(" 555 ") && run("blame /a/key").contains("127.0.0.1"));
        assert!(get_json(&server, "/incidents?since=36500d").to_string().contains("was stopped, and started again"));
        assert_eq!(fs::read(server.data_dir().join("member/identity.json")).unwrap(), identity);
        assert!(history[16..].iter().any(|byte| *byte != 0) && !server.log().contains("unknown format"));

        let mut restored = Server::prepare_in(&common::memory_dir(), common::actd(), &[]);
        let cluster = format!("--initial-cluster=m0=http://127.0.0.1:{}", restored.peer_port);
        let mut restore = std::process::Command::new(common::actdctl());
        restore.args(["restore", &cluster]).args(backup_flags(&server).split(' ')).current_dir(restored.dir());
        assert!(restore.output().is_ok_and(|output| output.status.success()), "{:?}", restore.output());
        fs::rename(restored.dir().join("m0.etcd"), restored.data_dir()).unwrap();
        restored.restart();
        check_data(&restored);
    }
}

fn file_of_store(server: &Server, name: &str) -> PathBuf {
    let stores = fs::read_dir(server.data_dir().join("member/store")).unwrap();
    stores.map(|store| store.unwrap().path().join(name)).find(|file| file.exists()).unwrap()
}

/// Returns the size and the time of the last change of all files and directories.
fn list(path: &Path) -> BTreeMap<PathBuf, (u64, std::time::SystemTime)> {
    let metadata = fs::metadata(path).unwrap();
    let below = fs::read_dir(path).into_iter().flatten().flat_map(|entry| list(&entry.unwrap().path()));
    below.chain([(path.to_owned(), (metadata.len(), metadata.modified().unwrap()))]).collect()
}

fn replace(bytes: &[u8], old: &str, new: &str) -> Option<Vec<u8>> {
    let position = bytes.windows(old.len()).position(|window| window.eq_ignore_ascii_case(old.as_bytes()))?;
    Some([&bytes[..position], new.as_bytes(), &bytes[position + old.len()..]].concat())
}

#[test]
fn a_file_of_a_newer_release_is_refused_and_nothing_is_changed() {
    let mut server = unpack("0.1.0");
    let (dir, json) = (server.data_dir(), (r#""format":1"#, r#""format":2"#));
    for name in ["standby.json", "first-start.json", "pod.json"] {
        fs::copy(archive("0.1.0").with_file_name(name), dir.join(name)).unwrap();
    }
    for (path, (old, new)) in [
        (file_of_store(&server, "format"), ("actd store 3", "actd store 4")),
        (dir.join("member/history"), ("history 01", "history 02")),
        (dir.join("member/authors"), ("authors 1", "authors 2")),
        (dir.join("member/limits.json"), (r#""format": 1"#, r#""format": 2"#)),
        (dir.join("member/incidents"), json),
        (dir.join("member/identity.json"), json),
        (dir.join("member/created-alone.json"), json),
        (dir.join("standby.json"), json),
        (dir.join("first-start.json"), json),
        (dir.join("pod.json"), json),
    ] {
        let content = fs::read(&path).unwrap();
        fs::write(&path, replace(&content, old, new).expect(old)).unwrap();
        let before = list(&dir);
        assert!(!server.run_to_end().success());
        let error = server.log().lines().last().unwrap().to_owned();
        assert!(error.contains(&format!("{} has format", path.display())) && error.contains("To roll back"), "{error}");
        assert_eq!(list(&dir), before);
        fs::write(&path, content).unwrap();
    }
}

#[test]
fn a_saved_index_of_a_newer_release_is_rebuilt() {
    let mut server = unpack("0.1.0");
    let path = file_of_store(&server, "index");
    fs::write(&path, replace(&fs::read(&path).unwrap(), "actd index 2", "actd index 9").unwrap()).unwrap();
    server.restart();
    check_data(&server);
}

#[test]
fn a_backup_of_a_newer_release_is_refused() {
    let server = unpack("0.1.0");
    for path in list(&server.dir().join("backup")).into_keys().filter(|path| path.is_file()) {
        if let Some(new) = replace(&fs::read(&path).unwrap(), "actd-backup\x01", "actd-backup\x02") {
            fs::write(&path, new).unwrap();
        }
    }
    let output = crate::support::run(&server, &format!("backup verify {}", backup_flags(&server)));
    let error = text(&output.stderr) + &text(&output.stdout);
    assert!(!output.status.success() && error.contains("it has format 2") && error.contains("newer"), "{error}");
}

/// Starts three members, in whose traffic these texts are replaced, and lets one of them need a snapshot. Checks how
/// many others it takes for etcd. Returns whether the snapshot was sent as records.
fn members_that_announce(changes: &'static [(&str, &str)], taken_for_etcd: usize) -> bool {
    static HAS_SEEN_RECORDS: std::sync::Mutex<Vec<usize>> = std::sync::Mutex::new(Vec::new());
    let forward = async |mut from: tcp::OwnedReadHalf, mut to: tcp::OwnedWriteHalf, changes: &[(&str, &str)]| {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(n @ 1..) = from.read(&mut buffer).await {
            if buffer.starts_with(b"POST /raft/snapshot/records") {
                HAS_SEEN_RECORDS.lock().unwrap().push(changes.len());
            }
            let change = |bytes: Vec<u8>, (old, new): &(&str, &str)| replace(&bytes, old, new).unwrap_or(bytes);
            let Ok(()) = to.write_all(&changes.iter().fold(buffer[..n].to_vec(), change)).await else { break };
        }
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (mut members, ports) =
        (common::prepare_cluster_in(&common::memory_dir(), common::actd(), 3), common::free_ports::<3>());
    let cluster =
        Vec::from_iter(ports.iter().enumerate().map(|(n, port)| format!("n{n}=http://127.0.0.1:{port}"))).join(",");
    for (member, port) in members.iter_mut().zip(ports) {
        member.add_flags(&[
            format!("--initial-cluster={cluster}"),
            format!("--initial-advertise-peer-urls=http://127.0.0.1:{port}"),
        ]);
        member.add_flags(&["--snapshot-count=10", "--snapshot-catchup-entries=1"]);
        let (listener, target) = (runtime.block_on(TcpListener::bind(("127.0.0.1", port))).unwrap(), member.peer_port);
        runtime.spawn(async move {
            while let Ok((caller, _)) = listener.accept().await {
                let Ok(callee) = TcpStream::connect(("127.0.0.1", target)).await else { continue };
                let [(caller_in, caller_out), (callee_in, callee_out)] = [caller, callee].map(TcpStream::into_split);
                tokio::spawn(forward(caller_in, callee_out, changes));
                tokio::spawn(forward(callee_in, caller_out, changes));
            }
        });
    }
    common::start_all(&mut members);
    let mut client = runtime.block_on(Client::connect(&members[0]));
    eventually("a snapshot", || {
        members[2].terminate();
        let written = (0..300).filter_map(|_| runtime.block_on(client.put(put("key", "value"))).ok()).last();
        members[2].restart();
        assert!(
            block_on(async { Client::connect(&members[2]).await.revision().await })
                >= written.unwrap().header.unwrap().revision
        );
        members[2].log().contains("received a database snapshot")
    });
    // The report of a member that counts as etcd is not read, so its links stay unknown.
    eventually("the reports", || {
        let load = get_json(&members[2], "/actors");
        let without_links = load["members"].as_array().unwrap().iter().filter(|member| member["links"].is_null());
        without_links.count() == taken_for_etcd
    });
    HAS_SEEN_RECORDS.lock().unwrap().contains(&changes.len())
}

#[test]
#[ignore = "slow"]
fn members_that_announce_more_work_together() {
    let more = &[("x-actd-protocol: 1", "x-actd-protocol: 7"), ("x-actd-member: {", r#"x-actd-member: {"new":[1],"#)];
    assert!(members_that_announce(more, 0));
}

/// Also shows that the texts are really replaced.
#[test]
fn members_that_announce_nothing_count_as_etcd() {
    assert!(!members_that_announce(&[("x-actd-protocol: 1", "x-unknown: 1")], 2));
}
