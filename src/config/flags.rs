//! The table of all flags. Each row contains a flag's name, its default, its help text, the [`Config`] field that it
//! sets, and whether it has an effect.
//!
//! The environment variable of a flag is derived from its name. Its key in a configuration file is the name of the
//! flag, unless the row sets another key. Rules between flags are in `validate.rs`. `tests/config/flags.rs` lists the
//! flags that etcd does not have.

use actd_kit::{
    go::{
        GoDuration, Url,
        syntax::{self, Arity, PARSE_ERROR},
    },
    logs::secrets,
};
use serde_json::Value;

use super::Config;

pub(crate) const DEFAULT_NAME: &str = "default";
pub(crate) const DEFAULT_PEER_URL: &str = "http://localhost:2380";
pub(crate) const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";
pub(crate) const DEFAULT_LOG_ROTATION: &str =
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;

/// The type of a flag. Most types contain a function that returns the field that the flag sets.
#[derive(Clone, Copy)]
pub enum Kind {
    Text(fn(&mut Config) -> &mut String),
    /// On the command line and in environment variables, the value must be one of `words`. As in etcd, a configuration
    /// file can contain any text; `validate.rs` checks it later where necessary.
    Choice {
        words: &'static [&'static str],
        /// Whether the error message repeats the invalid value.
        quotes_value: bool,
        field_of: fn(&mut Config) -> &mut String,
    },
    Bool(fn(&mut Config) -> &mut bool),
    Uint(fn(&mut Config) -> &mut u64),
    Uint32(fn(&mut Config) -> &mut u32),
    Int(fn(&mut Config) -> &mut i64),
    Duration(fn(&mut Config) -> &mut GoDuration),
    Urls(fn(&mut Config) -> &mut Vec<Url>),
    /// Comma-separated URLs, or `*`.
    Origins(fn(&mut Config) -> &mut Vec<String>),
    /// Comma-separated words. A configuration file contains them in the same form.
    Words(fn(&mut Config) -> &mut Vec<String>),
    /// Comma-separated words. A configuration file contains them as a YAML list.
    YamlList(fn(&mut Config) -> &mut Vec<String>),
    FeatureGates,
    /// The flag was removed from etcd. It is accepted and ignored, so that old start scripts still work.
    Ignored,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The server implements the flag.
    Full,
    /// The value is parsed and validated, but changes nothing. Operators see the reason in `--help` and in the log.
    None { reason: &'static str },
}

pub struct Flag {
    pub name: &'static str,
    /// Key in a configuration file, with dots between levels. Empty if a file cannot set the flag.
    pub key: &'static str,
    pub kind: Kind,
    pub default: &'static str,
    pub help: &'static str,
    pub effect: Effect,
}

pub struct Group {
    pub title: &'static str,
    pub about: &'static str,
    pub flags: &'static [Flag],
}

pub fn all() -> impl Iterator<Item = &'static Flag> {
    TABLE.iter().flat_map(|group| group.flags)
}

pub fn find(name: &str) -> Option<&'static Flag> {
    all().find(|flag| flag.name == name)
}

impl Flag {
    /// Name of the flag's environment variable.
    pub fn env(&self) -> String {
        format!("ETCD_{}", self.name.to_uppercase().replace('-', "_"))
    }

    pub(crate) fn arity(&self) -> Arity {
        match self.kind {
            Kind::Bool(_) | Kind::Ignored => Arity::Switch,
            _ => Arity::Value,
        }
    }

    const fn key(mut self, key: &'static str) -> Self {
        self.key = key;
        self
    }

    const fn no_effect(mut self, reason: &'static str) -> Self {
        self.effect = Effect::None { reason };
        self
    }
}

impl Kind {
    /// The current value as JSON, for the log. `None` if it is empty.
    fn value(&self, config: &mut Config) -> Option<Value> {
        let value: Value = match self {
            Kind::Text(field_of) | Kind::Choice { field_of, .. } => field_of(config).as_str().into(),
            Kind::Bool(field_of) => (*field_of(config)).into(),
            Kind::Uint(field_of) => (*field_of(config)).into(),
            Kind::Uint32(field_of) => (*field_of(config)).into(),
            Kind::Int(field_of) => (*field_of(config)).into(),
            Kind::Duration(field_of) => field_of(config).to_string().into(),
            Kind::Urls(field_of) => field_of(config).iter().map(Url::to_string).collect(),
            Kind::Origins(field_of) | Kind::Words(field_of) | Kind::YamlList(field_of) => {
                field_of(config).as_slice().into()
            }
            Kind::FeatureGates => {
                let gates =
                    config.feature_gates.states().map(|(gate, is_enabled)| format!("{}={is_enabled}", gate.name));
                gates.collect::<Vec<_>>().join(",").into()
            }
            Kind::Ignored => Value::Null,
        };
        let is_empty = matches!(&value, Value::String(text) if text.is_empty())
            || matches!(&value, Value::Array(list) if list.is_empty())
            || value.is_null();
        (!is_empty).then_some(value)
    }

    /// Parses a value from the command line or an environment variable, and stores it in `config`. The error contains
    /// only the reason, in the words of Go's `flag` package. The caller adds the name of the flag.
    pub fn set(&self, config: &mut Config, text: &str) -> Result<(), String> {
        match self {
            Kind::Text(field_of) => *field_of(config) = text.to_owned(),
            Kind::Choice { words, quotes_value, field_of } => {
                if !words.contains(&text) {
                    return Err(if *quotes_value {
                        format!("invalid value {text:?}")
                    } else {
                        "invalid value".to_owned()
                    });
                }
                *field_of(config) = text.to_owned();
            }
            Kind::Bool(field_of) => *field_of(config) = syntax::parse_bool(text).ok_or(PARSE_ERROR)?,
            Kind::Uint(field_of) => *field_of(config) = syntax::parse_uint(text, u64::MAX)?,
            Kind::Uint32(field_of) => {
                let value = syntax::parse_uint(text, u32::MAX.into()).map_err(|reason| {
                    let reason = if reason == PARSE_ERROR { "invalid syntax" } else { reason };
                    format!("strconv.ParseUint: parsing {text:?}: {reason}")
                })?;
                *field_of(config) = u32::try_from(value).expect("parse_uint checked the upper bound");
            }
            Kind::Int(field_of) => *field_of(config) = syntax::parse_int(text)?,
            Kind::Duration(field_of) => *field_of(config) = text.parse().map_err(|_| PARSE_ERROR)?,
            // An empty list keeps the earlier value, as in etcd.
            Kind::Urls(_) if text.is_empty() => {}
            Kind::Urls(field_of) => *field_of(config) = Url::parse_list(text)?,
            Kind::Origins(field_of) => *field_of(config) = parse_origins(text)?,
            Kind::Words(field_of) | Kind::YamlList(field_of) => *field_of(config) = parse_words(text),
            Kind::FeatureGates => config.feature_gates.apply(text)?,
            Kind::Ignored => {}
        }
        Ok(())
    }
}

/// Flags that are not logged at startup: `logger`, because log lines have a field of that name with another meaning;
/// and `version`, because the process exits after printing it.
const NOT_LOGGED: [&str; 2] = ["logger", "version"];

/// Like [`logged_values`], but only the flags that differ from their defaults.
pub fn changed_values(config: &Config) -> Vec<(&'static str, Value)> {
    let defaults = logged_values(&Config::default());
    logged_values(config).into_iter().filter(|value| !defaults.contains(value)).collect()
}

/// Name and value of every flag whose value is not empty, for the log. Contains no passwords.
pub fn logged_values(config: &Config) -> Vec<(&'static str, Value)> {
    let mut config = config.clone();
    let logged = all().filter(|flag| !NOT_LOGGED.contains(&flag.name));
    logged.filter_map(|flag| Some((flag.name, hide_secrets(flag.name, flag.kind.value(&mut config)?)))).collect()
}

fn hide_secrets(name: &str, value: Value) -> Value {
    match value {
        Value::String(text) => secrets::hide(name, &text).into(),
        Value::Array(items) => items.into_iter().map(|item| hide_secrets(name, item)).collect(),
        value => value,
    }
}

fn parse_origins(text: &str) -> Result<Vec<String>, String> {
    match text {
        "" => Ok(Vec::new()),
        "*" => Ok(vec!["*".to_owned()]),
        _ => Ok(Url::parse_list(text)?.iter().map(Url::to_string).collect()),
    }
}

/// Splits a comma-separated list and removes duplicates. Keeps the order.
fn parse_words(text: &str) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    if !text.is_empty() {
        for word in text.split(',') {
            if !words.iter().any(|known| known == word) {
                words.push(word.to_owned());
            }
        }
    }
    words
}

const fn flag(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag { name, key: name, kind, default, help, effect: Effect::Full }
}

const fn ignored(name: &'static str) -> Flag {
    flag(name, Kind::Ignored, "", "no effect; accepted so that old start scripts still work").key("")
}

// Reasons why a flag has no effect, for `--help` and the log.
const FIXED_TIMEOUT: &str = "the timeout between members is always 5s";
const NO_SNAPSHOT_FILES: &str = "this server keeps no snapshot files";
pub(crate) const NO_BBOLT: &str = "this server uses a different storage engine than etcd";

const fn choice(words: &'static [&'static str], field_of: fn(&mut Config) -> &mut String) -> Kind {
    Kind::Choice { words, quotes_value: false, field_of }
}

const V2_DEPRECATION: Kind = Kind::Choice {
    words: &["write-only", "write-only-skip-check", "write-only-drop-data", "gone"],
    quotes_value: true,
    field_of: |c| &mut c.v2_deprecation,
};

use Kind::{Bool, Duration, FeatureGates, Int, Origins, Text, Uint, Uint32, Urls, Words, YamlList};

#[rustfmt::skip]
pub static TABLE: &[Group] = &[
    Group {
        title: "Member",
        about: "Name, directories, listeners and limits of this member.",
        flags: &[
            flag("name", Text(|c| &mut c.name), DEFAULT_NAME,
                "name of this member; for the first start it must be listed in --initial-cluster"),
            flag("data-dir", Text(|c| &mut c.data_dir), "",
                "data directory; empty means <name>.etcd in the working directory"),
            flag("wal-dir", Text(|c| &mut c.wal_dir), "",
                "directory of the write-ahead log, for example on a separate disk; empty means in the data directory"),
            flag("snapshot-count", Uint(|c| &mut c.snapshot_count), "10000",
                "number of applied entries after which a snapshot is taken; older WAL files can then be deleted"),
            flag("snapshot-catchup-entries", Uint(|c| &mut c.snapshot_catchup_entries), "5000",
                "number of applied entries kept in memory for slow followers; a follower that lags further gets a full snapshot"),
            flag("heartbeat-interval", Uint(|c| &mut c.heartbeat_interval_ms), "100",
                "milliseconds between leader heartbeats; set it to about one round trip between members"),
            flag("election-timeout", Uint(|c| &mut c.election_timeout_ms), "1000",
                "milliseconds without a heartbeat after which a follower starts an election; at least 5 times the \
                 heartbeat interval, at most 50000, and the same on all members. If neither this flag nor \
                 --heartbeat-interval is set, the members use 400 to 1000, depending on the delays that they measure"),
            flag("initial-election-tick-advance", Bool(|c| &mut c.initial_election_tick_advance), "true",
                "shorten the wait before the first election after a start"),
            flag("listen-peer-urls", Urls(|c| &mut c.listen_peer_urls), DEFAULT_PEER_URL,
                "URLs to listen on for other members; the host must be an IP address or localhost"),
            flag("listen-client-urls", Urls(|c| &mut c.listen_client_urls), DEFAULT_CLIENT_URL,
                "URLs to listen on for clients; the host must be an IP address or localhost"),
            flag("listen-client-http-urls", Urls(|c| &mut c.listen_client_http_urls), "",
                "separate URLs to listen on for HTTP clients; --listen-client-urls then serves only gRPC, so that \
                 heavy gRPC traffic does not delay HTTP"),
            flag("listen-metrics-urls", Urls(|c| &mut c.listen_metrics_urls), "",
                "additional URLs that serve only /metrics and the health checks"),
            flag("max-snapshots", Uint(|c| &mut c.max_snapshots), "5",
                "maximum number of snapshot files to keep; 0 keeps all; deprecated").no_effect(NO_SNAPSHOT_FILES),
            flag("max-wals", Uint(|c| &mut c.max_wals), "5",
                "maximum number of write-ahead log files to keep; files still in use are never deleted; 0 keeps all"),
            flag("memory-mlock", Bool(|c| &mut c.memory_mlock), "false",
                "lock the pages of the database in memory").no_effect(NO_BBOLT),
            flag("quota-backend-bytes", Int(|c| &mut c.quota_backend_bytes), "0",
                "size of the store in bytes beyond which writes are rejected until space is freed; 0 means 2 GiB, a \
                 negative value means no limit"),
            flag("backend-bbolt-freelist-type", Text(|c| &mut c.backend_bbolt_freelist_type), "",
                "type of the free page list in etcd's storage engine: map or array").no_effect(NO_BBOLT),
            flag("backend-batch-interval", Duration(|c| &mut c.backend_batch_interval), "0s",
                "maximum time before etcd's storage engine commits a batch; 0 means 100ms").no_effect(NO_BBOLT),
            flag("backend-batch-limit", Int(|c| &mut c.backend_batch_limit), "0",
                "maximum number of operations in a batch of etcd's storage engine; 0 means 10000").no_effect(NO_BBOLT),
            flag("max-txn-ops", Uint(|c| &mut c.max_txn_ops), "128",
                "maximum number of comparisons in a transaction, and of operations in each of its branches"),
            flag("max-txn-keys", Uint(|c| &mut c.max_txn_keys), "2000000",
                "maximum number of keys that a transaction with writes may visit, because all other writes wait for \
                 it; a key whose value or lease is compared counts 20 times"),
            flag("max-request-bytes", Uint(|c| &mut c.max_request_bytes), "1572864",
                "maximum size of a request in bytes; requests above 10 MiB delay all other writes"),
            flag("max-client-memory-bytes", Uint(|c| &mut c.max_client_memory_bytes), "0",
                "maximum memory for requests in progress and for responses that clients have not read; 0 means a \
                 quarter of the memory limit (an eighth if that is below 512 MiB), but at most 512 MiB; it must be at \
                 least four times --max-request-bytes plus 1 MiB, and at least 5 MiB"),
            flag("client-threads", Uint(|c| &mut c.client_threads), "0",
                "number of threads that serve clients; the number of threads for lists and disk reads scales with it; \
                 0 means one per core, at most 8"),
            flag("limits-file", Text(|c| &mut c.limits_file), "",
                "YAML or JSON file with limits for actors, gates, owners and prefixes; reloaded on SIGHUP; values set \
                 with actdctl limit override it"),
            flag("ignore-stored-limits", Bool(|c| &mut c.ignore_stored_limits), "false",
                "ignore the values set with actdctl limit; they remain stored and can still be changed"),
            flag("disk-reserve-bytes", Int(|c| &mut c.disk_reserve_bytes), "0",
                "free disk space in bytes below which this member rejects writes until space is freed; 0 means a tenth \
                 of the disk, but 128 to 256 MiB, and at most a third; a negative value means no limit"),
            flag("max-concurrent-streams", Uint32(|c| &mut c.max_concurrent_streams), "4294967295",
                "maximum number of concurrent requests and watches on one client connection"),
            flag("grpc-keepalive-min-time", Duration(|c| &mut c.grpc_keepalive_min_time), "5s",
                "minimum time between a client's pings; a client that pings faster is disconnected; 0 means 5m"),
            flag("grpc-keepalive-interval", Duration(|c| &mut c.grpc_keepalive_interval), "2h0m0s",
                "time without traffic after which the server pings a client; 0 disables these pings"),
            flag("grpc-keepalive-timeout", Duration(|c| &mut c.grpc_keepalive_timeout), "20s",
                "time that a client has to answer the server's ping before its connection is closed; 0 disables the \
                 server's pings"),
            flag("socket-reuse-port", Bool(|c| &mut c.socket_reuse_port), "false",
                "set SO_REUSEPORT: several processes can listen on the same port").key("socket-options.reuse-port"),
            flag("socket-reuse-address", Bool(|c| &mut c.socket_reuse_address), "false",
                "set SO_REUSEADDR: listen on an address that still has connections in TIME_WAIT")
                .key("socket-options.reuse-address"),
            flag("enable-grpc-gateway", Bool(|c| &mut c.enable_grpc_gateway), "true",
                "serve the API as JSON over HTTP under /v3/"),
            flag("enable-v2", Bool(|c| &mut c.enable_v2), "false",
                "serve the etcd v2 API under /v2/; its keys are separate from the v3 keys, and every member must run \
                 actd"),
            flag("raft-read-timeout", Duration(|c| &mut c.raft_read_timeout), "5s",
                "read timeout for peer connections; at least 5s").key("").no_effect(FIXED_TIMEOUT),
            flag("raft-write-timeout", Duration(|c| &mut c.raft_write_timeout), "5s",
                "write timeout for peer connections; at least 5s").key("").no_effect(FIXED_TIMEOUT),
            flag("feature-gates", FeatureGates, "",
                "enable or disable features, as in Name=true,Other=false; the names are listed at the end"),
        ],
    },
    Group {
        title: "Clustering",
        about: "How members find each other on the first start, and rules for the cluster. If the data directory \
                already contains data, the --initial-* and --discovery-* flags are ignored.",
        flags: &[
            flag("initial-advertise-peer-urls", Urls(|c| &mut c.initial_advertise_peer_urls), DEFAULT_PEER_URL,
                "URLs at which other members reach this one; must match its entry in --initial-cluster"),
            flag("initial-cluster", Text(|c| &mut c.initial_cluster), "default=http://localhost:2380",
                "all members of a new cluster as name=url pairs, the same list on each; default is this member only"),
            flag("initial-cluster-state", choice(&["new", "existing", "auto"], |c| &mut c.initial_cluster_state), "new",
                "new starts a new cluster; existing joins one to which this member has already been added; auto joins \
                 the cluster if it is running, and creates it otherwise"),
            flag("initial-cluster-token", Text(|c| &mut c.initial_cluster_token), "etcd-cluster",
                "name of a new cluster, part of its ID; use a different name for each cluster"),
            flag("advertise-client-urls", Urls(|c| &mut c.advertise_client_urls), DEFAULT_CLIENT_URL,
                "URLs at which clients reach this member; required if --listen-client-urls is set"),
            flag("discovery-endpoints", YamlList(|c| &mut c.discovery.endpoints), "",
                "endpoints of the discovery service, an etcd cluster where new members register")
                .key("discovery-config.client.endpoints"),
            flag("discovery-token", Text(|c| &mut c.discovery.token), "",
                "token that identifies the new cluster in the discovery service").key("discovery-config.token"),
            flag("discovery-dial-timeout", Duration(|c| &mut c.discovery.dial_timeout), "2s",
                "timeout for connecting to the discovery service")
                .key("discovery-config.client.dial-timeout"),
            flag("discovery-request-timeout", Duration(|c| &mut c.discovery.request_timeout), "5s",
                "timeout for requests to the discovery service")
                .key("discovery-config.client.request-timeout"),
            flag("discovery-keepalive-time", Duration(|c| &mut c.discovery.keepalive_time), "2s",
                "time between keepalive pings to the discovery service")
                .key("discovery-config.client.keepalive-time"),
            flag("discovery-keepalive-timeout", Duration(|c| &mut c.discovery.keepalive_timeout), "6s",
                "timeout for the answer to a keepalive ping")
                .key("discovery-config.client.keepalive-timeout"),
            flag("discovery-insecure-transport", Bool(|c| &mut c.discovery.insecure_transport), "true",
                "connect to the discovery service without TLS if its endpoints have no scheme and no other TLS flag is set")
                .key("discovery-config.client.secure.insecure-transport"),
            flag("discovery-insecure-skip-tls-verify", Bool(|c| &mut c.discovery.insecure_skip_tls_verify), "false",
                "do not verify the certificate of the discovery service; for tests only")
                .key("discovery-config.client.secure.insecure-skip-tls-verify"),
            flag("discovery-cert", Text(|c| &mut c.discovery.cert), "",
                "client certificate for the discovery service")
                .key("discovery-config.client.secure.cert"),
            flag("discovery-key", Text(|c| &mut c.discovery.key), "",
                "private key of --discovery-cert").key("discovery-config.client.secure.key"),
            flag("discovery-cacert", Text(|c| &mut c.discovery.cacert), "",
                "CA certificates that verify the discovery service")
                .key("discovery-config.client.secure.cacert"),
            flag("discovery-user", Text(|c| &mut c.discovery.user), "",
                "user name for the discovery service, or name:password")
                .key("discovery-config.client.auth.username"),
            flag("discovery-password", Text(|c| &mut c.discovery.password), "",
                "password for the discovery service; --discovery-user must then contain only the name")
                .key("discovery-config.client.auth.password"),
            flag("discovery-kubernetes", Bool(|c| &mut c.discovery_kubernetes), "false",
                "with --initial-cluster-state=auto: the initial members are the current pods of this pod's \
                 StatefulSet, and dead members beyond its size are removed; --name must be the name of the pod, and \
                 part of its peer URLs"),
            flag("discovery-srv", Text(|c| &mut c.discovery_srv), "",
                "domain whose DNS SRV records list the members of a new cluster"),
            flag("discovery-srv-name", Text(|c| &mut c.discovery_srv_name), "",
                "suffix of the service name in the DNS SRV records, appended with a hyphen"),
            flag("discovery-fallback", choice(&["exit", "proxy"], |c| &mut c.discovery_fallback), "exit",
                "what to do if discovery fails; only exit is supported").key(""),
            flag("initial-snapshot", Text(|c| &mut c.initial_snapshot), "",
                "file from `snapshot save` to seed a new cluster with, the same on all members; if this is a \
                 directory, a new cluster is created only if it is empty"),
            flag("pod-uid", Text(|c| &mut c.pod_uid), "",
                "with --initial-cluster-state=auto: a removed member joins again if this text has changed since it \
                 last served; for charts that remove each pod that stops"),
            flag("standby", Bool(|c| &mut c.standby), "false",
                "join the running cluster as a learner that takes the place of a lost voter; --initial-cluster must \
                 contain at least one of its members"),
            flag("replace-after", Duration(|c| &mut c.replace_after), "10m0s",
                "how long this member, as the leader, waits before it replaces an unresponsive or stalled voter with a \
                 standby, or removes a dead standby; 0 means never"),
            flag("strict-reconfig-check", Bool(|c| &mut c.strict_reconfig_check), "true",
                "reject membership changes that would leave the cluster without a quorum"),
            flag("pre-vote", Bool(|c| &mut c.pre_vote), "true",
                "check that an election can be won before starting it; a member that returns after a network partition \
                 then does not disrupt the leader"),
            flag("early-elections", Bool(|c| &mut c.early_elections), "true",
                "replace a leader that has crashed or gone silent, without waiting for the election timeout; set it on \
                 all members"),
            flag("auto-compaction-retention", Text(|c| &mut c.auto_compaction_retention), "0",
                "history to keep when compacting automatically: a duration like 10m, a number of hours, or with \
                 --auto-compaction-mode=revision a number of revisions; 0 disables automatic compaction"),
            flag("auto-compaction-mode", Text(|c| &mut c.auto_compaction_mode), "periodic",
                "unit of --auto-compaction-retention: periodic (time) or revision"),
            flag("v2-deprecation", V2_DEPRECATION, "write-only",
                "ignored; deprecated"),
        ],
    },
    Group {
        title: "Security",
        about: "TLS and mTLS for clients and peers, and access over plain HTTP.",
        flags: &[
            flag("cert-file", Text(|c| &mut c.client_tls.cert_file), "",
                "server certificate for clients").key("client-transport-security.cert-file"),
            flag("key-file", Text(|c| &mut c.client_tls.key_file), "",
                "private key of --cert-file").key("client-transport-security.key-file"),
            flag("client-cert-file", Text(|c| &mut c.client_tls.client_cert_file), "",
                "certificate for outgoing client connections of this server; default is --cert-file")
                .key("client-transport-security.client-cert-file"),
            flag("client-key-file", Text(|c| &mut c.client_tls.client_key_file), "",
                "private key of --client-cert-file").key("client-transport-security.client-key-file"),
            flag("client-cert-auth", Bool(|c| &mut c.client_tls.client_cert_auth), "false",
                "require client certificates (mTLS); if a client sends no token, the common name in its certificate is its user name")
                .key("client-transport-security.client-cert-auth"),
            flag("client-crl-file", Text(|c| &mut c.client_tls.crl_file), "",
                "certificate revocation list for client certificates, in DER format").key(""),
            flag("client-cert-allowed-hostname", YamlList(|c| &mut c.client_tls.allowed_hostname), "",
                "accept only client certificates that are valid for one of these host names")
                .key("client-transport-security.allowed-hostname"),
            flag("trusted-ca-file", Text(|c| &mut c.client_tls.trusted_ca_file), "",
                "CA certificates that verify clients; if set, client certificates are required")
                .key("client-transport-security.trusted-ca-file"),
            flag("auto-tls", Bool(|c| &mut c.client_tls.auto_tls), "false",
                "create a self-signed server certificate for clients if none is configured")
                .key("client-transport-security.auto-tls"),
            flag("peer-cert-file", Text(|c| &mut c.peer_tls.cert_file), "",
                "server certificate for other members").key("peer-transport-security.cert-file"),
            flag("peer-key-file", Text(|c| &mut c.peer_tls.key_file), "",
                "private key of --peer-cert-file").key("peer-transport-security.key-file"),
            flag("peer-client-cert-file", Text(|c| &mut c.peer_tls.client_cert_file), "",
                "certificate for connecting to other members; default is --peer-cert-file")
                .key("peer-transport-security.client-cert-file"),
            flag("peer-client-key-file", Text(|c| &mut c.peer_tls.client_key_file), "",
                "private key of --peer-client-cert-file").key("peer-transport-security.client-key-file"),
            flag("peer-client-cert-auth", Bool(|c| &mut c.peer_tls.client_cert_auth), "false",
                "require client certificates from peers (mTLS)")
                .key("peer-transport-security.client-cert-auth"),
            flag("peer-trusted-ca-file", Text(|c| &mut c.peer_tls.trusted_ca_file), "",
                "CA certificates that verify other members")
                .key("peer-transport-security.trusted-ca-file"),
            flag("peer-cert-allowed-cn", YamlList(|c| &mut c.peer_tls.allowed_cn), "",
                "accept only members with one of these common names; not together with --peer-cert-allowed-hostname")
                .key("peer-transport-security.allowed-cn"),
            flag("peer-cert-allowed-hostname", YamlList(|c| &mut c.peer_tls.allowed_hostname), "",
                "accept only members whose certificate is valid for one of these host names")
                .key("peer-transport-security.allowed-hostname"),
            flag("peer-auto-tls", Bool(|c| &mut c.peer_tls.auto_tls), "false",
                "create a self-signed certificate for other members if none is configured")
                .key("peer-transport-security.auto-tls"),
            flag("peer-crl-file", Text(|c| &mut c.peer_tls.crl_file), "",
                "certificate revocation list for other members, in DER format").key(""),
            flag("peer-skip-client-san-verification", Bool(|c| &mut c.peer_tls.skip_client_san_verification), "false",
                "do not check that a member's certificate is valid for the address it connects from")
                .key("peer-transport-security.skip-client-san-verification"),
            flag("self-signed-cert-validity", Uint(|c| &mut c.self_signed_cert_validity_years), "1",
                "validity of self-signed certificates in years"),
            flag("cipher-suites", YamlList(|c| &mut c.cipher_suites), "",
                "allowed TLS 1.2 cipher suites, by their IANA names"),
            flag("tls-min-version", Text(|c| &mut c.tls_min_version), "TLS1.2",
                "minimum TLS version: TLS1.2 or TLS1.3"),
            flag("tls-max-version", Text(|c| &mut c.tls_max_version), "",
                "maximum TLS version: TLS1.2 or TLS1.3; empty means the newest"),
            flag("trusted-proxies", Words(|c| &mut c.trusted_proxies), "",
                "IP addresses of proxies whose X-Forwarded-For header is trusted to identify clients"),
            flag("cors", Origins(|c| &mut c.cors), "*",
                "origins of other web pages that may use this server; * allows all; if the flag is not set, none are allowed"),
            flag("host-whitelist", Words(|c| &mut c.host_whitelist), "*",
                "accepted Host headers of HTTP requests without TLS; * allows all"),
        ],
    },
    Group {
        title: "Authentication",
        about: "Passwords and tokens for RBAC.",
        flags: &[
            flag("auth-token", Text(|c| &mut c.auth_token), "simple",
                "type of authentication tokens: simple, or jwt,pub-key=…,priv-key=…,sign-method=…,ttl=…; empty \
                 disables tokens"),
            flag("auth-root-password-file", Text(|c| &mut c.auth_root_password_file), "",
                "if authentication is disabled at startup, create the root user with the password in this file, and \
                 enable authentication before clients are served; without peer certificates, also join as root"),
            flag("bcrypt-cost", Uint(|c| &mut c.bcrypt_cost), "10",
                "cost of hashing a password with bcrypt, 4 to 31; each step doubles the time"),
            flag("auth-token-ttl", Uint(|c| &mut c.auth_token_ttl_secs), "300",
                "seconds of inactivity after which a simple token expires"),
        ],
    },
    Group {
        title: "Profiling and monitoring",
        about: "Metrics, profiles and warnings about slow requests.",
        flags: &[
            flag("enable-pprof", Bool(|c| &mut c.enable_pprof), "false",
                "serve a CPU profile for `go tool pprof` and the state of all threads and actors under /debug/pprof/; \
                 also enabled by --log-level=debug; Go runtime profiles, such as heap and trace, are not available"),
            flag("metrics", Text(|c| &mut c.metrics), "basic",
                "level of detail: basic, or extensive, which adds latency histograms for each gRPC method"),
            flag("warning-apply-duration", Duration(|c| &mut c.warning_apply_duration), "100ms",
                "log a warning if applying a request takes longer than this"),
            flag("warning-unary-request-duration", Duration(|c| &mut c.warning_unary_request_duration), "300ms",
                "log a warning if answering a unary request takes longer than this; 0 means 300ms"),
        ],
    },
    Group {
        title: "Logging",
        about: "The destination, level and format of the log.",
        flags: &[
            flag("logger", Text(|c| &mut c.logger), "zap",
                "only zap is supported, the structured log format of etcd"),
            flag("log-outputs", YamlList(|c| &mut c.log_outputs), "default",
                "where to write log lines: default (stderr), stderr, stdout, systemd/journal or file names"),
            flag("log-level", Text(|c| &mut c.log_level), "info",
                "minimum level: debug, info, warn, error, panic or fatal"),
            flag("log-format", Text(|c| &mut c.log_format), "json",
                "json, or console (tab-separated text); if the flag is not set and the program is not called etcd, a \
                 terminal gets readable text"),
            flag("enable-log-rotation", Bool(|c| &mut c.enable_log_rotation), "false",
                "rotate the log file; requires exactly one file in --log-outputs"),
            flag("audit-log", Text(|c| &mut c.audit_log), "",
                "audit log file, which records logins, denied requests, writes and administrative actions, but no \
                 values; rotated according to --log-rotation-config-json; empty disables the audit log"),
            flag("audit-log-users", Words(|c| &mut c.audit_log_users), "",
                "users whose requests are in the audit log; empty means all"),
            flag("audit-log-prefixes", Words(|c| &mut c.audit_log_prefixes), "",
                "prefixes of the keys whose changes are in the audit log; empty means all"),
            flag("audit-log-hash-keys", Bool(|c| &mut c.audit_log_hash_keys), "false",
                "write hashes of keys into the audit log instead of the keys"),
            flag("log-rotation-config-json", Text(|c| &mut c.log_rotation_config_json), DEFAULT_LOG_ROTATION,
                "how to rotate the log file; maxsize: its maximum size in MB; maxage, maxbackups: maximum age in days \
                 and maximum number of old files (0: no limit); localtime: use the local time in their names; \
                 compress: compress them"),
        ],
    },
    Group {
        title: "Continuous backup",
        about: "One member backs up every change within a second, for point-in-time restore with actdctl restore. Set \
                the same values on all members.",
        flags: &[
            flag("backup-url", Text(|c| &mut c.backup_url), "",
                "where to write the backup: file:///DIRECTORY, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH; \
                 credentials come from the environment; empty means no backup"),
            flag("backup-key-file", Text(|c| &mut c.backup_key_file), "",
                "file with a secret of at least 32 bytes that encrypts the backup; keep a copy, because a restore needs it"),
            flag("backup-keep", Text(|c| &mut c.backup_keep), actd_kit::backup_options::KeepRule::DEFAULT,
                "retention: which times can be restored; older parts of the backup are deleted"),
            flag("backup-abandoned", Text(|c| &mut c.backup_abandoned), "",
                "ID of the newest series in a backup that you do not want to restore; with \
                 --initial-cluster-state=auto, members without data then create a new cluster instead of waiting"),
        ],
    },
    Group {
        title: "Distributed tracing",
        about: "Traces of requests for an OpenTelemetry collector.",
        flags: &[
            flag("enable-distributed-tracing", Bool(|c| &mut c.tracing.enabled), "false",
                "send traces to the collector"),
            flag("distributed-tracing-address", Text(|c| &mut c.tracing.address), "localhost:4317",
                "address of the collector as host:port"),
            flag("distributed-tracing-service-name", Text(|c| &mut c.tracing.service_name), "etcd",
                "service name in traces; use the same on all members of a cluster"),
            flag("distributed-tracing-instance-id", Text(|c| &mut c.tracing.instance_id), "",
                "unique name of this member in traces"),
            flag("distributed-tracing-sampling-rate", Int(|c| &mut c.tracing.sampling_rate), "0",
                "number of traced requests per million, 0 to 1000000; with 0, only requests that the client traces"),
        ],
    },
    Group {
        title: "Features",
        about: "Data checks, compaction, watches and other features.",
        flags: &[
            flag("corrupt-check-time", Duration(|c| &mut c.corrupt_check_time), "0s",
                "time between checks that all members have the same data; 0 disables them"),
            flag("compact-hash-check-time", Duration(|c| &mut c.compact_hash_check_time), "1m0s",
                "time between comparisons of compaction hashes; needs the CompactHashCheck feature gate"),
            flag("compaction-batch-limit", Int(|c| &mut c.compaction_batch_limit), "0",
                "number of keys that a compaction processes before it yields to other requests; 0 means 200"),
            flag("compaction-sleep-interval", Duration(|c| &mut c.compaction_sleep_interval), "0s",
                "minimum pause between compaction batches; it is longer while there are writes"),
            flag("watch-progress-notify-interval", Duration(|c| &mut c.watch_progress_notify_interval), "0s",
                "time between progress notifications to idle watches that requested them; 0 means 10m"),
            flag("downgrade-check-time", Duration(|c| &mut c.downgrade_check_time), "5s",
                "interval at which the leader checks whether a downgrade is complete; 0 disables these checks"),
            flag("bootstrap-defrag-threshold-megabytes", Uint(|c| &mut c.bootstrap_defrag_threshold_megabytes), "0",
                "defragment at startup if that frees at least this many megabytes; 0 disables it"),
            flag("max-learners", Int(|c| &mut c.max_learners), "1",
                "maximum number of learners in the cluster, including standbys; use the same on all members"),
        ],
    },
    Group {
        title: "Unsafe",
        about: "These flags can lose data. Use them only for disaster recovery and tests.",
        flags: &[
            flag("force-new-cluster", Bool(|c| &mut c.force_new_cluster), "false",
                "start a new cluster that consists of this member and its data; all other members are removed"),
            flag("unsafe-no-fsync", Bool(|c| &mut c.unsafe_no_fsync), "false",
                "do not sync writes to disk; a power failure or a crash of the machine loses acknowledged writes"),
        ],
    },
    Group {
        title: "Other",
        about: "",
        flags: &[
            flag("config-file", Text(|c| &mut c.config_file), "",
                "read all settings from this YAML or JSON file; other flags and environment variables are ignored")
                .key(""),
            flag("version", Bool(|c| &mut c.print_version), "false",
                "print the version and exit").key(""),
            ignored("cluster-active-size"),
            ignored("cluster-remove-delay"),
            ignored("cluster-sync-interval"),
            ignored("config"),
            ignored("force"),
            ignored("max-result-buffer"),
            ignored("max-retry-attempts"),
            ignored("peer-heartbeat-interval"),
            ignored("peer-election-timeout"),
            ignored("retry-interval"),
            ignored("snapshot"),
            ignored("v"),
            ignored("vv"),
            ignored("test.coverprofile"),
            ignored("test.outputdir"),
        ],
    },
];
