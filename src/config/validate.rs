//! Validates a configuration and derives defaults from other settings.
//!
//! Only the first error is reported. The checks run in the same order as in etcd, so that actd reports the same error.

use actd_client::tls::{self, ListenerKind};
use actd_kit::{
    go::{GoDuration, Url, url},
    logs::{self, Level, Notice},
};

use super::{
    Config, flags, gates,
    sources::{Draft, Source},
};

/// Minimum for the timeouts of connections between members. As in etcd, lower values are raised to this minimum only if
/// there is no configuration file.
const RAFT_TIMEOUT_MIN: GoDuration = GoDuration::from_secs(5);
const ELECTION_TIMEOUT_MAX_MS: u64 = 50_000;
const CLIENT_THREADS_MAX: u64 = 256;
const REQUEST_BYTES_RECOMMENDED_MAX: u64 = 10 << 20;
const QUOTA_BYTES_RECOMMENDED_MAX: i64 = 8 << 30;
/// Maximum number of traced requests per million.
const SAMPLING_RATE_MAX: i64 = 1_000_000;

/// The history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Automatic compaction is disabled.
    Off,
    /// Keeps the revisions that are younger than this.
    Period(GoDuration),
    /// Keeps this number of the newest revisions.
    Revisions(i64),
}

impl Config {
    /// Returns how to rotate the log file, or `None` if it is not rotated.
    pub fn log_rotation(&self) -> Result<Option<logs::Rotation>, String> {
        self.enable_log_rotation.then(|| logs::Rotation::parse(&self.log_rotation_config_json)).transpose()
    }

    pub fn retention(&self) -> Result<Retention, String> {
        let text = &self.auto_compaction_retention;
        let is_revision_mode = self.auto_compaction_mode == "revision";
        // A plain number means revisions in revision mode, and hours otherwise. Any other text is a duration. As in
        // etcd, revision mode uses the nanoseconds of this duration as the number of revisions.
        let amount = match text.parse::<i64>() {
            Ok(count) if count >= 0 && is_revision_mode => Ok(GoDuration::from_nanos(count)),
            Ok(count) if count >= 0 => format!("{count}h").parse(),
            _ => text.parse(),
        };
        let amount = amount.map_err(|reason| format!("error parsing CompactionRetention: {reason}"))?;
        Ok(match amount.nanos() {
            ..=0 => Retention::Off,
            count if is_revision_mode => Retention::Revisions(count),
            _ => Retention::Period(amount),
        })
    }
}

/// Sets defaults that depend on other settings. Also sets `v2_deprecation` to its default, because etcd ignores all
/// other values of this flag.
pub(crate) fn derive_defaults(draft: &mut Draft) {
    draft.config.log_format_is_set = draft.is_set("log-format");
    draft.config.timing_is_set = draft.is_set("heartbeat-interval") || draft.is_set("election-timeout");
    draft.config.cors_is_set = draft.is_set("cors");
    let from_file = draft.source == Source::File;
    let lacks_advertise_urls =
        !from_file && draft.is_set("listen-client-urls") && !draft.is_set("advertise-client-urls");
    let config = &mut draft.config;
    if lacks_advertise_urls {
        // Remove the default URLs, so that `check` reports the missing flag.
        config.advertise_client_urls = Vec::new();
    }
    if !from_file {
        config.raft_read_timeout = config.raft_read_timeout.max(RAFT_TIMEOUT_MIN);
        config.raft_write_timeout = config.raft_write_timeout.max(RAFT_TIMEOUT_MIN);
    }
    let uses_discovery = !config.discovery_srv.is_empty()
        || !config.discovery.endpoints.is_empty()
        || (!from_file && !config.discovery_srv_name.is_empty());
    let default_cluster = Config::default().initial_cluster;
    let has_default_cluster =
        config.initial_cluster == default_cluster && (from_file || !draft.flags_set.contains("initial-cluster"));
    if has_default_cluster && uses_discovery {
        config.initial_cluster = String::new();
    } else if config.initial_cluster == default_cluster {
        config.initial_cluster = config.initial_cluster_of_one();
    }
    if config.data_dir.is_empty() {
        config.data_dir = format!("{}.etcd", config.name);
    }
    config.v2_deprecation = Config::default().v2_deprecation;
}

/// Returns an error for the first invalid setting. The error messages are the same as in etcd.
pub(crate) fn check(draft: &Draft) -> Result<(), String> {
    let config = &draft.config;
    if config.discovery_fallback == "proxy" {
        return Err(r#"v2 proxy is deprecated, and --discovery-fallback can't be configured as "proxy""#.into());
    }
    check_logging(config)?;
    check_urls(config)?;
    if !["new", "existing", "auto"].contains(&config.initial_cluster_state.as_str()) {
        return Err(format!("unexpected clusterState {:?}", config.initial_cluster_state));
    }
    if config.discovery_kubernetes && !config.joins_by_itself() {
        return Err("--discovery-kubernetes needs --initial-cluster-state=auto".into());
    }
    if config.client_threads > CLIENT_THREADS_MAX {
        return Err(format!("--client-threads must be at most {CLIENT_THREADS_MAX}"));
    }
    let memory_min = config.client_memory_min();
    if (1..memory_min).contains(&config.max_client_memory_bytes) {
        return Err(format!(
            "--max-client-memory-bytes is too small for requests of {} bytes (--max-request-bytes); set it to at least \
             {memory_min}",
            config.max_request_bytes
        ));
    }
    check_bootstrap(config)?;
    check_raft_times(config)?;
    if draft.is_set("listen-client-urls") && config.advertise_client_urls.is_empty() {
        return Err("--advertise-client-urls is required when --listen-client-urls is set explicitly".into());
    }
    match config.auto_compaction_mode.as_str() {
        "periodic" | "revision" => {}
        "" => return Err("undefined auto-compaction-mode".into()),
        other => return Err(format!("unknown auto-compaction-mode {other:?}")),
    }
    config.backup()?;
    let violated_bound = match config.tracing.sampling_rate {
        ..0 => Some("positive".to_owned()),
        0..=SAMPLING_RATE_MAX => None,
        _ => Some(format!("less than {SAMPLING_RATE_MAX}")),
    };
    if let Some(bound) = violated_bound.filter(|_| config.tracing.enabled) {
        return Err(format!("distributed tracing configurition is not valid: (tracing sampling rate must be {bound})"));
    }
    let is_enabled = |gate| config.feature_gates.enabled(gate);
    if is_enabled(gates::LEASE_CHECKPOINT_PERSIST) && !is_enabled(gates::LEASE_CHECKPOINT) {
        return Err(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint".into()
        );
    }
    if config.compact_hash_check_time <= GoDuration::ZERO {
        return Err(format!("--compact-hash-check-time must be >0 (set to {})", config.compact_hash_check_time));
    }
    tls::check_versions(&config.tls_min_version, &config.tls_max_version, &config.cipher_suites)
        .map_err(|e| e.to_string())
}

fn check_logging(config: &Config) -> Result<(), String> {
    match config.logger.as_str() {
        "zap" => {}
        "capnslog" => return Err("--logger=capnslog is removed in v3.5".into()),
        other => return Err(format!("unknown logger option {other:?}")),
    }
    let outputs = &config.log_outputs;
    if outputs.len() > 1 && outputs.iter().any(|output| output == "default") {
        return Err(r#"multi logoutput for "default" is not supported yet"#.into());
    }
    if outputs.is_empty() || outputs.iter().any(String::is_empty) {
        return Err(r#"open sink "": open : no such file or directory"#.into());
    }
    if config.enable_log_rotation {
        let is_file = |output: &&String| !["default", "stderr", "stdout"].contains(&output.as_str());
        let files = outputs.iter().filter(is_file).count();
        if files > 1 || (files == 0 && outputs.len() == 1) {
            return Err("--log-outputs requires a single file path when --log-rotate-config-json is defined".into());
        }
    }
    config.log_rotation()?;
    if Level::parse(&config.log_level).is_none() {
        let levels = Level::ALL.map(Level::name).join(", ");
        return Err(format!("unrecognized level: {:?} (--log-level must be one of: {levels})", config.log_level));
    }
    if !["json", "console"].contains(&config.log_format.as_str()) {
        return Err(format!(
            "unknown log format: {:?} (--log-format must be one of: json, console)",
            config.log_format
        ));
    }
    Ok(())
}

fn check_urls(config: &Config) -> Result<(), String> {
    let listeners = [
        &config.listen_peer_urls,
        &config.listen_client_urls,
        &config.listen_client_http_urls,
        &config.listen_metrics_urls,
    ];
    listeners.into_iter().flatten().try_for_each(Url::check_for_binding)?;
    let check_dialing = |urls: &[Url]| urls.iter().try_for_each(Url::check_can_be_dialed);
    let peer_urls = &config.initial_advertise_peer_urls;
    check_dialing(peer_urls).map_err(|reason| {
        format!("--initial-advertise-peer-urls {:?} must be \"host:port\" ({reason})", url::join_with_commas(peer_urls))
    })?;
    let client_urls = &config.advertise_client_urls;
    check_dialing(client_urls).map_err(|reason| {
        format!(
            "--advertise-client-urls {:?} must be in the format \"host:port\", \"unix:/path/to/socket\" or \
             \"unixs:/path/to/socket\" ({reason})",
            url::join_with_commas(client_urls)
        )
    })
}

fn check_bootstrap(config: &Config) -> Result<(), String> {
    let discovery = &config.discovery;
    let (has_endpoints, has_token) = (!discovery.endpoints.is_empty(), !discovery.token.is_empty());
    let methods = [!config.initial_cluster.is_empty(), !config.discovery_srv.is_empty(), has_endpoints];
    if methods.into_iter().filter(|used| *used).count() > 1 {
        return Err("multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
                    \"discovery-endpoints\" or \"discovery-srv\""
            .into());
    }
    if has_endpoints != has_token {
        return Err("both --discovery-token and --discovery-endpoints must be set".into());
    }
    if discovery.endpoints.iter().any(|endpoint| endpoint.trim().is_empty()) {
        return Err("--discovery-endpoints must not contain empty endpoints".into());
    }
    Ok(())
}

fn check_raft_times(config: &Config) -> Result<(), String> {
    let (heartbeat, election) = (config.heartbeat_interval_ms, config.election_timeout_ms);
    if heartbeat == 0 {
        return Err("--heartbeat-interval must be >0 (set to 0ms)".into());
    }
    if election == 0 {
        return Err("--election-timeout must be >0 (set to 0ms)".into());
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > ELECTION_TIMEOUT_MAX_MS {
        return Err(format!("--election-timeout[{election}ms] is too long, and should be set less than 50000ms"));
    }
    Ok(())
}

/// Finds settings that pass [`check`], but with which the server cannot start. Returns an error for the first of them.
pub(crate) fn check_supported(config: &Config) -> Result<(), String> {
    let listeners = [
        (&config.peer_tls, ListenerKind::Peers, &config.listen_peer_urls),
        (&config.client_tls, ListenerKind::Clients, &config.listen_client_urls),
        (&config.client_tls, ListenerKind::Clients, &config.listen_client_http_urls),
        (&config.client_tls, ListenerKind::Metrics, &config.listen_metrics_urls),
    ];
    for (tls, kind, urls) in listeners {
        if let Some(url) = urls.iter().find(|url| url.is_secure() && !tls.auto_tls) {
            config.tls_settings(tls).check_listener(kind, url.as_str()).map_err(|e| e.to_string())?;
        }
    }
    if let Some(url) = config.listen_client_urls.iter().find(|url| config.listen_client_http_urls.contains(url)) {
        return Err(format!(
            "{url} is in both --listen-client-urls and --listen-client-http-urls; remove it from one of them"
        ));
    }
    if !config.peer_tls.allowed_cn.is_empty() && !config.peer_tls.allowed_hostname.is_empty() {
        return Err("--peer-cert-allowed-cn and --peer-cert-allowed-hostname cannot be set together".into());
    }
    if config.standby && config.initial_cluster.is_empty() {
        return Err("--standby does not work with discovery; list a member of the cluster in --initial-cluster".into());
    }
    if config.replace_after < GoDuration::ZERO {
        return Err("--replace-after must not be negative; 0 means never".into());
    }
    let provider = config.auth_token.split(',').next().unwrap_or_default();
    if !["", "simple", "jwt"].contains(&provider) {
        return Err(format!("unknown token provider {provider:?} in --auth-token (must be simple or jwt)"));
    }
    config.retention().map(|_| ())
}

/// Adds warnings about valid settings that may have unexpected effects.
pub(crate) fn add_warnings(draft: &mut Draft) {
    let mut warnings = Vec::new();
    if draft.is_set("max-snapshots") {
        warnings.push(Notice::warn("--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8"));
    }
    if draft.is_set("v2-deprecation") {
        warnings.push(Notice::warn(
            "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, \
             ignoring user input",
        ));
    }
    let config = &draft.config;
    if config.name == flags::DEFAULT_NAME && config.initial_cluster != config.initial_cluster_of_one() {
        warnings.push(Notice::warn(
            "this member has the default name; set --name, because each member of a cluster needs a unique name",
        ));
    }
    if config.max_request_bytes > REQUEST_BYTES_RECOMMENDED_MAX {
        warnings.push(Notice::warn(
            "--max-request-bytes is above the recommended 10 MiB; requests of that size delay all others",
        ));
    }
    if config.quota_backend_bytes > QUOTA_BYTES_RECOMMENDED_MAX {
        warnings.push(Notice::warn(
            "--quota-backend-bytes is above 8 GiB, the maximum that etcd recommends; this matters if etcd members or etcd's tools use the data",
        ));
    }
    let is_enabled = |gate| config.feature_gates.enabled(gate);
    if is_enabled(gates::LEASE_CHECKPOINT) && !is_enabled(gates::LEASE_CHECKPOINT_PERSIST) {
        warnings.push(Notice::warn(
            "the LeaseCheckpoint feature gate is enabled without LeaseCheckpointPersist: a restart of all members \
             resets the remaining TTL of leases",
        ));
    }
    for (tls, urls, name) in [
        (&config.peer_tls, &config.listen_peer_urls, "listen-peer-urls"),
        (&config.client_tls, &config.listen_client_urls, "listen-client-urls"),
    ] {
        let has_certificate = !tls.cert_file.is_empty() || !tls.key_file.is_empty();
        if has_certificate && urls.iter().any(|url| !url.is_secure()) {
            warnings
                .push(Notice::warn(format!("a certificate is configured, but --{name} contains a URL without TLS")));
        }
    }
    if !draft.is_set("data-dir") {
        warnings.push(Notice::info("--data-dir is not set, using the default").with("data-dir", &config.data_dir));
    }
    let mut flags_without_effect: Vec<String> = flags::all()
        .filter(|flag| draft.flags_set.contains(flag.name))
        .filter_map(|flag| match flag.effect {
            flags::Effect::Full => None,
            flags::Effect::None { reason } => Some(format!("--{} ({reason})", flag.name)),
        })
        .collect();
    let gates = config.feature_gates.changed_without_effect();
    flags_without_effect.extend(gates.map(|(gate, reason)| format!("--feature-gates={gate} ({reason})")));
    if !flags_without_effect.is_empty() {
        warnings.push(Notice::warn("some flags have no effect").with("flags", flags_without_effect.join(", ")));
    }
    draft.notices.append(&mut warnings);
}
