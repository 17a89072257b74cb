//! The actor `v2` does the background work for the keys of the v2 API: it deletes expired keys while this member leads, and
//! asks new members whether they support v2 keys. It has no senders, and does not wake until v2 keys are written.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use arc_swap::ArcSwap;

use crate::{
    actor::{self, Actor, Environment, Inbox, Turn, placement::ActorThreads, shell::Flow},
    apply::{View, ViewCell},
    cluster::{Member, Members, ids::hex},
    node::Node,
    pb::etcdserverpb::AlarmType,
    peer::Transport,
    raft,
};

/// Maximum delay between the expiration of a key and its deletion. The same as in etcd.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a new member is asked whether it supports v2 keys.
const V2_SUPPORT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Proposals and calls to other members have shorter timeouts of their own.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(120);

pub fn start(actor_threads: &mut ActorThreads, node: &Arc<Node>, admission: Arc<MemberAdmission>) {
    let actor = V2Actor::new(node.replica.view.clone(), node.replica.raft_status.clone(), admission.capable.clone());
    let (_, inbox) = Inbox::new("v2", 1, usize::MAX);
    actor_threads.start(inbox, (node.clone(), admission), move || actor);
}

/// Connects this member to others. If v2 keys were ever written, a new member is connected only after it has shown that
/// it supports them. A new member that runs etcd instead of actd would exit as soon as it read a log entry for v2 keys.
pub struct MemberAdmission {
    transport: Arc<Transport>,
    view: ViewCell,
    capable: CapableMembers,
}

/// The ids of this member and of the new members that support v2 keys. Only the actor changes them.
type CapableMembers = Arc<ArcSwap<BTreeSet<u64>>>;

impl MemberAdmission {
    pub fn new(transport: Arc<Transport>, view: ViewCell, member_id: u64) -> Self {
        Self { transport, view, capable: Arc::new(ArcSwap::from_pointee([member_id].into())) }
    }

    /// Connects to all `members`, except for those that must wait until they have shown that they support v2 keys.
    pub fn set_members(&self, members: &Members) {
        let view = self.view.load();
        self.transport.set_members(members.iter().filter(|member| !must_wait(&view, &self.capable, member)));
    }
}

/// Returns whether `member` must stay disconnected for now: v2 keys were written, and this new member has not shown
/// yet that it supports v2 keys.
fn must_wait(view: &View, capable: &CapableMembers, member: &Member) -> bool {
    view.v2.index() > 0 && !member.is_started() && !capable.load().contains(&member.id)
}

enum Message {
    CheckExpiry,
    CheckMembers,
    Expired(Result<(), String>),
    /// Whether the member with this id supports v2 keys. `None` if it has not answered.
    Answered(u64, Option<bool>),
    Connected,
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] = &["check_expiry", "check_members", "result"];

    fn kind(&self) -> usize {
        match self {
            Self::CheckExpiry => 0,
            Self::CheckMembers => 1,
            _ => 2,
        }
    }
}

enum Effect {
    /// Deletes the expired keys, if this member is still the leader of `term`.
    Expire {
        term: u64,
    },
    Ask(Member),
    /// Connects to the members that no longer have to wait.
    Connect,
}

struct V2Actor {
    view: ViewCell,
    raft_status: Arc<raft::Status>,
    capable: CapableMembers,
    /// The members whose answer is pending.
    asked: BTreeSet<u64>,
    /// The members whose lack of support was logged.
    refused: BTreeSet<u64>,
}

impl V2Actor {
    fn new(view: ViewCell, raft_status: Arc<raft::Status>, capable: CapableMembers) -> Self {
        Self { view, raft_status, capable, asked: BTreeSet::new(), refused: BTreeSet::new() }
    }

    fn wait_for_keys(&self, condition: fn(&View) -> bool, message: Message, turn: &mut Turn<Self>) {
        let view = self.view.clone();
        turn.when(async move { view.until_v2_keys_match(condition).await }, message);
    }

    fn check_expiry(&self, turn: &mut Turn<Self>) {
        let (view, raft) = (self.view.load(), self.raft_status.read());
        let Some(expiration) = view.v2.next_expiration() else {
            return self.wait_for_keys(|view| view.v2.next_expiration().is_some(), Message::CheckExpiry, turn);
        };
        let remaining = Duration::from_nanos(expiration.max(0).unsigned_abs()).saturating_sub(turn.unix_time);
        if !raft.is_leader {
            let status = self.raft_status.clone();
            turn.when(async move { status.until(|now| now.is_leader).await }, Message::CheckExpiry);
        } else if view.alarms.is_active(AlarmType::Corrupt) {
            // All writes are refused while the CORRUPT alarm is active, so expired keys cannot be deleted now.
            turn.after(EXPIRY_INTERVAL, Message::CheckExpiry);
        } else if remaining.is_zero() {
            turn.run(Effect::Expire { term: raft.term }, EFFECT_TIMEOUT, Message::Expired(Err("timeout".to_owned())));
        } else {
            turn.after(remaining.min(EXPIRY_INTERVAL), Message::CheckExpiry);
        }
    }

    fn check_members(&mut self, turn: &mut Turn<Self>) {
        let view = self.view.load_full();
        if view.v2.index() == 0 {
            return self.wait_for_keys(|view| view.v2.index() > 0, Message::CheckMembers, turn);
        }
        for member in view.members.iter() {
            if must_wait(&view, &self.capable, member) && self.asked.insert(member.id) {
                turn.run(Effect::Ask(member.clone()), EFFECT_TIMEOUT, Message::Answered(member.id, None));
            }
        }
        turn.at_next_tick(V2_SUPPORT_CHECK_INTERVAL, Message::CheckMembers);
    }

    fn on_answer(&mut self, id: u64, supports_v2: Option<bool>, turn: &mut Turn<Self>) {
        self.asked.remove(&id);
        match supports_v2 {
            Some(true) => {
                self.capable.store(Arc::new(self.capable.load().iter().copied().chain([id]).collect()));
                turn.run(Effect::Connect, EFFECT_TIMEOUT, Message::Connected);
            }
            Some(false) if self.refused.insert(id) => tracing::error!(
                member = hex(id),
                "a new member cannot join, because it does not support the v2 keys of this cluster; run actd on it"
            ),
            _ => {}
        }
    }
}

impl Actor for V2Actor {
    type Message = Message;
    type Control = ();
    type Effect = Effect;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        self.check_expiry(turn);
        self.check_members(turn);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::CheckExpiry | Message::Expired(Ok(())) => self.check_expiry(turn),
            Message::Expired(Err(e)) => {
                tracing::debug!("cannot delete expired v2 keys: {e}");
                turn.after(EXPIRY_INTERVAL, Message::CheckExpiry);
            }
            Message::CheckMembers => self.check_members(turn),
            Message::Answered(id, supports_v2) => self.on_answer(id, supports_v2, turn),
            Message::Connected => {}
        }
    }

    fn on_control(&mut self, (): (), _: &mut Turn<Self>) -> Flow {
        Flow::Continue
    }
}

impl Environment<V2Actor> for (Arc<Node>, Arc<MemberAdmission>) {
    async fn run(&self, effect: Effect) -> Message {
        let (node, admission) = self;
        match effect {
            Effect::Expire { term } => Message::Expired(node.v2.expire(term).await.map_err(|e| e.to_string())),
            Effect::Ask(member) => Message::Answered(member.id, node.v2.is_supported_by(&member).await),
            Effect::Connect => {
                admission.set_members(&admission.view.load().members);
                Message::Connected
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::actor::turn::{Event, Request};

    #[test]
    fn the_actor_sleeps_without_keys_and_connects_only_capable_members() {
        let mut actor = V2Actor::new(ViewCell::new(View::empty()), Arc::default(), Arc::default());
        let mut turn = Turn::new(Instant::now());
        actor.on_start(&mut turn);
        assert!(turn.requests.drain(..).all(|request| matches!(request, Request::Wait(Event::Notice(_), _))));
        for (id, answer) in [(2, None), (3, Some(false)), (4, Some(true))] {
            actor.on_message(Message::Answered(id, answer), &mut turn);
        }
        assert!(matches!(turn.requests[..], [Request::Effect { effect: Effect::Connect, .. }]));
        assert_eq!(**actor.capable.load(), BTreeSet::from([4]));
    }
}
