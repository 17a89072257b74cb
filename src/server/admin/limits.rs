//! Shows and changes limits. [`super::actors`] has checked the caller.
//!
//! `PATCH /limits` changes all kinds of limits, in all scopes. `PATCH /actors/NAME` pauses or resumes an actor of this member.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::{Duration, Instant},
};

use actd_client::admin::limits::{ChangeReport, ChangedValue, Delivery, Kind, Limit, LimitChange, LimitReport};
use actd_control::{
    accounts::limits::{Limits, Row},
    monitor::{
        incidents::Event,
        problems::{format_bytes, format_time},
    },
};
use actd_kit::actor::tuning::{self, ActorState, Setting};
use actd_store::{
    cluster::{Member, ids::hex},
    mvcc::prefix_sizes::prefix_summary,
};
use futures_util::future::join_all;
use http::StatusCode;
use serde::Deserialize;

use super::actors::Refusal;
use crate::node::{
    Node,
    limit_exchange::{IGNORES_STORED, NOT_JOINED, has_caught_up_once},
};

/// In seconds since 1970. Another member can send any time, but only years with four digits can be formatted.
const PLAUSIBLE_TIMES: Range<u64> = 1..1 << 37;

/// The request of `PATCH /actors/NAME`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StateChange {
    pub state: ActorState,
}

fn invalid(text: String) -> Refusal {
    (StatusCode::BAD_REQUEST, text)
}

fn current(node: &Node) -> Limits {
    node.replica.accounts().budgets.limits().at(Instant::now())
}

/// Fails until a new member has caught up. Before that, it may not know that authentication is enabled.
pub(super) fn check_joined(node: &Node) -> Result<(), Refusal> {
    let has_caught_up = has_caught_up_once(&node.replica.view().load(), node.replica.settings().member_id);
    match has_caught_up || node.has_joined.initialized() {
        true => Ok(()),
        false => Err((StatusCode::SERVICE_UNAVAILABLE, NOT_JOINED.to_owned())),
    }
}

/// Handles `GET /limits`.
pub(super) fn report(node: &Node) -> LimitReport {
    let (limits, view) = (current(node), node.replica.view().load());
    let used = |Setting { kind, name, key }: &Setting| {
        let sum = || prefix_summary(&view.kv.index, name.as_bytes());
        match (kind, key.as_str()) {
            (Kind::Prefix, "keys") => Some(sum().live_keys.to_string()),
            (Kind::Prefix, "bytes") => Some(format_bytes(sum().stored_bytes())),
            _ => None,
        }
    };
    let limit = |Row { setting, source, value, record, error, is_in_force }: Row| Limit {
        kind: setting.kind,
        name: setting.name.clone(),
        setting: setting.key.clone(),
        value: match value {
            Some(value) => setting.format(value),
            None if error.is_some() => "invalid".to_owned(),
            None => "default".to_owned(),
        },
        default: node.registry.format(setting, None),
        source,
        member: record.and_then(|record| record.member.clone()),
        by: record.map(|record| record.by.clone()).unwrap_or_default(),
        time: record
            .map(|record| record.unix_secs)
            .filter(|secs| PLAUSIBLE_TIMES.contains(secs))
            .map(Duration::from_secs)
            .map(format_time),
        remaining_seconds: record.and_then(|record| record.remaining_ms).map(|ms| ms.div_ceil(1_000)),
        is_in_force,
        error,
        used: used(setting),
    };
    LimitReport {
        member: limits.member.clone(),
        version: limits.stored.version(),
        ignores_stored: limits.ignores_stored,
        limits: limits.rows().into_iter().map(limit).collect(),
    }
}

/// Handles `PATCH /limits`.
pub(super) async fn change(node: &Node, change: LimitChange, author: String) -> Result<ChangeReport, Refusal> {
    let (before, after, settings) = store(node, &change, author).await?;
    let (view, scope) = (node.replica.view().load_full(), change.member.as_deref());
    let deliver = async |member: &Member| {
        let error = match member.id == node.replica.settings().member_id {
            true => after.ignores_stored.then(|| IGNORES_STORED.to_owned()),
            false => node.replica.deliver_limits(member).await.err(),
        };
        Delivery { name: if member.name.is_empty() { hex(member.id) } else { member.name.clone() }, error }
    };
    let meant = view.members.iter().filter(|member| scope.is_none_or(|name| name == member.name));
    let mut members = join_all(meant.map(deliver)).await;
    members.sort_by(|a, b| a.name.cmp(&b.name));

    // The other members may have answered with changes that this one did not know.
    let (merged, mut notes) = (current(node), BTreeSet::new());
    for setting in &settings {
        let (key, format) = (&setting.key, |value| node.registry.format(setting, value));
        let value = merged.value_for(scope, setting);
        if !merged.stored.has_same_changes(&after.stored, setting, scope) {
            let value = format(value);
            notes.insert(format!(
                "A change through another member has set {key} to {value}. Repeat the command to replace it."
            ));
        }
        for member in view.members.iter().filter(|_| scope.is_none()) {
            let (name, own) = (&member.name, merged.value_for(Some(&member.name), setting));
            if own != value {
                let (own, undo) = (format(own), format!("{key}=default --member={name}"));
                notes.insert(format!("{name} keeps its own value of {key}, {own}. `{undo}` removes it."));
            }
        }
    }
    Ok(ChangeReport {
        changed: changed_values(node, [&before, &after], scope, &settings),
        members,
        notes: notes.into_iter().collect(),
    })
}

/// Saves and applies a change on this member. Returns the limits before and after it, and its settings.
async fn store(node: &Node, change: &LimitChange, author: String) -> Result<(Limits, Limits, Vec<Setting>), Refusal> {
    check_joined(node)?;
    let before = current(node);
    let values = before.values_in(change).map_err(invalid)?;
    // The values of a member that has left can still be removed.
    let is_stored = before.stored.records().any(|record| record.member == change.member);
    let only_removes = values.values().all(Option::is_none);
    if let Some(name) = change.member.as_ref().filter(|_| !(only_removes && is_stored)) {
        check_member(node, name)?;
    }
    if !only_removes && change.kind == Kind::Actor && change.name.contains('-') {
        let own_peer = format!("peer-{}", hex(node.replica.settings().member_id));
        // Another member can have more threads than this one, and so more watch hubs.
        let is_for_other = change.member.as_ref().is_some_and(|name| *name != before.member);
        if change.name != own_peer && !(is_for_other && change.name.starts_with("watch_hub-")) {
            check_actor(node, &change.name)?;
        }
    }
    node.replica.accounts().change_limits(change.clone(), author).await.map_err(invalid)?;
    Ok((before, current(node), values.into_keys().collect()))
}

fn check_member(node: &Node, name: &str) -> Result<(), Refusal> {
    let view = node.replica.view().load();
    let names: Vec<&str> = view.members.iter().map(|member| &*member.name).filter(|name| !name.is_empty()).collect();
    match names.iter().filter(|known| **known == name).count() {
        0 => Err(invalid(format!("there is no member {name:?}; there are {}", names.join(", ")))),
        1 => Ok(()),
        _ => Err(invalid(format!("several members have the name {name:?}; start each with a --name of its own"))),
    }
}

fn check_actor(node: &Node, name: &str) -> Result<(), Refusal> {
    let known: Vec<&str> = node.registry.actors().iter().map(|actor| actor.name).collect();
    match known.contains(&name) {
        true => Ok(()),
        false => Err((StatusCode::NOT_FOUND, tuning::unknown(Kind::Actor, name, known.into_iter()))),
    }
}

fn changed_values(
    node: &Node,
    before_and_after: [&Limits; 2],
    scope: Option<&str>,
    settings: &[Setting],
) -> BTreeMap<String, ChangedValue> {
    let changed = |setting: &Setting| {
        let [old, new] = before_and_after.map(|limits| node.registry.format(setting, limits.value_for(scope, setting)));
        (setting.key.clone(), ChangedValue { old, new })
    };
    settings.iter().map(changed).collect()
}

/// Handles `PATCH /actors/NAME`. A change of the state needs no disk, so it also works while the disk hangs.
pub(super) fn change_state(
    node: &Node,
    name: &str,
    StateChange { state }: StateChange,
    author: &str,
) -> Result<ChangedValue, Refusal> {
    check_actor(node, name)?;
    let text = |state: ActorState| format!("{state:?}").to_lowercase();
    let (old, new) = (text(node.registry.set_state(name, state).map_err(invalid)?), text(state));
    if old != new {
        let public_text = format!("The actor {name} of {} is {new} (was {old})", current(node).member);
        node.replica.report_event(Event::Setting { text: format!("{public_text}, by {author}"), public_text });
        tracing::info!(name, setting = "state", old, new, author, "changed a setting at runtime");
    }
    Ok(ChangedValue { old, new })
}
