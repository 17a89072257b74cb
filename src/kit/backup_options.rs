//! Where the continuous backup is stored, and for how long. The flags, the tool and the backup all parse these values.

use std::{path::PathBuf, str::FromStr};

/// The value of `--backup-url`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupUrl {
    Directory(PathBuf),
    Cloud {
        /// `s3`, `gs` or `az`.
        scheme: String,
        bucket: String,
        /// The path inside the bucket. May be empty.
        prefix: String,
    },
}

impl FromStr for BackupUrl {
    type Err = String;

    /// The error does not repeat the URL, because it might contain a password.
    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once("://") {
            None if text.starts_with('/') => Ok(Self::Directory(text.into())),
            Some(("file", path)) if path.starts_with('/') => Ok(Self::Directory(path.into())),
            Some(("s3" | "gs" | "az", rest)) if rest.contains(['@', '?']) => {
                Err("the URL must not contain credentials or parameters; set them in the environment".to_owned())
            }
            Some((scheme @ ("s3" | "gs" | "az"), rest)) if !rest.is_empty() && !rest.starts_with('/') => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                if !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)) {
                    return Err("a bucket name may contain only letters, digits, hyphens and dots".to_owned());
                }
                let [scheme, bucket, prefix] = [scheme, bucket, prefix.trim_matches('/')].map(str::to_owned);
                Ok(Self::Cloud { scheme, bucket, prefix })
            }
            _ => {
                Err("expected file:///DIRECTORY, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH".to_owned())
            }
        }
    }
}

/// The value of `--backup-keep`: which times a backup can restore. All numbers are seconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeepRule {
    /// Each second of this period can be restored.
    pub every_second_for: u64,
    /// The bases that are kept for older times.
    pub bases: Vec<KeptBases>,
}

/// One base is kept for each interval in the period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeptBases {
    pub interval: u64,
    pub period: u64,
}

impl KeepRule {
    pub const DEFAULT: &str = "every 1s for 1d, every 1h for 7d, every 1d for 30d";

    /// Returns the time between two bases. It is at most an hour, because a restore reads all changes since its base.
    pub fn base_interval(&self) -> u64 {
        self.bases.iter().map(|bases| bases.interval).fold(3600, u64::min)
    }
}

impl FromStr for KeepRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut rule = Self { every_second_for: 0, bases: Vec::new() };
        for part in text.split(',') {
            let numbers = match part.split_whitespace().collect::<Vec<_>>()[..] {
                ["every", interval, "for", period] => parse_seconds(interval).zip(parse_seconds(period)),
                _ => None,
            };
            match numbers.filter(|(interval, period)| (1..=*period).contains(interval)) {
                Some((1, period)) => rule.every_second_for = rule.every_second_for.max(period),
                Some((interval, period)) => rule.bases.push(KeptBases { interval, period }),
                None => {
                    return Err(format!("cannot parse {:?}; expected something like {:?}", part.trim(), Self::DEFAULT));
                }
            }
        }
        Ok(rule)
    }
}

/// Parses a number with one of the units `s`, `m`, `h` and `d`.
pub fn parse_seconds(text: &str) -> Option<u64> {
    let units = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)];
    let (number, unit) = units.into_iter().find_map(|(name, unit)| Some((text.strip_suffix(name)?, unit)))?;
    Some(u64::from(number.parse::<u32>().ok()?) * unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_parsed() {
        let rule: KeepRule = KeepRule::DEFAULT.parse().unwrap();
        let bases =
            vec![KeptBases { interval: 3600, period: 604_800 }, KeptBases { interval: 86_400, period: 2_592_000 }];
        assert_eq!(rule, KeepRule { every_second_for: 86_400, bases });
        assert_eq!(rule.base_interval(), 3600);
        assert_eq!("every 10m for 2h".parse::<KeepRule>().unwrap().base_interval(), 600);
        for wrong in ["", "1d", "every 0s for 1d", "every 1d for 1h", "every 1h for ever", "every 1s for 1d,"] {
            assert!(wrong.parse::<KeepRule>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn urls_with_credentials_are_refused_and_not_repeated() {
        assert_eq!("file:///a b".parse(), Ok(BackupUrl::Directory("/a b".into())));
        let [scheme, bucket, prefix] = ["s3", "b", "x/y"].map(str::to_owned);
        assert_eq!("s3://b/x/y/".parse(), Ok(BackupUrl::Cloud { scheme, bucket, prefix }));
        for wrong in ["s3://id:secret@b/x", "az://b/x?sig=secret", "ftp://secret", "file://secret", "s3://", "secret"] {
            assert!(!wrong.parse::<BackupUrl>().unwrap_err().contains("secret"), "{wrong}");
        }
    }
}
