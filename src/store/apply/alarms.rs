//! Alarms of members. They are replicated and restrict which requests the cluster accepts.

use std::{collections::BTreeSet, sync::Arc};

use actd_client::pb::etcdserverpb::{AlarmMember, AlarmType};
use prost::Message;

use crate::storage::{Bucket, Error, Storage, WriteBatch};

/// All active alarms. Clones share their data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarms {
    active: Arc<BTreeSet<Alarm>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Alarm {
    member: u64,
    /// The number of an [`AlarmType`]. It is kept as a number, because this release may not know the type.
    kind: i32,
}

fn row_key(member: u64, kind: i32) -> Vec<u8> {
    AlarmMember { member_id: member, alarm: kind }.encode_to_vec()
}

impl Alarms {
    pub fn load(storage: &dyn Storage) -> Result<Self, Error> {
        let mut alarms = BTreeSet::new();
        storage.scan(Bucket::Alarm, &[], &[], &mut |key, _| {
            if let Ok(member) = AlarmMember::decode(key) {
                alarms.insert(Alarm { member: member.member_id, kind: member.alarm });
            }
            true
        })?;
        Ok(Self { active: Arc::new(alarms) })
    }

    /// Raises an alarm. Returns the alarm, even if it was already active.
    pub(crate) fn activate(&mut self, member: u64, kind: i32, batch: &mut WriteBatch) -> Vec<AlarmMember> {
        if kind == AlarmType::None as i32 {
            return Vec::new();
        }
        let is_new = Arc::make_mut(&mut self.active).insert(Alarm { member, kind });
        if is_new {
            batch.put(Bucket::Alarm, row_key(member, kind), Vec::new());
        }
        vec![AlarmMember { member_id: member, alarm: kind }]
    }

    /// Clears an alarm. Returns the alarm if it was active.
    pub(crate) fn deactivate(&mut self, member: u64, kind: i32, batch: &mut WriteBatch) -> Vec<AlarmMember> {
        let was_active = Arc::make_mut(&mut self.active).remove(&Alarm { member, kind });
        if !was_active {
            return Vec::new();
        }
        batch.delete(Bucket::Alarm, row_key(member, kind));
        vec![AlarmMember { member_id: member, alarm: kind }]
    }

    /// Lists the active alarms of type `kind`. For the type NONE, lists all active alarms.
    pub fn list(&self, kind: i32) -> Vec<AlarmMember> {
        self.active
            .iter()
            .filter(|alarm| kind == AlarmType::None as i32 || alarm.kind == kind)
            .map(|alarm| AlarmMember { member_id: alarm.member, alarm: alarm.kind })
            .collect()
    }

    pub fn is_active(&self, kind: AlarmType) -> bool {
        self.active.iter().any(|alarm| alarm.kind == kind as i32)
    }

    pub fn is_empty(&self) -> bool {
        self.active.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_are_listed_by_type() {
        let (none, no_space, corrupt) = (AlarmType::None as i32, AlarmType::Nospace as i32, AlarmType::Corrupt as i32);
        let active = [Alarm { member: 1, kind: no_space }, Alarm { member: 2, kind: corrupt }];
        let alarms = Alarms { active: Arc::new(active.into()) };
        let members = |kind| Vec::from_iter(alarms.list(kind).iter().map(|alarm| alarm.member_id));
        assert_eq!([none, no_space, corrupt].map(members), [vec![1, 2], vec![1], vec![2]]);
    }
}
