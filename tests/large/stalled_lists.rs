//! Lists that wait for their client, while users, roles and keys change.

use std::time::{Duration, Instant};

use actd_client::pb::etcdserverpb::{AuthenticateRequest, RangeResponse, auth_client::AuthClient};
use bytes::Bytes;
use common::{
    Client, Server,
    calls::{delete_range, get_range},
    eventually,
    raw::{RawCodec, channel},
};
use http::uri::PathAndQuery;
use prost::Message;
use tonic::Request;

use crate::{
    large::long_lists::start_range,
    recovery::space::store_mib,
    support::{enable_auth, run_successfully, start},
};

const ROW_BYTES: usize = 64 << 10;

/// Stores 16 rows for each MiB, below `prefix`.
async fn put_rows(client: &mut Client, prefix: &str, mib: usize) -> i64 {
    let value = Bytes::from_iter((0..ROW_BYTES).map(|_| rand::random::<u8>()));
    for n in 0..16 * mib {
        client.set(format!("{prefix}{n:04}"), value.clone()).await;
    }
    client.revision().await
}

async fn start_list(server: &Server) -> tonic::Streaming<Bytes> {
    start_range(channel(server).await, &get_range("/list/", "/list0")).await.unwrap()
}

#[tokio::test]
async fn a_new_user_does_not_fail_a_long_range() {
    let server = start(&[]);
    put_rows(&mut Client::connect(&server).await, "/list/", 10).await;
    enable_auth(&server);
    let login = AuthenticateRequest { name: "alice".into(), password: "pw".into() };
    let token = AuthClient::new(channel(&server).await).authenticate(login).await.unwrap().into_inner().token;
    let mut request = Request::new(Bytes::from(get_range("/list/", "/list0").encode_to_vec()));
    request.metadata_mut().insert("token", token.parse().unwrap());
    let mut grpc = tonic::client::Grpc::new(channel(&server).await).max_decoding_message_size(usize::MAX);
    grpc.ready().await.unwrap();
    let path = PathAndQuery::from_static("/etcdserverpb.KV/Range");
    let mut list = grpc.server_streaming(request, path, RawCodec).await.unwrap().into_inner();
    run_successfully(&server, "--user=root:pw user add bob:pw");
    assert_eq!(RangeResponse::decode(list.message().await.unwrap().unwrap()).unwrap().kvs.len(), 160);
    assert!(list.message().await.unwrap().is_none());
}

#[tokio::test]
async fn a_stalled_list_keeps_only_its_own_rows_on_disk() {
    let server = start(&[]);
    let mut client = Client::connect(&server).await;
    put_rows(&mut client, "/list/", 8).await;
    put_rows(&mut client, "/other/", 64).await;
    let mut list = start_list(&server).await;
    client.delete(delete_range("/other/", "/other0")).await.unwrap();
    let revision = client.set("/list/0127", "new").await;
    client.compact(revision, true).await.unwrap();
    eventually("the space of the other keys comes back", || store_mib(&server) < 40);
    assert_eq!(RangeResponse::decode(list.message().await.unwrap().unwrap()).unwrap().kvs.len(), 128);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_defragmentation_takes_the_rows_of_a_stalled_list() {
    let server = start(&[]);
    let mut client = Client::connect(&server).await;
    put_rows(&mut client, "/list/", 40).await;
    let mut list = start_list(&server).await;
    client.delete(delete_range("/list/", "/list0")).await.unwrap();
    let revision = client.set("other", "").await;
    client.compact(revision, true).await.unwrap();
    run_successfully(&server, "defrag");
    let began = Instant::now();
    eventually("the space comes back", || store_mib(&server) < 8);
    assert!(began.elapsed() < Duration::from_secs(50), "the list has kept its rows for the whole minute");
    list.message().await.expect_err("the rows are gone");
}
