//! Shows the load of the actors and gates of all members, for the commands `actors` and `gates`.

use std::collections::BTreeSet;

use actd_cli::{Command, Exit, Task, exit::write, names::json_line};
use actd_client::admin::{
    limits::{Kind, KnobLoad},
    load::{ActorLoad, LoadReport},
};
use actd_kit::actor::placement::kind_of;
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
    "Shows the load of all members' actors, and the use of their limits.\n\n\
     `actors NAME` says what the limits of an actor do, and `limit actor` changes them.",
)
.remote(|| Task::with_flags(actors));

pub(crate) static GATES: Command = Command::new(
    "gates [NAME]",
    "Shows the limits for requests in progress, and their use.\n\n\
     `gates NAME` says what the limits of a gate do, and `limit gate` changes them.",
)
.remote(|| Task::new(|call| show(call, Kind::Gate, ActorsFlags::default())));

#[derive(Args, Default)]
struct ActorsFlags {
    /// also show the actors through which no request passes
    all: bool,
    /// time between updates of the output (0: print once)
    watch: GoDuration,
}

async fn actors(call: Call, flags: ActorsFlags) -> Result<(), Exit> {
    show(call, Kind::Actor, flags).await
}

async fn show(call: Call, kind: Kind, flags: ActorsFlags) -> Result<(), Exit> {
    if call.given.args.len() > 1 {
        return Err(Exit::bad_args(format!("expected at most one name; `limit {kind}` changes limits")));
    }
    let name = (!call.given.args.is_empty()).then(|| call.given.arg(0));
    let (format, interval) = (Format::of(&call)?, flags.watch.to_std());
    let mut admin = Admin::connect(&call).await?;
    loop {
        let shown = match (format, kind) {
            (Format::Json, Kind::Gate) => json_line(&admin.get_from_all::<Value>("/gates").await?.to_json("gates")),
            (Format::Json, _) => json_line(&admin.get_from_all::<Value>("/actors").await?.to_json("load")),
            _ => tables(&admin.get_from_all("/actors").await?, kind, name.as_deref(), flags.all)?,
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

/// Each actor and limit has a row for each member, so that members are easy to compare.
fn tables(answers: &Answers<LoadReport>, kind: Kind, name: Option<&str>, shows_all: bool) -> Result<String, Exit> {
    let (mut actors, mut knobs, mut help) = (Vec::new(), Vec::new(), BTreeSet::new());
    for (member, report) in &answers.members {
        // The name of a kind, such as `peer`, stands for all its actors. Names like `peer-ID` and `rpc-0` are accepted, too.
        let is_meant = |own: &str| {
            name.is_none_or(|name| {
                report.actor_title(own) == report.actor_title(name) || kind_of(own) == name || own == kind_of(name)
            })
        };
        for actor in report.actors.iter().filter(|actor| kind == Kind::Actor && is_meant(&actor.name)) {
            if !actor.is_housekeeping || actor.is_paused || shows_all || name.is_some() {
                actors.push(actor_row(member, actor));
                help.extend(name.map(|_| format!("This actor {}.\n", actor.about)));
            }
        }
        // The limits of raft take effect at the gate `proposals`.
        let is_at_gate = |knob: &KnobLoad| kind == Kind::Gate && knob.name == "raft" && is_meant("proposals");
        for knob in report.knobs.iter().filter(|knob| knob.kind == kind && is_meant(&knob.name) || is_at_gate(knob)) {
            let limit = format!("{} {} {}", knob.kind, knob.name, knob.setting);
            let waited = if knob.waited < 0.005 { String::new() } else { format!("{:.2} s/s", knob.waited) };
            knobs.push(vec![limit, member.clone(), knob.value.clone(), knob.used.clone(), waited]);
            help.extend(name.map(|_| format!("{}: {}\n", knob.setting, knob.help)));
        }
    }
    if let Some(name) = name.filter(|_| help.is_empty()) {
        return Err(Exit::failed(format!("there is no {kind} {name:?}; `actdctl {kind}s` lists them")));
    }
    let table = |headings: &[&str], rows: Vec<_>| match rows.is_empty() {
        true => String::new(),
        false => table::render(headings, &group_by_name(rows)),
    };
    Ok(String::from_iter(help)
        + &table(&["actor", "member", "mailbox", "messages/s", "busy", "wait p99", "work p99"], actors)
        + &table(&["limit", "member", "value", "used", "waited for it"], knobs)
        + &answers.missing_text())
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
