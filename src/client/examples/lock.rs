//! Several workers use a lock, so that only one of them works at a time.
//!
//! Run it with `cargo run --example lock`. It connects to `localhost:2379`, or to the endpoints in the environment
//! variable `ETCD_ENDPOINTS`.

use std::time::Duration;

use actd_client::{Client, Error, Mutex, Session};

async fn work(client: Client, number: u32) -> Result<(), Error> {
    // If this process dies, its session expires after ten seconds and another worker gets the lock.
    let session = Session::new(&client, Duration::from_secs(10)).await?;
    let mut mutex = Mutex::new(&session, "reports/nightly");
    mutex.lock().await?;
    // A paused worker may lose the lock without noticing it. So a worker sends its fencing token with each request to
    // other systems. Each newer lock holder has a higher token, so these systems can reject requests with an old token.
    println!("worker {number} has the lock with the fencing token {}", mutex.fencing_token());
    mutex.unlock().await?;
    session.close().await
}

pub async fn run(client: Client) -> Result<(), Error> {
    let workers: Vec<_> = (1..=3).map(|number| tokio::spawn(work(client.clone(), number))).collect();
    for worker in workers {
        worker.await.expect("no worker panics")?;
    }
    Ok(())
}

#[allow(dead_code, reason = "tests include this file as a module")]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    run(Client::from_env()?).await
}
