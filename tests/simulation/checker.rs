//! Checks that all members have the same log and the state of the model, and that the calls of all clients are
//! linearizable.
//!
//! The log gives the order in which requests were executed. Each response must be the one that the model returns at the
//! request's index. If a request began after another request had ended, it must have a higher index.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    rc::Rc,
};

use actd_client::pb::{
    etcdserverpb::{self, RangeRequest, RangeResponse},
    raftpb::ConfChange,
    record::KeyValue,
};
use actd_kit::sim::count_branch;
use actd_server::node::Node;
use actd_store::{
    apply::{Error, Response, View},
    auth,
    cluster::{Change, Members},
    mvcc::{
        hash::{HashKv, compute_hash_kv},
        range::range,
    },
    request::{LoggedRequest, Request},
    storage::Storage,
};
use bytes::Bytes;
use prost::Message;

use crate::{
    model::Model,
    process::ProcessId,
    users::{RequiredPermission, User, Users, changes_users},
};

/// Indexes of the log.
pub type Span = RangeInclusive<u64>;

/// All rows of a member are compared after this many entries.
const ENTRIES_PER_COMPARISON: u64 = 64;

/// The model of the member list.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Membership {
    /// Whether each member is a learner, and its peer URLs.
    pub by_id: BTreeMap<u64, (bool, Vec<String>)>,
    removed: BTreeSet<u64>,
}

impl Membership {
    fn of(members: &Members) -> Self {
        let by_id = members.iter().map(|member| (member.id, (member.is_learner, member.peer_urls.clone())));
        Self { by_id: by_id.collect(), removed: members.removed_ids().collect() }
    }

    pub fn with_url(&self, urls: &[String]) -> Option<u64> {
        self.by_id.iter().find(|(_, (_, own))| own.iter().any(|url| urls.contains(url))).map(|(id, _)| *id)
    }

    pub fn voters(&self) -> Vec<u64> {
        self.by_id.iter().filter(|(_, (is_learner, _))| !is_learner).map(|(id, _)| *id).collect()
    }

    /// An invalid change has no effect.
    fn apply(&mut self, change: Change, learners_max: usize) {
        let (id, voters) = (change.member_id(), self.voters());
        match change {
            Change::AddWithLimit { learner, learners_max } => self.apply(Change::Add(learner), learners_max),
            Change::Add(member) => {
                let has_place = !member.is_learner || self.by_id.len() - voters.len() < learners_max;
                if has_place && !self.removed.contains(&id) && self.with_url(&member.peer_urls).is_none() {
                    self.by_id.entry(id).or_insert((member.is_learner, member.peer_urls));
                }
            }
            Change::Promote(_) => _ = self.by_id.entry(id).and_modify(|(is_learner, _)| *is_learner = false),
            Change::Update { peer_urls, .. } if self.with_url(&peer_urls).is_none_or(|owner| owner == id) => {
                self.by_id.entry(id).and_modify(|(_, urls)| *urls = peer_urls);
            }
            Change::Remove(_) | Change::Replace(_) if voters != [id] => {
                self.removed.extend(self.by_id.remove(&id).map(|_| id))
            }
            _ => {}
        }
    }
}

/// An entry of the log, and the state of the model after it. The model itself keeps the history of the keys.
#[derive(Clone, Default)]
pub struct State {
    term: u64,
    data: Bytes,
    pub revision: i64,
    pub compacted: i64,
    pub users: Rc<Users>,
    pub members: Rc<Membership>,
    /// With their times to live.
    pub leases: Rc<BTreeMap<i64, i64>>,
}

/// The place of a request in the log, its user and its result.
struct Outcome {
    index: u64,
    user: String,
    result: Result<Response, Error>,
}

pub struct Checker {
    pub model: Model,
    /// By index, beginning with 0.
    states: Vec<State>,
    /// By request id.
    outcomes: BTreeMap<u64, Outcome>,
    /// The ids of requests that were refused, so they must never appear in the log.
    refused: BTreeSet<u64>,
    /// By revision and compacted revision, with the first machine that had it.
    hashes: BTreeMap<(i64, i64), (u32, usize)>,
    /// By index: the number of changes of v2 keys, and the number and size of the keys.
    v2_keys: BTreeMap<u64, (u64, usize, u64)>,
    /// The id of the leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// By machine: the process, and the indexes at which its view and all its rows were last compared.
    compared: BTreeMap<usize, (ProcessId, u64, u64)>,
    /// The highest log index of a completed call. A call that begins now must come after it.
    pub last_completed: u64,
}

impl Default for Checker {
    fn default() -> Self {
        let model = Model::new(2);
        let first = State { revision: 1, compacted: -1, users: Rc::new(model.users.clone()), ..State::default() };
        let (outcomes, refused, hashes, v2_keys, leaders, compared) = Default::default();
        Self { model, states: vec![first], outcomes, refused, hashes, v2_keys, leaders, compared, last_completed: 0 }
    }
}

impl Checker {
    /// The span may end after the log.
    pub fn states(&self, span: Span) -> &[State] {
        &self.states[*span.start() as usize..=(*span.end() as usize).min(self.states.len() - 1)]
    }

    pub fn members(&self) -> &Membership {
        &self.states[self.states.len() - 1].members
    }

    /// Returns the index of the entry that has created a revision.
    pub fn index_of(&self, revision: i64) -> u64 {
        assert!(revision <= self.model.revision, "revision {revision} does not exist");
        self.states.partition_point(|state| state.revision < revision) as u64
    }

    pub fn had_lease_before(&self, term: u64, lease: i64) -> bool {
        self.states[self.states.partition_point(|state| state.term < term) - 1].leases.contains_key(&lease)
    }

    /// Checks an entry that a member applies. If it is new, the model executes it. Returns its request if that
    /// succeeds.
    pub fn check_entry(
        &mut self,
        machine: usize,
        (index, term): (u64, u64),
        is_conf_change: bool,
        data: Bytes,
        learners_max: usize,
    ) -> Option<LoggedRequest> {
        if let Some(known) = self.states.get(index as usize) {
            assert!(
                known.term == term && known.data == data,
                "entry {index} of m{machine} (term {term}) differs from the applied entry of term {}",
                known.term
            );
            return None;
        }
        assert_eq!(index as usize, self.states.len(), "entry {index} was applied before an earlier one");
        let (mut state, mut executed) =
            (State { term, data: data.clone(), ..self.states[index as usize - 1].clone() }, None);
        let (id, user, result) = if is_conf_change {
            let change = ConfChange::decode(data).unwrap();
            Rc::make_mut(&mut state.members).apply(Change::decode(&change).unwrap(), learners_max);
            (change.id(), String::new(), Err(Error::Stopped))
        } else if data.is_empty() {
            (0, String::new(), Err(Error::Stopped))
        } else {
            let logged = LoggedRequest::decode(&data).unwrap();
            let result = self.model.execute(&logged, index);
            (state.revision, state.compacted) = (self.model.revision, self.model.compacted);
            if changes_users(&logged.request) {
                state.users = Rc::new(self.model.users.clone());
            } else if matches!(logged.request, Request::LeaseGrant(_) | Request::LeaseRevoke(_)) {
                state.leases = Rc::new(self.model.leases.iter().map(|(id, (ttl, _))| (*id, *ttl)).collect());
            }
            let (id, user) = (logged.header.id, logged.header.username.clone());
            executed = result.is_ok().then_some(logged);
            (id, user, result)
        };
        // The first entries of a cluster and of a term have no id. After its clock was set back, a member can use an id
        // again.
        let earlier = self.outcomes.insert(id, Outcome { index, user, result });
        let is_twice = earlier.is_some_and(|earlier| id != 0 && self.states[earlier.index as usize].data == state.data);
        assert!(!is_twice, "request {id:x} is in the log twice");
        assert!(!self.refused.contains(&id), "request {id:x} was refused, but is in the log");
        self.states.push(state);
        executed
    }

    /// Compares a member with the model. `can_read` is false if its store may be gone.
    pub fn check_member(&mut self, process: ProcessId, node: &Node, can_read: bool) {
        let (machine, raft, view) = (process.machine, node.local.raft_status().read(), node.local.view().load_full());
        if raft.is_leader {
            let id = node.local.settings().member_id;
            assert_eq!(*self.leaders.entry(raft.term).or_insert(id), id, "term {} has two leaders", raft.term);
        }
        let (index, last) = (view.applied_index, self.compared.get(&machine).filter(|(known, ..)| *known == process));
        let (view_index, rows_index) = last.map(|(_, view_index, rows_index)| (*view_index, *rows_index)).unzip();
        if view_index == Some(index) {
            return;
        }
        let compares_rows = can_read && rows_index.is_none_or(|last| index >= last + ENTRIES_PER_COMPARISON);
        self.compared.insert(machine, (process, index, rows_index.filter(|_| !compares_rows).unwrap_or(index)));
        let state =
            self.states.get(index as usize).unwrap_or_else(|| panic!("m{machine} is at the unknown entry {index}"));
        let (found, expected) = ((view.kv.revision, view.kv.compact_revision), (state.revision, state.compacted));
        assert_eq!(found, expected, "m{machine} has wrong revisions at index {index}");
        assert_eq!(Users::of(&view.auth), *state.users, "m{machine} has wrong users at index {index}");
        assert_eq!(
            Membership::of(&view.members),
            *state.members,
            "m{machine} has a wrong member list at index {index}"
        );
        let leases: BTreeMap<i64, i64> = view.leases.iter().map(|lease| (lease.id, lease.ttl)).collect();
        assert_eq!(leases, *state.leases, "m{machine} has wrong leases at index {index}");
        let v2_keys = (view.v2.index(), view.v2.len(), view.v2.bytes());
        assert_eq!(
            *self.v2_keys.entry(index).or_insert(v2_keys),
            v2_keys,
            "m{machine} has other v2 keys at index {index}"
        );
        if compares_rows {
            self.check_rows(machine, &view, &**node.local.storage());
        }
    }

    pub fn check_rows(&mut self, machine: usize, view: &View, rows: &dyn Storage) {
        for revision in [view.kv.compact_revision.max(1), view.kv.revision] {
            let request = RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() };
            let found =
                range(&view.kv, rows, &request).unwrap_or_else(|e| panic!("m{machine} cannot read its keys: {e}"));
            let expected = self.model.execute_range(&request, view.kv.revision, -1).unwrap();
            assert_eq!(found, expected, "m{machine} has wrong keys at revision {revision}");
        }
        let hashes = view.kv.hashes.newest_first().chain([compute_hash_kv(&view.kv, rows, 0).unwrap()]);
        hashes.for_each(|hash| self.check_hash(machine, hash));
    }

    pub fn check_hash(&mut self, machine: usize, hash: HashKv) {
        let key = (hash.hash_revision, hash.compact_revision);
        let (first, other) = *self.hashes.entry(key).or_insert((hash.hash, machine));
        assert_eq!(first, hash.hash, "m{machine} and m{other} differ in their hash of the revisions {key:?}");
    }

    /// Returns the outcome of a request that has succeeded or failed in the log. It must come after `completed_before`.
    fn complete(&mut self, id: u64, completed_before: u64) -> &Outcome {
        let outcome =
            self.outcomes.get(&id).unwrap_or_else(|| panic!("request {id:x} has a response, but is not in the log"));
        assert!(
            outcome.index > completed_before,
            "request {id:x} has index {}, but index {completed_before} was completed before it began",
            outcome.index
        );
        self.last_completed = self.last_completed.max(outcome.index);
        outcome
    }

    pub fn check_write(&mut self, id: u64, user: &User, completed_before: u64, answer: &Result<Response, Error>) {
        let Outcome { index, user: logged_user, result } = self.complete(id, completed_before);
        assert_eq!(answer, result, "wrong response to request {id:x} at index {index}");
        assert!(
            ["", user.name].contains(&logged_user.as_str()),
            "request {id:x} of {user:?} has the user {logged_user}"
        );
    }

    pub fn check_membership_change(&mut self, id: u64, completed_before: u64, answer: &[etcdserverpb::Member]) {
        let index = self.complete(id, completed_before).index;
        let found = answer.iter().map(|member| (member.id, (member.is_learner, member.peer_urls.clone()))).collect();
        assert_eq!(self.states[index as usize].members.by_id, found, "wrong response to membership change {id:x}");
    }

    pub fn on_refused(&mut self, id: u64) {
        assert!(!self.outcomes.contains_key(&id), "request {id:x} was refused, but is in the log");
        self.refused.insert(id);
    }

    /// Returns what a member with this state must decide.
    fn decide(&self, state: &State, user: &User, need: &RequiredPermission) -> Result<(), auth::Error> {
        let keys_of = |lease| {
            let records = self.model.records_at(b"\0", b"\0", state.revision).into_iter();
            records.filter(|record| record.lease == lease).map(|record| record.key).collect()
        };
        state.users.check_permission(
            user.name,
            if user.name.is_empty() { 0 } else { state.users.revision },
            need,
            &keys_of,
        )
    }

    pub fn may_decide(&self, user: &User, need: &RequiredPermission, span: Span, is_allowed: bool) -> bool {
        self.states(span).iter().any(|state| self.decide(state, user, need).is_ok() == is_allowed)
    }

    /// Checks a decision that a member has made with its own users, at some index in `applied`.
    pub fn check_decision(
        &self,
        user: &User,
        need: &RequiredPermission,
        applied: Span,
        decision: Result<(), &auth::Error>,
    ) {
        let states = self.states(applied.clone());
        let is_right = match decision {
            // A member forgets all tokens at a restart, and when it installs a snapshot.
            Err(auth::Error::InvalidToken) => user.token.is_some(),
            // A JSON web token has three parts, and contains the auth revision.
            Err(auth::Error::OldRevision) => user.token.as_ref().is_some_and(|token| {
                token.split('.').count() == 3 || states.iter().any(|state| state.users != states[0].users)
            }),
            _ => states.iter().any(|state| self.decide(state, user, need).as_ref().copied() == decision),
        };
        assert!(
            is_right,
            "a member decides wrongly at {applied:?} whether {user:?} has the permission {need:?}: {decision:?}"
        );
        decision.is_err().then(|| count_branch("a call without permission is refused"));
        // A token ends with the index before its login.
        let login = user.token.as_ref().and_then(|token| token.rsplit_once('.')?.1.parse::<u64>().ok());
        if let (Some(login), Ok(())) = (login.filter(|login| login < applied.start()), decision) {
            let password = |state: &State| state.users.password_of(user.name);
            let since_login = self.states(login + 1..=*applied.start());
            let is_valid = since_login.iter().all(|state| password(state) == password(&since_login[0]));
            assert!(
                is_valid || states.iter().any(|state| !state.users.is_enabled),
                "a member accepts the revoked token of {user:?}"
            );
        }
    }

    pub fn check_login(&self, name: &str, password: &str, span: Span, is_accepted: bool) {
        let hashes: BTreeSet<_> = self.states(span).iter().map(|state| state.users.password_of(name)).collect();
        let is_correct = |hash: &Option<Bytes>| hash.as_ref().is_some_and(|hash| auth::check_password(hash, password));
        assert!(
            hashes.iter().any(|hash| is_correct(hash) == is_accepted),
            "a member decides wrongly about a login of {name}"
        );
    }

    /// Checks that a client holds the lock `name`, or leads the election `name`: its key must be the oldest one under
    /// `name/`. Such a key exists until its client deletes it or its lease ends. So there is only one holder at a time,
    /// and waiting clients get the lock in order. Without a `revision`, any one since `completed_before` counts.
    pub fn check_holder(&self, name: &[u8], key: &Bytes, completed_before: u64, revision: Option<i64>) {
        // Reference: semantics.md LE-6, LE-8, LE-13, LE-16
        let first = self.states[completed_before as usize].revision;
        let revisions = revision.map_or(first..=self.model.revision, |revision| revision..=revision);
        let has_key = revisions.clone().any(|revision| self.model.record_at(key, revision).is_some());
        assert!(has_key, "a client holds a lock at {revisions:?}, but has no key: {key:?}");
        let oldest = |revision| self.oldest_key(name, revision);
        let is_first = revisions.clone().filter_map(oldest).any(|kv| kv.key == key);
        assert!(is_first, "two clients hold a lock at {revisions:?}: {key:?} and {:?}", oldest(*revisions.end()));
    }

    /// Checks that a client that has got a lock, and has not released it, still has the oldest key or has lost its
    /// lease.
    pub fn check_still_holder(&self, name: &[u8], key: &Bytes, lease: i64) {
        let is_first = self.oldest_key(name, self.model.revision).is_some_and(|oldest| oldest.key == key);
        let has_lease = self.model.leases.contains_key(&lease);
        assert!(is_first || !has_lease, "the holder of a lock has lost its key although its lease lives: {key:?}");
    }

    fn oldest_key(&self, name: &[u8], revision: i64) -> Option<KeyValue> {
        // `0` is the character after `/`.
        let competing = self.model.records_at(&[name, b"/"].concat(), &[name, b"0"].concat(), revision);
        competing.into_iter().min_by_key(|kv| kv.create_revision)
    }

    /// A linearizable read must include the entry at `completed_before`.
    pub fn check_read(&mut self, request: &RangeRequest, completed_before: u64, answer: &RangeResponse) {
        let newest = answer.header.map_or(0, |header| header.revision);
        let index = self.index_of(newest);
        // Compactions do not affect the response to a successful read.
        assert_eq!(Ok(answer), self.model.execute_range(request, newest, -1).as_ref(), "wrong response to {request:?}");
        if !request.serializable {
            let State { revision, compacted, .. } = self.states[completed_before as usize];
            let is_gone = request.revision > 0 && request.revision < compacted;
            assert!(!is_gone, "revision {compacted} was compacted when the read began: {request:?}");
            assert!(
                newest >= revision,
                "revision {revision} existed when the read began, but its response has revision {newest}"
            );
            self.last_completed = self.last_completed.max(index);
        }
    }

    /// A read has failed because of `what`. So `value` must have changed while its member applied these entries.
    pub fn check_change_during(&self, applied: Span, what: &str, value: fn(&State) -> i64) {
        let states = self.states(applied.clone());
        let has_changed = states.iter().any(|state| value(state) != value(&states[0]));
        assert!(has_changed, "a read has failed because of {what}, but there was none in {applied:?}");
    }

    /// The revision of the request must really be compacted, or in the future.
    pub fn check_read_error(&self, request: &RangeRequest, completed_before: u64, error: &Error) {
        let revision = request.revision;
        if *error == Error::Compacted {
            return assert!(revision > 0 && revision < self.model.compacted, "revision {revision} was not compacted");
        }
        // A serializable read may be answered by a member that has not applied any writes yet.
        let known = if request.serializable { 1 } else { self.states[completed_before as usize].revision };
        assert!(revision > known, "revision {revision} is not in the future: {known} existed when the read began");
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::{CompactionRequest, PutRequest, RequestHeader};
    use actd_store::cluster::Version;

    use super::*;

    fn append(checker: &mut Checker, id: u64, request: impl Into<Request>) {
        let logged =
            LoggedRequest { header: RequestHeader { id, ..Default::default() }, request: request.into(), mark: None };
        checker.check_entry(0, (checker.states.len() as u64, 1), false, logged.encode(Version::own()).into(), 1);
    }

    fn put(key: &'static str) -> PutRequest {
        PutRequest { key: key.into(), ..Default::default() }
    }

    fn get(revision: i64) -> RangeRequest {
        RangeRequest { key: "L/1".into(), revision, ..Default::default() }
    }

    fn check_write(checker: &mut Checker, id: u64, completed_before: u64, answered_id: u64) {
        checker.check_write(id, &User::ROOT, completed_before, &checker.outcomes[&answered_id].result.clone());
    }

    fn check_read(checker: &mut Checker, revision: i64, completed_before: u64, newest: i64) {
        checker.check_read(
            &get(revision),
            completed_before,
            &checker.model.execute_range(&get(revision), newest, -1).unwrap(),
        );
    }

    #[test]
    fn only_wrong_histories_fail() {
        type Case = fn(&mut Checker);
        let cases: [(&str, Case); 16] = [
            ("", |checker| [12, 11].into_iter().for_each(|id| check_write(checker, id, 0, id))),
            ("", |checker| check_read(checker, 0, 1, 2)),
            ("", |checker| checker.check_holder(b"L", &"L/1".into(), 0, Some(3))),
            ("", |checker| checker.check_read_error(&get(2), 3, &Error::Compacted)),
            ("wrong response", |checker| check_write(checker, 12, 0, 11)),
            ("index 2 was completed before", |checker| check_write(checker, 11, 2, 11)),
            ("is not in the log", |checker| check_write(checker, 99, 0, 11)),
            ("in the log twice", |checker| append(checker, 12, put("L/2"))),
            ("was refused, but", |checker| checker.on_refused(11)),
            ("differs from the applied entry", |checker| _ = checker.check_entry(1, (2, 2), false, Bytes::new(), 1)),
            ("revision 3 existed when the read began", |checker| check_read(checker, 0, 2, 2)),
            ("revision 3 was compacted when the read began", |checker| check_read(checker, 2, 3, 3)),
            ("is not in the future", |checker| checker.check_read_error(&get(3), 3, &Error::FutureRev)),
            ("was not compacted", |checker| checker.check_read_error(&get(3), 3, &Error::Compacted)),
            ("two clients hold", |checker| checker.check_holder(b"L", &"L/2".into(), 0, None)),
            ("but has no key", |checker| checker.check_holder(b"L", &"L/2".into(), 0, Some(2))),
        ];
        for (expected, case) in cases {
            let panic = std::panic::catch_unwind(|| {
                let checker = &mut Checker::default();
                append(checker, 11, put("L/1"));
                append(checker, 12, put("L/2"));
                append(checker, 13, CompactionRequest { revision: 3, physical: false });
                case(checker)
            });
            let text = panic.err().map(|panic| *panic.downcast::<String>().unwrap()).unwrap_or_default();
            assert!(text.contains(expected) && text.is_empty() == expected.is_empty(), "{expected:?}: {text}");
        }
    }
}
