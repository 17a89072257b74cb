//! Sends answers back to the callers of requests.
//!
//! Callers wait in RPC runtimes. All answers of a batch for the same runtime are sent in one message. So a batch wakes
//! each runtime only once, and not once per request.
//!
//! The permit of a request travels with its answer, and is released in the caller's runtime, even if the caller no
//! longer waits. So neither raft nor the applier locks the caller's gate.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};

use actd_kit::actor::{Mailbox, Message, Owner, Permit, Sender, Stats, gate::drop_undeliverable};
use tokio::sync::oneshot;

use super::{Error, LoggedRequest, Request, Response};
use crate::request::stages::{Stage, Stages};

pub type Outcome = Result<Response, Error>;

/// The channel to a caller that waits for an answer, and the number of the RPC runtime in which it waits.
#[derive(Debug)]
pub struct ReplySender<T = Response> {
    runtime: usize,
    answer_channel: oneshot::Sender<Result<T, Error>>,
    /// Admits the request to raft and the applier.
    permit: Permit,
    /// The stages of the call that has made the request. `None` if it is not measured.
    pub stages: Option<Arc<Stages>>,
    /// Set when the caller has stopped waiting.
    is_canceled: Option<Arc<AtomicBool>>,
    /// The owner of the request. `None` if the request comes from the member itself.
    pub owner: Option<Owner>,
    /// The applier sets this flag if the request changes keys. `None` unless the response hides whether keys have
    /// changed, as for a lease revocation.
    pub has_changed_keys: Option<Arc<AtomicBool>>,
}

/// See [`ReplySender::cancel_on_drop`].
pub struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// A request in flight through raft and the applier.
#[derive(Debug)]
pub struct Ticket {
    /// The request, so that the applier need not decode it from the log entry. `None` for a membership change, which
    /// the applier decodes.
    pub request: Option<Box<LoggedRequest>>,
    pub reply: ReplySender,
    /// If raft has not committed the request by this time, the caller gets an error.
    pub deadline: Instant,
}

impl Ticket {
    pub fn is_lease_revocation(&self) -> bool {
        matches!(self.request.as_deref(), Some(LoggedRequest { request: Request::LeaseRevoke(_), .. }))
    }

    pub fn is_limit_change(&self) -> bool {
        matches!(self.request.as_deref(), Some(LoggedRequest { request: Request::LimitChange(_), .. }))
    }
}

/// An answer that is queued for the runtime of its caller, with the channel on which the caller waits and its permit.
enum Delivery {
    RequestOutcome(oneshot::Sender<Outcome>, Outcome, Permit),
    /// Tells a linearizable read which log index must be applied before it may read.
    ReadIndex(oneshot::Sender<Result<u64, Error>>, Result<u64, Error>, Permit),
}

/// The answers of one batch for one runtime.
struct Answers(Vec<Delivery>);

impl Message for Answers {
    const KINDS: &'static [&'static str] = &["answers"];
}

/// Queues that bring answers to the RPC runtimes. There is one queue for each runtime.
#[derive(Clone)]
pub struct AnswerQueues(Arc<[Sender<Answers, ()>]>);

/// The receiving end of the queue that brings answers to one RPC runtime.
pub struct AnswerReceiver {
    /// Statistics of the runtime. Each batch of answers counts as one message.
    pub stats: Arc<Stats>,
    mailbox: Mailbox<Answers, ()>,
}

impl AnswerQueues {
    /// Creates a queue for each runtime. The queues need no limit, because each answer holds a permit of a gate.
    pub fn new(runtimes: usize) -> (Self, Vec<AnswerReceiver>) {
        let new_queue = |runtime: usize| {
            // `Stats` needs a name with a static lifetime. So this name is never freed, which is harmless for a few
            // runtimes.
            let name = match runtime {
                0 => "main",
                _ => Box::leak(format!("rpc-{}", runtime - 1).into_boxed_str()),
            };
            let (sender, mailbox) = Mailbox::<Answers, ()>::new(name, usize::MAX, usize::MAX);
            (sender, AnswerReceiver { stats: mailbox.stats.clone(), mailbox })
        };
        let (senders, receivers): (Vec<_>, _) = (0..runtimes).map(new_queue).unzip();
        (Self(senders.into()), receivers)
    }

    pub fn new_batch(&self) -> AnswerBatch {
        AnswerBatch {
            answer_queues: self.clone(),
            answers: self.0.iter().map(|_| Vec::new()).collect(),
            first_answer_at: None,
        }
    }
}

/// Answers that are sent together. The applier sends them after the effects of the requests have become visible to
/// readers.
pub struct AnswerBatch {
    answer_queues: AnswerQueues,
    /// The answers in this batch, separately for each runtime.
    answers: Vec<Vec<Delivery>>,
    /// The time at which the first answer was added to this batch. To read the clock only once, this time counts as the
    /// end of the stage `Apply` for all requests of the batch.
    first_answer_at: Option<Instant>,
}

impl AnswerBatch {
    pub fn add(&mut self, reply: ReplySender, outcome: Outcome) {
        reply.enter_stage(Stage::Respond, *self.first_answer_at.get_or_insert_with(Instant::now));
        self.answers[reply.runtime].push(Delivery::RequestOutcome(reply.answer_channel, outcome, reply.permit));
    }

    pub fn add_read_index(&mut self, reply: ReplySender<u64>, index: Result<u64, Error>) {
        self.answers[reply.runtime].push(Delivery::ReadIndex(reply.answer_channel, index, reply.permit));
    }

    pub fn send(&mut self) {
        self.first_answer_at = None;
        for (queue, answers) in self.answer_queues.0.iter().zip(&mut self.answers) {
            if !answers.is_empty() {
                // Sending fails only if the runtime has stopped. Then no caller waits for these answers.
                queue.send_unlimited(Answers(std::mem::take(answers))).unwrap_or_else(drop_undeliverable);
            }
        }
    }
}

impl AnswerReceiver {
    /// Passes answers to their callers. Must run as a task of the runtime, and ends with it.
    pub async fn deliver(mut self) {
        loop {
            let Some(answers) = self.mailbox.recv().await else { continue };
            let began = Instant::now();
            send_to_callers(answers);
            self.mailbox.record_handled(0, 1, began.elapsed());
        }
    }
}

fn send_to_callers(Answers(answers): Answers) {
    for answer in answers {
        match answer {
            Delivery::RequestOutcome(channel, outcome, permit) => send_to_caller(channel, outcome, permit),
            Delivery::ReadIndex(channel, index, permit) => send_to_caller(channel, index, permit),
        }
    }
}

fn send_to_caller<T>(channel: oneshot::Sender<T>, answer: T, permit: Permit) {
    // Released first, so that the next request of this caller finds the slot free.
    drop(permit);
    // Sending fails only if the caller no longer waits for the answer.
    let _ = channel.send(answer);
}

impl<T> ReplySender<T> {
    pub fn new(runtime: usize, permit: Permit) -> (Self, oneshot::Receiver<Result<T, Error>>) {
        let (answer_channel, receiver) = oneshot::channel();
        (
            Self {
                runtime,
                answer_channel,
                permit,
                stages: None,
                is_canceled: None,
                owner: None,
                has_changed_keys: None,
            },
            receiver,
        )
    }

    pub fn permit(&self) -> &Permit {
        &self.permit
    }

    /// The request counts as canceled when the result is dropped.
    pub fn cancel_on_drop(&mut self) -> CancelOnDrop {
        CancelOnDrop(self.is_canceled.insert(Arc::default()).clone())
    }

    /// Whether the caller still waits for the answer. An open channel does not prove this, because a canceled write
    /// keeps its channel open for the audit log.
    pub fn is_awaited(&self) -> bool {
        !self.answer_channel.is_closed() && !self.is_canceled()
    }

    /// Whether the caller has stopped waiting. False for a request whose answer was never awaited.
    pub fn is_canceled(&self) -> bool {
        self.is_canceled.as_ref().is_some_and(|is_canceled| is_canceled.load(Relaxed))
    }

    pub fn enter_stage(&self, next: Stage, now: Instant) {
        if let Some(stages) = &self.stages {
            stages.enter(next, now);
        }
    }

    /// Notes the member whose message has completed the quorum.
    pub fn set_waited_for(&self, member: u64) {
        if let Some(stages) = &self.stages {
            stages.waited_for.store(member, Relaxed);
        }
    }

    /// Sends the answer immediately and not as part of a batch. Only tests use this function.
    pub fn answer(self, outcome: Result<T, Error>) {
        send_to_caller(self.answer_channel, outcome, self.permit);
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::actor::{Gate, gate};

    use super::*;

    #[test]
    fn permits_are_released_in_the_runtime_of_the_caller() {
        let (gate, (queues, mut receivers)) = (Gate::new("test", 3, 3), AnswerQueues::new(3));
        let [(waiting, mut answer), (disconnected, _), (stopped, _)] =
            [0, 1, 2].map(|runtime| ReplySender::new(runtime, gate.try_enter(1).unwrap()));
        drop(receivers.pop());
        let (rule, mut batch) = (gate::forbid_locks(), queues.new_batch());
        for reply in [waiting, disconnected, stopped] {
            batch.add(reply, Err(Error::Timeout));
        }
        batch.send();
        drop(rule);
        assert_eq!(gate.slot_usage().used, 2, "the sender releases only the permit for the runtime that has stopped");
        send_to_callers(receivers[0].mailbox.try_recv().unwrap());
        assert!(matches!(answer.try_recv(), Ok(Err(Error::Timeout))));
        assert_eq!(gate.slot_usage().used, 1);
        send_to_callers(receivers[1].mailbox.try_recv().unwrap());
        assert_eq!(gate.slot_usage().used, 0);
    }
}
