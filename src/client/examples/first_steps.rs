use actd_client::{Client, Error, RangeRequest};

pub async fn run(client: Client) -> Result<(), Error> {
    client.put("users/ann", "admin").await?;
    if let Some(role) = client.get("users/ann").await? {
        println!("ann is {}, since revision {}", role.as_str()?, role.mod_revision);
    }
    for user in client.list(RangeRequest::prefix("users/")).await? {
        println!("{:?}: {}", user.key, user.as_str()?);
    }
    client.delete("users/ann").await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    run(Client::new(["localhost:2379"])?).await
}
