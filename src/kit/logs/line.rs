//! The formats of a log line: JSON and tab-separated columns as in etcd, and readable text for terminals.

use std::{fmt::Write, io::IsTerminal, num::NonZero, path::Path, time::Duration};

use serde_json::Value;
use time::{
    OffsetDateTime, UtcOffset,
    format_description::well_known::{
        Iso8601,
        iso8601::{Config, EncodedConfig, TimePrecision},
    },
};

use crate::logs::Level;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// One JSON object per line.
    Json,
    /// Columns separated by tabs. The last one is a JSON object.
    Console,
    /// Aligned text with the local time.
    Text { colors: bool },
}

impl Format {
    /// The format for a value of `--log-format`.
    pub fn named(name: &str) -> Format {
        if name == "console" { Format::Console } else { Format::Json }
    }

    /// Returns [`Format::Text`] if stderr is a terminal, otherwise `None`. Also returns `None` if the program was
    /// started as `etcd`, because tools that start `etcd` expect etcd's format even on a terminal.
    pub fn for_terminal(program: &str) -> Option<Format> {
        let is_etcd = Path::new(program).file_name().is_some_and(|name| name == "etcd");
        let allows_colors = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        let is_dumb_terminal = std::env::var_os("TERM").is_some_and(|value| value == "dumb");
        let colors = allows_colors && !is_dumb_terminal;
        (!is_etcd && std::io::stderr().is_terminal()).then_some(Format::Text { colors })
    }

    pub fn is_text(self) -> bool {
        matches!(self, Format::Text { .. })
    }
}

/// A log line before formatting.
#[derive(Debug)]
pub(crate) struct Line {
    pub level: Level,
    pub logger: Option<String>,
    pub caller: String,
    pub message: String,
    pub fields: Vec<(String, Value)>,
}

impl Line {
    /// Formats the line. `now` is the time since 1970.
    pub(crate) fn render(&self, format: Format, now: Duration) -> String {
        match format {
            Format::Json => self.json(now),
            Format::Console => self.console(now),
            Format::Text { colors } => self.text(now, colors),
        }
    }

    fn json(&self, now: Duration) -> String {
        let mut text = format!(r#"{{"level":"{}","ts":"{}","#, self.level.name(), timestamp(now));
        if let Some(logger) = &self.logger {
            text += &format!(r#""logger":{},"#, json(logger));
        }
        text += &format!(r#""caller":{},"msg":{}"#, json(&self.caller), json(&self.message));
        for (key, value) in &self.fields {
            text += &format!(",{}:{value}", json(key));
        }
        text += "}\n";
        text
    }

    fn console(&self, now: Duration) -> String {
        let ts = timestamp(now);
        let columns = [Some(ts.as_str()), Some(self.level.name()), self.logger.as_deref(), Some(&self.caller)];
        let mut text = columns.into_iter().flatten().collect::<Vec<_>>().join("\t");
        for part in self.message.split('\t') {
            text += &format!("\t{}", escape_control_characters(part));
        }
        if !self.fields.is_empty() {
            let fields: Vec<_> =
                self.fields.iter().map(|(key, value)| format!("{}: {}", json(key), json_with_spaces(value))).collect();
            text += &format!("\t{{{}}}", fields.join(", "));
        }
        text.push('\n');
        text
    }

    fn text(&self, now: Duration, colors: bool) -> String {
        const MESSAGE_WIDTH: usize = 44;
        let paint =
            |color: &str, text: &str| if colors { format!("\x1b[{color}m{text}\x1b[0m") } else { text.to_owned() };
        let time = local_time(now);
        let (hour, minute, second) = time.time().as_hms();
        let time = format!("{hour:02}:{minute:02}:{second:02}.{:03}", time.millisecond());
        let color = match self.level {
            Level::Debug => DIM,
            Level::Info => GREEN,
            Level::Warn => YELLOW,
            Level::Error | Level::Panic | Level::Fatal => RED,
        };
        let level = format!("{:5}", self.level.name().to_uppercase());
        let message = escape_control_characters(&self.message);
        let mut text = format!("{} {} {message}", paint(DIM, &time), paint(color, &level));
        if !self.fields.is_empty() {
            text += &" ".repeat(MESSAGE_WIDTH.saturating_sub(message.chars().count()));
        }
        for (key, value) in &self.fields {
            let value = match value {
                Value::String(word) if is_plain(word) => word.clone(),
                other => other.to_string(),
            };
            let _ = write!(text, " {}{value}", paint(DIM, &format!("{key}=")));
        }
        text.push('\n');
        text
    }
}

// ANSI codes for colored text.
const DIM: &str = "2";
const RED: &str = "31";
const GREEN: &str = "32";
const YELLOW: &str = "33";

fn json(text: &str) -> String {
    Value::from(text).to_string()
}

/// Formats a value as JSON with a space after each comma, as in the columns of etcd's log.
fn json_with_spaces(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", items.iter().map(json_with_spaces).collect::<Vec<_>>().join(", ")),
        other => other.to_string(),
    }
}

/// Whether a value can be printed without quotes.
fn is_plain(word: &str) -> bool {
    !word.is_empty() && !word.contains(|c: char| c.is_whitespace() || c.is_control() || c == '"' || c == '=')
}

/// Escapes control characters, because a terminal would interpret them.
fn escape_control_characters(text: &str) -> String {
    text.chars().flat_map(|c| if c.is_control() { c.escape_default().collect() } else { vec![c] }).collect()
}

/// Formats the time since 1970 as `2026-01-02T15:04:05.000000Z`.
pub fn timestamp(since_epoch: Duration) -> String {
    const MICROSECONDS: TimePrecision = TimePrecision::Second { decimal_digits: NonZero::new(6) };
    const FORMAT: EncodedConfig = Config::DEFAULT.set_time_precision(MICROSECONDS).encode();
    let time = OffsetDateTime::UNIX_EPOCH + since_epoch;
    time.format(&Iso8601::<FORMAT>).expect("years have four digits")
}

/// The time in the machine's time zone; UTC if that is unknown.
pub fn local_time(since_epoch: Duration) -> OffsetDateTime {
    let time = OffsetDateTime::UNIX_EPOCH + since_epoch;
    let seconds = since_epoch.as_secs().try_into().unwrap_or(0);
    let mut parts = std::mem::MaybeUninit::<libc::tm>::zeroed();
    // SAFETY: both pointers are valid during the call. The call also reads the environment variable `TZ`, which this
    // process never changes.
    let is_known = unsafe { !libc::localtime_r(&seconds, parts.as_mut_ptr()).is_null() };
    // SAFETY: zero is a valid value for all fields of `tm`.
    let parts = unsafe { parts.assume_init() };
    let offset = i32::try_from(parts.tm_gmtoff).ok().and_then(|offset| UtcOffset::from_whole_seconds(offset).ok());
    time.to_offset(offset.filter(|_| is_known).unwrap_or(UtcOffset::UTC))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_millis(1_767_366_245_678);

    fn line(fields: &[(&str, Value)]) -> Line {
        Line {
            level: Level::Warn,
            logger: None,
            caller: "raft/core.rs:1".to_owned(),
            message: "a\tb".to_owned(),
            fields: fields.iter().map(|(key, value)| (key.to_string(), value.clone())).collect(),
        }
    }

    #[test]
    fn no_message_controls_the_terminal() {
        let line = Line { message: "the user \x1b[2J".to_owned(), ..line(&[]) };
        for format in [Format::Json, Format::Console, Format::Text { colors: false }] {
            assert!(!line.render(format, NOW).contains('\x1b'));
        }
    }

    #[test]
    fn console_format_has_the_columns_of_etcd() {
        let fields = [("n", 1.into()), ("urls", vec!["a", "b"].into()), ("text", "x,y".into())];
        assert_eq!(
            line(&fields).render(Format::Console, NOW),
            "2026-01-02T15:04:05.678000Z\twarn\traft/core.rs:1\ta\tb\t{\"n\": 1, \"urls\": [\"a\", \"b\"], \"text\": \"x,y\"}\n"
        );
        let without_fields = line(&[]).render(Format::Console, NOW);
        assert_eq!(without_fields, "2026-01-02T15:04:05.678000Z\twarn\traft/core.rs:1\ta\tb\n");
    }

    #[test]
    fn text_format_is_aligned_and_escapes_control_characters() {
        let fields = [("name", "m0".into()), ("n", 1.into()), ("error", "\x1b[2J no".into())];
        let text = line(&fields).render(Format::Text { colors: false }, NOW);
        let (time, rest) = text.split_at(13);
        assert!(time.ends_with(":05.678 "), "{time}");
        assert_eq!(rest, format!("WARN  a\\tb{} name=m0 n=1 error=\"\\u001b[2J no\"\n", " ".repeat(40)));
        let colored = line(&fields).render(Format::Text { colors: true }, NOW);
        assert!(colored.contains("\x1b[33mWARN \x1b[0m") && colored.contains("\x1b[2mname=\x1b[0mm0"), "{colored}");
    }

    #[test]
    fn timestamps_follow_the_calendar() {
        let cases = [
            (0, "1970-01-01T00:00:00.000000Z"),
            (951_782_399, "2000-02-28T23:59:59.000000Z"),
            (951_782_400, "2000-02-29T00:00:00.000000Z"),
            (1_767_366_245, "2026-01-02T15:04:05.000000Z"),
            (4_107_542_399, "2100-02-28T23:59:59.000000Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000000Z"),
            (253_402_300_799, "9999-12-31T23:59:59.000000Z"),
        ];
        for (seconds, text) in cases {
            assert_eq!(timestamp(Duration::from_secs(seconds)), text);
        }
        assert_eq!(timestamp(Duration::new(1, 234_567_999)), "1970-01-01T00:00:01.234567Z");
    }
}
