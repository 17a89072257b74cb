//! The one path of all reads of keys: ranges, range streams and read-only transactions, for gRPC, the gateway, locks
//! and elections.
//!
//! 1. The read is checked, waits for the budgets of its owner and prefixes, and gets a view (`views.rs`). The caller's
//!    permission is checked with that view.
//! 2. It runs on the caller's thread, within [`SHORT_READ`] and with the rows that are in memory. Most reads end here.
//! 3. Otherwise that attempt has shown what the read needs. The actor `reader` then runs it:
//!
//! | the read | waits at | its [`Answer`] |
//! |---|---|---|
//! | is short, but needs the disk | `disk_reads` | `Short` |
//! | is long, in key order and without filters | `lists` and `answers_unread`, for each chunk ([`list`]) | `Chunks` |
//! | visits many keys for a few rows, as a lock does | `searches`; then `lists`, if these rows are on the disk | `Short` |
//! | is any other long one | `searches` for its size, then `answers_whole` and `lists`; it is refused if it cannot fit | `Whole` |
//!
//! A large response also waits for its owner's budget of bytes, and a short one of that size for memory at
//! `answers_unread`.
//!
//! **A read that waits holds no view**, because that would keep old parts of the index in memory for as long as its
//! client likes. Each later attempt takes the newest view, which is as good for a linearizable read, and checks the
//! permission again.
//!
//! - **A compaction** deletes rows of the view: the read is repeated with the newest view. A list that has begun keeps
//!   its rows ([`kept_rows`]), but a stream fails.
//! - **Users or roles change** after a read has got its view: it returns what the caller was allowed to see then. Only
//!   a stream fails at its end, as in etcd (KV-31).
//! - **The caller gives up**: the read leaves its queue. If it has begun, its permits are released when its thread is
//!   done.

mod kept_rows;
pub(super) mod list;
mod query;

use std::{sync::Arc, time::Instant};

use actd_client::pb::etcdserverpb::{RangeRequest, RangeResponse};
use actd_control::accounts::prefixes::Count;
use actd_kit::{
    actor::{LARGE_BYTES, ReadKind},
    memory::SMALL_REQUEST_BYTES,
    sim,
};
use actd_store::{
    apply::View,
    auth::Access,
    mvcc::{
        self,
        range::{RangeCursor, ReadLimits},
    },
    request::{
        durations::RequestKind,
        stages::{self, Class, Stage},
    },
    storage::Fetch,
};

use self::{
    list::List,
    query::{Found, Query},
};
use super::{
    Answer, Caller, Error, Keys, LocalMember, WholeMemory, key_request::KeyRequest, key_use::Branches, span_attributes,
    validate,
};
use crate::admission::{self, budgets, responses, shedding::Queue};

/// Limits for a read on the connection's thread. A read within these limits does not delay other requests noticeably.
pub(crate) const SHORT_READ: ReadLimits = ReadLimits { keys: 1_000, bytes: 256 << 10 };
/// Maximum number of keys in the first message of a stream (KV-34).
const FIRST_PART_KEYS_MAX: usize = 10;
/// A range with at least this number of rows counts as a list.
const LIST_ROWS_MIN: usize = 100;
/// A sorted range with such a limit, as of a lock or a queue, probably has a small response. It first tries without an
/// estimate, and so does not wait for the memory of long responses.
const FEW_ROWS_MAX: i64 = 16;
/// At the gates `searches` and `lists`, a visited row counts as this number of bytes.
const ROW_COST: usize = 128;

/// How a client gets its rows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    OneMessage,
    Stream,
}

/// A read whose first attempt was not enough.
struct Read<Q> {
    keys: Keys,
    caller: Caller,
    query: Q,
    delivery: Delivery,
}

impl Keys {
    pub fn range(
        &self,
        caller: &Caller,
        request: &RangeRequest,
    ) -> impl Future<Output = Result<Answer<RangeResponse>, Error>> {
        self.read(caller, request, Delivery::OneMessage)
    }

    /// Like [`Self::range`], but each chunk is a message of its own.
    pub async fn range_stream(&self, caller: &Caller, request: &RangeRequest) -> Result<Answer<RangeResponse>, Error> {
        validate::range(request)?;
        validate::range_stream(request)?;
        self.read(caller, request, Delivery::Stream).await
    }

    pub(super) fn read_only_txn<Q: Query>(
        &self,
        caller: &Caller,
        request: &Q,
    ) -> impl Future<Output = Result<Answer<Q::Response>, Error>> {
        self.read(caller, request, Delivery::OneMessage)
    }

    async fn read<Q: Query>(
        &self,
        caller: &Caller,
        query: &Q,
        delivery: Delivery,
    ) -> Result<Answer<Q::Response>, Error> {
        let local = &self.local;
        let request = query.request();
        request.validate(&local.settings)?;
        stages::describe(Class::Read, request.first_key());
        let traced_caller = match (request, delivery) {
            (KeyRequest::Range(range), Delivery::Stream) => {
                caller.with_span("range_streaming", || span_attributes::range_stream(range))
            }
            _ => query.begin_span(caller),
        };
        let caller = &*admission::admit_read(local, traced_caller, request).await?;
        let began = Instant::now();
        let check = |access: Access| request.check_permission(access);
        let mut view = local.checked_view(caller, query.is_serializable(), check).await?;
        // A read round can end the wait of many reads at once. Their responses may not all fit into memory.
        if caller.memory().must_wait() {
            drop(view);
            stages::during(Stage::Gate, caller.memory().wait_for_memory()).await;
            view = newest_view(local, caller, request)?;
        }
        let read_began = Instant::now();
        stages::enter(Stage::Read, read_began);
        let result = match execute(local, caller, view, query, short_limits(request, delivery), Fetch::Memory)? {
            Ok(found) if found.bytes < LARGE_BYTES => Ok(Answer::Short(self.finish(caller, query, found))),
            attempt => {
                let read = Read { keys: self.clone(), caller: caller.clone(), query: query.clone(), delivery };
                Box::pin(Arc::new(read).continue_after(attempt)).await
            }
        };
        let ended = Instant::now();
        stages::enter(Stage::Respond, ended);
        if Q::KIND == RequestKind::Range {
            local.metrics.range_times_by_success[usize::from(result.is_ok())].record(ended - read_began);
        }
        local.metrics.record_request(Q::KIND, result.is_ok(), ended - began);
        result
    }

    /// Counts a read whose rows are complete.
    fn finish<Q: Query>(&self, caller: &Caller, query: &Q, found: Found<Q::Response>) -> Q::Response {
        let local = &self.local;
        // Like etcd, count each compare as a range, and count a transaction only if it has more than one compare or
        // range.
        local.metrics.store.ranges.increment(found.lookups);
        if found.lookups > 1 {
            local.metrics.store.txns.increment(1);
        }
        caller.count_rows(found.rows);
        // The first range is charged for the whole response.
        let mut bytes = found.bytes;
        query.request().for_each_use(Branches::Expected, &mut |read| {
            read.count_read(local, caller, std::mem::take(&mut bytes));
        });
        if let KeyRequest::Range(range) = query.request() {
            if found.rows >= LIST_ROWS_MIN {
                caller.note_list(&range.key, &range.range_end);
            }
            if !range.serializable && range.range_end.is_empty() {
                self.watches.on_get(&range.key, found.revision);
            }
        }
        found.response
    }
}

fn short_limits(request: KeyRequest<'_>, delivery: Delivery) -> ReadLimits {
    let keys = if delivery == Delivery::Stream { FIRST_PART_KEYS_MAX } else { SHORT_READ.keys };
    match request {
        // A single row is a short read, even if the row is large.
        KeyRequest::Range(range) if range.range_end.is_empty() => ReadLimits::NONE,
        _ => ReadLimits { keys: keys.min(sim::constant("short_read_keys", keys)), ..SHORT_READ },
    }
}

/// Returns the newest view for a read that has waited, if the caller still has the permission.
fn newest_view(local: &LocalMember, caller: &Caller, request: KeyRequest<'_>) -> Result<Arc<View>, Error> {
    let view = local.view.load_full();
    local.check_again(caller, &view, |access| request.check_permission(access))?;
    Ok(view)
}

/// Like [`LocalMember::read`], for a view with which the caller's permission was checked. The outer error means that
/// the read had to be repeated with a newer view, in which the caller lacks it.
fn read_permitted<T>(
    local: &LocalMember,
    caller: &Caller,
    request: KeyRequest<'_>,
    view: Arc<View>,
    read: impl FnMut(&View) -> Result<T, mvcc::Error>,
) -> Result<Result<T, mvcc::Error>, Error> {
    let checked_index = view.applied_index;
    let (view, found) = match local.read(view, read) {
        Ok(read) => read,
        Err(e) => return Ok(Err(e)),
    };
    if view.applied_index != checked_index {
        local.check_again(caller, &view, |access| request.check_permission(access))?;
    }
    Ok(Ok(found))
}

/// Some of its errors only say that the read needs the disk, or is long.
type Attempt<Q> = Result<Found<<Q as Query>::Response>, mvcc::Error>;

fn execute<Q: Query>(
    local: &LocalMember,
    caller: &Caller,
    view: Arc<View>,
    query: &Q,
    limits: ReadLimits,
    fetch: Fetch,
) -> Result<Attempt<Q>, Error> {
    read_permitted(local, caller, query.request(), view, |view| {
        query.execute(&view.kv, &*local.storage, limits, fetch, local.header_of(view))
    })
}

/// The memory that a whole response needs at one revision.
#[derive(Clone, Copy)]
struct Estimate {
    revision: i64,
    bytes: usize,
}

/// The result of [`Read::execute_whole`].
enum WholeAttempt<R> {
    Found(Found<R>),
    /// The response has grown while the read waited.
    Grown(Estimate),
}

impl<Q: Query> Read<Q> {
    /// Continues a read whose first attempt has failed, or has found a large response.
    async fn continue_after(self: Arc<Self>, attempt: Attempt<Q>) -> Result<Answer<Q::Response>, Error> {
        let Self { keys, caller, query, .. } = &*self;
        let limits = short_limits(query.request(), self.delivery);
        let needs_disk = matches!(attempt, Err(mvcc::Error::NotInMemory));
        let completing = self.complete(attempt, limits, ReadKind::Short, 0);
        let mut found =
            if needs_disk { self.in_queue(Queue::DiskReads, 0, completing).await? } else { completing.await? };
        let bytes = found.as_ref().map(|found| found.bytes);
        if bytes.is_none_or(|bytes| bytes >= LARGE_BYTES) {
            budgets::wait(budgets::check_large_response(&keys.local, caller, Some(query.request()))?).await;
        }
        let has_memory =
            |bytes| bytes < LARGE_BYTES || caller.memory().all().response_gate().try_enter(bytes).is_some();
        if let Some(bytes) = bytes.filter(|bytes| !has_memory(*bytes)) {
            // A response that waits must not be in memory.
            drop(found);
            let _reserved = stages::during(Stage::Gate, caller.reserve_unread(bytes)).await?;
            found = self.complete(self.execute(limits, Fetch::Memory)?, limits, ReadKind::Short, 0).await?;
        }
        match found {
            Some(found) => Ok(Answer::Short(keys.finish(caller, query, found))),
            None => self.read_long().await,
        }
    }

    async fn read_long(self: Arc<Self>) -> Result<Answer<Q::Response>, Error> {
        let Self { keys, caller, query, .. } = &*self;
        let local = &keys.local;
        stages::describe(Class::List, query.request().first_key());
        let mut has_few_rows = false;
        if let KeyRequest::Range(range) = query.request() {
            caller.note_list(&range.key, &range.range_end);
            if RangeCursor::supports(range) {
                return List::begin(local, caller, range, self.delivery).await.map(Answer::Chunks);
            }
            has_few_rows = (1..=FEW_ROWS_MAX).contains(&range.limit);
        }
        let rows = query.count_visited_keys(&local.view.load().kv) as usize;
        local.accounts.prefixes.count(
            caller.runtime_number(),
            query.request().first_key(),
            [(Count::ScannedRows, rows)],
        );
        let finish = |found| keys.finish(caller, query, Found { rows, ..found });
        let cost = rows * ROW_COST;
        if has_few_rows && let Some(found) = self.in_queue(Queue::Searches, cost, self.search(cost)).await? {
            return Ok(Answer::Short(finish(found)));
        }
        let (found, memory) = self.in_queue(Queue::WholeReads, cost, self.read_whole(cost)).await?;
        Ok(Answer::Whole(finish(found), memory))
    }

    /// Runs `steps`, unless the read is shed before them. `cost` is the estimated work of the read, in bytes.
    async fn in_queue<T>(
        &self,
        queue: Queue,
        cost: usize,
        steps: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let queued = self.keys.local.limits.shedding.arrive(queue, &self.caller, cost)?;
        let result = steps.await?;
        queued.finish();
        Ok(result)
    }

    /// Visits any number of keys. Returns `None` if the response would be large.
    async fn search(self: &Arc<Self>, cost: usize) -> Result<Option<Found<Q::Response>>, Error> {
        let limits = ReadLimits { keys: usize::MAX, bytes: LARGE_BYTES };
        let attempt = self.on_reader(ReadKind::Search, cost, move |read| read.execute(limits, Fetch::Memory)).await??;
        self.complete(attempt, limits, ReadKind::List, cost).await
    }

    /// Waits for the memory of the whole response, and reads it.
    async fn read_whole(self: &Arc<Self>, cost: usize) -> Result<(Found<Q::Response>, WholeMemory), Error> {
        let estimate_now = |read: &Self| read.newest_view().map(|view| read.estimate(&view));
        let mut estimate = self.on_reader(ReadKind::Search, cost, estimate_now).await??;
        loop {
            let memory = stages::during(Stage::Gate, self.reserve(estimate.bytes)).await?;
            let read_all = move |read: &Self| (read.execute_whole(estimate), memory);
            let (attempt, memory) = self.on_reader(ReadKind::List, cost + estimate.bytes, read_all).await?;
            match attempt? {
                WholeAttempt::Found(found) => return Ok((found, memory)),
                WholeAttempt::Grown(grown) => estimate = grown,
            }
        }
    }

    async fn reserve(&self, bytes: usize) -> Result<WholeMemory, Error> {
        let local = &self.keys.local;
        let free_memory = &local.limits.free_memory;
        // At the gate, a hopeless read would delay all that come after it.
        free_memory.check_limit(bytes as u64).map_err(Error::NoMemoryForRead)?;
        let permit = responses::reserve_whole(local, &self.caller, bytes).await?;
        let timeout = local.settings.request_timeout;
        let reserving = tokio::time::timeout(timeout, free_memory.reserve(bytes as u64));
        let reserved = reserving.await.map_err(|_| Error::TooManyLongResponses { timeout })?;
        Ok(WholeMemory { permit, reservation: reserved.map_err(Error::NoMemoryForRead)? })
    }

    fn execute_whole(&self, reserved: Estimate) -> Result<WholeAttempt<Q::Response>, Error> {
        let view = self.newest_view()?;
        if view.kv.revision != reserved.revision {
            let estimate = self.estimate(&view);
            // Without this tolerance, steady writes to the range would make the read begin again for ever.
            let tolerance = (reserved.bytes / 16).max(SMALL_REQUEST_BYTES as usize);
            if estimate.bytes > reserved.bytes + tolerance {
                return Ok(WholeAttempt::Grown(estimate));
            }
        }
        let attempt = execute(&self.keys.local, &self.caller, view, &self.query, ReadLimits::NONE, Fetch::DiskInBulk)?;
        Ok(WholeAttempt::Found(attempt?))
    }

    fn estimate(&self, view: &View) -> Estimate {
        Estimate { revision: view.kv.revision, bytes: self.query.estimate_bytes(&view.kv, &*self.keys.local.storage) }
    }

    fn newest_view(&self) -> Result<Arc<View>, Error> {
        newest_view(&self.keys.local, &self.caller, self.query.request())
    }

    fn execute(&self, limits: ReadLimits, fetch: Fetch) -> Result<Attempt<Q>, Error> {
        execute(&self.keys.local, &self.caller, self.newest_view()?, &self.query, limits, fetch)
    }

    /// Repeats an attempt that lacked rows in memory, as a read of `kind`. Returns `None` if the read exceeds `limits`.
    async fn complete(
        self: &Arc<Self>,
        mut attempt: Attempt<Q>,
        limits: ReadLimits,
        kind: ReadKind,
        cost: usize,
    ) -> Result<Option<Found<Q::Response>>, Error> {
        if matches!(attempt, Err(mvcc::Error::NotInMemory)) {
            attempt = self.on_reader(kind, cost, move |read| read.execute(limits, Fetch::Disk)).await??;
        }
        match attempt {
            Err(mvcc::Error::TooLong) => Ok(None),
            attempt => Ok(Some(attempt?)),
        }
    }

    /// Waits at the gate for this kind of read, and runs `job` on the reader. `cost` is charged to the caller's fair
    /// share.
    async fn on_reader<T: Send + 'static>(
        self: &Arc<Self>,
        kind: ReadKind,
        cost: usize,
        job: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let source = if kind == ReadKind::List { list::source(&self.caller, cost) } else { self.caller.source() };
        let admitted = stages::during(Stage::Gate, self.keys.local.limits.reader.enter(kind, source, cost)).await?;
        let read = self.clone();
        Ok(admitted.run(move || job(&read)).await?)
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::web::clients::Clients;
    use actd_store::{auth, mvcc::test_support};
    use futures_util::FutureExt;

    use super::*;
    use crate::node::{permissions::tests::enable_authentication, test_support::test_node};

    #[tokio::test]
    async fn a_get_that_waits_for_memory_keeps_no_view_and_is_checked_again() {
        let dir = tempfile::tempdir().unwrap();
        let (node, _mailbox) = test_node(dir.path());
        node.has_joined.set(()).unwrap();
        let connection = Clients::new(10, 1_000_000).open(None, true).await.unwrap();
        let unread = connection.client.hold_unread(600_000);
        let mut stranger = Caller::client(1);
        stranger.memory = Some(connection.client.clone());
        let request = RangeRequest { serializable: true, ..test_support::range("secret", "") };
        let mut get = std::pin::pin!(node.keys.range(&stranger, &request));
        assert!((&mut get).now_or_never().is_none());

        let first_view = Arc::downgrade(&node.local.view.load_full());
        enable_authentication(&node.local);
        assert!(first_view.upgrade().is_none(), "the waiting get keeps its view");
        drop(unread);
        assert_eq!(get.await.err(), Some(auth::Error::UserEmpty.into()));
    }
}
