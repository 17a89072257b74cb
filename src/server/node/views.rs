//! Selects the view for a read, and reads from it. If a compaction deletes rows of the view during the read, the read
//! is repeated.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_replica::raft::{Input, ReadRequest};
use actd_store::{
    apply::View,
    mvcc,
    request::{
        self,
        stages::{self, Stage},
    },
};

use super::{Caller, Error, LocalMember};

/// A linearizable read counts as slow if it takes longer than this.
const SLOW_READ: Duration = Duration::from_millis(500);

/// The result of a read, with the view that was read.
pub(crate) type ReadResult<T> = Result<(Arc<View>, T), mvcc::Error>;

impl LocalMember {
    /// Returns the view for a range request. For a serializable request, this is the newest view of this member. For a
    /// linearizable request, the view contains all writes that were acknowledged before the call.
    pub(crate) async fn view_for(&self, caller: &Caller, serializable: bool) -> Result<Arc<View>, Error> {
        if serializable {
            self.serializable_view()
        } else if self.raft_status.read().is_learner {
            Err(Error::Learner)
        } else {
            self.linearizable_view(caller).await
        }
    }

    /// Returns the newest view, unless this member has not caught up since its start. Requests arrive that early only
    /// if its disk is almost full. The only voter cannot have missed a write.
    fn serializable_view(&self) -> Result<Arc<View>, Error> {
        let view = self.view.load_full();
        let voters = || view.members.iter().filter(|member| !member.is_learner).map(|member| member.id);
        let is_only_voter = || voters().eq([self.settings.member_id]);
        if self.has_joined.initialized() || is_only_voter() { Ok(view) } else { Err(Error::NotCaughtUp) }
    }

    /// Returns a view that contains all writes that were acknowledged before the call (D-8).
    pub(crate) async fn linearizable_view(&self, caller: &Caller) -> Result<Arc<View>, Error> {
        let view = self.view.load_full();
        if self.raft_status.can_skip_read_round(view.applied_term, view.applied_index) {
            return Ok(view);
        }
        let began = Instant::now();
        let deadline = caller.deadline_within(self.settings.request_timeout);
        let previous_stage = stages::enter(Stage::Gate, began);
        let read = async {
            let index =
                self.read_index(caller, deadline, || _ = stages::enter(Stage::Replicate, Instant::now())).await?;
            stages::enter(Stage::Apply, Instant::now());
            if self.view.load().applied_index < index {
                self.view.until(|view| view.applied_index >= index).await;
                if let Some(committed_at) = self.view.last_commit.get() {
                    stages::count_as(Stage::Replicate, committed_at);
                }
            }
            Ok(self.view.load_full())
        };
        let view = tokio::time::timeout_at(deadline.into(), read).await.map_err(|_| request::Error::Timeout).flatten();
        if view.is_err() {
            self.metrics.reads_failed.increment(1);
        }
        let ended = Instant::now();
        stages::enter(previous_stage, ended);
        if ended - began > SLOW_READ {
            self.metrics.reads_slow.increment(1);
        }
        Ok(view?)
    }

    /// Runs a read round. Returns the index that includes all writes that were acknowledged before the call.
    pub(super) async fn read_index(
        &self,
        caller: &Caller,
        deadline: Instant,
        on_admitted: impl FnOnce(),
    ) -> Result<u64, request::Error> {
        let permit = self.limits.reads.enter_from(caller.source(), 1).await?;
        on_admitted();
        let (reply, answer) = caller.reply_channel(permit);
        self.raft.send_unlimited(Input::Read(ReadRequest { reply, deadline })).map_err(|_| request::Error::Stopped)?;
        answer.await.unwrap_or(Err(request::Error::Stopped))
    }

    /// Returns whether this member applies all writes that were acknowledged before the call, within `timeout`. Unlike
    /// [`Self::linearizable_view`], this does not count as a read in the metrics.
    pub(crate) async fn catches_up_within(&self, timeout: Duration) -> bool {
        let view = self.view.load_full();
        if self.raft_status.can_skip_read_round(view.applied_term, view.applied_index) {
            return true;
        }
        let caller = &Caller::MEMBER;
        let deadline = Instant::now() + timeout;
        let round = async {
            let index = self.read_index(caller, deadline, || ()).await.ok()?;
            Some(self.view.until(|view| view.applied_index >= index).await)
        };
        matches!(tokio::time::timeout_at(deadline.into(), round).await, Ok(Some(_)))
    }

    /// Reads from `view`. If a compaction has deleted rows of `view` in the meantime, repeats the read with the newest
    /// view.
    pub fn read<T>(&self, mut view: Arc<View>, mut read: impl FnMut(&View) -> Result<T, mvcc::Error>) -> ReadResult<T> {
        loop {
            match read(&view) {
                Err(mvcc::Error::ViewOutdated) => view = self.view.load_full(),
                Err(e @ mvcc::Error::Storage(_)) => {
                    tracing::error!(
                        "cannot read from the store: {e}; check the disk, or remove this member and add it again"
                    );
                    return Err(e);
                }
                result => return result.map(|value| (view, value)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use actd_store::{
        mvcc::{Revision, range::range, test_support},
        storage::{Bucket, Storage, WriteBatch},
    };

    use super::*;
    use crate::node::test_support::test_node;

    #[test]
    fn a_missing_row_is_an_error_unless_a_compaction_has_deleted_it() {
        let dir = tempfile::tempdir().unwrap();
        let (node, _mailbox) = test_node(dir.path());
        let mut db = test_support::TestStore::new();
        db.put("a", "");
        let view = Arc::new(View { kv: Arc::new(db.store.view()), ..View::clone(&node.local.view.load()) });
        node.local.view.publish(view.clone());
        // The index of the view contains a row that is missing in the store, although nothing was compacted.
        let reads = std::cell::Cell::new(0);
        let found = node.local.read(view.clone(), |view| {
            reads.set(reads.get() + 1);
            assert!(reads.get() < 100, "the read is repeated for ever");
            range(&view.kv, &*node.local.storage, &test_support::range("a", ""))
        });
        let error = found.map(|(_, answer)| answer).unwrap_err().to_string();
        assert!(error.contains("row 2_0 is missing"), "{error}");

        // If a compaction that is newer than the view has deleted the row, the newest view is read instead.
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Meta, mvcc::store::SCHEDULED_COMPACT_KEY, Revision::new(3, 0).to_row_key(false));
        node.local.storage.commit(batch).unwrap();
        let newest =
            actd_store::mvcc::View { revision: 3, compact_revision: 3, ..test_support::TestStore::new().store.view() };
        node.local.view.publish(Arc::new(View { kv: Arc::new(newest), ..View::clone(&view) }));
        let found = node.local.read(view, |view| range(&view.kv, &*node.local.storage, &test_support::range("a", "")));
        assert!(found.unwrap().1.kvs.is_empty());
    }
}
