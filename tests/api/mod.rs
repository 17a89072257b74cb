//! Tests the API of a running server. Most files test one service. Set `ACTD_UNDER_TEST=/path/to/etcd` to run the
//! same tests against a real etcd.

mod errors;
mod kubernetes;
mod kv;
mod lease;
mod limits;
mod lock_election;
mod maintenance;
mod proto_table;
mod txn;
mod v2;
mod watch;
