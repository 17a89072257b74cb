//! The actor `defragmenter` frees the disk space of deleted rows, with one [rewrite](super::rewrite) after the other.
//!
//! - While a compaction deletes rows, it rewrites only pieces that are mostly dead, because the others would soon have to
//!   be rewritten again. This ends after [`CLEAN_UP_WAIT_MAX`], so frequent compactions do not stop it.
//! - While clients write, it uses only a tenth of a core, unless there are many dead rows.
//! - After a failure, it waits longer and longer, and reports a problem until all its work is done.
//! - A defragmentation on request frees the space of all deleted rows, even if there are only a few.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_kit::actor::{
    self, Actor, Environment, Inbox, Sender, Turn, Worker, placement::ActorThreads, shell::Flow, threads::Pacer,
    turn::NO_TIMEOUT,
};
use arc_swap::ArcSwapOption;

use super::{CurrentStore, Storage, Threshold};
use crate::apply::ViewCell;

/// Interval at which the actor looks for work.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(16);
const CLEAN_UP_WAIT_MAX: Duration = Duration::from_secs(90);
/// While clients write, a rewrite pauses for this time after each millisecond of reading.
const PAUSE: Duration = Duration::from_millis(9);
const PAUSE_TOTAL_MAX: Duration = Duration::from_secs(5);
/// There are no pauses while the dead rows are larger than this and a quarter of the live rows.
const DEAD_BYTES_MAX: u64 = 32 << 20;

/// Sends requests to the actor.
#[derive(Clone)]
pub struct Defragmenter {
    sender: Sender<Message, ()>,
    failure: Arc<ArcSwapOption<String>>,
}

pub enum Message {
    Defragment,
    Check,
    Rewritten,
    Finished,
    Failed(String),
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
        (Self { sender, failure: Arc::default() }, inbox)
    }

    pub fn start(actor_threads: &mut ActorThreads, storage: Arc<CurrentStore>, view: ViewCell) -> io::Result<Self> {
        let (defragmenter, inbox) = Self::new();
        let core = Core::new(view, defragmenter.failure.clone());
        actor_threads.start(inbox, (storage, Worker::with_thread("defragmenter")?), || core);
        Ok(defragmenter)
    }

    /// Requests a defragmentation that starts after this call. Does not wait for the result.
    pub fn request(&self) {
        // If the inbox is full, a request is already queued, and one defragmentation serves both.
        let _ = self.sender.try_send(Message::Defragment);
    }

    /// Returns why some space cannot be freed.
    pub fn failure(&self) -> Option<String> {
        self.failure.load().as_deref().cloned()
    }
}

struct Core {
    view: ViewCell,
    failure: Arc<ArcSwapOption<String>>,
    is_running: bool,
    is_requested: bool,
    is_defragmenting: bool,
    cleaning_since: Option<Instant>,
    retry_delay: Duration,
}

#[derive(Debug, PartialEq, Eq)]
struct Rewrite {
    threshold: Threshold,
    /// Only a checkpoint turns deleted rows into dead ones.
    needs_checkpoint: bool,
    live_bytes: u64,
}

impl Core {
    fn new(view: ViewCell, failure: Arc<ArcSwapOption<String>>) -> Self {
        let (is_running, is_requested, is_defragmenting, cleaning_since) = Default::default();
        Self { view, failure, is_running, is_requested, is_defragmenting, cleaning_since, retry_delay: CHECK_INTERVAL }
    }

    fn begin_rewrite(&mut self, turn: &mut Turn<Self>) {
        let view = self.view.load();
        let needs_checkpoint = std::mem::take(&mut self.is_requested);
        self.is_defragmenting |= needs_checkpoint;
        self.cleaning_since = view.kv.is_cleaning.then(|| self.cleaning_since.unwrap_or(turn.now));
        let threshold = match self.cleaning_since {
            _ if self.is_defragmenting => Threshold::Any,
            Some(since) if turn.now - since < CLEAN_UP_WAIT_MAX => Threshold::MostlyDead,
            _ => Threshold::Normal,
        };
        self.is_running = true;
        turn.run(
            Rewrite { threshold, needs_checkpoint, live_bytes: view.kv.sizes.in_use },
            NO_TIMEOUT,
            Message::Finished,
        );
    }
}

impl Actor for Core {
    type Message = Message;
    type Control = ();
    type Effect = Rewrite;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        turn.at_next_tick(CHECK_INTERVAL, Message::Check);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        self.is_requested |= matches!(message, Message::Defragment);
        self.is_running &= matches!(message, Message::Defragment | Message::Check);
        match message {
            _ if self.is_running => {}
            Message::Failed(reason) => {
                if self.failure.swap(Some(Arc::new(reason.clone()))).is_none() {
                    tracing::warn!("cannot free the disk space of deleted rows: {reason}");
                }
                self.is_defragmenting = false;
                turn.after(self.retry_delay, Message::Check);
                self.retry_delay = RETRY_DELAY_MAX.min(2 * self.retry_delay);
            }
            Message::Rewritten => {
                self.retry_delay = CHECK_INTERVAL;
                self.begin_rewrite(turn);
            }
            Message::Finished if !self.is_requested => {
                (self.is_defragmenting, self.retry_delay) = (false, CHECK_INTERVAL);
                self.failure.store(None);
                turn.at_next_tick(CHECK_INTERVAL, Message::Check);
            }
            _ => self.begin_rewrite(turn),
        }
    }

    fn on_control(&mut self, (): (), _: &mut Turn<Self>) -> Flow {
        Flow::Continue
    }
}

impl Environment<Core> for (Arc<CurrentStore>, Worker) {
    async fn run(&self, Rewrite { threshold, needs_checkpoint, live_bytes }: Rewrite) -> Message {
        let store = self.0.load();
        let job = move || {
            // A checkpoint that fails here is tried again by the snapshotter, which handles the error.
            let _ = needs_checkpoint.then(|| store.checkpoint());
            let is_behind = store.dead_bytes() > DEAD_BYTES_MAX + live_bytes / 4;
            let mut pacer = Pacer::new(if is_behind { Duration::ZERO } else { PAUSE }, PAUSE_TOTAL_MAX);
            let result = store.free_space(threshold, || pacer.step(|| store.last_applied()));
            store.exit_after_final_error();
            match result {
                Ok(true) => Message::Rewritten,
                Ok(false) => Message::Finished,
                Err(e) => Message::Failed(e.to_string()),
            }
        };
        self.1.run(job).await
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::actor::turn::{Event, Request};

    use super::{Message::*, *};
    use crate::apply::View;

    /// Returns what the core does after a message: a rewrite, or a wait of some milliseconds.
    fn step(core: &mut Core, now: Instant, message: Message) -> String {
        let mut turn = Turn::new(now);
        core.on_message(message, &mut turn);
        match turn.requests.pop() {
            Some(Request::Effect { effect, .. }) => {
                format!("{:?}{}", effect.threshold, if effect.needs_checkpoint { "!" } else { "" })
            }
            Some(Request::Wait(Event::Delay(delay) | Event::Tick(delay), _)) => delay.as_millis().to_string(),
            _ => "-".to_owned(),
        }
    }

    fn new_core() -> (Core, Instant) {
        (Core::new(ViewCell::new(View::empty()), Arc::default()), Instant::now())
    }

    #[test]
    fn requests_during_a_defragmentation_share_the_next_one() {
        let (mut core, now) = new_core();
        let messages = [Defragment, Rewritten, Defragment, Defragment, Finished, Finished, Check];
        let steps = messages.map(|message| step(&mut core, now, message));
        assert_eq!(steps, ["Any!", "Any", "-", "-", "Any!", "2000", "Normal"]);
    }

    #[test]
    fn failures_back_off_and_are_reported_until_all_work_is_done() {
        let (mut core, now) = new_core();
        let delays = [(); 5].map(|()| [Check, Failed("no space".into())].map(|m| step(&mut core, now, m))[1].clone());
        assert_eq!(delays, ["2000", "4000", "8000", "16000", "16000"]);
        _ = [Check, Rewritten].map(|message| step(&mut core, now, message));
        assert!(core.failure.load().is_some());
        step(&mut core, now, Finished);
        assert!(core.failure.load().is_none());
    }

    #[test]
    fn endless_compactions_delay_rewrites_only_until_a_deadline() {
        let (mut core, now) = new_core();
        let mut view = View::empty();
        Arc::make_mut(&mut view.kv).is_cleaning = true;
        core.view.publish(Arc::new(view));
        assert_eq!([Check, Finished].map(|message| step(&mut core, now, message)), ["MostlyDead", "2000"]);
        assert_eq!(step(&mut core, now + CLEAN_UP_WAIT_MAX, Check), "Normal");
    }
}
