//! Compares the flags of actd with etcd's flags in `data/flags.tsv`. Sets every flag on the command line, in the
//! environment and in a file.

use std::collections::{BTreeMap, BTreeSet};

use actd_config::{
    Config, Exit, StartupAction, flags,
    flags::{Flag, Kind},
    load,
};
use actd_kit::logs::Notice;

/// A row of `data/flags.tsv`. It describes a flag, or a feature gate with the name `feature-gates=GATE`.
struct FlagRow {
    name: String,
    env: String,
    /// The flag's key in the configuration file.
    key: String,
    kind: String,
    default: String,
    status: String,
}

fn rows() -> Vec<FlagRow> {
    let table = include_str!("../data/flags.tsv");
    let rows = table.lines().skip(1).map(|line| {
        let columns: Vec<&str> = line.split('\t').collect();
        let [flag, env, key, kind, default, _, _, _, status] = columns[..] else { panic!("columns of {line}") };
        let empty_if_none = |text: &str| if text == "(none)" { String::new() } else { text.to_owned() };
        FlagRow {
            name: flag.trim_start_matches("--").to_owned(),
            env: env.to_owned(),
            key: empty_if_none(key),
            kind: kind.to_owned(),
            default: plain_default(&empty_if_none(default)),
            status: status.to_owned(),
        }
    });
    rows.collect()
}

/// Returns the default value of a flag without the notes in parentheses that follow it in the table.
fn plain_default(text: &str) -> String {
    text.split('(').next().unwrap_or_default().trim().to_owned()
}

/// Returns the rows that describe flags, not feature gates.
fn flag_rows() -> impl Iterator<Item = FlagRow> {
    rows().into_iter().filter(|row| !row.name.contains('='))
}

#[test]
fn actd_has_the_flags_of_etcd() {
    // `data/flags.tsv` does not contain `enable-v2`, because etcd removed this flag after 3.5, and no flags that etcd
    // never had.
    let own = [
        "audit-log",
        "audit-log-hash-keys",
        "audit-log-prefixes",
        "audit-log-users",
        "auth-root-password-file",
        "backup-abandoned",
        "backup-keep",
        "backup-key-file",
        "backup-url",
        "discovery-kubernetes",
        "disk-reserve-bytes",
        "early-elections",
        "enable-v2",
        "initial-snapshot",
        "pod-uid",
        "ignore-stored-limits",
        "limits-file",
        "max-client-memory-bytes",
        "client-threads",
        "max-txn-keys",
        "replace-after",
        "standby",
        "trusted-proxies",
    ]
    .map(str::to_owned);
    let expected: BTreeSet<String> = flag_rows().map(|row| row.name).chain(own).collect();
    let found: BTreeSet<String> = flags::all().map(|flag| flag.name.to_owned()).collect();
    assert_eq!(found, expected);
    assert_eq!(flags::all().count(), found.len(), "a flag is listed twice");
}

#[test]
fn names_and_defaults_of_flags_match_etcd() {
    for row in flag_rows() {
        let flag = flags::find(&row.name).expect("the flag exists");
        assert_eq!(flag.env(), row.env);
        assert_eq!(flag.key, row.key, "{}", row.name);
        assert_eq!(flag.default, row.default, "{}", row.name);
        assert!(!flag.help.is_empty(), "{}", row.name);
    }
}

#[test]
fn types_of_flags_match_etcd() {
    for row in flag_rows() {
        let flag = flags::find(&row.name).expect("the flag exists");
        let matches = match row.kind.as_str() {
            "string" => matches!(flag.kind, Kind::Text(_) | Kind::Choice { .. }),
            "bool" => matches!(flag.kind, Kind::Bool(_)),
            "uint" | "uint64" => matches!(flag.kind, Kind::Uint(_)),
            "uint32" => matches!(flag.kind, Kind::Uint32(_)),
            "int" | "int64" => matches!(flag.kind, Kind::Int(_)),
            "duration" => matches!(flag.kind, Kind::Duration(_)),
            "URL list" => matches!(flag.kind, Kind::Urls(_) | Kind::Origins(_)),
            "string list" => matches!(flag.kind, Kind::YamlList(_) | Kind::Words(_)),
            "k=v list" => matches!(flag.kind, Kind::FeatureGates),
            "any" => matches!(flag.kind, Kind::Ignored),
            other => panic!("unknown kind {other}"),
        };
        assert!(matches, "{} is not a {}", row.name, row.kind);
    }
}

#[test]
fn feature_gates_match_etcd() {
    let listed: BTreeMap<String, (String, String)> = rows()
        .into_iter()
        .filter_map(|row| {
            let gate = row.name.strip_prefix("feature-gates=")?;
            Some((gate.to_owned(), (row.default, row.status)))
        })
        .collect();
    let found: BTreeMap<String, (String, String)> = actd_config::gates::FEATURE_GATES
        .iter()
        .map(|gate| {
            let status = format!("feature-gate ({})", gate.stage.name().to_lowercase());
            (gate.name.to_owned(), (gate.default.to_string(), status))
        })
        .collect();
    assert_eq!(found, listed);
}

#[test]
fn documented_defaults_are_correct() {
    for flag in flags::all().filter(|flag| !matches!(flag.kind, Kind::Ignored)) {
        let mut config = Config::default();
        flag.kind.set(&mut config, flag.default).unwrap_or_else(|e| panic!("{}: {e}", flag.name));
        assert_eq!(config, Config::default(), "{}", flag.name);
    }
}

/// Returns a valid value of `flag`: as text for the command line, and as text for a file. The value differs from the
/// default, except for `logger` and `discovery-fallback`, which accept only their default.
fn non_default_value(flag: &Flag) -> (String, String) {
    let same = |text: &str| (text.to_owned(), text.to_owned());
    let value_by_name = match flag.name {
        "initial-cluster-state" => Some(same("existing")),
        "v2-deprecation" => Some(same("gone")),
        "auto-compaction-mode" => Some(same("revision")),
        "auto-compaction-retention" => Some(("5h".into(), "\"5h\"".into())),
        "log-level" => Some(same("debug")),
        "log-format" => Some(same("console")),
        "tls-min-version" | "tls-max-version" => Some(same("TLS1.3")),
        "election-timeout" => Some(same("2000")),
        "heartbeat-interval" => Some(same("50")),
        "max-client-memory-bytes" => Some(same("77000000")),
        "auth-token" => Some(same("jwt")),
        "listen-peer-urls" | "listen-client-urls" | "listen-client-http-urls" | "listen-metrics-urls" => {
            Some(same("http://127.0.0.1:12345,http://[::1]:12345"))
        }
        "discovery-srv" => Some(same("example.org")),
        "backup-url" => Some(same("s3://bucket/path")),
        "backup-keep" => Some(same("every 1h for 2d")),
        "logger" | "discovery-fallback" => Some(same(flag.default)),
        _ => None,
    };
    value_by_name.unwrap_or_else(|| match flag.kind {
        Kind::Text(_) | Kind::Choice { .. } => same("other"),
        Kind::Bool(_) => same(if flag.default == "true" { "false" } else { "true" }),
        Kind::Uint(_) | Kind::Uint32(_) | Kind::Int(_) => same("77"),
        Kind::Duration(_) => ("11m".into(), "660000000000".into()),
        Kind::Urls(_) | Kind::Origins(_) => same("http://example.org:1"),
        Kind::Words(_) => same("a,b"),
        Kind::YamlList(_) => ("a,b".into(), "[a, b]".into()),
        Kind::FeatureGates => same("LeaseCheckpoint=true"),
        Kind::Ignored => same("x"),
    })
}

fn load_config(args: &[String], env: &[(String, String)], file: &str) -> Result<(Config, Vec<Notice>), Exit> {
    match load(args.to_vec(), env.to_vec(), |_| Ok(file.to_owned()))? {
        StartupAction::Run(config, notices) => Ok((*config, notices)),
        StartupAction::Print { .. } => panic!("{args:?} prints"),
    }
}

/// Returns the flags that must be set together with the flag `name`.
fn required_flags(name: &str) -> &'static [&'static str] {
    match name {
        "listen-client-urls" => &["advertise-client-urls"],
        "discovery-endpoints" => &["discovery-token"],
        "discovery-token" => &["discovery-endpoints"],
        "discovery-kubernetes" => &["initial-cluster-state"],
        "enable-log-rotation" => &["log-outputs"],
        _ => &[],
    }
}

fn file_content(flag: &Flag, value: &str) -> String {
    let mut text = String::new();
    let keys: Vec<&str> = flag.key.split('.').collect();
    for (depth, key) in keys.iter().enumerate() {
        text += &format!("{:width$}{key}:", "", width = depth * 2);
        text += if depth + 1 == keys.len() { " " } else { "\n" };
    }
    text + value + "\n"
}

#[test]
fn every_flag_is_read_from_each_source() {
    for flag in flags::all().filter(|flag| !["config-file", "version"].contains(&flag.name)) {
        let (text, in_file) = non_default_value(flag);
        let mut settings: Vec<(&Flag, String, String)> = vec![(flag, text.clone(), in_file)];
        for name in required_flags(flag.name) {
            let flag = flags::find(name).expect("the flag exists");
            let (text, in_file) = match *name {
                "initial-cluster-state" => ("auto".to_owned(), "auto".to_owned()),
                "log-outputs" => ("file.log".to_owned(), "[file.log]".to_owned()),
                _ => non_default_value(flag),
            };
            settings.push((flag, text, in_file));
        }

        let args: Vec<String> = settings.iter().map(|(flag, text, _)| format!("--{}={text}", flag.name)).collect();
        let (by_flag, _) = load_config(&args, &[], "").unwrap_or_else(|e| panic!("--{}: {e:?}", flag.name));
        let differs_from_default =
            |config: &Config| *config != load_config(&[], &[], "").expect("the default configuration is valid").0;
        let has_no_effect = matches!(flag.name, "logger" | "discovery-fallback" | "v2-deprecation")
            || matches!(flag.kind, Kind::Ignored);
        assert_eq!(differs_from_default(&by_flag), !has_no_effect, "does --{} change the configuration?", flag.name);

        let env: Vec<(String, String)> = settings.iter().map(|(flag, text, _)| (flag.env(), text.clone())).collect();
        let (by_variable, notices) = load_config(&[], &env, "").unwrap_or_else(|e| panic!("{}: {e:?}", flag.env()));
        assert_eq!(by_variable, by_flag, "{}", flag.env());
        let shown_text = if flag.name == "discovery-password" { "xxxxx".to_owned() } else { text };
        let used = |notice: &Notice| {
            notice.message == "recognized and used environment variable"
                && notice.fields == [("variable-name", flag.env()), ("variable-value", shown_text.clone())]
        };
        assert_eq!(notices.iter().filter(|notice| used(notice)).count(), 1, "{}", flag.env());

        if flag.key.is_empty() {
            continue;
        }
        // The two discovery flags are in the same section of the file, so they are written together.
        let file = match flag.name {
            "discovery-endpoints" | "discovery-token" => {
                "discovery-config:\n  token: other\n  client:\n    endpoints: [a, b]\n".to_owned()
            }
            _ => settings.iter().map(|(flag, _, in_file)| file_content(flag, in_file)).collect(),
        };
        let (mut by_file, _) =
            load_config(&["--config-file=x".into()], &[], &file).unwrap_or_else(|e| panic!("{file}{e:?}"));
        by_file.config_file = String::new();
        if flag.name == "discovery-srv-name" {
            // On the command line, this flag clears the default of `initial-cluster`. In a file it does not.
            by_file.initial_cluster = String::new();
        }
        assert_eq!(by_file, by_flag, "{file}");
    }
}

#[test]
fn flags_without_effect_are_logged_in_one_line() {
    let args = ["--pre-vote", "--max-snapshots=1", "--memory-mlock", "--name=x"].map(String::from);
    let (_, notices) = load_config(&args, &[], "").expect("the configuration is valid");
    let lines: Vec<_> = notices.iter().filter(|notice| notice.message == "some flags have no effect").collect();
    assert_eq!(lines.len(), 1);
    assert_eq!(
        lines[0].fields,
        [(
            "flags",
            "--max-snapshots (this server keeps no snapshot files), --memory-mlock (this server uses a different \
             storage engine than etcd)"
                .to_owned()
        )]
    );
    let gates = ["--feature-gates=AllAlpha=true".to_owned()];
    let (_, notices) = load_config(&gates, &[], "").expect("the configuration is valid");
    let line = notices.iter().find(|notice| notice.message == "some flags have no effect").expect("a log line");
    let expected = "--feature-gates=StopGRPCServiceOnDefrag (requests are served during a defragmentation)";
    assert_eq!(line.fields, [("flags", expected.to_owned())]);
    let (_, notices) = load_config(&args[3..], &[], "").expect("the configuration is valid");
    assert!(notices.iter().all(|notice| notice.message != "some flags have no effect"));
}

/// Returns the section and the name of the only field in `config` that differs from the default. Reads both from the
/// `Debug` output.
fn changed_field(config: &Config) -> (String, String) {
    let (old, new) = (format!("{:#?}", Config::default()), format!("{config:#?}"));
    let lines: Vec<&str> = new.lines().collect();
    let changed_line = old.lines().zip(&lines).position(|(old, new)| old != *new).expect("a line differs");
    let indent = |line: &str| line.len() - line.trim_start().len();
    let name = |line: &str| line.trim_start().split(':').next().unwrap_or_default().to_owned();
    let section = lines[..=changed_line].iter().rfind(|line| indent(line) == 4).expect("a field");
    // If the changed line is in a list or a wrapper type, the name of the field is in a line above.
    let is_field = |line: &&&str| line.contains(": ") && line.trim_start().starts_with(|c: char| c.is_lowercase());
    let field = lines[..=changed_line].iter().filter(|line| indent(line) <= 8).rfind(is_field).expect("a field");
    (name(section), name(field))
}

#[test]
fn every_flag_sets_the_field_with_its_name() {
    let mut seen: BTreeMap<String, &str> = BTreeMap::new();
    for flag in flags::all() {
        let mut config = Config::default();
        // `set` does not validate, so `logger` and `discovery-fallback` can get values other than their default here.
        let value =
            if matches!(flag.name, "logger" | "version") { "true".to_owned() } else { non_default_value(flag).0 };
        let value = if flag.name == "discovery-fallback" { "proxy".to_owned() } else { value };
        flag.kind.set(&mut config, &value).unwrap_or_else(|e| panic!("{}: {e}", flag.name));
        if matches!(flag.kind, Kind::Ignored | Kind::FeatureGates) {
            continue;
        }
        let (section, field) = changed_field(&config);
        if let Some(other) = seen.insert(format!("{section}.{field}"), flag.name) {
            panic!("{} and {other} set the same field", flag.name);
        }
        let name = flag.name.replace('-', "_");
        let without_unit =
            ["_ms", "_secs", "_years"].iter().fold(field.as_str(), |field, unit| field.trim_end_matches(unit));
        let exception = flag.name == "enable-distributed-tracing" && field == "enabled";
        assert!(
            exception || name.ends_with(without_unit) || without_unit.ends_with(&name),
            "{} sets {section}.{field}",
            flag.name
        );
        assert_eq!(flag.name.starts_with("peer-"), section == "peer_tls", "{} sets {section}.{field}", flag.name);
    }
}
