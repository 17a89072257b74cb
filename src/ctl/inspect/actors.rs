//! Shows the bottlenecks of all members, and the load of their actors and gates, for the command `actors`.

use std::collections::BTreeSet;

use actd_cli::{Command, Exit, Task, exit::write, names::json_line};
use actd_client::admin::{
    limits::{Kind, KnobLoad},
    load_report::{ActorLoad, LoadReport, Part, StageTime},
    problems::Problem,
};
use actd_kit::actor::{knobs, placement::kind_of};
use actd_kit::go::GoDuration;
use clap::Args;
use serde_json::Value;

use super::top::format_seconds;
use crate::{
    admin::{Admin, Answers},
    connect::Call,
    output::Format,
    table,
};

/// A part has a row of its own if work waits long for it in this share of the time.
const SHOWN_SHARE: f64 = 0.05;

pub(crate) static ACTORS: Command = Command::new(
    "actors [NAME]",
    "Shows which actors and gates are bottlenecks, worst first\n\n\
     `doctor` explains why work is waiting. `actors NAME` lists the limits that protect an actor or a gate, and \
     `limit` changes them.",
)
.remote(|| Task::with_flags(show));

#[derive(Args)]
struct ActorsFlags {
    /// also show the load of all actors, and the use of all limits
    all: bool,
    /// time between updates of the output (0: print once)
    watch: GoDuration,
}

async fn show(call: Call, flags: ActorsFlags) -> Result<(), Exit> {
    if call.given.args.len() > 1 {
        return Err(Exit::bad_args("expected at most one name; `limit actor` changes limits"));
    }
    let name = (!call.given.args.is_empty()).then(|| call.given.arg(0));
    let (format, interval) = (Format::of(&call)?, flags.watch.to_std());
    let mut admin = Admin::connect(&call).await?;
    loop {
        let shown = match format {
            Format::Json => json_line(&admin.get_from_all::<Value>("/actors").await?.to_json("load")),
            _ => {
                let answers = admin.get_from_all("/actors").await?;
                let text = match name.as_deref() {
                    Some(name) => tables(&answers, Some(name))?,
                    None if flags.all => ranking(&answers.members) + &tables(&answers, None)?,
                    None => ranking(&answers.members) + &describe_rest(&answers.members),
                };
                text + &answers.missing_text()
            }
        };
        if interval.is_zero() {
            return write(shown);
        }
        // These escape codes clear the screen.
        let clear_screen = if format == Format::Json { "" } else { "\x1b[2J\x1b[H" };
        write(format!("{clear_screen}{shown}"))?;
        tokio::time::sleep(interval).await;
        admin = admin.reconnect().await?;
    }
}

fn has_row(part: &Part) -> bool {
    part.waited >= SHOWN_SHARE || part.is_paused
}

/// Returns the headline of the worst finding, and a row for each part that work waits for.
fn ranking(members: &[(String, LoadReport)]) -> String {
    let parts = members.iter().flat_map(|(member, report)| report.parts.iter().map(move |part| (member, part)));
    let mut parts = Vec::from_iter(parts.filter(|(_, part)| has_row(part)));
    parts.sort_by_key(|(_, part)| part.rank());
    let has_leader = members.iter().flat_map(|(_, report)| &report.members).any(|member| member.role == "leader");
    let has_bottleneck = parts.iter().any(|(_, part)| part.bottleneck.as_ref().is_some_and(|it| !it.intended));
    let is_slow_now = |problem: &&Problem| problem.cause.is_some() && problem.ended.is_none();
    let findings = members.iter().flat_map(|(_, report)| &report.problems).filter(is_slow_now);
    let headline = match findings.min_by_key(|problem| problem.rank()) {
        _ if !has_leader => {
            "Writes are waiting for a leader. `actdctl doctor` explains why there is none.\n".to_owned()
        }
        Some(worst) => format!("{}. `actdctl doctor` shows the evidence.\n", worst.text),
        None if has_bottleneck => String::new(),
        None => format!("No bottleneck found.{}\n", describe_latencies(members)),
    };
    let rows = Vec::from_iter(parts.iter().map(|(member, part)| part_row(member, part)));
    headline + &table_unless_empty(&["part", "member", "waited for", "by", "queued", "per second"], &rows)
}

/// Returns a sentence each for the writes and the reads of the member on which they take longest.
fn describe_latencies(members: &[(String, LoadReport)]) -> String {
    let describe = |(kind, words): (&str, &str)| {
        let all =
            members.iter().flat_map(|(member, report)| report.latencies.iter().map(move |latency| (member, latency)));
        let (member, latency) =
            all.filter(|(_, latency)| latency.kind == kind).max_by(|a, b| a.1.seconds.total_cmp(&b.1.seconds))?;
        let StageTime { stage, seconds } = latency.largest_stage()?;
        let (total, in_stage) = (format_seconds(Some(latency.seconds)), format_seconds(Some(*seconds)));
        Some(format!(" {words} through {member} take {total} on average, {in_stage} of it in {stage}."))
    };
    [("write", "Writes"), ("read", "Reads")].into_iter().filter_map(describe).collect()
}

fn part_row(member: &str, part: &Part) -> Vec<String> {
    let by = part.bottleneck.as_ref().map_or("", |bottleneck| &bottleneck.by);
    let limit = part.limits.iter().find(|limit| limit.setting == by);
    let intended = if part.bottleneck.as_ref().is_some_and(|it| it.intended) { " (intended)" } else { "" };
    vec![
        part.name.clone(),
        member.to_owned(),
        if part.is_paused { "paused".to_owned() } else { format!("{:.0}%", 100.0 * part.waited) },
        limit.map_or_else(|| by.to_owned(), |limit| format!("{by}={}", limit.value)) + intended,
        match (part.kind, part.capacity) {
            (None, _) => String::new(),
            (Some(Kind::Actor), Some(capacity)) => format!("{} of {capacity}", part.queued),
            _ => part.queued.to_string(),
        },
        part.per_second.map(|rate| format!("{rate:.0}")).unwrap_or_default(),
    ]
}

/// Sums up the parts that have no row.
fn describe_rest(members: &[(String, LoadReport)]) -> String {
    let count = members.iter().flat_map(|(_, report)| &report.parts).filter(|part| !has_row(part)).count();
    let mut text = String::new();
    if count > 0 {
        let names = Vec::from_iter(members.iter().map(|(name, _)| name.as_str())).join(", ");
        text += &format!("There are no long waits in {count} parts of {names}. ");
    }
    text + "`actdctl actors --all` shows all actors and limits.\n"
}

fn table_unless_empty(headings: &[&str], rows: &[Vec<String>]) -> String {
    if rows.is_empty() { String::new() } else { table::render(headings, rows) }
}

/// Each actor and limit has a row for each member, so that members are easy to compare.
fn tables(answers: &Answers<LoadReport>, name: Option<&str>) -> Result<String, Exit> {
    let (mut actors, mut limits, mut help) = (Vec::new(), Vec::new(), BTreeSet::new());
    for (member, report) in &answers.members {
        // The name of a kind, such as `peer`, stands for all its actors. Names like `peer-ID` and `rpc-0` are accepted,
        // too.
        let is_meant = |own: &str| {
            name.is_none_or(|name| {
                report.actor_title(own) == report.actor_title(name) || kind_of(own) == name || own == kind_of(name)
            })
        };
        for actor in report.actors.iter().filter(|actor| is_meant(&actor.name)) {
            actors.push(actor_row(member, actor));
            help.extend(name.map(|_| format!("This actor {}.\n", actor.about)));
        }
        let protects = |knob: &KnobLoad| name.is_some_and(|name| knobs::protects(&knob.name, &knob.setting, name));
        for knob in report.knobs.iter().filter(|knob| is_meant(&knob.name) || protects(knob)) {
            let limit = format!("{} {} {}", knob.kind, knob.name, knob.setting);
            let waited = if knob.waited < 0.005 { String::new() } else { format!("{:.2} s/s", knob.waited) };
            limits.push(vec![limit.clone(), member.clone(), knob.value.clone(), knob.used.clone(), waited]);
            help.extend(name.map(|_| format!("{limit}: {}\n", knob.help)));
        }
    }
    if let Some(name) = name.filter(|_| help.is_empty()) {
        return Err(Exit::failed(format!("there is no actor or gate {name:?}; `actdctl actors --all` lists them")));
    }
    let table = |headings: &[&str], rows| table_unless_empty(headings, &group_by_name(rows));
    Ok(String::from_iter(help)
        + &table(&["actor", "member", "mailbox", "messages/s", "busy", "wait p99", "work p99"], actors)
        + &table(&["limit", "member", "value", "used", "waited for it"], limits))
}

fn actor_row(member: &str, actor: &ActorLoad) -> Vec<String> {
    vec![
        actor.name.clone(),
        member.to_owned(),
        actor.messages.to_string(),
        format!("{:.1}", actor.per_second),
        if actor.is_paused { "paused".to_owned() } else { format!("{:.0}%", actor.busy * 100.0) },
        format_seconds(actor.wait_p99_seconds),
        format_seconds(actor.service_p99_seconds),
    ]
}

/// Puts each row below the earlier ones with the same first cell.
fn group_by_name(rows: Vec<Vec<String>>) -> Vec<Vec<String>> {
    let mut grouped: Vec<Vec<String>> = Vec::new();
    for row in rows {
        let end = grouped.iter().rposition(|other| other[0] == row[0]).map_or(grouped.len(), |last| last + 1);
        grouped.insert(end, row);
    }
    grouped
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn bottlenecks_come_first_and_the_rest_has_one_line() {
        let budget = json!({ "by": "quota", "intended": true });
        let wal = json!({ "by": "syncs_per_second" });
        let finding = json!({
            "id": "slow_requests", "severity": "note", "since": "", "effect": "", "advice": "Reset it.", "cause": "limit",
            "text": "Writes on b are slow: 90 ms on average in wal",
        });
        let limits = json!([{ "setting": "syncs_per_second", "value": "10" }]);
        let members = json!([
            ["a", { "parts": [{ "name": "budget", "waited": 1.0, "bottleneck": budget }, { "name": "wal" }] }],
            ["b", { "problems": [finding], "parts": [
                { "name": "wal", "kind": "actor", "waited": 0.75, "queued": 3, "capacity": 64, "limits": limits, "bottleneck": wal },
                { "name": "lists", "kind": "gate", "waited": 0.2, "queued": 1, "capacity": 4 },
                { "name": "apply", "waited": 0.01 },
            ] }],
            ["c", { "members": [{ "name": "c", "role": "leader" }] }],
        ]);
        let members: Vec<_> = serde_json::from_value(members).unwrap();
        let expected = "\
Writes on b are slow: 90 ms on average in wal. `actdctl doctor` shows the evidence.
┌────────┬────────┬────────────┬─────────────────────┬─────────┬────────────┐
│  PART  │ MEMBER │ WAITED FOR │         BY          │ QUEUED  │ PER SECOND │
├────────┼────────┼────────────┼─────────────────────┼─────────┼────────────┤
│    wal │      b │        75% │ syncs_per_second=10 │ 3 of 64 │            │
│ budget │      a │       100% │    quota (intended) │         │            │
│  lists │      b │        20% │                     │       1 │            │
└────────┴────────┴────────────┴─────────────────────┴─────────┴────────────┘
";
        assert_eq!(ranking(&members), expected);
        assert!(describe_rest(&members).starts_with("There are no long waits in 2 parts of a, b, c. "));
        assert_eq!(ranking(&members[2..]), "No bottleneck found.\n");
        assert!(ranking(&members[..2]).starts_with("Writes are waiting for a leader."));
    }
}
