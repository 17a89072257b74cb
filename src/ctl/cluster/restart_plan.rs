//! The command `cluster restart-plan`: guides through a restart of all members, one after another.
//!
//! It reads `/metrics` and `/health`, because members that run etcd have them, too, and because they need no login.

use std::{ffi::OsStr, time::Duration};

use actd_cli::{Command, Exit, Task, connect::Target, exit::write, http::get, names::printable};
use actd_client::pb::etcdserverpb::{Member, MemberListRequest};
use actd_kit::go::GoDuration;
use clap::Args;
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};

use crate::{connect::Call, keys::concurrency::run_program};

pub(crate) static RESTART_PLAN: Command = Command::new(
    "restart-plan [-- program [args]]",
    "Guides a rolling restart, and waits for a healthy cluster before each step\n\n\
     The program must restart one member and exit. It gets the member's name in the MEMBER environment variable. \
     Without a program, the command tells you which member is next, and waits until you have restarted it.\n\n\
     Example:\n  \
     actdctl cluster restart-plan -- sh -c 'ssh $MEMBER sudo systemctl restart etcd'",
)
.runs_program()
.remote(|| Task::with_flags(restart_plan));

#[derive(Args)]
struct RestartPlanFlags {
    /// only print the order
    dry_run: bool,
    /// how long to wait for the cluster to become healthy, before and after each restart
    #[arg(default_value = "5m")]
    health_timeout: GoDuration,
}

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The start time that a process reports can change by this much when the clock of its machine is adjusted.
const START_TIME_JITTER_SECONDS: f64 = 2.0;

/// The metrics of one member that this command needs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct State {
    start_time: f64,
    is_leader: bool,
    committed: f64,
    /// The last entry that the member has both applied and synced.
    applied: f64,
}

impl State {
    fn parse(metrics: &str) -> Option<Self> {
        let value = |name: &str| metric_value(metrics, name);
        let applied = value("etcd_server_proposals_applied_total")?;
        // etcd lacks this metric, and applies only what it has synced.
        let synced = value("actd_log_synced_index").unwrap_or(f64::MAX);
        Some(Self {
            start_time: value("process_start_time_seconds")?,
            is_leader: value("etcd_server_is_leader")? > 0.0,
            committed: value("etcd_server_proposals_committed_total")?,
            applied: applied.min(synced),
        })
    }
}

/// Returns the value of a metric without labels.
fn metric_value(metrics: &str, name: &str) -> Option<f64> {
    for line in metrics.lines() {
        if let Some((line_name, text)) = line.split_once(' ')
            && line_name == name
            && let Ok(value) = text.parse()
        {
            return Some(value);
        }
    }
    None
}

/// Sorts the members that are not restarted yet: learners first, and the leader last. So the leader changes only once.
fn sort(members: &mut [&Member], leader: u64) {
    members.sort_by_key(|member| (!member.is_learner, member.id == leader, &member.name));
}

fn name_with_role(member: &Member, leader: u64) -> String {
    let name = printable(&member.name);
    if member.is_learner {
        format!("{name} (learner)")
    } else if member.id == leader {
        format!("{name} (leader)")
    } else {
        name
    }
}

struct Cluster {
    target: Target,
    members: Vec<Member>,
    health_timeout: Duration,
}

impl Cluster {
    /// Returns a page of the member, from the first of its URLs that responds.
    async fn get(&self, member: &Member, path: &str) -> Result<String, String> {
        let mut error = format!("the member {:x} has never started", member.id);
        for url in &member.client_urls {
            match get(Some(REQUEST_TIMEOUT), &self.target.at(url), None, path).await {
                Ok(body) => return Ok(String::from_utf8_lossy(&body).into_owned()),
                Err(exit) => error = format!("{}: {}", printable(&member.name), exit.text),
            }
        }
        Err(error)
    }

    async fn state(&self, member: &Member) -> Result<State, String> {
        let metrics = self.get(member, "/metrics").await?;
        State::parse(&metrics).ok_or_else(|| format!("{}: metrics are missing", printable(&member.name)))
    }

    /// Returns the states in the order of `members`.
    async fn states(&self) -> Result<Vec<State>, String> {
        try_join_all(self.members.iter().map(|member| self.state(member))).await
    }

    /// Returns the id of the leader if all members are healthy and have synced and applied what was committed before
    /// this call.
    async fn check_health(&self) -> Result<u64, String> {
        let before = self.states().await?;
        let leader_position = before.iter().position(|state| state.is_leader).ok_or("there is no leader")?;
        let committed = before[leader_position].committed;

        // Some releases of etcd never call a learner healthy.
        let voters = self.members.iter().filter(|member| !member.is_learner);
        let responses = join_all(voters.map(|member| self.get(member, "/health"))).await;
        for response in responses {
            response?;
        }

        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            let states = self.states().await?;
            let Some(behind) = states.iter().position(|state| state.applied < committed) else {
                return Ok(self.members[leader_position].id);
            };
            if Instant::now() > deadline {
                return Err(format!("{} is behind", printable(&self.members[behind].name)));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the cluster is healthy. Returns the id of the leader.
    async fn wait_for_health(&self) -> Result<u64, Exit> {
        let began = Instant::now();
        loop {
            let reason = match self.check_health().await {
                Ok(leader) => return Ok(leader),
                Err(reason) => reason,
            };
            if began.elapsed() > self.health_timeout {
                return Err(Exit::failed(format!(
                    "the cluster is not healthy, so do not restart any more members: {reason}"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the member has another process than in `before`. `is_announced` is true if a program has reported
    /// the restart. Otherwise an operator does it, who may take any time.
    async fn wait_for_restart(&self, member: &Member, before: State, is_announced: bool) -> Result<(), Exit> {
        let began = Instant::now();
        // A small change of the start time may be an adjustment of the clock. It counts as a restart only with a second
        // sign: the program has reported one, or the member has failed to respond.
        let mut tolerance_seconds = if is_announced { 0.0 } else { START_TIME_JITTER_SECONDS };
        loop {
            match self.state(member).await {
                Ok(state) => {
                    let change_seconds = (state.start_time - before.start_time).abs();
                    if change_seconds > tolerance_seconds {
                        return Ok(());
                    }
                }
                Err(_) => tolerance_seconds = 0.0,
            }
            if is_announced && began.elapsed() > self.health_timeout {
                let name = printable(&member.name);
                return Err(Exit::failed(format!("{name} has not restarted; check its log")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn restart_plan(call: Call, flags: RestartPlanFlags) -> Result<(), Exit> {
    let target = call.target().await?;
    let program = call.given.program.clone().unwrap_or_default();
    let client = call.client_of(target.clone()).await?.with_timeout(call.timeout());
    let members = client.member_list(MemberListRequest { linearizable: true }).await?.members;
    let cluster = Cluster { target, members, health_timeout: flags.health_timeout.to_std() };
    let mut waiting: Vec<&Member> = cluster.members.iter().collect();
    if let Err(reason) = cluster.check_health().await {
        eprintln!("Waiting for a healthy cluster: {reason}");
    }
    let leader = cluster.wait_for_health().await?;
    sort(&mut waiting, leader);
    let order: Vec<String> = waiting.iter().map(|member| name_with_role(member, leader)).collect();
    write(format!("Order: {}\n", order.join(", ")))?;
    let voter_count = waiting.iter().filter(|member| !member.is_learner).count();
    if voter_count < 3 {
        write(b"With fewer than three voters, the cluster is unavailable while one of them restarts.\n")?;
    }
    if flags.dry_run {
        return Ok(());
    }
    while !waiting.is_empty() {
        let member = waiting.remove(0);
        let before = cluster.state(member).await.map_err(Exit::failed)?;
        if program.is_empty() {
            write(format!("Restart {} now. Stop it with SIGTERM.\n", printable(&member.name)))?;
        } else {
            write(format!("Restarting {}.\n", printable(&member.name)))?;
            // Not ETCD_NAME: a server that the program starts would refuse this variable beside its flag `--name`.
            run_program(&program, &[("MEMBER", OsStr::new(&member.name))]).await?;
        }
        cluster.wait_for_restart(member, before, !program.is_empty()).await?;
        // Another member may lead by now.
        let leader = cluster.wait_for_health().await?;
        sort(&mut waiting, leader);
        write(format!("{} is back, and all members are healthy.\n", printable(&member.name)))?;
    }
    write(b"All members have restarted.\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learners_restart_first_and_the_leader_last() {
        let member = |id, name: &str, is_learner| Member { id, name: name.to_owned(), is_learner, ..Member::default() };
        let members = [member(1, "a", false), member(2, "c", false), member(3, "b", false), member(4, "s", true)];
        let mut order: Vec<&Member> = members.iter().collect();
        sort(&mut order, 1);
        assert_eq!(order.iter().map(|member| &member.name[..]).collect::<Vec<_>>(), ["s", "b", "c", "a"]);
    }

    #[test]
    fn metrics_are_read_in_the_notation_of_etcd() {
        let metrics = "# HELP etcd_server_is_leader x\netcd_server_is_leader 1\nprocess_start_time_seconds 1.79e+09\n\
                       etcd_server_proposals_committed_total 12\netcd_server_proposals_applied_total 11\n";
        let expected = State { start_time: 1.79e9, is_leader: true, committed: 12.0, applied: 11.0 };
        assert_eq!((State::parse(metrics), State::parse("")), (Some(expected), None));
    }
}
