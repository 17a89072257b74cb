//! The output of `-h`, `--help` and `--version`.

use actd_kit::version::{ACTD_VERSION, ETCD_VERSION};

use super::{
    ACTD_BUILD, ACTD_COMMIT,
    flags::{self, Effect, Flag, Kind},
    gates,
};

const LINE_WIDTH: usize = 100;

/// The flags that `-h` shows. Their descriptions in the table of all flags are too long for one line.
const COMMON_FLAGS: [(&str, &str); 9] = [
    ("--name=NAME", "name of this member, unique in its cluster"),
    ("--data-dir=DIR", "data directory (default: NAME.etcd)"),
    ("--listen-client-urls=URLS", "URLs to listen on for clients"),
    ("--advertise-client-urls=URLS", "URLs at which clients reach this member"),
    ("--listen-peer-urls=URLS", "URLs to listen on for other members"),
    ("--initial-advertise-peer-urls=URLS", "URLs at which other members reach this one"),
    ("--initial-cluster=NAME=URL,...", "all members of a new cluster, with their peer URLs"),
    ("--initial-cluster-state=STATE", "new, existing, or auto to create or join as needed"),
    ("--config-file=FILE", "read all settings from a YAML or JSON file instead"),
];

/// Returns the output of `-h`, which fits on one screen.
pub(crate) fn summary() -> String {
    let mut text = String::from("Usage: actd [flags]\n\n");
    text += "Starts a member of an etcd-compatible cluster. To try a local cluster, run `actd demo`.\n";
    text += "\nCommon flags:\n";
    for (flag, meaning) in COMMON_FLAGS {
        text += &format!("  {flag:<36}{meaning}\n");
    }
    text += "\nExamples:\n";
    text += "  # A single member for clients on this machine, at localhost:2379\n";
    text += "  actd --name=dev --data-dir=dev.etcd\n";
    text += "  # A single member for clients on other machines, without TLS\n";
    text += "  actd --listen-client-urls=http://0.0.0.0:2379 --advertise-client-urls=http://10.0.0.1:2379\n";
    text += "\nRun `actd --help` to see all flags.\n";
    text
}

pub(crate) fn usage() -> String {
    let lines = [
        ("actd [flags]", "Start a member."),
        ("actd demo [--noisy]", "Start a three-member demo cluster on this machine. Its data is deleted on exit."),
        ("actd --version", "Print the version."),
        ("actd -h", "Print the common flags and two examples."),
        ("actd --help", "Print all flags with their descriptions."),
        (
            "actd --config-file=path",
            "Start a member with the settings in a file. All other flags and environment variables are ignored.",
        ),
    ];
    let mut text = String::from("Usage:\n\n");
    for (command, meaning) in lines {
        text += &format!("  {command}\n    {meaning}\n\n");
    }
    text
}

/// All flags with default and meaning, by group.
pub(crate) fn all_flags() -> String {
    let mut text = String::from(
        "Each flag has an environment variable: --data-dir can be set as ETCD_DATA_DIR. Set only one of the two.\n\
         Durations are written as 300ms or 1h30m, lists with commas, URLs as http://127.0.0.1:2379.\n",
    );
    for group in flags::TABLE {
        text += &format!("\n{}:\n", group.title);
        text += &wrap(group.about, 2);
        for flag in group.flags.iter().filter(|flag| !matches!(flag.kind, Kind::Ignored)) {
            text += &describe(flag);
        }
    }
    text += "\nFeature gates, for --feature-gates:\n";
    for gate in gates::FEATURE_GATES {
        text += &format!("\n  {}={} ({})\n", gate.name, gate.default, gate.stage.name());
        text += &wrap(gate.help, 4);
        if let Some(reason) = gate.no_effect_reason {
            text += &no_effect(reason);
        }
    }
    let ignored: Vec<_> = flags::all().filter(|flag| matches!(flag.kind, Kind::Ignored)).map(|f| f.name).collect();
    text += "\nRemoved flags, accepted without effect so that old start scripts still work:\n";
    text += &wrap(&ignored.join(", "), 2);
    text
}

fn describe(flag: &Flag) -> String {
    let default = match flag.kind {
        Kind::Bool(_) | Kind::Uint(_) | Kind::Uint32(_) | Kind::Int(_) | Kind::Duration(_) => flag.default.to_owned(),
        _ => format!("'{}'", flag.default),
    };
    let mut text = format!("\n  --{}={default}\n{}", flag.name, wrap(flag.help, 4));
    if let Effect::None { reason } = flag.effect {
        text += &no_effect(reason);
    }
    text
}

fn no_effect(reason: &str) -> String {
    wrap(&format!("(no effect: {reason})"), 4)
}

/// Breaks the text into indented lines of at most `LINE_WIDTH` columns.
fn wrap(text: &str, indent: usize) -> String {
    let mut lines = String::new();
    let mut line = String::new();
    for word in text.split_whitespace() {
        if !line.is_empty() && indent + line.chars().count() + 1 + word.chars().count() > LINE_WIDTH {
            lines += &format!("{:indent$}{line}\n", "");
            line.clear();
        }
        if !line.is_empty() {
            line.push(' ');
        }
        line += word;
    }
    if !line.is_empty() {
        lines += &format!("{:indent$}{line}\n", "");
    }
    lines
}

/// Returns the output of `--version`: four lines with the labels that tools parse. "Go Version" holds the version of
/// this server, because it is not compiled with Go.
pub(crate) fn version() -> String {
    let (own, os, arch) = (ACTD_VERSION, std::env::consts::OS, go_arch());
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: {ACTD_COMMIT}\nGo Version: none (actd {own}, Rust, build {ACTD_BUILD})\nGo OS/Arch: {os}/{arch}\n"
    )
}

fn go_arch() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" if cfg!(target_endian = "little") => "ppc64le",
        "powerpc64" => "ppc64",
        other => other,
    }
}
