//! Passes the log messages of raft-rs to `tracing`. The key-value pairs of a message are appended to its text.

use std::fmt::{self, Write};

use actd_kit::logs::caller;
use slog::{Key, Level, OwnedKVList, Record, Serializer};

/// Receives the log messages of raft-rs.
pub(crate) struct TracingDrain;

impl slog::Drain for TracingDrain {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &Record<'_>, context: &OwnedKVList) -> Result<(), slog::Never> {
        // `tracing` formats the message with `format_record` only if the log level is enabled.
        match record.level() {
            Level::Critical | Level::Error => {
                tracing::error!(target: "raft", caller = caller(record.file(), record.line()), "{}", format_record(record, context))
            }
            Level::Warning => {
                tracing::warn!(target: "raft", caller = caller(record.file(), record.line()), "{}", format_record(record, context))
            }
            Level::Info => {
                tracing::info!(target: "raft", caller = caller(record.file(), record.line()), "{}", format_record(record, context))
            }
            _ => {}
        }
        Ok(())
    }
}

fn format_record(record: &Record<'_>, context: &OwnedKVList) -> String {
    let mut text = RecordText(record.msg().to_string());
    // Errors are ignored: a value that cannot be formatted is missing in the text.
    let _ = slog::KV::serialize(&record.kv(), record, &mut text);
    let _ = slog::KV::serialize(context, record, &mut text);
    text.0
}

struct RecordText(String);

impl Serializer for RecordText {
    fn emit_arguments(&mut self, key: Key, value: &fmt::Arguments<'_>) -> slog::Result {
        write!(self.0, "; {key}: {value}").map_err(slog::Error::from)
    }

    fn emit_u64(&mut self, key: Key, value: u64) -> slog::Result {
        // Member ids are hexadecimal in all logs.
        match AsRef::<str>::as_ref(&key) {
            "raft_id" | "id" | "from" | "to" | "leader_id" => self.emit_arguments(key, &format_args!("{value:x}")),
            _ => self.emit_arguments(key, &format_args!("{value}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    struct TestDrain(mpsc::Sender<String>);

    impl slog::Drain for TestDrain {
        type Ok = ();
        type Err = slog::Never;

        fn log(&self, record: &Record<'_>, context: &OwnedKVList) -> Result<(), slog::Never> {
            self.0.send(format_record(record, context)).expect("the receiver is alive");
            Ok(())
        }
    }

    #[test]
    fn key_value_pairs_are_appended_to_the_message() {
        let (sender, lines) = mpsc::channel();
        let logger = slog::Logger::root(TestDrain(sender), slog::o!("raft_id" => 0xab_u64));
        slog::info!(logger, "became candidate at term {}", 3);
        slog::info!(logger, "received a vote"; "from" => 0xcd_u64, "term" => 17_u64, "type" => ?Some("x"));
        drop(logger);
        let lines: Vec<String> = lines.iter().collect();
        assert_eq!(lines[0], "became candidate at term 3; raft_id: ab");
        for value in ["; from: cd", "; term: 17", "; type: Some(\"x\")", "; raft_id: ab"] {
            assert!(lines[1].contains(value), "{}", lines[1]);
        }
    }
}
