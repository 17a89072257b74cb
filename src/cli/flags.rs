//! Turns the fields of a struct that derives `clap::Args` into flags with the syntax of Go's programs.
//!
//! The field `prev_kv` is the flag `--prev-kv`, and its doc comment is the help text. Its type is `bool`, `i64`, `u64`,
//! [`GoDuration`], `String`, or `Vec<String>` for a flag that may be repeated. No flag is required: without a
//! `default_value`, it defaults to false, zero or an empty text. Use `Option` to find out whether a flag was set.
//!
//! The attributes `default_value`, `short` and `help` are supported. Others have no effect.

use std::any::TypeId;

use actd_kit::go::GoDuration;
use clap::{Arg, ArgAction, ArgMatches, Args, builder::ValueParser};

use crate::go;

/// Returns the flags for the fields of `F`.
pub(crate) fn flags_of<F: Args>() -> Vec<Arg> {
    F::augment_args(clap::Command::new("")).get_arguments().map(flag_of).collect()
}

fn flag_of(field: &Arg) -> Arg {
    let (parser, zero): (ValueParser, _) = match type_name(field) {
        "bool" => (go::parse_bool.into(), "false"),
        "int" => ((|text: &str| go::parse_int(text, 0)).into(), "0"),
        "uint" => ((|text: &str| go::parse_uint(text, 0)).into(), "0"),
        "duration" => (field.get_value_parser().clone(), "0s"),
        _ => (field.get_value_parser().clone(), ""),
    };
    let flag = Arg::new(field.get_id())
        .long(field.get_id().as_str().replace('_', "-"))
        .short(field.get_short().map_or(clap::builder::Resettable::Reset, Into::into))
        .help(help_text(field))
        .value_parser(parser)
        .action(if type_name(field) == "strings" { ArgAction::Append } else { ArgAction::Set });
    // The derive macro marks a field as required if it has no default and cannot be empty.
    let flag = match field.get_default_values() {
        [] if field.is_required_set() || is_switch(field) => flag.default_value(zero),
        defaults => flag.default_values(defaults),
    };
    if is_switch(field) {
        flag.num_args(0..=1).require_equals(true).default_missing_value("true")
    } else {
        flag.num_args(1).allow_hyphen_values(true)
    }
}

/// Returns the name of a flag's type on a help page.
pub(crate) fn type_name(flag: &Arg) -> &'static str {
    match flag.get_value_parser().type_id() {
        id if id == TypeId::of::<bool>() => "bool",
        id if id == TypeId::of::<i64>() => "int",
        id if id == TypeId::of::<u64>() => "uint",
        id if id == TypeId::of::<GoDuration>() => "duration",
        _ if matches!(flag.get_action(), ArgAction::Append) => "strings",
        _ => "string",
    }
}

pub(crate) fn is_switch(flag: &Arg) -> bool {
    type_name(flag) == "bool"
}

pub(crate) fn name(flag: &Arg) -> &str {
    flag.get_long().unwrap_or_default()
}

pub(crate) fn help_text(flag: &Arg) -> String {
    flag.get_help().map(ToString::to_string).unwrap_or_default()
}

/// Splits a list at its commas, and drops empty items.
pub fn split_list(text: &str) -> Vec<String> {
    text.split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// Returns the ID of each flag of `F`, and its value as the user has written it.
pub fn values_as_text<F: Args>(matches: &ArgMatches) -> Vec<(String, String)> {
    let id_and_text = |flag: &Arg| {
        let values = matches.get_raw(flag.get_id().as_str()).into_iter().flatten();
        (flag.get_id().to_string(), values.map(|value| value.to_string_lossy()).collect::<Vec<_>>().join(","))
    };
    flags_of::<F>().iter().map(id_and_text).collect()
}
