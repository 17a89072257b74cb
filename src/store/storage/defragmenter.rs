//! The actor `defragmenter` frees the disk space of deleted rows. It regularly checks whether many rows were deleted. If so,
//! it frees their space. A defragmentation on request frees the space of all deleted rows, even if there are only a few.

use std::{io, sync::Arc, time::Duration};

use actd_kit::actor::{
    self, Actor, Environment, Inbox, Sender, Turn, Worker, placement::ActorThreads, shell::Flow, turn::NO_TIMEOUT,
};

use super::{CurrentStore, Error};

/// Interval at which the actor checks whether many rows were deleted.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

type LiveBytes = Box<dyn Fn() -> u64 + Send + Sync>;

/// Sends requests to the actor.
pub struct Defragmenter(Sender<Message, ()>);

pub enum Message {
    Defragment,
    Check,
    Ended,
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] = &["defragment", "check"];

    fn kind(&self) -> usize {
        usize::from(!matches!(self, Self::Defragment))
    }
}

impl Defragmenter {
    pub fn new() -> (Self, Inbox<Message, ()>) {
        let (sender, inbox) = Inbox::new("defragmenter", 1, usize::MAX);
        (Self(sender), inbox)
    }

    /// `live_bytes` returns the size of all rows that are not deleted.
    pub fn start(
        actor_threads: &mut ActorThreads,
        storage: Arc<CurrentStore>,
        live_bytes: LiveBytes,
    ) -> io::Result<Self> {
        let (defragmenter, inbox) = Self::new();
        actor_threads.start(inbox, (storage, live_bytes, Worker::with_thread("defragmenter")?), Core::default);
        Ok(defragmenter)
    }

    /// Requests a defragmentation that starts after this call. Does not wait for the result.
    pub fn request(&self) {
        // If the inbox is full, a request is already queued, and one defragmentation serves both.
        let _ = self.0.try_send(Message::Defragment);
    }
}

#[derive(Default)]
struct Core {
    is_working: bool,
    is_requested: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Effect {
    Defragment,
    ReclaimSpace,
}

impl Actor for Core {
    type Message = Message;
    type Control = ();
    type Effect = Effect;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        turn.at_next_tick(CHECK_INTERVAL, Message::Check);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        self.is_requested |= matches!(message, Message::Defragment);
        self.is_working &= !matches!(message, Message::Ended);
        let effect = match message {
            _ if self.is_working => return,
            _ if std::mem::take(&mut self.is_requested) => Effect::Defragment,
            Message::Check => Effect::ReclaimSpace,
            _ => return turn.at_next_tick(CHECK_INTERVAL, Message::Check),
        };
        self.is_working = true;
        turn.run(effect, NO_TIMEOUT, Message::Ended);
    }

    fn on_control(&mut self, (): (), _: &mut Turn<Self>) -> Flow {
        Flow::Continue
    }
}

impl Environment<Core> for (Arc<CurrentStore>, LiveBytes, Worker) {
    async fn run(&self, effect: Effect) -> Message {
        let (store, live_bytes, worker) = (self.0.load(), self.1(), &self.2);
        let job = move || match effect {
            Effect::Defragment => store.defragment(live_bytes).unwrap_or_else(|e| {
                tracing::warn!("defragmentation failed: {e}; no disk space was freed, start it again later");
            }),
            Effect::ReclaimSpace => store.reclaim_space(live_bytes).unwrap_or_else(|e| match e {
                Error::Refused(_) => tracing::debug!("cannot free the disk space of deleted rows: {e}"),
                _ => tracing::warn!(
                    "cannot free the disk space of deleted rows: {e}; check the disk. \
                     The files of a failed merge stay until the member restarts"
                ),
            }),
        };
        worker.run(job).await;
        Message::Ended
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use actd_kit::actor::turn::Request;

    use super::{Message::*, *};

    #[test]
    fn requests_during_a_defragmentation_share_the_next_one() {
        let (mut core, mut turn) = (Core::default(), Turn::new(Instant::now()));
        for message in [Defragment, Defragment, Check, Defragment, Ended, Ended, Check] {
            core.on_message(message, &mut turn);
        }
        let effects = turn.requests.into_iter().map(|request| match request {
            Request::Effect { effect, .. } => Some(effect),
            Request::Wait(..) => None,
        });
        let expected = [Some(Effect::Defragment), Some(Effect::Defragment), None, Some(Effect::ReclaimSpace)];
        assert_eq!(effects.collect::<Vec<_>>(), expected);
    }
}
