//! The endpoints `/actors`, `/gates` and `/limits`. They show the load of each actor and gate and the use of budgets,
//! and change their limits while the server runs. `/causes` names the keys behind problems.
//!
//! Every client that can read `/metrics` can read these endpoints. Seeing names of keys and making changes need the
//! role `root`, but clients on this machine may always resume a paused actor. While authentication is disabled, only
//! clients on this machine and those with a verified certificate can make changes. Changes by web pages of other sites
//! are always refused.

use std::{
    net::IpAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_client::admin::{
    limits::{GateLoad, Kind, KnobLoad},
    load_report::{ActorLoad, LoadReport, MemberConnection, MemberLoad, Part},
};
use actd_control::{
    accounts::owners,
    monitor::{
        Health,
        counters::{EarlierCounters, Work},
    },
};
use actd_kit::{
    actor::{
        Gate, Stats,
        placement::{self, MailboxLimit},
        threads::{self, ThreadStats},
        tuning::ActorState,
    },
    web::{self, BodyError, Response},
};
use actd_store::cluster::{ids::hex, version::ETCD_VERSION};
use http::{Method, Request, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{cluster::role, json_response, limit_endpoints};
use crate::{
    api::Handler,
    connection::{ServedEndpoints, origin},
    node::{Node, audit, other_members},
    v2_api::basic_login,
};

/// Size limit of the body of a change request.
const BODY_BYTES_MAX: usize = 64 << 10;

/// Time limit for checking whether the user of the dashboard may make changes.
const AUTHORIZATION_TIMEOUT: Duration = Duration::from_millis(50);

/// The status and the text of an error response.
pub(super) type Refusal = (StatusCode, String);

/// Returns whether [`respond`] handles `path` on a listener with these endpoints.
pub(crate) fn handles_path(path: &str, endpoints: ServedEndpoints) -> bool {
    match path.split('/').nth(1) {
        Some("actors" | "gates") => true,
        Some("limits" | "causes") => endpoints != ServedEndpoints::Metrics,
        _ => false,
    }
}

/// Handles a request for `/actors` or `/gates`. `endpoints` are those of the listener that received the request.
pub(crate) async fn respond(
    handler: &Handler,
    endpoints: ServedEndpoints,
    request: &Request<()>,
    body: impl web::AnyBody,
) -> Response {
    let answer = match *request.method() {
        Method::GET => read(handler, endpoints, request).await,
        Method::PATCH if endpoints == ServedEndpoints::Metrics => {
            Err((StatusCode::FORBIDDEN, "this port is read-only; send changes to a client port".to_owned()))
        }
        Method::PATCH => change_settings(handler, request, body).await,
        _ => Err((StatusCode::METHOD_NOT_ALLOWED, "only GET and PATCH are supported".to_owned())),
    };
    let (status, value) = match answer {
        Ok(value) => (StatusCode::OK, value),
        Err((status, text)) => (status, json!({ "error": text })),
    };
    json_response(status, &value)
}

/// Handles a GET request, which returns the state of actors or gates.
async fn read(handler: &Handler, endpoints: ServedEndpoints, request: &Request<()>) -> Result<Value, Refusal> {
    let (node, path) = (&handler.node, request.uri().path());
    let health = node.health();
    let report = StatusReport { node, now: Instant::now(), health: &health, earlier: health.load.earlier_counters() };
    let gates = || node.registry.gates();
    let not_found = |kind, name| (StatusCode::NOT_FOUND, format!("there is no {kind} {name:?}"));
    match path.trim_end_matches('/').split('/').collect::<Vec<_>>()[..] {
        ["", "actors"] => {
            let serves_clients = endpoints != ServedEndpoints::Metrics;
            // To check a new token, this member may have to ask the leader. The dashboard must not wait long for that.
            let authorization =
                tokio::time::timeout(AUTHORIZATION_TIMEOUT, authorized_client(handler, request, false)).await;
            let may_change = serves_clients && matches!(authorization, Ok(Ok(_)));
            let mut overview = report.overview(may_change);
            overview["may_change"] = json!(may_change);
            overview["shows_keys"] = json!(serves_clients && node.local.settings().gateway);
            overview["needs_login"] = json!(serves_clients && node.local.view().load().auth.is_enabled());
            Ok(overview)
        }
        ["", "actors", name] => {
            let load = report.combined_load(name, &node.find_actors(name));
            Ok(json!(load.ok_or_else(|| not_found("actor", name))?))
        }
        ["", name @ ("limits" | "causes")] => {
            // These responses contain prefixes, which reveal names of keys.
            if node.local.view().load().auth.is_enabled() {
                authorized_client(handler, request, false).await.map_err(|reason| (StatusCode::FORBIDDEN, reason))?;
            }
            match name {
                "limits" => Ok(json!(limit_endpoints::report(node).await?)),
                _ => Ok(json!(node.keys_behind_problems())),
            }
        }
        ["", "gates"] => Ok(gates().iter().map(gate_json).collect()),
        ["", "gates", name] => {
            gates().iter().find(|gate| gate.name() == name).map(gate_json).ok_or_else(|| not_found("gate", name))
        }
        _ => Err((StatusCode::NOT_FOUND, format!("there is no {path}"))),
    }
}

/// Handles a PATCH request, which changes limits or the state of an actor.
async fn change_settings(handler: &Handler, request: &Request<()>, body: impl web::AnyBody) -> Result<Value, Refusal> {
    let body = web::read_body(body, BODY_BYTES_MAX, crate::api::RECEIVE_TIMEOUT).await;
    let body = body.map_err(|e| {
        let is_late = matches!(e, BodyError::Timeout);
        (if is_late { StatusCode::REQUEST_TIMEOUT } else { StatusCode::BAD_REQUEST }, e.to_string())
    })?;
    // Clients on this machine can resume an actor without a login, because nobody can log in while raft, the WAL writer
    // or the applier is paused.
    let only_resumes = request.uri().path().starts_with("/actors/")
        && parse::<limit_endpoints::StateChange>(&body).is_ok_and(|new| new.state == ActorState::Running);
    let (caller, audited) = (handler.http_caller(request.headers()), format!("PATCH {}", request.uri().path()));
    let author = authorized_client(handler, request, only_resumes).await.map_err(|reason| {
        audit::record_denial(handler.node.local.accounts(), &caller, &audited, &reason);
        (StatusCode::FORBIDDEN, reason)
    })?;
    let node = &handler.node;
    let answer = match request.uri().path().split('/').collect::<Vec<_>>()[..] {
        ["", "limits"] => json!(limit_endpoints::change(node, &caller, parse(&body)?, author).await?),
        ["", "actors", name] => json!(limit_endpoints::change_state(node, name, parse(&body)?, author).await?),
        _ => {
            return Err((
                StatusCode::NOT_FOUND,
                "change limits at /limits, and the state of an actor at /actors/NAME".to_owned(),
            ));
        }
    };
    audit::record_administration(node.local.accounts(), &caller, &audited);
    Ok(answer)
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(body).map_err(|e| (StatusCode::BAD_REQUEST, format!("the request is invalid: {e}")))
}

/// A client that may change settings.
pub(crate) struct Author {
    /// Empty if no login was needed.
    pub user: String,
    /// A description for the log.
    pub text: String,
}

/// Checks that the client may change settings. `only_resumes` is true if the change only resumes a paused actor.
pub(crate) async fn authorized_client(
    handler: &Handler,
    request: &Request<()>,
    only_resumes: bool,
) -> Result<Author, String> {
    let client = handler.caller.address.map_or("a local socket".to_owned(), |address| address.to_string());
    // Such pages cannot change settings even if `--cors` allows them to use keys.
    if origin::is_from_other_site(request) {
        return Err("a web page from another site must not change settings".to_owned());
    }
    let is_local = handler.caller.address.is_none_or(|address| address.ip().to_canonical().is_loopback())
        // This check prevents DNS rebinding, an attack in which the host name of a malicious site resolves to this
        // machine. The request then contains the name of that site and not a loopback name.
        && is_loopback_name(&origin::host_name(request));
    let is_auth_enabled = handler.node.local.view().load().auth.is_enabled();
    if is_auth_enabled && !(only_resumes && is_local) {
        let caller = handler.http_caller(request.headers());
        // A login needs a quorum, but a password can be checked without one.
        let checked = match caller.token.as_deref().and_then(basic_login) {
            Some((name, password)) => {
                let checked = handler.node.users.require_root_password(&caller, &name, &password).await;
                // Audit a refused read here, because the calling function audits only refused changes.
                if let (Err(e), &Method::GET) = (&checked, request.method()) {
                    let audited = format!("GET {}", request.uri().path());
                    audit::record_denial(handler.node.local.accounts(), &caller, &audited, &e.to_string());
                }
                checked.map(|()| name)
            }
            None => handler.node.local.root_name(&caller).await,
        };
        let name = checked.map_err(|e| format!("{e}; log in as a user with the root role"))?;
        return Ok(Author { text: format!("{name} at {client}"), user: name });
    }
    match &handler.caller.certificate_name {
        Some(name) => Ok(Author { text: format!("{name} at {client}"), user: String::new() }),
        None if is_local => Ok(Author { text: client, user: String::new() }),
        None => {
            Err("while authentication is disabled, changes must come from this machine, through a loopback address, \
                     or from a client with a certificate (--client-cert-auth)"
                .to_owned())
        }
    }
}

fn is_loopback_name(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

pub(super) fn ranked_parts(node: &Node) -> Vec<Part> {
    let health = node.health();
    StatusReport { node, now: Instant::now(), health: &health, earlier: health.load.earlier_counters() }.parts()
}

/// Creates the JSON about actors and gates.
struct StatusReport<'a> {
    node: &'a Node,
    now: Instant,
    health: &'a Health,
    /// The counters of a few seconds ago, to compute rates.
    earlier: Option<&'a EarlierCounters>,
}

impl StatusReport<'_> {
    fn overview(&self, is_root: bool) -> Value {
        let node = self.node;
        let actors = node.actors_by_name();
        let (raft, view) = (node.local.raft_status().read(), node.local.view().load());
        let backlogs = node.local.raft_status().backlogs.load();
        let members = view.members.iter().map(|member| {
            let is_self = member.id == node.local.settings().member_id;
            let lag_entries =
                if is_self { Some(0) } else { backlogs.get(&member.id).map(|backlog| backlog.lag_entries) };
            MemberConnection {
                id: hex(member.id),
                name: member.name.clone(),
                client_urls: member.client_urls.clone(),
                role: role(node, member, raft.leader),
                is_self,
                connected: is_self || node.local.connected_since(member.id).is_some(),
                links: other_members::links_of(&node.local, member.id),
                lag_entries: lag_entries.filter(|_| raft.leader == node.local.settings().member_id),
            }
        });
        let applied_per_second =
            self.earlier.map_or(0.0, |earlier| self.rate(earlier, earlier.applied_index, view.applied_index));
        let own_member = view.members.get(node.local.settings().member_id);
        let (cost, owners) = owners::load(&node.local.accounts().owners.reports(self.now));
        let report = LoadReport {
            member: MemberLoad {
                id: hex(node.local.settings().member_id),
                name: own_member.map(|member| member.name.clone()),
                version: ETCD_VERSION.to_owned(),
                leader: hex(raft.leader),
                term: raft.term,
                revision: view.kv.revision,
                keys: view.kv.index.count(actd_store::mvcc::KeyRange::ALL, view.kv.revision),
                store_bytes: view.store_bytes(),
                requests_per_second: node.calls_per_second(),
                writes_per_second: self.writes_per_second(),
                entries_per_second: applied_per_second,
                cost,
            },
            members: members.collect(),
            problems: self.health.problems.clone(),
            actors: actors.iter().filter_map(|(name, actors)| self.combined_load(name, actors)).collect(),
            knobs: node.knob_loads(),
            parts: self.parts(),
            latencies: self.health.latencies.clone(),
            owners,
            prefixes: node.prefix_reports(is_root).into_iter().map(|report| report.load).collect(),
        };
        // Only the dashboard reads the other fields.
        let mut overview = json!(report);
        overview["threads"] = node.registry.threads().iter().map(|thread| self.thread_json(thread)).collect();
        overview["thread_cpu_seconds"] =
            threads::cpu_times().into_iter().map(|(name, time)| (name, time.as_secs_f64())).collect();
        overview
    }

    fn writes_per_second(&self) -> Option<f64> {
        let writes = self.node.local.metrics().write_times.counts().total();
        self.earlier.map(|earlier| self.rate(earlier, earlier.write_times.total(), writes))
    }

    /// Returns the actors, the gates, `cpu`, `budget` and `handshakes`, the worst first. Those that cannot be a
    /// bottleneck and have no limit are left out, unless they are paused.
    fn parts(&self) -> Vec<Part> {
        let (actors, gates, knobs) = (self.node.actors_by_name(), self.node.registry.gates(), self.node.knob_loads());
        let others = ["cpu", "budget", "handshakes"].map(|name| Part { name: name.to_owned(), ..Part::default() });
        let of_actors = actors.iter().filter_map(|(name, actors)| self.actor_part(name, actors));
        let all = of_actors.chain(gates.iter().map(|gate| self.gate_part(gate))).chain(others);
        let complete = |mut part: Part| {
            let limits = knobs.iter().filter(|knob| Some(knob.kind) == part.kind && knob.name == part.name);
            part.limits = limits.map(|knob| KnobLoad { help: String::new(), ..knob.clone() }).collect();
            let Some(ranked) = self.health.parts.iter().find(|ranked| ranked.name == part.name) else {
                return (part.is_paused || !part.limits.is_empty()).then_some(part);
            };
            let bottleneck = ranked.bottleneck.clone();
            Some(Part { waited: ranked.share, history: ranked.history.clone(), bottleneck, ..part })
        };
        let mut parts = Vec::from_iter(all.filter_map(complete));
        parts.sort_by_key(Part::rank);
        parts
    }

    fn actor_part(&self, name: &str, actors: &[Arc<Stats>]) -> Option<Part> {
        let load = self.combined_load(name, actors)?;
        let capacities = actors.iter().map(|actor| actor.controls.capacity.load(Relaxed));
        let has_capacity = placement::actor_info(name).mailbox_limit != MailboxLimit::Clients;
        let metrics = self.node.local.metrics();
        // The WAL writer syncs once for all messages of a batch.
        let sync_time = || self.node.recent_p99(&metrics.wal_sync_times.with(&[]), |earlier| &earlier.log_syncs);
        // Calls wait in their sockets, and not in the mailbox of `rpc`.
        let call_wait = || self.node.recent_p99(&metrics.call_waits, |earlier| &earlier.call_waits);
        Some(Part {
            name: load.name,
            kind: Some(Kind::Actor),
            queued: load.messages,
            capacity: Some(capacities.fold(0, usize::saturating_add)).filter(|sum| has_capacity && *sum != usize::MAX),
            // The mailbox of `rpc` has only the answers of other actors.
            per_second: if name == "rpc" { self.node.calls_per_second() } else { Some(load.per_second) },
            busy: Some(load.busy),
            wait_p99_seconds: if name == "rpc" { call_wait() } else { load.wait_p99_seconds },
            work_p99_seconds: if name == "wal" {
                sync_time().or(load.service_p99_seconds)
            } else {
                load.service_p99_seconds
            },
            is_paused: load.is_paused,
            ..Part::default()
        })
    }

    fn gate_part(&self, gate: &Gate) -> Part {
        let earlier_waits = self.earlier.and_then(|earlier| earlier.gate_waits.get(gate.name()));
        let waits = gate.wait_times();
        Part {
            wait_p99_seconds: earlier_waits.and_then(|earlier| waits.quantile(0.99, &waits.counts().since(earlier))),
            name: gate.name().to_owned(),
            kind: Some(Kind::Gate),
            queued: gate.waiting(),
            admitted: Some(gate.slot_usage().used),
            capacity: Some(gate.window()).filter(|slots| *slots != usize::MAX),
            per_second: self.writes_per_second().filter(|_| gate.name() == "proposals"),
            ..Part::default()
        }
    }

    /// Returns how much a counter has grown per second since `earlier`, from `old_value` to `new_value`.
    fn rate(&self, earlier: &EarlierCounters, old_value: u64, new_value: u64) -> f64 {
        new_value.saturating_sub(old_value) as f64 / (self.now - earlier.copied_at).as_secs_f64().max(0.001)
    }

    fn thread_json(&self, thread: &ThreadStats) -> Value {
        let busy = self.earlier.map(|earlier| {
            let before = earlier.threads.get(&thread.name).copied().unwrap_or_default();
            let seconds = (self.now - earlier.copied_at).as_secs_f64().max(0.001);
            (self.node.registry.thread_busy_time(thread, self.now).saturating_sub(before).as_secs_f64() / seconds)
                .min(1.0)
        });
        json!({ "name": &*thread.name, "busy": busy })
    }

    /// Adds up the counts of the actors that share a name. The times are those of the busiest one.
    fn combined_load(&self, name: &str, actors: &[Arc<Stats>]) -> Option<ActorLoad> {
        let loads = Vec::from_iter(actors.iter().map(|actor| self.actor_load(actor)));
        Some(ActorLoad {
            name: name.to_owned(),
            messages: loads.iter().map(|load| load.messages).sum(),
            bytes: loads.iter().map(|load| load.bytes).sum(),
            per_second: loads.iter().map(|load| load.per_second).sum(),
            refused: loads.iter().map(|load| load.refused).sum(),
            is_paused: loads.iter().any(|load| load.is_paused),
            ..loads.iter().max_by(|a, b| a.busy.total_cmp(&b.busy))?.clone()
        })
    }

    fn actor_load(&self, actor: &Stats) -> ActorLoad {
        let snapshot = actor.snapshot(self.now);
        let work = Work::of(actor, &self.node.registry, self.now);
        let before = self.earlier.and_then(|earlier| earlier.actors.get(actor.name)).cloned().unwrap_or_default();
        let period_start = self.earlier.map_or(self.now, |earlier| earlier.copied_at);
        let seconds = (self.now - period_start).as_secs_f64().max(0.001);
        // The histograms of all types of messages have the same buckets, so any of them can compute the quantiles.
        let any_kind = snapshot.kinds.first();
        let p99 = |times: Option<&actd_kit::metrics::AtomicHistogram>,
                   now: &actd_kit::metrics::BucketCounts,
                   before| { times.and_then(|times| times.quantile(0.99, &now.since(before))) };
        ActorLoad {
            name: actor.name.to_owned(),
            about: placement::actor_info(actor.name).task.to_owned(),
            messages: snapshot.depth,
            bytes: snapshot.bytes,
            oldest_seconds: snapshot.oldest_age_seconds,
            doing: snapshot.current_message_kind.map(str::to_owned),
            doing_seconds: snapshot.current_turn_time.as_secs_f64(),
            busy: (work.busy_time.saturating_sub(before.busy_time).as_secs_f64() / seconds).min(1.0),
            per_second: work.messages.saturating_sub(before.messages) as f64 / seconds,
            wait_p99_seconds: p99(any_kind.map(|kind| &*kind.wait_times), &work.wait_times, &before.wait_times),
            service_p99_seconds: p99(
                any_kind.map(|kind| &*kind.service_times),
                &work.service_times,
                &before.service_times,
            ),
            refused: snapshot.refusals.iter().map(|(_, count)| count).sum::<u64>(),
            restarts: snapshot.restarts,
            is_housekeeping: placement::actor_info(actor.name).is_housekeeping,
            is_paused: snapshot.state != ActorState::Running,
        }
    }
}

fn gate_json(gate: &Gate) -> Value {
    let slots = gate.slot_usage();
    let bytes = gate.byte_usage();
    let limit = |value: usize| (value != usize::MAX).then_some(value);
    json!(GateLoad {
        name: gate.name().to_owned(),
        slots_used: slots.used,
        bytes_used: bytes.used,
        waiting: gate.waiting(),
        window: gate.window(),
        waits: gate.total_waits(),
        slots: limit(slots.max),
        bytes: limit(bytes.max),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_names_are_recognized() {
        for (host, is_loopback) in [
            ("localhost", true),
            ("127.0.0.1", true),
            ("127.3.2.1", true),
            ("::1", true),
            ("example.com", false),
            ("localhost.example.com", false),
            ("10.0.0.1", false),
            ("", false),
        ] {
            assert_eq!(is_loopback_name(host), is_loopback, "{host}");
        }
    }
}
