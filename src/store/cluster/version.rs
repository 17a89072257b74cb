//! Versions of releases, and the rules by which members compare them.

use std::{fmt, str::FromStr};

pub use actd_kit::version::{ACTD_VERSION, ETCD_VERSION};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub major: u64,
    pub minor: u64,
    pub patch: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a version of the form major.minor.patch")]
pub struct ParseError(String);

impl Version {
    /// The first release that can read all current log entries. Older ones need, for example, plain passwords.
    pub const RELEASE_3_5: Self = Self::new(3, 5, 0);

    pub const fn new(major: u64, minor: u64, patch: u64) -> Self {
        Self { major, minor, patch }
    }

    /// Returns the etcd release whose behaviour this program implements.
    pub fn own() -> Self {
        ETCD_VERSION.parse().expect("the version constant is valid")
    }

    /// Returns the version without its patch number. Cluster versions have only a major and a minor number.
    pub fn cluster_version(self) -> Self {
        Self { patch: 0, ..self }
    }

    /// Returns true if `self` is exactly one minor release below `other`. A downgrade can only lower the version by one
    /// minor release.
    pub fn is_one_minor_below(self, other: Self) -> bool {
        self.major == other.major && self.minor.checked_add(1) == Some(other.minor)
    }
}

impl FromStr for Version {
    type Err = ParseError;

    /// Parses a version such as `3.7.5`. A suffix after `-` or `+` is ignored.
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let number = |digits: &str| digits.bytes().all(|b| b.is_ascii_digit()).then(|| digits.parse().ok()).flatten();
        let core = text.split(['-', '+']).next().unwrap_or_default();
        let mut parts = core.split('.').map(number);
        match (parts.next(), parts.next(), parts.next(), parts.next()) {
            (Some(Some(major)), Some(Some(minor)), Some(Some(patch)), None) => Ok(Self { major, minor, patch }),
            _ => Err(ParseError(text.to_owned())),
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}
