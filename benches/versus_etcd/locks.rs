//! A lock with a long queue. Each waiter has a key, and the oldest key holds the lock.

use actd_client::{
    RangeRequest,
    pb::etcdserverpb::{
        compare::{CompareResult::Equal, TargetUnion::CreateRevision},
        range_request::{SortOrder, SortTarget},
    },
};
use common::{
    Client,
    calls::{Op, compare, conditional_txn, delete, get, put, range_of, records},
};

use crate::harness::{Call, Cluster, Connections, Options, cpu_micros_of_job};

const LOCK: &str = "/lock/";

/// CPU time for one holder to leave, and one waiter to join.
pub fn hand_over_cpu(options: &Options, waiters: usize) -> Vec<Vec<f64>> {
    let clusters = Cluster::start_each(options, 1);
    for connections in Connections::open_each(&clusters, 10) {
        connections.send_all(options.pick(10, waiters), |_| Call::put(&put(new_key(), "")));
    }
    let job = async |client: &mut Client| {
        hand_over(client).await;
        1
    };
    vec![cpu_micros_of_job(options, &clusters, 1, job)]
}

fn new_key() -> String {
    format!("{LOCK}{:016x}", rand::random::<u64>())
}

fn first_by_creation(order: SortOrder) -> RangeRequest {
    let (sort_order, sort_target) = (order.into(), SortTarget::Create.into());
    RangeRequest { limit: 1, sort_order, sort_target, ..RangeRequest::prefix(LOCK) }
}

async fn has_key_up_to(client: &mut Client, max_create_revision: i64) -> bool {
    let newest = RangeRequest { max_create_revision, ..first_by_creation(SortOrder::Descend) };
    !client.range(newest).await.expect("the get succeeds").kvs.is_empty()
}

/// Sends the reads and writes of a client's mutex, without its watch.
async fn hand_over(client: &mut Client) {
    let key = new_key();
    let is_missing = compare(key.clone(), Equal, CreateRevision(0));
    let join = [put(key.clone(), "").op(), first_by_creation(SortOrder::Ascend).op()];
    let joined = client.txn(conditional_txn([is_missing], join, [get(key).op()])).await.expect("the waiter joins");
    let holder = records(&range_of(&joined.responses[1]).kvs).remove(0);
    assert!(has_key_up_to(client, joined.header.expect("a header").revision - 1).await, "the new waiter must wait");
    client.delete(delete(holder.key)).await.expect("the holder leaves");
    assert!(!has_key_up_to(client, holder.create_revision).await, "the next waiter has the lock");
}
