//! A service that applies changes of its settings without a restart.
//!
//! Run it with `cargo run --example config_center`. It connects to `localhost:2379`, or to the endpoints in the
//! environment variable `ETCD_ENDPOINTS`.

use actd_client::{Client, Error};
use serde::Deserialize;

#[derive(Debug, Deserialize)]
struct Settings {
    requests_per_second: u32,
}

pub async fn run(client: Client) -> Result<(), Error> {
    client.put("shop/settings", r#"{"requests_per_second": 100}"#).await?;
    let mut settings = client.live_setting::<Settings>("shop/settings").await?;
    println!("limit at the start: {} requests per second", settings.current().requests_per_second);

    // An operator changes the settings. The service receives them while it runs.
    client.put("shop/settings", r#"{"requests_per_second": 250}"#).await?;
    let new_settings = settings.changed().await;
    println!("new limit: {} requests per second", new_settings.requests_per_second);
    assert_eq!(new_settings.requests_per_second, 250);
    Ok(())
}

#[allow(dead_code, reason = "tests include this file as a module")]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    run(Client::from_env()?).await
}
