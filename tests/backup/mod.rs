//! The continuous backup, with real servers, a directory and a real S3 server (`minio`).
//!
//! With `ACTD_BACKUP=all`, all members are lost 20 times for each kind of target, and 30 seconds of an hour are
//! restored.

mod clocks;
mod commands;
mod faults;
mod histories;
#[cfg(feature = "all-tests")]
mod lag;
mod losses;
#[cfg(feature = "all-tests")]
mod seconds;
mod support;
mod undo;
mod unnoticed;
