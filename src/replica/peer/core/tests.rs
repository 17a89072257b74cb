//! Steps the core of the peer 2 of member 1 by hand.

use actd_client::{
    admin::links::Link,
    pb::raftpb::{self, MessageType},
};
use actd_kit::actor::{Actor, Mailbox, turn::Request};
use arc_swap::ArcSwap;
use futures_util::StreamExt;

use super::*;
use crate::{
    metrics::Metrics,
    peer::{
        PeerClock,
        messages::{Control, OpenedStream, ProbeAnswer},
        metrics::PeerMetrics,
        stream::{StreamBody, new_stream},
        tests::support::{RecordedEvents, message},
    },
    snapshotter::Format,
};

const MS: Duration = Duration::from_millis(1);

struct SteppedPeer {
    core: Peer,
    events: Arc<RecordedEvents>,
    start: Instant,
    now: Instant,
    /// The effects that have begun, and that the test has not taken yet.
    effects: Vec<Effect>,
}

fn urls(hosts: &[&str]) -> Vec<Url> {
    hosts.iter().map(|host| Url::parse(&format!("http://{host}:1")).unwrap()).collect()
}

fn fails(cause: LinkCause) -> Failure {
    Failure::new(cause, "a reason")
}

fn is_dial(task: &Task) -> bool {
    matches!(task, Task::Dial(StreamKind::Message, _))
}

fn is_read(task: &Task) -> bool {
    matches!(task, Task::Read(StreamKind::Message, _))
}

fn opened(process_id: &str) -> Outcome {
    let (process_id, bytes) = (process_id.to_owned(), futures_util::stream::empty().boxed());
    Outcome::Dialled(Ok(Box::new(OpenedStream { process_id, report: MemberReport::default(), bytes })))
}

impl SteppedPeer {
    /// The test plays only the stream for messages. The dial of the other one never ends.
    fn new(hosts: &[&str]) -> Self {
        let (events, now) = (Arc::<RecordedEvents>::default(), Instant::now());
        let handle = PeerHandle {
            actor: Mailbox::new("peer-2", 1, 1).0,
            state: Arc::new(ArcSwap::from_pointee(PeerState::new(urls(hosts)))),
            metrics: Arc::new(PeerMetrics::new(&Metrics::default(), "1", "2")),
            hints: Arc::default(),
            is_unlisted: false,
        };
        let wiring = Wiring { id: 2, own_id: 1, common_settings: String::new(), events: events.clone(), handle };
        let mut peer = Self { core: Peer::new(wiring, now), events, start: now, now, effects: Vec::new() };
        peer.turn(|_, _| ());
        peer
    }

    /// The stream has been open for a second.
    fn connected(hosts: &[&str]) -> Self {
        let mut peer = Self::new(hosts);
        peer.finish(is_dial, opened("first"));
        peer.now += 1000 * MS;
        peer
    }

    fn turn(&mut self, handle: impl FnOnce(&mut Peer, &mut Turn<Peer>)) {
        let mut turn = Turn::new(self.now);
        handle(&mut self.core, &mut turn);
        self.core.on_turn_end(&mut turn);
        for request in turn.requests {
            let Request::Effect { effect, .. } = request else { panic!("the core has no timers but `next_wake`") };
            self.effects.push(effect);
        }
    }

    fn control(&mut self, control: Control) {
        self.turn(|core, turn| _ = core.on_control(control, turn));
    }

    fn send(&mut self, kind: MessageType) {
        self.turn(|core, turn| core.on_message(Message::Send(message(kind, 1, 2)), turn));
    }

    fn has(&self, is_wanted: fn(&Task) -> bool) -> bool {
        self.effects.iter().any(|effect| is_wanted(&effect.task))
    }

    fn wake(&mut self) {
        self.now = self.now.max(self.core.next_wake().expect("a timer is set"));
        self.turn(|_, _| ());
    }

    /// Lets time pass until such an effect has begun.
    fn take(&mut self, is_wanted: fn(&Task) -> bool) -> Effect {
        while !self.has(is_wanted) {
            self.wake();
        }
        self.effects.remove(self.effects.iter().position(|effect| is_wanted(&effect.task)).unwrap())
    }

    fn done(&mut self, effect: &Effect, outcome: Outcome) {
        self.turn(|core, turn| core.on_message(Message::Done(effect.number, outcome), turn));
    }

    fn finish(&mut self, is_wanted: fn(&Task) -> bool, outcome: Outcome) {
        let effect = self.take(is_wanted);
        self.done(&effect, outcome);
    }

    /// The other member opens its stream. Dropping the result closes it, but does not tell the core.
    fn accept(&mut self) -> StreamBody {
        let (queue, body) = new_stream(StreamKind::Message, self.core.wiring.handle.metrics.clone(), || ());
        self.control(Control::StreamAccepted { kind: StreamKind::Message, queue, is_actd: true });
        body
    }

    /// Answers the next probe, and returns whether a large one follows.
    fn answer_probe(&mut self, round_trip: Duration, links: Option<Vec<Link>>) -> bool {
        let (report, clock) = (MemberReport { links, ..Default::default() }, PeerClock::new(0.0, self.now, round_trip));
        let answer = Box::new(ProbeAnswer { report, round_trip, clock, settings: None });
        self.finish(|task| matches!(task, Task::Probe(_)), Outcome::Probed(Ok(answer)));
        self.has(|task| matches!(task, Task::ProbeLarge(_)))
    }

    fn state(&self) -> Arc<PeerState> {
        self.core.wiring.handle.state.load_full()
    }
}

#[test]
fn a_stream_is_dialled_again_at_once_and_then_more_slowly_with_each_url() {
    let mut peer = SteppedPeer::connected(&["a", "b"]);
    peer.finish(is_read, Outcome::StreamEnded(fails(LinkCause::Other)));
    let mut attempts = Vec::new();
    for _ in 0..20 {
        let dial = peer.take(is_dial);
        let Task::Dial(_, url) = &dial.task else { unreachable!() };
        attempts.push(((peer.now - peer.start).as_millis(), url.host().to_owned()));
        peer.done(&dial, Outcome::Dialled(Err(fails(LinkCause::TimedOut))));
    }
    let first = [(1000, "b"), (1005, "a"), (1011, "b"), (1019, "a")].map(|(ms, host)| (ms, host.to_owned()));
    assert_eq!(attempts[..4], first);
    assert_eq!(attempts[19].0 - attempts[18].0, 100);
    assert_eq!(peer.state().outgoing.as_ref().unwrap().cause, LinkCause::TimedOut);
}

#[test]
fn the_process_id_is_published_before_its_stream_is_read_and_only_while_it_is_open() {
    let mut peer = SteppedPeer::connected(&["a"]);
    assert!(peer.has(is_read));
    assert_eq!(peer.state().process_id.as_deref(), Some("first"));
    peer.finish(is_read, Outcome::StreamEnded(fails(LinkCause::Other)));
    assert_eq!(peer.state().process_id, None);
}

#[test]
fn a_dial_of_an_old_url_is_ignored() {
    let mut peer = SteppedPeer::new(&["old"]);
    let old = peer.take(is_dial);
    peer.control(Control::SetUrls(urls(&["new"])));
    peer.finish(is_dial, opened("new"));
    for outcome in [opened("old"), Outcome::Dialled(Err(fails(LinkCause::Refused)))] {
        peer.done(&old, outcome);
        let state = peer.state();
        assert_eq!((state.process_id.as_deref(), state.connected_since), (Some("new"), Some(peer.start)));
    }
}

#[tokio::test]
async fn a_member_has_crashed_if_its_streams_are_closed_and_its_port_refuses() {
    use LinkCause::{Refused, TimedOut};
    // The member's URLs, the failures of the dials after the stream has ended, and whether its own stream stays open.
    let cases: [(&[&str], &[LinkCause], bool, bool); 5] = [
        (&["a"], &[Refused], false, true),
        (&["a"], &[Refused], true, false),
        (&["a"], &[TimedOut], false, false),
        (&["a", "never-worked"], &[Refused], false, false),
        (&["a", "never-worked"], &[Refused, Refused], false, true),
    ];
    for (hosts, failures, stays_open, has_crashed) in cases {
        let mut peer = SteppedPeer::connected(hosts);
        let own_stream = peer.accept();
        peer.finish(is_read, Outcome::StreamEnded(fails(LinkCause::Other)));
        failures.iter().for_each(|cause| peer.finish(is_dial, Outcome::Dialled(Err(fails(*cause)))));
        assert!(peer.events.crashed.lock().unwrap().is_empty());
        let _own_stream = stays_open.then_some(own_stream);
        peer.control(Control::StreamClosed(StreamKind::Message));
        assert_eq!(*peer.events.crashed.lock().unwrap() == [2], has_crashed, "{hosts:?} {failures:?} {stays_open}");
    }
}

#[test]
fn a_process_is_a_copy_after_ten_seconds_of_refusals_in_a_row() {
    for (series, is_copy) in [(&[99][..], false), (&[100], true), (&[60, 60], false)] {
        let mut peer = SteppedPeer::new(&["a"]);
        for refusals in series {
            (0..*refusals).for_each(|_| peer.finish(is_dial, Outcome::Dialled(Err(Failure::OwnCopy))));
            peer.finish(is_dial, Outcome::Dialled(Err(fails(LinkCause::TimedOut))));
        }
        assert_eq!(*peer.events.copy_reporters.lock().unwrap() == [2], is_copy, "{series:?}");
    }
}

#[tokio::test]
async fn a_post_that_fails_disconnects_the_member_unless_a_stream_has_opened_since() {
    for (has_opened, is_connected) in [(false, false), (true, true)] {
        let mut peer = SteppedPeer::connected(&["a"]);
        // Two of them wait in the queue.
        (0..6).for_each(|_| peer.send(MessageType::MsgProp));
        let _stream = has_opened.then(|| peer.accept());
        for _ in 0..6 {
            peer.finish(|task| matches!(task, Task::Post(..)), Outcome::Posted(Err(fails(LinkCause::TimedOut))));
        }
        assert_eq!(peer.state().connected_since.is_some(), is_connected);
        assert_eq!(peer.events.unreachable.lock().unwrap().len(), 6);
    }
}

#[test]
fn raft_learns_only_the_result_of_the_newest_transfer() {
    let is_transfer = |task: &Task| matches!(task, Task::SendSnapshot { .. });
    let result = |effect: &Effect, is_delivered: bool| {
        let Task::SendSnapshot { request, .. } = effect.task else { unreachable!() };
        Outcome::SnapshotSent(request, if is_delivered { Ok(()) } else { Err(fails(LinkCause::Other)) })
    };
    for (old_result, new_result) in [(false, true), (true, false), (false, false)] {
        let mut peer = SteppedPeer::connected(&["a"]);
        let [mut old, new] = [(); 2].map(|()| {
            peer.send(raftpb::MessageType::MsgSnap);
            peer.take(is_transfer)
        });
        let Task::SendSnapshot { cancelled, .. } = &mut old.task else { unreachable!() };
        assert_eq!(cancelled.try_recv(), Err(tokio::sync::oneshot::error::TryRecvError::Closed));
        peer.done(&old, result(&old, old_result));
        let ended_at = peer.now;
        peer.done(&new, result(&new, new_result));
        while peer.events.snapshots_sent.lock().unwrap().is_empty() {
            peer.wake();
        }
        assert_eq!(*peer.events.snapshots_sent.lock().unwrap(), [(2, new_result)]);
        assert_eq!(peer.now - ended_at, if new_result { Duration::ZERO } else { RETRY_DELAY });
    }
}

#[test]
fn the_format_of_a_snapshot_is_chosen_only_after_the_member_was_asked() {
    let is_transfer = |task: &Task| matches!(task, Task::SendSnapshot { .. });
    for (protocol, expected) in [(Some(1), Format::Records), (Some(0), Format::File), (None, Format::File)] {
        // A new member can answer raft's messages before the first dial or probe has succeeded.
        let mut peer = SteppedPeer::new(&["a"]);
        peer.send(MessageType::MsgSnap);
        assert!(!peer.has(is_transfer));
        let answer = protocol.map(|protocol| {
            let (report, clock) = (MemberReport { protocol, ..Default::default() }, PeerClock::new(0.0, peer.now, MS));
            Box::new(ProbeAnswer { report, round_trip: MS, clock, settings: None })
        });
        peer.finish(|task| matches!(task, Task::Probe(_)), Outcome::Probed(answer.ok_or(fails(LinkCause::TimedOut))));
        assert!(matches!(peer.take(is_transfer).task, Task::SendSnapshot { format, .. } if format == expected));
        assert_eq!(peer.now, peer.start, "the probe and the transfer begin at once");
    }
}

/// Each new stream starts the probe again, so no probe ends while streams keep breaking.
#[test]
fn a_snapshot_does_not_wait_for_the_probe_once_a_stream_has_opened() {
    let mut peer = SteppedPeer::new(&["a"]);
    peer.send(MessageType::MsgSnap);
    peer.finish(is_dial, opened("first"));
    assert!(peer.has(|task| matches!(task, Task::SendSnapshot { .. })));
}

#[test]
fn large_probes_are_rare_and_go_only_over_fast_links_to_members_that_report_links() {
    for (round_trip, links, count) in [(MS, Some(Vec::new()), 2), (MS, None, 0), (600 * MS, Some(Vec::new()), 0)] {
        let (mut peer, mut large_probes) = (SteppedPeer::connected(&["a"]), 0);
        while peer.now < peer.start + 100_000 * MS {
            if peer.answer_probe(round_trip, links.clone()) {
                large_probes += 1;
                peer.finish(|task| matches!(task, Task::ProbeLarge(_)), Outcome::ProbedLarge(LargeProbe::Passed));
            }
        }
        assert_eq!(large_probes, count, "{round_trip:?} {links:?}");
    }
}

#[test]
fn a_link_drops_large_messages_if_two_large_probes_in_a_row_stall() {
    use LargeProbe::{Passed, Stalled, Unknown};
    let cases: [(&[LargeProbe], bool); 5] = [
        (&[Stalled], false),
        (&[Stalled, Stalled], true),
        (&[Stalled, Passed, Stalled], false),
        (&[Stalled, Stalled, Unknown], true),
        (&[Stalled, Stalled, Passed], false),
    ];
    for (results, is_broken) in cases {
        let mut peer = SteppedPeer::connected(&["a"]);
        for result in results {
            while !peer.answer_probe(MS, Some(Vec::new())) {}
            peer.finish(|task| matches!(task, Task::ProbeLarge(_)), Outcome::ProbedLarge(*result));
        }
        let cause = peer.state().outgoing.as_ref().map(|fault| fault.cause);
        assert_eq!(cause, is_broken.then_some(LinkCause::LargeMessages), "{results:?}");
    }
}

#[test]
fn errors_of_connections_have_a_cause() {
    use std::io::{Error, ErrorKind};

    use actd_client::{CertificateFault, ConnectionFault};
    let text = "connection refused after a timeout of the certificate";
    for (error, cause) in [
        (Error::new(ErrorKind::ConnectionRefused, text), LinkCause::Refused),
        (Error::new(ErrorKind::TimedOut, text), LinkCause::TimedOut),
        (ConnectionFault::ConnectTimeout.error(ErrorKind::TimedOut, text), LinkCause::TimedOut),
        (ConnectionFault::Certificate(CertificateFault::Expired).error(ErrorKind::Other, text), LinkCause::Certificate),
        (ConnectionFault::OwnCertificate.error(ErrorKind::Other, text), LinkCause::Certificate),
        (Error::new(ErrorKind::HostUnreachable, text), LinkCause::Other),
    ] {
        // Libraries wrap the errors of the layers below them.
        let fault = Failure::of_connection(&Error::other(error)).fault();
        assert_eq!((fault.cause, fault.reason.as_str()), (cause, text));
    }
}
