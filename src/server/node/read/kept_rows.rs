//! Keeps the rows of a list while a compaction passes it. The length of its message is already sent, so it cannot begin again.
//!
//! The rows must be pinned before the compaction comes, also while the client reads nothing. But an old pin would keep old memory
//! and files for as long as the client likes. So a task replaces the pin once a second. When a compaction has passed the list, the last
//! pin stays for [`KEEP_TIME`]. The task ends with its list.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use actd_store::mvcc::range::PinnedView;
use arc_swap::ArcSwapOption;

use crate::node::Replica;

/// A download may stall for as long.
const KEEP_TIME: Duration = Duration::from_secs(60);
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct KeptRows(Arc<ArcSwapOption<PinnedView>>);

impl KeptRows {
    pub(super) fn start(replica: Arc<Replica>, pinned: PinnedView) -> Self {
        let revision = pinned.revision();
        let kept = Arc::new(ArcSwapOption::from_pointee(pinned));
        tokio::spawn(refresh(replica, revision, Arc::downgrade(&kept)));
        Self(kept)
    }

    /// Returns `None` if the time is over.
    pub(super) fn get(&self) -> Option<Arc<PinnedView>> {
        self.0.load_full()
    }
}

async fn refresh(replica: Arc<Replica>, revision: i64, kept: Weak<ArcSwapOption<PinnedView>>) -> Option<()> {
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        let kept = kept.upgrade()?;
        match PinnedView::new(replica.view.load().kv.clone(), &*replica.storage, revision) {
            Ok(newer) => kept.store(Some(Arc::new(newer))),
            Err(_) => break,
        }
    }
    tokio::time::sleep(KEEP_TIME).await;
    kept.upgrade()?.store(None);
    None
}
