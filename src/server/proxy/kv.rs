//! The KV service of the gRPC proxy. Answers reads from the cache if possible. After a write, removes the cached reads
//! that may be outdated.

use std::{
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, TxnRequest, TxnResponse, request_op::Request as Op,
};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::{
    cache::{Cache, ReadId},
    grpc::Proxy,
};

/// The cached reads. They are protected by a mutex and not by an actor, because a message to an actor would take longer
/// than the lookup.
#[derive(Debug)]
pub(crate) struct ReadCache {
    cache: Mutex<Cache>,
    started: Instant,
    pub hits: AtomicU64,
    pub misses: AtomicU64,
}

impl Default for ReadCache {
    fn default() -> Self {
        let (hits, misses) = (AtomicU64::new(0), AtomicU64::new(0));
        Self { cache: Mutex::default(), started: Instant::now(), hits, misses }
    }
}

/// Timeout for writes whose client waits for ever.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Executes a write, then calls `invalidate` to remove outdated reads from the cache.
///
/// If the client gives up, the write is canceled, too. Otherwise it could undo what the client does next.
pub(crate) async fn write_and_invalidate<T, E: Into<Status>>(
    reads: &ReadCache,
    write: impl Future<Output = Result<T, E>>,
    invalidate: impl Fn(&mut Cache),
) -> Result<Response<T>, Status> {
    let _at_end = InvalidateOnDrop { reads, invalidate };
    let result = timeout(WRITE_TIMEOUT, write).await;
    result
        .map_err(|_| Status::deadline_exceeded("the cluster is not responding"))?
        .map(Response::new)
        .map_err(Into::into)
}

/// Removes cached reads at the end of a call. Even if the call fails or is canceled, it may have been executed.
pub(crate) struct InvalidateOnDrop<'a, F: Fn(&mut Cache)> {
    pub reads: &'a ReadCache,
    pub invalidate: F,
}

impl<F: Fn(&mut Cache)> Drop for InvalidateOnDrop<'_, F> {
    fn drop(&mut self) {
        (self.invalidate)(&mut self.reads.cache());
    }
}

impl ReadCache {
    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn len(&self) -> usize {
        self.cache().len()
    }

    fn seconds_since_start(&self) -> u64 {
        self.started.elapsed().as_secs()
    }
}

/// Removes the cached reads of all keys that a transaction may have changed, no matter which branch was executed.
fn on_txn(cache: &mut Cache, txn: &TxnRequest) {
    let mut keys = Vec::new();
    for op in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
        match op {
            Op::RequestRange(_) => {}
            Op::RequestPut(put) => keys.push(&put.key[..]),
            Op::RequestDeleteRange(delete) if delete.range_end.is_empty() => keys.push(&delete.key),
            Op::RequestDeleteRange(delete) => cache.on_write(&delete.key, &delete.range_end),
            Op::RequestTxn(txn) => on_txn(cache, txn),
        }
    }
    if !keys.is_empty() {
        cache.on_writes(keys);
    }
}

impl Proxy {
    pub(super) async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let (client, token) = self.client_for(&request);
        let range = request.into_inner();
        if !token.is_empty() {
            // Do not use the cache for a user's reads, because the cluster must check the user's permissions.
            return Ok(Response::new(client.range(range).await?));
        }
        let id = ReadId::of(&range);
        if range.serializable {
            let cached = self.reads.cache().get(&id, self.reads.seconds_since_start());
            if let Some(response) = cached {
                self.reads.hits.fetch_add(1, Relaxed);
                return Ok(Response::new(response));
            }
            self.reads.misses.fetch_add(1, Relaxed);
        }
        let read_start = (self.reads.seconds_since_start(), self.reads.cache().write_count);
        let response = client.range(range.clone()).await?;
        self.reads.cache().insert(id, read_start, &range, response.clone());
        Ok(Response::new(response))
    }

    pub(super) async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let ((client, _), put) = (self.client_for(&request), request.into_inner());
        let key = put.key.clone();
        write_and_invalidate(&self.reads, client.put_with(put), move |cache| cache.on_write(&key, b"")).await
    }

    pub(super) async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let ((client, _), delete) = (self.client_for(&request), request.into_inner());
        let (key, end) = (delete.key.clone(), delete.range_end.clone());
        write_and_invalidate(&self.reads, client.delete_range(delete), move |cache| cache.on_write(&key, &end)).await
    }

    pub(super) async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let ((client, _), txn) = (self.client_for(&request), request.into_inner());
        let executed_txn = txn.clone();
        write_and_invalidate(&self.reads, client.txn(txn), move |cache| on_txn(cache, &executed_txn)).await
    }

    pub(super) async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let ((client, _), compaction) = (self.client_for(&request), request.into_inner());
        let invalidate = move |cache: &mut Cache| cache.on_compaction(compaction.revision);
        write_and_invalidate(&self.reads, client.compact(compaction), invalidate).await
    }
}
