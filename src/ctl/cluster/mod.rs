//! Commands that manage a cluster: its members, users and alarms.

pub mod alarms;
pub mod endpoints;
pub mod members;
pub mod migrate;
pub mod recover;
pub mod restart_plan;
pub mod users;
