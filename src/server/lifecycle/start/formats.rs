//! Refuses a data directory with files of a newer release, before anything in it is changed. The formats are described
//! in `config/manual/formats.md`.

use std::{
    fs::{self, File},
    io::Read,
    path::Path,
};

use actd_control::membership::json_file::FORMAT;
use anyhow::bail;

/// These files name their version in their first bytes, as `"format": 1` or `actd NAME 1`. A member can do without the
/// first four.
const SMALL_FILES: [&str; 12] = [
    "member/history",
    "member/incidents",
    "member/authors",
    "member/authors.old",
    "member/limits.json",
    "member/identity.json",
    "member/first-peers.json",
    "member/created-alone.json",
    "member/stopped.json",
    "first-start.json",
    "standby.json",
    "pod.json",
];

pub(crate) fn check(data_dir: &Path) -> anyhow::Result<()> {
    let small = SMALL_FILES.iter().enumerate().map(|(n, name)| (data_dir.join(name), FORMAT, n < 4));
    let stores = fs::read_dir(data_dir.join("member/store")).into_iter().flatten().flatten();
    let stores = stores.map(|store| (store.path().join("format"), actd_store::storage::FORMAT_VERSION, false));
    for (path, known, may_be_deleted) in stores.chain(small) {
        if let Some(version) = version_of(&path).filter(|version| *version > known) {
            let way_out = if may_be_deleted {
                "delete this file, which is used only for diagnostics"
            } else {
                "save a snapshot with it, and restore this snapshot with the older release"
            };
            bail!(
                "{} has format {version}, but this release of actd knows only format {known}; nothing was changed. \
                 Start the newer release that wrote it. To roll back, {way_out}",
                path.display()
            );
        }
    }
    Ok(())
}

/// Returns `None` if the file is missing or damaged. The part that reads it decides what follows from that.
fn version_of(path: &Path) -> Option<u32> {
    let mut start = Vec::new();
    File::open(path).ok()?.take(64).read_to_end(&mut start).ok()?;
    let start = String::from_utf8_lossy(&start);
    let rest = match start.strip_prefix("actd ") {
        Some(rest) => rest.split_once(' ')?.1,
        None => start.split_once("\"format\":")?.1.trim_start(),
    };
    rest.split([',', '\n']).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use actd_control::membership::json_file;

    use crate::lifecycle::joining::{auto_join::FirstStartFile, standby::StandbyFile};

    /// `tests/formats.rs` covers the files that a running member has.
    #[test]
    fn the_files_with_which_release_0_1_0_joins_a_cluster_are_read() {
        fn read<T: serde::de::DeserializeOwned>(name: &str) -> T {
            let path = format!("{}/../../tests/data/formats/0.1.0/{name}", env!("CARGO_MANIFEST_DIR"));
            json_file::read(path.as_ref()).unwrap().unwrap()
        }
        let standby: StandbyFile = read("standby.json");
        assert_eq!((standby.cluster_id, standby.peer_urls.len(), standby.has_old_data), (7, 1, true));
        assert!(format!("{:?}", read::<FirstStartFile>("first-start.json")).contains("token: 5, known: {\"http"));
        assert_eq!(read::<BTreeMap<u64, Vec<String>>>("first-peers.json")[&9], ["http://10.0.0.1:2380"]);
        assert_eq!(read::<String>("pod.json"), "uid");
    }
}
