//! Parses command lines. The syntax is the same as in etcd's tools: flags can be anywhere, as `--flag=value` or
//! `--flag value`, and `--` must precede arguments that begin with a hyphen.

use std::{
    ffi::OsString,
    os::unix::ffi::{OsStrExt, OsStringExt},
};

use clap::{
    Arg, ArgAction, ArgMatches, Args,
    error::{ContextKind, ContextValue, ErrorKind},
    parser::ValueSource,
};

use crate::{
    command::{Action, Arguments, Command, Run, full_name, shared_flags},
    exit::{Exit, FAILED},
    flags::{self, flags_of},
    help::{help, usage},
};

pub enum ParsedCommandLine {
    HelpPage(String),
    Run(Run),
}

/// Parses a command line. `args` does not include the name of the program. `variables` are the environment variables.
pub fn parse(
    root: &'static Command,
    args: &[OsString],
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<ParsedCommandLine, Exit> {
    if args.first().is_some_and(|arg| arg == "help") {
        return Ok(ParsedCommandLine::HelpPage(help(&split_command_path(root, &args[1..]).0)));
    }
    let (path, words) = split_command_path(root, args);
    let command = path[path.len() - 1];
    let mut parser = parser(root).no_binary_name(true);
    let mut parse_with = |more_flags: &[OsString]| {
        let names = path[1..].iter().map(|command| OsString::from(command.name()));
        let mut matches = parser.try_get_matches_from_mut(names.chain([more_flags, &words].concat()))?;
        while let Some((_, inner)) = matches.remove_subcommand() {
            matches = inner;
        }
        Ok(matches)
    };
    let mut matches = match parse_with(&[]) {
        Ok(matches) => matches,
        Err(error) => return convert_error(root, &path, &error),
    };
    let task = match command.action {
        Action::Local(task) | Action::Remote(task) if !matches.get_flag("help") => task(),
        _ => return Ok(ParsedCommandLine::HelpPage(help(&path))),
    };
    if let Action::Remote(_) = command.action {
        matches = read_environment(&shared_flags(&path), matches, variables, parse_with)?;
    }
    let run = (task.prepare)(arguments(root.name(), &matches, &words, command.runs_program), &matches);
    run.map(ParsedCommandLine::Run).map_err(|error| Exit::failed(describe_error(&error)))
}

/// Parses one line of the input for a transaction or an interactive watch. If `runs_program` is set, the words after
/// `--` are a program.
pub fn parse_line<F: Args>(words: Vec<Vec<u8>>, runs_program: bool) -> Result<(Arguments, F), String> {
    let words: Vec<_> = words.into_iter().map(OsString::from_vec).collect();
    let parser = clap_command("", flags_of::<F>()).args(positional_args(runs_program)).no_binary_name(true);
    let matches = parser.try_get_matches_from(&words).map_err(|error| describe_error(&error))?;
    let flags = F::from_arg_matches(&matches).map_err(|error| describe_error(&error))?;
    Ok((arguments("", &matches, &words, runs_program), flags))
}

/// Creates the parser for all commands of a tool. Also used to generate shell completions.
pub fn parser(root: &'static Command) -> clap::Command {
    let help = Arg::new("help").long("help").short('h').action(ArgAction::SetTrue).global(true).help("show this page");
    clap_tree(root, &[]).arg(help)
}

fn clap_tree(command: &'static Command, inherited: &[Arg]) -> clap::Command {
    let clap = clap_command(command.name(), command.own_flags(inherited)).about(command.about);
    if let Action::Local(_) | Action::Remote(_) = command.action {
        return clap.args(positional_args(command.runs_program));
    }
    let shared = (command.shared_flags)();
    let inherited = [inherited, &shared].concat();
    clap.args(shared.into_iter().map(|flag| flag.global(true)))
        .infer_subcommands(true)
        .subcommands(command.commands().map(|command| clap_tree(command, &inherited)))
}

fn clap_command(name: &'static str, flags: Vec<Arg>) -> clap::Command {
    let clap = clap::Command::new(name).args(flags).args_override_self(true);
    clap.disable_help_flag(true).disable_help_subcommand(true).disable_version_flag(true)
}

/// Each command counts its arguments itself, because it has its own error text.
fn positional_args(runs_program: bool) -> impl Iterator<Item = Arg> {
    let words = |id| Arg::new(id).num_args(0..).action(ArgAction::Append).value_parser(clap::value_parser!(OsString));
    [words("args")].into_iter().chain(runs_program.then(|| words("program").last(true)))
}

fn arguments(tool: &'static str, matches: &ArgMatches, words: &[OsString], runs_program: bool) -> Arguments {
    let all = |id| matches.try_get_many::<OsString>(id).ok().flatten();
    let args = all("args").into_iter().flatten().map(|arg| arg.as_bytes().to_vec()).collect();
    // clap does not report an empty program.
    let empty_program = (runs_program && words.last().is_some_and(|last| last == "--")).then(Vec::new);
    Arguments { tool, args, program: all("program").map(|program| program.cloned().collect()).or(empty_program) }
}

/// Splits `args` into the path of commands, such as `etcdctl endpoint status`, and the other arguments. This must be
/// done before parsing, because flags may precede the command to which they belong.
fn split_command_path(root: &'static Command, args: &[OsString]) -> (Vec<&'static Command>, Vec<OsString>) {
    let (mut path, mut others) = (vec![root], Vec::new());
    let mut args = args.iter().peekable();
    while let Some(arg) = args.peek().map(|arg| arg.to_string_lossy()) {
        if arg == "--" {
            break;
        }
        if !arg.starts_with('-') || arg == "-" {
            match path[path.len() - 1].find(&arg) {
                Some(command) => path.push(command),
                None => break,
            }
            args.next();
            continue;
        }
        others.extend(args.next().cloned());
        let name = arg.trim_start_matches('-');
        let is_short = !arg.starts_with("--");
        let is_short_with_value = is_short && name.len() > 1; // as in `-wjson`
        let has_value = arg.contains('=') || is_short_with_value;
        let is_named = |flag: &Arg| {
            if is_short { flag.get_short().is_some_and(|c| name == c.to_string()) } else { flags::name(flag) == name }
        };
        let flag = shared_flags(&path).into_iter().chain(path[path.len() - 1].own_flags(&[])).find(is_named);
        // An unknown flag belongs to a command that comes later in `args`. Assume that the flag has a value.
        let is_switch = flag.map_or(name == "help" || name == "h", |flag| flags::is_switch(&flag));
        if !has_value && !is_switch {
            others.extend(args.next().cloned());
        }
    }
    others.extend(args.cloned());
    (path, others)
}

/// Sets flags from environment variables such as `ETCDCTL_ENDPOINTS`. `parse_with` parses the command line again, with
/// additional flags.
fn read_environment(
    flags: &[Arg],
    mut matches: ArgMatches,
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    mut parse_with: impl FnMut(&[OsString]) -> Result<ArgMatches, clap::Error>,
) -> Result<ArgMatches, Exit> {
    // These variables belong to no flag. The command `watch` reads them.
    let watch_variables = ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];
    let texts = variables.into_iter().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let mut added = Vec::new();
    for (variable, value) in texts.filter(|(variable, value)| variable.starts_with("ETCDCTL_") && !value.is_empty()) {
        let name = variable["ETCDCTL_".len()..].to_lowercase().replace('_', "-");
        match flags.iter().find(|flag| flags::name(flag) == name) {
            Some(flag) if matches.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine) => {
                let text = "conflicting environment variable: the flag is set as well; unset one of them";
                eprintln!(r#"{{"level":"fatal","msg":"{text}","environment-variable":"{variable}"}}"#);
                return Err(Exit { code: FAILED, ..Exit::default() });
            }
            Some(_) => {
                added.push(format!("--{name}={value}").into());
                match parse_with(&added) {
                    Ok(with_variable) => matches = with_variable,
                    // Ignore a variable with an invalid value.
                    Err(_) => _ = added.pop(),
                }
            }
            None if watch_variables.contains(&&*variable) => {}
            None => eprintln!(
                r#"{{"level":"warn","msg":"unrecognized environment variable","environment-variable":"{}"}}"#,
                variable.escape_default()
            ),
        }
    }
    Ok(matches)
}

/// Converts a parser error to the output of etcd's tools. `actdctl` also suggests similar subcommands and flags.
fn convert_error(root: &Command, path: &[&'static Command], error: &clap::Error) -> Result<ParsedCommandLine, Exit> {
    let (command, is_actdctl) = (path[path.len() - 1], root.name() == "actdctl");
    if error.kind() == ErrorKind::InvalidSubcommand {
        // Like etcd's tools, print the help page if a command within a group is unknown. Scripts use this to check
        // which commands exist.
        if path.len() > 1 && !is_actdctl {
            return Ok(ParsedCommandLine::HelpPage(help(path)));
        }
        let unknown = error_context(error, ContextKind::InvalidSubcommand).unwrap_or_default();
        let names = full_name(path);
        let similar = suggestions(&unknown, command.commands().map(Command::name));
        let text = format!("unknown command {unknown:?} for {names:?}\n{similar}Run '{names} --help' for usage.");
        return Err(Exit::failed(text));
    }
    let mut text = describe_error(error);
    if is_actdctl && let Some(unknown) = text.strip_prefix("unknown flag: --") {
        let shared = shared_flags(path);
        let flags = [command.own_flags(&shared), shared].concat();
        let similar = suggestions(unknown, flags.iter().map(flags::name)).replace('\t', "\t--");
        text = format!("{text}\n{similar}");
        text.pop();
    }
    Err(Exit { code: FAILED, text, usage: usage(path) + "\n", cause: None })
}

/// Lists the names that are similar to `unknown`. They begin with it, or differ in at most two letters, as in etcd's
/// tools. Returns an empty text if there are none.
fn suggestions<'a>(unknown: &str, names: impl Iterator<Item = &'a str>) -> String {
    let is_similar = |name: &&str| name.starts_with(unknown) || strsim::levenshtein(name, unknown) <= 2;
    let similar: String = names.filter(is_similar).map(|name| format!("\t{name}\n")).collect();
    if similar.is_empty() { similar } else { format!("\nDid you mean this?\n{similar}\n") }
}

fn error_context(error: &clap::Error, kind: ContextKind) -> Option<String> {
    match error.get(kind)? {
        ContextValue::String(text) => Some(text.clone()),
        ContextValue::Strings(texts) => texts.first().cloned(),
        _ => None,
    }
}

fn describe_error(error: &clap::Error) -> String {
    let argument = error_context(error, ContextKind::InvalidArg).unwrap_or_default();
    let name = argument.split([' ', '=', '[']).next().unwrap_or_default();
    let value = error_context(error, ContextKind::InvalidValue).unwrap_or_default();
    match error.kind() {
        ErrorKind::UnknownArgument => match name.strip_prefix('-').filter(|rest| !rest.starts_with('-')) {
            Some(rest) => format!("unknown shorthand flag: {:?} in {name}", rest.chars().next().unwrap_or('-')),
            None => format!("unknown flag: {name}"),
        },
        ErrorKind::ValueValidation => {
            let reason = std::error::Error::source(error).map(ToString::to_string).unwrap_or_default();
            format!("invalid argument {value:?} for {name:?} flag: {reason}")
        }
        _ if !name.is_empty() => format!("flag needs an argument: {name}"),
        _ => error.to_string().lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::go::GoDuration;
    use futures_util::FutureExt;

    use super::*;
    use crate::Task;

    #[derive(Args, Debug)]
    struct Shared {
        #[arg(default_value = "x:1")]
        endpoints: Vec<String>,
        #[arg(short = 'w', default_value = "simple")]
        write_out: String,
        #[arg(default_value = "5s")]
        timeout: GoDuration,
    }

    #[derive(Args, Debug)]
    struct Own {
        prev_kv: bool,
        rev: i64,
        at: Option<String>,
        #[command(flatten)]
        shared: Shared,
    }

    static TOOL: Command = Command::new("tool", "").shared_flags::<Shared>().group(&[&GET, &WATCH]);
    static GET: Command = Command::new("get", "").remote(|| Task::with_flags(describe));
    static WATCH: Command = Command::new("watch", "").runs_program().local(|| Task::with_flags(describe));

    async fn describe(given: Arguments, flags: Own) -> Result<(), Exit> {
        let args: Vec<_> = (0..given.args.len()).map(|i| given.arg(i)).collect();
        let Own { prev_kv, rev, at, shared: Shared { endpoints, write_out, timeout } } = flags;
        let program = given.program;
        Err(Exit::failed(format!("{args:?} {program:?} {prev_kv} {rev} {at:?} {endpoints:?} {write_out} {timeout}")))
    }

    /// Returns the values that the command gets.
    fn values(line: &str, variables: &[(&str, &str)]) -> Result<String, Exit> {
        let args: Vec<OsString> = line.split(' ').map(Into::into).collect();
        match parse(&TOOL, &args, variables.iter().map(|(name, value)| (name.into(), value.into())))? {
            ParsedCommandLine::Run(run) => Ok(run.now_or_never().unwrap().unwrap_err().text.replace('"', "")),
            ParsedCommandLine::HelpPage(text) => panic!("{line} prints {text}"),
        }
    }

    #[test]
    fn flags_and_arguments_may_be_mixed() {
        for (line, expected) in [
            ("get", "[] None false 0 None [x:1] simple 5s"),
            ("--endpoints a get k --at= v --prev-kv --endpoints b -w json", "[k, v] None true 0 Some() [a, b] json 5s"),
            ("get -- -k --v", "[-k, --v] None false 0 None [x:1] simple 5s"),
            ("g k --prev-kv=false --rev -5", "[k] None false -5 None [x:1] simple 5s"),
            ("--rev 0x10 --timeout 1m get", "[] None false 16 None [x:1] simple 1m0s"),
            ("watch k -- echo --x", "[k] Some([echo, --x]) false 0 None [x:1] simple 5s"),
            ("watch k --", "[k] Some([]) false 0 None [x:1] simple 5s"),
        ] {
            assert_eq!(values(line, &[]).unwrap(), expected, "{line}");
        }
    }

    #[test]
    fn environment_variables_set_global_flags() {
        let variables = [("ETCDCTL_TIMEOUT", "invalid"), ("ETCDCTL_WRITE_OUT", "json"), ("ETCDCTL_ENDPOINTS", "a")];
        assert!(values("get -- k", &variables).unwrap().ends_with("[a] json 5s"));
        assert!(values("watch k", &variables).unwrap().ends_with("[x:1] simple 5s"), "a local command ignores them");
        assert_eq!(values("get --endpoints a", &variables).unwrap_err().code, FAILED);
    }

    #[test]
    fn help_does_not_mention_the_options_command_if_the_tool_has_none() {
        assert!(!help(&[&TOOL]).contains("options"));
    }
}
