//! Keeps new members disconnected until they have shown that they support the keys of the v2 API.

use actd_kit::actor::{Turn, timers::QUIET_INTERVAL};
use actd_store::{
    apply::View,
    cluster::{Member, ids::hex},
};

use super::{Effect, MembershipCore, Message, core::EFFECT_TIMEOUT};

/// If v2 keys were ever written, a new member is connected only after it has shown that it supports them. A new member
/// that runs etcd instead of actd would exit as soon as it read a log entry for v2 keys.
pub fn must_show_v2_support(view: &View, member: &Member) -> bool {
    view.v2.index() > 0 && !member.is_started()
}

impl MembershipCore {
    /// Regularly asks new members whether they support v2 keys.
    pub(super) fn check_v2_support(&self, turn: &mut Turn<Self>) {
        let view = self.wiring.view.load_full();
        let is_admitted = |id| id == self.settings.member_id || self.admitted_members.contains(&id);
        let waiting =
            view.members.iter().filter(|member| must_show_v2_support(&view, member) && !is_admitted(member.id));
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
                self.admitted_members.insert(id);
                self.wiring.connections.admit(id);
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
