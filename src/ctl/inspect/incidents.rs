//! Fetches the story of a cluster's incidents, and tells it. For `doctor` and `bundle`.

use std::{cmp::Reverse, fmt::Write, time::Duration};

use actd_cli::{Exit, connect::Target, exit::Cause, http::get};
use actd_client::admin::{
    incidents::{Incident, Story, Witness},
    problems::Severity,
};
use actd_kit::{backup_options::parse_seconds, go::GoDuration};
use actd_replica::backup::format_second;
use futures_util::future::join_all;

use crate::{admin::parse_answer, connect::Call};

/// Without `--since`, `doctor` mentions the incidents of this period.
const RECENT: Duration = Duration::from_secs(3600);
const WORST_MAX: usize = 3;
/// A member waits for the others for a second.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Parses the value of `--since`. Returns `None` if it is empty.
pub(crate) fn parse_period(text: &str) -> Result<Option<Duration>, Exit> {
    let period = text.parse().ok().and_then(GoDuration::if_positive);
    match period.or_else(|| parse_seconds(text).map(Duration::from_secs)) {
        None if !text.is_empty() => {
            Err(Exit::bad_args(format!("--since: cannot parse {text:?}; use a duration such as 10m, 1h30m or 7d")))
        }
        period => Ok(period),
    }
}

/// Asks all `endpoints`, because some of them may be cut off from the other members. Returns the story with most
/// members. Logs in only if there is a `period`, and goes on without a login if that fails.
pub(crate) async fn fetch(
    call: &Call,
    target: &Target,
    endpoints: &[String],
    period: Option<Duration>,
) -> Result<Story, String> {
    let mut client = None;
    if period.is_some() && !endpoints.is_empty() && (target.user.is_some() || !call.flags.auth_jwt_token.is_empty()) {
        let login = call.client_of(Target { endpoints: endpoints.to_vec(), ..target.clone() });
        match tokio::time::timeout(TIMEOUT, login).await.unwrap_or_else(|_| Err(Exit::failed("timeout"))) {
            Ok(logged_in) => client = Some(logged_in),
            Err(exit) => eprintln!("Cannot log in, so the incidents do not show prefixes or users: {}", exit.text),
        }
    }
    let path = format!("/incidents?since={}s", period.unwrap_or(RECENT).as_secs().clamp(1, u32::MAX.into()));
    let ask = async |endpoint: &String| match get(Some(TIMEOUT), &target.at(endpoint), client.as_ref(), &path).await {
        Err(exit) if exit.is(Cause::NoSuchPage) => Err(format!("{endpoint} keeps none, because it runs etcd")),
        answer => answer.and_then(|body| parse_answer::<Story>(call, &body)).map_err(|exit| exit.text),
    };
    let answers = join_all(endpoints.iter().map(ask)).await;
    let witnesses = |story: &Story| story.members.iter().filter(|member| member.error.is_none()).count();
    let best = answers.into_iter().min_by_key(|answer| Reverse(answer.as_ref().map_or(0, witnesses)));
    best.unwrap_or_else(|| Err("no endpoint answers".to_owned()))
}

/// Returns the lines that point to the incidents that have ended in the last hour. Empty if there are only notes.
pub(crate) fn reminder(story: &Story) -> String {
    let is_past = |incident: &&Incident| incident.severity != Severity::Note && incident.end_ms.is_some();
    let past: Vec<_> = story.incidents.iter().filter(is_past).collect();
    let Some(worst) = past.iter().min_by_key(|incident| (incident.severity, Reverse(incident.end_ms))) else {
        return String::new();
    };
    let ago = format_duration(story.now_ms.saturating_sub(worst.end_ms.unwrap_or_default()));
    let summary = match past.len() {
        1 => format!("There was an incident in the last hour. It ended {ago} ago"),
        count => format!("There were {count} incidents in the last hour. The worst one ended {ago} ago"),
    };
    format!("{summary}:\n  {}\n`actdctl doctor --since=1h` shows the details.\n", worst.text)
}

/// Returns the worst incidents, then all of them with the oldest first, and what may be missing.
pub(crate) fn tell(story: &Story) -> String {
    let since = if story.since_ms == 0 { String::new() } else { format!(" since {}", format_time(story.since_ms)) };
    let mut worst: Vec<_> = story.incidents.iter().filter(|incident| incident.severity != Severity::Note).collect();
    worst.sort_by_key(|it| (it.severity, Reverse(it.end_ms.unwrap_or(story.now_ms).saturating_sub(it.start_ms))));
    let mut text = match &worst[..] {
        _ if story.incidents.is_empty() => format!("No incidents{since}.\n"),
        [] => format!("Incidents{since}, all of them notes:\n"),
        [first, ..] => {
            let worst = worst.iter().take_while(|incident| incident.severity == first.severity).take(WORST_MAX);
            format!("The worst{since}:\n{}\nAll incidents:\n", String::from_iter(worst.copied().map(line)))
        }
    };
    text.extend(story.incidents.iter().map(line));
    for Witness { name, error, recorded_since_ms, dropped_until_ms } in &story.members {
        if let Some(error) = error {
            let _ = writeln!(text, "The records of {name} are missing: {error}");
        }
        if let Some(time) = recorded_since_ms.filter(|time| *time > story.since_ms) {
            let _ = writeln!(text, "The records of {name} begin at {}.", format_time(time));
        }
        if let Some(time) = dropped_until_ms.filter(|time| *time > story.since_ms) {
            let _ = writeln!(text, "{name} has dropped or lost some of its records up to {}.", format_time(time));
        }
    }
    text
}

fn line(Incident { severity, start_ms, end_ms, text, count, seen_by, .. }: &Incident) -> String {
    let duration = match end_ms.map(|end| end.saturating_sub(*start_ms)) {
        None => "goes on".to_owned(),
        Some(0) => String::new(),
        Some(millis) => format_duration(millis),
    };
    let times = if *count > 1 { format!("one of {count} times in this period; ") } else { String::new() };
    let (start, severity, seen_by) = (format_time(*start_ms), severity.name(), seen_by.join(", "));
    format!("  {start}  {duration:>8}  {severity:<8}  {text} ({times}seen by {seen_by})\n")
}

fn format_time(unix_ms: u64) -> String {
    format_second(unix_ms / 1000)
}

/// Rounds up to whole seconds, and omits the seconds from one hour on: `1m5s`, `2h10m`.
fn format_duration(millis: u64) -> String {
    match millis.div_ceil(1000) {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        seconds => format!("{}h{}m", seconds / 3600, seconds / 60 % 60),
    }
}

#[cfg(test)]
mod tests {
    use actd_client::admin::incidents::Kind;

    use super::*;

    const START_MS: u64 = 1_800_000_000_000;

    fn story() -> Story {
        let incident = |severity, start: u64, end: Option<u64>, text: &str, count| Incident {
            kind: Kind::Problem,
            id: String::new(),
            severity,
            start_ms: START_MS + 1000 * start,
            end_ms: end.map(|end| START_MS + 1000 * end),
            text: text.to_owned(),
            count,
            seen_by: vec!["a".to_owned(), "b".to_owned()],
        };
        let witness =
            |name: &str, since| Witness { name: name.to_owned(), recorded_since_ms: since, ..Witness::default() };
        Story {
            now_ms: START_MS + 600_000,
            since_ms: START_MS,
            members: vec![
                Witness { dropped_until_ms: Some(START_MS - 1), ..witness("a", Some(5)) },
                witness("b", Some(START_MS + 5_000)),
                Witness { error: Some("connection refused".to_owned()), ..witness("c", None) },
            ],
            incidents: vec![
                incident(Severity::Note, 7, Some(7), "A limit changed", 1),
                incident(Severity::Critical, 10, Some(75), "No quorum", 2),
                incident(Severity::Warning, 80, Some(90), "The disk is slow", 1),
                incident(Severity::Critical, 100, None, "The store is full", 1),
            ],
        }
    }

    #[test]
    fn the_story_says_what_is_missing() {
        let expected = "\
The worst since 2027-01-15T08:00:00Z:
  2027-01-15T08:01:40Z   goes on  critical  The store is full (seen by a, b)
  2027-01-15T08:00:10Z      1m5s  critical  No quorum (one of 2 times in this period; seen by a, b)

All incidents:
  2027-01-15T08:00:07Z            note      A limit changed (seen by a, b)
  2027-01-15T08:00:10Z      1m5s  critical  No quorum (one of 2 times in this period; seen by a, b)
  2027-01-15T08:01:20Z       10s  warning   The disk is slow (seen by a, b)
  2027-01-15T08:01:40Z   goes on  critical  The store is full (seen by a, b)
The records of b begin at 2027-01-15T08:00:05Z.
The records of c are missing: connection refused
";
        assert_eq!(tell(&story()), expected);
    }

    #[test]
    fn the_reminder_names_the_worst_incident_that_has_ended() {
        let mut story = story();
        let expected = "There were 2 incidents in the last hour. The worst one ended 8m45s ago:\n  No quorum\n";
        assert!(reminder(&story).starts_with(expected), "{}", reminder(&story));
        story.incidents.drain(1..3);
        assert_eq!(reminder(&story), "");
    }
}
