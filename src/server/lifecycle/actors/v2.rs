//! The actor `v2` deletes expired keys of the v2 API while this member leads. It has no senders, and does not wake
//! until such a key is written.

use std::{sync::Arc, time::Duration};

use actd_client::pb::etcdserverpb::AlarmType;
use actd_kit::actor::{self, Actor, Environment, Mailbox, Turn, placement::ActorThreads, shell::Flow};
use actd_replica::raft;
use actd_store::apply::{View, ViewCell};

use crate::node::Node;

/// Maximum delay between the expiration of a key and its deletion. The same as in etcd.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for deleting expired keys. The proposal's own timeout is shorter.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn start(actor_threads: &mut ActorThreads, node: &Arc<Node>) {
    let actor = V2Expirer { view: node.local.view().clone(), raft_status: node.local.raft_status().clone() };
    let (_, mailbox) = Mailbox::new("v2", 1, usize::MAX);
    actor_threads.start(mailbox, node.clone(), move || actor);
}

enum Message {
    Check,
    Expired(Result<(), String>),
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] = &["check", "expired"];

    fn kind(&self) -> usize {
        usize::from(matches!(self, Self::Expired(_)))
    }
}

/// Deletes the expired keys, if this member is still the leader of `term`.
struct Expire {
    term: u64,
}

struct V2Expirer {
    view: ViewCell,
    raft_status: Arc<raft::Status>,
}

impl V2Expirer {
    fn check(&self, turn: &mut Turn<Self>) {
        let (view, raft) = (self.view.load(), self.raft_status.read());
        let Some(expiration) = view.v2.next_expiration() else {
            let (view, can_expire) = (self.view.clone(), |view: &View| view.v2.next_expiration().is_some());
            return turn.when(async move { view.until_v2_keys_match(can_expire).await }, Message::Check);
        };
        let remaining = Duration::from_nanos(expiration.max(0).unsigned_abs()).saturating_sub(turn.unix_time);
        if !raft.is_leader {
            let status = self.raft_status.clone();
            turn.when(async move { status.until(|now| now.is_leader).await }, Message::Check);
        } else if view.alarms.is_active(AlarmType::Corrupt) {
            // All writes are refused while the CORRUPT alarm is active, so expired keys cannot be deleted now.
            turn.after(EXPIRY_INTERVAL, Message::Check);
        } else if remaining.is_zero() {
            turn.run(Expire { term: raft.term }, EFFECT_TIMEOUT, Message::Expired(Err("timeout".to_owned())));
        } else {
            turn.after(remaining.min(EXPIRY_INTERVAL), Message::Check);
        }
    }
}

impl Actor for V2Expirer {
    type Message = Message;
    type Control = ();
    type Effect = Expire;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        self.check(turn);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::Check | Message::Expired(Ok(())) => self.check(turn),
            Message::Expired(Err(e)) => {
                tracing::debug!("cannot delete expired v2 keys: {e}");
                turn.after(EXPIRY_INTERVAL, Message::Check);
            }
        }
    }

    fn on_control(&mut self, (): (), _: &mut Turn<Self>) -> Flow {
        Flow::Continue
    }
}

impl Environment<V2Expirer> for Arc<Node> {
    async fn run(&self, Expire { term }: Expire) -> Message {
        Message::Expired(self.v2.expire(term).await.map_err(|e| e.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use actd_kit::actor::turn::{Event, Request};

    use super::*;

    #[test]
    fn the_actor_sleeps_without_keys() {
        let mut actor = V2Expirer { view: ViewCell::new(View::empty()), raft_status: Arc::default() };
        let mut turn = Turn::new(Instant::now());
        actor.on_start(&mut turn);
        assert!(matches!(turn.requests[..], [Request::Wait(Event::Notice(_), _)]));
    }
}
