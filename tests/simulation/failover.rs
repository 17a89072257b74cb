//! The loss of a leader, and the check that clients of the other members get no errors.

use actd_store::{apply::Error, request::Request};

use super::{
    client::Operation,
    plan::{Fault, Focus, LeaderLoss, REQUEST_TIMEOUT, SECOND},
    world::{Answer, Event, OpId, World},
};

/// A lost leader serves its clients again within this time.
const RETURN_TIME: u64 = 4 * SECOND;

impl World {
    pub fn lose_leader(&mut self, how: LeaderLoss, duration: u64) -> bool {
        let count = self.members.len();
        let leaders: Vec<_> =
            (0..count).filter(|m| self.is_up(*m) && self.process(*m).raft_state().is_leader).collect();
        let [member] = leaders[..] else { return false };
        let fault = match how {
            LeaderLoss::Crash => Fault::Crash { member, power_loss: false, downtime: duration },
            LeaderLoss::PowerLoss => Fault::Crash { member, power_loss: true, downtime: duration },
            LeaderLoss::Pause => Fault::Pause { member, duration },
            LeaderLoss::Partition => {
                // A shorter partition could lose proposals without a change of the leader.
                let duration = 5 * SECOND / 2;
                if self.now + duration > self.plan.faults_end {
                    // The end of all faults shortens this one, so clients of any member may notice it.
                    self.lost_leaders.extend((0..count).map(|m| (m, self.now)));
                }
                let links = (0..count).flat_map(|m| [(m, member), (member, m)]).collect();
                Fault::Partition { links, duration }
            }
            LeaderLoss::Stop => Fault::Stop { member },
            LeaderLoss::Transfer => return self.inject_fault(Fault::Transfer { to: (member + 1) % count }),
        };
        self.lost_leaders.push((member, self.now));
        self.inject_fault(fault)
    }

    /// Lets the member `caller` notice that `m` refuses connections, after the messages that are still on their way.
    pub fn refuse_connection(&mut self, m: usize, caller: usize) {
        if m.max(caller) < self.members.len() {
            let latency = self.plan.config.latency;
            let delay = latency.1 + self.random_number(latency);
            self.schedule_after(delay, Event::Refused(caller, self.members[caller].epoch, self.members[m].id));
        }
    }

    pub fn check_failover_is_unnoticed(&mut self, op: OpId, answer: &Answer) {
        let (m, start) = (self.ops[op].member, self.ops[op].start);
        let was_lost = self.lost_leaders.iter().any(|(lost, at)| *lost == m && start < at + RETURN_TIME);
        if self.plan.focus != Focus::Failover || was_lost {
            return;
        }
        let has_no_timeout = matches!(&self.ops[op].kind, Operation::Write(Request::Compaction(c)) if c.physical);
        let has_failed = match answer {
            Answer::Outcome(Err(e)) | Answer::Range(Err(e)) => {
                use Error::{Compacted, FutureRev, KeyNotFound, LeaseExists, LeaseNotFound};
                !matches!(e, Compacted | FutureRev | KeyNotFound | LeaseExists | LeaseNotFound)
            }
            Answer::Renewed(Err(_)) => true,
            // Some clients have deadlines that are shorter than an election.
            Answer::Broken => self.now - start >= REQUEST_TIMEOUT && !has_no_timeout,
            _ => false,
        };
        assert!(!has_failed, "operation {op} at m{m} fails although only the leader was lost: {answer:?}");
        if self.ops[op].is_ok && self.lost_leaders.last().is_some_and(|(_, at)| start < *at) {
            self.count_branch("a call outlasts a failover");
        }
    }
}
