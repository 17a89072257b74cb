//! Receives the request of `actdctl recover` to continue the cluster with this member only.
//!
//! The request is a file, so whoever may change the data directory may make it. A login would need a quorum. The
//! running member accepts the request by renaming the file, and starts again. `lifecycle::start::data` then changes the
//! log.
//!
//! An interrupted command leaves its request behind, and the other members may have returned since. So a start deletes
//! a request that was not accepted, and a running member ignores an old one.

use std::{fs, io, path::Path};

use actd_store::cluster::repair::Recovery;
use anyhow::Context;

use super::json_file;

/// The command waits only some seconds. It runs on the member's machine, so both have the same clock.
const REQUEST_AGE_MAX_SECS: u64 = 30;

/// Returns the request in `json` if it was made for this member and this state of its log.
fn parse(json: &[u8], member_id: u64, last_index: u64) -> Option<Recovery> {
    let request = serde_json::from_slice::<Recovery>(json).ok();
    request.filter(|request| {
        (request.format, request.member_id, request.last_index) == (Recovery::FORMAT, member_id, last_index)
    })
}

/// Returns whether `dir` contains a valid request. `unix_secs` is the current time.
pub fn is_requested(dir: &Path, member_id: u64, last_index: u64, unix_secs: u64) -> bool {
    let request = fs::read(dir.join(Recovery::FILE)).ok().and_then(|json| parse(&json, member_id, last_index));
    request.is_some_and(|request| request.unix_secs.abs_diff(unix_secs) <= REQUEST_AGE_MAX_SECS)
}

/// Deletes a request that the previous process has not accepted.
pub fn delete_unaccepted(member_dir: &Path) -> anyhow::Result<()> {
    let path = member_dir.join(Recovery::FILE);
    if path.exists() {
        tracing::warn!(
            "deleted an `actdctl recover` request from before this restart; run the command again if needed"
        );
        json_file::delete(&path)?;
    }
    Ok(())
}

/// Accepts the request that [`is_requested`] has found.
pub fn accept(dir: &Path) -> io::Result<()> {
    fs::rename(dir.join(Recovery::FILE), dir.join(Recovery::ACCEPTED_FILE))
}

/// Returns the accepted request. Ignores a request that was made for another state of the log.
pub fn accepted(member_dir: &Path, member_id: u64, last_index: u64) -> anyhow::Result<Option<Recovery>> {
    let path = member_dir.join(Recovery::ACCEPTED_FILE);
    let json = match fs::read(&path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let request = parse(&json, member_id, last_index);
    if request.is_none() {
        tracing::warn!("ignored the `actdctl recover` request, because the raft log has changed since it was made");
    }
    Ok(request)
}

pub fn delete_accepted(member_dir: &Path) -> anyhow::Result<()> {
    json_file::delete(&member_dir.join(Recovery::ACCEPTED_FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_used_once_and_only_for_its_member_and_log() {
        let dir = tempfile::tempdir().unwrap();
        let (member_dir, request) =
            (dir.path(), Recovery { format: 1, member_id: 1, last_index: 9, ..Recovery::default() });
        for (last_index, expected) in [(9, Some(request.clone())), (10, None)] {
            fs::write(member_dir.join(Recovery::FILE), serde_json::to_vec(&request).unwrap()).unwrap();
            assert_eq!(super::accepted(member_dir, 1, 9).unwrap(), None, "the running member has not accepted it");
            let found = [(2, 9), (1, 10), (1, 9)].map(|(id, index)| is_requested(member_dir, id, index, 30));
            assert_eq!(found, [false, false, true]);
            assert!(!is_requested(member_dir, 1, 9, 31), "the request is too old");
            accept(member_dir).unwrap();
            assert_eq!(super::accepted(member_dir, 1, last_index).unwrap(), expected);
            delete_accepted(member_dir).unwrap();
            assert_eq!(super::accepted(member_dir, 1, 9).unwrap(), None);
        }
    }
}
