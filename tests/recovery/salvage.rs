//! `actdctl export --skip-damaged`, for a single member with flipped bits.

use std::{fs, io::Write, process::Command};

use actd_client::pb::etcdserverpb::{
    LeaseRevokeRequest, PutRequest, RangeRequest, StatusRequest,
    compare::{CompareResult, TargetUnion},
};
use common::{
    Client, Server,
    calls::{Op, compare, conditional_txn, get_all, keys, put},
};

use crate::support::{start, wait_until_applied_is_recorded};

const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";

/// Returns a value that fills a block.
fn block(text: &str) -> String {
    format!("{text:5000}")
}

fn flip_bit(server: &Server, text: &str) {
    for table in fs::read_dir(server.data_dir().join("member/store/0/rows/keyspaces/1/tables")).unwrap().flatten() {
        let mut content = fs::read(table.path()).unwrap();
        if let Some(at) = content.windows(text.len()).position(|found| found == text.as_bytes()) {
            content[at] ^= 1;
            return fs::write(table.path(), content).unwrap();
        }
    }
    panic!("no table contains {text}");
}

fn export(server: &Server, flags: &[&str]) -> Result<String, String> {
    let mut tool = Command::new(common::actdctl());
    tool.arg("export").arg(server.dir().join("saved")).arg("--data-dir").arg(server.data_dir());
    let output = tool.args(flags).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(text) } else { Err(text) }
}

fn restart_on_export(server: &mut Server) {
    fs::remove_dir_all(server.data_dir()).unwrap();
    fs::rename(server.dir().join("saved"), server.data_dir()).unwrap();
    server.restart();
}

#[tokio::test]
async fn only_the_damaged_blocks_are_lost_and_the_result_is_a_new_cluster() {
    let mut server = start(&[]);
    let mut client = Client::connect(&server).await;
    // The revisions 2 to 7.
    for (key, value) in [("a", "1"), ("b", "overwritten"), ("c", "1"), ("b", "2"), ("d", "1"), ("e", "newest row")] {
        client.set(key, block(value)).await;
    }
    server.terminate();
    let error = export(&server, &["--skip-damaged"]).unwrap_err();
    assert!(error.contains("no row is damaged"), "{error}");

    // These writes are only in the log. The second one needs the right revision.
    server.restart();
    let mut client = Client::connect(&server).await;
    let is_unchanged = compare("f", CompareResult::Equal, TargetUnion::ModRevision(client.set("f", "").await));
    let old = client.txn(conditional_txn([is_unchanged], [put("g", "").op()], [])).await.unwrap().header.unwrap();
    server.kill();
    flip_bit(&server, "overwritten");
    flip_bit(&server, "newest row");
    assert!(export(&server, &[]).unwrap_err().contains("--skip-damaged"));
    let text = export(&server, &["--skip-damaged"]).unwrap();
    assert!(text.contains("Lost revisions: 2 to 4, 6 to 7.") && text.contains("be missing, or reappear"), "{text}");

    restart_on_export(&mut server);
    let mut client = Client::connect(&server).await;
    let all = client.range(get_all()).await.unwrap();
    assert_eq!(keys(&all), ["a", "b", "c", "d", "f", "g"]);
    assert_eq!(client.record("b").await.unwrap().value, block("2"));
    let new = all.header.unwrap();
    assert!(new.cluster_id != old.cluster_id && new.member_id != old.member_id && new.revision > old.revision);
    let past = client.range(RangeRequest { revision: old.revision, ..get_all() }).await;
    assert!(past.unwrap_err().message().contains("compacted"));
    assert_eq!(client.set("h", "").await, new.revision + 1);
}

#[tokio::test]
async fn a_key_whose_lease_has_ended_does_not_come_back() {
    let mut server = start(&[]);
    let mut client = Client::connect(&server).await;
    let (ended, live) = (client.grant(600).await, client.grant(600).await);
    client.set("lock", "an older value").await;
    client.put(put("lock", "").with_lease(ended)).await.unwrap();
    client.put(put("held", block("")).with_lease(live)).await.unwrap();
    client.lease.lease_revoke(LeaseRevokeRequest { id: ended }).await.unwrap();
    client.set("lost", block("beside the tombstone")).await;
    server.terminate();
    server.restart();
    let keeps_lease = PutRequest { ignore_lease: true, ..put("lock", "") };
    Client::connect(&server).await.put(keeps_lease).await.unwrap_err();
    server.kill();
    flip_bit(&server, "beside the tombstone");
    let text = export(&server, &["--skip-damaged"]).unwrap();
    assert!(text.contains("their lease no longer exists: 1."), "{text}");
    restart_on_export(&mut server);
    assert_eq!(keys(&Client::connect(&server).await.range(get_all()).await.unwrap()), ["held"]);
}

/// Writes 50 keys that are only in the log. `damage` gets the log from the value of the 21st key on. The export must
/// lose `lost_count` keys from there.
async fn check_damaged_log(damage: fn(&mut [u8]), lost_count: usize) {
    let mut server = start(&[]);
    // Keeps the store from before the writes, because a checkpoint may follow at any time.
    server.terminate();
    let (store, old_store) = (server.data_dir().join("member/store"), server.dir().join("old-store"));
    assert!(Command::new("cp").arg("-a").args([&store, &old_store]).status().unwrap().success());
    server.restart();
    let mut client = Client::connect(&server).await;
    let mut expected: Vec<_> = (0..50).map(|n| format!("k{n:02}")).collect();
    for key in &expected {
        client.set(key.clone(), format!("value of {key}")).await;
    }
    let old = client.maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    wait_until_applied_is_recorded(&mut client, &server.data_dir()).await;
    server.kill();
    fs::copy(store.join("0/applied"), old_store.join("0/applied")).unwrap();
    fs::remove_dir_all(&store).unwrap();
    fs::rename(old_store, store).unwrap();

    let segment = server.data_dir().join("member/wal").join(FIRST_SEGMENT);
    let mut content = fs::read(&segment).unwrap();
    let at = content.windows(12).position(|found| found == b"value of k20").unwrap();
    damage(&mut content[at..]);
    fs::write(&segment, &content).unwrap();
    let refusal = export(&server, &[]).unwrap_err();
    let text = export(&server, &["--skip-damaged"]).unwrap();
    assert!(refusal.contains("--skip-damaged"), "{refusal}");
    let first_lost = old.raft_applied_index as usize - 29;
    assert!(text.contains(&format!("Lost log entries: {first_lost} to {}.", first_lost + lost_count - 1)), "{text}");
    assert!(text.contains("a different result"), "{text}");
    assert!(fs::read(&segment).unwrap() == content, "the damaged log was changed");

    restart_on_export(&mut server);
    let all = Client::connect(&server).await.range(get_all()).await.unwrap();
    expected.drain(20..20 + lost_count);
    assert_eq!(keys(&all), expected);
    assert!(all.header.unwrap().revision > old.header.unwrap().revision);
}

#[tokio::test]
async fn a_flipped_bit_in_the_log_loses_one_write() {
    check_damaged_log(|log| log[0] ^= 1, 1).await;
}

#[tokio::test]
async fn the_revision_is_above_those_of_a_lost_end_of_the_log() {
    check_damaged_log(|log| log[..1 << 20].fill(0), 30).await;
}

#[tokio::test]
async fn a_log_in_another_directory_is_exported_even_without_its_first_records() {
    let dir = tempfile::tempdir().unwrap();
    let flag = format!("--wal-dir={}/wal", dir.path().display());
    let mut server = start(&[&flag]);
    Client::connect(&server).await.set("k", "").await;
    server.terminate();
    export(&server, &[&flag]).unwrap();
    assert!(server.dir().join("saved/member/wal").join(FIRST_SEGMENT).exists());
    fs::remove_dir_all(server.dir().join("saved")).unwrap();
    assert!(export(&server, &[]).unwrap_err().contains("--wal-dir"));

    let mut segment = fs::File::options().write(true).open(dir.path().join("wal").join(FIRST_SEGMENT)).unwrap();
    segment.write_all(&[0xff; 100]).unwrap();
    let text = export(&server, &[&flag, "--skip-damaged"]).unwrap();
    assert!(text.contains("Lost log entries: none."), "{text}");
    server.add_flags(&["--wal-dir="]);
    restart_on_export(&mut server);
    assert!(Client::connect(&server).await.record("k").await.is_some());
}
