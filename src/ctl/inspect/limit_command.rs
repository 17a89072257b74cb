//! The command `limit`: shows and changes the limits of actors and gates, and the budgets of owners and prefixes.

use std::collections::BTreeMap;

use actd_cli::{
    Command, Exit, Task,
    exit::write,
    names::{json_line, parse_printable, printable},
};
use actd_client::admin::limits::{ChangeReport, ChangedValue, Kind, Limit, LimitChange, LimitReport, Source};
use actd_kit::go::GoDuration;
use clap::Args;
use http::Method;
use serde_json::{Value, json};

use crate::{
    admin::{Admin, Answers},
    connect::Call,
    output::Format,
    table,
};

pub(crate) static LIMIT: Command = Command::new(
    "limit [actor|gate|owner|prefix NAME KEY=VALUE...]",
    "Shows and changes limits, rate limits and quotas\n\n\
     Without arguments, it shows the changed limits. A change applies to all members and survives restarts.\n\
     With --member, it needs no quorum. For example:\n  \
     limit actor raft gate_timeout=50ms --for=10m\n  \
     limit actor wal syncs_per_second=100 --member=m1\n  \
     limit owner alice requests_per_second=100\n  \
     limit owner '*' requests_per_second=500\n  \
     limit prefix /events/ bytes=1GiB keys=50000\n  \
     limit owner alice default\n\n\
     The keys are:\n  \
     actor   see `actors` and `actors NAME`\n  \
     gate    see `actors --all` and `actors NAME`\n  \
     owner   requests_per_second, bytes_per_second, weight\n  \
     prefix  bytes, keys, requests_per_second, bytes_per_second, show\n\n\
     The value `default` removes one setting, and `default` alone removes all. An owner is a user, the name in a\n\
     certificate, or an address, as `top` shows them. With '*', each owner gets its own copy of the budget, for the\n\
     keys that it has not set. Users with the root role are exempt from it.",
)
.remote(|| Task::with_flags(limit));

#[derive(Args)]
struct ScopeFlags {
    /// change the limit only for the member with this name
    member: Option<String>,
    /// revert to the previous value after this time, such as 10m
    r#for: Option<String>,
}

const USAGE: &str = "expected: limit actor|gate|owner|prefix NAME KEY=VALUE..., or NAME default";

async fn limit(call: Call, flags: ScopeFlags) -> Result<(), Exit> {
    let args: Vec<String> = (0..call.given.args.len()).map(|i| call.given.arg(i)).collect();
    if let [kind, rest @ ..] = &args[..] {
        let kind = Kind::ALL.into_iter().find(|known| known.to_string() == *kind);
        return change(&call, parse_change(kind.ok_or_else(|| Exit::bad_args(USAGE))?, rest, flags)?).await;
    }
    if flags.member.is_some() || flags.r#for.is_some() {
        return Err(Exit::bad_args("--member and --for apply only to changes"));
    }
    let format = Format::of(&call)?;
    let answers = Admin::connect(&call).await?.without_quorum().get_from_all::<Value>("/limits").await?;
    let shown = match format {
        Format::Json => json_line(&answers.to_json("report")),
        _ => limits_table(&answers.parse()?),
    };
    write(shown)
}

/// Parses `NAME KEY=VALUE...`.
fn parse_change(kind: Kind, args: &[String], flags: ScopeFlags) -> Result<LimitChange, Exit> {
    let Some((name, settings)) = args.split_first().filter(|(_, settings)| !settings.is_empty()) else {
        return Err(Exit::bad_args(USAGE));
    };
    if name.contains(char::REPLACEMENT_CHARACTER) {
        return Err(Exit::bad_args("the name must be valid UTF-8"));
    }
    let member = flags.member;
    let mut change = LimitChange { kind, name: name.clone(), member, duration: flags.r#for, ..LimitChange::default() };
    for setting in settings {
        match setting.split_once('=') {
            Some((key, value)) => _ = change.values.insert(key.to_owned(), value.into()),
            None if setting == "default" => change.reset = true,
            None => return Err(Exit::bad_args(USAGE)),
        }
    }
    let has_more = change.values.len() > 1 || change.reset || change.duration.is_some();
    if kind == Kind::Actor && change.values.contains_key("state") && has_more {
        return Err(Exit::bad_args(
            "the state applies to one member and is not stored; set it alone, and without --for",
        ));
    }
    Ok(change)
}

async fn change(call: &Call, change: LimitChange) -> Result<(), Exit> {
    let (format, admin) = (Format::of(call)?, Admin::connect(call).await?.without_quorum());
    let send = async |path: &str, body: Value| match &change.member {
        Some(member) => admin.request_member(member, Method::PATCH, path, body.to_string()).await,
        None => admin.request(Method::PATCH, path, body.to_string()).await,
    };
    let (answer, shown) = match change.values.get("state").filter(|_| change.kind == Kind::Actor) {
        Some(state) => {
            // Any of several endpoints may answer, so a pause could hit the wrong member.
            if change.member.is_none() && admin.has_several_endpoints() {
                return Err(Exit::bad_args("the state applies to one member; add --member=NAME"));
            }
            let own = &admin.report().member;
            let member = change.member.as_ref().or(own.name.as_ref()).unwrap_or(&own.id);
            let answer = send(&format!("/actors/{}", change.name), json!({ "state": state })).await?;
            let shown = changed_lines(&change, &[("state".to_owned(), parse_printable(&answer)?)].into());
            (answer, format!("{shown}Only on {member}, and only until it restarts.\n"))
        }
        None => {
            let answer = send("/limits", json!(change)).await?;
            let report: ChangeReport = parse_printable(&answer)?;
            let members = match &change.member {
                Some(name) => {
                    let own = admin.request_member(name, Method::GET, "/limits", String::new()).await?;
                    Answers { members: vec![(name.clone(), parse_printable(&own)?)], missing: Vec::new() }
                }
                None => admin.get_from_all("/limits").await?,
            };
            (answer, change_text(&change, &report, &members))
        }
    };
    write(if format == Format::Json { &answer } else { shown.as_bytes() })
}

fn changed_lines(change: &LimitChange, changed: &BTreeMap<String, ChangedValue>) -> String {
    let LimitChange { kind, name, .. } = change;
    let name = printable(name);
    let line = |(key, ChangedValue { old, new }): (&String, &ChangedValue)| {
        if old == new {
            change.values.contains_key(key).then(|| format!("{kind} {name}: {key} stays {new}\n"))
        } else {
            Some(format!("{kind} {name}: {key} is {new} (was {old})\n"))
        }
    };
    let lines: String = changed.iter().filter_map(line).collect();
    if lines.is_empty() { format!("{kind} {name}: nothing changed\n") } else { lines }
}

/// `answers` has the limits of the members after the change.
fn change_text(change: &LimitChange, report: &ChangeReport, answers: &Answers<LimitReport>) -> String {
    let (mut reached, mut notes) = (Vec::new(), String::new());
    for (name, own) in &answers.members {
        let is_same = |limit: &&Limit| limit.kind == change.kind && limit.name == printable(&change.name);
        let is_set = |limit: &&Limit| change.values.contains_key(&limit.setting);
        let refusal = own.limits.iter().filter(is_same).filter(is_set).find_map(|limit| limit.error.as_ref());
        if own.ignores_stored {
            notes += &format!("Not in effect on {name}: it runs with --ignore-stored-limits.\n");
        } else if own.version < report.version {
            notes += &format!("Not set on {name} yet: it gets the change when it has caught up.\n");
        } else if let Some(error) = refusal {
            notes += &format!("{name} refuses a value: {error}\n");
        } else {
            reached.push(name.as_str());
        }
        let overrides = |limit: &&Limit| change.member.is_none() && limit.source == Source::Member && limit.is_in_force;
        for Limit { setting: key, value, .. } in own.limits.iter().filter(is_same).filter(overrides) {
            if report.changed.contains_key(key) {
                notes += &format!(
                    "{name} keeps its own value of {key}, {value}. `{key}=default --member={name}` removes it.\n"
                );
            }
        }
    }
    let is_unseen = |(_, own): &(String, LimitReport)| own.unseen_owners.contains(&printable(&change.name));
    if change.kind == Kind::Owner && !reached.is_empty() && answers.members.iter().all(is_unseen) {
        notes += &format!(
            "Warning: {} has not sent any requests to {} yet. Check the name with `actdctl top`.\n",
            printable(&change.name),
            Vec::from_iter(answers.members.iter().map(|(name, _)| name.as_str())).join(" or ")
        );
    }
    let time = change.duration.as_ref().map(|time| format!(", for {time}")).unwrap_or_default();
    let set = if reached.is_empty() { String::new() } else { format!("Set on {}{time}.\n", reached.join(", ")) };
    changed_lines(change, &report.changed) + &set + &notes + &answers.missing_text()
}

/// Shows each value once, with the members that use it.
fn limits_table(answers: &Answers<LimitReport>) -> String {
    // The other fields differ between members.
    let identity = |limit: &Limit| {
        let Limit { kind, name, setting, source, member, value, time, .. } = limit.clone();
        (kind, name, setting, source, member, limit.remaining_seconds.is_some(), value, time)
    };
    let (mut values, mut notes) = (BTreeMap::new(), String::new());
    for (name, report) in &answers.members {
        for limit in &report.limits {
            let (_, users) = values.entry(identity(limit)).or_insert((limit, Vec::new()));
            users.extend(limit.is_in_force.then_some(name.as_str()));
            notes.extend(limit.error.as_ref().map(|error| format!("{name} refuses a value: {error}\n")));
        }
        if report.ignores_stored {
            notes += &format!("{name} uses only its file, because it runs with --ignore-stored-limits.\n");
        }
    }
    let row = |(limit, users): &(&Limit, Vec<&str>)| {
        let used = limit.used.as_ref().map(|used| format!(" ({used} used)")).unwrap_or_default();
        let left = limit.remaining_seconds.map(|seconds| GoDuration::from_secs(seconds.min(u32::MAX.into()) as i64));
        vec![
            format!("{} {}", limit.kind, limit.name),
            limit.setting.clone(),
            format!("{}{used}", limit.value),
            limit.default.clone(),
            match limit.source {
                Source::File => "file".to_owned(),
                Source::Cluster => "cluster".to_owned(),
                Source::Member => format!("member {}", limit.member.as_deref().unwrap_or_default()),
            },
            match users.len() {
                0 => "none".to_owned(),
                count if count == answers.members.len() && answers.missing.is_empty() => "all".to_owned(),
                _ => users.join(", "),
            },
            limit.by.clone(),
            limit.time.clone().unwrap_or_default(),
            left.map(|left| left.to_string()).unwrap_or_default(),
        ]
    };
    let headings = ["limit", "key", "value", "default", "source", "in force on", "by", "at", "ends in"];
    let shown = if values.is_empty() {
        "All limits have their defaults.\n".to_owned()
    } else {
        table::render(&headings, &values.values().map(row).collect::<Vec<_>>())
    };
    shown + &notes + &answers.missing_text()
}

#[cfg(test)]
mod tests {
    use actd_client::admin::keys::MissingMember;

    use super::*;

    #[test]
    fn changes_are_parsed() {
        let parse = |args: &str, time: Option<&str>| {
            let flags = ScopeFlags { member: None, r#for: time.map(str::to_owned) };
            let args: Vec<String> = args.split(' ').map(str::to_owned).collect();
            parse_change(Kind::Actor, &args, flags).ok().map(|change| (json!(change.values), change.reset))
        };
        assert_eq!(parse("wal bytes=1MiB", Some("1m")), Some((json!({ "bytes": "1MiB" }), false)));
        assert_eq!(parse("wal default", None), Some((json!({}), true)));
        for (args, time) in
            [("wal", None), ("wal batch", None), ("wal state=paused", Some("1m")), ("wal state=paused batch=1", None)]
        {
            assert_eq!(parse(args, time), None, "{args}");
        }
    }

    #[test]
    fn a_value_is_shown_once_with_the_members_that_use_it() {
        let report = |is_in_force| {
            let (name, setting, value) = ("wal".to_owned(), "batch".to_owned(), "5".to_owned());
            let limit = Limit { name, setting, value, remaining_seconds: Some(90), is_in_force, ..Limit::default() };
            LimitReport { limits: vec![limit], ..LimitReport::default() }
        };
        let members = [("a", true), ("b", false), ("c", true)].map(|(name, uses)| (name.to_owned(), report(uses)));
        let missing = vec![MissingMember { name: "d".to_owned(), reason: "it runs etcd".to_owned() }];
        let shown = limits_table(&Answers { members: members.into(), missing });
        for part in ["actor wal", " a, c │", "1m30s", "Cannot query member d"] {
            assert_eq!(shown.matches(part).count(), 1, "{part} in\n{shown}");
        }
    }
}
