//! Finds out who has created, changed or deleted a key, and when. The changes come from this member's store. Each
//! author is recorded by the member that received the request ([`actd_control::accounts::authors`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use actd_client::admin::keys::{MissingMember, Writer};
use actd_control::accounts::authors::Author;
use actd_replica::peer::client;
use actd_store::{
    apply::View,
    auth::Access,
    cluster::Member,
    mvcc::{
        KeyRange,
        index::{Index, KeyChange},
        prefix_sizes::sample_revisions,
    },
};
use bytes::Bytes;
use futures_util::future::join_all;

use super::{Caller, Error, LocalMember};

/// Timeout for asking another member about authors.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// The search for changes first covers this many of the newest revisions. It widens until it has found enough.
const FIRST_SEARCH: i64 = 10_000;
/// Number of stored bytes whose authors are looked up to find writers. The standard error of a share is below 2.5 %.
const SAMPLED_BYTES: u64 = 400;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    Created,
    Changed,
    Deleted,
}

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub revision: i64,
    pub key: Bytes,
    pub kind: ChangeKind,
    /// `None` if no member knows who has made this change.
    pub author: Option<Author>,
}

pub struct Blame {
    /// The newest changes first.
    pub changes: Vec<Change>,
    pub missing_members: Vec<MissingMember>,
}

/// Searches for the authors of changes.
pub struct Authors {
    pub(super) local: Arc<LocalMember>,
}

impl Authors {
    /// Returns the newest changes in a range that are not compacted, and who has made them. The caller needs permission
    /// to read the range.
    pub async fn blame(&self, caller: &Caller, key: &[u8], range_end: &[u8], limit: usize) -> Result<Blame, Error> {
        let may_read = |access: Access| access.check_read(key, range_end);
        let view = self.local.checked_view(caller, false, may_read).await?;
        let kv = view.kv.clone();
        let (key, range_end) = (key.to_vec(), range_end.to_vec());
        // With many keys, the search would delay other requests on this thread.
        let search = move || newest_changes(&kv.index, KeyRange::new(&key, &range_end), kv.revision, limit);
        let found = self.local.limits.authors.run_blocking_from(caller.source(), search).await;
        let mut changes = found.map_err(|e| Error::Storage(e.to_string()))?;
        let revisions: BTreeSet<i64> = changes.iter().map(|change| change.revision).collect();
        let (authors, missing_members) = self.ask_all_for_authors(caller, &view, &revisions).await;
        for change in &mut changes {
            change.author = authors.get(&change.revision).cloned();
        }
        Ok(Blame { changes, missing_members })
    }

    /// Estimates who has written the stored bytes below `prefix`. Returns the writers, the largest first, and the
    /// members that did not answer. The caller must be allowed to read these keys.
    pub(crate) async fn writers(
        &self,
        caller: &Caller,
        view: &View,
        prefix: Vec<u8>,
    ) -> Result<(Vec<Writer>, Vec<MissingMember>), Error> {
        let kv = view.kv.clone();
        let sample = move || sample_revisions(&kv.index, &prefix, SAMPLED_BYTES);
        let sample = self.local.limits.authors.run_blocking_from(caller.source(), sample).await;
        let sample = sample.map_err(|e| Error::Storage(e.to_string()))?;
        let (authors, missing) = self.ask_all_for_authors(caller, view, &sample.iter().copied().collect()).await;
        let mut counts = BTreeMap::<_, u32>::new();
        for revision in &sample {
            *counts.entry(authors.get(revision).map(|author| &author.name)).or_default() += 1;
        }
        let writer = |(name, count): (Option<&String>, u32)| Writer {
            name: name.cloned(),
            share: f64::from(count) / sample.len() as f64,
        };
        let mut writers: Vec<_> = counts.into_iter().map(writer).collect();
        writers.sort_by(|a, b| b.share.total_cmp(&a.share));
        Ok((writers, missing))
    }

    async fn ask_all_for_authors(
        &self,
        caller: &Caller,
        view: &View,
        revisions: &BTreeSet<i64>,
    ) -> (BTreeMap<i64, Author>, Vec<MissingMember>) {
        let answers = join_all(view.members.iter().map(|member| self.ask_for_authors(caller, member, revisions))).await;
        let mut authors = BTreeMap::new();
        let mut missing = Vec::new();
        for (member, answer) in view.members.iter().zip(answers) {
            match answer {
                Ok(known) => authors.extend(known.into_iter().map(|author| (author.revision, author))),
                Err(reason) => missing.push(MissingMember { name: member.name.clone(), reason }),
            }
        }
        (authors, missing)
    }

    /// Returns the authors of these changes, as far as this member knows them.
    pub(crate) async fn of_revisions(&self, caller: &Caller, revisions: BTreeSet<i64>) -> io::Result<Vec<Author>> {
        let permit = self.local.limits.authors.enter_from(caller.source(), 1).await.map_err(io::Error::other)?;
        self.local.accounts.find_authors(revisions, permit).await
    }

    async fn ask_for_authors(
        &self,
        caller: &Caller,
        member: &Member,
        revisions: &BTreeSet<i64>,
    ) -> Result<Vec<Author>, String> {
        if member.id == self.local.settings.member_id {
            return self.of_revisions(caller, revisions.clone()).await.map_err(|e| e.to_string());
        }
        let ask = |url| {
            self.local.peer_client.authors(url, self.local.member_connections.own_secret(), revisions, MEMBER_TIMEOUT)
        };
        client::ask_member(&member.peer_urls, ask).await.map_err(|e| match e {
            client::Error::Unsupported { .. } => "it runs etcd, which does not record this".to_owned(),
            e => e.to_string(),
        })
    }
}

/// Returns up to `limit` changes, the newest first.
fn newest_changes(index: &Index, range: KeyRange<'_>, newest: i64, limit: usize) -> Vec<Change> {
    let mut revisions = FIRST_SEARCH;
    let found = loop {
        let first = newest.saturating_sub(revisions).max(0);
        let found = index.newest_changes(range, first, newest, limit);
        if found.len() >= limit || first == 0 {
            break found;
        }
        revisions = revisions.saturating_mul(10);
    };
    let change = |KeyChange { revision, is_delete, key }| {
        let is_new = || index.get(&key, revision.main).is_some_and(|meta| meta.created == revision.main);
        let kind = if is_delete {
            ChangeKind::Deleted
        } else if is_new() {
            ChangeKind::Created
        } else {
            ChangeKind::Changed
        };
        Change { revision: revision.main, key, kind, author: None }
    };
    let mut changes: Vec<Change> = found.into_iter().rev().map(change).collect();
    // A compaction keeps only the last change of a key, but the index still knows when it was created.
    if range.is_single()
        && let Some(oldest) = changes.last().filter(|oldest| oldest.kind == ChangeKind::Changed).cloned()
        && let Some(meta) = index.get(&oldest.key, oldest.revision)
        && changes.len() < limit
    {
        changes.push(Change { revision: meta.created, kind: ChangeKind::Created, ..oldest });
    }
    changes
}

#[cfg(test)]
mod tests {
    use actd_store::mvcc::test_support::TestStore;

    use super::*;

    #[test]
    fn changes_of_a_key_are_found_newest_first() {
        let mut db = TestStore::new();
        for (key, value) in [("a", "1"), ("b", "1"), ("a", "2"), ("a", "3")] {
            db.put(key, value);
        }
        let changes = |key: &str, end: &str, limit| {
            let view = db.store.view();
            let found =
                newest_changes(&view.index, KeyRange::new(key.as_bytes(), end.as_bytes()), view.revision, limit);
            found.into_iter().map(|change| (change.revision, change.kind)).collect::<Vec<_>>()
        };
        use ChangeKind::{Changed, Created};
        assert_eq!(changes("a", "", 9), [(5, Changed), (4, Changed), (2, Created)]);
        assert_eq!(changes("a", "z", 9), [(5, Changed), (4, Changed), (3, Created), (2, Created)]);
        assert_eq!(changes("a", "", 1), [(5, Changed)]);
        assert_eq!(changes("c", "", 9), []);
    }
}
