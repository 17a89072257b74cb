//! `actdctl export --skip-damaged`, for a single member with flipped bits.

use std::{fs, process::Command};

use actd_client::pb::etcdserverpb::{
    LeaseRevokeRequest, PutRequest, RangeRequest,
    compare::{CompareResult, TargetUnion},
};
use common::{
    Client, Server,
    calls::{Op, compare, conditional_txn, get_all, keys, put},
};

use crate::support::start;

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
    assert!(text.contains("Lost revisions: 2 to 4, 6 to 7.") && text.contains("be missing, or be back"), "{text}");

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
    assert!(text.contains("their lease has ended: 1."), "{text}");
    restart_on_export(&mut server);
    assert_eq!(keys(&Client::connect(&server).await.range(get_all()).await.unwrap()), ["held"]);
}
