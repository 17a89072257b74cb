//! Notifies subscribers of new orders. Each subscriber receives all events in order, even if it was disconnected for a
//! while.
//!
//! Run it with `cargo run --example notification`. It connects to `localhost:2379`, or to the endpoints in the
//! environment variable `ETCD_ENDPOINTS`.

use actd_client::{Client, Error, WatchCreateRequest};

pub async fn run(client: Client) -> Result<(), Error> {
    let mut changes = client.watch(WatchCreateRequest::prefix("orders/")).await?;

    for number in 1..=3 {
        client.put(format!("orders/{number}"), "paid").await?;
    }
    let mut received = Vec::new();
    while received.len() < 3
        && let Some(change) = changes.try_next().await?
    {
        match &change.value {
            Some(status) => println!("{:?} is {} since revision {}", change.key, status.as_str()?, change.revision),
            None => println!("{:?} was deleted", change.key),
        }
        received.push(change.key);
    }
    assert_eq!(received, ["orders/1", "orders/2", "orders/3"]);
    Ok(())
}

#[allow(dead_code, reason = "tests include this file as a module")]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    run(Client::from_env()?).await
}
