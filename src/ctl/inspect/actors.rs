//! Shows the load of the actors and gates of all members, for the commands `actors` and `gates`.

use std::time::Duration;

use actd_cli::{Command, Exit, Task, exit::write, go};
use actd_client::admin::{
    limits::{GateLoad, Kind, format_count_limit, format_size_limit},
    load::{ActorLoad, Advice, Bottleneck, LoadReport},
};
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

pub(crate) static ACTORS: Command = Command::new(
    "actors [NAME]",
    "Shows the load of all members' actors.\n\n\
     `actors NAME` says what the limits of an actor do, and `limit actor` changes them.",
)
.remote(|| Task::with_flags(actors));

pub(crate) static GATES: Command = Command::new(
    "gates [NAME]",
    "Shows the limits for requests in progress.\n\n\
     `gates NAME` says what the limits of a gate do, and `limit gate` changes them.",
)
.remote(|| Task::new(gates));

#[derive(Args)]
struct ActorsFlags {
    /// time between updates of the output (0: print once)
    watch: GoDuration,
}

async fn actors(call: Call, flags: ActorsFlags) -> Result<(), Exit> {
    match call.given.args.len() {
        0 => show_actors(&call, flags.watch.to_std()).await,
        1 => describe(&call, Kind::Actor, &call.given.arg(0)).await,
        _ => Err(Exit::bad_args("expected at most one name; `limit actor` changes limits")),
    }
}

async fn gates(call: Call) -> Result<(), Exit> {
    match call.given.args.len() {
        0 => show_gates(&call).await,
        1 => describe(&call, Kind::Gate, &call.given.arg(0)).await,
        _ => Err(Exit::bad_args("expected at most one name; `limit gate` changes limits")),
    }
}

/// Repeats the output after each `interval`, unless this is zero.
async fn show_actors(call: &Call, interval: Duration) -> Result<(), Exit> {
    let format = Format::of(call)?;
    let mut admin = Admin::connect(call).await?;
    loop {
        let answers = admin.get_from_all::<Value>("/actors").await?;
        let shown = match format {
            Format::Json => format!("{}\n", answers.to_json("load")),
            _ => actors_tables(&answers.parse()?),
        };
        if interval.is_zero() {
            return write(shown.as_bytes());
        }
        // These escape codes clear the screen.
        let clear_screen = if format == Format::Json { "" } else { "\x1b[2J\x1b[H" };
        write(format!("{clear_screen}{shown}").as_bytes())?;
        tokio::time::sleep(interval).await;
        admin = admin.reconnect().await?;
    }
}

/// Each actor has a row for each member, so that members are easy to compare.
fn actors_tables(answers: &Answers<LoadReport>) -> String {
    let row = |member: &str, actor: &ActorLoad| {
        vec![
            actor.name.clone(),
            member.to_owned(),
            actor.settings.state.clone().unwrap_or_default(),
            actor.waiting.map_or_else(String::new, |waiting| format!("{waiting:.1}")),
            format!("{:.1}", actor.per_second),
            format!("{:.0}%", actor.busy * 100.0),
            format_seconds(actor.wait_p99_seconds),
            format_seconds(actor.service_p99_seconds),
        ]
    };
    let rows =
        answers.members.iter().flat_map(|(name, report)| report.actors.iter().map(move |actor| row(name, actor)));
    let headings = ["actor", "member", "state", "waiting", "messages/s", "busy", "wait p99", "work p99"];
    let mut shown = table::render(&headings, &group_by_name(rows));
    for (name, report) in &answers.members {
        if let Some(Bottleneck { actor, text, .. }) = &report.bottleneck {
            shown += &format!("{name}: Most requests wait for {actor}: {text}\n");
        }
        shown += &advice_text(name, &report.advice);
    }
    shown + &answers.missing_text()
}

pub(super) fn advice_text(member: &str, advice: &[Advice]) -> String {
    let lines = |Advice { text, command }: &Advice| match command.as_str() {
        "" => format!("{member}: {text}\n"),
        _ => format!("{member}: {text}\n  Try: {command}\n"),
    };
    advice.iter().map(lines).collect()
}

async fn show_gates(call: &Call) -> Result<(), Exit> {
    let format = Format::of(call)?;
    let admin = Admin::connect(call).await?;
    if format == Format::Json {
        return write(format!("{}\n", admin.get_from_all::<Value>("/gates").await?.to_json("gates")).as_bytes());
    }
    let (gates, loads) = tokio::try_join!(admin.get_from_all("/gates"), admin.get_from_all::<LoadReport>("/actors"))?;
    let advice: String = loads.members.iter().map(|(name, report)| advice_text(name, &report.advice)).collect();
    write((gates_table(&gates) + &advice).as_bytes())
}

fn gates_table(answers: &Answers<Vec<GateLoad>>) -> String {
    let row = |member: &str, gate: &GateLoad| {
        vec![
            gate.name.clone(),
            member.to_owned(),
            gate.slots_used.to_string(),
            count_limit(gate.settings.slots),
            // A gate that limits only the number counts no real sizes.
            gate.settings.bytes.map_or_else(String::new, |_| go::format_size(gate.bytes_used as u64)),
            size_limit(gate.settings.bytes),
            gate.waiting.to_string(),
        ]
    };
    let rows = answers.members.iter().flat_map(|(name, gates)| gates.iter().map(move |gate| row(name, gate)));
    let headings = ["gate", "member", "used", "slots", "bytes used", "bytes", "waiting"];
    table::render(&headings, &group_by_name(rows)) + &answers.missing_text()
}

fn count_limit(limit: Option<usize>) -> String {
    format_count_limit(limit.map(|limit| limit as u64))
}

fn size_limit(limit: Option<usize>) -> String {
    format_size_limit(limit.map(|limit| limit as u64))
}

/// Shows the limits of one actor or gate on all members, and what they do.
async fn describe(call: &Call, kind: Kind, name: &str) -> Result<(), Exit> {
    let (format, admin) = (Format::of(call)?, Admin::connect(call).await?);
    let all = admin.get_from_all::<Value>("/actors").await?;
    // The name of a kind, such as `peer`, stands for all its actors.
    let is_meant =
        |item: &&Value| item["name"].as_str().is_some_and(|own| own == name || own.split('-').next() == Some(name));
    let select = |(member, load): (String, Value)| {
        (member, load[format!("{kind}s")].as_array().into_iter().flatten().filter(is_meant).cloned().collect())
    };
    let answers: Answers<Value> =
        Answers { members: all.members.into_iter().map(select).collect(), missing: all.missing };
    let Some(first) = answers.members.iter().find_map(|(_, items)| items.get(0)) else {
        return Err(Exit::failed(format!("there is no {kind} {name:?}; `actdctl {kind}s` lists them")));
    };
    if format == Format::Json {
        return write(format!("{}\n", answers.to_json(&format!("{kind}s"))).as_bytes());
    }
    let mut shown = String::new();
    for (label, field) in
        [("Task", "about"), ("Protects", "protects"), ("Too low", "too_low"), ("Too high", "too_high")]
    {
        shown.extend(first[field].as_str().map(|text| format!("{:<10}{text}\n", format!("{label}:"))));
    }
    shown += &match kind {
        Kind::Gate => gates_table(&answers.parse()?),
        _ => actor_limits_table(&answers.parse()?),
    };
    write(shown.as_bytes())
}

fn actor_limits_table(answers: &Answers<Vec<ActorLoad>>) -> String {
    let row = |member: &str, ActorLoad { name, messages, settings, .. }: &ActorLoad| {
        let (capacity, bytes) = (count_limit(settings.capacity), size_limit(settings.bytes));
        let batch = count_limit(settings.batch.filter(|batch| *batch > 0));
        vec![name.clone(), member.to_owned(), messages.to_string(), capacity, bytes, batch]
    };
    let rows = answers.members.iter().flat_map(|(name, actors)| actors.iter().map(move |actor| row(name, actor)));
    let headings = ["actor", "member", "messages", "capacity", "bytes", "batch"];
    table::render(&headings, &group_by_name(rows)) + &answers.missing_text()
}

/// Puts each row below the earlier ones with the same first cell.
fn group_by_name(rows: impl Iterator<Item = Vec<String>>) -> Vec<Vec<String>> {
    let mut grouped: Vec<Vec<String>> = Vec::new();
    for row in rows {
        let end = grouped.iter().rposition(|other| other[0] == row[0]).map_or(grouped.len(), |last| last + 1);
        grouped.insert(end, row);
    }
    grouped
}
