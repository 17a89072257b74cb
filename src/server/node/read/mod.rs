//! The one path of all reads of keys: ranges, range streams and read-only transactions, for gRPC, the gateway, locks and elections.
//!
//! 1. The read is checked, waits for the budgets of its owner and prefixes, and gets a view (`views.rs`). The caller's permission is
//!    checked with that view.
//! 2. It runs on the caller's thread, within [`SHORT_READ`] and with the rows that are in memory. Most reads end here.
//! 3. Otherwise that attempt has shown what the read needs. The actor `reader` then runs it:
//!
//! | the read | waits at | its [`Answer`] |
//! |---|---|---|
//! | is short, but needs the disk | `disk_reads` | `Short` |
//! | is long, in key order and without filters | `lists` and `answers_unread`, for each chunk ([`list`]) | `Chunks` |
//! | visits many keys for a few rows, as a lock does | `searches`; then `lists`, if these rows are on the disk | `Short` |
//! | is any other long one | `searches` for its size, then `answers_whole` and `lists` | `Whole` |
//!
//! A large response also waits for its owner's budget of bytes, and a short one of that size for memory at `answers_unread`.
//!
//! - **A compaction** deletes rows of the view: the read is repeated with the newest view. A list that has begun keeps its rows ([`kept_rows`]),
//!   but a stream fails.
//! - **Users or roles change** before the rows are read: the read fails, because the caller may have lost its permission (KV-31).
//! - **The caller gives up**: the read leaves its queue. If it has begun, its permits are released when its thread is done.

mod kept_rows;
pub(super) mod list;
mod query;

use std::{sync::Arc, time::Instant};

use actd_client::pb::etcdserverpb::{RangeRequest, RangeResponse};
use actd_control::accounts::prefixes::Count;
use actd_kit::{
    actor::{LARGE_BYTES, ReadKind},
    sim,
};
use actd_store::{
    apply::View,
    mvcc::{
        self,
        range::{RangeCursor, ReadLimits},
    },
    request::durations::RequestKind,
    storage::Fetch,
};

use self::{
    list::List,
    query::{Found, Query},
};
use super::{
    Answer, Caller, Error, Keys, Replica,
    key_request::{KeyRequest, Permission},
    load::Branches,
    span_attributes, validate,
    views::ReadResult,
};

/// Limits for a read on the connection's thread. A read within these limits does not delay other requests noticeably.
pub(crate) const SHORT_READ: ReadLimits = ReadLimits { keys: 1_000, bytes: 256 << 10 };
/// Maximum number of keys in the first message of a stream (KV-34).
const FIRST_PART_KEYS_MAX: usize = 10;
/// A range with at least this number of rows counts as a list.
const LIST_ROWS_MIN: usize = 100;
/// A sorted range with such a limit, as of a lock or a queue, probably has a small response. It first tries without an estimate, and
/// so does not wait for the memory of long responses.
const FEW_ROWS_MAX: i64 = 16;
/// At the gates `searches` and `lists`, a visited row counts as this number of bytes.
const ROW_COST: usize = 128;

/// How a client gets its rows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    OneMessage,
    Stream,
}

/// A read that has its view.
struct Read<Q> {
    keys: Keys,
    caller: Caller,
    query: Q,
    delivery: Delivery,
    view: Arc<View>,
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
        let replica = &self.replica;
        let request = query.request();
        request.validate(&replica.settings)?;
        let traced_caller = match (request, delivery) {
            (KeyRequest::Range(range), Delivery::Stream) => {
                caller.with_span("range_streaming", || span_attributes::range_stream(range))
            }
            _ => query.begin_span(caller),
        };
        let caller = &*replica.begin_key_request(traced_caller, &mut Permission::new(replica, caller, request)).await?;
        // Each call copies this future several times. Boxing the rare steps keeps it small.
        if replica.has_prefix_limits(caller) {
            Box::pin(replica.take_prefix_budgets(&mut Permission::new(replica, caller, request))).await?;
        }
        let began = Instant::now();
        let view =
            replica.checked_view(caller, query.is_serializable(), |access| request.check_permission(access)).await?;
        // A read round can end the wait of many reads at once. Their responses may not all fit into memory.
        caller.memory().wait_for_memory().await;
        let read_began = Instant::now();
        let result = match execute(replica, &view, query, short_limits(request, delivery), Fetch::Memory) {
            Ok(found) if found.1.bytes < LARGE_BYTES => self.finish(caller, query, &view, found).map(Answer::Short),
            attempt => {
                let read = Read { keys: self.clone(), caller: caller.clone(), query: query.clone(), delivery, view };
                Box::pin(Arc::new(read).continue_after(attempt)).await
            }
        };
        let ended = Instant::now();
        if Q::KIND == RequestKind::Range {
            replica.metrics.range_times_by_success[usize::from(result.is_ok())].record(ended - read_began);
        }
        replica.metrics.record_request(Q::KIND, result.is_ok(), ended - began);
        result
    }

    /// Counts a read whose rows are complete. `checked` is the view with which the caller's permission was checked.
    fn finish<Q: Query>(
        &self,
        caller: &Caller,
        query: &Q,
        checked: &View,
        (view, found): (Arc<View>, Found<Q::Response>),
    ) -> Result<Q::Response, Error> {
        view.auth.check_unchanged(checked.auth.revision_if_enabled())?;
        let replica = &self.replica;
        // Like etcd, count each compare as a range, and count a transaction only if it has more than one compare or range.
        replica.metrics.store.ranges.increment(found.lookups);
        if found.lookups > 1 {
            replica.metrics.store.txns.increment(1);
        }
        caller.count_rows(found.rows);
        // The first range is charged for the whole response.
        let mut bytes = found.bytes;
        query.request().for_each_use(Branches::Expected, &mut |read| {
            replica.count_read(caller, read, std::mem::take(&mut bytes));
        });
        if let KeyRequest::Range(range) = query.request() {
            if found.rows >= LIST_ROWS_MIN {
                caller.note_list(&range.key, &range.range_end);
            }
            if !range.serializable && range.range_end.is_empty() {
                self.watches.on_get(&range.key, view.kv.revision);
            }
        }
        Ok(found.response)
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

/// A result of [`execute`].
type Attempt<Q> = ReadResult<Found<<Q as Query>::Response>>;

fn execute<Q: Query>(replica: &Replica, view: &Arc<View>, query: &Q, limits: ReadLimits, fetch: Fetch) -> Attempt<Q> {
    replica
        .read(view.clone(), |view| query.execute(&view.kv, &*replica.storage, limits, fetch, replica.header_of(view)))
}

impl<Q: Query> Read<Q> {
    /// Continues a read whose first attempt has failed, or has found a large response.
    async fn continue_after(self: Arc<Self>, attempt: Attempt<Q>) -> Result<Answer<Q::Response>, Error> {
        let Self { keys, caller, query, .. } = &*self;
        let limits = short_limits(query.request(), self.delivery);
        let mut found = self.complete(attempt, limits, ReadKind::Short, 0).await?;
        let bytes = found.as_ref().map(|(_, found)| found.bytes);
        if bytes.is_none_or(|bytes| bytes >= LARGE_BYTES) {
            keys.replica.admit_large_response(caller, query.request()).await?;
        }
        let has_memory =
            |bytes| bytes < LARGE_BYTES || caller.memory().all().response_gate().try_enter(bytes).is_some();
        if let Some(bytes) = bytes.filter(|bytes| !has_memory(*bytes)) {
            // A response that waits must not be in memory.
            drop(found);
            let _reserved = caller.reserve_unread(bytes).await?;
            found = self.complete(self.execute(limits, Fetch::Memory), limits, ReadKind::Short, 0).await?;
        }
        match found {
            Some(found) => keys.finish(caller, query, &self.view, found).map(Answer::Short),
            None => self.read_long().await,
        }
    }

    async fn read_long(self: Arc<Self>) -> Result<Answer<Q::Response>, Error> {
        let Self { keys, caller, query, view, .. } = &*self;
        let replica = &keys.replica;
        let mut has_few_rows = false;
        if let KeyRequest::Range(range) = query.request() {
            caller.note_list(&range.key, &range.range_end);
            if RangeCursor::supports(range) {
                return List::begin(replica, caller, view, range, self.delivery).await.map(Answer::Chunks);
            }
            has_few_rows = (1..=FEW_ROWS_MAX).contains(&range.limit);
        }
        let rows = query.count_visited_keys(&view.kv) as usize;
        replica.accounts.prefixes.count(
            caller.runtime_number(),
            query.request().first_key(),
            [(Count::ScannedRows, rows)],
        );
        let finish = |(read_view, found)| keys.finish(caller, query, view, (read_view, Found { rows, ..found }));
        let cost = rows * ROW_COST;
        if has_few_rows {
            let limits = ReadLimits { keys: usize::MAX, bytes: LARGE_BYTES };
            let attempt =
                self.on_reader(ReadKind::Search, cost, move |read| read.execute(limits, Fetch::Memory)).await?;
            if let Some(found) = self.complete(attempt, limits, ReadKind::List, cost).await? {
                return finish(found).map(Answer::Short);
            }
        }
        let bytes = self.on_reader(ReadKind::Search, cost, |read| read.query.estimate_bytes(&read.view.kv)).await?;
        let memory = replica.reserve_whole(caller, bytes).await?;
        let read_all = |read: &Self| (read.execute(ReadLimits::NONE, Fetch::DiskInBulk), memory);
        let (attempt, memory) = self.on_reader(ReadKind::List, cost + bytes, read_all).await?;
        Ok(Answer::Whole(finish(attempt?)?, memory))
    }

    fn execute(&self, limits: ReadLimits, fetch: Fetch) -> Attempt<Q> {
        execute(&self.keys.replica, &self.view, &self.query, limits, fetch)
    }

    /// Repeats an attempt that lacked rows in memory, as a read of `kind`. Returns `None` if the read exceeds `limits`.
    async fn complete(
        self: &Arc<Self>,
        mut attempt: Attempt<Q>,
        limits: ReadLimits,
        kind: ReadKind,
        cost: usize,
    ) -> Result<Option<(Arc<View>, Found<Q::Response>)>, Error> {
        if matches!(attempt, Err(mvcc::Error::NotInMemory)) {
            attempt = self.on_reader(kind, cost, move |read| read.execute(limits, Fetch::Disk)).await?;
        }
        match attempt {
            Err(mvcc::Error::TooLong) => Ok(None),
            attempt => Ok(Some(attempt?)),
        }
    }

    /// Waits at the gate for this kind of read, and runs `job` on the reader. `cost` is charged to the caller's fair share.
    async fn on_reader<T: Send + 'static>(
        self: &Arc<Self>,
        kind: ReadKind,
        cost: usize,
        job: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let limits = &self.keys.replica.limits;
        let gate = match kind {
            ReadKind::Short => &limits.disk_reads,
            ReadKind::Search => &limits.searches,
            ReadKind::List | ReadKind::Events => &limits.lists,
        };
        let queued = limits.reader.queue(kind);
        let source = if kind == ReadKind::List { list::source(&self.caller, cost) } else { self.caller.source() };
        let deadline = self.caller.deadline.map(|deadline| deadline - self.caller.waited());
        let finished_reads = || limits.reader.stats.handled_messages();
        let permit = match gate.try_enter(cost) {
            Some(permit) => permit,
            None => limits.shedding.enter(gate, &self.caller, source, cost, deadline, finished_reads).await?,
        };
        let read = self.clone();
        Ok(queued.run(move || (job(&read), permit).0).await?)
    }
}
