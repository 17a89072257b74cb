//! Tests that large writes do not starve the small requests of the same owner. `overload.rs` has the cases with
//! deadlines.

use actd_client::pb::etcdserverpb::RangeRequest;
use common::{
    Client, Server,
    calls::{block_on, get},
};
use tokio::task::JoinSet;

use crate::support::{run_successfully, start, wait_for_proposals};

/// Starts a server whose applier is paused, and whose requests time out only after 45 s.
fn start_paused(gate_bytes: &str, flags: &[&str]) -> Server {
    let server = start(&[&["--election-timeout=20000"], flags].concat());
    run_successfully(&server, &format!("limit gate proposals bytes={gate_bytes}"));
    run_successfully(&server, "limit actor apply state=paused");
    server
}

/// Starts `count` puts at once. Each returns its revision.
fn start_puts(client: &Client, prefix: &str, count: u64, value_bytes: usize) -> JoinSet<i64> {
    let mut puts = JoinSet::new();
    for number in 0..count {
        let (mut client, key) = (client.clone(), format!("{prefix}{number}"));
        puts.spawn(async move { client.set(key, vec![0; value_bytes]).await });
    }
    puts
}

/// Lets 10 large puts wait at the gate, and then 40 small ones. Together, the small ones cost less than a large one.
/// Returns how many large puts were applied before the last small one.
async fn large_puts_ahead(server: &Server, large_client: &Client, small_client: &Client, small_prefix: &str) -> usize {
    let large_puts = start_puts(large_client, "/registry/secrets/large", 10, 500_000);
    wait_for_proposals(server, "waiting", 9).await;
    let small_puts = start_puts(small_client, small_prefix, 40, 100);
    wait_for_proposals(server, "waiting", 49).await;
    run_successfully(server, "limit actor apply state=running");
    let last_small_revision = small_puts.join_all().await.into_iter().max().unwrap();
    large_puts.join_all().await.into_iter().filter(|revision| *revision < last_small_revision).count()
}

#[test]
fn small_writes_pass_the_large_ones_of_another_resource() {
    let server = start_paused("256KiB", &[]);
    block_on(async {
        let client = Client::connect(&server).await;
        // One large put is in the gate, and the next one has its turn.
        assert_eq!(large_puts_ahead(&server, &client, &client, "/registry/leases/").await, 2);
    });
}

#[test]
fn small_writes_pass_the_large_ones_of_another_connection() {
    let server = start_paused("256KiB", &[]);
    block_on(async {
        let large_client = Client::connect(&server).await;
        let small_client = Client::connect(&server).await;
        assert_eq!(large_puts_ahead(&server, &large_client, &small_client, "/registry/secrets/small").await, 2);
    });
}

#[test]
fn a_get_does_not_wait_for_the_writes_of_its_connection() {
    let server = start_paused("1MiB", &["--max-client-memory-bytes=16000000"]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        // These use over half of the memory for clients.
        let puts = start_puts(&client, "large", 11, 1_000_000);
        wait_for_proposals(&server, "waiting", 10).await;
        let found = client.range(RangeRequest { serializable: true, ..get("large0") }).await.unwrap();
        assert_eq!(found.count, 0);
        wait_for_proposals(&server, "waiting", 10).await;
        run_successfully(&server, "limit actor apply state=running");
        puts.join_all().await;
    });
}
