//! A queue of jobs for several workers. Workers take urgent jobs first.
//!
//! Run it with `cargo run --example work_queue`. It connects to `localhost:2379`, or to the endpoints in the
//! environment variable `ETCD_ENDPOINTS`.

use actd_client::{Client, Error};

const URGENT: u32 = 0;
const NORMAL: u32 = 10;

pub async fn run(client: Client) -> Result<(), Error> {
    let jobs = client.queue("thumbnails");
    // Workers must wait until all jobs are in the queue.
    jobs.hold().await?;
    for picture in ["cat.png", "dog.png"] {
        jobs.push_with_priority(NORMAL, picture).await?;
    }
    jobs.push_with_priority(URGENT, "front-page.png").await?;
    jobs.wait_for_len(3).await?;
    jobs.release().await?;

    let mut done = Vec::new();
    while let Some(job) = jobs.try_pop().await? {
        println!("working on {job:?}");
        done.push(job);
    }
    assert_eq!(done, ["front-page.png", "cat.png", "dog.png"]);
    Ok(())
}

#[allow(dead_code, reason = "tests include this file as a module")]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    run(Client::from_env()?).await
}
