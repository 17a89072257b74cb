//! Loads the configuration from the command line and the environment, or from a file. Decides which source takes
//! precedence, and with which message and exit code the program ends if the configuration is invalid. `flags` parses
//! values, and `validate` contains the rules.

use std::{collections::BTreeSet, io};

use actd_kit::{
    go::syntax::{CommandLine, NextPart, ParsedFlag},
    logs::{Notice, secrets},
};

use super::{Config, file, flags, help, validate};

/// The action for a valid command line.
#[derive(Clone, Debug)]
pub enum StartupAction {
    /// Start the server, after logging the notices in this order.
    Run(Box<Config>, Vec<Notice>),
    /// Print these texts and exit.
    Print { stdout: String, stderr: String, code: i32 },
}

/// An invalid configuration: log the notices, print the text and exit with the code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    pub notices: Vec<Notice>,
    /// Whether `--log-format` was set. If not, messages on a terminal have a readable text format.
    pub log_format_is_set: bool,
    pub stderr: String,
    pub code: i32,
}

/// Source of the settings. As in etcd, some rules depend on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    FlagsAndVariables,
    File,
}

/// A configuration that is being loaded.
pub(crate) struct Draft {
    pub config: Config,
    pub source: Source,
    /// Names of the flags that were set, from any source.
    pub flags_set: BTreeSet<&'static str>,
    pub notices: Vec<Notice>,
}

impl Draft {
    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.flags_set.contains(name)
    }

    fn into_exit(mut self, last_notice: Notice) -> Exit {
        self.notices.push(last_notice);
        let log_format_is_set = self.is_set("log-format");
        Exit { notices: self.notices, log_format_is_set, stderr: String::new(), code: 1 }
    }

    #[track_caller]
    fn reject(self, error: impl Into<String>) -> Exit {
        self.into_exit(Notice::warn("failed to verify flags").with("error", error))
    }
}

/// Loads the configuration. `args` are the arguments without the program name, `env` is the whole environment, and
/// `read_file` reads the configuration file if there is one.
pub fn load(
    args: impl IntoIterator<Item = String>,
    env: impl IntoIterator<Item = (String, String)>,
    read_file: impl FnOnce(&str) -> io::Result<String>,
) -> Result<StartupAction, Exit> {
    let config = Config::default();
    let mut draft =
        Draft { config, source: Source::FlagsAndVariables, flags_set: BTreeSet::new(), notices: Vec::new() };
    match apply_flags(&mut draft, args.into_iter()) {
        Ok(rest) => {
            if let Some(word) = rest.first() {
                let error = format!("{word:?} is not a valid flag");
                return Err(draft.reject(error));
            }
        }
        Err(EarlyExit::ShortHelp) => {
            return Ok(StartupAction::Print { stdout: help::summary(), stderr: String::new(), code: 0 });
        }
        Err(EarlyExit::Help) => {
            return Ok(StartupAction::Print { stdout: help::all_flags(), stderr: help::usage(), code: 0 });
        }
        Err(EarlyExit::Invalid(message)) => {
            let stderr = format!("{message}\n{}", help::usage());
            return Err(Exit { notices: Vec::new(), log_format_is_set: false, stderr, code: 2 });
        }
    }
    if draft.config.print_version {
        return Ok(StartupAction::Print { stdout: help::version(), stderr: String::new(), code: 0 });
    }
    let env: Vec<(String, String)> = env.into_iter().filter(|(key, _)| key.starts_with("ETCD_")).collect();
    let mut draft = match config_file(&draft, &env) {
        Some(path) => apply_file(draft, &path, read_file)?,
        None => apply_variables(draft, env)?,
    };
    validate::derive_defaults(&mut draft);
    if let Err(error) = validate::check(&draft) {
        return Err(draft.reject(error));
    }
    validate::add_warnings(&mut draft);
    if let Err(error) = validate::check_supported(&draft.config) {
        return Err(draft.into_exit(Notice::fatal("cannot start the server").with("error", error)));
    }
    Ok(StartupAction::Run(Box::new(draft.config), draft.notices))
}

enum EarlyExit {
    ShortHelp,
    Help,
    Invalid(String),
}

/// Applies all flags and returns the remaining arguments.
fn apply_flags(draft: &mut Draft, args: impl Iterator<Item = String>) -> Result<Vec<String>, EarlyExit> {
    let mut line = CommandLine::new(args, |name| flags::find(name).map(flags::Flag::arity));
    loop {
        let ParsedFlag { name, value } = match line.next_flag() {
            NextPart::Flag(given) => given,
            NextPart::ShortHelp => return Err(EarlyExit::ShortHelp),
            NextPart::Help => return Err(EarlyExit::Help),
            NextPart::Invalid(message) => return Err(EarlyExit::Invalid(message)),
            NextPart::Rest(words) => return Ok(words),
        };
        let flag = flags::find(&name).expect("next_flag returns only known flags");
        let text = value.as_deref().unwrap_or("true");
        flag.kind.set(&mut draft.config, text).map_err(|reason| {
            EarlyExit::Invalid(match flag.kind {
                flags::Kind::Bool(_) => format!("invalid boolean value {text:?} for -{name}: {reason}"),
                _ => format!("invalid value {text:?} for flag -{name}: {reason}"),
            })
        })?;
        mark_as_set(draft, flag);
    }
}

fn mark_as_set(draft: &mut Draft, flag: &'static flags::Flag) {
    draft.flags_set.insert(flag.name);
    if matches!(flag.kind, flags::Kind::Ignored) {
        draft.notices.push(Notice::warn("flag is no longer supported, ignoring it").with("flag", flag.name));
    }
}

/// Path of the configuration file, if one is given.
fn config_file(draft: &Draft, env: &[(String, String)]) -> Option<String> {
    let flag = Some(&draft.config.config_file).filter(|path| !path.is_empty());
    let variable = || env.iter().find(|(key, value)| key == "ETCD_CONFIG_FILE" && !value.is_empty());
    flag.cloned().or_else(|| variable().map(|(_, path)| path.clone()))
}

fn apply_file(
    flags_draft: Draft,
    path: &str,
    read_file: impl FnOnce(&str) -> io::Result<String>,
) -> Result<Draft, Exit> {
    let mut config = Config::default();
    config.config_file = path.to_owned();
    // As in etcd, the flags of these two settings apply even if there is a configuration file.
    config.raft_read_timeout = flags_draft.config.raft_read_timeout;
    config.raft_write_timeout = flags_draft.config.raft_write_timeout;
    // These two flags also apply with a configuration file, but the file can override them.
    config.limits_file = flags_draft.config.limits_file;
    config.ignore_stored_limits = flags_draft.config.ignore_stored_limits;
    let mut draft = Draft { config, source: Source::File, flags_set: BTreeSet::new(), notices: flags_draft.notices };
    let text = match read_file(path) {
        Ok(text) => text,
        Err(error) => return Err(draft.reject(format!("open {path}: {}", io_reason(&error)))),
    };
    match file::apply(&text, &mut draft.config) {
        Ok(set) => draft.flags_set = set,
        Err(file::Error::Format(error)) => return Err(draft.reject(error)),
        Err(file::Error::Url(error)) => {
            let stderr = format!("{error}\n");
            return Err(Exit { notices: draft.notices, log_format_is_set: false, stderr, code: 1 });
        }
    }
    draft.notices.push(
        Notice::info("loaded the configuration file; other flags and environment variables are ignored")
            .with("path", path),
    );
    let unknown_keys = file::unknown_keys(&text);
    if !unknown_keys.is_empty() {
        let notice = Notice::warn("the configuration file has unknown settings, which have no effect");
        draft.notices.push(notice.with("settings", unknown_keys.join(", ")));
    }
    Ok(draft)
}

/// The reason of an I/O error, with the text that Go uses.
fn io_reason(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        io::ErrorKind::IsADirectory => "is a directory".to_owned(),
        _ => error.to_string(),
    }
}

/// Applies environment variables to flags that were not set on the command line. An error for an invalid value is
/// returned at the end, after the warnings about unknown variables.
fn apply_variables(mut draft: Draft, env: Vec<(String, String)>) -> Result<Draft, Exit> {
    let set_by_flags = draft.flags_set.clone();
    let mut used = BTreeSet::new();
    let mut invalid_value = None;
    // ETCD_VERSION would be the variable of the flag `--version`. As in etcd, it is ignored with a warning.
    let (special, env): (Vec<_>, Vec<_>) = env.into_iter().partition(|(key, _)| key == "ETCD_VERSION");
    for (key, value) in special {
        draft
            .notices
            .push(Notice::warn("cannot set special environment variable").with("key", key).with("value", value));
    }
    let mut sorted_flags: Vec<&'static flags::Flag> = flags::all().collect();
    sorted_flags.sort_by_key(|flag| flag.name);
    for flag in sorted_flags.into_iter().filter(|flag| !set_by_flags.contains(flag.name)) {
        let key = flag.env();
        let Some((_, value)) = env.iter().find(|(name, value)| *name == key && !value.is_empty()) else { continue };
        draft.notices.push(
            Notice::info("recognized and used environment variable")
                .with("variable-name", key.clone())
                .with("variable-value", secrets::hide(flag.name, value)),
        );
        match flag.kind.set(&mut draft.config, value) {
            Ok(()) => mark_as_set(&mut draft, flag),
            Err(reason) => invalid_value = Some(format!("invalid value {value:?} for {key}: {reason}")),
        }
        used.insert(key);
    }
    let shadowed: BTreeSet<String> =
        set_by_flags.iter().filter_map(|name| flags::find(name)).map(flags::Flag::env).collect();
    for (key, _) in &env {
        if shadowed.contains(key) {
            let message = "conflicting environment variable is shadowed by corresponding command-line flag \
                           (either unset environment variable or disable flag))";
            return Err(draft.into_exit(Notice::fatal(message).with("environment-variable", key.clone())));
        }
        if !used.contains(key) {
            // The value may be a password, for example of `ETCD_ROOT_PASSWORD`, which some container images use.
            draft
                .notices
                .push(Notice::warn("unrecognized environment variable").with("environment-variable", key.clone()));
        }
    }
    match invalid_value {
        Some(error) => Err(draft.reject(error)),
        None => Ok(draft),
    }
}
