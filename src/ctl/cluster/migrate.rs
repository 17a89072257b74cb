//! The command `cluster`: replaces the members of a running cluster one after another, for example etcd members with
//! actd members.

use std::{
    ffi::{OsStr, OsString},
    time::Duration,
};

use actd_cli::{Command, Exit, Task, connect::Target, exit::write, http::get, names::printable};
use actd_client::{
    Client,
    pb::etcdserverpb::{
        DowngradeRequest, HashKvRequest, Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
        MemberRemoveRequest, MoveLeaderRequest, StatusRequest, downgrade_request::DowngradeAction,
    },
};
use actd_replica::peer::client::Versions;
use actd_store::cluster::bootstrap::InitialCluster;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::restart_plan::RESTART_PLAN;
use crate::{connect::Call, keys::concurrency::run_program};

pub(crate) static CLUSTER: Command =
    Command::new("cluster", "Restarts or replaces the members of a running cluster, for example to migrate from etcd")
        .group(&[&MIGRATE, &FINISH, &RESTART_PLAN]);

static MIGRATE: Command = Command::new(
    "migrate <name>=<peer URL>... [-- program [args]]",
    "Replaces the members of a running cluster with those on the command line\n\n\
            Each new member is added as a learner. When it has caught up, it is promoted to a voting member, and an \
            old member is removed. Before each removal, the data of all members is compared. If the command is \
            interrupted, run it again.\n\n\
            The program must start the new member and exit. It gets the member's settings in the variables \
            ETCD_NAME, ETCD_INITIAL_CLUSTER and so on. Without a program, the command prints the settings and waits \
            until you have started the member.\n\n\
            Example:\n  \
            actdctl cluster migrate a1=http://10.0.0.4:2380 a2=http://10.0.0.5:2380 a3=http://10.0.0.6:2380",
)
.runs_program()
.remote(|| Task::new(migrate));

static FINISH: Command =
    Command::new("finish", "Enables the newest features, after which you cannot roll back to an older etcd")
        .remote(|| Task::new(finish));

/// Pause before a failed step is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(300);
/// How long to wait for a problem to disappear by itself. For example, the cluster refuses changes until a new member
/// is connected to all others.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for hashing the data of a member.
const HASH_TIMEOUT: Duration = Duration::from_secs(300);

/// The next change of the cluster's membership.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// Add a learner with this name.
    Add(String),
    /// Promote the learner with this ID and name to a voting member.
    Promote(u64, String),
    /// Remove the member with this ID.
    Remove(u64),
    Done,
}

/// Returns the next step towards a cluster that has only the wanted members. A new member is added before the old one
/// that it replaces is removed, so that the cluster always tolerates as many failures as before.
fn next_step(members: &[Member], wanted_cluster: &InitialCluster, leader: u64) -> Result<Step, String> {
    let name_of = |member: &Member| wanted_cluster.name_of(&member.peer_urls);
    if let Some(learner) = members.iter().find(|member| member.is_learner) {
        let name = name_of(learner)
            .ok_or_else(|| format!("the cluster has another learner, {:x}; promote or remove it first", learner.id))?;
        return Ok(Step::Promote(learner.id, name.to_owned()));
    }
    let mut old: Vec<&Member> = members.iter().filter(|member| name_of(member).is_none()).collect();
    let present: Vec<&str> = members.iter().filter_map(name_of).collect();
    let missing = wanted_cluster.names().find(|name| !present.contains(name));
    // Remove the leader last.
    old.sort_by_key(|member| member.id == leader);
    Ok(match (missing, old.first()) {
        (_, Some(old)) if members.len() > wanted_cluster.names().count() => Step::Remove(old.id),
        (Some(name), _) => Step::Add(name.to_owned()),
        (None, Some(old)) => Step::Remove(old.id),
        (None, None) => Step::Done,
    })
}

/// The error of a failed step.
enum Failure {
    /// The cluster has refused the step or does not respond. A retry may succeed.
    Refused(Status),
    Other(Exit),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Refused(status)
    }
}

impl From<actd_client::Error> for Failure {
    fn from(error: actd_client::Error) -> Self {
        Self::Refused(error.into())
    }
}

impl From<Exit> for Failure {
    fn from(exit: Exit) -> Self {
        Self::Other(exit)
    }
}

/// Errors after which a step is retried. Most of them disappear when a new member is connected to all others.
const TEMPORARY_ERRORS: [&str; 6] = [
    // An earlier request has added the member, but this step has read an outdated member list. Members with etcd 3.4
    // return their own list without asking the leader.
    "etcdserver: member ID already exist",
    "etcdserver: Peer URLs already exists",
    // An earlier request has removed the member, but its response was lost. The retry reads the new member list.
    "etcdserver: member not found",
    "etcdserver: unhealthy cluster",
    "etcdserver: re-configuration failed due to not enough started members",
    "etcdserver: rpc not supported for learner",
];
/// The error of a repeated promotion. The client library repeats the request if the response to the first one is lost.
const ALREADY_PROMOTED: &str = "etcdserver: can only promote a learner member";
const LEARNER_NOT_READY: &str = "etcdserver: can only promote a learner member which is in sync with leader";

fn is_temporary(status: &Status) -> bool {
    // Only connection errors have a root cause.
    actd_client::root_cause(status).is_some()
        || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
        || TEMPORARY_ERRORS.contains(&status.message())
}

struct Migration {
    call: Call,
    target: Target,
    wanted_cluster: InitialCluster,
    program: Vec<OsString>,
    /// ID of the learner that is being promoted.
    current_learner: Option<u64>,
    /// Time at which `current_learner` was set.
    current_learner_since: Instant,
    /// ID of the member whose removal was requested last.
    removed_member: Option<u64>,
}

async fn migrate(call: Call) -> Result<(), Exit> {
    let pairs: Vec<String> = (0..call.given.args.len()).map(|i| call.given.arg(i)).collect();
    if pairs.is_empty() {
        return Err(Exit::bad_args("list the members that the cluster should have, as in a1=http://10.0.0.4:2380"));
    }

    let wanted_cluster = InitialCluster::parse(&pairs.join(",")).map_err(|e| Exit::bad_args(e.to_string()))?;
    let (target, program) = (call.target().await?, call.given.program.clone().unwrap_or_default());
    let mut migration = Migration {
        call,
        target,
        wanted_cluster,
        program,
        current_learner: None,
        current_learner_since: Instant::now(),
        removed_member: None,
    };
    let mut last_success = Instant::now();
    loop {
        match migration.step().await {
            Ok(true) => return Ok(()),
            Ok(false) => last_success = Instant::now(),
            Err(Failure::Refused(status)) if is_temporary(&status) && last_success.elapsed() < RETRY_TIMEOUT => {
                sleep(RETRY_PAUSE).await;
            }
            Err(Failure::Refused(status)) => return Err(actd_client::Error::from(status).into()),
            Err(Failure::Other(exit)) => return Err(exit),
        }
    }
}

fn print_line(text: String) -> Result<(), Exit> {
    write(text + "\n")
}

impl Migration {
    /// The client logs in with its first request. So if a login times out, the step is retried.
    fn client_of(&self, members: &[&Member]) -> Result<Client, Exit> {
        let endpoints = members.iter().flat_map(|member| member.client_urls.clone()).collect();
        Ok(self.call.lazy_client(Target { endpoints, ..self.target.clone() })?.with_timeout(self.call.timeout()))
    }

    /// Executes the next step. Returns true if no step is left. Each step is chosen from the current member list. So a
    /// failed step can be retried, even if the cluster has executed it and only the response was lost.
    async fn step(&mut self) -> Result<bool, Failure> {
        let client = self.call.lazy_client(self.target.clone())?.with_timeout(self.call.timeout());
        let members = client.member_list(MemberListRequest { linearizable: true }).await?.members;
        // The next steps connect only to the current voting members, because removed members do not respond.
        let voters: Vec<&Member> = members.iter().filter(|member| !member.is_learner).collect();
        if let Some(new) = voters.iter().find(|member| member.client_urls.is_empty()) {
            let text = format!("member {:x} has not registered its client URLs yet", new.id);
            return Err(Status::unavailable(text).into());
        }
        self.target.endpoints = voters.iter().flat_map(|member| member.client_urls.clone()).collect();
        let leader = client.status(StatusRequest {}).await?.leader;
        match next_step(&members, &self.wanted_cluster, leader).map_err(Exit::failed)? {
            Step::Add(name) => {
                let peer_urls = self.wanted_cluster.urls_of(&name).to_vec();
                let added = client.member_add(MemberAddRequest { peer_urls, is_learner: true }).await?;
                print_line(format!("Added {name} ({:x}) as a learner.", added.member.unwrap_or_default().id))?;
            }
            Step::Promote(id, name) => self.promote(&client, &members, id, &name).await?,
            Step::Remove(id) => {
                self.compare_data(&voters).await?;
                if id == leader {
                    self.replace_leader(&voters, id).await?;
                }
                let name = members.iter().find(|member| member.id == id).map_or("", |member| &member.name);
                // Print this line only once. The request may be repeated, because the removed member may stop before it
                // responds.
                if self.removed_member.replace(id) != Some(id) {
                    print_line(format!("Removing {} ({id:x}).", printable(name)))?;
                }
                client.member_remove(MemberRemoveRequest { id }).await?;
            }
            Step::Done => {
                self.compare_data(&voters).await?;
                print_line("The migration is complete. All members have the same data.".to_owned())?;
                self.print_kept_version().await?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Promotes a learner if it has all data. Otherwise pauses, and the next step tries again. The first call for a
    /// learner also starts it or prints its settings, unless it is running already.
    async fn promote(&mut self, client: &Client, members: &[Member], id: u64, name: &str) -> Result<(), Failure> {
        if self.current_learner != Some(id) {
            self.wait_until_listed(members, id).await?;
            (self.current_learner, self.current_learner_since) = (Some(id), Instant::now());
            let is_running = members.iter().any(|member| member.id == id && !member.name.is_empty());
            if !is_running {
                self.start_learner(members, id, name).await?;
            }
        }
        let promoted = client.member_promote(MemberPromoteRequest { id }).await.map(drop);
        match promoted.or_else(|status| if status.message() == ALREADY_PROMOTED { Ok(()) } else { Err(status) }) {
            Ok(()) => print_line(format!("{name} has caught up and is now a voting member."))?,
            Err(status) if status.message() == LEARNER_NOT_READY => {
                let is_running = members.iter().any(|member| member.id == id && !member.name.is_empty());
                if !self.program.is_empty() && !is_running && self.current_learner_since.elapsed() > RETRY_TIMEOUT {
                    let text = format!("{name} has not joined the cluster, although it was started; check its log");
                    return Err(Exit::failed(text).into());
                }
                sleep(RETRY_PAUSE).await;
            }
            Err(status) => return Err(status.into()),
        }
        Ok(())
    }

    /// Waits until all voting members have the learner `id` in their lists. A new member compares its settings with the
    /// list of the first member that answers, and exits if it is missing there.
    async fn wait_until_listed(&self, members: &[Member], id: u64) -> Result<(), Failure> {
        for voter in members.iter().filter(|member| !member.is_learner) {
            let list = self.client_of(&[voter])?.member_list(MemberListRequest { linearizable: false }).await?;
            if !list.members.iter().any(|member| member.id == id) {
                return Err(Status::unavailable(format!(
                    "{} has not applied the last change yet",
                    printable(&voter.name)
                ))
                .into());
            }
        }
        Ok(())
    }

    async fn start_learner(&self, members: &[Member], id: u64, name: &str) -> Result<(), Exit> {
        let pairs = members.iter().flat_map(|member| {
            let name = if member.id == id { name } else { &member.name };
            member.peer_urls.iter().map(move |url| format!("{name}={url}"))
        });
        let (cluster, urls) = (pairs.collect::<Vec<_>>().join(","), self.wanted_cluster.urls_of(name).join(","));
        let variables = [
            ("ETCD_NAME", name),
            ("ETCD_INITIAL_CLUSTER", &cluster),
            ("ETCD_INITIAL_CLUSTER_STATE", "existing"),
            ("ETCD_INITIAL_ADVERTISE_PEER_URLS", &urls),
        ];
        if self.program.is_empty() {
            let settings: String = variables.iter().map(|(name, value)| format!("{name}={value:?}\n")).collect();
            return print_line(format!("Start {name} with an empty data directory and these settings:\n{settings}"));
        }
        run_program(&self.program, &variables.map(|(name, value)| (name, OsStr::new(value)))).await
    }

    /// Makes a new member the leader, so that writes are not interrupted when the old leader is removed.
    async fn replace_leader(&self, voters: &[&Member], leader: u64) -> Result<(), Failure> {
        let is_new =
            |member: &&&Member| member.id != leader && self.wanted_cluster.name_of(&member.peer_urls).is_some();
        let old = voters.iter().filter(|member| member.id == leader).copied().collect::<Vec<_>>();
        if let Some(new) = voters.iter().find(is_new) {
            self.client_of(&old)?.move_leader(MoveLeaderRequest { target_id: new.id }).await?;
            print_line(format!("{} is the new leader.", printable(&new.name)))?;
        }
        Ok(())
    }

    /// Compares the data of all members by hash. If the data differs, repeats the comparison for a while, then fails.
    async fn compare_data(&self, voters: &[&Member]) -> Result<(), Failure> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let (mut revision, mut hashes) = (0, Vec::new());
            for member in voters {
                let client = self.client_of(&[member])?;
                if let Err(status) = client.status(StatusRequest {}).await {
                    return Err(Status::unavailable(format!(
                        "{} does not answer: {}",
                        printable(&member.name),
                        status.message()
                    ))
                    .into());
                }
                let client = client.with_timeout(Some(HASH_TIMEOUT));
                match client.hash_kv(HashKvRequest { revision }).await {
                    Ok(found) => {
                        // Hash the data of all other members at the revision of the first member.
                        revision = found
                            .header
                            .map_or(revision, |header| if revision == 0 { header.revision } else { revision });
                        hashes.push((printable(&member.name), found.hash, found.compact_revision));
                    }
                    // The member has not applied this revision yet, or has compacted it already. Add an impossible
                    // result, so that the comparison fails and is repeated.
                    Err(status) if status.code() == Code::OutOfRange => hashes.push((printable(&member.name), 0, -1)),
                    Err(status) => return Err(status.into()),
                }
            }
            if hashes.iter().all(|(_, hash, compacted)| (*hash, *compacted) == (hashes[0].1, hashes[0].2)) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let text = format!(
                    "the members' data differs, so no member was removed: {hashes:?} (name, hash, oldest revision)"
                );
                return Err(Exit::failed(text).into());
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Prints a hint if the cluster version is still that of an older release. Members of that release can join the
    /// cluster until the version is raised.
    async fn print_kept_version(&self) -> Result<(), Exit> {
        let answer = get(self.call.timeout(), &self.target, None, "/version").await?;
        let versions: Versions = serde_json::from_slice(&answer).map_err(|e| Exit::failed(format!("/version: {e}")))?;
        if versions.release() == versions.reported_release {
            return Ok(());
        }
        print_line(format!(
            "The cluster stays at version {}, so that you can roll back to that release. To use all new features, run \
             `actdctl cluster finish`.",
            versions.reported_release
        ))
    }
}

async fn finish(call: Call) -> Result<(), Exit> {
    let client = call.client_with_timeout().await?;
    let request = DowngradeRequest { action: DowngradeAction::Cancel as i32, ..Default::default() };
    let (version, release) = (client.downgrade(request).await?.version, client.status(StatusRequest {}).await?.version);
    if !release.starts_with(&format!("{version}.")) {
        return Err(Exit::failed(format!(
            "the cluster stays at version {version}, because a member runs an older release or does not answer"
        )));
    }
    print_line(format!("The cluster is at version {version}."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, is_learner: bool) -> Member {
        Member { id, peer_urls: vec![format!("http://h:{id}")], is_learner, ..Default::default() }
    }

    #[test]
    fn members_are_replaced_one_after_another() {
        let wanted_cluster = InitialCluster::parse("a4=http://h:4,a5=http://h:5,a6=http://h:6").unwrap();
        let (mut members, mut leader) = (vec![member(1, false), member(2, false), member(3, false)], 1);
        let mut steps = Vec::new();
        loop {
            let step = next_step(&members, &wanted_cluster, leader).unwrap();
            match &step {
                Step::Add(name) => members.push(member(name[1..].parse().unwrap(), true)),
                Step::Promote(id, _) => members.iter_mut().find(|member| member.id == *id).unwrap().is_learner = false,
                Step::Remove(id) => {
                    members.retain(|member| member.id != *id);
                    leader = if *id == leader { 4 } else { leader };
                }
                Step::Done => break,
            }
            assert!(members.iter().filter(|member| !member.is_learner).count() >= 3);
            steps.push(step);
        }
        let replace = |old, new: u64| {
            let name = format!("a{new}");
            [Step::Add(name.clone()), Step::Promote(new, name), Step::Remove(old)]
        };
        assert_eq!(steps, [replace(2, 4), replace(3, 5), replace(1, 6)].concat());
        members.push(member(9, true));
        assert!(next_step(&members, &wanted_cluster, 4).unwrap_err().contains("another learner, 9"));
    }
}
