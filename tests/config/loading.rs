//! Tests how the configuration is loaded and validated: precedence, Go's syntax, exit codes, order and texts of errors.

use std::io;

use actd_config::{Config, Exit, StartupAction, load};
use actd_kit::logs::{Level, Notice};

type Variables<'a> = &'a [(&'a str, &'a str)];

fn try_load(args: &[&str], env: Variables, file: Option<&str>) -> Result<StartupAction, Exit> {
    let env = env.iter().map(|(key, value)| (key.to_string(), value.to_string()));
    load(args.iter().map(|arg| arg.to_string()), env, |_| {
        file.map(str::to_owned).ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
    })
}

fn load_config(args: &[&str], env: Variables, file: Option<&str>) -> (Config, Vec<Notice>) {
    match try_load(args, env, file) {
        Ok(StartupAction::Run(config, notices)) => (*config, notices),
        other => panic!("{args:?} {env:?} {file:?}: {other:?}"),
    }
}

fn expect_exit(args: &[&str], env: Variables, file: Option<&str>) -> Exit {
    match try_load(args, env, file) {
        Err(exit) => exit,
        Ok(loaded) => panic!("{args:?} {env:?} {file:?} is accepted: {loaded:?}"),
    }
}

/// Checks that the start fails with exit code 1. Returns the error that was logged.
fn expect_refusal(args: &[&str], env: Variables, file: Option<&str>) -> String {
    let exit = expect_exit(args, env, file);
    assert_eq!((exit.code, exit.stderr.as_str()), (1, ""), "{args:?}");
    let last = exit.notices.last().expect("a log line contains the reason");
    assert_eq!((last.level, last.message.as_str()), (Level::Warn, "failed to verify flags"), "{args:?}");
    assert_eq!(last.fields[0].0, "error");
    last.fields[0].1.clone()
}

#[test]
fn empty_url_list_keeps_the_earlier_value() {
    let config_of = |args: &[&str]| load_config(args, &[], None).0;
    let [listen_url, advertised_url] = ["http://127.0.0.1:1", "http://127.0.0.1:2"];
    let to_strings = |urls: &[actd_kit::go::Url]| urls.iter().map(ToString::to_string).collect::<Vec<_>>();
    let listen = format!("--listen-client-urls={listen_url}");
    let config = config_of(&[
        &listen,
        "--listen-client-urls=",
        &format!("--advertise-client-urls={advertised_url}"),
        "--advertise-client-urls=",
    ]);
    assert_eq!(to_strings(&config.listen_client_urls), [listen_url]);
    assert_eq!(to_strings(&config.advertise_client_urls), [advertised_url]);
    // An empty value still counts as set, so the advertised URL is not taken from the listen URL.
    let config = config_of(&[&listen, "--advertise-client-urls="]);
    assert_eq!(to_strings(&config.advertise_client_urls), ["http://localhost:2379"]);
}

#[test]
fn default_memory_for_clients_has_room_for_the_largest_request() {
    let (config, _) = load_config(&["--max-request-bytes=1073741824"], &[], None);
    assert_eq!(config.client_memory_max(), 4097 << 20);
}

#[test]
fn empty_name_keeps_the_default_initial_cluster() {
    let (config, _) = load_config(&["--name="], &[], None);
    assert_eq!((config.name.as_str(), config.initial_cluster.as_str()), ("", "default=http://localhost:2380"));
}

fn load_file(text: &str) -> Result<StartupAction, Exit> {
    try_load(&["--config-file=x"], &[], Some(text))
}

#[test]
fn invalid_flags_print_usage_and_exit_with_2() {
    let cases = [
        ("--foo", "flag provided but not defined: -foo"),
        ("--discovery=x", "flag provided but not defined: -discovery"),
        ("--discovery-proxy=x", "flag provided but not defined: -discovery-proxy"),
        (
            "--experimental-compaction-batch-limit=1",
            "flag provided but not defined: -experimental-compaction-batch-limit",
        ),
        ("--name", "flag needs an argument: -name"),
        ("---name=x", "bad flag syntax: ---name=x"),
        ("--snapshot-count=abc", r#"invalid value "abc" for flag -snapshot-count: parse error"#),
        ("--snapshot-count=-1", r#"invalid value "-1" for flag -snapshot-count: parse error"#),
        ("--max-txn-ops=", r#"invalid value "" for flag -max-txn-ops: parse error"#),
        (
            "--snapshot-count=99999999999999999999999",
            r#"invalid value "99999999999999999999999" for flag -snapshot-count: value out of range"#,
        ),
        (
            "--max-concurrent-streams=4294967296",
            r#"invalid value "4294967296" for flag -max-concurrent-streams: strconv.ParseUint: parsing "4294967296": value out of range"#,
        ),
        ("--quota-backend-bytes=0x", r#"invalid value "0x" for flag -quota-backend-bytes: parse error"#),
        ("--grpc-keepalive-interval=5", r#"invalid value "5" for flag -grpc-keepalive-interval: parse error"#),
        ("--pre-vote=yes", r#"invalid boolean value "yes" for -pre-vote: parse error"#),
        ("--version=x", r#"invalid boolean value "x" for -version: parse error"#),
        (
            "--listen-client-urls=foo",
            r#"invalid value "foo" for flag -listen-client-urls: URL scheme must be http, https, unix, or unixs: foo"#,
        ),
        ("--cors=foo", r#"invalid value "foo" for flag -cors: URL scheme must be http, https, unix, or unixs: foo"#),
        ("--initial-cluster-state=foo", r#"invalid value "foo" for flag -initial-cluster-state: invalid value"#),
        ("--discovery-fallback=x", r#"invalid value "x" for flag -discovery-fallback: invalid value"#),
        ("--v2-deprecation=not-yet", r#"invalid value "not-yet" for flag -v2-deprecation: invalid value "not-yet""#),
        ("--feature-gates=A", r#"invalid value "A" for flag -feature-gates: missing bool value for A"#),
        ("--feature-gates=A=true", r#"invalid value "A=true" for flag -feature-gates: unrecognized feature gate: A"#),
    ];
    for (arg, message) in cases {
        let exit = expect_exit(&[arg], &[], None);
        assert_eq!(exit.code, 2, "{arg}");
        let (first, rest) = exit.stderr.split_once('\n').expect("two lines");
        assert_eq!(first, message);
        assert!(rest.starts_with("Usage:\n"), "{arg}");
    }
    // If several flags are invalid, only the first one is reported, even if there is a configuration file.
    assert!(
        expect_exit(&["--config-file=x", "--foo", "--bar"], &[], Some(""))
            .stderr
            .starts_with("flag provided but not defined: -foo\n")
    );
}

#[test]
fn arguments_that_are_not_flags_exit_with_1() {
    for args in [&["--pre-vote", "yes"][..], &["yes"], &["--", "yes", "--foo"], &["--v", "yes"], &["--version", "yes"]]
    {
        assert_eq!(expect_refusal(args, &[], None), r#""yes" is not a valid flag"#);
    }
    assert_eq!(expect_refusal(&["-"], &[], None), r#""-" is not a valid flag"#);
}

#[test]
fn version_and_help_are_printed() {
    let Ok(StartupAction::Print { stdout, stderr, code }) = try_load(&["--version"], &[("ETCD_NAME", "")], None) else {
        panic!("--version prints")
    };
    assert_eq!((code, stderr.as_str(), stdout.lines().count()), (0, "", 4));
    let starts: Vec<_> = stdout.lines().map(|line| line.split(':').next().unwrap_or_default()).collect();
    assert_eq!(starts, ["etcd Version", "Git SHA", "Go Version", "Go OS/Arch"]);
    assert!(stdout.starts_with("etcd Version: 3.7.5\n"));

    for arg in ["--help", "-help"] {
        let Ok(StartupAction::Print { stdout, stderr, code }) = try_load(&["--name=x", arg], &[], None) else {
            panic!("{arg} prints")
        };
        assert_eq!(code, 0);
        assert!(stderr.starts_with("Usage:\n"));
        for flag in actd_config::flags::all().filter(|flag| !flag.help.starts_with("no effect")) {
            assert!(stdout.contains(&format!("\n  --{}=", flag.name)), "{}", flag.name);
        }
        let prose = stdout.lines().filter(|line| !line.starts_with("  --"));
        assert_eq!(
            prose.filter(|line| line.chars().count() > 110).collect::<Vec<_>>(),
            [""; 0],
            "lines with more than 110 characters"
        );
    }
}

#[test]
fn short_help_fits_on_one_screen() {
    let Ok(StartupAction::Print { stdout, stderr, code }) = try_load(&["--name=x", "-h"], &[], None) else {
        panic!("-h prints")
    };
    assert_eq!((code, stderr.as_str()), (0, ""));
    let lines: Vec<&str> = stdout.lines().collect();
    assert!(lines.len() <= 24 && lines.iter().all(|line| line.chars().count() <= 100), "{stdout}");
    assert!(lines[0].starts_with("Usage: ") && lines[lines.len() - 1].contains("actd --help"), "{stdout}");
    for flag in lines.iter().filter_map(|line| line.strip_prefix("  --")) {
        let name = flag.split('=').next().unwrap_or_default();
        assert!(actd_config::flags::find(name).is_some(), "--{name} does not exist");
    }
    let examples: Vec<&str> = lines.iter().filter_map(|line| line.strip_prefix("  actd ")).collect();
    assert_eq!(examples.len(), 2, "{stdout}");
    for example in examples {
        let args: Vec<&str> = example.split(' ').collect();
        load_config(&args, &[], None);
    }
}

#[test]
fn flag_and_its_variable_cannot_both_be_set() {
    let (config, _) = load_config(&["--name=a", "--name=b", "-max-txn-ops", "0x10"], &[("ETCD_MAX_WALS", "7")], None);
    assert_eq!((config.name.as_str(), config.max_txn_ops, config.max_wals), ("b", 16, 7));
    for value in ["", "b"] {
        let exit =
            expect_exit(&["--name=b"], &[("ETCD_PRE_VOTE", "bad"), ("ETCD_FOO", "1"), ("ETCD_NAME", value)], None);
        assert_eq!(exit.code, 1);
        let last = exit.notices.last().expect("a log line");
        assert_eq!(last.level, Level::Fatal);
        assert_eq!(
            last.message,
            "conflicting environment variable is shadowed by corresponding command-line flag \
             (either unset environment variable or disable flag))"
        );
        assert_eq!(last.fields, [("environment-variable", "ETCD_NAME".to_owned())]);
    }
}

#[test]
fn unknown_variables_log_a_warning() {
    let env = [("ETCD_FOO", "1"), ("ETCD_NAME", ""), ("ETCD_VERSION", "1"), ("PATH", "x"), ("ETCD_VERIFY", "all")];
    let (config, notices) = load_config(&[], &env, None);
    assert_eq!(config.name, "default");
    let unknown: Vec<_> = notices
        .iter()
        .filter(|notice| notice.message == "unrecognized environment variable")
        .map(|notice| notice.fields[0].1.as_str())
        .collect();
    assert_eq!(unknown, ["ETCD_FOO", "ETCD_NAME", "ETCD_VERIFY"]);
    assert!(notices.iter().any(|notice| notice.message == "cannot set special environment variable"));
    assert!(notices.iter().all(|notice| notice.level <= Level::Warn));
}

#[test]
fn invalid_variables_exit_with_1() {
    let cases = [
        ("ETCD_SNAPSHOT_COUNT", "abc", r#"invalid value "abc" for ETCD_SNAPSHOT_COUNT: parse error"#),
        ("ETCD_PRE_VOTE", "maybe", r#"invalid value "maybe" for ETCD_PRE_VOTE: parse error"#),
        ("ETCD_INITIAL_CLUSTER_STATE", "foo", r#"invalid value "foo" for ETCD_INITIAL_CLUSTER_STATE: invalid value"#),
        ("ETCD_CORS", "y", r#"invalid value "y" for ETCD_CORS: URL scheme must be http, https, unix, or unixs: y"#),
        (
            "ETCD_FEATURE_GATES",
            "A=x",
            r#"invalid value "A=x" for ETCD_FEATURE_GATES: invalid value of A=x, err: strconv.ParseBool: parsing "x": invalid syntax"#,
        ),
    ];
    for (key, value, error) in cases {
        assert_eq!(expect_refusal(&[], &[(key, value)], None), error);
    }
}

#[test]
fn configuration_file_replaces_flags_and_variables() {
    let file = "NAME: from-file\nmax-wals: 1e1\nunknown: {a: 1}\npre-vote: no\n";
    let env = [("ETCD_MAX_TXN_OPS", "bad"), ("ETCD_NAME", "from-env")];
    let args = ["--config-file=x", "--name=from-flag", "--snapshot-count=1", "--raft-read-timeout=1s"];
    let (config, notices) = load_config(&args, &env, Some(file));
    assert_eq!((config.name.as_str(), config.max_wals, config.snapshot_count), ("from-file", 10, 10_000));
    assert!(!config.pre_vote);
    assert_eq!(config.initial_cluster, "from-file=http://localhost:2380");
    assert_eq!(config.raft_read_timeout.to_string(), "1s", "with a configuration file, less than 5 s is allowed");
    assert!(notices.iter().any(|notice| notice.level == Level::Info && notice.fields == [("path", "x".to_owned())]));

    let (config, _) = load_config(&[], &[("ETCD_CONFIG_FILE", "y")], Some(file));
    assert_eq!((config.name.as_str(), config.config_file.as_str()), ("from-file", "y"));
    assert_eq!(expect_refusal(&["--config-file=nowhere"], &[], None), "open nowhere: no such file or directory");

    // Without a configuration file, a `raft-read-timeout` of less than 5 s is raised to 5 s.
    assert_eq!(load_config(&["--raft-read-timeout=1s"], &[], None).0.raft_read_timeout.to_string(), "5s");
    assert_eq!(load_config(&["--raft-read-timeout=6s"], &[], None).0.raft_read_timeout.to_string(), "6s");
}

#[test]
fn one_warning_lists_the_unknown_settings_in_a_file() {
    let settings_in_warnings = |file: &str| {
        let (_, notices) = load_config(&["--config-file=x"], &[], Some(file));
        let warnings = notices.into_iter().filter(|notice| notice.message.contains("unknown settings"));
        warnings.map(|notice| notice.fields[0].1.clone()).collect::<Vec<_>>()
    };
    let file = "snapshot-cout: 5\npeer-transport-security: {cert_file: a, Auto-TLS: false}\nqwertyuiop: {a: 1}\ncert-file: a\n";
    assert_eq!(
        settings_in_warnings(file),
        ["cert-file (did you mean client-transport-security.cert-file?), \
          peer-transport-security.cert_file (did you mean peer-transport-security.cert-file?), qwertyuiop, \
          snapshot-cout (did you mean snapshot-count?)"]
    );
    let file = "NAME: a\nClient-Transport-Security: {cert-file: ''}\nactors: {raft: {capacity: 5}}\ngates:\n";
    assert_eq!(settings_in_warnings(file), [""; 0]);
}

#[test]
fn values_in_files_must_have_the_right_type() {
    let accepted = [
        ("snapshot-count: 0x10", "16"),
        ("snapshot-count: 1e3", "1000"),
        ("Snapshot-Count: 5", "5"),
        ("{\"snapshot-count\": 6}", "6"),
        ("snapshot-count: 7\nsnapshot-count: 8", "8"),
        ("snapshot-count: null", "10000"),
        ("", "10000"),
        ("# nothing\n", "10000"),
    ];
    for (text, count) in accepted {
        let (config, _) = load_config(&["--config-file=x"], &[], Some(text));
        assert_eq!(config.snapshot_count.to_string(), count, "{text}");
    }
    let refused = [
        "snapshot-count: abc",
        "snapshot-count: \"5\"",
        "snapshot-count: -1",
        "snapshot-count: 1.5",
        "max-concurrent-streams: 4294967296",
        "grpc-keepalive-interval: 10m",
        "pre-vote: 1",
        "name: 5",
        "name: true",
        "name: [1]",
        "log-outputs: stderr",
        "log-outputs: [1]",
        "auto-compaction-retention: 1",
        "client-transport-security: [1]",
        "client-transport-security: {cert-file: 5}",
        "feature-gates: A=true",
        "foo: [",
        "foo",
        "- a",
    ];
    for text in refused {
        assert!(!expect_refusal(&["--config-file=x"], &[], Some(text)).is_empty(), "{text}");
    }
    assert_eq!(
        expect_refusal(&["--config-file=x"], &[], Some("grpc-keepalive-interval: 10m")),
        r#"setting "grpc-keepalive-interval" in the configuration file must be a whole number of nanoseconds, not the string "10m""#
    );
}

#[test]
fn invalid_urls_in_files_are_printed_to_stderr() {
    for (key, reported_key) in [
        ("listen-peer-urls", "listen-peer-urls"),
        ("listen-client-urls", "listen-client-urls"),
        ("listen-client-http-urls", "listen-client-http-urls"),
        ("listen-metrics-urls", "listen-metrics-urls"),
        ("advertise-client-urls", "advertise-peer-urls"), // a mistake in etcd's message
    ] {
        let exit = load_file(&format!("{key}: foo")).expect_err("refused");
        let reason = "URL scheme must be http, https, unix, or unixs: foo";
        assert_eq!(exit.stderr, format!("unexpected error setting up {reported_key}: {reason}\n"));
        assert_eq!((exit.code, exit.notices.len()), (1, 0));
    }
}

#[test]
fn validation_errors_match_etcd() {
    let cases: &[(&[&str], &str)] = &[
        (&["--logger=x"], r#"unknown logger option "x""#),
        (&["--logger="], r#"unknown logger option """#),
        (&["--logger=capnslog"], "--logger=capnslog is removed in v3.5"),
        (&["--log-outputs="], r#"open sink "": open : no such file or directory"#),
        (&["--log-outputs=default,stdout"], r#"multi logoutput for "default" is not supported yet"#),
        (
            &["--enable-log-rotation"],
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        ),
        (
            &["--enable-log-rotation", "--log-outputs=a,b"],
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        ),
        (
            &["--enable-log-rotation", "--log-outputs=stderr,a", "--log-rotation-config-json={"],
            "improperly formatted log rotation config: unexpected end of JSON input",
        ),
        (&["--listen-peer-urls=http://a.b:1"], "expected IP in URL for binding (http://a.b:1)"),
        (&["--listen-metrics-urls=http://:1"], "expected IP in URL for binding (http://:1)"),
        (
            &["--initial-advertise-peer-urls=http://a:2,http://:1"],
            r#"--initial-advertise-peer-urls "http://:1,http://a:2" must be "host:port" (unexpected empty host (http://:1))"#,
        ),
        (
            &["--advertise-client-urls=http://:1"],
            r#"--advertise-client-urls "http://:1" must be in the format "host:port", "unix:/path/to/socket" or "unixs:/path/to/socket" (unexpected empty host (http://:1))"#,
        ),
        (&["--discovery-token=a"], "both --discovery-token and --discovery-endpoints must be set"),
        (&["--discovery-endpoints=a"], "both --discovery-token and --discovery-endpoints must be set"),
        (
            &["--discovery-endpoints=a, ", "--discovery-token=b"],
            "--discovery-endpoints must not contain empty endpoints",
        ),
        (&["--heartbeat-interval=0"], "--heartbeat-interval must be >0 (set to 0ms)"),
        (&["--election-timeout=0"], "--election-timeout must be >0 (set to 0ms)"),
        (
            &["--election-timeout=499"],
            "--election-timeout[499ms] should be at least as 5 times as --heartbeat-interval[100ms]",
        ),
        (
            &["--heartbeat-interval=18446744073709551615"],
            "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[18446744073709551615ms]",
        ),
        (&["--election-timeout=50001"], "--election-timeout[50001ms] is too long, and should be set less than 50000ms"),
        (
            &["--listen-client-urls=http://127.0.0.1:1"],
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            &["--max-client-memory-bytes=7340031"],
            "--max-client-memory-bytes is too small for requests of 1572864 bytes (--max-request-bytes); set it to at least 7340032",
        ),
        (&["--auto-compaction-mode="], "undefined auto-compaction-mode"),
        (&["--auto-compaction-mode=x"], r#"unknown auto-compaction-mode "x""#),
        (
            &["--feature-gates=LeaseCheckpointPersist=true"],
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
        ),
        (&["--compact-hash-check-time=0"], "--compact-hash-check-time must be >0 (set to 0s)"),
        (&["--compact-hash-check-time=-90s"], "--compact-hash-check-time must be >0 (set to -1m30s)"),
        (&["--tls-min-version=x"], r#"unexpected TLS version "x" (must be one of: TLS1.2, TLS1.3)"#),
        (&["--tls-max-version=TLS1.1"], r#"unexpected TLS version "TLS1.1" (must be one of: TLS1.2, TLS1.3)"#),
        (
            &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (
            &["--tls-min-version=TLS1.3", "--cipher-suites=a"],
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
    ];
    for (args, error) in cases {
        assert_eq!(expect_refusal(args, &[], None), *error);
    }
    for args in [
        &["--discovery-srv=a", "--initial-cluster=b=http://1.1.1.1:1"][..],
        &["--discovery-srv=a", "--discovery-endpoints=b", "--discovery-token=c"],
    ] {
        assert_eq!(
            expect_refusal(args, &[], None),
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \
             \"discovery-srv\"",
            "{args:?}"
        );
    }
    assert_eq!(
        expect_refusal(&["--discovery-fallback=proxy"], &[], None),
        r#"v2 proxy is deprecated, and --discovery-fallback can't be configured as "proxy""#
    );
    for args in [&["--log-level=x"][..], &["--log-format=x"], &["--log-outputs=a,"]] {
        assert!(!expect_refusal(args, &[], None).is_empty(), "{args:?}");
    }
    for (rate, bound) in [("-1", "positive"), ("1000001", "less than 1000000")] {
        let rate = format!("--distributed-tracing-sampling-rate={rate}");
        assert_eq!(
            expect_refusal(&["--enable-distributed-tracing", &rate], &[], None),
            format!("distributed tracing configurition is not valid: (tracing sampling rate must be {bound})")
        );
    }
    assert_eq!(
        expect_refusal(&["--config-file=x"], &[], Some("initial-cluster-state: foo")),
        r#"unexpected clusterState "foo""#
    );
}

/// Starts with many errors and fixes them one by one, in the order in which they must be reported.
#[test]
fn errors_are_reported_in_the_order_of_etcd() {
    // Each item consists of a flag, an invalid value, a valid value, and the beginning of the error.
    let errors = [
        ("discovery-fallback", "proxy", "exit", "v2 proxy is deprecated"),
        ("logger", "x", "zap", "unknown logger"),
        ("log-outputs", "default,a", "stderr", "multi logoutput"),
        ("listen-peer-urls", "http://a:1", "http://127.0.0.1:1", "expected IP"),
        ("initial-advertise-peer-urls", "http://:1", "http://a:1", "--initial-advertise-peer-urls"),
        ("initial-cluster", "a=http://a:1", "", "multiple discovery"),
        ("discovery-endpoints", "a", "", "both --discovery-token"),
        ("heartbeat-interval", "0", "100", "--heartbeat-interval"),
        ("election-timeout", "0", "1000", "--election-timeout must"),
        ("listen-client-urls", "http://127.0.0.1:2", "", "--advertise-client-urls is required"),
        ("auto-compaction-mode", "", "periodic", "undefined"),
        ("distributed-tracing-sampling-rate", "-1", "1", "distributed tracing configurition"),
        ("feature-gates", "LeaseCheckpointPersist=true", "", "enabling feature gate"),
        ("compact-hash-check-time", "0s", "1s", "--compact-hash-check-time"),
        ("tls-min-version", "x", "TLS1.3", "unexpected TLS version"),
        ("tls-max-version", "TLS1.2", "TLS1.3", "min version"),
        ("cipher-suites", "a", "", "cipher suites"),
    ];
    let base = ["--enable-distributed-tracing".to_owned()];
    for fixed_count in 0..errors.len() {
        let args = errors.iter().enumerate().filter_map(|(i, (flag, bad, good, _))| {
            if i < fixed_count && good.is_empty() {
                // If the valid value is empty, the flag is omitted.
                None
            } else if i < fixed_count {
                Some(format!("--{flag}={good}"))
            } else {
                Some(format!("--{flag}={bad}"))
            }
        });
        let args: Vec<String> = base.iter().cloned().chain(args).collect();
        let error = expect_refusal(&args.iter().map(String::as_str).collect::<Vec<_>>(), &[], None);
        assert!(error.starts_with(errors[fixed_count].3), "{args:?}: {error}");
    }
}

#[test]
fn listeners_with_tls_need_a_certificate() {
    for arg in [
        "--listen-peer-urls=https://127.0.0.1:1",
        "--listen-metrics-urls=https://127.0.0.1:1",
        "--listen-client-http-urls=unixs://a:1",
        "--listen-client-urls=http://127.0.0.1:2,https://127.0.0.1:1",
    ] {
        let exit = expect_exit(&[arg, "--advertise-client-urls=http://127.0.0.1:2"], &[], None);
        let last = exit.notices.last().expect("a log line");
        assert_eq!((exit.code, last.level), (1, Level::Fatal));
        assert!(last.fields[0].1.contains("must be provided for"), "{last:?}");
    }
}

#[test]
fn unusable_settings_prevent_the_start() {
    for (args, error) in [
        (&["--auto-compaction-retention=x"][..], r#"error parsing CompactionRetention: time: invalid duration "x""#),
        (
            &["--auto-compaction-retention=-1"],
            r#"error parsing CompactionRetention: time: missing unit in duration "-1""#,
        ),
        (&["--auth-token=x"], "unknown token provider"),
        (&["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"], "--peer-cert-allowed-cn and"),
        (&["--listen-client-http-urls=http://localhost:2379"], "http://localhost:2379 is in both"),
    ] {
        let exit = expect_exit(args, &[], None);
        let last = exit.notices.last().expect("a log line");
        assert_eq!((exit.code, last.level), (1, Level::Fatal), "{args:?}");
        assert!(last.fields[0].1.starts_with(error), "{last:?}");
    }
}

#[test]
fn defaults_depend_on_other_settings() {
    let (config, _) = load_config(&["--name=a", "--initial-advertise-peer-urls=http://h:2,http://h:1"], &[], None);
    assert_eq!(config.initial_cluster, "a=http://h:1,a=http://h:2");
    assert_eq!(config.data_dir, "a.etcd");
    assert_eq!(config.wal_path(), std::path::Path::new("a.etcd/member/wal"));

    for by_dns in ["--discovery-srv=x", "--discovery-srv-name=x"] {
        let (config, _) = load_config(&[by_dns], &[], None);
        assert_eq!(config.initial_cluster, "");
    }
    let (config, _) = load_config(&["--config-file=x"], &[], Some("discovery-srv-name: x\n"));
    assert_eq!(config.initial_cluster, "default=http://localhost:2380");

    // In a file, listen URLs do not change the default of the advertised URLs.
    let (config, _) = load_config(
        &["--config-file=x"],
        &[],
        Some("listen-client-urls: http://127.0.0.1:1\nself-signed-cert-validity: 0\n"),
    );
    assert_eq!(actd_kit::go::url::join_with_commas(&config.advertise_client_urls), "http://localhost:2379");
    assert_eq!(config.self_signed_cert_validity_years, 1);

    // A member that listens on all interfaces advertises the address of its machine instead of localhost.
    let listen = ["--listen-peer-urls=http://0.0.0.0:5", "--listen-client-urls=http://0.0.0.0:6"];
    let (mut config, _) =
        load_config(&[listen[0], listen[1], "--advertise-client-urls=http://localhost:2379"], &[], None);
    assert!(config.advertises_unreachable_host());
    config.replace_advertised_localhost("10.0.0.7");
    assert_eq!(config.initial_cluster, "default=http://10.0.0.7:5");
    assert_eq!(actd_kit::go::url::join_with_commas(&config.initial_advertise_peer_urls), "http://10.0.0.7:5");
    assert_eq!(actd_kit::go::url::join_with_commas(&config.advertise_client_urls), "http://10.0.0.7:6");
    assert!(!config.advertises_unreachable_host());
}

#[test]
fn the_local_address_is_the_first_reachable_advertised_address() {
    let local_address = |gate: &str, urls: &str| {
        let own_urls = format!("--initial-advertise-peer-urls={urls}");
        let members = format!("--initial-cluster=default={}", urls.replace(',', ",default="));
        load_config(&[gate, &own_urls, &members], &[], None).0.local_address().map(|address| address.to_string())
    };
    let gate = "--feature-gates=SetMemberLocalAddr=true";
    let urls = "http://127.0.0.1:1,http://localhost:2,http://10.1.2.3:3,http://10.1.2.4:4";
    assert_eq!(local_address(gate, urls).as_deref(), Some("10.1.2.3"));
    assert_eq!(local_address(gate, "http://[::1]:1,http://[fd00::1]:2").as_deref(), Some("fd00::1"));
    assert_eq!(local_address(gate, "http://[::1]:1"), None);
    assert_eq!(local_address("--feature-gates=SetMemberLocalAddr=false", urls), None);
}

#[test]
fn the_mode_determines_the_unit_of_auto_compaction_retention() {
    use actd_config::Retention;
    let cases = [
        ("periodic", "0", "Off"),
        ("periodic", "0s", "Off"),
        ("periodic", "1", "Period 1h0m0s"),
        ("periodic", "10m", "Period 10m0s"),
        ("revision", "1000", "Revisions 1000"),
        ("revision", "1us", "Revisions 1000"), // as in etcd, one revision for each nanosecond
        ("revision", "0", "Off"),
        ("revision", "-1ns", "Off"),
    ];
    for (mode, text, meaning) in cases {
        let args = [format!("--auto-compaction-mode={mode}"), format!("--auto-compaction-retention={text}")];
        let (config, _) = load_config(&[&args[0], &args[1]], &[], None);
        let found = match config.retention().expect("the configuration is valid") {
            Retention::Off => "Off".to_owned(),
            Retention::Period(period) => format!("Period {period}"),
            Retention::Revisions(count) => format!("Revisions {count}"),
        };
        assert_eq!(found, meaning, "{mode} {text}");
    }
}

#[test]
fn zero_means_the_default_for_some_settings() {
    let (config, _) = load_config(&["--warning-unary-request-duration=0"], &[], None);
    assert_eq!(config.quota(), Some(2 << 30));
    assert_eq!(config.compaction_batch(), 200);
    assert_eq!(config.compaction_pause().as_millis(), 0);
    assert_eq!(config.watch_progress_interval().as_secs(), 600);
    assert_eq!(config.slow_request_threshold().as_millis(), 300);
    assert_eq!(config.election_ticks(), 10);
    let (config, _) = load_config(
        &["--quota-backend-bytes=-1", "--watch-progress-notify-interval=1ms", "--bcrypt-cost=3"],
        &[],
        None,
    );
    assert_eq!((config.quota(), config.watch_progress_interval().as_millis(), config.bcrypt_cost()), (None, 100, 10));
    assert_eq!(load_config(&["--grpc-keepalive-timeout=0"], &[], None).0.server_pings(), None);
    assert_eq!(load_config(&["--grpc-keepalive-min-time=0s"], &[], None).0.min_ping_interval().as_secs(), 300);
}

#[test]
fn warnings_do_not_prevent_the_start() {
    let cases = [
        ("--max-snapshots=1", "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8"),
        (
            "--v2-deprecation=gone",
            "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, \
             ignoring user input",
        ),
        (
            "--max-request-bytes=10485761",
            "--max-request-bytes is above the recommended 10 MiB; requests of that size delay all others",
        ),
        (
            "--quota-backend-bytes=8589934593",
            "--quota-backend-bytes is above 8 GiB, the maximum that etcd recommends; this matters if etcd members or etcd's tools use the data",
        ),
    ];
    for (arg, message) in cases {
        let (config, notices) = load_config(&[arg], &[], None);
        assert_eq!(notices.iter().filter(|notice| notice.message == message).count(), 1, "{arg}");
        assert_eq!(config.v2_deprecation, "write-only");
    }
    // The default settings cause no warning. The default member name causes a warning if the cluster has other members.
    let has_warning = |args: &[&str]| load_config(args, &[], None).1.iter().any(|notice| notice.level > Level::Info);
    assert!(!has_warning(&[]));
    assert!(has_warning(&["--initial-cluster=default=http://localhost:2380,b=http://b:2380"]));
    let (_, notices) = load_config(&["--v=3"], &[], None);
    assert!(notices.iter().any(|notice| notice.fields == [("flag", "v".to_owned())]));
}
