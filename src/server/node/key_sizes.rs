//! Tells which keys fill the store.

use actd_client::prefix_end;
use actd_kit::actor::jobs;
use actd_store::mvcc::{index::Summary, prefix_sizes, prefix_sizes::Children};

use super::{Caller, Error, Keys};

impl Keys {
    /// Returns the totals of all keys that begin with `prefix`, and its children. Reads the newest view of this member.
    /// Fails if the caller lacks the permission to read all these keys.
    pub(crate) async fn sizes_of_prefix(&self, caller: &Caller, prefix: Vec<u8>) -> Result<(Summary, Children), Error> {
        let first_key = if prefix.is_empty() { &[0][..] } else { &prefix };
        let may_read = |access: actd_store::auth::Access| access.check_read(first_key, &prefix_end(&prefix));
        let view = self.local.checked_view(caller, true, may_read).await?;
        // With many children, this takes a few milliseconds, which would delay other requests on this thread.
        let measure = move || {
            let index = &view.kv.index;
            (prefix_sizes::prefix_summary(index, &prefix), prefix_sizes::children(index, &prefix))
        };
        Ok(jobs::run_in_pool(measure).await?)
    }
}
