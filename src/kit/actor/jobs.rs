//! Blocking work, which must not run on the thread of an actor. All threads for such work start here, so that the
//! simulation can run them one at a time.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread},
    time::Duration,
};

use tokio::sync::{Semaphore, oneshot};

use crate::sim;

type Job = Box<dyn FnOnce() + Send>;

/// Runs `job` on a new thread. Nobody waits for it, not even the stop of the member.
pub fn start_thread(name: &str, job: impl FnOnce() + Send + 'static) -> io::Result<()> {
    match sim::machine() {
        Some(machine) => machine.start_thread(Box::new(job)),
        None => drop(thread::Builder::new().name(name.to_owned()).spawn(job)?),
    }
    Ok(())
}

/// Calls `work` on a stack of this size. That needs another thread, but the caller waits, so nothing runs concurrently.
pub fn run_with_stack<T: Send>(bytes: usize, work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("large-stack".to_owned()).stack_size(bytes);
        let started = thread.spawn_scoped(scope, work).expect("cannot start a thread");
        started.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Like [`start_thread`], but returns the result of the job. Fails if the thread cannot start, or if the job panics.
pub async fn run_on_thread<T: Send + 'static>(name: &str, job: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    start_thread(name, move || _ = done.send(job()))?;
    result.await.map_err(|_| io::Error::other(format!("the thread {name} panicked")))
}

/// Runs a short job of a request in the thread pool of the caller's runtime. Fails if the job panics.
pub async fn run_in_pool<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    match sim::machine() {
        Some(_) => run_on_thread("pool", job).await,
        None => Ok(tokio::task::spawn_blocking(job).await?),
    }
}

/// Starts a runtime with worker threads.
///
/// A worker draws random numbers when it starts. So in the simulation there is only one, and this function waits until
/// it runs.
pub fn start_runtime(builder: &mut tokio::runtime::Builder) -> io::Result<tokio::runtime::Runtime> {
    if sim::machine().is_none() {
        return builder.build();
    }
    let runtime = builder.worker_threads(1).build()?;
    let (started_tx, started) = flume::bounded(1);
    runtime.spawn(async move { started_tx.send(()) });
    started.recv().map_err(io::Error::other)?;
    Ok(runtime)
}

/// Runs two jobs at the same time, and waits for both. For the start of a member, before it has actors.
pub fn join<A: Send, B>(first: impl FnOnce() -> A + Send, second: impl FnOnce() -> B) -> (A, B) {
    if sim::machine().is_some() {
        return (first(), second());
    }
    thread::scope(|scope| {
        let first = scope.spawn(first);
        let second = second();
        (first.join().unwrap_or_else(|panic| resume_unwind(panic)), second)
    })
}

/// Lets a job wait for an actor or a connection. `future` must not use timers or sockets, because a job has no runtime.
pub fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let mut future = pin!(future);
    let own_waker = Waker::from(Arc::new(Unpark(thread::current())));
    loop {
        let waker = sim::machine().map_or_else(|| own_waker.clone(), |machine| machine.thread_waker());
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        sim::machine().map_or_else(thread::park, |machine| machine.park_thread());
    }
}

/// Lets a job wait for some time.
pub fn sleep(duration: Duration) {
    #[allow(clippy::disallowed_methods)] // the thread has nothing else to do
    sim::machine().map_or_else(|| thread::sleep(duration), |machine| machine.sleep(duration));
}

/// Runs jobs one at a time and in order. A job cannot be cancelled once it has begun. So if a disk hangs, later jobs
/// time out while they wait, and neither overtake the first one nor use more threads.
#[derive(Clone)]
pub struct Worker {
    turn: Arc<Semaphore>,
    /// `None` if the jobs run in the thread pool of the caller's runtime.
    own_thread: Option<flume::Sender<Job>>,
}

impl Default for Worker {
    /// Creates a worker for short jobs. The stop of the member waits for them.
    fn default() -> Self {
        Self { turn: Arc::new(Semaphore::new(1)), own_thread: None }
    }
}

impl Worker {
    /// Creates a worker for jobs that can take very long. The stop of the member does not wait for them.
    pub fn with_thread(name: &str) -> io::Result<Self> {
        let (jobs_tx, jobs) = flume::unbounded::<Job>();
        if sim::machine().is_none() {
            start_thread(name, move || jobs.iter().for_each(|job| job()))?;
        }
        Ok(Self { own_thread: Some(jobs_tx), ..Self::default() })
    }

    /// Passes a panic of the job on to the caller.
    pub async fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let permit = self.turn.clone().acquire_owned().await;
        let (done, result) = oneshot::channel();
        let job: Job = Box::new(move || {
            let result = catch_unwind(AssertUnwindSafe(job));
            drop(permit);
            let _ = done.send(result);
        });
        match (sim::machine(), &self.own_thread) {
            (Some(machine), _) => machine.start_thread(job),
            (None, Some(thread)) => _ = thread.send(job),
            (None, None) => drop(tokio::task::spawn_blocking(job)),
        }
        match result.await {
            Ok(result) => result.unwrap_or_else(|panic| resume_unwind(panic)),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_in_a_job_is_an_error_for_its_caller() {
        let error = run_on_thread("test", || panic!("on purpose")).await.unwrap_err();
        assert_eq!(error.to_string(), "the thread test panicked");
    }

    #[tokio::test]
    async fn a_job_can_wait_for_a_task() {
        let ((question_tx, question), (answer_tx, answer)) = (oneshot::channel(), oneshot::channel());
        let worker = Worker::with_thread("test").unwrap();
        let job = worker.run(move || (question_tx.send(()), block_on(answer)).1);
        let task = async { question.await.map(|()| answer_tx.send(7)) };
        assert_eq!(tokio::join!(job, task).0, Ok(7));
    }
}
