//! Opens the data, the ports and the certificates of a member, and connects its actors.

pub(super) mod data;
pub(super) mod descriptors;
pub(super) mod etcd_files;
pub(super) mod formats;
pub(super) mod next_start;
pub(super) mod pipeline;
pub(super) mod ports;
pub mod ready;
pub(super) mod security;
pub(super) mod startup;
pub(super) mod waiting;
pub(super) mod wiring;
