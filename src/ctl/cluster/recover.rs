//! The command `recover`: continues a cluster that has lost its quorum for good, with the data of one member.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufRead, Write},
    os::unix::fs::PermissionsExt,
    path::Path,
    time::Duration,
};

use actd_cli::{
    Command, Exit, Task,
    connect::Target,
    exit::Cause,
    exit::write,
    http::get,
    names::{parse_printable, printable},
};
use actd_client::{
    admin::{
        ClusterStatus, DataFault, MemberStatus,
        problems::{DISK_HANGS, NO_QUORUM, WRITES_PAUSED},
    },
    pb::etcdserverpb::{MemberListRequest, StatusRequest},
};
use actd_kit::actor::timers::unix_time;
use actd_store::cluster::{ids::hex, repair::Recovery};
use clap::Args;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    backup::{ask_member, describe_newer_data},
    connect::Call,
};

pub(crate) static RECOVER: Command = Command::new(
    "recover",
    "Recovers from quorum loss, when more than half of the members are permanently lost\n\nShows which members are \
     left and what would be lost. It refuses to run while a quorum responds. With --data-dir, it asks for the names of \
     the members to give up, and the member with the newest data then continues alone. It does not require \
     authentication.",
)
.remote(|| Task::with_flags(recover));

#[derive(Args)]
struct RecoverFlags {
    /// data directory of the running member that continues; without it, nothing is changed
    data_dir: String,
}

/// Timeout for the answer of one member, which itself waits up to a second for the others.
const ASK_TIMEOUT: Duration = Duration::from_secs(3);
/// A member caches the answers of the others for this time.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(1);
/// Time in which members without a quorum stop following their leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time in which the member must accept the request, and time in which it must have started again.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// All members of a cluster, from the answers of those that are left.
#[derive(Debug)]
struct Remains {
    /// Sorted by name.
    members: Vec<MemberStatus>,
    /// Whether a voter that answers has a leader.
    has_leader: bool,
}

impl Remains {
    /// Combines the answers of several members. Each lists all members as the answering one sees them.
    fn of(answers: &[Vec<MemberStatus>]) -> Option<Self> {
        let own = |answer: &[MemberStatus]| answer.iter().find(|member| member.is_self).cloned();
        // Members that are behind may have an old list.
        let list = answers.iter().max_by_key(|answer| own(answer).map(|own| own.last_index))?;
        let best_status = |listed: &MemberStatus| {
            let statuses = answers.iter().flatten().filter(|status| status.id == listed.id);
            let best = statuses.max_by_key(|status| (status.is_self, status.answers, status.role == "standby"));
            best.unwrap_or(listed).clone()
        };
        let mut members: Vec<MemberStatus> = list.iter().map(best_status).collect();
        for member in members.iter_mut().filter(|member| member.name.is_empty()) {
            member.name.clone_from(&member.id);
        }
        members.sort_by(|a, b| a.name.cmp(&b.name));
        // Learners do not count, because they never forget their last leader.
        let mut of_voters = answers.iter().filter(|answer| own(answer).is_some_and(|own| own.is_voter()));
        let has_leader = of_voters.any(|answer| answer.iter().any(|member| member.role == "leader"));
        Some(Self { members, has_leader })
    }

    fn voters(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| member.is_voter())
    }

    fn lost_voters(&self) -> Vec<&str> {
        self.voters().filter(|member| !member.answers).map(|member| member.name.as_str()).collect()
    }

    fn answering_voters(&self) -> usize {
        self.voters().filter(|member| member.answers).count()
    }

    fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Fails if the cluster needs no recovery.
    fn check_quorum_is_lost(&self) -> Result<(), Exit> {
        let (answering, voters) = (self.answering_voters(), self.voters().count());
        if answering >= self.quorum() {
            let text = format!("{answering} of {voters} voters answer, which is a quorum; see `actdctl doctor`");
            return Err(Exit::failed(format!("there is nothing to recover: {text}")));
        }
        if self.has_leader {
            return Err(Exit::failed(
                "there is nothing to recover: a member still follows a leader, which has a quorum",
            ));
        }
        Ok(())
    }

    /// Fails while a member cannot write. It may have applied more than its log says, so the newest data is unknown.
    fn check_disks(&self) -> Result<(), Exit> {
        for MemberStatus { name, problems, .. } in &self.members {
            if let Some(problem) = problems.iter().find(|problem| problem.is(&DISK_HANGS) || problem.is(&WRITES_PAUSED))
            {
                return Err(Exit::failed(format!(
                    "{name} may have acknowledged writes only in memory, and a kill would lose them. {}. Fix this \
                     while {name} is running, and run this command again. If you cannot, either save these writes with \
                     `actdctl snapshot save` on {name} and restore the snapshot, or stop {name} to give them up. \
                     Password authentication needs a quorum, so use a client certificate for the root user.",
                    problem.text
                )));
            }
        }
        Ok(())
    }

    /// Returns the member with the newest log.
    fn successor(&self) -> Option<&MemberStatus> {
        let answering = || self.members.iter().filter(|member| member.answers);
        let actd = answering().filter(|member| !runs_etcd(member));
        let actd = actd.max_by_key(|member| (member.last_term, member.last_index, member.is_voter()));
        // etcd tells only up to which index its log is committed.
        let etcd = answering().filter(|member| runs_etcd(member)).max_by_key(|member| member.last_index);
        // A former leader can have a longer log that was never committed. Then its revision is lower.
        let is_newer = |etcd: &&MemberStatus| {
            actd.is_none_or(|actd| etcd.last_index > actd.last_index || etcd.revision > actd.revision)
        };
        etcd.filter(is_newer).or(actd)
    }

    fn list(&self) -> String {
        let width = self.members.iter().map(|member| member.name.len()).max().unwrap_or(0);
        let line = |member: &MemberStatus| {
            let role = if member.is_voter() { "voter" } else { &member.role };
            let state = if !member.answers {
                match member.data_fault {
                    Some(DataFault::Missing) => "has no data yet".to_owned(),
                    Some(DataFault::OfOtherCluster) => "has data from another cluster".to_owned(),
                    _ => "does not answer".to_owned(),
                }
            } else if runs_etcd(member) && member.last_index == 0 {
                "runs etcd, and does not report its state".to_owned()
            } else {
                format!("has revision {} and log entry {}", member.revision, member.last_index)
            };
            format!("{:width$}  {role:7}  {state}\n", member.name)
        };
        self.members.iter().map(line).collect()
    }

    /// Describes what a recovery with the data of `successor` loses.
    fn loss(&self, successor: &MemberStatus) -> String {
        let (name, lost) = (&successor.name, self.lost_voters());
        let mut text = format!("{name} has the newest remaining data. ");
        // Every acknowledged write is stored by a quorum. etcd drops the entries that it does not know to be committed.
        if lost.len() < self.quorum() && !self.members.iter().any(runs_etcd) {
            return text + "No acknowledged write would be lost.\n";
        }
        text += &format!("Writes that have reached only {} would be lost", lost.join(" and "));
        if let Some(problem) = successor.problems.iter().find(|problem| problem.id == NO_QUORUM.id) {
            text += &format!(": those just before {}, and all that they have accepted since", problem.since);
        }
        text + ".\n"
    }
}

/// Iterates over the known identities of the members in an answer.
fn identities(answer: &[MemberStatus]) -> impl Iterator<Item = &String> {
    answer.iter().map(|member| &member.identity).filter(|identity| !identity.is_empty())
}

/// Returns the identity of the cluster that has given these answers. Fails if they come from several clusters.
fn only_identity(answers: &[Vec<MemberStatus>]) -> Result<Option<String>, Exit> {
    let mut known = answers.iter().flatten().filter(|member| !member.identity.is_empty());
    let Some(first) = known.next() else { return Ok(None) };
    match known.find(|member| member.identity != first.identity) {
        None => Ok(Some(first.identity.clone())),
        Some(other) => Err(Exit::failed(format!(
            "{} and {} have data from different clusters; list only the members of one in --endpoints",
            first.name, other.name
        ))),
    }
}

fn runs_etcd(member: &MemberStatus) -> bool {
    member.answers && member.release.is_empty()
}

/// Asks single members about their cluster.
struct Survey {
    call: Call,
    target: Target,
}

impl Survey {
    /// Like [`Self::remains`], but gives members that have just lost their quorum time to notice it.
    async fn settled_remains(&self) -> Result<Remains, Exit> {
        let began = Instant::now();
        loop {
            let waited = began.elapsed();
            let remains = self.remains().await?;
            let has_quorum_answered = remains.voters().filter(|member| member.is_self).count() >= remains.quorum();
            let limit = if remains.answering_voters() < remains.quorum() { LEADER_TIMEOUT } else { ANSWER_AGE_MAX };
            if has_quorum_answered || remains.check_quorum_is_lost().is_ok() || waited > limit {
                return Ok(remains);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks the endpoints, and then all other members that these list.
    async fn remains(&self) -> Result<Remains, Exit> {
        let ask_all = async |endpoints: BTreeSet<&String>| -> Vec<Vec<MemberStatus>> {
            let answers =
                join_all(endpoints.into_iter().map(|endpoint| timeout(ASK_TIMEOUT, self.ask(endpoint)))).await;
            answers.into_iter().flatten().flatten().collect()
        };
        let mut answers = ask_all(self.target.endpoints.iter().collect()).await;
        let has_answered = |id: &str| answers.iter().flatten().any(|member| member.is_self && member.id == id);
        let others = answers.iter().flatten().filter(|member| !has_answered(&member.id));
        let more = ask_all(others.flat_map(|member| &member.client_urls).collect()).await;
        let identity = only_identity(&answers)?;
        // The client URL of a lost member may now belong to a member of another cluster.
        answers.extend(
            more.into_iter()
                .filter(|answer| identities(answer).all(|other| identity.as_ref().is_none_or(|own| own == other))),
        );
        Remains::of(&answers).ok_or_else(|| {
            Exit::failed(
                "no member answers; start those that still have their data, and check --endpoints, and with TLS also \
                 --cacert, --cert and --key",
            )
        })
    }

    async fn ask(&self, endpoint: &str) -> Option<Vec<MemberStatus>> {
        let target = self.target.at(endpoint);
        match get(Some(ASK_TIMEOUT), &target, None, "/cluster").await {
            Ok(body) => {
                let ClusterStatus { members } = parse_printable(&body).ok()?;
                Some(members)
            }
            Err(exit) if exit.is(Cause::NoSuchPage) => self.ask_etcd(target).await,
            Err(_) => None,
        }
    }

    /// Returns a line that says whether the backup has newer data than `successor`. Any member can name the backup.
    async fn compare_with_backup(&self, successor: &MemberStatus) -> String {
        if runs_etcd(successor) {
            return String::new();
        }
        for endpoint in successor.client_urls.iter().chain(&self.target.endpoints) {
            if let Ok(Ok(answer)) = timeout(ASK_TIMEOUT, ask_member(&self.call, &self.target.at(endpoint), 0)).await {
                return describe_newer_data(answer, successor).await;
            }
        }
        "No member has reported whether there is a continuous backup. If there is one, it may have newer \
         data.\n"
            .to_owned()
    }

    async fn ask_etcd(&self, target: Target) -> Option<Vec<MemberStatus>> {
        let client = self.call.lazy_client(target).ok()?;
        let status = client.status(StatusRequest {}).await.ok()?;
        let members = client.member_list(MemberListRequest { linearizable: false }).await.ok()?.members;
        let header = status.header?;
        let members = members.into_iter().map(|member| {
            let is_self = member.id == header.member_id;
            let role = if member.is_learner {
                "learner"
            } else if member.id == status.leader {
                "leader"
            } else {
                "follower"
            };
            MemberStatus {
                id: hex(member.id),
                name: printable(member.name),
                client_urls: member.client_urls,
                is_self,
                answers: is_self,
                role: role.to_owned(),
                revision: if is_self { header.revision } else { 0 },
                last_index: if is_self { status.raft_index } else { 0 },
                ..MemberStatus::default()
            }
        });
        Some(members.collect())
    }
}

async fn recover(mut call: Call, flags: RecoverFlags) -> Result<(), Exit> {
    call.given.expect_args(0, "recover takes no arguments; it chooses the member with the newest data")?;
    let data_dir = flags.data_dir;
    // A login would need a quorum.
    call.flags.user.clear();
    let survey = Survey { target: call.target().await?, call };
    // Report unreadable TLS files now. The survey would treat this error like a member that does not answer.
    survey.target.tls()?;
    let remains = survey.settled_remains().await?;
    write(remains.list())?;
    remains.check_quorum_is_lost()?;
    remains.check_disks()?;
    let successor = remains.successor().ok_or_else(|| Exit::failed("no member in the latest member list answers"))?;
    let (name, lost) = (&successor.name, remains.lost_voters());
    let warning = format!(
        "If {} can still be started, do that instead. Otherwise make sure that they stay down: together they could \
         form a second cluster.\n",
        lost.join(" or ")
    );
    let backup = survey.compare_with_backup(successor).await;
    write(format!("\n{}{backup}{warning}", remains.loss(successor)))?;
    if runs_etcd(successor) {
        return Err(Exit::failed(format!(
            "{name} runs etcd, which this command cannot recover; stop it, and start it once with --force-new-cluster"
        )));
    }
    if data_dir.is_empty() {
        let next =
            format!("To continue without them, run this command on the machine of {name}, with its --data-dir.\n");
        return write(next);
    }
    confirm(&lost)?;

    // The operator may have taken long to answer.
    let now = survey.remains().await?;
    now.check_quorum_is_lost()?;
    now.check_disks()?;
    let position = |member: &MemberStatus| (member.id.clone(), member.last_index);
    if now.lost_voters() != lost || now.successor().map(position) != Some(position(successor)) {
        return Err(Exit::failed("the cluster has changed in the meantime; run this command again"));
    }
    send_request(Path::new(&data_dir), &remains, successor).await?;
    wait_until_recovered(&survey, Path::new(&data_dir), successor).await?;
    let mut text = String::new();
    if successor.peer_urls.iter().any(|url| url.starts_with("http:")) {
        text += "Without peer certificates, members cannot join automatically while authentication is enabled. In that \
             case, use `actdctl member add`.\n";
    }
    text += &format!(
        "{name} is now the only voter, and accepts writes. Members that return, and new ones with --standby, become voters \
         until there are {} again.\n",
        remains.voters().count()
    );
    for member in remains.members.iter().filter(|member| member.answers && member.id != successor.id) {
        if runs_etcd(member) || member.role == "learner" {
            text += &format!(
                "{} will stop and will not rejoin automatically. Add it with `actdctl member add`.\n",
                member.name
            );
        }
    }
    write(text)
}

/// Fails unless the operator types exactly these names, in any order.
fn confirm(names: &[&str]) -> Result<(), Exit> {
    write(b"Type the names of the members to give up:\n")?;
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line).map_err(|e| Exit::failed(format!("cannot read the names: {e}")))?;
    let typed: BTreeSet<&str> = line.split([',', ' ', '\t', '\r', '\n']).filter(|name| !name.is_empty()).collect();
    if typed != names.iter().copied().collect() {
        return Err(Exit::failed(format!("nothing was changed, because the names are not {}", names.join(" "))));
    }
    Ok(())
}

/// Puts the request into the data directory of `successor`, and waits until this member has taken it.
async fn send_request(data_dir: &Path, remains: &Remains, successor: &MemberStatus) -> Result<(), Exit> {
    let id = |member: &MemberStatus| u64::from_str_radix(&member.id, 16).unwrap_or(0);
    let recovery = Recovery {
        format: Recovery::FORMAT,
        member_id: id(successor),
        last_index: successor.last_index,
        standbys: remains.members.iter().filter(|member| member.role == "standby").map(id).collect(),
        unix_secs: unix_time().as_secs(),
    };
    let path = data_dir.join("member").join(Recovery::FILE);
    let json = serde_json::to_vec(&recovery).expect("numbers always encode");
    write_request(&path, &json).map_err(|e| Exit::failed(format!("cannot write {}: {e}", path.display())))?;
    let deadline = Instant::now() + ACCEPT_TIMEOUT;
    while path.exists() {
        if Instant::now() > deadline && fs::remove_file(&path).is_ok() {
            return Err(Exit::failed(format!(
                "nothing was changed, because {} did not accept the request; try again, and check that {} is its data \
                 directory, that its disk works, and that it runs the same release as this tool",
                successor.name,
                data_dir.display()
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Creates a new file that the member can read. Replaces a symbolic link at `path`, which another user may have made.
fn write_request(path: &Path, json: &[u8]) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    let mut file = File::create_new(path)?;
    file.set_permissions(PermissionsExt::from_mode(0o644))?;
    file.write_all(json)
}

async fn wait_until_recovered(survey: &Survey, data_dir: &Path, successor: &MemberStatus) -> Result<(), Exit> {
    let deadline = Instant::now() + RESTART_TIMEOUT;
    while Instant::now() < deadline {
        // A recovery gives the cluster a new identity before it deletes this file.
        let is_finished = matches!(data_dir.join("member").join(Recovery::ACCEPTED_FILE).try_exists(), Ok(false));
        for endpoint in successor.client_urls.iter().chain(&survey.target.endpoints) {
            let members = timeout(ASK_TIMEOUT, survey.ask(endpoint)).await.ok().flatten().unwrap_or_default();
            let Some(own) = members.iter().find(|member| member.id == successor.id && member.is_self) else { continue };
            if is_finished && !own.identity.is_empty() && own.identity == successor.identity {
                return Err(Exit::failed(format!(
                    "nothing was changed, because {} dropped the request; check its log, and run this command again",
                    successor.name
                )));
            }
            if own.role == "leader" {
                return Ok(());
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Exit::failed(format!("{} accepted the request, but is not the leader yet; check its log", successor.name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn silent(name: &str, role: &str) -> MemberStatus {
        MemberStatus { id: name.to_owned(), name: name.to_owned(), role: role.to_owned(), ..MemberStatus::default() }
    }

    /// Returns the answer of the member `name`, which reaches none of the others.
    fn answer(members: &[(&str, &str)], name: &str, last_term: u64, last_index: u64) -> Vec<MemberStatus> {
        let status = |(other, role): &(&str, &str)| {
            if *other != name {
                silent(other, role)
            } else {
                let release = "1".to_owned();
                MemberStatus { is_self: true, answers: true, release, last_term, last_index, ..silent(other, role) }
            }
        };
        members.iter().map(status).collect()
    }

    const THREE: [(&str, &str); 4] = [("a", "follower"), ("b", "follower"), ("c", "follower"), ("s", "standby")];

    #[test]
    fn voters_that_do_not_reach_each_other_are_still_a_quorum() {
        let remains = Remains::of(&[answer(&THREE, "a", 2, 9), answer(&THREE, "b", 2, 9)]).unwrap();
        assert!(remains.check_quorum_is_lost().unwrap_err().text.contains("2 of 3 voters answer"));
        let remains = Remains::of(&[answer(&THREE, "a", 2, 9), answer(&THREE, "s", 2, 9)]).unwrap();
        assert_eq!((remains.check_quorum_is_lost(), remains.lost_voters()), (Ok(()), vec!["b", "c"]));
        assert_eq!(remains.successor().unwrap().name, "a", "a voter is preferred");
    }

    #[test]
    fn only_the_leader_of_a_voter_prevents_a_recovery() {
        let mut members = THREE;
        members[1].1 = "leader";
        assert!(Remains::of(&[answer(&members, "a", 2, 9)]).unwrap().check_quorum_is_lost().is_err());
        assert!(Remains::of(&[answer(&members, "s", 2, 9)]).unwrap().check_quorum_is_lost().is_ok());
    }

    #[test]
    fn the_newest_log_continues_and_not_the_longest() {
        let remains = Remains::of(&[answer(&THREE, "a", 2, 20), answer(&THREE, "s", 3, 12)]).unwrap();
        let successor = remains.successor().unwrap();
        assert_eq!(successor.name, "s");
        assert!(remains.loss(successor).contains("Writes that have reached only b and c would be lost"));
        let mut etcd = answer(&THREE, "a", 0, 13);
        etcd[0].release.clear();
        assert_eq!(Remains::of(&[etcd, answer(&THREE, "s", 3, 12)]).unwrap().successor().unwrap().name, "a");
    }

    #[test]
    fn nothing_is_recovered_while_a_disk_hangs() {
        let mut ahead = answer(&THREE, "a", 2, 9);
        let remains = |ahead: &[MemberStatus]| Remains::of(&[ahead.to_vec(), answer(&THREE, "s", 2, 10)]).unwrap();
        assert_eq!(remains(&ahead).check_disks(), Ok(()));
        ahead[0].problems.push(actd_client::admin::problems::Problem::new(&DISK_HANGS, String::new(), ""));
        assert!(
            remains(&ahead)
                .check_disks()
                .unwrap_err()
                .text
                .starts_with("a may have acknowledged writes only in memory")
        );
    }

    #[test]
    fn half_of_the_voters_have_all_acknowledged_writes() {
        let remains = Remains::of(&[answer(&THREE[..2], "a", 2, 9)]).unwrap();
        assert!(remains.loss(remains.successor().unwrap()).contains("No acknowledged write would be lost"));
    }
}
