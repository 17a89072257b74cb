//! The keys and requests of the loads.

use std::sync::Arc;

use actd_client::pb::{
    etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest},
    health::HealthCheckRequest,
};
use common::{
    Client,
    calls::{self, Op, unconditional_txn},
};
use rand::{Rng, SeedableRng, rngs::StdRng};

use super::Call;

pub const PUTS_PER_TXN: usize = 100;

#[derive(Clone, Copy)]
pub enum Operation {
    Put,
    Get,
    SerializableGet,
    /// A call without any work. It shows what gRPC alone costs.
    HealthCheck,
}

/// Returns one request for each key. The operations take turns.
pub fn calls(keys: usize, value_bytes: usize, operations: &[Operation]) -> Arc<[Call]> {
    let call = |i| match operations[i % operations.len()] {
        Operation::Put => put(i, value_bytes),
        Operation::Get => get(i, false),
        Operation::SerializableGet => get(i, true),
        Operation::HealthCheck => Call::new("/grpc.health.v1.Health/Check", &HealthCheckRequest::default()),
    };
    (0..keys).map(call).collect()
}

pub fn key(i: usize) -> String {
    format!("/bench/{i:08}")
}

pub fn put(i: usize, value_bytes: usize) -> Call {
    Call::put(&put_request(i, value_bytes))
}

/// Returns a transaction that puts all `keys`.
pub fn put_txn(keys: impl Iterator<Item = usize>, value_bytes: usize) -> Call {
    let puts: Vec<_> = keys.map(|i| put_request(i, value_bytes).op()).collect();
    Call::txn(&unconditional_txn(puts))
}

fn put_request(i: usize, value_bytes: usize) -> PutRequest {
    calls::put(key(i), random_value(i, value_bytes))
}

/// Returns a value that no store can compress.
pub fn random_value(seed: usize, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    StdRng::seed_from_u64(seed as u64).fill_bytes(&mut value);
    value
}

pub fn get(i: usize, serializable: bool) -> Call {
    Call::range(&RangeRequest { serializable, ..calls::get(key(i)) })
}

pub fn lease_id(i: usize) -> i64 {
    i as i64 + 1
}

pub fn grant(i: usize, ttl: i64) -> Call {
    Call::new("/etcdserverpb.Lease/LeaseGrant", &LeaseGrantRequest { id: lease_id(i), ttl })
}

/// Writes keys below `prefix` in ascending order, all with the same value.
pub async fn fill_prefix(client: &mut Client, prefix: &str, keys: usize, value_bytes: usize) {
    let value = bytes::Bytes::from(vec![b'v'; value_bytes]);
    let puts: Vec<_> = (0..keys).map(|i| calls::put(format!("{prefix}{i:08}"), value.clone()).op()).collect();
    for puts in puts.chunks(PUTS_PER_TXN) {
        client.txn(unconditional_txn(puts)).await.expect("the puts succeed");
    }
}
