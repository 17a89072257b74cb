//! The configuration of the server.
//!
//! * `flags` is the table of all flags, and `help` prints it.
//! * `load` and `file` read the settings from the command line, the environment or a file.
//! * `validate` checks the settings.
//! * `gates` contains the feature gates.
//!
//! [`load()`] depends only on its arguments: it does not open files or read the environment. Each setting takes effect
//! in the module that uses it.

mod file;
pub mod flags;
pub mod gates;
mod help;
mod sources;
mod validate;

use std::{net::IpAddr, path::PathBuf, time::Duration};

use actd_client::tls;
use actd_kit::{
    actor::tuning::Tuning,
    backup_options::{BackupUrl, KeepRule},
    go::{GoDuration, Url},
    memory::client_memory_max,
};
pub use file::{parse_limits_file, parse_tuning};
pub use gates::FeatureGates;
pub use sources::{Exit, StartupAction, load};
pub use validate::Retention;

/// The commit from which actd was built. Only known in packages.
pub const ACTD_COMMIT: &str = match option_env!("ACTD_COMMIT") {
    Some(commit) => commit,
    None => "unknown",
};

/// The kind of build. `.ci/release` makes `fast`, which is optimised with a profile from a benchmark, and `dist`, which
/// has no such profile.
pub const ACTD_BUILD: &str = match option_env!("ACTD_BUILD") {
    Some(kind) => kind,
    None if cfg!(debug_assertions) => "debug",
    None => "release",
};

/// Defines a struct with a private constructor `empty`, which leaves every field empty. [`Config`] cannot use `Default`
/// for this, because its `Default` returns the defaults of the flags.
macro_rules! with_empty {
    ($(#[$about:meta])* pub struct $name:ident { $($(#[$doc:meta])* pub $field:ident: $type:ty,)* }) => {
        $(#[$about])*
        pub struct $name {
            $($(#[$doc])* pub $field: $type,)*
        }

        impl $name {
            fn empty() -> Self {
                $name { $($field: Default::default(),)* }
            }
        }
    };
}

with_empty! {
    /// All settings. The fields are named after their flags, which the table in `flags.rs` explains. If 0 or an empty
    /// value means a default, a method of this type returns the effective value.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Config {
        pub name: String,
        /// Never empty after loading; the default is `<name>.etcd`.
        pub data_dir: String,
        /// Empty means inside the data directory. See [`Config::wal_path`].
        pub wal_dir: String,
        pub snapshot_count: u64,
        pub snapshot_catchup_entries: u64,
        pub heartbeat_interval_ms: u64,
        pub election_timeout_ms: u64,
        /// Whether the operator has set the heartbeat interval or the election timeout. A silent leader is then never
        /// replaced early.
        pub timing_is_set: bool,
        pub early_elections: bool,
        pub initial_election_tick_advance: bool,
        pub listen_peer_urls: Vec<Url>,
        pub listen_client_urls: Vec<Url>,
        /// If empty, `listen_client_urls` also serve HTTP.
        pub listen_client_http_urls: Vec<Url>,
        pub listen_metrics_urls: Vec<Url>,
        pub max_snapshots: u64,
        /// Maximum number of write-ahead log files to keep. 0 keeps all files.
        pub max_wals: u64,
        pub memory_mlock: bool,
        pub quota_backend_bytes: i64,
        pub backend_bbolt_freelist_type: String,
        pub backend_batch_interval: GoDuration,
        pub backend_batch_limit: i64,
        pub max_txn_ops: u64,
        pub max_txn_keys: u64,
        pub max_request_bytes: u64,
        pub max_client_memory_bytes: u64,
        pub client_threads: u64,
        /// Negative: no reserve. See [`Config::disk_reserve`].
        pub disk_reserve_bytes: i64,
        pub max_concurrent_streams: u32,
        pub grpc_keepalive_min_time: GoDuration,
        pub grpc_keepalive_interval: GoDuration,
        pub grpc_keepalive_timeout: GoDuration,
        pub socket_reuse_port: bool,
        pub socket_reuse_address: bool,
        pub enable_grpc_gateway: bool,
        pub enable_v2: bool,
        pub raft_read_timeout: GoDuration,
        pub raft_write_timeout: GoDuration,
        pub feature_gates: FeatureGates,

        pub initial_advertise_peer_urls: Vec<Url>,
        pub initial_cluster: String,
        pub initial_cluster_state: String,
        pub initial_cluster_token: String,
        pub initial_snapshot: String,
        pub pod_uid: String,
        pub advertise_client_urls: Vec<Url>,
        pub discovery: Discovery,
        pub discovery_kubernetes: bool,
        pub discovery_srv: String,
        pub discovery_srv_name: String,
        pub discovery_fallback: String,
        pub standby: bool,
        pub replace_after: GoDuration,
        pub strict_reconfig_check: bool,
        pub pre_vote: bool,
        /// The value of the flag before parsing. [`Config::retention`] parses it.
        pub auto_compaction_retention: String,
        pub auto_compaction_mode: String,
        pub v2_deprecation: String,

        /// This field and `peer_tls` do not contain the TLS versions and cipher suites. [`Config::tls_settings`] adds
        /// them.
        pub client_tls: tls::Settings,
        pub peer_tls: tls::Settings,
        pub self_signed_cert_validity_years: u64,
        pub cipher_suites: Vec<String>,
        pub tls_min_version: String,
        pub tls_max_version: String,
        pub trusted_proxies: Vec<String>,
        /// `*` allows all origins.
        pub cors: Vec<String>,
        /// Whether `--cors` was set. The default of etcd allows all origins, but this server allows none.
        pub cors_is_set: bool,
        /// Empty or `*` allows all hosts.
        pub host_whitelist: Vec<String>,

        pub auth_token: String,
        /// Empty: authentication stays as it is.
        pub auth_root_password_file: String,
        pub bcrypt_cost: u64,
        pub auth_token_ttl_secs: u64,

        pub enable_pprof: bool,
        pub metrics: String,
        pub warning_apply_duration: GoDuration,
        pub warning_unary_request_duration: GoDuration,

        pub logger: String,
        pub log_outputs: Vec<String>,
        pub log_level: String,
        pub log_format: String,
        /// Whether `--log-format` was set. If not, logs on a terminal have a readable text format.
        pub log_format_is_set: bool,
        pub enable_log_rotation: bool,
        pub log_rotation_config_json: String,

        /// Path of the audit log. If it is empty, no audit log is written.
        pub audit_log: String,
        pub audit_log_users: Vec<String>,
        pub audit_log_prefixes: Vec<String>,
        pub audit_log_hash_keys: bool,

        /// Empty if there is no continuous backup. See [`Config::backup`].
        pub backup_url: String,
        pub backup_key_file: String,
        pub backup_keep: String,
        pub backup_abandoned: String,

        pub tracing: Tracing,

        pub corrupt_check_time: GoDuration,
        pub compact_hash_check_time: GoDuration,
        pub compaction_batch_limit: i64,
        pub compaction_sleep_interval: GoDuration,
        pub watch_progress_notify_interval: GoDuration,
        pub downgrade_check_time: GoDuration,
        pub bootstrap_defrag_threshold_megabytes: u64,
        pub max_learners: i64,
        pub force_new_cluster: bool,
        pub unsafe_no_fsync: bool,

        pub config_file: String,
        /// Can be set only in the configuration file.
        pub tuning: Tuning,
        pub limits_file: String,
        pub ignore_stored_limits: bool,
        pub print_version: bool,
    }
}

/// Settings of the discovery service, through which the members of a new cluster find each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Discovery {
    pub endpoints: Vec<String>,
    pub token: String,
    pub dial_timeout: GoDuration,
    pub request_timeout: GoDuration,
    pub keepalive_time: GoDuration,
    pub keepalive_timeout: GoDuration,
    pub insecure_transport: bool,
    pub insecure_skip_tls_verify: bool,
    pub cert: String,
    pub key: String,
    pub cacert: String,
    pub user: String,
    pub password: String,
}

impl Config {
    /// Returns a copy of `tls` with the configured TLS versions and cipher suites. `tls` is `client_tls` or `peer_tls`.
    pub fn tls_settings(&self, tls: &tls::Settings) -> tls::Settings {
        tls::Settings {
            cipher_suites: self.cipher_suites.clone(),
            min_version: self.tls_min_version.clone(),
            max_version: self.tls_max_version.clone(),
            ..tls.clone()
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tracing {
    pub enabled: bool,
    pub address: String,
    pub service_name: String,
    pub instance_id: String,
    /// Traced requests per million.
    pub sampling_rate: i64,
}

impl Default for Config {
    /// Returns the defaults from the table of flags.
    fn default() -> Self {
        let mut config = Config::empty();
        for flag in flags::all() {
            flag.kind.set(&mut config, flag.default).expect("every default in the table is valid");
        }
        config
    }
}

impl Config {
    /// The value of `initial_cluster` for a new cluster with only this member.
    fn initial_cluster_of_one(&self) -> String {
        // As in etcd, the list contains `default` instead of an empty name. A new member with an empty name therefore
        // fails to start, because its name is not in the list.
        let name = if self.name.is_empty() { "default" } else { &self.name };
        let pairs: Vec<_> = self.initial_advertise_peer_urls.iter().map(|url| format!("{name}={url}")).collect();
        pairs.join(",")
    }

    /// Directory of the write-ahead log.
    pub fn wal_path(&self) -> PathBuf {
        if self.wal_dir.is_empty() { self.member_path().join("wal") } else { PathBuf::from(&self.wal_dir) }
    }

    /// Returns the limit on the memory for clients. A default that is too small for the largest request is raised.
    pub fn client_memory_max(&self) -> usize {
        let min = usize::try_from(self.client_memory_min()).unwrap_or(usize::MAX);
        client_memory_max(self.max_client_memory_bytes).max(min)
    }

    /// Returns the memory for clients with which one of them can write, read and watch the largest values.
    ///
    /// A quarter of it is set aside for whole responses. The rest must hold three values: a put, and its event with the
    /// previous value. Or it holds two chunks of a list and the room for the next, each of them a value or 1 MiB. With
    /// less, the member closes the connection, and the client retries forever.
    fn client_memory_min(&self) -> u64 {
        const MIB: u64 = 1 << 20;
        // The last MiB is for the calls themselves.
        self.max_request_bytes.max(MIB).saturating_mul(4).saturating_add(MIB)
    }

    /// Returns the free disk space below which this member accepts no writes. `None` means the default, which depends
    /// on the size of the disk.
    pub fn disk_reserve(&self) -> Option<u64> {
        (self.disk_reserve_bytes != 0).then(|| u64::try_from(self.disk_reserve_bytes).unwrap_or(0))
    }

    /// Returns the addresses in `--trusted-proxies`, or an error text if one is invalid.
    pub fn trusted_proxy_addresses(&self) -> Result<Vec<IpAddr>, String> {
        let parse = |text: &String| {
            text.parse()
                .map_err(|_| format!("--trusted-proxies must be a list of IP addresses, and {text:?} is not one"))
        };
        self.trusted_proxies.iter().map(parse).collect()
    }

    /// Whether this member finds out itself whether to join a cluster or to create one.
    pub fn joins_by_itself(&self) -> bool {
        self.initial_cluster_state == "auto" || self.standby
    }

    /// Maximum number of learners in the cluster, including standbys.
    pub fn learners_max(&self) -> usize {
        usize::try_from(self.max_learners).unwrap_or(0)
    }

    pub fn member_path(&self) -> PathBuf {
        PathBuf::from(&self.data_dir).join("member")
    }

    /// Election timeout as a number of ticks. One tick is a heartbeat interval.
    pub fn election_ticks(&self) -> u64 {
        self.election_timeout_ms / self.heartbeat_interval_ms.max(1)
    }

    /// Maximum size of the store in bytes; `None` if there is no limit.
    pub fn quota(&self) -> Option<u64> {
        match self.quota_backend_bytes {
            0 => Some(2 << 30),
            bytes => u64::try_from(bytes).ok(),
        }
    }

    /// Interval and timeout of the pings that the server sends on idle connections; `None` if they are disabled.
    pub fn server_pings(&self) -> Option<(Duration, Duration)> {
        let (interval, timeout) = (self.grpc_keepalive_interval, self.grpc_keepalive_timeout);
        (interval > GoDuration::ZERO && timeout > GoDuration::ZERO).then(|| (interval.to_std(), timeout.to_std()))
    }

    /// Minimum time between two pings of a client. If the flag is set to 0, gRPC's default of 5 minutes applies.
    pub fn min_ping_interval(&self) -> Duration {
        self.grpc_keepalive_min_time.positive_or(Duration::from_secs(300))
    }

    /// Source address of connections to other members. If the feature gate SetMemberLocalAddr is enabled, this is the
    /// first advertised IP address that other machines can reach. `None` lets the operating system choose.
    pub fn local_address(&self) -> Option<IpAddr> {
        let address = |url: &Url| url.host().trim_matches(['[', ']']).parse::<IpAddr>().ok();
        let mut advertised = self.initial_advertise_peer_urls.iter().filter_map(address);
        self.feature_gates
            .enabled("SetMemberLocalAddr")
            .then(|| advertised.find(|a| !a.is_loopback() && !a.is_unspecified()))?
    }

    pub fn slow_request_threshold(&self) -> Duration {
        self.warning_unary_request_duration.positive_or(Duration::from_millis(300))
    }

    /// Size of one clean-up step of a compaction. A step either checks up to this number of keys for obsolete rows, or
    /// deletes up to twice this number of rows. With the default, it delays requests by at most about 0.3 ms.
    pub fn compaction_batch(&self) -> usize {
        usize::try_from(self.compaction_batch_limit).ok().filter(|limit| *limit > 0).unwrap_or(200)
    }

    /// Minimum pause between two clean-up steps of a compaction. The default is zero. While there are writes, the
    /// pauses are longer.
    pub fn compaction_pause(&self) -> Duration {
        self.compaction_sleep_interval.positive_or(Duration::ZERO)
    }

    /// Interval of progress notifications on idle watches, at least 100 ms.
    pub fn watch_progress_interval(&self) -> Duration {
        self.watch_progress_notify_interval.positive_or(Duration::from_secs(600)).max(Duration::from_millis(100))
    }

    pub fn bcrypt_cost(&self) -> u32 {
        u32::try_from(self.bcrypt_cost).ok().filter(|cost| (4..=31).contains(cost)).unwrap_or(10)
    }

    /// Whether this member advertises `localhost` although it listens on all interfaces. If true, call
    /// [`Config::replace_advertised_localhost`], so that other machines can reach the advertised URLs.
    pub fn advertises_unreachable_host(&self) -> bool {
        self.wrongly_advertises_localhost().iter().any(|is_wrong| *is_wrong)
    }

    /// If the member listens on all interfaces but still advertises the default `localhost`, advertises `host` instead.
    /// `host` must be an address under which other machines reach this one. Also updates `initial_cluster` if it has
    /// its default value.
    pub fn replace_advertised_localhost(&mut self, host: &str) {
        let [replace_peer_urls, replace_client_urls] = self.wrongly_advertises_localhost();
        let has_default_cluster = self.initial_cluster == self.initial_cluster_of_one();
        let advertised = |listen: &[Url]| vec![listen[0].with_host(host)];
        if replace_peer_urls {
            self.initial_advertise_peer_urls = advertised(&self.listen_peer_urls);
        }
        if replace_client_urls {
            self.advertise_client_urls = advertised(&self.listen_client_urls);
        }
        if has_default_cluster {
            self.initial_cluster = self.initial_cluster_of_one();
        }
    }

    /// Whether this member advertises `localhost` although it listens on all interfaces. The first value is for its
    /// peer URLs, the second for its client URLs.
    fn wrongly_advertises_localhost(&self) -> [bool; 2] {
        let is_default = |urls: &[Url], text: &str| matches!(urls, [url] if url.as_str() == text);
        let is_wildcard = |urls: &[Url]| urls.first().is_some_and(|url| !url.is_unix_socket() && url.is_wildcard());
        [
            is_wildcard(&self.listen_peer_urls)
                && is_default(&self.initial_advertise_peer_urls, flags::DEFAULT_PEER_URL),
            is_wildcard(&self.listen_client_urls) && is_default(&self.advertise_client_urls, flags::DEFAULT_CLIENT_URL),
        ]
    }
}

impl Config {
    /// Returns `None` if there is no continuous backup.
    pub fn backup(&self) -> Result<Option<(BackupUrl, KeepRule)>, String> {
        let rule = self.backup_keep.parse().map_err(|e| format!("--backup-keep is invalid: {e}"))?;
        if self.backup_url.is_empty() {
            return Ok(None);
        }
        Ok(Some((self.backup_url.parse().map_err(|e| format!("--backup-url is invalid: {e}"))?, rule)))
    }
}
