//! Shows and changes limits. [`super::actors`] has checked the caller.
//!
//! `PATCH /limits` changes all kinds of limits, in all scopes. `PATCH /actors/NAME` pauses or resumes an actor of this
//! member.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use actd_client::admin::limits::{ChangeReport, ChangedValue, Kind, Limit, LimitChange, LimitReport, Source};
use actd_control::{
    accounts::{
        budgets::ALL_OWNERS,
        limits_in_force::{Limits, Row, local::Login},
    },
    monitor::{incidents::Event, problems::format_time},
};
use actd_kit::actor::{
    timers::unix_time,
    tuning::{ActorState, Setting},
};
use actd_store::{
    mvcc::prefix_sizes::prefix_summary,
    request,
    stored_limits::{Change, Record},
};
use http::StatusCode;
use serde::Deserialize;

use super::actors::{Author, Refusal};
use crate::node::{Caller, Error, Node, actors::find_peer};

/// Timeout for a change. `actdctl` waits 5 s for the answer.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// A report waits this long for a quorum. Then it shows what this member knows.
const READ_TIMEOUT: Duration = Duration::from_millis(500);
const NOT_SAVED_YET: &str = "the change is in effect, but has not been written to disk yet, so a restart may undo it";
const NOT_JOINED: &str = "the member that received the request has not joined its cluster yet, so it does not know \
     whether authentication is required; use another member";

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

fn unknown_actor(node: &Node, name: &str) -> Refusal {
    let actors = node.actors_by_name();
    invalid(actd_kit::actor::tuning::unknown(Kind::Actor, name, actors.iter().map(|(known, _)| known.as_str())))
}

fn current(node: &Node) -> Limits {
    node.local.accounts().budgets.limits().at(Instant::now())
}

/// Fails until a new member has caught up. Before that, it may not know that authentication is enabled.
fn check_joined(node: &Node) -> Result<(), Refusal> {
    // A member publishes its client URLs through the log, so it has applied all earlier entries when it sees them.
    let (view, own_id) = (node.local.view().load(), node.local.settings().member_id);
    let has_caught_up = view.members.get(own_id).is_some_and(|own| !own.client_urls.is_empty());
    if has_caught_up || node.has_joined.initialized() {
        Ok(())
    } else {
        Err((StatusCode::SERVICE_UNAVAILABLE, NOT_JOINED.to_owned()))
    }
}

/// Handles `GET /limits`.
pub(super) async fn report(node: &Node) -> Result<LimitReport, Refusal> {
    check_joined(node)?;
    if let Ok(Ok(_)) = tokio::time::timeout(READ_TIMEOUT, node.local.linearizable_view(&Caller::MEMBER)).await {
        node.local.accounts().use_cluster_limits().await;
    }
    let (limits, view) = (current(node), node.local.view().load());
    let used = |Setting { kind, name, key }: &Setting| {
        let sum = || prefix_summary(&view.kv.index, name.as_bytes());
        match (kind, key.as_str()) {
            (Kind::Prefix, "keys") => Some(sum().live_keys.to_string()),
            (Kind::Prefix, "bytes") => Some(actd_client::admin::limits::format_bytes(sum().stored_bytes())),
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
        default: node.registry.format(&setting, None),
        source,
        member: (source == Source::Member).then(|| limits.member.clone()),
        time: (record.as_ref().map(|record| record.unix_micros / 1_000_000))
            .filter(|secs| PLAUSIBLE_TIMES.contains(secs))
            .map(|secs| format_time(Duration::from_secs(secs))),
        remaining_seconds: record
            .as_ref()
            .and_then(|record| limits.local.remaining_ms(record))
            .map(|ms| ms.div_ceil(1_000)),
        by: record.map(|record| record.by).unwrap_or_default(),
        is_in_force,
        error,
        used: used(&setting),
    };
    let accounts = node.local.accounts();
    let is_unseen = |name: &&String| *name != ALL_OWNERS && !accounts.owners.has_seen(name);
    let unseen_owners = accounts.budgets.current().owners.0.keys().filter(is_unseen).cloned().collect();
    Ok(LimitReport {
        unseen_owners,
        member: limits.member.clone(),
        version: limits.cluster.version.index,
        ignores_stored: limits.ignores_stored,
        limits: limits.rows().into_iter().map(limit).collect(),
    })
}

/// Handles `PATCH /limits`.
pub(super) async fn change(
    node: &Node,
    caller: &Caller,
    mut change: LimitChange,
    author: Author,
) -> Result<ChangeReport, Refusal> {
    check_joined(node)?;
    let (local, before) = (&node.local, current(node));
    if let Some(name) = change.member.as_ref().filter(|name| **name != before.member) {
        return Err(invalid(format!("this member is {}; send a change for {name:?} to that member", before.member)));
    }
    // `peer-ID` and `peer-NAME` must not become two settings.
    let peer = find_peer(&change.name, &local.view().load().members).filter(|_| change.kind == Kind::Actor);
    // A value that was set before the member had a name stays under the ID, where it can be changed or removed.
    let is_stored = before.rows().iter().any(|row| row.setting.name == change.name);
    if let Some(peer) = peer.as_ref().filter(|_| !is_stored) {
        change.name = node.public_name(peer);
    }
    let records = before.records_for(&change, &author.text, unix_time()).map_err(invalid)?;
    let sets_peer = records.iter().any(|record| record.setting.is_of_one_peer() && record.value.is_some());
    if sets_peer && peer.is_none() {
        return Err(unknown_actor(node, &change.name));
    }
    if change.member.is_some() {
        let login = Login::new(&author.user, &local.view().load().auth);
        let saved = tokio::time::timeout(CHANGE_TIMEOUT, local.accounts().change_own_limits(login, records.clone()));
        let saved = saved.await.unwrap_or_else(|_| Err(NOT_SAVED_YET.to_owned()));
        saved.map_err(|e| (StatusCode::INTERNAL_SERVER_ERROR, e))?;
    } else {
        let mut caller = caller.clone();
        caller.deadline = Some(Instant::now() + CHANGE_TIMEOUT);
        // Raft no longer watches the deadline of an entry that waits for the applier.
        let proposal = local.change_limits(&caller, &author.user, Change::Set(records.clone()));
        let outcome = tokio::time::timeout(CHANGE_TIMEOUT, proposal).await;
        outcome.unwrap_or(Err(request::Error::Timeout.into())).map_err(explain)?;
        local.accounts().use_cluster_limits().await;
    }
    let in_scope = |limits: Limits| match change.member {
        Some(_) => Limits { ignores_stored: false, ..limits },
        None => limits.of_cluster(),
    };
    let both = [before, current(node)].map(in_scope);
    let changed = |Record { setting, .. }: Record| {
        let value = |limits: &Limits| limits.value(&setting).or_else(|| limits.value(&setting.for_all_of_kind()));
        let [old, new] = both.each_ref().map(|limits| node.registry.format(&setting, value(limits)));
        (setting.key, ChangedValue { old, new })
    };
    Ok(ChangeReport { changed: records.into_iter().map(changed).collect(), version: both[1].cluster.version.index })
}

fn explain(error: Error) -> Refusal {
    match error {
        Error::Request(request::Error::Auth(e)) => {
            (StatusCode::FORBIDDEN, format!("{e}; log in again as a user with the root role"))
        }
        e => {
            let text = format!(
                "the cluster has not confirmed the change ({e}), but may still apply it; without a quorum, add \
                 --member=NAME to change the limit of one member"
            );
            (StatusCode::SERVICE_UNAVAILABLE, text)
        }
    }
}

/// Handles `PATCH /actors/NAME`. A change of the state needs no disk, so it also works while the disk hangs.
pub(super) async fn change_state(
    node: &Node,
    name: &str,
    StateChange { state }: StateChange,
    Author { user, text: author }: Author,
) -> Result<ChangedValue, Refusal> {
    // A paused applier never learns that the author was deleted, so the login cannot be checked later.
    if state != ActorState::Running && !user.is_empty() {
        let login = Login::new(&user, &node.local.view().load().auth);
        let read = tokio::time::timeout(CHANGE_TIMEOUT, node.local.linearizable_view(&Caller::MEMBER)).await;
        if !read.is_ok_and(|view| view.is_ok_and(|view| login.is_root(&view.auth))) {
            let text = "cannot confirm the login with a quorum, which is required to pause an actor while \
                 authentication is enabled";
            return Err((StatusCode::SERVICE_UNAVAILABLE, text.to_owned()));
        }
    }
    let text = |state: ActorState| format!("{state:?}").to_lowercase();
    let actors = node.find_actors(name);
    if actors.is_empty() {
        return Err(unknown_actor(node, name));
    }
    let old_states: Result<Vec<_>, _> = actors.iter().map(|actor| node.registry.set_state(actor.name, state)).collect();
    let old = text(old_states.map_err(invalid)?.into_iter().find(|old| *old != state).unwrap_or(state));
    let new = text(state);
    if old != new {
        let old_value = format!(" (was {old})");
        let public_text = format!("The {name} actor on {} is {new}{old_value}", current(node).member);
        node.local.monitor().report(Event::Setting {
            text: format!("{public_text}, by {author}"),
            public_text,
            old_value,
        });
        tracing::info!(name, setting = "state", old, new, author, "changed a setting at runtime");
    }
    Ok(ChangedValue { old, new })
}
