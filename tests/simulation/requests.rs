//! The client that sends random requests, and the checks of their answers.

use std::time::Duration;

use actd_client::pb::etcdserverpb::{
    AlarmRequest, AuthRoleListRequest, AuthStatusRequest, AuthUserListRequest, AuthenticateRequest, CompactionRequest,
    Compare, DefragmentRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, MemberUpdateRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
    StatusRequest, TxnRequest, compare::TargetUnion, range_request::SortOrder, request_op, response_op,
};
use actd_kit::sim::count_branch;
use actd_server::node::{self, Caller, Node};
use actd_store::{
    apply::{Error, Response},
    auth,
    cluster::Refusal,
    mvcc::{hash::HashKv, txn},
    request::Request,
};
use bytes::Bytes;
use prost::Message;
use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};

use crate::{
    clients::{
        Answer, Clients, LONG_TIMEOUT, call, chance, choose_member, clients, is_ending, sleep, time_between, timeout,
    },
    leases::renew,
    log::detail,
    mix::Focus,
    overloads::{SHED_AT_GATE, SHED_AT_START},
    system_calls::now,
    users::{PASSWORDS, RequiredPermission, User, changes_users},
    world::{ms, secs},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Put,
    Get,
    Delete,
    Txn,
    Compact,
    Lease,
    /// A change of users or permissions. Without these, authentication is never enabled.
    Users,
    /// A question about leases, users, members or hashes.
    Inspect,
}

#[derive(Default)]
struct Client {
    number: usize,
    user: User,
    /// A lease that the client renews, and the time at which it stops doing so.
    lease: Option<(i64, Duration)>,
    /// The newest revision that a response has contained.
    revision: i64,
    values_written: u64,
}

pub async fn run_client(number: usize) {
    let (mut client, mut machine) = (Client { number, revision: 1, ..Client::default() }, choose_member());
    while !is_ending() {
        let think_time = clients().mix.think_time;
        sleep(time_between(Duration::ZERO, think_time)).await;
        let has_succeeded = client.send_request(machine, timeout(ms(800), LONG_TIMEOUT)).await;
        if chance(if has_succeeded { 3 } else { 50 }) {
            machine = choose_member();
        }
        if !has_succeeded && clients().checker.model.users.is_enabled && chance(40) {
            client.user = User::choose(&mut clients().rng);
            if chance(50) {
                client.user.token = log_in(machine, client.user.name).await;
            }
        }
    }
}

impl Client {
    /// Returns whether the request has succeeded.
    async fn send_request(&mut self, machine: usize, timeout: Duration) -> bool {
        self.lease.take_if(|(_, until)| now() >= *until);
        if let Some((id, _)) = self.lease.filter(|_| chance(30)) {
            let exists = renew(machine, &self.user, timeout, id).await;
            self.lease.take_if(|_| exists == Some(false));
            return exists.is_some();
        }
        let kind = {
            let Clients { mix, rng, .. } = &mut *clients();
            mix.requests.choose_weighted(rng, |(_, weight)| *weight).unwrap().0
        };
        let request = match kind {
            Kind::Get => {
                let mut request = random_range(&mut clients(), self.revision);
                request.serializable = chance(30);
                let revision = read(machine, &self.user, timeout, request).await;
                self.revision = self.revision.max(revision.unwrap_or(0));
                return revision.is_some();
            }
            Kind::Inspect => return inspect(machine, &self.user, self.lease.map_or(1, |(id, _)| id)).await,
            _ => self.random_write(kind, &mut clients()),
        };
        let is_for_root = matches!(kind, Kind::Compact | Kind::Users) && chance(90);
        let outcome = write(machine, if is_for_root { &User::ROOT } else { &self.user }, timeout, request).await;
        let Some(Ok(mut response)) = outcome else { return false };
        if let Response::LeaseGrant(granted) = &response {
            self.lease = Some((granted.id, now() + time_between(Duration::ZERO, secs(10))));
        }
        self.revision = self.revision.max(response.header_mut().and_then(|header| *header).map_or(0, |h| h.revision));
        true
    }

    fn random_write(&mut self, kind: Kind, all: &mut Clients) -> Request {
        match kind {
            Kind::Delete => {
                let (key, range_end) = random_key_range(all);
                let range_end = if all.rng.random_bool(0.3) { range_end } else { Bytes::new() };
                // The keys of locks and of `history.rs` begin with a capital letter.
                DeleteRangeRequest { key: key.max("a".into()), range_end, prev_kv: all.rng.random_bool(0.3) }.into()
            }
            Kind::Txn => loop {
                let txn = self.random_txn(all.rng.random_range(1..=3), &mut Vec::new(), all);
                // Such a transaction does not go into the log. `read` sends them.
                if !txn::is_read_only(&txn) {
                    break txn.into();
                }
            },
            Kind::Compact => {
                let age_max = *[0, 3, 30].choose(&mut all.rng).unwrap();
                let revision = all.rng.random_range((self.revision - age_max).max(1)..=self.revision);
                // `history.rs` must have seen each revision before it is compacted.
                let revision = if all.rng.random_bool(0.05) { revision + 1_000_000 } else { revision };
                CompactionRequest { revision, physical: all.rng.random_bool(0.3) }.into()
            }
            Kind::Users => all.checker.model.users.choose_change(&mut all.rng, all.mix.keys),
            Kind::Lease => match self.lease.filter(|_| all.rng.random_bool(0.4)) {
                Some((id, _)) => {
                    // Otherwise the client goes on to renew it.
                    self.lease.take_if(|_| all.rng.random());
                    LeaseRevokeRequest { id }.into()
                }
                None => LeaseGrantRequest { ttl: all.rng.random_range(1..=4), id: all.leases.new_id() }.into(),
            },
            Kind::Put | Kind::Get | Kind::Inspect => self.random_put(all).into(),
        }
    }

    fn random_put(&mut self, all: &mut Clients) -> PutRequest {
        let rng = &mut all.rng;
        let special = rng.random_range(0..12);
        let mut put =
            PutRequest { key: random_key(rng, all.mix.keys), prev_kv: rng.random_bool(0.2), ..Default::default() };
        (put.ignore_value, put.ignore_lease) = (special == 0, special == 1);
        if !put.ignore_value {
            self.values_written += 1;
            let width = rng.random_range(0..=all.mix.value_bytes);
            put.value = format!("{:.<width$}", format!("{}.{}", self.number, self.values_written)).into();
        }
        if !put.ignore_lease && rng.random_bool(0.4) {
            put.lease = match self.lease {
                Some((lease, _)) => lease,
                None if rng.random_bool(0.2) => rng.random_range(0..=all.leases.last_id),
                None => 0,
            };
        }
        put
    }

    /// Returns a valid transaction: it writes each key only once.
    fn random_txn(&mut self, depth: u32, used_keys: &mut Vec<Bytes>, all: &mut Clients) -> TxnRequest {
        use request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};
        let compare = (0..all.rng.random_range(0..=2)).map(|_| random_compare(all, self.revision)).collect();
        let [success, failure] = [(); 2].map(|()| {
            let mut ops = Vec::new();
            for _ in 0..all.rng.random_range(1..=3) {
                let (kind, put) = (all.rng.random_range(0..10), self.random_put(all));
                let request = match kind {
                    0..4 => RequestRange(random_range(all, self.revision)),
                    9 if depth > 1 => RequestTxn(self.random_txn(depth - 1, used_keys, all)),
                    _ if used_keys.contains(&put.key) => continue,
                    _ => {
                        used_keys.push(put.key.clone());
                        let delete =
                            DeleteRangeRequest { key: put.key.clone(), prev_kv: put.prev_kv, range_end: Bytes::new() };
                        if kind == 8 { RequestDeleteRange(delete) } else { RequestPut(put) }
                    }
                };
                ops.push(RequestOp { request: Some(request) });
            }
            ops
        });
        TxnRequest { compare, success, failure }
    }
}

pub fn random_key(rng: &mut StdRng, keys: usize) -> Bytes {
    let number = rng.random_range(0..keys);
    // Hints apply only to watches of a prefix that ends with a slash.
    Bytes::from(format!("k{number:02}{}", ["", "/a"][number % 2]))
}

fn random_key_range(all: &mut Clients) -> (Bytes, Bytes) {
    let [a, b] = [(); 2].map(|()| random_key(&mut all.rng, all.mix.keys));
    match all.rng.random_range(0..6) {
        0 => ("\0".into(), "\0".into()),
        1 => (a, "\0".into()),
        2 if a < b => (a, b),
        _ => (a, Bytes::new()),
    }
}

fn random_range(all: &mut Clients, newest: i64) -> RangeRequest {
    let ((key, range_end), rng) = (random_key_range(all), &mut all.rng);
    let revision = match rng.random_range(0..8) {
        0 => rng.random_range(1..=newest),
        1 => (newest + 2 - rng.random_range(0..20)).max(1),
        _ => 0,
    };
    let limit = if rng.random_bool(0.2) { rng.random_range(1..5) } else { 0 };
    let (keys_only, count_only) = (rng.random_bool(0.1), rng.random_bool(0.1));
    let mut request = RangeRequest { key, range_end, revision, limit, keys_only, count_only, ..Default::default() };
    match rng.random_range(0..20) {
        0 => request.min_create_revision = rng.random_range(1..=newest),
        1 => request.max_create_revision = rng.random_range(1..=newest),
        2 => request.sort_order = SortOrder::Descend as i32,
        _ => {}
    }
    request
}

fn random_compare(all: &mut Clients, newest: i64) -> Compare {
    let ((key, range_end), rng) = (random_key_range(all), &mut all.rng);
    let revision = if rng.random_bool(0.3) { 0 } else { rng.random_range(0..=newest) };
    let (target, union) = match rng.random_range(0..5) {
        0 => (0, TargetUnion::Version(rng.random_range(0..4))),
        1 => (1, TargetUnion::CreateRevision(revision)),
        2 => (2, TargetUnion::ModRevision(revision)),
        3 => (3, TargetUnion::Value("1.".into())),
        _ => (4, TargetUnion::Lease(rng.random_range(0..5))),
    };
    Compare { result: rng.random_range(0..4), target, key, range_end, target_union: Some(union) }
}

async fn execute(node: &Node, caller: &Caller, request: Request) -> Result<Response, node::Error> {
    macro_rules! dispatch {
        ($($kind:ident => $part:ident.$operation:ident,)* ; $($change:ident => $method:ident,)*) => {
            match request {
                Request::DeleteRange(request) => {
                    Response::DeleteRange(node.keys.delete_range(caller, request).await?.collect(caller).await?)
                }
                Request::Txn(request) => Response::Txn(node.keys.txn(caller, request).await?.collect(caller).await?),
                $(Request::$kind(request) => Response::$kind(node.$part.$operation(caller, request).await?),)*
                $(Request::$change(request) => node.users.$method(caller, request).await.map(|_| Response::$change(()))?,)*
                other => unreachable!("clients do not send {other:?}"),
            }
        };
    }
    let mut response = dispatch! {
        Put => keys.put, Compaction => keys.compact,
        LeaseGrant => leases.lease_grant, LeaseRevoke => leases.lease_revoke, Alarm => maintenance.alarm,;
        AuthEnable => auth_enable, AuthDisable => auth_disable, AuthUserAdd => user_add, AuthUserDelete => user_delete,
        AuthUserChangePassword => user_change_password, AuthUserGrantRole => user_grant_role,
        AuthUserRevokeRole => user_revoke_role, AuthRoleAdd => role_add, AuthRoleDelete => role_delete,
        AuthRoleGrantPermission => role_grant_permission, AuthRoleRevokePermission => role_revoke_permission,
    };
    response.header_mut().into_iter().for_each(keep_only_revision);
    Ok(response)
}

fn keep_only_revision(header: &mut Option<ResponseHeader>) {
    *header = header.map(|header| ResponseHeader { revision: header.revision, ..Default::default() });
}

impl Clients {
    /// Checks a call that has failed because of a fault.
    fn check_unavailable<T>(&self, answer: &Answer<T>, error: Option<&node::Error>) {
        use node::Error::*;
        let is_expected = match error {
            Some(Storage(_)) => self.members[answer.machine].had_disk_fault,
            Some(PrefixFull { .. } | RateLimit { .. }) => self.had_budget,
            Some(Shed) => {
                count_branch(if answer.proposed.is_empty() { SHED_AT_START } else { SHED_AT_GATE });
                true
            }
            Some(Request(Error::NoSpace)) => self.members.iter().any(|member| member.had_disk_fault),
            Some(Request(e)) => matches!(
                e,
                Error::Timeout
                    | Error::DeadlineExceeded
                    | Error::Stopped
                    | Error::NotLeader
                    | Error::LeaderChanged
                    | Error::ProposalDropped
                    | Error::TooManyRequests
            ),
            Some(e) => {
                matches!(e, TimeoutLeaderFailed | TimeoutConnectionLost | TimeoutAppliedIndex | NoLeader | Learner)
            }
            None => true,
        };
        assert!(is_expected, "m{} returns an unexpected error: {error:?}", answer.machine);
        self.check_failure(answer, || format!("{error:?}"));
    }

    /// Checks the permission for a call that does not pass through the log. Returns the response, if there is one.
    fn check_query<'a, T>(
        &self,
        answer: &'a Answer<Result<T, node::Error>>,
        user: &User,
        need: &RequiredPermission,
    ) -> Option<&'a T> {
        let (result, applied) = (answer.value.as_ref().map(Result::as_ref), answer.applied.clone());
        match result {
            Some(Ok(_)) => self.checker.check_decision(user, need, applied, Ok(())),
            Some(Err(node::Error::Request(Error::Auth(e)))) => self.checker.check_decision(user, need, applied, Err(e)),
            _ => self.check_unavailable(answer, result.and_then(Result::err)),
        }
        result?.ok()
    }
}

/// Returns the result of the request, or `None` if it is unknown.
pub async fn write(
    machine: usize,
    user: &User,
    timeout: Duration,
    request: Request,
) -> Option<Result<Response, Error>> {
    let sent = request.clone();
    let answer = call(machine, user, timeout, async |node, caller| execute(node, caller, sent).await).await;
    detail(|| {
        format!(
            "{user:?} at m{machine} since {:?}: {request:?} as {:x?}: {:?}",
            answer.began_at, answer.proposed, answer.value
        )
    });
    let (clients, id) = (&mut *clients(), answer.proposed.first().copied());
    // The applier checks all other permissions.
    let need = match &request {
        Request::Compaction(_) => RequiredPermission::Root,
        Request::AuthUserAdd(_) | Request::AuthUserChangePassword(_) if id.is_none() => RequiredPermission::Root,
        Request::LeaseGrant(_) | Request::LeaseRevoke(_) | Request::Alarm(_) => RequiredPermission::AnyUser,
        _ => RequiredPermission::None,
    };
    let Some(id) = id else {
        assert!(clients.check_query(&answer, user, &need).is_none(), "{request:?} has succeeded without a proposal");
        return None;
    };
    let mut outcome = match &answer.value {
        Some(Ok(response)) => Ok(response.clone()),
        Some(Err(node::Error::Request(
            e @ (Error::Compacted
            | Error::FutureRev
            | Error::KeyNotFound
            | Error::LeaseNotFound
            | Error::LeaseExists
            | Error::Auth(_)),
        ))) => Err(e.clone()),
        other => {
            let error = other.as_ref().and_then(|result| result.as_ref().err());
            if let Some(
                node::Error::RateLimit { .. }
                | node::Error::Shed
                | node::Error::Request(
                    Error::DeadlineExceeded | Error::NotLeader | Error::ProposalDropped | Error::TooManyRequests,
                ),
            ) = error
            {
                clients.checker.on_refused(id);
            }
            // The deletion of rows has no timeout.
            if !matches!(&request, Request::Compaction(compaction) if compaction.physical) {
                clients.check_unavailable(&answer, error);
            }
            return None;
        }
    };
    clients.checker.check_decision(user, &need, answer.applied.clone(), Ok(()));
    // Shortly before its deadline, a physical compaction succeeds if the member has compacted that revision.
    let is_late = now() + ms(600) + timeout * clients.leases.clock_drift_permille / 900 >= answer.began_at + timeout;
    if let (Request::Compaction(sent), Ok(Response::Compaction(response))) = (&request, &mut outcome)
        && sent.physical
        && is_late
    {
        assert!(clients.checker.model.compacted >= sent.revision, "{sent:?} has succeeded, but nothing is compacted");
        response.header = None;
        return Some(outcome);
    }
    clients.checker.check_write(id, user, answer.completed_before, &outcome);
    match (&request, &outcome) {
        (_, Ok(Response::LeaseGrant(granted))) => clients.leases.promise(granted.id, answer.began_at, granted.ttl),
        (Request::LeaseRevoke(revoke), Ok(_)) => clients.leases.on_revoked(revoke.id),
        (_, Err(Error::Auth(auth::Error::PermissionDenied))) if !changes_users(&request) => {
            count_branch("a write without permission is refused")
        }
        _ => {}
    }
    Some(outcome)
}

#[derive(Clone, Copy, PartialEq)]
enum ReadCall {
    Range,
    Stream,
    Txn,
}

/// Takes the chunks of a response, with a pause after each. Meanwhile the keys and the users change, and compactions
/// run.
async fn receive_slowly(
    caller: &Caller,
    answer: node::Answer<RangeResponse>,
    pause: Duration,
) -> Result<RangeResponse, node::Error> {
    let node::Answer::Chunks(mut list) = answer else { return answer.collect(caller).await };
    let (announced_bytes, mut encoded) = (list.message_bytes(), Vec::new());
    while let Some((chunk, rest)) = list.next().await? {
        (!encoded.is_empty()).then(|| count_branch("a list has several chunks"));
        chunk.rows.encode_raw(&mut encoded);
        list = rest;
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }
    // The checks run later, because the server would take a panic here for its own.
    let is_valid = announced_bytes.is_none_or(|bytes| bytes == encoded.len());
    let decoded = RangeResponse::decode(&encoded[..]).ok().filter(|_| is_valid);
    decoded.ok_or(node::Error::Storage("the chunks of a list are no valid message".to_owned()))
}

/// Returns the revision in the response, if the read has succeeded.
pub async fn read(machine: usize, user: &User, timeout: Duration, request: RangeRequest) -> Option<i64> {
    let is_plain = request.sort_order == 0 && request.min_create_revision == 0 && request.max_create_revision == 0;
    // Learners serve only the call `Range`. In failovers, no call may time out.
    let is_varied = !request.range_end.is_empty() && clients().mix.focus != Focus::Failover;
    let read_call = match () {
        () if is_varied && is_plain && chance(30) => ReadCall::Stream,
        () if is_varied && chance(20) => ReadCall::Txn,
        () => ReadCall::Range,
    };
    let pause = if is_varied && !is_ending() && chance(30) { time_between(ms(1), ms(200)) } else { Duration::ZERO };
    let sent = request.clone();
    let answer = call(machine, user, timeout, async move |node, caller| {
        let mut response = match read_call {
            ReadCall::Range => receive_slowly(caller, node.keys.range(caller, &sent).await?, pause).await?,
            ReadCall::Stream => receive_slowly(caller, node.keys.range_stream(caller, &sent).await?, pause).await?,
            ReadCall::Txn => {
                let success = vec![RequestOp { request: Some(request_op::Request::RequestRange(sent)) }];
                let txn = TxnRequest { success, ..Default::default() };
                let mut response = node.keys.txn(caller, txn).await?.collect(caller).await?;
                match response.responses.pop().and_then(|op| op.response) {
                    Some(response_op::Response::ResponseRange(range)) => range,
                    _ => RangeResponse::default(),
                }
            }
        };
        keep_only_revision(&mut response.header);
        Ok(response)
    })
    .await;
    detail(|| format!("{user:?} at m{machine} since {:?}: {request:?}: {:?}", answer.began_at, answer.value));
    let clients = &mut *clients();
    let applied = answer.applied.clone();
    match &answer.value {
        Some(Err(node::Error::Request(Error::Compacted))) if read_call == ReadCall::Stream && request.revision == 0 => {
            count_branch("a compaction ends a stream");
            clients.checker.check_change_during(applied, "a compaction", |state| state.compacted);
            return None;
        }
        Some(Err(node::Error::Request(e @ (Error::Compacted | Error::FutureRev)))) => {
            clients.checker.check_read_error(&request, answer.completed_before, e);
            return None;
        }
        Some(Err(node::Error::Request(Error::Auth(auth::Error::OldRevision)))) if user.token.is_none() => {
            count_branch("a change of users ends a list");
            clients.checker.check_change_during(applied, "a change of users", |state| state.users.revision as i64);
            return None;
        }
        _ => {}
    }
    let response = clients.check_query(
        &answer,
        user,
        &RequiredPermission::Read(request.key.clone(), request.range_end.clone()),
    )?;
    clients.checker.check_read(&request, answer.completed_before, response);
    Some(response.header?.revision)
}

/// Returns the token.
async fn log_in(machine: usize, name: &'static str) -> Option<String> {
    let password = PASSWORDS[usize::from(chance(50))];
    let request = AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
    let answer = call(machine, &User::default(), LONG_TIMEOUT, async |node, caller| {
        node.users.authenticate(caller, request).await
    })
    .await;
    let is_accepted = match &answer.value {
        Some(Ok(_)) => true,
        Some(Err(node::Error::Request(Error::Auth(_)))) => false,
        _ => return None,
    };
    clients().checker.check_login(name, password, answer.completed_before..=*answer.applied.end(), is_accepted);
    Some(answer.value?.ok()?.token).inspect(|_| count_branch("a client logs in"))
}

/// Asks a random question. Returns whether it was answered.
async fn inspect(machine: usize, user: &User, lease: i64) -> bool {
    use RequiredPermission as Need;
    // Checks that the response is true at some index that the member has had during the call.
    macro_rules! ask {
        ($part:ident.$operation:ident($request:expr), $user:expr, $need:expr, |$response:ident, $state:ident| $is_true:expr) => {{
            let request = $request;
            let answer = call(machine, $user, LONG_TIMEOUT, async move |node, caller| {
                node.$part.$operation(caller, request).await
            })
            .await;
            let clients = clients();
            let Some($response) = clients.check_query(&answer, $user, &$need) else { return false };
            let is_true = clients.checker.states(answer.applied.clone()).iter().any(|$state| $is_true);
            assert!(is_true, "wrong response of m{machine} to {}: {:?}", stringify!($operation), $response);
        }};
    }
    let (question, root) = (clients().rng.random_range(0..10), &User::ROOT);
    match question {
        0 => ask!(users.auth_status(AuthStatusRequest {}), user, Need::None, |response, state| {
            (response.enabled, response.auth_revision) == (state.users.is_enabled, state.users.revision)
        }),
        1 => ask!(users.user_list(AuthUserListRequest {}), user, Need::Root, |response, state| response
            .users
            .iter()
            .eq(state.users.accounts.keys())),
        2 => ask!(users.role_list(AuthRoleListRequest {}), user, Need::Root, |response, state| response
            .roles
            .iter()
            .eq(state.users.roles.keys())),
        3 | 4 => ask!(
            members.member_list(MemberListRequest { linearizable: true }),
            user,
            Need::AnyUser,
            |response, state| {
                response.members.iter().map(|member| member.id).eq(state.members.by_id.keys().copied())
            }
        ),
        5 => ask!(leases.lease_leases(LeaseLeasesRequest {}), root, Need::Root, |response, state| {
            response.leases.iter().all(|lease| state.leases.contains_key(&lease.id))
        }),
        6 => ask!(maintenance.status(StatusRequest {}), root, Need::Root, |response, state| response
            .header
            .unwrap()
            .revision
            == state.revision),
        7 => return write(machine, user, LONG_TIMEOUT, AlarmRequest::default().into()).await.is_some(),
        8 => {
            let answer = call(machine, root, LONG_TIMEOUT, async |node, caller| {
                node.maintenance.hash_kv(caller, HashKvRequest { revision: 0 }).await
            })
            .await;
            let mut clients = clients();
            let Some(found) = clients.check_query(&answer, root, &Need::Root) else { return false };
            let (hash, hash_revision, compact_revision) = (found.hash, found.hash_revision, found.compact_revision);
            clients.checker.check_hash(machine, HashKv { hash, hash_revision, compact_revision });
        }
        _ => {
            let request = LeaseTimeToLiveRequest { id: lease, keys: true };
            let answer = call(machine, root, LONG_TIMEOUT, async move |node, caller| {
                node.leases.lease_time_to_live(caller, request).await
            })
            .await;
            let Some(Ok(response)) = answer.value else { return false };
            // The leader answers, and a former one may be behind.
            let granted = Some(response.granted_ttl).filter(|ttl| *ttl > 0);
            let is_true =
                clients().checker.states(0..=u64::MAX).iter().any(|state| state.leases.get(&lease).copied() == granted);
            assert!(
                is_true && response.ttl <= response.granted_ttl + 2,
                "wrong time to live of lease {lease}: {response:?}"
            );
        }
    }
    true
}

/// Checks that a defragmentation waits until the compactions before it have deleted their rows.
pub async fn defragment(machine: usize) {
    let answer = call(machine, &User::ROOT, LONG_TIMEOUT, async |node, caller| {
        let before = node.local.view().load().kv.clone();
        node.maintenance.defragment(caller, DefragmentRequest {}).await.ok()?;
        let after = node.local.view().load().kv.clone();
        Some((before.is_cleaning, after.is_cleaning && after.compact_revision == before.compact_revision))
    });
    let (had_to_wait, has_rows_left) = answer.await.value.flatten().unwrap_or_default();
    assert!(!has_rows_left, "a defragmentation of m{machine} has completed, but obsolete rows are left");
    had_to_wait.then(|| count_branch("a defragmentation waits for a compaction"));
}

/// Adds a learner that never starts, changes it, and removes it at `end`.
pub async fn add_and_remove_learner(machine: usize, number: usize, end: Duration) {
    let url = move |port: u16| vec![format!("http://10.1.0.{}:{port}", number % 250)];
    let added = call(machine, &User::ROOT, LONG_TIMEOUT, async move |node, caller| {
        let response =
            node.members.member_add(caller, MemberAddRequest { peer_urls: url(2380), is_learner: true }).await?;
        // Reference: semantics.md H-33
        Ok::<_, node::Error>((response, node.local.raft_status().read().is_only_member))
    })
    .await;
    if let Some(Ok((response, is_only_member))) = &added.value {
        assert!(!is_only_member, "m{machine} confirms a membership change before it is in force");
        clients().checker.check_membership_change(
            *added.proposed.last().unwrap(),
            added.completed_before,
            &response.members,
        );
        count_branch("a learner is added");
        let id = response.member.as_ref().unwrap().id;
        let promoted = call(choose_member(), &User::ROOT, LONG_TIMEOUT, async move |node, caller| {
            node.members.member_update(caller, MemberUpdateRequest { id, peer_urls: url(2381) }).await?;
            node.members.member_promote(caller, MemberPromoteRequest { id }).await
        });
        assert!(!matches!(promoted.await.value, Some(Ok(_))), "a learner that has never started was promoted");
    }
    // After a timeout, the learner may still be added.
    let is_unknown =
        !added.proposed.is_empty() && !matches!(added.value, Some(Ok(_) | Err(node::Error::Request(Error::Member(_)))));
    sleep(end.saturating_sub(now())).await;
    while is_unknown && !is_ending() {
        sleep(secs(1)).await;
    }
    sleep(if is_unknown { secs(3) } else { Duration::ZERO }).await;
    loop {
        let learner = clients().checker.members().with_url(&[url(2380), url(2381)].concat());
        let Some(id) = learner else { return };
        let remove = async move |node: &Node, caller: &Caller| {
            node.members.member_remove(caller, MemberRemoveRequest { id }).await
        };
        let removed = call(choose_member(), &User::ROOT, LONG_TIMEOUT, remove).await;
        match &removed.value {
            Some(Ok(response)) => clients().checker.check_membership_change(
                *removed.proposed.last().unwrap(),
                removed.completed_before,
                &response.members,
            ),
            Some(Err(node::Error::Request(Error::Member(refusal)))) => {
                assert!(matches!(refusal, Refusal::Removed | Refusal::NotFound))
            }
            _ => sleep(ms(500)).await,
        }
    }
}
