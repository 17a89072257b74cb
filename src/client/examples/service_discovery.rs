//! Clients find the running instances of a service. If an instance dies, its session expires and clients no longer use
//! it.
//!
//! To keep the example short, the etcd server itself is the service that clients look for.
//!
//! Run it with `cargo run --example service_discovery`. It connects to `localhost:2379`, or to the endpoints in the
//! environment variable `ETCD_ENDPOINTS`.

use std::time::Duration;

use actd_client::{
    Client, Error, Session,
    pb::etcdserverpb::{StatusRequest, maintenance_client::MaintenanceClient},
};

pub async fn run(client: Client) -> Result<(), Error> {
    let address = client.endpoints()[0].clone();
    // Each instance of the service registers its address. The registration lasts as long as the session.
    let instance = Session::new(&client, Duration::from_secs(10)).await?;
    instance.register("status", &address).await?;

    // Clients connect to the service by its name.
    let mut service = MaintenanceClient::new(client.service("status").await?);
    let version = service.status(StatusRequest {}).await?.into_inner().version;
    println!("{address} has the version {version}");

    instance.close().await?;
    loop {
        match service.status(StatusRequest {}).await {
            Err(status) if status.code() == tonic::Code::Unavailable => break println!("{}", status.message()),
            // The client has not yet noticed that the registration has ended.
            _ => tokio::task::yield_now().await,
        }
    }
    Ok(())
}

#[allow(dead_code, reason = "tests include this file as a module")]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    run(Client::from_env()?).await
}
