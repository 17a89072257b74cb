//! The versions of this build. The scripts that build packages read them from here.

/// The etcd version that this server is compatible with and reports to clients.
pub const ETCD_VERSION: &str = "3.7.5";

/// The release of actd.
pub const ACTD_VERSION: &str = env!("CARGO_PKG_VERSION");
