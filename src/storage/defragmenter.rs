//! Frees the disk space of deleted rows on a separate thread. The thread regularly checks whether many rows were
//! deleted. If so, it frees their space. A defragmentation on request frees the space of all deleted rows, even if
//! there are only a few.

use std::{
    io,
    sync::{
        Arc,
        mpsc::{RecvTimeoutError, SyncSender, TrySendError, sync_channel},
    },
    thread,
    time::Duration,
};

use super::CurrentStore;
use crate::actor::shell::exit_on_thread_panic;

/// Interval at which the thread checks whether many rows were deleted.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A handle to the defragmentation thread. When the handle is dropped, the thread completes the requested
/// defragmentations and ends.
pub struct Defragmenter(SyncSender<()>);

impl Defragmenter {
    pub fn start(storage: Arc<CurrentStore>) -> io::Result<Self> {
        let storage_to_check = storage.clone();
        let defragment = move || {
            if let Err(e) = storage.load().defragment() {
                tracing::warn!("defragmentation failed: {e}; no disk space was freed, start it again later");
            }
        };
        let reclaim_space = move || {
            if let Err(e) = storage_to_check.load().reclaim_space() {
                tracing::debug!("cannot free the disk space of deleted rows: {e}");
            }
        };
        Self::spawn(defragment, reclaim_space)
    }

    /// Starts a thread that calls `defragment` for each request, and `reclaim_space` regularly.
    fn spawn(defragment: impl Fn() + Send + 'static, reclaim_space: impl Fn() + Send + 'static) -> io::Result<Self> {
        // The queue has room for one request. All requests that arrive during a defragmentation share this place, and
        // one more defragmentation serves all of them.
        let (requests, queued) = sync_channel(1);
        let run = move || {
            loop {
                match queued.recv_timeout(CHECK_INTERVAL) {
                    Ok(()) => defragment(),
                    Err(RecvTimeoutError::Timeout) => reclaim_space(),
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        };
        thread::Builder::new().name("defragmenter".to_owned()).spawn(exit_on_thread_panic("defragmenter", run))?;
        Ok(Self(requests))
    }

    /// Requests a defragmentation that starts after this call. Does not wait for the result.
    pub fn request(&self) {
        if let Err(TrySendError::Disconnected(())) = self.0.try_send(()) {
            tracing::warn!("defragmentation is not possible: its thread has stopped; restart the member");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn requests_during_a_defragmentation_share_the_next_one() {
        let (start_sender, starts) = channel();
        let (unblock_sender, unblocked) = channel::<()>();
        let defragment = move || {
            start_sender.send(()).unwrap();
            let _ = unblocked.recv();
        };
        let defragmenter = Defragmenter::spawn(defragment, || {});
        let defragmenter = defragmenter.unwrap();
        defragmenter.request();
        starts.recv().unwrap();
        (0..10).for_each(|_| defragmenter.request());
        drop((unblock_sender, defragmenter));
        assert_eq!(starts.iter().count(), 1);
    }
}
