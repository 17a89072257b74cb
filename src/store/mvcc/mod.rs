//! The multi-version key-value store: revisions, key index, views, transactions and compaction.
//!
//! This module accesses the disk only through [`crate::storage::Storage`]. It uses no clock, threads or locks. The
//! applier owns the [`store::Store`]; all other modules read immutable [`view::View`]s.
//!
//! - **Key index**: in memory, a persistent B-tree. Cloning it costs one pointer, so every view has its own. The
//!   index is saved in a file (`mvcc::saved_index`) at a normal stop, and whenever many rows were written since the
//!   last save (`writer`). A start reads this file and the newer rows. If the file is damaged, older than the last
//!   compaction, or newer than the store, the start builds the index from all rows (`mvcc::index_loader`). The
//!   file, the log and the store are read by three threads at once (`lifecycle::start::data`).
//! - **Sizes of prefixes**: the key index knows the size of each sub-tree, so the size of any range takes O(log n).
//!   `GET /du` and `actdctl du` show which keys fill the store (`mvcc::prefix_sizes`), and a sample each minute shows
//!   how fast they grow (`mvcc::growth`).
//! - **Compaction** makes old revisions unreadable at once. Its *clean-up* then removes their rows from the index and
//!   the store in small steps between writes, and pauses after each step while clients write. A separate thread
//!   computes the hash that members compare, and also pauses for writes. A client that waits for the end of a
//!   compaction also waits for the hash, but only while nobody writes.

pub mod auto_compaction;
pub(crate) mod change;
pub mod cost;
pub(crate) mod error;
pub mod growth;
pub mod hash;
#[cfg(test)]
mod hash_tests;
pub mod index;
mod index_loader;
pub mod key_revisions;
mod key_set;
pub mod large_revision;
pub mod memory;
#[cfg(test)]
mod model_tests;
pub mod prefix_sizes;
pub mod range;
#[cfg(test)]
mod read_tests;
pub mod replay;
pub(crate) mod revision;
pub mod rows;
pub mod saved_index;
pub mod store;
#[cfg(test)]
mod store_tests;
pub mod test_support;
pub mod txn;
pub mod view;

pub use error::Error;
pub use key_set::KeySet;
pub use revision::{KeyRange, Revision};
pub use store::{Leases, Store};
pub use view::View;
