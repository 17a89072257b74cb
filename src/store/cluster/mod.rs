//! Cluster membership: ids, members, the cluster version, and the bootstrap of a new cluster.
//!
//! * [`Members`] is the replicated member list. The module `apply` owns it, and only log entries change it.
//! * [`conf_change`] is the log format of membership changes.
//! * [`bootstrap`] checks `--initial-cluster` and builds the first log entries of a new cluster.
//! * [`first_start`] decides whether a member without data creates a cluster, joins one, or waits.
//! * [`identity`] tells apart clusters with the same cluster id.
//! * [`discovery`] and [`srv`] find the initial members in the key space of another cluster, or in DNS.
//! * [`learners`] decides how many learners may be added while `--max-learners` differs between members.
//! * [`reconfig`] contains the rules of `--strict-reconfig-check`.
//! * [`repair`] decides when a standby replaces a voter.
//! * [`upgrade`] computes the cluster version.
//! * [`ids`] computes member, cluster and request ids.
//!
//! Code that proposes changes, configures raft or communicates with other members is in other modules.

pub mod bootstrap;
pub(crate) mod conf_change;
pub mod discovery;
pub mod first_start;
pub mod identity;
pub mod ids;
pub mod json;
pub mod learners;
mod members;
pub mod reconfig;
pub mod repair;
pub mod srv;
#[cfg(test)]
mod tests;
pub mod upgrade;
pub mod version;

pub use conf_change::{Change, DecodeError};
pub use members::{
    CLUSTER_VERSION_KEY, Downgrade, Error, Member, Members, Refusal, members_from_json, members_to_json,
};
pub use version::Version;
