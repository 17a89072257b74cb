//! Go's syntax of booleans, integers and command lines. The server's flags are in `config/flags.rs`.

/// Error text of Go's `flag` package for an invalid number or boolean.
pub const PARSE_ERROR: &str = "parse error";
const OUT_OF_RANGE: &str = "value out of range";

pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

pub fn parse_uint(text: &str, max: u64) -> Result<u64, &'static str> {
    let (radix, digits) = number_parts(text).ok_or(PARSE_ERROR)?;
    // All characters are valid digits, so this fails only if the number is too large.
    u64::from_str_radix(&digits, radix).ok().filter(|value| *value <= max).ok_or(OUT_OF_RANGE)
}

pub fn parse_int(text: &str) -> Result<i64, &'static str> {
    let (sign, unsigned) = split_sign(text);
    i64::try_from(sign * i128::from(parse_uint(unsigned, u64::MAX)?)).map_err(|_| OUT_OF_RANGE)
}

/// Returns -1 if the text begins with a minus sign, otherwise 1. Also returns the text without its sign.
pub(super) fn split_sign(text: &str) -> (i128, &str) {
    match text.strip_prefix('-') {
        Some(unsigned) => (-1, unsigned),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    }
}

/// Radix and digits of an unsigned Go literal: `12`, `0x1F`, `0o17`, `017`, `0b1`, `1_000`. An underscore is allowed
/// between two digits, and between the prefix and a digit.
pub fn number_parts(text: &str) -> Option<(u32, String)> {
    let lower = text.to_ascii_lowercase();
    let (radix, digits, has_prefix) = match lower.as_bytes() {
        [b'0', b'x', ..] => (16, &lower[2..], true),
        [b'0', b'o', ..] => (8, &lower[2..], true),
        [b'0', b'b', ..] => (2, &lower[2..], true),
        [b'0', _, ..] => (8, &lower[1..], true),
        _ => (10, lower.as_str(), false),
    };
    let mut after_digit = has_prefix;
    let mut plain_digits = String::with_capacity(digits.len());
    for c in digits.chars() {
        if c == '_' && after_digit {
            after_digit = false;
        } else if c.is_digit(radix) {
            plain_digits.push(c);
            after_digit = true;
        } else {
            return None;
        }
    }
    (after_digit && !plain_digits.is_empty()).then_some((radix, plain_digits))
}

/// A flag on the command line. `value` is `None` for a boolean without `=`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedFlag {
    pub name: String,
    pub value: Option<String>,
}

/// The next part of a command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextPart {
    Flag(ParsedFlag),
    /// `-h`, with or without a value.
    ShortHelp,
    /// `-help`, with or without a value.
    Help,
    /// The end of the flags, with the remaining arguments.
    Rest(Vec<String>),
    /// A syntax error or an unknown flag, with the message to print.
    Invalid(String),
}

/// Whether a flag takes a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arity {
    /// The value follows after `=` or as the next argument.
    Value,
    /// A value is optional and can only follow after `=`.
    Switch,
}

/// Parses a command line one flag at a time. The caller checks the value of each flag before it asks for the next flag,
/// so it reports the first error on the command line. `arity` returns `None` for unknown flags.
pub struct CommandLine<I: Iterator<Item = String>, F: Fn(&str) -> Option<Arity>> {
    words: I,
    arity: F,
}

impl<I: Iterator<Item = String>, F: Fn(&str) -> Option<Arity>> CommandLine<I, F> {
    pub fn new(words: I, arity: F) -> Self {
        CommandLine { words, arity }
    }

    pub fn next_flag(&mut self) -> NextPart {
        let Some(word) = self.words.next() else { return NextPart::Rest(Vec::new()) };
        // A single dash is an ordinary argument.
        if !word.starts_with('-') || word == "-" {
            return NextPart::Rest(std::iter::once(word).chain(&mut self.words).collect());
        }
        if word == "--" {
            return NextPart::Rest(self.words.by_ref().collect());
        }
        let body = word.strip_prefix("--").unwrap_or(&word[1..]);
        if body.starts_with('-') || body.starts_with('=') {
            return NextPart::Invalid(format!("bad flag syntax: {word}"));
        }
        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (body, None),
        };
        let name = name.to_owned();
        match (self.arity)(&name) {
            None if name == "h" => NextPart::ShortHelp,
            None if name == "help" => NextPart::Help,
            None => NextPart::Invalid(format!("flag provided but not defined: -{name}")),
            Some(Arity::Switch) => NextPart::Flag(ParsedFlag { name, value }),
            Some(Arity::Value) => match value.or_else(|| self.words.next()) {
                Some(value) => NextPart::Flag(ParsedFlag { name, value: Some(value) }),
                None => NextPart::Invalid(format!("flag needs an argument: -{name}")),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_parsed_like_go_literals() {
        let good: &[(&str, u64)] = &[
            ("0", 0),
            ("12", 12),
            ("1_000", 1000),
            ("0x1F", 31),
            ("0X1f", 31),
            ("0x_1f", 31),
            ("0o17", 15),
            ("017", 15),
            ("0_17", 15),
            ("0b101", 5),
            ("18446744073709551615", u64::MAX),
        ];
        for (text, value) in good {
            assert_eq!(parse_uint(text, u64::MAX), Ok(*value), "{text}");
        }
        for text in ["", "_1", "1_", "1__0", "0x", "0x_", "08", "0b2", "abc", "-1", "+1", " 1", "1 ", "1.0", "1e3"] {
            assert_eq!(parse_uint(text, u64::MAX), Err(PARSE_ERROR), "{text}");
        }
        assert_eq!(parse_uint("18446744073709551616", u64::MAX), Err(OUT_OF_RANGE));
        assert_eq!(parse_uint("4294967296", u32::MAX.into()), Err(OUT_OF_RANGE));
    }

    #[test]
    fn signed_integers_have_the_full_range() {
        assert_eq!(parse_int("-9223372036854775808"), Ok(i64::MIN));
        assert_eq!(parse_int("+0x10"), Ok(16));
        assert_eq!(parse_int("9223372036854775808"), Err(OUT_OF_RANGE));
        assert_eq!(parse_int("--1"), Err(PARSE_ERROR));
        assert_eq!(parse_int("-"), Err(PARSE_ERROR));
    }

    /// Parses a command line. Returns its flags as `name:value`, or as `name:~` if they have no value, and the first
    /// part that is not a flag.
    fn parse_flags(words: &[&str]) -> (Vec<String>, NextPart) {
        let arity = |name: &str| match name {
            "s" => Some(Arity::Switch),
            "v" => Some(Arity::Value),
            _ => None,
        };
        let mut line = CommandLine::new(words.iter().map(|w| w.to_string()), arity);
        let mut flags = Vec::new();
        loop {
            match line.next_flag() {
                NextPart::Flag(ParsedFlag { name, value }) => {
                    flags.push(format!("{name}:{}", value.as_deref().unwrap_or("~")))
                }
                end => return (flags, end),
            }
        }
    }

    #[test]
    fn command_lines_are_parsed_like_in_go() {
        let rest = |words: &[&str]| NextPart::Rest(words.iter().map(|w| w.to_string()).collect());
        let bad = |text: &str| NextPart::Invalid(text.to_owned());
        let cases: Vec<(&[&str], &[&str], NextPart)> = vec![
            (&[], &[], rest(&[])),
            (&["-v", "1", "--v", "2", "-v=3", "--v=4"], &["v:1", "v:2", "v:3", "v:4"], rest(&[])),
            (&["--v="], &["v:"], rest(&[])),
            (&["--v=a=b"], &["v:a=b"], rest(&[])),
            (&["-v", "-s"], &["v:-s"], rest(&[])),
            (&["-v", "--", "-s"], &["v:--", "s:~"], rest(&[])),
            (&["-s", "true"], &["s:~"], rest(&["true"])),
            (&["-s=false"], &["s:false"], rest(&[])),
            (&["--", "-s"], &[], rest(&["-s"])),
            (&["-", "-s"], &[], rest(&["-", "-s"])),
            (&["word", "-s"], &[], rest(&["word", "-s"])),
            (&["-v"], &[], bad("flag needs an argument: -v")),
            (&["---v=x"], &[], bad("bad flag syntax: ---v=x")),
            (&["--=x"], &[], bad("bad flag syntax: --=x")),
            (&["-=x"], &[], bad("bad flag syntax: -=x")),
            (&["--foo=1"], &[], bad("flag provided but not defined: -foo")),
            (&["-s", "-h"], &["s:~"], NextPart::ShortHelp),
            (&["--help=x"], &[], NextPart::Help),
        ];
        for (words, flags, end) in cases {
            assert_eq!(parse_flags(words), (flags.iter().map(|f| f.to_string()).collect(), end), "{words:?}");
        }
    }
}
