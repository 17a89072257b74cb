//! Tests how a member starts after a crash, after a power loss, and with damaged or lost data.

mod damaged_data;
mod deleted_data;
#[cfg(feature = "all-tests")]
mod deletions;
#[cfg(feature = "all-tests")]
mod hanging_store;
mod imported;
#[cfg(feature = "all-tests")]
mod kill;
#[cfg(feature = "all-tests")]
mod real_power_loss;
mod restarts;
mod salvage;
pub mod space;
mod store_files;
