//! Keeps new members disconnected until they have shown that they support the keys of the v2 API.

use std::{collections::BTreeSet, sync::Arc};

use actd_kit::actor::{Turn, timers::QUIET_INTERVAL};
use actd_store::{
    apply::{View, ViewCell},
    cluster::{Member, Members, ids::hex},
};
use arc_swap::ArcSwap;

use super::{Core, Effect, Message, core::EFFECT_TIMEOUT};

/// Connects to exactly these members. Never blocks.
type Connect = Box<dyn Fn(Vec<&Member>) + Send + Sync>;

/// Connects this member to others. If v2 keys were ever written, a new member is connected only after it has shown that
/// it supports them. A new member that runs etcd instead of actd would exit as soon as it read a log entry for v2 keys.
pub struct V2Admission {
    connect: Connect,
    view: ViewCell,
    member_id: u64,
    /// The latest list from the applier. It can be newer than the view.
    members: ArcSwap<Members>,
    /// New members that support v2 keys. Only the actor changes this set. The applier reads it.
    capable_members: ArcSwap<BTreeSet<u64>>,
}

impl V2Admission {
    pub fn new(view: ViewCell, member_id: u64, connect: impl Fn(Vec<&Member>) + Send + Sync + 'static) -> Self {
        let members = ArcSwap::from_pointee(view.load().members.clone());
        Self { connect: Box::new(connect), view, member_id, members, capable_members: ArcSwap::default() }
    }

    /// Connects to all `members`, except for those that must wait until they have shown that they support v2 keys.
    pub fn set_members(&self, members: &Members) {
        self.members.store(Arc::new(members.clone()));
        self.connect_members();
    }

    /// The applier and the actor can call this at the same time. Each repeats its call if the other one has changed
    /// something meanwhile, so that an outdated list is never the last one.
    fn connect_members(&self) {
        loop {
            let (view, members, capable) = (self.view.load(), self.members.load(), self.capable_members.load());
            (self.connect)(members.iter().filter(|member| !self.must_wait(&view, member)).collect());
            if Arc::ptr_eq(&members, &self.members.load()) && Arc::ptr_eq(&capable, &self.capable_members.load()) {
                return;
            }
        }
    }

    /// Returns whether `member` must stay disconnected for now: v2 keys were written, and this new member has not shown
    /// yet that it supports v2 keys.
    fn must_wait(&self, view: &View, member: &Member) -> bool {
        let is_new = !member.is_started() && member.id != self.member_id;
        view.v2.index() > 0 && is_new && !self.capable_members.load().contains(&member.id)
    }

    fn admit(&self, id: u64) {
        let capable = self.capable_members.load().iter().copied().chain([id]).collect();
        self.capable_members.store(Arc::new(capable));
        self.connect_members();
    }
}

impl Core {
    /// Regularly asks new members whether they support v2 keys.
    pub(super) fn check_v2_support(&self, turn: &mut Turn<Self>) {
        let view = self.wiring.view.load_full();
        let waiting = view.members.iter().filter(|member| self.wiring.v2_admission.must_wait(&view, member));
        let waiting: Vec<Member> = waiting.cloned().collect();
        if view.v2.index() == 0 {
            let view = self.wiring.view.clone();
            let has_keys = async move { view.until_v2_keys_match(|view| view.v2.index() > 0).await };
            turn.when(has_keys, Message::CheckV2Support);
        } else if waiting.is_empty() {
            turn.at_next_tick(QUIET_INTERVAL, Message::CheckV2Support);
        } else {
            turn.run(Effect::AskForV2Support(waiting), EFFECT_TIMEOUT, Message::V2Support(Vec::new()));
        }
    }

    pub(super) fn on_v2_support(&mut self, answers: Vec<(u64, bool)>, turn: &mut Turn<Self>) {
        for (id, is_supported) in answers {
            if is_supported {
                self.wiring.v2_admission.admit(id);
            } else if self.refused_members.insert(id) {
                tracing::error!(
                    member = hex(id),
                    "a new member cannot join, because it does not support the v2 keys of this cluster; run actd on it"
                );
            }
        }
        turn.at_next_tick(QUIET_INTERVAL, Message::CheckV2Support);
    }
}
