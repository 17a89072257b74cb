//! Describes commands and parses command lines. The syntax is the same as in etcd's tools: flags can be anywhere, as
//! `--flag=value` or `--flag value`, and `--` must precede arguments that begin with a hyphen.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fmt::Write as _,
    os::unix::ffi::{OsStrExt, OsStringExt},
    pin::Pin,
};

use actd_kit::go::GoDuration;
use clap::{
    Arg, ArgAction,
    builder::ValueParser,
    error::{ContextKind, ContextValue, ErrorKind},
    parser::ValueSource,
};

use super::go;

/// The exit code and error text of a failed command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exit {
    pub code: u8,
    /// The error text, which is printed after `Error: `. If it is empty, nothing is printed.
    pub text: String,
    /// The usage text, which is printed below the error text.
    pub usage: String,
}

/// The exit codes of etcdctl.
pub const FAILED: u8 = 1;
pub const NO_CONNECTION: u8 = 2;
pub const BAD_INPUT: u8 = 3;
pub const UNSUPPORTED_VALUE: u8 = 4;
pub const INTERRUPTED: u8 = 5;
pub const BAD_ARGS: u8 = 128;

impl Exit {
    pub fn new(code: u8, text: impl Into<String>) -> Self {
        Self { code, text: text.into(), usage: String::new() }
    }

    pub fn failed(text: impl Into<String>) -> Self {
        Self::new(FAILED, text)
    }

    pub fn bad_args(text: impl Into<String>) -> Self {
        Self::new(BAD_ARGS, text)
    }
}

/// The function that runs a command.
pub type Task = fn(Call) -> Pin<Box<dyn Future<Output = Result<(), Exit>>>>;

pub struct Command {
    /// The name of the command, followed by its arguments as the usage line shows them: `get [options] <key>`.
    usage: &'static str,
    about: &'static str,
    flags: &'static [Flag],
    /// Flags of all commands in the group.
    shared_flags: &'static [Flag],
    runs_program: bool,
    action: Action,
}

#[derive(Clone, Copy)]
enum Action {
    Group(&'static [&'static Command]),
    Sections(&'static [Section]),
    Local(Task),
    Remote(Task),
}

/// A heading on the help page, and the commands below it.
type Section = (&'static str, &'static [&'static Command]);

impl Command {
    pub const fn new(usage: &'static str, about: &'static str) -> Self {
        Self { usage, about, flags: &[], shared_flags: &[], runs_program: false, action: Action::Group(&[]) }
    }

    pub const fn flags(self, flags: &'static [Flag]) -> Self {
        Self { flags, ..self }
    }

    /// Sets flags that all commands in this group have.
    pub const fn shared_flags(self, shared_flags: &'static [Flag]) -> Self {
        Self { shared_flags, ..self }
    }

    /// The words after `--` are a program that the command runs, and not arguments.
    pub const fn runs_program(self) -> Self {
        Self { runs_program: true, ..self }
    }

    pub const fn group(self, commands: &'static [&'static Command]) -> Self {
        Self { action: Action::Group(commands), ..self }
    }

    /// A group whose help page lists the commands below several headings.
    pub const fn sections(self, sections: &'static [Section]) -> Self {
        Self { action: Action::Sections(sections), ..self }
    }

    /// A command whose flags can only be set on the command line. Most of these commands work without a cluster.
    pub const fn local(self, task: Task) -> Self {
        Self { action: Action::Local(task), ..self }
    }

    /// A command that connects to a cluster. Its global flags can also be set with environment variables such as
    /// `ETCDCTL_ENDPOINTS`.
    pub const fn remote(self, task: Task) -> Self {
        Self { action: Action::Remote(task), ..self }
    }

    pub fn name(&self) -> &'static str {
        self.usage.split(' ').next().unwrap_or_default()
    }

    fn sections_of_group(&self) -> Vec<Section> {
        match self.action {
            Action::Group(commands) => vec![("Available Commands:", commands)],
            Action::Sections(sections) => sections.to_vec(),
            Action::Local(_) | Action::Remote(_) => Vec::new(),
        }
    }

    fn commands(&self) -> impl Iterator<Item = &'static Command> {
        self.sections_of_group().into_iter().flat_map(|(_, commands)| commands.iter().copied())
    }

    /// Finds a command by its name or by an unambiguous prefix of its name.
    fn find(&self, name: &str) -> Option<&'static Command> {
        let mut matching = self.commands().filter(|command| command.name().starts_with(name));
        let exact = self.commands().find(|command| command.name() == name);
        exact.or_else(|| matching.next().filter(|_| matching.next().is_none()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagKind {
    Switch,
    Text,
    /// Several values, separated by commas or in repeated flags.
    List,
    Int,
    Uint,
    Duration,
}

#[derive(Clone, Copy, Debug)]
pub struct Flag {
    pub name: &'static str,
    pub short: Option<char>,
    pub kind: FlagKind,
    pub default: &'static str,
    pub help: &'static str,
}

impl Flag {
    const fn new(name: &'static str, kind: FlagKind, default: &'static str, help: &'static str) -> Self {
        Self { name, short: None, kind, default, help }
    }

    pub const fn switch(name: &'static str, help: &'static str) -> Self {
        Self::new(name, FlagKind::Switch, "false", help)
    }

    /// A switch that is on by default.
    pub const fn switch_on(name: &'static str, help: &'static str) -> Self {
        Self::new(name, FlagKind::Switch, "true", help)
    }

    pub const fn text(name: &'static str, default: &'static str, help: &'static str) -> Self {
        Self::new(name, FlagKind::Text, default, help)
    }

    pub const fn list(name: &'static str, default: &'static str, help: &'static str) -> Self {
        Self::new(name, FlagKind::List, default, help)
    }

    pub const fn int(name: &'static str, default: &'static str, help: &'static str) -> Self {
        Self::new(name, FlagKind::Int, default, help)
    }

    pub const fn uint(name: &'static str, default: &'static str, help: &'static str) -> Self {
        Self::new(name, FlagKind::Uint, default, help)
    }

    pub const fn duration(name: &'static str, default: &'static str, help: &'static str) -> Self {
        Self::new(name, FlagKind::Duration, default, help)
    }

    pub const fn short(mut self, short: char) -> Self {
        self.short = Some(short);
        self
    }

    /// Checks that `text` is a valid value of this flag. Errors have the text of Go's parser.
    fn check(&self, text: &str) -> Result<(), String> {
        match self.kind {
            FlagKind::Switch => go::parse_bool(text).map(drop),
            FlagKind::Int => go::parse_int(text, 0).map(drop),
            FlagKind::Uint => go::parse_uint(text, 0).map(drop),
            FlagKind::Duration => text.parse::<GoDuration>().map(drop),
            FlagKind::Text | FlagKind::List => Ok(()),
        }
    }

    fn arg(&'static self) -> Arg {
        let check = move |text: &str| self.check(text).map(|()| text.to_owned());
        let mut arg = Arg::new(self.name).long(self.name).value_parser(ValueParser::new(check)).help(self.help);
        arg = arg.action(if self.kind == FlagKind::List { ArgAction::Append } else { ArgAction::Set });
        if let Some(short) = self.short {
            arg = arg.short(short);
        }
        if self.kind == FlagKind::Switch {
            arg.num_args(0..=1).require_equals(true).default_missing_value("true")
        } else {
            arg.num_args(1).allow_hyphen_values(true)
        }
    }

    /// Returns the left column of the help page: the flag and the type of its value.
    fn synopsis(&self) -> String {
        let short = self.short.map_or("    ".to_owned(), |short| format!("-{short}, "));
        let value = match self.kind {
            FlagKind::Switch => "",
            FlagKind::Text => " string",
            FlagKind::List => " strings",
            FlagKind::Int => " int",
            FlagKind::Uint => " uint",
            FlagKind::Duration => " duration",
        };
        format!("  {short}--{}{value}", self.name)
    }

    fn description(&self) -> String {
        let default = match self.kind {
            _ if ["", "0", "0s", "false"].contains(&self.default) && self.kind != FlagKind::Text => {
                return self.help.to_owned();
            }
            FlagKind::Text if self.default.is_empty() => return self.help.to_owned(),
            FlagKind::Text => format!("{:?}", self.default),
            FlagKind::List => format!("[{}]", self.default),
            _ => self.default.to_owned(),
        };
        format!("{} (default {default})", self.help)
    }
}

/// The parsed flags and arguments of a command line.
#[derive(Clone, Debug, Default)]
pub struct ParsedArgs {
    /// Values of the flags that were set on the command line or by environment variables.
    values: BTreeMap<&'static str, String>,
    defaults: BTreeMap<&'static str, &'static str>,
    pub args: Vec<Vec<u8>>,
    /// The words after `--`, for commands that run a program.
    pub program: Option<Vec<OsString>>,
}

impl ParsedArgs {
    fn new(flags: &[&'static Flag], matches: &clap::ArgMatches) -> Self {
        let mut given = Self::default();
        for flag in flags {
            given.defaults.insert(flag.name, flag.default);
            if matches.value_source(flag.name) == Some(ValueSource::CommandLine) {
                let values: Vec<_> = matches.get_many::<String>(flag.name).into_iter().flatten().cloned().collect();
                given.values.insert(
                    flag.name,
                    if flag.kind == FlagKind::List {
                        values.join(",")
                    } else {
                        values.last().cloned().unwrap_or_default()
                    },
                );
            }
        }
        let all = |id| matches.try_get_many::<OsString>(id).ok().flatten();
        given.args = all("args").into_iter().flatten().map(|arg| arg.as_bytes().to_vec()).collect();
        given.program = all("program").map(|program| program.cloned().collect());
        given
    }

    /// Sets an empty program if the command line ends with `--`. The parser `clap` does not report this case.
    fn set_empty_program(&mut self, command: &Command, ends_with_separator: bool) {
        if command.runs_program && ends_with_separator {
            self.program.get_or_insert_default();
        }
    }

    /// Returns whether the flag was set, even if its value is the default.
    pub fn is_set(&self, flag: &str) -> bool {
        self.values.contains_key(flag)
    }

    pub fn set(&mut self, flag: &'static str, value: String) {
        self.values.insert(flag, value);
    }

    pub fn text(&self, flag: &str) -> &str {
        let default = || self.defaults.get(flag).copied().unwrap_or_else(|| panic!("the command has no flag {flag}"));
        self.values.get(flag).map_or_else(default, String::as_str)
    }

    pub fn list(&self, flag: &str) -> Vec<String> {
        self.text(flag).split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    /// Returns whether the user has turned this flag on. Returns false if the command does not have the flag.
    pub fn is_on_if_present(&self, flag: &str) -> bool {
        self.values.get(flag).is_some_and(|value| go::parse_bool(value) == Ok(true))
    }

    pub fn is_on(&self, flag: &str) -> bool {
        go::parse_bool(self.text(flag)).unwrap_or_default()
    }

    pub fn int(&self, flag: &str) -> i64 {
        go::parse_int(self.text(flag), 0).unwrap_or_default()
    }

    pub fn uint(&self, flag: &str) -> u64 {
        go::parse_uint(self.text(flag), 0).unwrap_or_default()
    }

    pub fn duration(&self, flag: &str) -> GoDuration {
        self.text(flag).parse().unwrap_or_default()
    }

    /// Returns an argument as text. Bytes that are not valid UTF-8 are replaced.
    pub fn arg(&self, index: usize) -> String {
        self.args.get(index).map(|arg| String::from_utf8_lossy(arg).into_owned()).unwrap_or_default()
    }
}

/// A parsed command line, which is passed to the function that runs the command.
#[derive(Clone, Debug)]
pub struct Call {
    /// The name of the tool to which the command belongs, such as `etcdctl`.
    pub tool: &'static str,
    /// The flags and arguments that the user has given.
    pub given: ParsedArgs,
}

pub enum ParsedCommandLine {
    HelpPage(String),
    Run(Call, Task),
}

fn clap_command(command: &'static Command) -> clap::Command {
    let mut clap = clap::Command::new(command.name())
        .about(command.about)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .disable_version_flag(true)
        .args_override_self(true)
        .args(command.flags.iter().map(Flag::arg))
        .args(command.shared_flags.iter().map(|flag| flag.arg().global(true)));
    if matches!(command.action, Action::Group(_) | Action::Sections(_)) {
        return clap.infer_subcommands(true).subcommands(command.commands().map(clap_command));
    }
    let args =
        |name| Arg::new(name).num_args(0..).action(ArgAction::Append).value_parser(clap::value_parser!(OsString));
    clap = clap.arg(args("args"));
    if command.runs_program { clap.arg(args("program").last(true)) } else { clap }
}

/// Creates the parser for all commands of a tool. Also used to generate shell completions.
pub fn parser(root: &'static Command) -> clap::Command {
    let help = Arg::new("help").long("help").short('h').action(ArgAction::SetTrue).global(true).help("show this page");
    clap_command(root).arg(help)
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
        let has_value = arg.contains('=') || is_short && name.len() > 1;
        let is_named =
            |flag: &&Flag| if is_short { flag.short.is_some_and(|c| name == c.to_string()) } else { flag.name == name };
        let flag = path.iter().flat_map(|command| command.shared_flags.iter().chain(command.flags)).find(is_named);
        // An unknown flag belongs to a command that comes later in `args`. Assume that the flag has a value.
        let is_switch = flag.map_or(name == "help" || name == "h", |flag| flag.kind == FlagKind::Switch);
        if !has_value && !is_switch {
            others.extend(args.next().cloned());
        }
    }
    others.extend(args.cloned());
    (path, others)
}

/// Parses a command line. `args` does not include the name of the program.
pub fn parse(root: &'static Command, args: &[OsString]) -> Result<ParsedCommandLine, Exit> {
    if args.first().is_some_and(|arg| arg == "help") {
        return Ok(ParsedCommandLine::HelpPage(help(&split_command_path(root, &args[1..]).0)));
    }
    let (path, others) = split_command_path(root, args);
    let command = path[path.len() - 1];
    let ends_with_separator = others.last().is_some_and(|last| last == "--");
    let names = path[1..].iter().map(|command| OsString::from(command.name()));
    let matches = match parser(root).no_binary_name(true).try_get_matches_from(names.chain(others)) {
        Ok(matches) => matches,
        Err(error) => return convert_error(root, &path, &error),
    };
    let mut leaf = &matches;
    while let Some((_, inner)) = leaf.subcommand() {
        leaf = inner;
    }
    let (task, is_remote) = match command.action {
        _ if leaf.get_flag("help") => return Ok(ParsedCommandLine::HelpPage(help(&path))),
        Action::Group(_) | Action::Sections(_) => return Ok(ParsedCommandLine::HelpPage(help(&path))),
        Action::Local(task) => (task, false),
        Action::Remote(task) => (task, true),
    };
    let inherited: Vec<&Flag> = path.iter().flat_map(|command| command.shared_flags).collect();
    let flags: Vec<&Flag> = command.flags.iter().chain(inherited.iter().copied()).collect();
    let mut given = ParsedArgs::new(&flags, leaf);
    given.set_empty_program(command, ends_with_separator);
    if is_remote {
        let variables = std::env::vars_os();
        let texts = variables.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        read_environment(&inherited, &mut given, texts)?;
    }
    Ok(ParsedCommandLine::Run(Call { tool: root.name(), given }, task))
}

/// Parses one line of the input for a transaction or an interactive watch.
pub fn parse_line(command: &'static Command, words: Vec<Vec<u8>>) -> Result<ParsedArgs, String> {
    let flags: Vec<&Flag> = command.flags.iter().collect();
    let ends_with_separator = words.last().is_some_and(|last| last == b"--");
    let words = words.into_iter().map(OsString::from_vec);
    match clap_command(command).no_binary_name(true).try_get_matches_from(words) {
        Ok(matches) => {
            let mut given = ParsedArgs::new(&flags, &matches);
            given.set_empty_program(command, ends_with_separator);
            Ok(given)
        }
        Err(error) => Err(describe_error(&error)),
    }
}

/// Sets flags from environment variables such as `ETCDCTL_ENDPOINTS`.
fn read_environment(
    flags: &[&'static Flag],
    given: &mut ParsedArgs,
    variables: impl Iterator<Item = (String, String)>,
) -> Result<(), Exit> {
    // These variables belong to no flag. The command `watch` reads them.
    let watch_variables = ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];
    for (variable, value) in variables.filter(|(variable, value)| variable.starts_with("ETCDCTL_") && !value.is_empty())
    {
        let name = variable["ETCDCTL_".len()..].to_lowercase().replace('_', "-");
        match flags.iter().find(|flag| flag.name == name) {
            Some(flag) if given.is_set(flag.name) => {
                let text = "conflicting environment variable: the flag is set as well; unset one of them";
                eprintln!(r#"{{"level":"fatal","msg":"{text}","environment-variable":"{variable}"}}"#);
                return Err(Exit { code: FAILED, ..Exit::default() });
            }
            // Use the value if it is valid. Otherwise ignore the environment variable.
            Some(flag) if flag.check(&value).is_ok() => given.set(flag.name, value),
            Some(_) => {}
            None if watch_variables.contains(&&*variable) => {}
            None => eprintln!(
                r#"{{"level":"warn","msg":"unrecognized environment variable","environment-variable":"{}"}}"#,
                variable.escape_default()
            ),
        }
    }
    Ok(())
}

/// Converts an error of the parser to the output of etcd's tools. `actdctl` also suggests commands of a group, and flags.
fn convert_error(root: &Command, path: &[&'static Command], error: &clap::Error) -> Result<ParsedCommandLine, Exit> {
    let (command, is_actdctl) = (path[path.len() - 1], root.name() == "actdctl");
    if error.kind() == ErrorKind::InvalidSubcommand {
        // Like etcd's tools, print the help page if a command within a group is unknown. Scripts use this to check
        // which commands exist.
        if path.len() > 1 && !is_actdctl {
            return Ok(ParsedCommandLine::HelpPage(help(path)));
        }
        let unknown = error_context(error, ContextKind::InvalidSubcommand).unwrap_or_default();
        let names = path.iter().map(|command| command.name()).collect::<Vec<_>>().join(" ");
        let similar = suggestions(&unknown, command.commands().map(Command::name));
        let text = format!("unknown command {unknown:?} for {names:?}\n{similar}Run '{names} --help' for usage.");
        return Err(Exit::failed(text));
    }
    let mut text = describe_error(error);
    if is_actdctl && let Some(unknown) = text.strip_prefix("unknown flag: --") {
        let flags = command.flags.iter().chain(path.iter().flat_map(|command| command.shared_flags));
        let similar = suggestions(unknown, flags.map(|flag| flag.name)).replace('\t', "\t--");
        text = format!("{text}\n{similar}");
        text.pop();
    }
    Err(Exit { code: FAILED, text, usage: usage(path) + "\n" })
}

/// Lists the names that are similar to `unknown`. They begin with it, or differ in at most two letters, as in etcd's
/// tools. Returns an empty text if there are none.
fn suggestions(unknown: &str, names: impl Iterator<Item = &'static str>) -> String {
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

/// Formats the list of flags on a help page. Adds the flag `--help` if the name of a command is given.
fn flag_lines<'a>(flags: impl Iterator<Item = &'a Flag>, command_name: Option<&str>) -> String {
    let mut rows: Vec<(&str, String, String)> =
        flags.map(|flag| (flag.name, flag.synopsis(), flag.description())).collect();
    if let Some(name) = command_name {
        rows.push(("help", "  -h, --help".to_owned(), format!("help for {name}")));
    }
    rows.sort();
    let width = rows.iter().map(|(_, synopsis, _)| synopsis.len()).max().unwrap_or(0) + 3;
    rows.iter().map(|(_, synopsis, text)| format!("{synopsis:width$}{text}\n")).collect()
}

fn usage(path: &[&'static Command]) -> String {
    let command = path[path.len() - 1];
    let names = path.iter().map(|command| command.name()).collect::<Vec<_>>().join(" ");
    let mut text = "Usage:\n".to_owned();
    if command.commands().next().is_none() {
        _ = writeln!(text, "  {names}{} [flags]", &command.usage[command.name().len()..]);
    } else {
        _ = writeln!(text, "  {names} [command]");
        for (heading, commands) in command.sections_of_group() {
            _ = writeln!(text, "\n{heading}");
            for command in commands {
                let about = command.about.lines().next().unwrap_or_default();
                _ = writeln!(text, "  {:<11} {about}", command.name());
            }
        }
    }
    let is_root = path.len() == 1;
    // Only etcdutl lists the global flags on its help pages. The other tools print them with the command `options`.
    let shown_flags = if is_root && command.name() != "etcdutl" { &[][..] } else { command.shared_flags };
    if !is_root || !shown_flags.is_empty() {
        text += "\nFlags:\n";
        text += &flag_lines(command.flags.iter().chain(shown_flags), Some(command.name()));
    }
    let skipped_groups = if path[0].name() == "etcdutl" { 0 } else { 1 };
    let inherited: Vec<&Flag> =
        path[..path.len() - 1].iter().skip(skipped_groups).flat_map(|group| group.shared_flags).collect();
    if !inherited.is_empty() {
        text += "\nGlobal Flags:\n";
        text += &flag_lines(inherited.into_iter(), None);
    }
    text
}

fn help(path: &[&'static Command]) -> String {
    let (root, command) = (path[0], path[path.len() - 1]);
    let names = path.iter().map(|command| command.name()).collect::<Vec<_>>().join(" ");
    let mut text = format!("{}\n\n{}", command.about, usage(path));
    if command.commands().next().is_some() {
        _ = writeln!(text, "\nUse \"{names} [command] --help\" for more information about a command.");
    }
    if root.find("options").is_some() {
        _ = writeln!(
            text,
            "Use \"{} options\" for a list of global command-line options (applies to all commands).",
            root.name()
        );
    }
    text
}

/// Formats the global flags for the command `options`.
pub fn global_flags_text(flags: &'static [Flag]) -> String {
    flag_lines(flags.iter(), None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(line: &str) -> Exit {
        error_of(&super::super::ETCDCTL, line)
    }

    fn error_of(tool: &'static Command, line: &str) -> Exit {
        let args: Vec<OsString> = line.split(' ').map(Into::into).collect();
        match parse(tool, &args) {
            Err(exit) => exit,
            Ok(_) => panic!("{line} is accepted"),
        }
    }

    fn given(line: &str) -> ParsedArgs {
        let args: Vec<OsString> = line.split(' ').map(Into::into).collect();
        match parse(&super::super::ETCDCTL, &args) {
            Ok(ParsedCommandLine::Run(call, _)) => call.given,
            Ok(ParsedCommandLine::HelpPage(text)) => panic!("{line} prints {text}"),
            Err(exit) => panic!("{line} is refused: {exit:?}"),
        }
    }

    #[test]
    fn invalid_command_lines_get_the_errors_of_etcdctl() {
        for (line, text) in [
            ("put --nosuchflag k v", "unknown flag: --nosuchflag"),
            ("put k -v", "unknown shorthand flag: 'v' in -v"),
            (
                "get --limit abc k",
                r#"invalid argument "abc" for "--limit" flag: strconv.ParseInt: parsing "abc": invalid syntax"#,
            ),
            ("get k --limit", "flag needs an argument: --limit"),
        ] {
            let exit = error(line);
            assert_eq!((exit.code, &exit.text[..]), (1, text), "{line}");
            assert!(exit.usage.starts_with("Usage:\n  etcdctl "), "{}", exit.usage);
        }
        let unknown = error("gett k");
        assert!(unknown.text.starts_with("unknown command \"gett\" for \"etcdctl\"\n\nDid you mean this?\n\tget\n"));
    }

    #[test]
    fn similar_commands_and_flags_are_suggested() {
        let end = "Run 'etcdctl --help' for usage.";
        for (typed, similar) in [("gte", "\nDid you mean this?\n\tget\n\n"), ("nothing", "")] {
            let expected = format!("unknown command {typed:?} for \"etcdctl\"\n{similar}{end}");
            assert_eq!(error(typed).text, expected);
        }
        assert_eq!(error("get --prefx k").text, "unknown flag: --prefx", "etcdctl suggests no flags");
        let actdctl = |line| error_of(&super::super::ACTDCTL, line).text;
        assert_eq!(
            actdctl("endpoint staus"),
            "unknown command \"staus\" for \"actdctl endpoint\"\n\nDid you mean this?\n\tstatus\n\n\
             Run 'actdctl endpoint --help' for usage."
        );
        assert_eq!(actdctl("get --prefx k"), "unknown flag: --prefx\n\nDid you mean this?\n\t--prefix\n");
        assert_eq!(actdctl("get --endpoint=a k"), "unknown flag: --endpoint\n\nDid you mean this?\n\t--endpoints\n");
        assert_eq!(actdctl("get --nothing k"), "unknown flag: --nothing");
    }

    #[test]
    fn help_mentions_the_options_command_only_if_the_tool_has_it() {
        static WITHOUT_OPTIONS: Command = Command::new("tool", "");
        for (root, is_mentioned) in [(&super::super::ETCDCTL, true), (&WITHOUT_OPTIONS, false)] {
            let text = help(&[root]);
            assert_eq!(text.contains(&format!("Use \"{} options\"", root.name())), is_mentioned, "{text}");
        }
    }

    #[test]
    fn flags_and_arguments_may_be_mixed() {
        let line = given("--endpoints a:1 put k --lease=1f v --prev-kv --endpoints b:1 -w json");
        assert_eq!(line.args, [b"k", b"v"]);
        assert_eq!((line.text("lease"), line.is_on("prev-kv"), line.text("write-out")), ("1f", true, "json"));
        assert_eq!(line.list("endpoints"), ["a:1", "b:1"]);
        assert_eq!(given("put -- -k --v").args, [b"-k".to_vec(), b"--v".to_vec()]);
        assert!(!given("put k v --prev-kv=false").is_on("prev-kv"));
        assert_eq!(given("get k --rev -5").int("rev"), -5);
        assert_eq!(given("compact 5").args, [b"5"]);
        let early = given("--consistency s -w json get k --limit=3");
        assert_eq!((early.text("consistency"), early.int("limit"), early.args.len()), ("s", 3, 1));
        let watch = given("watch k -- echo --x");
        assert_eq!((watch.args.len(), watch.program), (1, Some(vec!["echo".into(), "--x".into()])));
    }

    #[test]
    fn environment_variables_set_global_flags() {
        let variable = |name: &str, value: &str| std::iter::once((name.to_owned(), value.to_owned()));
        let flags: Vec<&Flag> = super::super::connect::GLOBAL_FLAGS.iter().collect();
        let mut line = given("get k --endpoints a:1");
        read_environment(&flags, &mut line, variable("ETCDCTL_DIAL_TIMEOUT", "3s")).unwrap();
        assert_eq!(line.text("dial-timeout"), "3s");
        read_environment(&flags, &mut line, variable("ETCDCTL_COMMAND_TIMEOUT", "abc")).unwrap();
        assert_eq!(line.text("command-timeout"), "5s");
        let conflict = read_environment(&flags, &mut line, variable("ETCDCTL_ENDPOINTS", "a:1")).unwrap_err();
        assert_eq!(conflict.code, 1);
    }
}
