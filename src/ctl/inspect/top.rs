//! The command `top`: a live view of the cluster in the terminal. Shows all members, their problems and actors, and the
//! owners and prefixes that cause the load. Without a terminal, it prints the same once.

use std::{
    collections::{BTreeMap, VecDeque},
    io::IsTerminal,
    time::Duration,
};

use actd_cli::{Command, Exit, Task, exit::write, names::json_line};
use actd_client::admin::{
    keys::MissingMember,
    limits::format_bytes,
    load_report::LoadReport,
    problems::{MEMBER_TROUBLE, Problem, Severity},
};
use actd_kit::go::GoDuration;
use clap::Args;
use ratatui::{
    Frame,
    crossterm::event::{self, Event, KeyCode, KeyModifiers},
    layout::{Constraint, Layout, Rect},
    style::{Color, Modifier, Style, Stylize},
    text::Line,
    widgets::{Block, Paragraph, Row, Table},
};
use serde_json::{Value, json};

use super::cluster_load::{ClusterLoad, MemberShare, OWNER_HEADINGS, PREFIX_HEADINGS, percent, rate};
use crate::{
    admin::{Admin, Answers, missing_text},
    connect::Call,
    output::Format,
    table,
};

pub(crate) static TOP: Command = Command::new(
    "top",
    "Shows a live view of the cluster's problems, its load and the clients that cause it\n\nPress o for owners, p for \
     prefixes, a for actors, m for the actors of the next member, and q to quit. With --once, with -w json, or without \
     a terminal, it prints the load once.",
)
.remote(|| Task::with_flags(top));

#[derive(Args)]
struct TopFlags {
    /// time between updates
    #[arg(default_value = "1s")]
    interval: GoDuration,
    /// print members, owners and prefixes once
    once: bool,
}

/// Maximum number of bars in the small chart of an actor's messages per second.
const BARS_MAX: usize = 20;
/// Number of owners, and of prefixes, that `--once` prints.
const ROWS_MAX: usize = 20;
/// Width of the lines of text that `--once` prints.
const TEXT_WIDTH: u16 = 160;
const MEMBER_HEADINGS: [&str; 5] = ["member", "role", "state", "requests/s", "entries behind"];
const NO_ANSWER: &str = "no answer";

/// The table at the bottom of the screen.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Pane {
    #[default]
    Actors,
    Owners,
    Prefixes,
}

/// The data on the screen.
#[derive(Default)]
struct ScreenData {
    /// The name and the report of each member that has answered.
    reports: Vec<(String, LoadReport)>,
    missing: Vec<MissingMember>,
    load: ClusterLoad,
    /// For each member and actor: how many messages per second it handled, at each of the last updates.
    rate_history: BTreeMap<(String, String), VecDeque<f64>>,
    pane: Pane,
    /// The member whose actors are shown, as a position in `reports`, modulo its length.
    selected: usize,
    /// The error if the last update has failed.
    error: Option<String>,
    /// Why prefixes are missing, if they are.
    prefix_note: Option<String>,
}

impl ScreenData {
    fn update(&mut self, answers: Answers<LoadReport>) {
        (self.reports, self.missing, self.error) = (answers.members, answers.missing, None);
        for (member, report) in &self.reports {
            for actor in &report.actors {
                let rate_history = self.rate_history.entry((member.clone(), actor.name.clone())).or_default();
                rate_history.push_back(actor.per_second);
                if rate_history.len() > BARS_MAX {
                    rate_history.pop_front();
                }
            }
        }
        self.load = ClusterLoad::of(self.reports.iter().map(|(name, report)| MemberShare {
            name,
            cost: report.member.cost,
            owners: &report.owners,
            prefixes: &report.prefixes,
        }));
    }

    /// Returns the report of the leader, or else the one with the newest data.
    fn newest_report(&self) -> Option<&LoadReport> {
        let rank = |report: &&LoadReport| {
            (report.member.term, report.member.id == report.member.leader, report.member.revision)
        };
        self.reports.iter().map(|(_, report)| report).max_by_key(rank)
    }

    fn summary(&self, width: u16) -> String {
        let member = self.newest_report().map(|report| report.member.clone()).unwrap_or_default();
        let requests =
            self.reports.iter().filter_map(|(_, report)| report.member.requests_per_second).fold(0.0, |a, b| a + b);
        let parts = vec![
            format!("{} of {} members", self.reports.len(), self.reports.len() + self.missing.len()),
            format!("{requests:.0} requests/s"),
            format!("keys: {}", member.keys),
            format_bytes(member.store_bytes),
            format!("revision {}", member.revision),
        ];
        join_parts_that_fit(parts, width)
    }

    /// Returns the problems of all members, the worst first, each with the members that have it.
    fn problems(&self) -> Vec<(&Problem, Vec<&str>)> {
        let mut found: Vec<(&Problem, Vec<&str>)> = Vec::new();
        for (name, report) in &self.reports {
            // If all members answer, each one reports its trouble itself.
            for problem in report.problems.iter().filter(|p| p.id != MEMBER_TROUBLE.id || !self.missing.is_empty()) {
                match found.iter_mut().find(|(known, _)| known.text == problem.text) {
                    Some((_, members)) => members.push(name),
                    None => found.push((problem, vec![name])),
                }
            }
        }
        found.sort_by_key(|(problem, _)| problem.rank());
        found
    }

    /// Returns what is wrong and what to do, the worst problem first.
    fn status_lines(&self, width: u16) -> Vec<Line<'static>> {
        let wrap = |text: &str| wrap_text(text, usize::from(width)).into_iter().map(Line::from);
        if let Some(error) = &self.error {
            return error.lines().flat_map(wrap).map(Stylize::red).collect();
        }
        let mut lines = Vec::new();
        for (i, (problem, members)) in self.problems().into_iter().enumerate() {
            let Problem { severity, since, text, evidence, advice, .. } = problem;
            let place =
                if members.len() < self.reports.len() { format!("on {}, ", members.join(", ")) } else { String::new() };
            lines.extend(wrap(&format!("{}: {text} ({place}since {since})", severity.name())).map(
                |line| match severity {
                    Severity::Critical => line.red(),
                    Severity::Warning => line.yellow(),
                    Severity::Note => line,
                },
            ));
            if i == 0 {
                lines.extend(wrap(format!("{} {advice}", evidence.join(" ")).trim()));
            }
        }
        lines.extend(missing_text(&self.missing).lines().flat_map(wrap).map(Stylize::yellow));
        if lines.is_empty() {
            lines.push(Line::from("No problems.").green());
        }
        lines
    }

    fn member_rows(&self) -> Vec<Vec<String>> {
        let listed = self.newest_report().map_or(&[][..], |report| &report.members);
        let row = |name: &String, report: Option<&LoadReport>| {
            let member = listed.iter().find(|member| member.name == *name || member.id == *name);
            let is_connected = member.is_some_and(|member| member.connected);
            let role = member.map_or("", |member| member.role.as_str());
            // Nobody knows whether a member that is gone still follows or leads.
            let is_unknown = report.is_none() && !is_connected && ["leader", "follower"].contains(&role);
            let state = match report {
                None => NO_ANSWER,
                Some(_) if is_connected => "connected",
                Some(_) => "not connected",
            };
            vec![
                name.clone(),
                if is_unknown { "voter" } else { role }.to_owned(),
                state.to_owned(),
                report.and_then(|report| report.member.requests_per_second).map_or_else(String::new, rate),
                member.and_then(|member| member.lag_entries).map_or_else(String::new, |lag| lag.to_string()),
            ]
        };
        let answering = self.reports.iter().map(|(name, report)| row(name, Some(report)));
        let mut rows: Vec<_> = answering.chain(self.missing.iter().map(|missing| row(&missing.name, None))).collect();
        rows.sort();
        rows
    }

    /// Returns the output of `--once`.
    fn text(&self) -> String {
        let mut text = self.summary(TEXT_WIDTH) + "\n";
        text.extend(self.status_lines(TEXT_WIDTH).iter().map(|line| format!("{line}\n")));
        text += &table::render(&MEMBER_HEADINGS, &self.member_rows());
        for (headings, rows) in
            [(&OWNER_HEADINGS[..], self.load.owner_rows()), (&PREFIX_HEADINGS[..], self.load.prefix_rows())]
        {
            if !rows.is_empty() {
                text += &table::render(headings, &rows[..rows.len().min(ROWS_MAX)]);
            }
        }
        text.extend(self.prefix_note.iter().map(|note| format!("{note}\n")));
        text
    }

    /// Returns a small bar chart of an actor's messages per second in the last updates.
    fn bars(&self, member: &str, actor: &str) -> String {
        let rate_history = self.rate_history.get(&(member.to_owned(), actor.to_owned()));
        let highest = rate_history.into_iter().flatten().copied().fold(1.0, f64::max);
        let levels = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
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
    let (status_lines, members) = (state.status_lines(frame.area().width), state.member_rows());
    let heights = [
        Constraint::Length(2 + status_lines.len() as u16),
        Constraint::Length(members.len() as u16 + 3),
        Constraint::Min(5),
    ];
    let [head, middle, rest] = Layout::vertical(heights).areas(frame.area());
    let mut lines = vec![Line::from(state.summary(head.width)).bold()];
    lines.extend(status_lines);
    frame.render_widget(Paragraph::new(lines), head);

    let style = |cells: &[String]| if cells[2] == "connected" { Style::new() } else { Color::Red.into() };
    draw_table(frame, middle, Block::bordered().title(" Members "), &MEMBER_HEADINGS, members, style);

    let keys = " a: actors · m: next member · o: owners · p: prefixes · q: quit ";
    let (block, plain) = (Block::bordered().title_bottom(keys), |_: &[String]| Style::new());
    match state.pane {
        Pane::Owners => {
            let block = block.title(" Owners: users, certificates or addresses ");
            draw_table(frame, rest, block, &OWNER_HEADINGS, state.load.owner_rows(), plain);
        }
        Pane::Prefixes => {
            let block = block.title(format!(" {} ", state.prefix_note.as_deref().unwrap_or("Prefixes")));
            draw_table(frame, rest, block, &PREFIX_HEADINGS, state.load.prefix_rows(), plain);
        }
        Pane::Actors => draw_actors(frame, rest, block, state),
    }
}

fn draw_actors(frame: &mut Frame<'_>, area: Rect, block: Block<'_>, state: &ScreenData) {
    let Some((member, report)) = state.reports.get(state.selected % state.reports.len().max(1)) else { return };
    let rows = report.actors.iter().filter(|actor| !actor.is_housekeeping).map(|actor| {
        vec![
            actor.name.clone(),
            actor.messages.to_string(),
            format_seconds(actor.wait_p99_seconds),
            format_seconds(actor.service_p99_seconds),
            percent(actor.busy),
            format!("{:.0}", actor.per_second),
            state.bars(member, &actor.name),
        ]
    });
    let headings = ["actor", "mailbox", "wait p99", "work p99", "busy", "per s", ""];
    draw_table(frame, area, block.title(format!(" Actors of {member} ")), &headings, rows.collect(), |_| Style::new());
}

/// Draws a table whose columns are as wide as their values. The first one gets at most half of the width.
fn draw_table(
    frame: &mut Frame<'_>,
    area: Rect,
    block: Block<'_>,
    headings: &[&'static str],
    rows: Vec<Vec<String>>,
    style: impl Fn(&[String]) -> Style,
) {
    /// With this width, the columns of most numbers do not move when the numbers change.
    const WIDTH_MIN: usize = 8;
    let width = |(column, heading): (usize, &&str)| {
        let widest = rows.iter().map(|row| row[column].chars().count()).fold(heading.len().max(WIDTH_MIN), usize::max);
        widest.min(usize::from(area.width / 2)) as u16
    };
    let widths = columns_that_fit(&headings.iter().enumerate().map(width).collect::<Vec<_>>(), area.width);
    let headings = Row::new(headings.iter().copied()).style(Style::new().add_modifier(Modifier::DIM));
    let rows = rows.into_iter().map(|cells| {
        let style = style(&cells);
        Row::new(cells).style(style)
    });
    frame.render_widget(Table::new(rows, widths).header(headings).block(block), area);
}

/// Passes the answers of all members to `state`.
fn show(state: &mut ScreenData, admin: &Admin, answers: &Answers<Value>) -> Result<(), Exit> {
    let hides_keys = |(_, report): &(String, Value)| report["needs_login"] == true && report["may_change"] != true;
    state.prefix_note = answers.members.iter().any(hides_keys).then(|| match admin.login_error() {
        Some(error) => format!("Only listed prefixes are shown, because authentication failed: {error}"),
        None => "Only listed prefixes are shown. Log in as root to see all.".to_owned(),
    });
    state.update(answers.parse()?);
    Ok(())
}

async fn top(call: Call, flags: TopFlags) -> Result<(), Exit> {
    let (format, mut state) = (Format::of(&call)?, ScreenData::default());
    // Read once before the screen is changed, so that an error ends the command with a normal message.
    let admin = Admin::connect(&call).await?;
    let answers = admin.get_from_all::<Value>("/actors").await?;
    show(&mut state, &admin, &answers)?;
    if format == Format::Json {
        let mut output = answers.to_json("load");
        (output["owners"], output["prefixes"]) = (json!(state.load.owners), json!(state.load.prefixes));
        return write(json_line(&output));
    }
    if flags.once || !std::io::stdout().is_terminal() {
        return write(state.text());
    }
    let mut terminal = ratatui::try_init().map_err(|e| Exit::failed(format!("cannot use the terminal: {e}")))?;
    let result = run_screen(&mut terminal, state, admin, flags.interval.to_std().max(Duration::from_millis(100))).await;
    ratatui::restore();
    result
}

/// Updates the screen until the user quits. Keys also work while an update waits for a member.
async fn run_screen(
    terminal: &mut ratatui::DefaultTerminal,
    mut state: ScreenData,
    mut admin: Admin,
    interval: Duration,
) -> Result<(), Exit> {
    let (events_tx, mut events) = tokio::sync::mpsc::channel(1);
    std::thread::spawn(move || {
        while let Ok(event) = event::read()
            && events_tx.blocking_send(event).is_ok()
        {}
    });
    loop {
        let mut update = Box::pin(async {
            tokio::time::sleep(interval).await;
            let admin = admin.reconnect().await?;
            let answers = admin.get_from_all::<Value>("/actors").await?;
            Ok::<_, Exit>((admin, answers))
        });
        let result = loop {
            terminal.draw(|frame| draw(frame, &state)).map_err(|e| Exit::failed(e.to_string()))?;
            let event = tokio::select! {
                result = &mut update => break result,
                event = events.recv() => event.ok_or_else(|| Exit::failed("cannot read from the terminal"))?,
            };
            let Event::Key(key) = event else { continue };
            match key.code {
                KeyCode::Char('q') | KeyCode::Esc => return Ok(()),
                KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return Ok(()),
                KeyCode::Char('o') => state.pane = Pane::Owners,
                KeyCode::Char('p') => state.pane = Pane::Prefixes,
                KeyCode::Char('a') => state.pane = Pane::Actors,
                KeyCode::Char('m') => (state.pane, state.selected) = (Pane::Actors, state.selected + 1),
                _ => {}
            }
        };
        drop(update);
        match result {
            Ok((new, answers)) => {
                admin = new;
                show(&mut state, &admin, &answers)?;
            }
            Err(exit) => state.error = Some(exit.text),
        }
    }
}

#[cfg(test)]
mod tests {
    use actd_client::admin::problems::NO_QUORUM;
    use ratatui::{Terminal, backend::TestBackend};

    use super::*;

    fn answers(reports: &[(&str, Value)]) -> Answers<LoadReport> {
        let members = reports.iter().map(|(name, report)| ((*name).to_owned(), report.clone())).collect();
        Answers { members, missing: Vec::new() }.parse().unwrap()
    }

    fn render(state: &ScreenData, width: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, 20)).unwrap();
        terminal.draw(|frame| draw(frame, state)).unwrap();
        terminal.backend().to_string()
    }

    fn check(state: &ScreenData, parts: &[&str]) -> String {
        let screen = render(state, 100);
        parts.iter().for_each(|part| assert!(screen.contains(part), "{part} is missing in\n{screen}"));
        screen
    }

    #[test]
    fn the_screen_shows_members_and_actors() {
        let mut state = ScreenData::default();
        let owners = json!([{ "name": "alice", "requests_per_second": 21.0, "apply": 0.25, "bytes_per_second": 1e6 }]);
        for per_second in [100.0, 50.0] {
            let leader = json!({
                "member": { "term": 2, "requests_per_second": 1200.0, "keys": 7, "store_bytes": 20480, "revision": 9 },
                "members": [{ "id": "7f", "name": "b", "role": "follower", "lag_entries": 12 }, { "name": "c", "role": "follower" }],
                "actors": [{ "name": "wal", "messages": 3, "busy": 0.5, "per_second": per_second, "wait_p99_seconds": 0.0005 }, { "name": "peer-b" }],
                "owners": owners,
                "prefixes": [{ "prefix": "/registry/pods/", "lists_per_second": 77.0 }],
            });
            state.update(answers(&[
                ("a", leader),
                ("b", json!({ "member": { "requests_per_second": 34.0 }, "owners": owners })),
            ]));
        }
        let summary = "2 of 2 members · 1234 requests/s · keys: 7 · 20 KiB";
        check(&state, &[summary, "q: quit", "No problems.", "not connected", "500 µs", "50 %", "█▄", "peer-b"]);
        state.pane = Pane::Owners;
        check(&state, &["alice", "42", "50 %", "1.9 MiB", "a: actors"]);
        state.pane = Pane::Prefixes;
        check(&state, &["/registry/pods/", "77"]);
        state.missing = vec![MissingMember { name: "c".to_owned(), reason: "connection refused".to_owned() }];
        let screen =
            check(&state, &["2 of 3 members", "Cannot query member c: connection refused", "voter", NO_ANSWER]);
        assert!(!screen.contains("No problems"), "{screen}");
        // A problem replaces "No problems". Its advice is shown completely.
        state.missing.clear();
        state.reports[1].1.problems = vec![Problem::new(&NO_QUORUM, "2026-12-23T12:03:07Z".to_owned(), "a missing")];
        let screen = check(&state, &["critical: No quorum: ", "(on b, since"]);
        assert!(!screen.contains("No problems"), "{screen}");
        check(&state, &NO_QUORUM.advice.split(' ').collect::<Vec<_>>());
    }

    #[test]
    fn a_narrow_terminal_shows_fewer_columns_and_no_incomplete_values() {
        let mut state = ScreenData::default();
        let report = json!({
            "member": { "name": "default", "requests_per_second": 12345.6, "keys": 1234567, "store_bytes": 123456789, "revision": 1234567 },
            "members": [{ "name": "default", "role": "leader", "connected": true, "lag_entries": 0 }],
            "actors": [{ "name": "peer-8e9e05c52164694d", "messages": 1234, "busy": 0.5, "per_second": 99999.0,
                         "wait_p99_seconds": 0.0182, "service_p99_seconds": 0.9999 }],
        });
        state.update(answers(&[("default", report)]));
        for (width, shown, hidden) in [(60, "18.2 ms  999.9 ms 50 %", "per s"), (45, "18.2 ms ", "work p99")] {
            let screen = render(&state, width);
            assert!(screen.contains(shown) && !screen.contains(hidden), "{width} columns:\n{screen}");
            assert_eq!(screen.contains("revision"), screen.contains("revision 1234567"), "{screen}");
        }
    }
}
