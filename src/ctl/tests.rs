//! Tests of the command lines of all tools.

use super::*;

fn error(line: &str) -> Exit {
    error_of(&ETCDCTL, line)
}

fn error_of(tool: &'static Command, line: &str) -> Exit {
    let args: Vec<OsString> = line.split(' ').map(Into::into).collect();
    match parse(tool, &args, []) {
        Err(exit) => exit,
        Ok(_) => panic!("{line} is accepted"),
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
    let actdctl = |line| error_of(&ACTDCTL, line).text;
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
fn help_mentions_the_options_command() {
    let Ok(ParsedCommandLine::HelpPage(text)) = parse(&ETCDCTL, &[], []) else { panic!("there is no help page") };
    assert!(text.contains("Use \"etcdctl options\""), "{text}");
}

/// Finds invalid defaults, duplicate flags, and commands that need the global flags of another tool.
#[test]
fn every_command_gets_its_flags() {
    fn check(tool: &'static Command, command: &clap::Command, path: &[OsString]) {
        assert_eq!(parse(tool, path, []).err(), None, "{path:?}");
        for inner in command.get_subcommands() {
            check(tool, inner, &[path, &[inner.get_name().into()]].concat());
        }
    }
    for tool in [&ACTDCTL, &ETCDCTL, &ETCDUTL] {
        check(tool, &actd_cli::parser(tool), &[]);
    }
}
