//! Distributes calls in turn to the members of a cluster, or to the instances of a service. Avoids members that have
//! failed recently.

use std::{
    future::poll_fn,
    hash::{BuildHasher, RandomState},
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Instant,
};

use tonic::{
    body::Body,
    codegen::{Service, http},
    transport::{Channel, Error},
};

/// The pool avoids a member for this time after its first failure. The time doubles with each further failure.
const FIRST_AVOIDANCE_MS: u64 = 500;
const AVOIDANCE_DOUBLINGS_MAX: u32 = 6;

#[derive(Debug)]
pub(crate) struct Pool {
    members: Vec<Member>,
    next_index: AtomicUsize,
    created_at: Instant,
}

#[derive(Debug)]
struct Member {
    channel: Channel,
    /// Number of failed calls since the last successful one.
    failures: AtomicU32,
    /// The time until which the pool avoids this member, in milliseconds since the pool was created.
    avoided_until_ms: AtomicU64,
}

impl Pool {
    pub(crate) fn new(channels: impl IntoIterator<Item = Channel>) -> Self {
        let member = |channel| Member { channel, failures: AtomicU32::new(0), avoided_until_ms: AtomicU64::new(0) };
        // Begin with a random member, so that many new clients do not all use the same one.
        let next_index = AtomicUsize::new(RandomState::new().hash_one(0) as usize);
        Self { members: channels.into_iter().map(member).collect(), next_index, created_at: Instant::now() }
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    fn age_ms(&self) -> u64 {
        u64::try_from(self.created_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the next member that is not avoided. If all are avoided, returns the one whose avoidance ends first.
    /// Returns `None` if the pool is empty.
    pub(crate) fn next(self: &Arc<Self>) -> Option<(Channel, PickedMember)> {
        let (count, now_ms) = (self.members.len(), self.age_ms());
        let next_index = self.next_index.fetch_add(1, Relaxed);
        let indexes = (0..count).map(|offset| (next_index % count + offset) % count);
        let index = indexes.min_by_key(|index| self.members[*index].avoided_until_ms.load(Relaxed).max(now_ms))?;
        Some((self.members[index].channel.clone(), PickedMember { pool: self.clone(), index }))
    }

    /// Sends an encoded call to the next member without changes. Returns `None` if the pool is empty.
    pub(crate) async fn send(
        self: &Arc<Self>,
        request: http::Request<Body>,
    ) -> Option<Result<http::Response<Body>, Error>> {
        let (mut channel, member) = self.next()?;
        let result = async {
            poll_fn(|context| channel.poll_ready(context)).await?;
            channel.call(request).await
        };
        let result = result.await;
        match result {
            Ok(_) => member.report_success(),
            Err(_) => member.report_failure(),
        }
        Some(result)
    }
}

/// The member that was selected for a call. The caller must report whether the call succeeded, so that the pool can
/// avoid members that fail.
#[derive(Clone, Debug)]
pub(crate) struct PickedMember {
    pool: Arc<Pool>,
    /// Position of the member in the pool.
    pub index: usize,
}

impl PickedMember {
    pub(crate) fn report_failure(&self) {
        let member = &self.pool.members[self.index];
        let failures = member.failures.fetch_add(1, Relaxed).min(AVOIDANCE_DOUBLINGS_MAX);
        member.avoided_until_ms.store(self.pool.age_ms() + (FIRST_AVOIDANCE_MS << failures), Relaxed);
    }

    pub(crate) fn report_success(&self) {
        let member = &self.pool.members[self.index];
        if member.failures.load(Relaxed) > 0 {
            member.failures.store(0, Relaxed);
            member.avoided_until_ms.store(0, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::transport::Endpoint;

    use super::*;

    #[tokio::test]
    async fn calls_avoid_members_that_failed() {
        let channel = |port| Endpoint::from_shared(format!("http://h:{port}")).unwrap().connect_lazy();
        let pool = Arc::new(Pool::new((0..3).map(channel)));
        let member = |index| PickedMember { pool: pool.clone(), index };
        let picked_indexes = |count| {
            let mut indexes: Vec<usize> = (0..count).map(|_| pool.next().unwrap().1.index).collect();
            indexes.sort_unstable();
            indexes
        };
        assert_eq!(picked_indexes(6), [0, 0, 1, 1, 2, 2]);
        member(1).report_failure();
        assert!(!picked_indexes(6).contains(&1));
        member(1).report_success();
        assert_eq!(picked_indexes(3), [0, 1, 2]);
        // Member 0 has failed twice, so it is avoided for a longer time than the others.
        [0, 0, 1, 2].into_iter().for_each(|index| member(index).report_failure());
        assert!(!picked_indexes(6).contains(&0));
        assert!(Arc::new(Pool::new([])).next().is_none());
    }
}
