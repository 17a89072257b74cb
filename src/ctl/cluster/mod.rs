//! Commands that manage a cluster: its members, users and alarms.

pub(crate) mod alarms;
pub(crate) mod endpoints;
pub(crate) mod members;
pub(crate) mod migrate;
pub(crate) mod recover;
pub(crate) mod restart_plan;
pub(crate) mod users;
