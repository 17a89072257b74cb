//! Commands that look inside a running cluster, or change its limits. They use the admin API, which etcd does not have.

pub(crate) mod actors;
pub(crate) mod blame;
pub(crate) mod bundle;
mod cluster_load;
pub(crate) mod doctor;
pub(crate) mod du;
mod incidents;
pub(crate) mod limit_command;
pub(crate) mod slow_log;
pub(crate) mod top;
