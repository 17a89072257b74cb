//! Two schedulers elect a leader, and only the leader plans jobs. When the leader steps down, the other scheduler takes
//! over.
//!
//! Run it with `cargo run --example leader_election`. It connects to `localhost:2379`, or to the endpoints in the
//! environment variable `ETCD_ENDPOINTS`.

use std::time::Duration;

use actd_client::{Client, Election, Error, Session};

pub async fn run(client: Client) -> Result<(), Error> {
    let sessions = [Duration::from_secs(10); 2].map(|ttl| Session::new(&client, ttl));
    let [first, second] = sessions;
    let (first, second) = (first.await?, second.await?);
    let mut leaders = client.observe_election("scheduler");

    let mut active = Election::new(&first, "scheduler");
    active.campaign(b"host-1").await?;
    println!("{:?} is the leader and plans the jobs", leaders.next().await?.1.value);

    let mut standby = Election::new(&second, "scheduler");
    let (elected, resigned) = tokio::join!(standby.campaign(b"host-2"), active.resign());
    elected?;
    resigned?;
    let leader = leaders.next().await?.1.value;
    println!("{leader:?} is the new leader");
    assert_eq!(leader, "host-2");
    standby.resign().await
}

#[allow(dead_code, reason = "tests include this file as a module")]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    run(Client::from_env()?).await
}
