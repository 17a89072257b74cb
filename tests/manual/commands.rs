//! Generates the reference of `actdctl` from its help. Also checks that the commands and flags in the manual exist,
//! which covers the commands that no test can run because they need other machines.

use std::{process::Command, sync::LazyLock};

use actd_config::flags;

use super::{check_generated, code_of, written_pages};

/// Flags that the manual names although neither program has them.
const FLAGS_OF_OTHER_PROGRAMS: [&str; 4] =
    ["--etcd-servers", "--features", "--force-conflicts", "--experimental-leasing-prefix"];

struct Help {
    /// The words after `actdctl`.
    path: Vec<String>,
    text: String,
    subcommands: Vec<Help>,
}

static HELP: LazyLock<Help> = LazyLock::new(|| Help::of(Vec::new()));
static OPTIONS: LazyLock<String> = LazyLock::new(|| output_of(&["options".to_owned()]));

fn output_of(args: &[String]) -> String {
    let output = Command::new(common::actdctl()).args(args).output().expect("run the tool");
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

impl Help {
    fn of(path: Vec<String>) -> Self {
        let text = output_of(&[&path[..], &["--help".to_owned()]].concat());
        // In the help of a group, the lists of commands follow the usage. Each has a heading.
        let lists = text.split_once(" [command]\n\n").map_or("", |(_, rest)| rest).split("\n\n");
        let rows = lists.filter(|list| !list.contains("Flags:\n")).flat_map(|list| list.lines().skip(1));
        let names = rows.filter_map(|row| row.strip_prefix("  ")?.split(' ').next());
        let subcommands = names.map(|name| Self::of([&path[..], &[name.to_owned()]].concat())).collect();
        Self { path, text, subcommands }
    }

    /// Returns this command and all below it.
    fn all(&self) -> Vec<&Help> {
        std::iter::once(self).chain(self.subcommands.iter().flat_map(Help::all)).collect()
    }

    /// Returns the help without the parts that are the same for all commands.
    fn own_text(&self) -> String {
        let lines = self.text.lines().filter(|line| !line.starts_with("Use \"") && !line.contains("-h, --help"));
        let text: String = lines.map(|line| format!("{}\n", line.trim_end())).collect();
        text.replace("\nFlags:\n\n", "\n").trim_end().trim_end_matches("Flags:").trim_end().to_owned()
    }

    /// Returns the first of `words` that is neither a command nor a flag, although it looks like one.
    fn find_unknown<'a>(&self, words: &[&'a str]) -> Option<&'a str> {
        let command_at = words.iter().position(|word| !word.starts_with('-'));
        if let Some(at) = command_at.filter(|_| !self.subcommands.is_empty()) {
            if let Some(command) = self.subcommands.iter().find(|command| command.path[self.path.len()] == words[at]) {
                return command.find_unknown(&[&words[..at], &words[at + 1..]].concat());
            }
            // This group also takes the name of an actor or a gate.
            let takes_names = self.path == ["actors"];
            if !takes_names && words[at].bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-') {
                return Some(words[at]);
            }
        }
        flags_in(words).find(|flag| !lists_flag(&self.text, flag) && !lists_flag(&OPTIONS, flag))
    }
}

fn lists_flag(help: &str, flag: &str) -> bool {
    flag == "--help" || help.contains(&format!(" {flag} "))
}

/// Returns the long flags among `words`, without their values.
fn flags_in<'a>(words: &[&'a str]) -> impl Iterator<Item = &'a str> {
    let flags = words.iter().filter_map(|word| word.split('=').next());
    flags.filter(|flag| flag.starts_with("--") && !flag.ends_with('-') && flag.is_ascii())
}

/// Returns the first unknown command or flag in a line of shell code.
fn find_unknown(code: &str) -> Option<&str> {
    let is_server_flag = |flag: &str| flag == "--help" || flags::find(&flag[2..]).is_some();
    code.split(" # ").next()?.split(['|', ';', '&', '(', ')', '\'', '"']).find_map(|command| {
        let words: Vec<&str> = command.split_whitespace().collect();
        let program_at = words.iter().position(|word| ["actd", "actdctl"].contains(word));
        let args = &words[program_at.map_or(0, |at| at + 1)..];
        // The words after `--` are another program.
        let args = args.split(|word| *word == "--").next()?;
        match program_at.map(|at| words[at]) {
            Some("actdctl") => HELP.find_unknown(args),
            Some(_) if args.first()?.starts_with('-') => flags_in(args).find(|flag| !is_server_flag(flag)),
            None if code.starts_with("--") => flags_in(args).find(|flag| {
                let is_tool_flag = || HELP.all().iter().any(|help| lists_flag(&help.text, flag));
                !(is_server_flag(flag)
                    || lists_flag(&OPTIONS, flag)
                    || FLAGS_OF_OTHER_PROGRAMS.contains(flag)
                    || is_tool_flag())
            }),
            _ => None,
        }
    })
}

#[test]
fn command_reference_is_current() {
    let mut text = String::new();
    for command in &HELP.subcommands {
        let name = &command.path[0];
        text += &format!("{}[{name}](#{name})", if text.is_empty() { "" } else { " · " });
    }
    text += &format!("\n\n## Flags of all commands\n\n```text\n{}\n```\n", OPTIONS.trim_end());
    for help in HELP.all().into_iter().skip(1) {
        let level = if help.path.len() == 1 { "##" } else { "###" };
        text += &format!("\n{level} {}\n\n```text\n{}\n```\n", help.path.join(" "), help.own_text());
    }
    check_generated("commands.md", &text);
}

#[test]
fn the_manual_names_only_commands_and_flags_that_exist() {
    let mut unknown = Vec::new();
    for (name, page) in written_pages() {
        for code in code_of(&page) {
            unknown.extend(find_unknown(&code).map(|word| format!("{name}: {word} in {code}")));
        }
    }
    assert!(unknown.is_empty(), "{unknown:#?}");
}

#[test]
fn misspelled_commands_and_flags_are_found() {
    assert_eq!(find_unknown("actdctl --endpoints=a member add d --peer-urls=b | grep --count x"), None);
    assert_eq!(find_unknown("true; actdctl member lsit"), Some("lsit"));
    assert_eq!(find_unknown("actdctl member list --peer-urls=b"), Some("--peer-urls"));
    assert_eq!(find_unknown("actd --name=a --data-directory=b"), Some("--data-directory"));
    assert_eq!(find_unknown("--stand-by"), Some("--stand-by"));
}
