//! Commands that look inside a running cluster, or change its limits. They use the admin API, which etcd does not have.

pub mod blame;
pub mod doctor;
pub mod du;
pub mod limits;
pub mod top;
