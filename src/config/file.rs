//! Reads settings from a YAML or JSON file. Keys are nested and case-insensitive. As in etcd, unknown keys are ignored,
//! but a warning lists them.
//!
//! Unlike on the command line, values are typed: a number in quotes is rejected. Durations are whole nanoseconds.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use actd_client::admin::limits;
use actd_kit::{
    actor::tuning::{Setting, Tuning},
    go::GoDuration,
};
use serde_json::Value;

use super::{
    Config,
    flags::{self, Flag, Kind},
};

/// The sections with settings that can change at runtime, in the order of [`limits::Kind::ALL`].
const TUNING_SECTIONS: [&str; 4] = ["actors", "gates", "owners", "prefixes"];
/// A known key is suggested for an unknown one if their similarity is at least this, from 0 (different) to 1 (equal).
const SIMILARITY_MIN: f64 = 0.6;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The file is not YAML, or a value has the wrong type.
    Format(String),
    /// A URL is invalid. As in etcd, this error is printed to stderr and not logged.
    Url(String),
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::Format(text) | Self::Url(text)) = self;
        f.write_str(text)
    }
}

/// Applies the settings in `text` to `config`. Returns the names of the flags that were set.
pub(crate) fn apply(text: &str, config: &mut Config) -> Result<BTreeSet<&'static str>, Error> {
    let document = parse_document(text)?;
    let mut flags_set = BTreeSet::new();
    for flag in flags::all().filter(|flag| !flag.key.is_empty()) {
        let value = value_at(&document, flag.key)?;
        if is_unset(flag, value) {
            continue;
        }
        set_from_value(flag, config, value)?;
        flags_set.insert(flag.name);
    }
    config.tuning = tuning_in_document(&document)?;
    // As in etcd, a validity of 0 in a configuration file means the default of one year. On the command line, it means
    // 0 years.
    if config.self_signed_cert_validity_years == 0 {
        config.self_signed_cert_validity_years = 1;
    }
    Ok(flags_set)
}

/// Returns the keys in `text` that no flag has, each followed by the most similar known key. `text` must be a valid
/// configuration file.
pub(crate) fn unknown_keys(text: &str) -> Vec<String> {
    let known_keys: Vec<&str> = flags::all().map(|flag| flag.key).filter(|key| !key.is_empty()).collect();
    let mut unknown = Vec::new();
    collect_unknown_keys(&parse_document(text).unwrap_or_default(), "", &known_keys, &mut unknown);
    // Compare only the last parts, so that the section is found if it is missing or wrong.
    fn split(key: &str) -> (&str, &str) {
        key.rsplit_once('.').unwrap_or(("", key))
    }
    let similar_key = |key: &str| {
        let key = key.to_lowercase();
        let (section, name) = split(&key);
        let similarity = |known: &str| strsim::normalized_damerau_levenshtein(name, split(known).1);
        let rank = |known: &str| (similarity(known), split(known).0 == section);
        let best = known_keys.iter().rev().max_by(|a, b| rank(a).partial_cmp(&rank(b)).unwrap_or(Ordering::Equal));
        best.filter(|best| similarity(best) >= SIMILARITY_MIN)
    };
    let describe = |key: String| match similar_key(&key) {
        Some(similar) => format!("{key} (did you mean {similar}?)"),
        None => key,
    };
    unknown.into_iter().map(describe).collect()
}

/// Adds the paths of all unknown keys in `section` to `unknown`. `prefix` is the path of the section, with a dot at its
/// end.
fn collect_unknown_keys(section: &Value, prefix: &str, known_keys: &[&str], unknown: &mut Vec<String>) {
    for (key, value) in section.as_object().into_iter().flatten() {
        let path = format!("{prefix}{key}");
        let is_known = |known: &&str| known.eq_ignore_ascii_case(&path);
        let is_in_section = |known: &&str| {
            known.get(..=path.len()).is_some_and(|start| start.eq_ignore_ascii_case(&format!("{path}.")))
        };
        if known_keys.iter().any(is_in_section) {
            collect_unknown_keys(value, &format!("{path}."), known_keys, unknown);
        } else if !known_keys.iter().any(is_known) && !TUNING_SECTIONS.contains(&&*path.to_lowercase()) {
            unknown.push(path);
        }
    }
}

fn parse_document(text: &str) -> Result<Value, Error> {
    let options = serde_saphyr::options! {
        duplicate_keys: serde_saphyr::DuplicateKeyPolicy::LastWins,
        legacy_octal_numbers: true,
    };
    let document: Value = if text.trim().is_empty() {
        Value::Null
    } else {
        serde_saphyr::from_str_with_options(text, options)
            .map_err(|error| Error::Format(format!("error converting YAML to JSON: {error}")))?
    };
    if !matches!(document, Value::Object(_) | Value::Null) {
        return Err(Error::Format(format!(
            "the configuration file must contain a mapping of settings, not {}",
            describe(&document)
        )));
    }
    Ok(document)
}

/// Parses the settings that can change at runtime from a configuration file with the content `text`.
pub fn parse_tuning(text: &str) -> Result<Tuning, Error> {
    tuning_in_document(&parse_document(text)?)
}

/// Parses the content of `--limits-file`, which has only these settings.
pub fn parse_limits_file(text: &str) -> Result<Tuning, Error> {
    let document = parse_document(text)?;
    let mut sections = document.as_object().into_iter().flatten().map(|(section, _)| section);
    match sections.find(|section| !TUNING_SECTIONS.contains(&&*section.to_lowercase())) {
        Some(section) => Err(Error::Format(format!(
            "there is no section {section:?}; valid sections are {}",
            TUNING_SECTIONS.join(", ")
        ))),
        None => tuning_in_document(&document),
    }
}

/// Checks only the structure. A name or value that is refused later does not affect the others.
fn tuning_in_document(document: &Value) -> Result<Tuning, Error> {
    let mut tuning = Tuning::new();
    for (section, kind) in TUNING_SECTIONS.into_iter().zip(limits::Kind::ALL) {
        let names: Option<BTreeMap<String, BTreeMap<String, Value>>> =
            serde_json::from_value(value_at(document, section)?.clone())
                .map_err(|e| Error::Format(format!("the section {section:?} is invalid: {e}")))?;
        for (name, values) in names.unwrap_or_default() {
            for (key, value) in values.into_iter().filter(|(_, value)| !value.is_null() && value != "default") {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                tuning.push((Setting::new(kind, &name, &key), text));
            }
        }
    }
    Ok(tuning)
}

/// Returns the value at `path`, which consists of keys separated by dots. Returns null if there is none.
fn value_at<'a>(document: &'a Value, path: &str) -> Result<&'a Value, Error> {
    let mut value = document;
    let mut key_start = 0;
    for key in path.split('.') {
        value = match value {
            Value::Null => return Ok(&Value::Null),
            Value::Object(map) => map
                .get(key)
                .or_else(|| map.iter().find(|(name, _)| name.eq_ignore_ascii_case(key)).map(|(_, value)| value))
                .unwrap_or(&Value::Null),
            other => return Err(wrong_type(&path[..key_start - 1], "a mapping", other)),
        };
        key_start += key.len() + 1;
    }
    Ok(value)
}

/// Returns whether `value` leaves the setting at its default. This is the case for null and, with some kinds of flags,
/// also for an empty string.
fn is_unset(flag: &Flag, value: &Value) -> bool {
    let empty_is_unset = matches!(flag.kind, Kind::Urls(_) | Kind::Origins(_) | Kind::Words(_) | Kind::Choice { .. });
    value.is_null() || (empty_is_unset && value.as_str() == Some(""))
}

fn set_from_value(flag: &Flag, config: &mut Config, value: &Value) -> Result<(), Error> {
    let wrong = |expected| wrong_type(flag.key, expected, value);
    let text = || value.as_str().ok_or_else(|| wrong("a string"));
    match flag.kind {
        Kind::Text(field_of) | Kind::Choice { field_of, .. } => *field_of(config) = text()?.to_owned(),
        Kind::Bool(field_of) => *field_of(config) = value.as_bool().ok_or_else(|| wrong("true or false"))?,
        Kind::Uint(field_of) => *field_of(config) = parse_integer(flag, value, "a non-negative whole number")?,
        Kind::Uint32(field_of) => {
            *field_of(config) = parse_integer(flag, value, "a whole number from 0 to 4294967295")?
        }
        Kind::Int(field_of) => *field_of(config) = parse_integer(flag, value, "a whole number")?,
        Kind::Duration(field_of) => {
            *field_of(config) = GoDuration::from_nanos(parse_integer(flag, value, "a whole number of nanoseconds")?);
        }
        Kind::Urls(_) | Kind::Origins(_) => {
            // For `advertise-client-urls`, etcd's error message contains the name of another setting. Scripts may
            // search for this message, so actd writes the same one.
            let name = if flag.name == "advertise-client-urls" { "advertise-peer-urls" } else { flag.key };
            flag.kind
                .set(config, text()?)
                .map_err(|reason| Error::Url(format!("unexpected error setting up {name}: {reason}")))?;
        }
        Kind::Words(_) | Kind::FeatureGates => flag.kind.set(config, text()?).map_err(Error::Format)?,
        Kind::YamlList(field_of) => {
            *field_of(config) = serde_json::from_value(value.clone()).map_err(|_| wrong("a list of strings"))?;
        }
        Kind::Ignored => {}
    }
    Ok(())
}

/// Returns the value as an integer. Accepts floats without a fraction, such as `1e3`.
fn parse_integer<T: TryFrom<i128>>(flag: &Flag, value: &Value, expected: &str) -> Result<T, Error> {
    // Reject floats of 9.2e18 or more. This number is just below 2^63, the limit of a signed 64-bit integer.
    let float =
        || value.as_f64().filter(|float| float.fract() == 0.0 && float.abs() < 9.2e18).map(|float| float as i128);
    let number = value.as_number().and_then(serde_json::Number::as_i128).or_else(float);
    number.and_then(|number| T::try_from(number).ok()).ok_or_else(|| wrong_type(flag.key, expected, value))
}

fn wrong_type(key: &str, expected: &str, found: &Value) -> Error {
    Error::Format(format!("setting {key:?} in the configuration file must be {expected}, not {}", describe(found)))
}

fn describe(value: &Value) -> String {
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(value) => format!("the boolean {value}"),
        Value::Number(value) => format!("the number {value}"),
        Value::String(value) => format!("the string {value:?}"),
        Value::Array(_) => "a list".to_owned(),
        Value::Object(_) => "a mapping".to_owned(),
    }
}
