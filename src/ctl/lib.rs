//! The command line tool `actdctl`. If it is started through a link named `etcdctl` or `etcdutl`, it has the commands,
//! flags, output and exit codes of that tool.
//!
//! [`actd_cli`] parses command lines, [`connect`] creates a client from the global flags, and [`output`] prints
//! responses in etcdctl's formats. The commands are in [`keys`], [`cluster`], [`inspect`], [`backup`], [`files`] and
//! [`mod@bench`]. Begin with `keys/kv.rs`. [`admin`] calls the admin API, and `ACTDCTL` below lists the commands. This
//! crate knows the files of a member, but not the server.

#![allow(clippy::disallowed_methods, reason = "a command line tool runs no actors, so it may use clocks and block")]

mod admin;
mod backup;
mod bench;
mod cluster;
mod completion;
mod connect;
mod files;
mod inspect;
mod keys;
mod output;
mod table;
mod terminal;
#[cfg(test)]
mod tests;

use std::{ffi::OsString, io::Write, path::Path, process::ExitCode};

use actd_cli::{Command, Exit, ParsedCommandLine, exit::write, parse};

use crate::{
    backup::past,
    bench::check,
    cluster::{alarms, endpoints, members, migrate, recover, users},
    files::{export, save},
    inspect::{actors, blame, bundle, doctor, du, limit_command, slow_log, top},
    keys::{concurrency, kv, leases, migrate_v2, mirror, txn, watch},
};

/// Returns the commands of the tool with this name.
fn tool_named(name: &str) -> Option<&'static Command> {
    [&ACTDCTL, &ETCDCTL, &ETCDUTL].into_iter().find(|tool| tool.name() == name)
}

static ACTDCTL: Command = Command::new(
    "actdctl",
    "Client for actd and etcd clusters, and tools for their files.\n\n\
     Examples:\n  actdctl put greeting hello\n  actdctl get --prefix /registry/\n  \
     actdctl endpoint status --cluster -w table\n  actdctl snapshot save backup.db",
)
.shared_flags::<connect::GlobalFlags>()
.sections(&[
    (
        "Find and fix problems",
        &[
            &doctor::DOCTOR,
            &top::TOP,
            &slow_log::SLOWLOG,
            &du::DU,
            &blame::BLAME,
            &limit_command::LIMIT,
            &actors::ACTORS,
            &bundle::BUNDLE,
        ],
    ),
    ("Keys", &[&kv::PUT, &kv::ACTDCTL_GET, &kv::DEL, &txn::TXN, &watch::WATCH, &leases::LEASE, &kv::COMPACTION]),
    (
        "Cluster",
        &[
            &endpoints::ENDPOINT,
            &members::ACTDCTL_MEMBER,
            &alarms::ALARM,
            &save::ACTDCTL_SNAPSHOT,
            &endpoints::DEFRAG,
            &members::MOVE_LEADER,
            &migrate::CLUSTER,
            &members::DOWNGRADE,
            &mirror::MAKE_MIRROR,
            &migrate_v2::MIGRATE_V2,
            &check::CHECK,
            &bench::BENCH,
            &recover::RECOVER,
        ],
    ),
    ("Backups and history", &[&backup::BACKUP, &backup::restore::RESTORE, &past::DIFF, &past::UNDO]),
    ("Concurrency", &[&concurrency::LOCK, &concurrency::ELECT]),
    ("Authentication", &[&users::AUTH, &users::USER, &users::ROLE]),
    (
        "Other commands",
        &[&files::HASHKV, &export::EXPORT, &completion::COMPLETION, &completion::OPTIONS, &completion::VERSION],
    ),
]);

static ETCDCTL: Command = Command::new("etcdctl", "A command line client for etcd and actd.")
    .shared_flags::<connect::GlobalFlags>()
    .sections(&[
        (
            "Key-value commands",
            &[&kv::COMPACTION, &kv::DEL, &kv::GET, &leases::LEASE, &kv::PUT, &txn::TXN, &watch::WATCH],
        ),
        (
            "Cluster maintenance commands",
            &[
                &alarms::ALARM,
                &endpoints::DEFRAG,
                &members::DOWNGRADE,
                &endpoints::ENDPOINT,
                &members::MEMBER,
                &members::MOVE_LEADER,
                &save::ETCDCTL_SNAPSHOT,
            ],
        ),
        ("Concurrency commands", &[&concurrency::ELECT, &concurrency::LOCK]),
        ("Authentication commands", &[&users::AUTH, &users::ROLE, &users::USER]),
        (
            "Utility commands",
            &[&check::CHECK, &completion::COMPLETION, &mirror::MAKE_MIRROR, &completion::OPTIONS, &completion::VERSION],
        ),
    ]);

static ETCDUTL: Command = Command::new("etcdutl", "Tools for the files of stopped etcd members.")
    .shared_flags::<files::EtcdutlFlags>()
    .group(&[
        &completion::COMPLETION,
        &files::DEFRAG,
        &files::HASHKV,
        &files::MIGRATE,
        &files::ETCDUTL_SNAPSHOT,
        &completion::VERSION,
    ]);

/// Runs the command line `args`, which begins with the name of the program.
pub fn run(args: &[OsString]) -> ExitCode {
    run_if_named(args).unwrap_or_else(|| run_as(&ACTDCTL, args))
}

/// Runs the command line `args` if the program has the name of a command line tool.
pub fn run_if_named(args: &[OsString]) -> Option<ExitCode> {
    tool_named(Path::new(args.first()?).file_stem()?.to_str()?).map(|tool| run_as(tool, args))
}

fn run_as(tool: &'static Command, args: &[OsString]) -> ExitCode {
    let run = match parse(tool, args.get(1..).unwrap_or_default(), std::env::vars_os()) {
        Ok(ParsedCommandLine::HelpPage(text)) => return report_result(write(text)),
        Ok(ParsedCommandLine::Run(run)) => run,
        Err(exit) => return report_result(Err(exit)),
    };
    let runtime = actd_kit::actor::jobs::start_runtime(tokio::runtime::Builder::new_multi_thread().enable_all());
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(e) => return report_result(Err(Exit::failed(format!("cannot start: {e}")))),
    };
    let result = runtime.block_on(run);
    // Exit without waiting for threads that are still reading from the terminal.
    runtime.shutdown_background();
    report_result(result)
}

/// Prints the error if the command has failed. Returns the exit code of the program.
fn report_result(result: Result<(), Exit>) -> ExitCode {
    let Err(exit) = result else { return ExitCode::SUCCESS };
    let mut stderr = std::io::stderr().lock();
    if !exit.text.is_empty() {
        let _ = writeln!(stderr, "Error: {}", exit.text);
    }
    let _ = stderr.write_all(exit.usage.as_bytes());
    ExitCode::from(exit.code)
}
