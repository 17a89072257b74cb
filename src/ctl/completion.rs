//! The commands `completion`, `options` and `version`.

use actd_store::cluster::version::ETCD_VERSION;

use super::{
    Tool,
    command::{self, Call, Command, Exit, FAILED},
    connect,
    output::write,
};

pub static COMPLETION: Command = Command::new(
    "completion bash|zsh|fish|powershell",
    "Prints a script that completes commands in a shell.\n\nFor example: source <(actdctl completion bash)",
)
.local(|call| Box::pin(completion(call)));

pub static OPTIONS: Command =
    Command::new("options", "Lists the options that all commands have").local(|call| Box::pin(options(call)));

pub static VERSION: Command = Command::new("version", "Prints the version").local(|call| Box::pin(version(call)));

async fn completion(call: Call) -> Result<(), Exit> {
    use clap_complete::Shell;
    let [shell] = &call.given.args[..] else {
        return Err(Exit::failed(format!("accepts 1 arg(s), received {}", call.given.args.len())));
    };
    let shell = match &shell[..] {
        b"bash" => Shell::Bash,
        b"zsh" => Shell::Zsh,
        b"fish" => Shell::Fish,
        b"powershell" => Shell::PowerShell,
        _ => {
            let text = format!("invalid argument {:?} for \"{} completion\"", call.given.arg(0), call.tool);
            return Err(Exit::new(FAILED, text));
        }
    };
    let tool = Tool::from_program_name(&call.tool.into()).unwrap_or(Tool::Actdctl);
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command::parser(tool.root()), call.tool, &mut script);
    write(&script)
}

async fn options(_: Call) -> Result<(), Exit> {
    let flags = command::global_flags_text(connect::GLOBAL_FLAGS);
    write(format!("The following options can be passed to any command:\n\n{flags}").as_bytes())
}

async fn version(call: Call) -> Result<(), Exit> {
    let api_version = ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(api_version, _)| api_version);
    let tool_version = if call.tool == "actdctl" { env!("CARGO_PKG_VERSION") } else { ETCD_VERSION };
    write(format!("{} version: {tool_version}\nAPI version: {api_version}\n", call.tool).as_bytes())
}
