//! Log lines that are created before logging starts, and log levels.

use std::panic::Location;

/// A log line that is created before logging starts, and written afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    pub level: Level,
    pub message: String,
    pub fields: Vec<(&'static str, String)>,
    /// The line of source code that created this notice.
    pub caller: &'static Location<'static>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Debug,
    Info,
    Warn,
    Error,
    Panic,
    Fatal,
}

impl Level {
    pub const ALL: [Level; 6] = [Level::Debug, Level::Info, Level::Warn, Level::Error, Level::Panic, Level::Fatal];

    pub fn name(self) -> &'static str {
        match self {
            Level::Debug => "debug",
            Level::Info => "info",
            Level::Warn => "warn",
            Level::Error => "error",
            Level::Panic => "panic",
            Level::Fatal => "fatal",
        }
    }

    pub fn parse(text: &str) -> Option<Level> {
        Level::ALL.into_iter().find(|level| level.name() == text)
    }
}

impl Notice {
    #[track_caller]
    pub fn new(level: Level, message: impl Into<String>) -> Self {
        Notice { level, message: message.into(), fields: Vec::new(), caller: Location::caller() }
    }

    #[track_caller]
    pub fn info(message: impl Into<String>) -> Self {
        Notice::new(Level::Info, message)
    }

    #[track_caller]
    pub fn warn(message: impl Into<String>) -> Self {
        Notice::new(Level::Warn, message)
    }

    #[track_caller]
    pub fn fatal(message: impl Into<String>) -> Self {
        Notice::new(Level::Fatal, message)
    }

    pub fn with(mut self, key: &'static str, value: impl Into<String>) -> Self {
        self.fields.push((key, value.into()));
        self
    }
}
