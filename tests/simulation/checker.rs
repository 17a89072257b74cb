//! Checks the guarantees of the whole cluster: all members have the same log and the same state, and the operations of
//! all clients are linearizable.
//!
//! The log gives the order in which requests were executed. Each response must be the one that the model returns at the
//! request's index. If a request began after another request had ended, it must have a higher index.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use actd_client::pb::{
    etcdserverpb::{RangeRequest, RangeResponse},
    raftpb::{ConfChange, ConfChangeType, Entry},
    record::KeyValue,
};
use actd_store::{
    apply::{Error, Response},
    auth::Auth,
    cluster::{Members, Refusal},
    mvcc::hash::HashKv,
    request::{LoggedRequest, Request},
};
use bytes::Bytes;
use prost::Message;

use super::{
    model::Model,
    users::{Users, changes_users},
};

/// The member list after an entry of the log: the current members, each with a flag for learners, and the removed ones.
#[derive(Clone, Debug, Default, PartialEq)]
struct Membership {
    learner_flags: BTreeMap<u64, bool>,
    removed: BTreeSet<u64>,
}

impl Membership {
    /// The limit on learners in the settings of the simulated members.
    const LEARNERS_MAX: usize = 2;

    fn of(members: &Members) -> Self {
        Self {
            learner_flags: members.iter().map(|member| (member.id, member.is_learner)).collect(),
            removed: members.removed_ids().collect(),
        }
    }

    fn apply_change(&mut self, change: &ConfChange) -> Result<(), Refusal> {
        let id = change.node_id();
        // `None` if there is no such member.
        let learner_flag = self.learner_flags.get(&id).copied();
        let learners = self.learner_flags.values().filter(|is_learner| **is_learner).count();
        let is_promote = str::from_utf8(change.context()).is_ok_and(|context| context.contains("\"isPromote\":true"));
        if self.removed.contains(&id) {
            return Err(Refusal::Removed);
        }
        match (change.r#type(), learner_flag) {
            (ConfChangeType::ConfChangeAddNode, Some(true)) if is_promote => drop(self.learner_flags.insert(id, false)),
            (ConfChangeType::ConfChangeAddNode, Some(false)) if is_promote => return Err(Refusal::NotLearner),
            (ConfChangeType::ConfChangeAddNode, None) if is_promote => return Err(Refusal::NotFound),
            (ConfChangeType::ConfChangeAddNode | ConfChangeType::ConfChangeAddLearnerNode, Some(_)) => {
                return Err(Refusal::Exists);
            }
            (ConfChangeType::ConfChangeAddNode, None) => drop(self.learner_flags.insert(id, false)),
            (ConfChangeType::ConfChangeAddLearnerNode, None) if learners >= Self::LEARNERS_MAX => {
                return Err(Refusal::TooManyLearners);
            }
            (ConfChangeType::ConfChangeAddLearnerNode, None) => drop(self.learner_flags.insert(id, true)),
            (ConfChangeType::ConfChangeRemoveNode, Some(_))
                if self.learner_flags.iter().filter(|(_, is_learner)| !**is_learner).map(|(id, _)| *id).eq([id]) =>
            {
                return Err(Refusal::OnlyVoter);
            }
            (ConfChangeType::ConfChangeRemoveNode, Some(_)) => {
                self.learner_flags.remove(&id);
                self.removed.insert(id);
            }
            (ConfChangeType::ConfChangeRemoveNode, None) => return Err(Refusal::NotFound),
            (kind, _) => panic!("unexpected change: {kind:?}"),
        }
        Ok(())
    }
}

pub struct Checker {
    /// Term and content of each entry that a member has applied, by log index.
    entries: BTreeMap<u64, (u64, Bytes)>,
    /// Index of the last entry that the model has executed.
    pub last_executed_index: u64,
    pub model: Model,
    /// Index and result of each request, by request id.
    outcomes: HashMap<u64, (u64, Result<Response, Error>)>,
    /// Index and result of each membership change, by request id.
    membership_changes: HashMap<u64, (u64, Result<(), Refusal>)>,
    /// Log index of the entry that created each revision.
    index_of_revision: BTreeMap<i64, u64>,
    /// The newest revision after each entry, by log index.
    revision_after: BTreeMap<u64, i64>,
    /// The compacted revision after each entry, by log index.
    compacted_after: BTreeMap<u64, i64>,
    /// The revocations in the log: lease, request id and term.
    pub revoked: Vec<(i64, u64, u64)>,
    /// The member list after each membership change, by log index.
    members: BTreeMap<u64, Membership>,
    /// The users and roles after each change of them, by log index.
    users: BTreeMap<u64, Users>,
    /// Hash of the members' state, and the first member that reported it, by log index.
    hashes: BTreeMap<u64, (u64, u64)>,
    /// Hash of each compaction, and the first member that reported it. The key contains the revisions of this
    /// compaction and the previous one.
    compaction_hashes: BTreeMap<(i64, i64), (u32, u64)>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// The highest log index of a completed operation.
    last_completed: u64,
    pub successful_checks: u64,
}

impl Checker {
    pub fn is_removed(&self, id: u64) -> bool {
        self.members.last_key_value().is_some_and(|(_, members)| members.removed.contains(&id))
    }

    pub fn new(min_ttl: i64) -> Self {
        Self {
            entries: BTreeMap::new(),
            last_executed_index: 0,
            model: Model::new(min_ttl),
            outcomes: HashMap::new(),
            membership_changes: HashMap::new(),
            index_of_revision: BTreeMap::from([(1, 0)]),
            revision_after: BTreeMap::from([(0, 1)]),
            compacted_after: BTreeMap::from([(0, -1)]),
            revoked: Vec::new(),
            members: BTreeMap::from([(0, Membership::default())]),
            users: BTreeMap::from([(0, Users::new())]),
            hashes: BTreeMap::new(),
            compaction_hashes: BTreeMap::new(),
            leaders: BTreeMap::new(),
            last_completed: 0,
            successful_checks: 0,
        }
    }

    /// Checks an entry that a member has applied. The first time an entry is applied, the model executes it, too.
    pub fn check_entry(&mut self, member: u64, index: u64, term: u64, data: &Bytes, is_conf_change: bool) {
        if let Some((other_term, other)) = self.entries.get(&index) {
            assert!(
                *other_term == term && other == data,
                "entry {index} of member {member:x} (term {term}) differs from the applied entry of term {other_term}"
            );
            return;
        }
        assert_eq!(index, self.last_executed_index + 1, "entry {index} was applied before an earlier one");
        self.entries.insert(index, (term, data.clone()));
        self.last_executed_index = index;
        if !is_conf_change && !data.is_empty() {
            let logged = LoggedRequest::decode(data).expect("the entry contains a request");
            let before = self.model.revision;
            let outcome = self.model.execute(&logged, index);
            if outcome.is_ok() && changes_users(&logged.request) {
                self.users.insert(index, self.model.users.clone());
            }
            if self.model.revision > before {
                self.index_of_revision.insert(self.model.revision, index);
            }
            let id = logged.header.id;
            if let (Request::LeaseRevoke(revoke), Ok(_)) = (&logged.request, &outcome) {
                self.revoked.push((revoke.id, id, term));
            }
            assert!(self.outcomes.insert(id, (index, outcome)).is_none(), "request {id:x} is in the log twice");
        }
        if is_conf_change {
            let change = ConfChange::decode(data.clone()).expect("the entry contains a membership change");
            let mut members = self.members.last_key_value().expect("never empty").1.clone();
            let outcome = members.apply_change(&change);
            self.members.insert(index, members);
            // The entries that create the cluster have no request id.
            let id = change.id();
            let is_new = id == 0 || self.membership_changes.insert(id, (index, outcome)).is_none();
            assert!(is_new, "membership change {id:x} is in the log twice");
        }
        self.revision_after.insert(index, self.model.revision);
        self.compacted_after.insert(index, self.model.compacted);
    }

    /// Checks that a member's state at this log index has the same hash as the state of other members.
    pub fn check_state(&mut self, member: u64, index: u64, hash: u64) {
        let (first, other) = *self.hashes.entry(index).or_insert((hash, member));
        assert_eq!(first, hash, "members {member:x} and {other:x} differ in state at index {index}");
        self.successful_checks += 1;
    }

    /// Checks the member list that a member has at this log index.
    pub fn check_members(&mut self, member: u64, index: u64, actual: &Members) {
        let expected = self.members.range(..=index).next_back().expect("never empty").1;
        let actual = Membership::of(actual);
        assert_eq!(*expected, actual, "member {member:x} has a wrong member list at index {index}");
        self.successful_checks += 1;
    }

    /// Returns the users and roles after the entry at this log index.
    pub fn users_at(&self, index: u64) -> &Users {
        self.users.range(..=index).next_back().expect("never empty").1
    }

    /// Checks the users and permissions that a member has at this log index.
    pub fn check_users(&mut self, member: u64, index: u64, actual: &Auth) {
        let expected = self.users_at(index);
        let actual = Users::of(actual);
        assert_eq!(*expected, actual, "member {member:x} has wrong users at index {index}");
        self.successful_checks += 1;
    }

    /// Checks that a member starts with the revision that belongs to its applied index.
    pub fn check_start_revision(&self, member: u64, applied: u64, revision: i64) {
        // Reference: semantics.md H-9
        let expected = *self.revision_after.range(..=applied).next_back().expect("never empty").1;
        assert_eq!(revision, expected, "member {member:x} starts at revision {revision} with index {applied} applied");
    }

    /// Checks the log of a starting member. If an entry has the same index and term as an applied entry, it must also
    /// have the same content. Entries of other terms are ignored, because raft replaces them later.
    pub fn check_recovered_log(&mut self, member: u64, entries: &[Entry]) {
        for entry in entries {
            if let Some((term, data)) = self.entries.get(&entry.index())
                && *term == entry.term()
            {
                let found = entry.data.clone().unwrap_or_default();
                assert_eq!(*data, found, "entry {} in the log of member {member:x} is wrong", entry.index());
            }
        }
    }

    /// Checks the hash that a member has calculated after a compaction.
    pub fn check_compaction(&mut self, member: u64, hash: &HashKv) {
        let key = (hash.hash_revision, hash.compact_revision);
        let (first, other) = *self.compaction_hashes.entry(key).or_insert((hash.hash, member));
        assert_eq!(first, hash.hash, "members {member:x} and {other:x} differ in their hash after compaction {key:?}");
        self.successful_checks += 1;
    }

    /// Checks that each term has only one leader.
    pub fn check_leader(&mut self, member: u64, term: u64) {
        let leader = *self.leaders.entry(term).or_insert(member);
        assert_eq!(leader, member, "term {term} has two leaders");
    }

    /// Returns the highest log index of a completed operation. A write that begins now must get a higher index, and a
    /// linearizable read that begins now must include the entry at this index.
    pub fn last_completed(&self) -> u64 {
        self.last_completed
    }

    /// Returns the term of the log entry with this request.
    pub fn term_of(&self, request: u64) -> u64 {
        self.outcomes.get(&request).and_then(|(index, _)| self.entries.get(index)).map_or(0, |(term, _)| *term)
    }

    /// Checks that the response to a write is the one of the model. If other operations were completed before the write
    /// began, the write must have a higher log index than these. `completed_before` is their highest index.
    pub fn check_write(&mut self, id: u64, completed_before: u64, answer: &Result<Response, Error>) {
        let Some((index, expected)) = self.outcomes.get(&id) else {
            panic!("request {id:x} is not in the log, but the response was {answer:?}");
        };
        assert_eq!(answer, expected, "wrong response to request {id:x} at index {index}");
        assert!(
            *index > completed_before,
            "request {id:x} has index {index}, but index {completed_before} was completed before it began"
        );
        self.last_completed = self.last_completed.max(*index);
        self.successful_checks += 1;
    }

    /// Checks that the response to a membership change follows from the log. If other operations were completed before
    /// the change began, the change must have a higher log index than these. `completed_before` is their highest index.
    pub fn check_membership_change(&mut self, id: u64, completed_before: u64, answer: Result<&Members, Refusal>) {
        let Some((index, outcome)) = self.membership_changes.get(&id) else {
            panic!("membership change {id:x} is not in the log, but the response was {answer:?}");
        };
        let expected = outcome.map(|()| &self.members[index]);
        let answer = answer.map(Membership::of);
        assert_eq!(
            answer.as_ref().map_err(|e| *e),
            expected,
            "wrong response to membership change {id:x} at index {index}"
        );
        assert!(
            *index > completed_before,
            "membership change {id:x} has index {index}, but index {completed_before} was completed before it began"
        );
        self.last_completed = self.last_completed.max(*index);
        self.successful_checks += 1;
    }

    /// Checks that a client really holds the lock `name`, or leads the election `name`: its key `own` must be the
    /// oldest one under `name/` at this revision. Such a key exists until its client deletes it or its lease ends. So
    /// there is only one holder at a time, and waiting clients get the lock in the order of their keys.
    pub fn check_holder(&mut self, name: &str, own: &KeyValue, revision: i64) {
        // Reference: semantics.md LE-6, LE-8, LE-13, LE-16
        //
        // `0` is the character after `/`, so this range contains all keys that begin with `name/`.
        let competing = self.model.records_at(format!("{name}/").as_bytes(), format!("{name}0").as_bytes(), revision);
        let is_own = |kv: &KeyValue| kv.key == own.key && kv.create_revision == own.create_revision;
        assert!(competing.iter().any(is_own), "a client holds {name} at revision {revision}, but has no key: {own:?}");
        let first = competing.iter().min_by_key(|kv| kv.create_revision).expect("the client has a key");
        assert!(is_own(first), "two clients hold {name} at revision {revision}: {own:?} and {first:?}");
        self.successful_checks += 1;
    }

    /// Checks that the log does not contain the request `id`, which was refused.
    pub fn check_not_in_log(&self, id: u64) {
        let is_in_log = self.outcomes.contains_key(&id) || self.membership_changes.contains_key(&id);
        assert!(!is_in_log, "request {id:x} was refused, but is in the log");
    }

    /// Checks the response to a range request. A linearizable read must include all operations that were completed
    /// before it began. `completed_before` is the highest index of these operations.
    pub fn check_read(&mut self, req: &RangeRequest, completed_before: u64, answer: &RangeResponse) {
        let newest = answer.header.as_ref().map_or(0, |h| h.revision);
        let Some(&index_of_revision) = self.index_of_revision.get(&newest) else {
            panic!("a read returned revision {newest}, which does not exist");
        };
        // Compactions do not affect the response to a successful read. So the model is called with the compact revision
        // -1, which means that there was no compaction.
        let expected = self.model.execute_range(req, newest, -1).expect("the revision exists");
        assert_eq!(*answer, expected, "wrong response to {req:?}");
        if !req.serializable {
            let compacted = *self.compacted_after.range(..=completed_before).next_back().expect("never empty").1;
            let is_gone = req.revision > 0 && req.revision < compacted;
            assert!(!is_gone, "revision {compacted} was compacted when the read began: {req:?}");
            let smallest = *self.revision_after.range(..=completed_before).next_back().expect("never empty").1;
            assert!(
                newest >= smallest,
                "revision {smallest} existed when the read began, but its response has revision {newest}: {req:?}"
            );
            self.last_completed = self.last_completed.max(index_of_revision);
        }
        self.successful_checks += 1;
    }

    /// Checks that a failed range request got the right error: the revision must really be compacted or in the future.
    pub fn check_read_error(&self, req: &RangeRequest, completed_before: u64, error: &Error) {
        match error {
            Error::Compacted => {
                let is_compacted = req.revision > 0 && req.revision < self.model.compacted;
                assert!(is_compacted, "revision {} was not compacted", req.revision);
            }
            Error::FutureRev => {
                let known = *self.revision_after.range(..=completed_before).next_back().expect("never empty").1;
                // A serializable read may be answered by a member that has not applied any writes yet.
                let smallest = if req.serializable { 1 } else { known };
                assert!(req.revision > smallest, "revision {} is not in the future: {smallest} existed", req.revision);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::{CompactionRequest, PutRequest, RequestHeader};
    use actd_store::cluster::{Change, Version};

    use super::*;

    fn encode(id: u64, request: impl Into<Request>) -> Bytes {
        let header = RequestHeader { id, ..Default::default() };
        LoggedRequest { header, request: request.into(), mark: None }.encode(Version::own()).into()
    }

    fn encoded_put(id: u64, value: &str) -> Bytes {
        encode(id, PutRequest { key: "k".into(), value: value.to_owned().into(), ..Default::default() })
    }

    fn checker_with_two_puts() -> Checker {
        let mut checker = Checker::new(2);
        checker.check_entry(1, 1, 1, &encoded_put(11, "a"), false);
        checker.check_entry(1, 2, 1, &encoded_put(12, "b"), false);
        checker
    }

    fn read_key(checker: &Checker, newest: i64) -> (RangeRequest, RangeResponse) {
        let req = RangeRequest { key: "k".into(), ..Default::default() };
        let answer = checker.model.execute_range(&req, newest, -1).unwrap();
        (req, answer)
    }

    fn expected_answer(checker: &Checker, id: u64) -> Result<Response, Error> {
        checker.outcomes[&id].1.clone()
    }

    /// Returns the message of the panic that the check must cause.
    fn panic_message(check: impl FnOnce()) -> String {
        let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(check)).expect_err("the check must fail");
        panic.downcast_ref::<String>().cloned().unwrap_or_default()
    }

    #[test]
    fn valid_histories_pass() {
        let mut checker = checker_with_two_puts();
        checker.check_entry(2, 1, 1, &encoded_put(11, "a"), false);
        let begin = checker.last_completed();
        // Concurrent requests may be answered in any order.
        let answer = expected_answer(&checker, 12);
        checker.check_write(12, begin, &answer);
        let answer = expected_answer(&checker, 11);
        checker.check_write(11, begin, &answer);
        // A concurrent read may return the older state. A read that begins later must not.
        let (req, old) = read_key(&checker, 2);
        checker.check_read(&req, begin, &old);
        let (req, new) = read_key(&checker, 3);
        checker.check_read(&req, checker.last_completed(), &new);
        let serializable = RangeRequest { serializable: true, ..req };
        checker.check_read(&serializable, checker.last_completed(), &old);
        checker.check_not_in_log(99);
    }

    #[test]
    fn a_stale_read_is_detected() {
        let mut checker = checker_with_two_puts();
        let answer = expected_answer(&checker, 12);
        checker.check_write(12, 0, &answer);
        let (req, old) = read_key(&checker, 2);
        let completed_before = checker.last_completed();
        let text = panic_message(|| checker.check_read(&req, completed_before, &old));
        assert!(text.contains("revision 3 existed when the read began"), "{text}");
    }

    #[test]
    fn a_read_that_goes_back_in_time_is_detected() {
        let mut checker = checker_with_two_puts();
        let (req, new) = read_key(&checker, 3);
        checker.check_read(&req, 0, &new);
        let (req, old) = read_key(&checker, 2);
        let completed_before = checker.last_completed();
        let text = panic_message(|| checker.check_read(&req, completed_before, &old));
        assert!(text.contains("its response has revision 2"), "{text}");
    }

    #[test]
    fn wrong_results_of_reads_after_a_compaction_are_detected() {
        let mut checker = checker_with_two_puts();
        let compaction = CompactionRequest { revision: 3, physical: false };
        checker.check_entry(1, 3, 1, &encode(13, compaction), false);
        let answer = expected_answer(&checker, 13);
        checker.check_write(13, 0, &answer);
        let completed_before = checker.last_completed();
        let read_at = |revision| RangeRequest { key: "k".into(), revision, ..Default::default() };
        checker.check_read_error(&read_at(4), completed_before, &Error::FutureRev);
        checker.check_read_error(&read_at(2), completed_before, &Error::Compacted);
        panic_message(|| checker.check_read_error(&read_at(3), completed_before, &Error::FutureRev));
        panic_message(|| checker.check_read_error(&read_at(3), completed_before, &Error::Compacted));
        let old = checker.model.execute_range(&read_at(2), 3, -1).unwrap();
        let text = panic_message(|| checker.check_read(&read_at(2), completed_before, &old));
        assert!(text.contains("revision 3 was compacted when the read began"), "{text}");
    }

    #[test]
    fn the_member_list_is_calculated_from_the_log() {
        let change = |kind: ConfChangeType, id| {
            let change = ConfChange { r#type: Some(kind.into()), node_id: Some(id), ..Default::default() };
            Bytes::from(change.encode_to_vec())
        };
        let promote = |id| Bytes::from(Change::Promote(id).encode(90 + id).encode_to_vec());
        let mut checker = Checker::new(2);
        checker.check_entry(1, 1, 1, &change(ConfChangeType::ConfChangeAddNode, 7), true);
        checker.check_entry(1, 2, 1, &change(ConfChangeType::ConfChangeAddLearnerNode, 8), true);
        checker.check_entry(1, 3, 1, &promote(8), true);
        checker.check_entry(1, 4, 1, &change(ConfChangeType::ConfChangeRemoveNode, 7), true);
        checker.check_entry(1, 5, 1, &change(ConfChangeType::ConfChangeAddNode, 7), true);
        let members = &checker.members[&5];
        assert_eq!(members.learner_flags, BTreeMap::from([(8, false)]));
        assert_eq!(members.removed, BTreeSet::from([7]));
        assert_eq!(checker.members[&2].learner_flags, BTreeMap::from([(7, false), (8, true)]));
        panic_message(|| checker.check_members(1, 5, &Members::default()));
        checker.check_entry(1, 6, 1, &promote(7), true);
        checker.check_membership_change(97, 5, Err(Refusal::Removed));
        panic_message(|| checker.check_membership_change(97, 5, Err(Refusal::NotFound)));
        panic_message(|| checker.check_membership_change(97, 6, Err(Refusal::Removed)));
        panic_message(|| checker.check_membership_change(98, 5, Ok(&Members::default())));
        let text = panic_message(|| checker.check_membership_change(99, 5, Err(Refusal::Removed)));
        assert!(text.contains("is not in the log"), "{text}");
        let text = panic_message(|| checker.check_not_in_log(98));
        assert!(text.contains("was refused, but is in the log"), "{text}");
        let text = panic_message(|| checker.check_entry(1, 7, 1, &promote(7), true));
        assert!(text.contains("in the log twice"), "{text}");
    }

    #[test]
    fn a_wrong_raft_log_is_detected() {
        let mut checker = checker_with_two_puts();
        let text = panic_message(|| checker.check_write(13, 0, &Ok(Response::AuthEnable(()))));
        assert!(text.contains("is not in the log"), "{text}");
        let text = panic_message(|| checker.check_entry(1, 3, 1, &encoded_put(12, "b"), false));
        assert!(text.contains("in the log twice"), "{text}");
        let mut checker = checker_with_two_puts();
        let text = panic_message(|| checker.check_entry(2, 2, 2, &encoded_put(13, "c"), false));
        assert!(text.contains("differs from the applied entry"), "{text}");
        let text = panic_message(|| checker.check_not_in_log(11));
        assert!(text.contains("was refused, but is in the log"), "{text}");
    }

    #[test]
    fn wrong_responses_and_wrong_order_are_detected() {
        let mut checker = checker_with_two_puts();
        let other = expected_answer(&checker, 11);
        panic_message(|| checker.check_write(12, 0, &other));
        let answer = expected_answer(&checker, 12);
        checker.check_write(12, 0, &answer);
        // Request 11 began after index 2 was completed, but it has index 1.
        let completed_before = checker.last_completed();
        let text = panic_message(|| checker.check_write(11, completed_before, &other));
        assert!(text.contains("index 2 was completed before it began"), "{text}");
    }

    #[test]
    fn a_lock_with_two_holders_is_detected() {
        let mut checker = Checker::new(2);
        for (id, key) in [(1, "L/1"), (2, "L/2")] {
            let put = PutRequest { key: key.into(), ..Default::default() };
            checker.check_entry(1, id, 1, &encode(id, put), false);
        }
        let [first, second] = ["L/1", "L/2"].map(|key| checker.model.record_at(key.as_bytes(), 3).unwrap().clone());
        checker.check_holder("L", &first, 3);
        let text = panic_message(|| checker.check_holder("L", &second, 3));
        assert!(text.contains("two clients hold L"), "{text}");
        let text = panic_message(|| checker.check_holder("L", &second, 2));
        assert!(text.contains("but has no key"), "{text}");
    }

    #[test]
    fn disagreement_between_members_is_detected() {
        let mut checker = checker_with_two_puts();
        checker.check_leader(1, 5);
        checker.check_leader(1, 5);
        panic_message(|| checker.check_leader(2, 5));
        checker.check_state(1, 2, 77);
        panic_message(|| checker.check_state(2, 2, 78));
    }
}
