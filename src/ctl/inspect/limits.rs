//! The commands `actors` and `gates`: show the load of a member's actors and gates, and change their limits. A gate
//! limits how many requests are in progress. The command `limit` does the same for the budgets of users and prefixes.

use actd_cli::{Command, Exit, Task, exit::write, go, http::request};
use actd_kit::go::GoDuration;
use clap::Args;
use http::Method;
use serde_json::{Map, Value, json};

use super::top::format_seconds;
use crate::{connect::Call, output::Format, table};

pub static ACTORS: Command = Command::new(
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

pub static GATES: Command = Command::new(
    "gates [set NAME KEY=VALUE...]",
    "Shows the limits for requests in progress, or changes them.\n\nFor example: gates set proposals slots=2000\n\
            Settings are slots and bytes.",
)
.remote(|| Task::new(gates));

pub static LIMIT: Command = Command::new(
    "limit [owner|prefix NAME KEY=VALUE...]",
    "Shows or changes how much single users may send, and how much data prefixes may have.\n\nFor example:\n  \
     limit owner alice requests_per_second=100 weight=50\n  limit prefix /events/ bytes=1000000000 keys=50000\n  \
     limit owner alice none\n\nAn owner is a user, the name in a certificate, or an address, as `top` shows them. Settings \
     of owners are requests_per_second, bytes_per_second and weight (100 is usual), those of prefixes are bytes and keys.",
)
.remote(|| Task::new(limit));

async fn get_json(call: &Call, path: &str) -> Result<Value, Exit> {
    let body = request(call.timeout(), &call.target().await?, None, (Method::GET, path), String::new()).await?;
    serde_json::from_slice(&body).map_err(|e| Exit::failed(format!("invalid answer: {e}")))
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
    let answer: Value = serde_json::from_slice(&answer).map_err(|e| Exit::failed(format!("invalid answer: {e}")))?;
    let changed = answer["changed"].as_object().into_iter().flatten();
    let lines = changed.map(|(key, change)| format!("{name}: {key} is {} (was {})\n", change["new"], change["old"]));
    let lines: String = lines.collect();
    write(if lines.is_empty() { format!("{name}: nothing to change\n") } else { lines }.as_bytes())?;
    Ok(true)
}

fn value_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Number(number) => match number.as_f64() {
            Some(float) if !number.is_u64() && !number.is_i64() => format!("{float:.1}"),
            _ => number.to_string(),
        },
        other => other.to_string(),
    }
}

fn actors_table(answer: &Value) -> String {
    let row = |actor: &Value| {
        vec![
            value_text(&actor["name"]),
            value_text(&actor["settings"]["state"]),
            value_text(&actor["waiting"]),
            value_text(&actor["per_second"]),
            actor["busy"].as_f64().map_or_else(String::new, |busy| format!("{:.0}%", busy * 100.0)),
            format_seconds(&actor["wait_p99_seconds"]),
            format_seconds(&actor["service_p99_seconds"]),
        ]
    };
    let rows: Vec<_> = answer["actors"].as_array().into_iter().flatten().map(row).collect();
    let mut shown = table::render(&["actor", "state", "waiting", "messages/s", "busy", "wait p99", "work p99"], &rows);
    if let Some(name) = answer["bottleneck"]["actor"].as_str() {
        shown += &format!("Most requests wait for {name}: {}\n", value_text(&answer["bottleneck"]["text"]));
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
        let answer = get_json(&call, "/actors").await?;
        let shown = if format == Format::Json { format!("{answer}\n") } else { actors_table(&answer) };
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
    let budgets = serde_json::from_slice(&answer).map_err(|e| Exit::failed(format!("invalid answer: {e}")))?;
    write(budgets_tables(&budgets).as_bytes())
}

fn budgets_tables(budgets: &Value) -> String {
    let entries = |name: &str| budgets[name].as_object().cloned().unwrap_or_default().into_iter();
    let size = |value: &Value| value.as_u64().map_or_else(String::new, go::format_size);
    let owner = |(name, budget): (String, Value)| {
        let [requests, weight] = ["requests_per_second", "weight"].map(|key| value_text(&budget[key]));
        vec![name, requests, size(&budget["bytes_per_second"]), weight]
    };
    let prefix = |(name, found): (String, Value)| {
        let (budget, used) = (&found["budget"], &found["used"]);
        vec![name, value_text(&used["keys"]), value_text(&budget["keys"]), size(&used["bytes"]), size(&budget["bytes"])]
    };
    let (owners, prefixes): (Vec<_>, Vec<_>) =
        (entries("owners").map(owner).collect(), entries("prefixes").map(prefix).collect());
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
    let others: Vec<String> =
        budgets["members_without_budgets"].as_array().into_iter().flatten().map(value_text).collect();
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
    let answer = get_json(&call, "/gates").await?;
    if format == Format::Json {
        return write(format!("{answer}\n").as_bytes());
    }
    let size = |value: &Value| go::format_size(value.as_u64().unwrap_or(0));
    let row = |gate: &Value| {
        vec![
            value_text(&gate["name"]),
            value_text(&gate["slots_used"]),
            value_text(&gate["settings"]["slots"]),
            size(&gate["bytes_used"]),
            size(&gate["settings"]["bytes"]),
            value_text(&gate["waiting"]),
        ]
    };
    let rows: Vec<_> = answer.as_array().into_iter().flatten().map(row).collect();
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
        let shown = budgets_tables(&json!({
            "owners": { "alice": { "weight": 5 } },
            "prefixes": { "/a/": { "budget": { "bytes": 1_000_000 }, "used": { "keys": 7, "bytes": 500_000 } } },
            "members_without_budgets": ["n2"],
        }));
        for part in ["alice", "│    /a/ │", "500 kB", "1.0 MB", "run etcd or are away: n2"] {
            assert!(shown.contains(part), "{part} is missing in\n{shown}");
        }
        assert_eq!(budgets_tables(&json!({})), "There are no limits.\n");
    }
}
