//! Finds the programs that the benchmark runs.

use std::{env, path::PathBuf};

use crate::harness::options::Options;

pub const HOW_TO_INSTALL: &str = "\
Install the programs, and add their directories to PATH:
    micromamba create -p DIR -c conda-forge kubernetes-server etcd
    go install sigs.k8s.io/kwok/cmd/kwok@v0.7.0";

pub struct Programs {
    pub api_server: PathBuf,
    pub controller_manager: PathBuf,
    pub scheduler: PathBuf,
    /// Simulates the kubelets of all nodes.
    pub kwok: PathBuf,
    pub etcd: PathBuf,
}

impl Programs {
    /// The error names the first program that is missing.
    pub fn find(options: &Options) -> Result<Self, String> {
        Ok(Self {
            api_server: find("kube-apiserver")?,
            controller_manager: find("kube-controller-manager")?,
            scheduler: find("kube-scheduler")?,
            kwok: find("kwok")?,
            etcd: options.value("--etcd").map_or_else(|| find("etcd"), Ok)?,
        })
    }
}

/// Finds a program by the variable `<NAME>_BIN` or on `PATH`.
pub fn find(name: &str) -> Result<PathBuf, String> {
    let variable = format!("{}_BIN", name.to_uppercase().replace('-', "_"));
    let on_path = || env::split_paths(&env::var_os("PATH")?).map(|dir| dir.join(name)).find(|path| path.is_file());
    let found = env::var_os(&variable).map(PathBuf::from).or_else(on_path);
    found.ok_or_else(|| format!("no `{name}` on PATH or in {variable}"))
}
