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

use actd_cli::{Command, Exit, ParsedCommandLine, connect::discover_endpoints, exit::write, parse, split_list};
use actd_kit::logs::{self, Format};
use clap::Args;
use tokio::signal::unix::{SignalKind, signal};

static ROOT: Command = Command::new("actd", "Proxies for etcd and actd.").group(&[&GATEWAY, &GRPC_PROXY]);

static GATEWAY: Command =
    Command::new("gateway", "Forwards TCP connections to the members of a cluster").group(&[&gateway::START]);

static GRPC_PROXY: Command =
    Command::new("grpc-proxy", "Forwards calls to a cluster, and answers some of them from a cache")
        .group(&[&grpc::START]);

/// The flags that both proxies have.
#[derive(Args)]
struct CommonFlags {
    /// addresses of members
    #[arg(default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// address for clients
    #[arg(default_value = "127.0.0.1:23790")]
    listen_addr: String,
    /// domain whose SRV records list the members
    discovery_srv: String,
    /// suffix of the service name in SRV records
    discovery_srv_name: String,
    /// accept members without TLS from SRV records
    insecure_discovery: bool,
}

impl CommonFlags {
    /// Returns the members in the SRV records, or else those in `--endpoints`.
    async fn members(&self) -> Result<Vec<String>, Exit> {
        let found = discover_endpoints(&self.discovery_srv, &self.discovery_srv_name, self.insecure_discovery).await?;
        Ok(if found.is_empty() { split_list(&self.endpoints.join(",")) } else { found })
    }
}

/// Runs a proxy if the first argument is `gateway` or `grpc-proxy`.
pub fn run(args: &[OsString]) -> Option<ExitCode> {
    args.first().filter(|arg| *arg == "gateway" || *arg == "grpc-proxy")?;
    let report_failure = |exit: Exit| {
        // Like etcd, print the errors of these commands to stdout, where scripts may look for them.
        println!("{}", exit.text);
        eprint!("{}", exit.usage);
        ExitCode::FAILURE
    };
    let run = match parse(&ROOT, args, []) {
        Ok(ParsedCommandLine::HelpPage(text)) => {
            return Some(write(text.as_bytes()).map_or_else(report_failure, |()| ExitCode::SUCCESS));
        }
        Ok(ParsedCommandLine::Run(run)) => run,
        Err(exit) => return Some(report_failure(exit)),
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(e) => return Some(report_failure(Exit::failed(format!("cannot start: {e}")))),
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
            result = run => result.map_or_else(report_failure, |()| ExitCode::SUCCESS),
            code = signals => ExitCode::from(code),
        }
    });
    runtime.shutdown_background();
    Some(exit_code)
}

fn start_log(level: &str) -> Result<(), Exit> {
    let format = Format::for_terminal(&std::env::args().next().unwrap_or_default()).unwrap_or(Format::Json);
    let settings = logs::Settings { outputs: &["stderr".to_owned()], level, format, rotation: None };
    logs::init(&settings).map_err(|e| Exit::failed(format!("cannot start logging: {e}")))?.report_panics();
    Ok(())
}
