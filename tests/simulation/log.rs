//! One log for all members and the operator. It is printed after a failure.

use std::{
    fmt::{Debug, Write},
    sync::Mutex,
    time::Duration,
};

use tracing::{Event, Level, Subscriber, field::Field, level_filters::LevelFilter};
use tracing_subscriber::{Layer, layer::Context, prelude::*};

use crate::{
    delays::delays,
    process::{self, lock},
    system_calls::now,
};

pub struct Line {
    pub time: Duration,
    /// `None` for the operator and the faults.
    pub machine: Option<usize>,
    pub level: Level,
    pub text: String,
}

pub static LINES: Mutex<Vec<Line>> = Mutex::new(Vec::new());

pub fn start() {
    let level = if std::env::var_os("SIM_DEBUG").is_some() { LevelFilter::DEBUG } else { LevelFilter::INFO };
    tracing_subscriber::registry().with(Collector.with_filter(level)).init();
    std::panic::set_hook(Box::new(|panic| add(Level::ERROR, format!("PANIC {panic}"))));
}

fn add(level: Level, text: String) {
    if process::has_ended() {
        return;
    }
    let line = Line { time: now(), machine: process::current().map(|process| process.machine), level, text };
    lock(&LINES).push(line);
}

/// Logs what the operator or a fault does.
pub fn note(text: String) {
    add(Level::INFO, text);
}

/// Logs what a client does, with `SIM_DEBUG`.
pub fn detail(text: impl FnOnce() -> String) {
    if LevelFilter::current() >= LevelFilter::DEBUG {
        add(Level::DEBUG, text().chars().take(1000).collect());
    }
}

/// Returns the last error that a member has logged, to explain a failure.
pub fn last_error() -> String {
    let lines = lock(&LINES);
    let is_reason = |line: &&Line| {
        line.level == Level::ERROR && !line.text.starts_with("actor panicked") && !line.text.contains(" problem=")
    };
    lines.iter().rev().find(is_reason).map_or_else(String::new, |line| line.text.replace('\n', " "))
}

pub fn print_last(count: usize) {
    let lines = lock(&LINES);
    for Line { time, machine, level, text } in &lines[lines.len().saturating_sub(count)..] {
        let source = machine.map_or_else(|| "==".to_owned(), |machine| format!("m{machine} {level:5}"));
        println!("{:7.2} {source} {text}", time.as_secs_f64());
    }
}

struct Collector;

impl<S: Subscriber> Layer<S> for Collector {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => write!(text, "{value:?}").unwrap(),
            name => write!(text, " {name}={value:?}").unwrap(),
        });
        if let Some(process) = process::current().filter(|_| text.starts_with("found conflict at index")) {
            delays().stalled_logs.entry(process.machine).and_modify(|stall| stall.waits_for_conflict = false);
        }
        add(*event.metadata().level(), text);
    }
}
