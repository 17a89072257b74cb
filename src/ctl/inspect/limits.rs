//! The commands `actors` and `gates`: show the load of a member's actors and gates, and change their limits. A gate
//! limits how many requests are in progress. The command `limit` does the same for the budgets of users and prefixes.

use actd_cli::{
    Command, Exit, Task,
    exit::write,
    go,
    http::{parse_json, request},
};
use actd_client::admin::{
    limits::{BudgetReport, ChangedSettings, GateLoad, OwnerLimits, PrefixReport},
    load::{ActorLoad, Bottleneck, LoadReport},
};
use actd_kit::go::GoDuration;
use bytes::Bytes;
use clap::Args;
use http::Method;
use serde_json::{Map, Value, json};

use super::top::format_seconds;
use crate::{connect::Call, output::Format, table};

pub(crate) static ACTORS: Command = Command::new(
    "actors [set NAME KEY=VALUE...]",
    "Shows the load of a member's actors, or changes their limits.\n\nFor example: actors set apply batch=100\n\
            Settings are capacity, bytes, batch, and state (running, paused or draining).",
)
.remote(|| Task::with_flags(actors));

#[derive(Args)]
struct ActorsFlags {
    /// time between updates of the output (0: print once)
    watch: GoDuration,
}

pub(crate) static GATES: Command = Command::new(
    "gates [set NAME KEY=VALUE...]",
    "Shows the limits for requests in progress, or changes them.\n\nFor example: gates set proposals slots=2000\n\
            Settings are slots and bytes.",
)
.remote(|| Task::new(gates));

pub(crate) static LIMIT: Command = Command::new(
    "limit [owner|prefix NAME KEY=VALUE...]",
    "Shows or changes how much single users may send, and how much data prefixes may have.\n\nFor example:\n  \
     limit owner alice requests_per_second=100 weight=50\n  limit prefix /events/ bytes=1000000000 keys=50000\n  \
     limit owner alice none\n\nAn owner is a user, the name in a certificate, or an address, as `top` shows them. Settings \
     of owners are requests_per_second, bytes_per_second and weight (100 is usual), those of prefixes are bytes and keys.",
)
.remote(|| Task::new(limit));

async fn get(call: &Call, path: &str) -> Result<Bytes, Exit> {
    request(call.timeout(), &call.target().await?, None, (Method::GET, path), String::new()).await
}

/// Handles `set NAME KEY=VALUE...`. Returns false if there are no arguments.
async fn change_settings_if_given(call: &Call, kind: &str) -> Result<bool, Exit> {
    let args: Vec<String> = (0..call.given.args.len()).map(|i| call.given.arg(i)).collect();
    let usage = || Exit::bad_args(format!("expected: {kind} set NAME KEY=VALUE..."));
    let (name, settings) = match &args[..] {
        [] => return Ok(false),
        [set, name, settings @ ..] if set == "set" && !settings.is_empty() => (name, settings),
        _ => return Err(usage()),
    };
    let mut new_settings = Map::new();
    for setting in settings {
        let (key, value) = setting.split_once('=').ok_or_else(usage)?;
        let value = value.parse::<u64>().map_or_else(|_| Value::from(value), Value::from);
        new_settings.insert(key.to_owned(), value);
    }
    let target = call.target().await?;
    // The client is only used to log in. Its token is sent with the request.
    let client = call.client_of(target.clone()).await?;
    let path = format!("/{kind}/{name}");
    let answer =
        request(call.timeout(), &target, Some(&client), (Method::PATCH, &path), Value::from(new_settings).to_string())
            .await?;
    let changed = parse_json::<ChangedSettings>(&answer)?.changed;
    let lines =
        changed.iter().map(|(key, change)| format!("{name}: {key} is {:?} (was {:?})\n", change.new, change.old));
    let lines: String = lines.collect();
    write(if lines.is_empty() { format!("{name}: nothing to change\n") } else { lines }.as_bytes())?;
    Ok(true)
}

fn actors_table(report: &LoadReport) -> String {
    let row = |actor: &ActorLoad| {
        vec![
            actor.name.clone(),
            actor.settings.state.clone().unwrap_or_default(),
            actor.waiting.map_or_else(String::new, |waiting| format!("{waiting:.1}")),
            format!("{:.1}", actor.per_second),
            format!("{:.0}%", actor.busy * 100.0),
            format_seconds(actor.wait_p99_seconds),
            format_seconds(actor.service_p99_seconds),
        ]
    };
    let rows: Vec<_> = report.actors.iter().map(row).collect();
    let mut shown = table::render(&["actor", "state", "waiting", "messages/s", "busy", "wait p99", "work p99"], &rows);
    if let Some(Bottleneck { actor, text, .. }) = &report.bottleneck {
        shown += &format!("Most requests wait for {actor}: {text}\n");
    }
    shown
}

async fn actors(call: Call, flags: ActorsFlags) -> Result<(), Exit> {
    let format = Format::of(&call)?;
    if change_settings_if_given(&call, "actors").await? {
        return Ok(());
    }
    let interval = flags.watch.to_std();
    loop {
        let answer = get(&call, "/actors").await?;
        let shown = if format == Format::Json {
            String::from_utf8_lossy(&answer).into_owned()
        } else {
            actors_table(&parse_json(&answer)?)
        };
        if interval.is_zero() {
            return write(shown.as_bytes());
        }
        // These escape codes clear the screen.
        let clear_screen = if format == Format::Json { "" } else { "\x1b[2J\x1b[H" };
        write(format!("{clear_screen}{shown}").as_bytes())?;
        tokio::time::sleep(interval).await;
    }
}

/// Returns the request body that changes a budget. `settings` are pairs such as `keys=5`, or the word `none`.
fn budget_change(kind: &str, name: &str, settings: &[String]) -> Option<Value> {
    let section = match kind {
        "owner" => "owners",
        "prefix" => "prefixes",
        _ => return None,
    };
    let budget = match settings {
        [] => return None,
        [none] if none == "none" => Value::Null,
        _ => {
            let pair = |setting: &String| {
                let (key, value) = setting.split_once('=')?;
                Some((key.to_owned(), Value::from(value.parse::<u64>().ok()?)))
            };
            Value::Object(settings.iter().map(pair).collect::<Option<Map<_, _>>>()?)
        }
    };
    Some(json!({ section: { name: budget } }))
}

async fn limit(call: Call) -> Result<(), Exit> {
    let format = Format::of(&call)?;
    let args: Vec<String> = (0..call.given.args.len()).map(|i| call.given.arg(i)).collect();
    let (method, body) = match &args[..] {
        [] => (Method::GET, String::new()),
        [kind, name, settings @ ..] => {
            let usage =
                "expected: limit owner|prefix NAME KEY=VALUE..., with whole numbers, or `none` to remove the limit";
            let change = budget_change(kind, name, settings).ok_or_else(|| Exit::bad_args(usage))?;
            (Method::PATCH, change.to_string())
        }
        _ => return Err(Exit::bad_args("expected: limit owner|prefix NAME KEY=VALUE...")),
    };
    let target = call.target().await?;
    // The client is only used to log in. Its token is sent with the request.
    let client = call.client_of(target.clone()).await?;
    let answer = request(call.timeout(), &target, Some(&client), (method, "/budgets"), body).await?;
    if format == Format::Json {
        return write(&answer);
    }
    let budgets = parse_json(&answer)?;
    write(budgets_tables(&budgets).as_bytes())
}

fn budgets_tables(budgets: &BudgetReport) -> String {
    let number = |number: Option<u64>| number.map_or_else(String::new, |number| number.to_string());
    let size = |bytes: Option<u64>| bytes.map_or_else(String::new, go::format_size);
    let owner = |(name, budget): (&String, &OwnerLimits)| {
        let [requests, weight] = [budget.requests_per_second, budget.weight].map(|limit| number(limit.map(u64::from)));
        vec![name.clone(), requests, size(budget.bytes_per_second), weight]
    };
    let prefix = |(name, PrefixReport { budget, used }): (&String, &PrefixReport)| {
        vec![name.clone(), number(used.keys), number(budget.keys), size(used.bytes), size(budget.bytes)]
    };
    let owners: Vec<_> = budgets.owners.iter().map(owner).collect();
    let prefixes: Vec<_> = budgets.prefixes.iter().map(prefix).collect();
    let mut shown = String::new();
    if !owners.is_empty() {
        shown += &table::render(&["owner", "requests/s", "bytes/s", "weight"], &owners);
    }
    if !prefixes.is_empty() {
        shown += &table::render(&["prefix", "keys", "limit", "size", "limit"], &prefixes);
    }
    if shown.is_empty() {
        return "There are no limits.\n".to_owned();
    }
    let others = &budgets.members_without_budgets;
    if !others.is_empty() {
        shown += &format!(
            "Requests to these members are not limited, because they run etcd or are away: {}\n",
            others.join(", ")
        );
    }
    shown
}

async fn gates(call: Call) -> Result<(), Exit> {
    let format = Format::of(&call)?;
    if change_settings_if_given(&call, "gates").await? {
        return Ok(());
    }
    let answer = get(&call, "/gates").await?;
    if format == Format::Json {
        return write(&answer);
    }
    let row = |gate: GateLoad| {
        vec![
            gate.name,
            gate.slots_used.to_string(),
            gate.settings.slots.to_string(),
            go::format_size(gate.bytes_used as u64),
            go::format_size(gate.settings.bytes as u64),
            gate.waiting.to_string(),
        ]
    };
    let rows: Vec<_> = parse_json::<Vec<GateLoad>>(&answer)?.into_iter().map(row).collect();
    write(table::render(&["gate", "used", "slots", "bytes used", "bytes", "waiting"], &rows).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budgets_are_changed_and_shown() {
        let change = |args: &[&str]| {
            let settings: Vec<String> = args[2..].iter().map(|arg| (*arg).to_owned()).collect();
            budget_change(args[0], args[1], &settings)
        };
        assert_eq!(change(&["owner", "alice", "weight=5"]), Some(json!({ "owners": { "alice": { "weight": 5 } } })));
        assert_eq!(change(&["prefix", "/a/", "none"]), Some(json!({ "prefixes": { "/a/": null } })));
        for wrong in
            [&["owner", "alice"][..], &["owner", "a", "weight=x"], &["user", "a", "weight=1"], &["prefix", "a", "keys"]]
        {
            assert_eq!(change(wrong), None, "{wrong:?}");
        }
        let budgets = json!({
            "owners": { "alice": { "weight": 5 } },
            "prefixes": { "/a/": { "budget": { "bytes": 1_000_000 }, "used": { "keys": 7, "bytes": 500_000 } } },
            "members_without_budgets": ["n2"],
        });
        let shown = budgets_tables(&serde_json::from_value(budgets).unwrap());
        for part in ["alice", "│    /a/ │", "500 kB", "1.0 MB", "run etcd or are away: n2"] {
            assert!(shown.contains(part), "{part} is missing in\n{shown}");
        }
        assert_eq!(budgets_tables(&BudgetReport::default()), "There are no limits.\n");
    }
}
