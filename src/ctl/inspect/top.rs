//! The command `top`: a live view of a member in the terminal. Shows the member's actors, the bottleneck, all members of
//! the cluster, and who causes the load.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use actd_cli::{
    Command, Exit, Task, go,
    http::{parse_json, request},
};
use actd_client::admin::{
    load::{Bottleneck, LoadReport},
    problems::{Problem, Severity},
};
use actd_kit::go::GoDuration;
use clap::Args;
use http::Method;
use ratatui::{
    Frame,
    crossterm::event::{self, Event, KeyCode, KeyModifiers},
    layout::{Constraint, Layout},
    style::{Color, Modifier, Style, Stylize},
    symbols::bar,
    text::Line,
    widgets::{Block, Cell, Paragraph, Row, Table},
};

use crate::connect::Call;

pub(crate) static TOP: Command = Command::new(
    "top",
    "Shows the load of a member, who causes it, and the bottleneck, as a live view.\n\nPress q to quit.",
)
.remote(|| Task::with_flags(top));

#[derive(Args)]
struct TopFlags {
    /// time between two updates
    #[arg(default_value = "1s")]
    interval: GoDuration,
}

/// Maximum number of bars in the small chart of an actor's messages per second.
const BARS_MAX: usize = 20;

/// The data on the screen.
#[derive(Default)]
struct ScreenData {
    load_report: LoadReport,
    /// For each actor: how many messages per second it handled, at each of the last updates.
    rate_history: BTreeMap<String, VecDeque<f64>>,
    /// Whether the screen shows owners instead of actors.
    shows_owners: bool,
    /// The error if the last update has failed.
    error: Option<String>,
}

impl ScreenData {
    fn update(&mut self, load_report: LoadReport) {
        for actor in &load_report.actors {
            let rate_history = self.rate_history.entry(actor.name.clone()).or_default();
            rate_history.push_back(actor.per_second);
            if rate_history.len() > BARS_MAX {
                rate_history.pop_front();
            }
        }
        self.load_report = load_report;
        self.error = None;
    }

    /// Returns what is wrong and what to do, the worst problem first. If there is no problem, returns a line about the
    /// bottleneck.
    fn status_lines(&self, width: u16) -> Vec<Line<'static>> {
        let wrap = |text: &str| wrap_text(text, usize::from(width)).into_iter().map(Line::from);
        if let Some(error) = &self.error {
            return wrap(error).map(Stylize::red).collect();
        }
        let mut lines = Vec::new();
        for (i, Problem { severity, since, text, effect, advice, .. }) in self.load_report.problems.iter().enumerate() {
            lines.extend(wrap(&format!("{}: {text} (since {since})", severity.name())).map(|line| match severity {
                Severity::Critical => line.red(),
                Severity::Warning => line.yellow(),
                Severity::Note => line,
            }));
            if i == 0 {
                lines.extend(wrap(&format!("{effect} {advice}")));
            }
        }
        if lines.is_empty() {
            lines.push(match &self.load_report.bottleneck {
                Some(Bottleneck { actor, text, .. }) => {
                    Line::from(format!("No problems. Most requests wait for {actor}: {text}"))
                }
                None => Line::from("No problems. Hardly any requests wait.").green(),
            });
        }
        lines
    }

    /// Returns a small bar chart of an actor's messages per second in the last updates.
    fn bars(&self, actor: &str) -> String {
        let rate_history = self.rate_history.get(actor);
        let highest = rate_history.into_iter().flatten().copied().fold(1.0, f64::max);
        let levels = [
            " ",
            bar::ONE_EIGHTH,
            bar::ONE_QUARTER,
            bar::THREE_EIGHTHS,
            bar::HALF,
            bar::FIVE_EIGHTHS,
            bar::THREE_QUARTERS,
            bar::SEVEN_EIGHTHS,
            bar::FULL,
        ];
        let level = |rate: &f64| levels[(rate / highest * (levels.len() - 1) as f64).ceil() as usize];
        rate_history.into_iter().flatten().map(level).collect()
    }
}

/// Breaks a text into lines of at most `width` characters, at spaces.
fn wrap_text(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let line = lines.last_mut().expect("there is always a line");
        if line.is_empty() {
            word.clone_into(line);
        } else if line.chars().count() + 1 + word.chars().count() <= width {
            *line += &format!(" {word}");
        } else {
            lines.push(word.to_owned());
        }
    }
    lines
}

fn rate(rate: f64) -> String {
    format!("{rate:.0}")
}

pub(crate) fn format_seconds(seconds: Option<f64>) -> String {
    match seconds {
        None => String::new(),
        Some(seconds) if seconds < 0.001 => format!("{:.0} µs", seconds * 1e6),
        Some(seconds) if seconds < 1.0 => format!("{:.1} ms", seconds * 1e3),
        Some(seconds) => format!("{seconds:.1} s"),
    }
}

/// Returns as many of the columns as fit beside each other, beginning with the first one. Otherwise the table would cut
/// off the ends of values. `columns` contains the width of each column. The first column takes the remaining width.
fn columns_that_fit(columns: &[u16], table_width: u16) -> Vec<Constraint> {
    let mut used_width = 1;
    let fits = |column: &&u16| {
        used_width += *column + 1;
        used_width <= table_width
    };
    let mut widths: Vec<_> = columns.iter().take_while(fits).map(|column| Constraint::Length(*column)).collect();
    if let Some(first) = widths.first_mut() {
        *first = Constraint::Min(columns[0]);
    }
    widths
}

/// Joins as many parts as fit into a line, beginning with the first one.
fn join_parts_that_fit(mut parts: Vec<String>, width: u16) -> String {
    while parts.len() > 1 && parts.join(" · ").chars().count() > usize::from(width) {
        parts.pop();
    }
    parts.join(" · ")
}

fn draw(frame: &mut Frame<'_>, state: &ScreenData) {
    let load_report = &state.load_report;
    let members = &load_report.members;
    let status_lines = state.status_lines(frame.area().width);
    let heights = [
        Constraint::Length(2 + status_lines.len() as u16),
        Constraint::Length(members.len() as u16 + 3),
        Constraint::Min(5),
    ];
    let [head, middle, rest] = Layout::vertical(heights).areas(frame.area());

    let member = &load_report.member;
    let summary = vec![
        member.name.clone().unwrap_or_default(),
        format!("{} requests/s", member.requests_per_second.map_or_else(String::new, rate)),
        format!("keys: {}", member.keys),
        go::format_size(member.store_bytes),
        format!("revision {}", member.revision),
    ];
    let summary = join_parts_that_fit(summary, head.width);
    let bottleneck = load_report.bottleneck.as_ref().map(|bottleneck| &bottleneck.actor);
    let mut lines = vec![Line::from(summary).bold()];
    lines.extend(status_lines);
    frame.render_widget(Paragraph::new(lines), head);

    let heading_style = Style::new().add_modifier(Modifier::DIM);
    let rows = members.iter().map(|member| {
        let connected = if member.connected { "connected" } else { "not connected" };
        let lag = member.lag_entries.map_or_else(String::new, |lag| lag.to_string());
        let row = Row::new([member.name.clone(), member.role.clone(), connected.to_owned(), lag]);
        if member.connected { row } else { row.style(Color::Red) }
    });
    let widths = columns_that_fit(&[12, 10, 14, 16], middle.width);
    let table =
        Table::new(rows, widths).header(Row::new(["member", "role", "", "entries behind"]).style(heading_style));
    frame.render_widget(table.block(Block::bordered().title(" Members ")), middle);

    if state.shows_owners {
        return frame.render_widget(owners_table(load_report, rest.width), rest);
    }
    let rows = load_report.actors.iter().map(|actor| {
        let name = actor.name.clone();
        let style = if bottleneck == Some(&name) { Style::new().yellow().bold() } else { Style::new() };
        let busy = actor.busy;
        let waiting = actor.waiting.map_or_else(String::new, |waiting| format!("{waiting:.1}"));
        let cells = [
            Cell::from(name.clone()),
            Cell::from(waiting),
            Cell::from(format_seconds(actor.wait_p99_seconds)),
            Cell::from(format_seconds(actor.service_p99_seconds)),
            Cell::from(format!("{:.0} %", busy * 100.0)),
            Cell::from(rate(actor.per_second)),
            Cell::from(state.bars(&name)),
        ];
        Row::new(cells).style(style)
    });
    let widths = columns_that_fit(&[22, 8, 9, 9, 6, 9, BARS_MAX as u16], rest.width);
    let headings = Row::new(["actor", "waiting", "wait p99", "work p99", "busy", "per s", ""]).style(heading_style);
    let block = Block::bordered().title(" Actors ").title_bottom(" o: owners · q: quit ");
    frame.render_widget(Table::new(rows, widths).header(headings).block(block), rest);
}

/// Returns the table of those who cause most of the load.
fn owners_table(load_report: &LoadReport, width: u16) -> Table<'static> {
    let rows = load_report.owners.iter().map(|owner| {
        let size = owner.bytes_per_second;
        Row::new([
            owner.name.clone(),
            rate(owner.requests_per_second),
            rate(owner.refused_per_second),
            format!("{:.0} %", owner.apply * 100.0),
            rate(owner.rows_per_second),
            go::format_size(size as u64),
            rate(owner.watchers),
        ])
    });
    let headings = ["user, certificate or address", "per s", "refused", "applier", "rows/s", "sent/s", "watchers"];
    let block = Block::bordered().title(" Owners: who causes the load ").title_bottom(" o: actors · q: quit ");
    let headings = Row::new(headings).style(Style::new().add_modifier(Modifier::DIM));
    Table::new(rows, columns_that_fit(&[30, 9, 9, 8, 9, 9, 9], width)).header(headings).block(block)
}

async fn top(call: Call, flags: TopFlags) -> Result<(), Exit> {
    let target = call.target().await?;
    let interval = flags.interval.to_std().max(Duration::from_millis(100));
    let mut state = ScreenData::default();
    let read =
        async || parse_json(&request(call.timeout(), &target, None, (Method::GET, "/actors"), String::new()).await?);
    // Read once before the screen is changed, so that an error ends the command with a normal message.
    state.update(read().await?);

    let mut terminal = ratatui::try_init().map_err(|e| Exit::failed(format!("cannot use the terminal: {e}")))?;
    let run_screen = async {
        loop {
            terminal.draw(|frame| draw(frame, &state)).map_err(|e| Exit::failed(e.to_string()))?;
            // Wait for a key press until the next update is due.
            let pressed = tokio::task::spawn_blocking(move || -> std::io::Result<Option<Event>> {
                if event::poll(interval)? { event::read().map(Some) } else { Ok(None) }
            });
            let pressed =
                pressed.await.map_err(|e| Exit::failed(e.to_string()))?.map_err(|e| Exit::failed(e.to_string()))?;
            if let Some(Event::Key(key)) = &pressed {
                let is_interrupt = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
                if is_interrupt || [KeyCode::Char('q'), KeyCode::Esc].contains(&key.code) {
                    return Ok(());
                }
                if key.code == KeyCode::Char('o') {
                    state.shows_owners = !state.shows_owners;
                }
            }
            match read().await {
                Ok(load_report) => state.update(load_report),
                Err(exit) => state.error = Some(exit.text),
            }
        }
    };
    let result = run_screen.await;
    ratatui::restore();
    result
}

#[cfg(test)]
mod tests {
    use actd_client::admin::problems::NO_QUORUM;
    use ratatui::{Terminal, backend::TestBackend};
    use serde_json::json;

    use super::*;

    fn parse(report: serde_json::Value) -> LoadReport {
        serde_json::from_value(report).unwrap()
    }

    #[test]
    fn the_screen_shows_members_and_actors_and_the_bottleneck() {
        let mut state = ScreenData::default();
        for per_second in [100.0, 50.0] {
            state.update(parse(json!({
                "member": { "name": "a", "requests_per_second": 1234.5, "keys": 7, "store_bytes": 20480, "revision": 9 },
                "members": [{ "name": "b", "role": "follower", "connected": false, "lag_entries": 12 }],
                "bottleneck": { "actor": "wal", "text": "log entries wait for this member's disk" },
                "actors": [{ "name": "wal", "waiting": 3.25, "busy": 0.5, "per_second": per_second, "wait_p99_seconds": 0.0005 }],
            })));
        }
        let render = |state: &ScreenData| {
            let mut terminal = Terminal::new(TestBackend::new(100, 20)).unwrap();
            terminal.draw(|frame| draw(frame, state)).unwrap();
            terminal.backend().to_string()
        };
        let screen = render(&state);
        for part in [
            "a · 1234 requests/s · keys: 7 · 20 kB",
            "q: quit",
            "Most requests wait for wal",
            "not connected",
            "500 µs",
            "50 %",
            "█▄",
        ] {
            assert!(screen.contains(part), "{part} is missing in\n{screen}");
        }
        state.shows_owners = true;
        let owner = json!({ "name": "alice", "requests_per_second": 42.0, "apply": 0.5, "bytes_per_second": 2e6, "watchers": 7 });
        state.load_report.owners = vec![serde_json::from_value(owner).unwrap()];
        let screen = render(&state);
        for part in ["alice", "42", "50 %", "2.0 MB", "o: actors"] {
            assert!(screen.contains(part), "{part} is missing in\n{screen}");
        }
        // A problem replaces the line about the bottleneck. Its advice is shown completely.
        let problem = Problem::new(&NO_QUORUM, "2026-12-23T12:03:07Z".to_owned(), "b missing");
        state.load_report.problems = vec![problem];
        let screen = render(&state);
        assert!(screen.contains("critical: No quorum: ") && !screen.contains("Most requests wait"), "{screen}");
        assert!(NO_QUORUM.advice.split(' ').all(|word| screen.contains(word)), "{screen}");
    }

    #[test]
    fn a_narrow_terminal_shows_fewer_columns_and_no_incomplete_values() {
        let mut state = ScreenData::default();
        state.update(parse(json!({
            "member": { "name": "default", "requests_per_second": 12345.6, "keys": 1234567, "store_bytes": 123456789, "revision": 1234567 },
            "members": [{ "name": "default", "role": "leader", "connected": true, "lag_entries": 0 }],
            "actors": [{ "name": "peer-8e9e05c52164694d", "waiting": 1234.5, "busy": 0.5, "per_second": 99999.0,
                         "wait_p99_seconds": 0.0182, "service_p99_seconds": 0.9999 }],
        })));
        for (width, shown, hidden) in [(60, "18.2 ms   999.9 ms  50 %", "per s"), (50, "18.2 ms ", "work p99")] {
            let mut terminal = Terminal::new(TestBackend::new(width, 20)).unwrap();
            terminal.draw(|frame| draw(frame, &state)).unwrap();
            let screen = terminal.backend().to_string();
            assert!(screen.contains(shown) && !screen.contains(hidden), "{width} columns:\n{screen}");
            assert_eq!(screen.contains("revision"), screen.contains("revision 1234567"), "{screen}");
        }
    }
}
