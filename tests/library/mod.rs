//! Tests the client library `actd-client`, with actd and with a real etcd.

mod backoff;
mod client;
mod late_requests;
mod recipes;
