//! A real control plane of Kubernetes, as a client of the store.

pub mod api;
pub mod control_plane;
pub mod programs;
