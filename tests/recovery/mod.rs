//! Tests how a member starts after a crash, after a power loss, and with damaged or lost data.

mod damaged_data;
mod deleted_data;
mod deletions;
mod hanging_store;
mod imported;
mod kill;
mod real_power_loss;
mod restarts;
mod salvage;
mod space;
mod store_files;
