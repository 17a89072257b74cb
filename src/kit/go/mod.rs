//! Parses and formats values as Go does, so that flags, URLs and logs look as in etcd.

pub(crate) mod duration;
pub mod syntax;
pub mod url;

pub use duration::GoDuration;
pub use url::Url;
