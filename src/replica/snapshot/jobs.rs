//! Decides which transfers and downloads run now. Each of them is a job, and runs on a thread of its own.

use std::collections::VecDeque;

use super::{
    download,
    transfer::{ReceiveJob, SendJob},
};

/// Maximum number of waiting jobs of one kind. Further ones are refused.
const WAITING_MAX: usize = 1_000;

/// Each job owns a channel to its requester, so the requester notices if the job is dropped.
pub enum Job {
    Send(Box<SendJob>),
    Receive(Box<ReceiveJob>),
    Download(Box<dyn download::Client>),
}

impl Job {
    pub fn kind(&self) -> JobKind {
        match self {
            Self::Send(_) => JobKind::Send,
            Self::Receive(_) => JobKind::Receive,
            Self::Download(_) => JobKind::Download,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    /// Sends this member's store to a follower that is too far behind.
    Send,
    /// Builds a new store from the leader's data, and waits until this member uses it.
    Receive,
    /// Sends this member's store to a client.
    Download,
}

impl JobKind {
    pub const ALL: [Self; 3] = [Self::Send, Self::Receive, Self::Download];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Receive => "receive",
            Self::Download => "download",
        }
    }

    /// Maximum number of jobs of this kind that run at the same time.
    pub(super) const fn running_max(self) -> usize {
        match self {
            // Each job that sends a store needs a thread, and keeps deleted rows on disk.
            Self::Send => 16,
            Self::Download => 32,
            // `import::prepare_store` must not run twice at the same time.
            Self::Receive => 1,
        }
    }
}

/// The jobs of one kind. A limited number of them runs, and the others wait in order.
#[derive(Debug)]
pub struct JobQueue<J> {
    kind: JobKind,
    running: usize,
    waiting: VecDeque<J>,
}

impl<J> JobQueue<J> {
    pub fn new(kind: JobKind) -> Self {
        Self { kind, running: 0, waiting: VecDeque::new() }
    }

    /// Adds a job. Returns false if the job was dropped, because too many wait.
    pub fn add(&mut self, job: J) -> bool {
        let has_room = self.waiting.len() < WAITING_MAX;
        if has_room {
            self.waiting.push_back(job);
        }
        has_room
    }

    /// Returns the next job if it may run now. The caller must call [`Self::end`] when the job has ended.
    pub(crate) fn start_next(&mut self) -> Option<J> {
        let job = if self.running < self.kind.running_max() { self.waiting.pop_front() } else { None };
        self.running += usize::from(job.is_some());
        job
    }

    pub fn end(&mut self) {
        self.running -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_run_in_order_up_to_the_limit() {
        for kind in JobKind::ALL {
            let mut queue = JobQueue::new(kind);
            let limit = kind.running_max();
            assert!((0..limit + 2).all(|job| queue.add(job)));
            let started: Vec<usize> = std::iter::from_fn(|| queue.start_next()).collect();
            assert_eq!(started, (0..limit).collect::<Vec<_>>(), "{kind:?}");
            queue.end();
            assert_eq!((queue.start_next(), queue.start_next()), (Some(limit), None));
            assert_eq!((queue.running, queue.waiting.len()), (limit, 1));
        }
    }

    #[test]
    fn too_many_waiting_jobs_are_refused() {
        let mut queue = JobQueue::new(JobKind::Receive);
        assert!((0..WAITING_MAX).all(|job| queue.add(job)));
        assert!(!queue.add(WAITING_MAX));
        queue.start_next();
        assert!(queue.add(WAITING_MAX), "there is room again");
    }
}
