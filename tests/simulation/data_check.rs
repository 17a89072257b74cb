//! The regular comparison of each member's data with that of the other voters, as in `verifier/core.rs`.

use actd_control::verifier::consistency::{Finding, MemberHash, OwnDataCheck};
use actd_store::mvcc::{
    KeyRange,
    hash::{HashKv, compute_hash_kv, hash_kv},
};

use super::world::World;

impl World {
    /// Compares the data of a member with that of all other voters, which may be behind, ahead, or still deleting rows
    /// after a compaction. No member has wrong data here, so none may differ.
    pub fn compare_data(&mut self, m: usize) {
        let view = self.process(m).view.load_full();
        let Ok(own) = compute_hash_kv(&view.kv, &*self.process(m).current_store, 0) else { return };
        if view.kv.index.count(KeyRange::ALL, own.hash_revision) == 0 {
            return;
        }
        let member_hash = |hash: HashKv| MemberHash {
            revision: hash.hash_revision,
            compact_revision: hash.compact_revision,
            hash: hash.hash,
        };
        let voters = view.members.iter().filter(|member| !member.is_learner).map(|member| member.id);
        let others: Vec<u64> = voters.filter(|id| *id != self.members[m].id).collect();
        // Members that run etcd answer with the saved hash of a compaction, if there is one.
        for answer in [compute_hash_kv, hash_kv] {
            let mut hashes = Vec::new();
            for id in &others {
                let other = self.member_index(*id).filter(|other| self.is_up(*other));
                let hash = other.and_then(|other| {
                    let process = self.process(other);
                    answer(&process.view.load().kv, &*process.current_store, own.hash_revision).ok()
                });
                hashes.push((*id, hash.map(member_hash)));
            }
            match OwnDataCheck::default().judge(member_hash(own), true, &hashes) {
                Finding::Unknown => {}
                Finding::Equal => self.count_branch("a member compares its data with others"),
                wrong => panic!("m{m} has the hash {own:?}, which differs from {hashes:?}: {wrong:?}"),
            }
        }
    }
}
