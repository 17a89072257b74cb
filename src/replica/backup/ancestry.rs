//! Tells which states in a backup descend from which, and whose objects cannot be trusted.
//!
//! The name of each object has the epoch of its last state (`apply::epochs`). Before a member writes the first object
//! of an epoch, it writes the links of this epoch as empty objects. They belong to no series, and are never deleted:
//!
//! ```text
//! ancestry/EPOCH-PARENT_EPOCH-PARENT_INDEX
//! ancestry/wrong-IDENTITY-MEMBER_ID-LAST_SECOND
//! ```
//!
//! The second form marks a member that was found to have wrong data. It is unknown when the data became wrong, so all
//! objects that the member wrote up to `LAST_SECOND` are suspect.

use std::collections::{BTreeMap, BTreeSet};

use actd_kit::sim;
use actd_store::apply::Link;

use super::{Position, catalog::Object};

pub const DIRECTORY: &str = "ancestry";

#[derive(Clone, Debug, Default)]
pub struct Ancestry {
    /// An epoch has several links if members know different ancestors of it.
    pub links: BTreeSet<Link>,
    pub wrong_members: Vec<WrongMember>,
}

/// A member that was found to have wrong data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongMember {
    /// As in [`super::catalog::SeriesId`].
    pub identity: u64,
    pub member_id: u64,
    /// Its objects up to this second may be wrong.
    pub last_second: u64,
}

impl WrongMember {
    /// A member may keep uploading for this many seconds after its wrong data was detected.
    const STOP_SECONDS: u64 = 10;

    pub fn new(identity: u64, member_id: u64, found_at: u64) -> Self {
        Self { identity, member_id, last_second: found_at + Self::STOP_SECONDS }
    }

    pub fn name(&self) -> String {
        format!("wrong-{:x}-{:x}-{}", self.identity, self.member_id, self.last_second)
    }
}

pub fn link_name(link: &Link) -> String {
    format!("{:x}-{:x}-{}", link.epoch, link.parent, link.parent_index)
}

impl Ancestry {
    /// Adds what the name of an object in [`DIRECTORY`] says. Returns `None` if the name is invalid.
    pub fn add(&mut self, name: &str) -> Option<()> {
        let hex = |text| u64::from_str_radix(text, 16).ok();
        match name.split('-').collect::<Vec<_>>()[..] {
            ["wrong", identity, member_id, second] => self.wrong_members.push(WrongMember {
                identity: hex(identity)?,
                member_id: hex(member_id)?,
                last_second: second.parse().ok()?,
            }),
            [epoch, parent, index] => {
                self.links.insert(Link { epoch: hex(epoch)?, parent: hex(parent)?, parent_index: index.parse().ok()? });
            }
            _ => return None,
        }
        Some(())
    }

    /// Returns the state at `index` in `epoch`, and all its known ancestors.
    pub fn lineage(&self, epoch: u64, index: u64) -> Lineage {
        let mut last_indexes = BTreeMap::new();
        let mut pending = vec![(epoch, index)];
        while let Some((epoch, index)) = pending.pop() {
            if epoch != 0 && !last_indexes.contains_key(&epoch) {
                let links = self.links.range(Link { epoch, parent: 0, parent_index: 0 }..);
                let links_of_epoch = links.take_while(|link| link.epoch == epoch);
                pending.extend(links_of_epoch.map(|link| (link.parent, link.parent_index)));
            }
            let last = last_indexes.entry(epoch).or_default();
            *last = index.max(*last);
        }
        last_indexes.remove(&0);
        Lineage(last_indexes)
    }

    /// Returns whether the object was written by a member that was found to have wrong data.
    pub fn is_suspect(&self, object: &Object) -> bool {
        self.wrong_members.iter().any(|wrong| {
            // The identity 0 is unknown, so it matches any other.
            let identity = object.series.identity;
            let may_be_same_cluster = wrong.identity == identity || wrong.identity == 0 || identity == 0;
            may_be_same_cluster && wrong.member_id == object.member_id && object.to_second <= wrong.last_second
        })
    }
}

/// A state and its ancestors: for each of their epochs, the last log index. Empty if the epoch of the state is unknown.
#[derive(Clone, Debug, Default)]
pub struct Lineage(BTreeMap<u64, u64>);

impl Lineage {
    pub fn is_known(&self) -> bool {
        !self.0.is_empty()
    }

    pub fn contains(&self, state: Position) -> bool {
        sim::plant_bug!(BackupContinuesTwin, return true);
        self.0.get(&state.epoch).is_some_and(|last| state.index <= *last)
    }

    /// Returns whether the state is known to belong to another history, or to a later part of this one.
    pub fn excludes(&self, state: Position) -> bool {
        state.epoch != 0 && !self.contains(state)
    }

    pub(crate) fn has_common_ancestor(&self, other: &Self) -> bool {
        self.0.keys().any(|epoch| other.0.contains_key(epoch))
    }
}
