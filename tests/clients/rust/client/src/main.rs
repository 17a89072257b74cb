//! Tests the crate `etcd-client` with a running server. The first argument is the address of the server. The second
//! argument is the server's CA certificate, if the server uses TLS and authentication. In this case, the user `app` may
//! use all keys that sort before `z`, and `root` may do everything. Both users have the password `secret`.

use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, DeleteOptions, Error, EventType, GetOptions, LockOptions,
    PutOptions, SortOrder, SortTarget, TlsOptions, Txn, TxnOp, TxnOpResponse, WatchOptions,
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = std::env::args().nth(1).expect("the first argument is the address of the server");
    let ca = std::env::args().nth(2).map(|file| std::fs::read(file).expect("the second argument is a file"));
    let connect = async |user: &str, password: &str| {
        let options = ca.as_ref().map(|ca| {
            let tls = TlsOptions::new().ca_certificate(Certificate::from_pem(ca));
            ConnectOptions::new().with_tls(tls).with_user(user, password)
        });
        Client::connect([&endpoint], options).await
    };
    let mut client = connect("app", "secret").await?;
    keys(&mut client).await?;
    transactions(&mut client).await?;
    watches(&mut client).await?;
    leases(&mut client).await?;
    locks(&mut client).await?;
    if ca.is_some() {
        let refused = client.put("z/refused", "1", None).await;
        assert!(refused.unwrap_err().to_string().contains("permission denied"));
        let refused = connect("app", "wrong").await.err().expect("the password is wrong");
        assert!(refused.to_string().contains("authentication failed"), "{refused}");
    }
    maintenance(&mut connect("root", "secret").await?).await?;
    println!("all checks passed");
    Ok(())
}

async fn keys(client: &mut Client) -> Result<(), Error> {
    for (key, value) in [("r/a", "1"), ("r/b", "2"), ("r/c", "3")] {
        client.put(key, value, None).await?;
    }
    let put = client.put("r/a", "4", Some(PutOptions::new().with_prev_key())).await?;
    assert_eq!(put.prev_key().expect("the response contains the previous value").value(), b"1");
    let options = GetOptions::new().with_prefix().with_sort(SortTarget::Key, SortOrder::Descend).with_limit(2);
    let page = client.get("r/", Some(options)).await?;
    assert_eq!((page.count(), page.more()), (3, true));
    assert_eq!(page.kvs().iter().map(|kv| kv.key()).collect::<Vec<_>>(), [b"r/c", b"r/b"]);
    let deleted = client.delete("r/", Some(DeleteOptions::new().with_prefix().with_prev_key())).await?;
    assert_eq!((deleted.deleted(), deleted.prev_kvs().len()), (3, 3));
    let refused = client.get("r/a", Some(GetOptions::new().with_revision(i64::MAX))).await;
    assert!(refused.unwrap_err().to_string().contains("required revision is a future revision"));
    Ok(())
}

async fn transactions(client: &mut Client) -> Result<(), Error> {
    let txn = Txn::new()
        .when([Compare::version("t/k", CompareOp::Equal, 0)])
        .and_then([TxnOp::put("t/k", "v", None), TxnOp::get("t/k", None)])
        .or_else([TxnOp::get("t/k", None)]);
    let first = client.txn(txn.clone()).await?;
    assert!(first.succeeded());
    assert_eq!(first.op_responses().len(), 2);
    let second = client.txn(txn).await?;
    assert!(!second.succeeded());
    match second.op_responses().as_slice() {
        [TxnOpResponse::Get(got)] => assert_eq!(got.kvs()[0].value(), b"v"),
        other => panic!("{other:?}"),
    }
    Ok(())
}

async fn watches(client: &mut Client) -> Result<(), Error> {
    let options = WatchOptions::new().with_prefix().with_prev_key();
    let mut stream = client.watch("w/", Some(options)).await?;
    // The call returns before the watcher exists, and earlier writes would not be reported.
    assert!(stream.message().await?.expect("the stream is open").created());
    client.put("w/x", "1", None).await?;
    client.put("w/x", "2", None).await?;
    client.delete("w/x", None).await?;
    let mut seen = Vec::new();
    let mut watch_id = 0;
    while seen.len() < 3 {
        let response = stream.message().await?.expect("the stream is open");
        watch_id = response.watch_id();
        for event in response.events() {
            let kv = event.kv().expect("an event contains a key");
            seen.push((event.event_type(), kv.value().to_vec(), event.prev_kv().map(|kv| kv.value().to_vec())));
        }
    }
    assert_eq!(seen[0], (EventType::Put, b"1".to_vec(), None));
    assert_eq!(seen[1], (EventType::Put, b"2".to_vec(), Some(b"1".to_vec())));
    assert_eq!(seen[2], (EventType::Delete, Vec::new(), Some(b"2".to_vec())));
    stream.cancel(watch_id).await?;
    loop {
        let response = stream.message().await?.expect("the stream is open");
        if response.canceled() {
            return Ok(());
        }
    }
}

async fn leases(client: &mut Client) -> Result<(), Error> {
    let lease = client.lease_grant(60, None).await?.id();
    client.put("l/k", "v", Some(PutOptions::new().with_lease(lease))).await?;
    let (mut keeper, mut answers) = client.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    assert_eq!(answers.message().await?.expect("the stream is open").ttl(), 60);
    let options = etcd_client::LeaseTimeToLiveOptions::new().with_keys();
    let lease_info = client.lease_time_to_live(lease, Some(options)).await?;
    assert_eq!((lease_info.granted_ttl(), lease_info.keys()), (60, [b"l/k".to_vec()].as_slice()));
    assert!(client.leases().await?.leases().iter().any(|status| status.id() == lease));
    client.lease_revoke(lease).await?;
    assert_eq!(client.get("l/k", None).await?.count(), 0);
    let refused = client.put("l/k", "v", Some(PutOptions::new().with_lease(lease))).await;
    assert!(refused.unwrap_err().to_string().contains("requested lease not found"));
    Ok(())
}

async fn locks(client: &mut Client) -> Result<(), Error> {
    let lease = client.lease_grant(60, None).await?.id();
    let key = client.lock("lock", Some(LockOptions::new().with_lease(lease))).await?.key().to_vec();
    assert!(key.starts_with(b"lock/"));
    assert_eq!(client.get(key.clone(), None).await?.kvs()[0].lease(), lease);
    client.unlock(key.clone()).await?;
    assert_eq!(client.get(key, None).await?.count(), 0);
    Ok(())
}

async fn maintenance(client: &mut Client) -> Result<(), Error> {
    let revision = client.get("t/k", None).await?.header().expect("the response has a header").revision();
    client.compact(revision, None).await?;
    let refused = client.get("t/k", Some(GetOptions::new().with_revision(1))).await;
    assert!(refused.unwrap_err().to_string().contains("required revision has been compacted"));
    assert_eq!(client.member_list().await?.members().len(), 1);
    assert!(!client.status().await?.version().is_empty());
    client.defragment().await?;
    Ok(())
}
