//! Decides when a member sends its clients away: its own disk has kept it from serving for 3.5 election timeouts, and a
//! quorum of other voters serves. It still votes. `actd_server::http::step_aside` says how clients are moved.
//!
//! - **Does it serve?** Not with a full disk, because it refuses writes. With a stalled disk it may apply ahead, so it
//!   tries a linearizable read. Without one of these faults it tries nothing, so load, links and the quota send nobody
//!   away.
//! - **Do the others serve?** It asks them twice per election timeout, and only the last answers count. It first asks
//!   after one election timeout: by then, members with the same trouble know of theirs. A member that does not serve
//!   gives no evidence, so at most a minority is aside. Without evidence, it accepts clients again at once.
//! - **It comes back** when its disk has space and a read succeeds, because it has then caught up.

use std::time::{Duration, Instant};

use actd_kit::{actor::Turn, sim};

use super::{Effect, Guard, Message};

/// The requests for reports have a shorter timeout of their own.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    Full,
    Stalled,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Service {
    /// The disk does not keep this member from serving.
    #[default]
    Serving,
    /// It does, but clients are still accepted.
    Failing(DiskFault),
    /// Clients are sent to other members.
    Aside(DiskFault),
}

impl Service {
    pub fn aside_for(self) -> Option<DiskFault> {
        if let Self::Aside(fault) = self { Some(fault) } else { None }
    }
}

impl DiskFault {
    /// The text for clients and operators. It must not contain "no leader", which ends the watches of Go clients for
    /// good.
    pub fn refusal(self) -> &'static str {
        match self {
            Self::Full => "this member has stepped aside because of a full disk; use another member",
            Self::Stalled => {
                "this member has stepped aside because its writes to disk have stalled; use another member"
            }
        }
    }
}

pub(super) struct StepAside {
    election_timeout: Duration,
    trouble: Option<Trouble>,
    /// The last time at which the disk was stalled.
    stalled_at: Option<Instant>,
    read: RepeatedEffect,
    question: RepeatedEffect,
}

/// A time in which this member does not serve.
struct Trouble {
    since: Instant,
    fault: DiskFault,
    do_others_serve: bool,
    is_aside: bool,
}

/// An effect that runs once at a time.
#[derive(Default)]
struct RepeatedEffect {
    began_at: Option<Instant>,
    is_running: bool,
}

impl RepeatedEffect {
    fn begin_if_due(&mut self, now: Instant, interval: Duration) -> bool {
        let is_due = !self.is_running && self.began_at.is_none_or(|at| now >= at + interval);
        if is_due {
            *self = Self { began_at: Some(now), is_running: true };
        }
        is_due
    }

    /// Returns when it began.
    fn end(&mut self) -> Instant {
        self.is_running = false;
        self.began_at.expect("only an effect that has begun has a result")
    }
}

impl StepAside {
    pub(super) fn new(election_timeout: Duration) -> Self {
        Self {
            election_timeout,
            trouble: None,
            stalled_at: None,
            read: RepeatedEffect::default(),
            question: RepeatedEffect::default(),
        }
    }

    /// `fault` is the state of the disk now.
    pub(super) fn update(&mut self, fault: Option<DiskFault>, is_enabled: bool, turn: &mut Turn<Guard>) -> Service {
        let interval = self.election_timeout / 2;
        if fault == Some(DiskFault::Stalled) {
            self.stalled_at = Some(turn.now);
        }
        // After each sync of a very slow disk, it takes an election timeout until the next one counts as stalled.
        let may_stall_again = self.stalled_at.is_some_and(|time| turn.now - time < 2 * self.election_timeout);
        self.trouble.take_if(|trouble| fault.is_none() && !may_stall_again && !trouble.is_aside);
        if fault == Some(DiskFault::Full) {
            self.on_failure(DiskFault::Full, turn.now);
        } else if (fault.is_some() || self.trouble.is_some()) && self.read.begin_if_due(turn.now, interval) {
            turn.run(Effect::TryRead, self.election_timeout, Message::ReadTried(false));
        }
        let Some(trouble) = &mut self.trouble else { return Service::Serving };
        let age = turn.now - trouble.since;
        if age >= self.election_timeout && self.question.begin_if_due(turn.now, interval) {
            turn.run(Effect::AskMembers, ASK_TIMEOUT, Message::MembersAnswered(Vec::new()));
        }
        let has_evidence = trouble.do_others_serve;
        sim::plant_bug!(AsideWithoutEvidence, let has_evidence = true);
        let is_due = fault.is_some() && age >= self.election_timeout * 7 / 2;
        trouble.is_aside = is_enabled && has_evidence && (is_due || trouble.is_aside);
        if trouble.is_aside { Service::Aside(trouble.fault) } else { Service::Failing(trouble.fault) }
    }

    fn on_failure(&mut self, fault: DiskFault, since: Instant) {
        self.trouble.get_or_insert(Trouble { since, fault, do_others_serve: false, is_aside: false }).fault = fault;
    }

    pub(super) fn on_read(&mut self, has_succeeded: bool, fault: Option<DiskFault>) {
        let began_at = self.read.end();
        match fault {
            Some(DiskFault::Full) => {}
            _ if has_succeeded => self.trouble = None,
            Some(DiskFault::Stalled) => self.on_failure(DiskFault::Stalled, began_at),
            None if self.stalled_at >= Some(began_at) => self.on_failure(DiskFault::Stalled, began_at),
            None => {}
        }
    }

    pub(super) fn on_answers(&mut self, does_quorum_serve: bool) {
        let asked_at = self.question.end();
        if let Some(trouble) = &mut self.trouble {
            trouble.do_others_serve = does_quorum_serve && asked_at >= trouble.since + self.election_timeout;
        }
    }
}
