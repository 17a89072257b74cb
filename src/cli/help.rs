//! Help pages in the format of etcd's tools.

use std::fmt::Write as _;

use clap::{Arg, Args};

use crate::{
    command::{Command, full_name, shared_flags},
    flags::{self, flags_of, type_name},
};

pub(crate) fn help(path: &[&'static Command]) -> String {
    let (root, command) = (path[0], path[path.len() - 1]);
    let names = full_name(path);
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

pub(crate) fn usage(path: &[&'static Command]) -> String {
    let command = path[path.len() - 1];
    let names = full_name(path);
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
    let shown_flags = if is_root && command.name() != "etcdutl" { Vec::new() } else { (command.shared_flags)() };
    if !is_root || !shown_flags.is_empty() {
        text += "\nFlags:\n";
        text += &flag_lines(&[command.own_flags(&shared_flags(path)), shown_flags].concat(), Some(command.name()));
    }
    let skipped_groups = if path[0].name() == "etcdutl" { 0 } else { 1 };
    let inherited = shared_flags(path.get(skipped_groups..path.len() - 1).unwrap_or_default());
    if !inherited.is_empty() {
        text += "\nGlobal Flags:\n";
        text += &flag_lines(&inherited, None);
    }
    text
}

/// Formats the flags of `F` as on a help page.
pub fn describe_flags<F: Args>() -> String {
    flag_lines(&flags_of::<F>(), None)
}

/// Formats the list of flags on a help page. Adds the flag `--help` if the name of a command is given.
fn flag_lines(flags: &[Arg], command_name: Option<&str>) -> String {
    let mut rows: Vec<_> = flags.iter().map(|flag| (flags::name(flag), synopsis(flag), description(flag))).collect();
    if let Some(name) = command_name {
        rows.push(("help", "  -h, --help".to_owned(), format!("help for {name}")));
    }
    rows.sort();
    let width = rows.iter().map(|(_, synopsis, _)| synopsis.len()).max().unwrap_or(0) + 3;
    rows.iter().map(|(_, synopsis, text)| format!("{synopsis:width$}{text}\n")).collect()
}

/// Returns the left column of the help page: the flag and the type of its value.
fn synopsis(flag: &Arg) -> String {
    let short = flag.get_short().map_or("    ".to_owned(), |short| format!("-{short}, "));
    let value = if flags::is_switch(flag) { String::new() } else { format!(" {}", type_name(flag)) };
    format!("  {short}--{}{value}", flags::name(flag))
}

fn description(flag: &Arg) -> String {
    let help = flags::help_text(flag);
    let default = flag.get_default_values().first().and_then(|value| value.to_str()).unwrap_or_default();
    match (type_name(flag), default) {
        (_, "") => help,
        ("string", _) => format!("{help} (default {default:?})"),
        (_, "0" | "0s" | "false") => help,
        ("strings", _) => format!("{help} (default [{default}])"),
        _ => format!("{help} (default {default})"),
    }
}
