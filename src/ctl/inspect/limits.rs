//! The commands `actors` and `gates`: show the load of a member's actors and gates, and change their limits. A gate
//! limits how many requests are in progress. The command `limit` does the same for the budgets of users and prefixes.

use actd_cli::{Command, Exit, Task, exit::write, go, http::parse_json};
use actd_client::admin::limits::{BudgetReport, ChangedSettings, OwnerLimits, PrefixReport};
use actd_kit::go::GoDuration;
use clap::Args;
use http::Method;
use serde_json::{Map, Value, json};

use super::actors::{show_actors, show_gates};
use crate::{admin::Admin, connect::Call, output::Format, table};

pub(crate) static ACTORS: Command = Command::new(
    "actors [set NAME KEY=VALUE...]",
    "Shows the load of all members' actors, or changes their limits.\n\nFor example: actors set apply batch=100\n\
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
    let path = format!("/{kind}/{name}");
    let answer =
        Admin::connect(call).await?.request(Method::PATCH, &path, Value::from(new_settings).to_string()).await?;
    let changed = parse_json::<ChangedSettings>(&answer)?.changed;
    let lines =
        changed.iter().map(|(key, change)| format!("{name}: {key} is {:?} (was {:?})\n", change.new, change.old));
    let lines: String = lines.collect();
    write(if lines.is_empty() { format!("{name}: nothing to change\n") } else { lines }.as_bytes())?;
    Ok(true)
}

async fn actors(call: Call, flags: ActorsFlags) -> Result<(), Exit> {
    if change_settings_if_given(&call, "actors").await? {
        return Ok(());
    }
    show_actors(&call, flags.watch.to_std()).await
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
    let answer = Admin::connect(&call).await?.request(method, "/budgets", body).await?;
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
    if change_settings_if_given(&call, "gates").await? {
        return Ok(());
    }
    show_gates(&call).await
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
