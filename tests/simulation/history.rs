//! The history of writes. Each write puts its own number into one key, so the value before it is its parent. The writes
//! form a tree, which has several branches only if the data of a cluster has forked.

use std::{collections::BTreeMap, time::Duration};

use actd_client::pb::etcdserverpb::RangeRequest;
use actd_server::node::Node;
use actd_store::mvcc::range::range;

use crate::{system_calls::now, world::identity};

/// Other clients delete no keys that begin with a capital letter.
pub const KEY: &str = "HEAD";

pub type WriteId = u64;

/// Marks the second occurrence of a write, see [`History::id_after`].
const IN_OTHER_CLUSTER: WriteId = 1 << 32;

/// A site, and the random part of an identity.
pub type ClusterKey = (usize, u64);

#[derive(Clone, Copy, Debug)]
pub struct Write {
    pub parent: Option<WriteId>,
    pub revision: i64,
    /// The identity of the cluster that has applied it first.
    identity: u64,
    /// When the first member has applied it.
    pub applied_at: Duration,
    pub acknowledged_at: Option<Duration>,
}

#[derive(Default)]
pub struct History {
    pub writes: BTreeMap<WriteId, Write>,
    /// The newest write that each cluster has acknowledged, unless the operator has confirmed its loss.
    pub last_acknowledged: BTreeMap<ClusterKey, WriteId>,
    /// All acknowledged writes, with the identity of their cluster.
    pub acknowledged: Vec<(WriteId, u64)>,
    /// The highest revision that any member has compacted.
    pub compacted: i64,
    clusters: Vec<ClusterKey>,
    /// The number of further clusters that the operator has asked for at the first site.
    pub allowed_clusters: usize,
    /// The identities that `actdctl recover` has replaced on one member.
    pub recovered: Vec<u64>,
}

pub fn parse_write(value: &[u8]) -> WriteId {
    str::from_utf8(value).unwrap().parse().unwrap()
}

impl History {
    /// Learns the writes that a member has applied after `head`. Returns its new head.
    pub fn observe(&mut self, node: &Node, mut head: Option<WriteId>) -> Option<WriteId> {
        let view = node.local.view().load_full();
        self.compacted = self.compacted.max(view.kv.compact_revision);
        // Reads backwards, until the known head or until a compaction.
        let (known_revision, mut records) = (head.map_or(1, |head| self.writes[&head].revision), Vec::new());
        let (mut revision, mut is_compacted) = (view.kv.revision, false);
        while revision > known_revision && !is_compacted {
            let request = RangeRequest { key: KEY.into(), revision, ..RangeRequest::default() };
            let found = range(&view.kv, &**node.local.storage(), &request)
                .unwrap_or_else(|e| panic!("a member cannot read its keys: {e}"));
            let record = found.kvs.first().map(|kv| kv.decode_record().unwrap());
            let Some(record) = record.filter(|record| record.mod_revision > known_revision) else { break };
            revision = record.mod_revision - 1;
            is_compacted = revision < view.kv.compact_revision;
            records.push(record);
        }
        if let Some(oldest) = records.pop_if(|_| is_compacted) {
            // Clients compact only revisions that some member has had before.
            let id = parse_write(&oldest.value);
            let is_known = self.writes.get(&id).is_some_and(|known| known.revision == oldest.mod_revision);
            assert!(
                is_known && head.is_none_or(|head| self.contains(Some(id), head)),
                "members have different data: {oldest:?}"
            );
            head = Some(id);
        }
        for record in records.into_iter().rev() {
            let (id, revision) = (parse_write(&record.value), record.mod_revision);
            let seen =
                Write { parent: head, revision, identity: identity(node), applied_at: now(), acknowledged_at: None };
            let is_new_cluster =
                |known: &Write| self.recovered.contains(&known.identity) && known.identity != seen.identity;
            if self
                .writes
                .get(&id)
                .is_some_and(|known| is_new_cluster(known) && known.parent != head && !self.contains(head, id))
            {
                self.writes.entry(id + IN_OTHER_CLUSTER).or_insert(seen);
            }
            let id = self.id_after(head, id);
            let known = self.writes.entry(id).or_insert(seen);
            assert!(known.parent == head, "members have different data: write {id} is {known:?}, and also {seen:?}");
            head = Some(id);
        }
        head
    }

    /// Returns the id that a write has as the successor of `head`. It can be in two branches: a leader that was cut off
    /// has it in its log, and the others have repeated it. `actdctl recover` on that leader then commits the whole log.
    pub fn id_after(&self, head: Option<WriteId>, write: WriteId) -> WriteId {
        let second = write + IN_OTHER_CLUSTER;
        if self.writes.get(&second).is_some_and(|known| known.parent == head) { second } else { write }
    }

    /// Iterates over `head` and its ancestors, from new to old.
    pub fn line(&self, head: Option<WriteId>) -> impl Iterator<Item = (WriteId, &Write)> {
        std::iter::successors(head, |id| self.writes[id].parent).map(|id| (id, &self.writes[&id]))
    }

    pub fn contains(&self, head: Option<WriteId>, write: WriteId) -> bool {
        let revision = self.writes[&write].revision;
        self.line(head).take_while(|(_, other)| other.revision >= revision).any(|(id, _)| id == write)
    }

    pub fn on_acknowledged(&mut self, write: WriteId, cluster: ClusterKey) {
        self.writes.get_mut(&write).expect("an acknowledged write is applied").acknowledged_at = Some(now());
        self.acknowledged.push((write, cluster.1));
        if cluster.0 == 0 && !self.clusters.contains(&cluster) {
            assert!(self.allowed_clusters > 0, "a second cluster has acknowledged write {write}");
            self.allowed_clusters -= 1;
            self.clusters.push(cluster);
        }
        match self.last_acknowledged.get(&cluster) {
            Some(last) if self.contains(Some(*last), write) => {}
            Some(last) if !self.contains(Some(write), *last) => {
                panic!("an acknowledged write is lost: write {write} does not follow write {last}")
            }
            _ => _ = self.last_acknowledged.insert(cluster, write),
        }
    }

    /// The operator accepts that the writes so far may be lost.
    pub fn confirm_loss(&mut self) {
        self.last_acknowledged.retain(|(site, _), _| *site != 0);
    }
}
