//! The core of the snapshotter: decides which transfers and downloads run now.

use std::collections::VecDeque;

use super::messages::{Job, JobKind};

/// Maximum number of waiting jobs of one kind. Further ones are refused.
const WAITING_MAX: usize = 1_000;

impl JobKind {
    /// Maximum number of jobs of this kind that run at the same time.
    pub(super) const fn running_max(self) -> usize {
        match self {
            // Sends and downloads are limited because each needs a thread, and its snapshot keeps deleted rows on disk.
            Self::Send => 16,
            Self::Download => 32,
            // `import::prepare_store` must not run twice at the same time.
            Self::Receive => 1,
        }
    }
}

pub(super) struct Snapshotter {
    /// One queue for each kind, in the order of [`JobKind::ALL`].
    queues: [JobQueue<Job>; JobKind::ALL.len()],
}

impl Snapshotter {
    pub(super) fn new() -> Self {
        Self { queues: JobKind::ALL.map(JobQueue::new) }
    }

    /// Queues a job. Returns false if the job was dropped, because too many wait.
    pub(super) fn add(&mut self, job: Job) -> bool {
        self.queues[job.kind() as usize].add(job)
    }

    /// Returns a job that may run now. The caller must call [`Self::on_job_ended`] when the job has ended.
    pub(super) fn start_next(&mut self) -> Option<Job> {
        for queue in &mut self.queues {
            if let Some(job) = queue.start_next() {
                return Some(job);
            }
        }
        None
    }

    pub(super) fn on_job_ended(&mut self, kind: JobKind) {
        self.queues[kind as usize].end();
    }
}

/// The jobs of one kind. A limited number of them runs, and the others wait in order.
#[derive(Debug)]
struct JobQueue<J> {
    kind: JobKind,
    running: usize,
    waiting: VecDeque<J>,
}

impl<J> JobQueue<J> {
    fn new(kind: JobKind) -> Self {
        Self { kind, running: 0, waiting: VecDeque::new() }
    }

    /// Adds a job. Returns false if the job was dropped, because too many wait.
    fn add(&mut self, job: J) -> bool {
        if self.waiting.len() >= WAITING_MAX {
            return false;
        }
        self.waiting.push_back(job);
        true
    }

    /// Returns the next job if it may run now. The caller must call [`Self::end`] when the job has ended.
    fn start_next(&mut self) -> Option<J> {
        if self.running >= self.kind.running_max() {
            return None;
        }
        let job = self.waiting.pop_front()?;
        self.running += 1;
        Some(job)
    }

    fn end(&mut self) {
        debug_assert!(self.running > 0, "only a running job can end");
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
