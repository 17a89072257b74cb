//! Transfers money between accounts without a lock. If another client changes one of the accounts at the same time, the
//! commit fails and the transfer is retried.
//!
//! Run it with `cargo run --example bank_transfer`. It connects to `localhost:2379`, or to the endpoints in the
//! environment variable `ETCD_ENDPOINTS`.

use actd_client::{Client, Error, Isolation, Transaction};

async fn balance(txn: &mut Transaction, account: &str) -> Result<i64, Error> {
    let value = txn.get(account).await?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&value).parse().unwrap_or(0))
}

/// Returns false if the balance of `payer` is too low.
async fn transfer(client: &Client, payer: &str, payee: &str, amount: i64) -> Result<bool, Error> {
    let mut txn = client.transaction(Isolation::Serializable);
    loop {
        let (payer_balance, payee_balance) = (balance(&mut txn, payer).await?, balance(&mut txn, payee).await?);
        if payer_balance < amount {
            return Ok(false);
        }
        txn.put(payer, (payer_balance - amount).to_string());
        txn.put(payee, (payee_balance + amount).to_string());
        if txn.commit().await? {
            return Ok(true);
        }
    }
}

pub async fn run(client: Client) -> Result<(), Error> {
    let mut txn = client.transaction(Isolation::ReadCommitted);
    txn.put("accounts/ann", "100");
    txn.put("accounts/bob", "0");
    assert!(txn.commit().await?);

    let transfers: Vec<_> = (0..12)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move { transfer(&client, "accounts/ann", "accounts/bob", 10).await })
        })
        .collect();
    let mut refused = 0;
    for transfer in transfers {
        refused += u32::from(!transfer.await.expect("no transfer panics")?);
    }
    let mut txn = client.transaction(Isolation::Serializable);
    let balances = (balance(&mut txn, "accounts/ann").await?, balance(&mut txn, "accounts/bob").await?);
    println!("12 transfers of 10, {refused} refused; ann and bob now have {balances:?}");
    assert_eq!((refused, balances), (2, (0, 100)));
    Ok(())
}

#[allow(dead_code, reason = "tests include this file as a module")]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    run(Client::from_env()?).await
}
