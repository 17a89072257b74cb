//! Builds the loads that use etcd's Go client.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// Builds `load.go` in a folder below `benches`, with the same version of the client as in the tests. Returns the
/// program.
pub fn build(folder: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let source = root.join("benches").join(folder).join("load.go");
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{}-load", folder.replace('/', "-")));
    let mut go = Command::new(common::tool("go"));
    go.current_dir(root.join("tests/clients/go")).args(["build", "-buildvcs=false", "-o"]).args([&program, &source]);
    assert!(go.status().expect("run go").success(), "cannot build {}", source.display());
    program
}
