//! The tree of commands, and the functions that run them.

use std::{ffi::OsString, pin::Pin};

use clap::{Arg, ArgMatches, Args};

use crate::{Exit, flags::flags_of};

/// A command, or a group of commands.
#[derive(Clone, Copy)]
pub struct Command {
    /// The name of the command, followed by its arguments as the usage line shows them: `get [options] <key>`.
    pub(crate) usage: &'static str,
    pub(crate) about: &'static str,
    /// Flags of all commands in the group.
    pub(crate) shared_flags: fn() -> Vec<Arg>,
    pub(crate) runs_program: bool,
    pub(crate) action: Action,
}

#[derive(Clone, Copy)]
pub(crate) enum Action {
    Group(&'static [&'static Command]),
    Sections(&'static [Section]),
    Local(fn() -> Task),
    Remote(fn() -> Task),
}

/// A heading on the help page, and the commands below it.
type Section = (&'static str, &'static [&'static Command]);

impl Command {
    pub const fn new(usage: &'static str, about: &'static str) -> Self {
        Self { usage, about, shared_flags: Vec::new, runs_program: false, action: Action::Group(&[]) }
    }

    /// Sets flags that all commands in this group accept. To read them, a command flattens `F` into its own flags.
    pub const fn shared_flags<F: Args>(self) -> Self {
        Self { shared_flags: flags_of::<F>, ..self }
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
    pub const fn local(self, task: fn() -> Task) -> Self {
        Self { action: Action::Local(task), ..self }
    }

    /// A command that connects to a cluster. Its global flags can also be set with environment variables such as
    /// `ETCDCTL_ENDPOINTS`.
    pub const fn remote(self, task: fn() -> Task) -> Self {
        Self { action: Action::Remote(task), ..self }
    }

    pub fn name(&self) -> &'static str {
        self.usage.split(' ').next().unwrap_or_default()
    }

    /// Returns the flags of this command, except those that it inherits from its groups.
    pub(crate) fn own_flags(&self, inherited: &[Arg]) -> Vec<Arg> {
        let (Action::Local(task) | Action::Remote(task)) = self.action else { return Vec::new() };
        task().flags.into_iter().filter(|flag| inherited.iter().all(|other| other.get_id() != flag.get_id())).collect()
    }

    pub(crate) fn sections_of_group(&self) -> Vec<Section> {
        match self.action {
            Action::Group(commands) => vec![("Available Commands:", commands)],
            Action::Sections(sections) => sections.to_vec(),
            Action::Local(_) | Action::Remote(_) => Vec::new(),
        }
    }

    pub(crate) fn commands(&self) -> impl Iterator<Item = &'static Command> {
        self.sections_of_group().into_iter().flat_map(|(_, commands)| commands.iter().copied())
    }

    /// Finds a command by its name or by an unambiguous prefix of its name.
    pub(crate) fn find(&self, name: &str) -> Option<&'static Command> {
        let mut matching = self.commands().filter(|command| command.name().starts_with(name));
        let exact = self.commands().find(|command| command.name() == name);
        exact.or_else(|| matching.next().filter(|_| matching.next().is_none()))
    }
}

/// Returns the flags that the groups in `path` share with their commands.
pub(crate) fn shared_flags(path: &[&Command]) -> Vec<Arg> {
    path.iter().flat_map(|command| (command.shared_flags)()).collect()
}

/// Returns the names of the commands in `path`, such as `etcdctl endpoint status`.
pub(crate) fn full_name(path: &[&Command]) -> String {
    path.iter().map(|command| command.name()).collect::<Vec<_>>().join(" ")
}

/// The function that runs a command, and its flags.
pub struct Task {
    flags: Vec<Arg>,
    pub(crate) prepare: Box<Prepare>,
}

type Prepare = dyn FnOnce(Arguments, &ArgMatches) -> Result<Run, clap::Error>;

/// A command that is ready to run.
pub(crate) type Run = Pin<Box<dyn Future<Output = Result<(), Exit>>>>;

impl Task {
    /// A task without flags of its own.
    pub fn new<C: FromCommandLine, R>(run: impl FnOnce(C) -> R + 'static) -> Self
    where
        R: Future<Output = Result<(), Exit>> + 'static,
    {
        Self::with_flags(|call, (): ()| run(call))
    }

    /// A task whose flags are the fields of `F`.
    pub fn with_flags<C: FromCommandLine, F: Args, R>(run: impl FnOnce(C, F) -> R + 'static) -> Self
    where
        R: Future<Output = Result<(), Exit>> + 'static,
    {
        let prepare = |given, matches: &ArgMatches| {
            Ok(Box::pin(run(C::from_command_line(given, matches)?, F::from_arg_matches(matches)?)) as Run)
        };
        Self { flags: flags_of::<F>(), prepare: Box::new(prepare) }
    }
}

/// The first parameter of a task: the arguments, or a type that also contains the global flags of a tool.
pub trait FromCommandLine: Sized {
    fn from_command_line(given: Arguments, matches: &ArgMatches) -> Result<Self, clap::Error>;
}

/// The words of a command line that are not flags.
#[derive(Clone, Debug)]
pub struct Arguments {
    /// The name of the tool to which the command belongs, such as `etcdctl`.
    pub tool: &'static str,
    pub args: Vec<Vec<u8>>,
    /// The words after `--`, for commands that run a program.
    pub program: Option<Vec<OsString>>,
}

impl Arguments {
    /// Returns an argument as text. Bytes that are not valid UTF-8 are replaced.
    pub fn arg(&self, index: usize) -> String {
        self.args.get(index).map(|arg| String::from_utf8_lossy(arg).into_owned()).unwrap_or_default()
    }

    /// Fails with `error` unless there are exactly `count` arguments.
    pub fn expect_args(&self, count: usize, error: &str) -> Result<(), Exit> {
        if self.args.len() == count { Ok(()) } else { Err(Exit::bad_args(error)) }
    }
}

impl FromCommandLine for Arguments {
    fn from_command_line(given: Arguments, _: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(given)
    }
}
