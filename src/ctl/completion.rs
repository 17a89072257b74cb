//! The commands `completion`, `options` and `version`.

use actd_cli::{
    Arguments, Command, Exit, Task,
    exit::{FAILED, write},
};
use actd_store::cluster::version::ETCD_VERSION;

use crate::{ACTDCTL, connect::GlobalFlags, tool_named};

pub(crate) static COMPLETION: Command = Command::new(
    "completion bash|zsh|fish|powershell",
    "Prints a shell completion script\n\nFor example: source <(actdctl completion bash)",
)
.local(|| Task::new(completion));

pub(crate) static OPTIONS: Command = Command::new("options", "Lists the global options").local(|| Task::new(options));

pub(crate) static VERSION: Command = Command::new("version", "Prints the version").local(|| Task::new(version));

async fn completion(given: Arguments) -> Result<(), Exit> {
    use clap_complete::Shell;
    let [shell] = &given.args[..] else {
        return Err(Exit::failed(format!("accepts 1 arg(s), received {}", given.args.len())));
    };
    let shell = match &shell[..] {
        b"bash" => Shell::Bash,
        b"zsh" => Shell::Zsh,
        b"fish" => Shell::Fish,
        b"powershell" => Shell::PowerShell,
        _ => {
            let text = format!("invalid argument {:?} for \"{} completion\"", given.arg(0), given.tool);
            return Err(Exit::new(FAILED, text));
        }
    };
    let tool = tool_named(given.tool).unwrap_or(&ACTDCTL);
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut actd_cli::parser(tool), given.tool, &mut script);
    write(&script)
}

async fn options(_: Arguments) -> Result<(), Exit> {
    let flags = actd_cli::describe_flags::<GlobalFlags>();
    write(format!("The following options can be passed to any command:\n\n{flags}"))
}

async fn version(given: Arguments) -> Result<(), Exit> {
    let api_version = ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(api_version, _)| api_version);
    let tool_version = if given.tool == "actdctl" { env!("CARGO_PKG_VERSION") } else { ETCD_VERSION };
    write(format!("{} version: {tool_version}\nAPI version: {api_version}\n", given.tool))
}
