//! Command line options.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use common::tls::Authority;

use crate::comparison::Args;

pub struct Options {
    pub args: Args,
    /// A second build of `actd`, which is measured beside the first one.
    pub actd_release: Option<PathBuf>,
    /// Selects rows of the results table by parts of their names. Empty if all rows are selected.
    rows: Vec<String>,
    /// Number of keys, or of leases, that the requests of one measurement use in turn.
    pub keys: usize,
    /// Number of keys, or of compacted revisions, in the measurements that need a large store.
    pub many_keys: usize,
    pub value_bytes: usize,
    /// Rates at which the latency plot shows the latency, in puts per second.
    pub rates: Vec<usize>,
    /// Signs the certificates of the servers, if clients connect with TLS.
    pub tls: Option<Authority>,
    /// Directory for the results.
    pub out: PathBuf,
    /// Set if the results replace those in `benches/README.md`. Says how `actd` was built.
    pub readme_build: Option<String>,
}

impl Options {
    pub fn new(args: Args) -> Self {
        let out = args
            .text("--out")
            .map_or_else(|| PathBuf::from(env!("CARGO_TARGET_TMPDIR")).with_file_name("versus_etcd"), PathBuf::from);
        // The short check always uses TLS, because this runs more of the code.
        let tls = (args.has("--tls") || args.tiny).then(|| {
            let authority = Authority::generate();
            authority.sign("server");
            authority
        });
        let readme_build = args.text("--update-readme");
        assert!(readme_build.is_none() || !args.has("--rows"), "--update-readme needs all rows; remove --rows");
        Self {
            readme_build,
            actd_release: args.text("--actd-release").map(PathBuf::from),
            rows: args.text("--rows").map_or_else(Vec::new, |rows| rows.split(',').map(str::to_owned).collect()),
            keys: args.number("--keys", 100, 10_000),
            many_keys: args.number("--many-keys", 1_000, 1_000_000),
            value_bytes: args.number("--value-bytes", 256, 256),
            rates: args.numbers("--rates", if args.tiny { "100,200" } else { "500,1000,2000,4000,8000,16000,32000" }),
            tls,
            out,
            args,
        }
    }

    /// Returns the measured programs: `actd`, etcd, and the second build of `actd` if there is one. All results have
    /// this order.
    pub fn programs(&self) -> impl Iterator<Item = &Path> {
        [&self.args.actd, &self.args.etcd].into_iter().chain(&self.actd_release).map(PathBuf::as_path)
    }

    pub fn selects(&self, row: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|part| row.contains(part))
    }

    /// Returns `usual`, or a time that is only long enough to check that the benchmark works.
    pub fn wait_time(&self, usual: Duration) -> Duration {
        if self.args.tiny { usual.min(self.args.round_time) } else { usual }
    }

    /// Returns `usual`, or a small number that is only enough to check that the benchmark works.
    pub fn stream_count(&self, usual: usize) -> usize {
        if self.args.tiny { 10 } else { usual }
    }
}
