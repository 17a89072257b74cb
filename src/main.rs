//! The server binary: loads the configuration, starts logging and the member, and stops the member on a signal.

mod demo;

use std::{
    os::unix::process::CommandExt,
    process::{Command, ExitCode},
    thread,
    time::Duration,
};

use actd_config::{self as config, Config, StartupAction};
use actd_kit::{
    actor::{jobs, threads},
    logs::{self, Format, Notice},
};
use actd_server::lifecycle::{self, End};
use rustix::{
    fs::Mode,
    process::{Signal, umask},
};
use tokio::signal::unix::{SignalKind, signal};

/// Requests allocate memory on one thread and free it on another. mimalloc needs less CPU time for this than the
/// allocator of the C library. mimalloc also returns free memory to the operating system.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Starts a thread that returns free memory to the operating system. mimalloc itself does this only while the process
/// allocates, so an idle server would keep the memory that it needed for its last writes.
fn start_memory_purge() {
    const INTERVAL: Duration = Duration::from_secs(5);
    let purge = || loop {
        thread::park_timeout(INTERVAL);
        actd_kit::memory::purge(false);
    };
    if let Err(e) = jobs::start_thread("memory purge", purge) {
        tracing::warn!("free memory will not be returned to the OS while the server is idle: {e}");
    }
}

fn main() -> ExitCode {
    actd_kit::memory::configure_allocator();
    // `actd` is also the command line tool, so that a package needs only one program and links with other names.
    if let Some(code) = actd_ctl::run_if_named(&std::env::args_os().collect::<Vec<_>>()) {
        return code;
    }
    // The commands `gateway` and `grpc-proxy` run a proxy instead of a member.
    if let Some(code) = actd_server::proxy::run(&std::env::args_os().skip(1).collect::<Vec<_>>()) {
        return code;
    }
    if let Some(code) = demo::run(&std::env::args().skip(1).collect::<Vec<_>>()) {
        return code;
    }
    let terminal_format = std::env::args().next().and_then(|program| Format::for_terminal(&program));
    let loaded = config::load(std::env::args().skip(1), std::env::vars(), |path| std::fs::read_to_string(path));
    let (mut config, notices) = match loaded {
        Ok(StartupAction::Run(config, notices)) => (config, notices),
        Ok(StartupAction::Print { stdout, stderr, code }) => {
            print!("{stdout}");
            eprint!("{stderr}");
            return ExitCode::from(code as u8);
        }
        Err(exit) => {
            eprint!("{}", exit.stderr);
            let format = terminal_format.filter(|_| !exit.log_format_is_set).unwrap_or(Format::Json);
            logs::print(&exit.notices, format);
            return ExitCode::from(exit.code as u8);
        }
    };
    let log = match start_log(&config, terminal_format) {
        Ok(log) => log,
        Err(e) => {
            eprintln!("cannot start logging: {e}");
            return ExitCode::FAILURE;
        }
    };
    log.report_panics();
    for notice in &notices {
        log.notice(notice);
    }
    if config.advertises_unreachable_host() {
        log.notice(&advertise_default_host(&mut config));
    }
    if config::ACTD_BUILD == "debug" {
        log.notice(&Notice::info(
            "this is a debug build, which is slow; for production and benchmarks, build with --release",
        ));
    }
    // The readable text format shows only settings that differ from their defaults.
    let settings =
        if log.is_text() { config::flags::changed_values(&config) } else { config::flags::logged_values(&config) };
    let build =
        [("release", env!("CARGO_PKG_VERSION")), ("commit", config::ACTD_COMMIT), ("build", config::ACTD_BUILD)];
    log.log_settings(build.map(|(name, value)| (name, value.into())).into_iter().chain(settings));
    // Actors run on other threads of this actix system. The main thread starts and stops the member, and answers other
    // members.
    let system = actix_rt::System::with_tokio_rt(|| {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            // Tokio's threads for blocking work send the store to new members, among other things. This can take
            // minutes, so these threads have a low priority.
            .on_thread_start(threads::lower_priority)
            .build()
            .expect("cannot start a runtime")
    });
    start_memory_purge();
    // Save the umask for a restart, because the server changes it. Reading the umask requires setting it.
    let original_umask = umask(Mode::RWXG | Mode::RWXO);
    umask(original_umask);
    // Save the program's path for a restart: a package update makes it unavailable. Without `/proc`, use `argv[0]`.
    let program = std::env::current_exe().or_else(|e| std::env::args_os().next().map(Into::into).ok_or(e));
    let end = system.block_on(run(&config, &log));
    if matches!(end, ProcessEnd::Member(End::Removed)) {
        log_removal(&config, &log);
    }
    drop(log);
    match end {
        ProcessEnd::Exit(code) => code,
        ProcessEnd::Member(End::Removed) => ExitCode::SUCCESS,
        ProcessEnd::Member(End::Restart) => {
            umask(original_umask);
            let mut args = std::env::args_os();
            let name = args.next().unwrap_or_default();
            // `exec` keeps the process id, so the restart works with and without a service manager.
            let error = program.map_or_else(|e| e, |program| Command::new(program).arg0(name).args(args).exec());
            eprintln!("cannot restart the process: {error}; start it manually with the same settings");
            ExitCode::FAILURE
        }
        ProcessEnd::Signal(signal) => exit_by_signal(signal),
    }
}

/// Replaces `localhost` in advertised URLs by an address that other machines can reach.
fn advertise_default_host(config: &mut config::Config) -> Notice {
    match actd_kit::web::default_host() {
        Ok(host) => {
            config.replace_advertised_localhost(&host.to_string());
            Notice::info("detected default host for advertise").with("host", host.to_string())
        }
        Err(e) => Notice::info("failed to detect default host").with("error", e.to_string()),
    }
}

/// Starts logging. On a terminal, the log has a readable text format unless the configuration sets another format or
/// output.
fn start_log(config: &Config, terminal_format: Option<Format>) -> anyhow::Result<logs::ProcessLog> {
    let logs_only_to_stderr = config.log_outputs.iter().all(|output| ["default", "stderr"].contains(&output.as_str()));
    let readable_format = terminal_format.filter(|_| logs_only_to_stderr && !config.log_format_is_set);
    let format = readable_format.unwrap_or_else(|| Format::named(&config.log_format));
    let rotation = config.log_rotation().map_err(anyhow::Error::msg)?;
    Ok(logs::init(&logs::Settings { outputs: &config.log_outputs, level: &config.log_level, format, rotation })?)
}

/// How this process ends.
enum ProcessEnd {
    Exit(ExitCode),
    /// The member has ended by itself.
    Member(End),
    /// The process ends as if this signal had killed it, so that the parent process sees the reason.
    Signal(Signal),
}

/// Ends the process with the default action of `signal`.
fn exit_by_signal(signal: Signal) -> ExitCode {
    // In a container this process can have the id 1. The kernel does not apply the default action of signals to such a
    // process. So exit normally instead.
    if std::process::id() == 1 {
        return ExitCode::SUCCESS;
    }
    // SAFETY: the signal number is valid, and the default action needs no handler function.
    unsafe { libc::signal(signal.as_raw(), libc::SIG_DFL) };
    let _ = rustix::process::kill_process(rustix::process::getpid(), signal);
    // This line is reached only if the signal is blocked.
    ExitCode::from(128 + signal.as_raw() as u8)
}

/// Runs the member until a signal stops it or it is removed from its cluster.
async fn run(config: &config::Config, log: &logs::ProcessLog) -> ProcessEnd {
    let (Ok(mut interrupt), Ok(mut terminate)) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        log.notice(&Notice::fatal("cannot install signal handlers"));
        return ProcessEnd::Exit(ExitCode::FAILURE);
    };
    // SIGHUP reloads the limits from their files. Without such a file, SIGHUP ends the process, as in etcd.
    // A SIGHUP during the start takes effect after it.
    let has_file = !config.config_file.is_empty() || !config.limits_file.is_empty();
    let mut hangup = has_file.then(|| signal(SignalKind::hangup()).ok()).flatten();
    // The start can take long, because it waits for other members. A signal can safely interrupt the start, because no
    // write has been acknowledged yet.
    let started = tokio::select! {
        started = lifecycle::start(config) => started,
        _ = interrupt.recv() => return ProcessEnd::Signal(Signal::INT),
        _ = terminate.recv() => return ProcessEnd::Signal(Signal::TERM),
    };
    let member = match started {
        Ok(member) => member,
        Err(e) => {
            if let Some(end) = e.downcast_ref() {
                return ProcessEnd::Member(*end);
            }
            log.notice(&Notice::fatal("cannot start the server").with("error", format!("{e:#}")));
            return ProcessEnd::Exit(ExitCode::FAILURE);
        }
    };
    lifecycle::ready::notify_systemd();
    log.hint(&lifecycle::ready::first_steps(config));
    let reload_limits = async {
        while let Some(hangup) = &mut hangup
            && hangup.recv().await.is_some()
        {
            member.reload_limits(config);
        }
        std::future::pending().await
    };
    let end = tokio::select! {
        () = reload_limits => unreachable!("`reload_limits` never completes"),
        _ = interrupt.recv() => ProcessEnd::Signal(Signal::INT),
        _ = terminate.recv() => ProcessEnd::Signal(Signal::TERM),
        end = member.end(config) => end.map(ProcessEnd::Member).unwrap_or_else(|e| {
            log.notice(&Notice::fatal("this member was removed and cannot continue").with("error", format!("{e:#}")));
            ProcessEnd::Exit(ExitCode::FAILURE)
        }),
    };
    member.stop().await;
    end
}

fn log_removal(config: &config::Config, log: &logs::ProcessLog) {
    log.notice(&Notice::warn("server error").with("error", End::Removed.to_string()));
    if !config.joins_by_itself() {
        log.notice(&Notice::warn("data-dir used by this member must be removed"));
    } else if let Err(e) = lifecycle::set_data_aside(config) {
        log.notice(&Notice::warn(format!("{e:#}")));
    }
}
