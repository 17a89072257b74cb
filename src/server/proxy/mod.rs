//! Proxies between clients and a cluster. `actd gateway start` forwards TCP connections. `actd grpc-proxy start`
//! forwards calls of etcd's API. Neither process is itself a member of the cluster.
//!
//! The gRPC proxy reduces the load of the cluster. It answers repeated serializable reads from a [`cache`], uses one
//! watch for several clients ([`watch`]), and combines concurrent renewals of the same lease ([`lease`]). It forwards
//! most other calls unchanged.

mod cache;
mod gateway;
mod grpc;
mod kv;
mod lease;
mod members;
mod watch;

use std::{ffi::OsString, process::ExitCode};

use actd_ctl::{
    command::{self, Command, Exit, Flag, ParsedCommandLine},
    output::write,
};
use actd_kit::logs::{self, Format};
use tokio::signal::unix::{SignalKind, signal};

static ROOT: Command = Command::new("actd", "Proxies for etcd and actd.").group(&[&GATEWAY, &GRPC_PROXY]);

static GATEWAY: Command =
    Command::new("gateway", "Forwards TCP connections to the members of a cluster").group(&[&gateway::START]);

static GRPC_PROXY: Command =
    Command::new("grpc-proxy", "Forwards calls to a cluster, and answers some of them from a cache")
        .group(&[&grpc::START]);

// The flags that both proxies have.
const ENDPOINTS: Flag = Flag::list("endpoints", "127.0.0.1:2379", "addresses of members");
const LISTEN: Flag = Flag::text("listen-addr", "127.0.0.1:23790", "address for clients");
const DISCOVERY: Flag = Flag::text("discovery-srv", "", "domain whose SRV records list the members");
const DISCOVERY_NAME: Flag = Flag::text("discovery-srv-name", "", "suffix of the service name in SRV records");
const INSECURE_DISCOVERY: Flag = Flag::switch("insecure-discovery", "accept members without TLS from SRV records");

/// Runs a proxy if the first argument is `gateway` or `grpc-proxy`.
pub fn run(args: &[OsString]) -> Option<ExitCode> {
    args.first().filter(|arg| *arg == "gateway" || *arg == "grpc-proxy")?;
    let report_failure = |exit: Exit| {
        // Like etcd, print the errors of these commands to stdout, where scripts may look for them.
        println!("{}", exit.text);
        eprint!("{}", exit.usage);
        ExitCode::FAILURE
    };
    let (call, task) = match command::parse(&ROOT, args) {
        Ok(ParsedCommandLine::HelpPage(text)) => {
            return Some(write(text.as_bytes()).map_or_else(report_failure, |()| ExitCode::SUCCESS));
        }
        Ok(ParsedCommandLine::Run(call, task)) => (call, task),
        Err(exit) => return Some(report_failure(exit)),
    };
    let format = Format::for_terminal(&std::env::args().next().unwrap_or_default()).unwrap_or(Format::Json);
    let level = if call.given.is_on_if_present("debug") { "debug" } else { "info" };
    let settings = logs::Settings { outputs: &["stderr".to_owned()], level, format, rotation: None };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = match (logs::init(&settings), runtime) {
        (Ok(log), Ok(runtime)) => {
            log.report_panics();
            runtime
        }
        (Err(e), _) => return Some(report_failure(Exit::failed(format!("cannot start logging: {e}")))),
        (_, Err(e)) => return Some(report_failure(Exit::failed(format!("cannot start: {e}")))),
    };
    let exit_code = runtime.block_on(async {
        let signals = async {
            let (Ok(mut interrupt), Ok(mut terminate)) =
                (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
            else {
                return std::future::pending().await;
            };
            tokio::select! {
                _ = interrupt.recv() => 130,
                _ = terminate.recv() => 143,
            }
        };
        tokio::select! {
            result = task(call) => result.map_or_else(report_failure, |()| ExitCode::SUCCESS),
            code = signals => ExitCode::from(code),
        }
    });
    runtime.shutdown_background();
    Some(exit_code)
}
