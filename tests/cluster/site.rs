//! Members with `--initial-cluster-state=auto` behind the relay, and what an operator does with them. A [`Site`]
//! remembers each write that was acknowledged, so that every test can end with [`Site::check`].

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use actd_client::pb::etcdserverpb::{MemberListRequest, PutRequest, RangeRequest};
use common::eventually_async;
use tokio::time::timeout;

use crate::cluster::{members::Member, relay::Network};

/// Time limit for one call to a member that may not serve.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The members m0, m1 and so on. Their IDs change when they are replaced, so the relay knows them by their positions.
pub struct Site {
    pub members: Vec<Member>,
    pub network: Network,
    /// The keys of all acknowledged writes.
    pub acknowledged: BTreeSet<String>,
}

impl Site {
    /// Prepares `count` members, of which the first `founders` are in the `--initial-cluster` of all. Starts none.
    pub fn prepare(count: usize, founders: usize, flags: &[&str]) -> Self {
        let network = Network::default();
        let new = |i| Member::new(format!("m{i}"), &std::env::temp_dir(), &network, program(), Vec::new());
        let mut members: Vec<Member> = (0..count).map(new).collect();
        let initial: Vec<String> = members[..founders].iter().map(Member::name_and_url).collect();
        for (i, member) in members.iter_mut().enumerate() {
            member.set_id(i as u64);
            member.add_flag(&format!("--initial-cluster={}", initial.join(",")));
            ["--initial-cluster-state=auto", "--bcrypt-cost=4"].iter().chain(flags).for_each(|f| member.add_flag(f));
        }
        Self { members, network, acknowledged: BTreeSet::new() }
    }

    /// Like [`Self::prepare`], but starts the founders and waits until they serve.
    pub async fn start(count: usize, founders: usize, flags: &[&str]) -> Self {
        let mut site = Self::prepare(count, founders, flags);
        site.members[..founders].iter_mut().for_each(Member::start);
        for i in 0..founders {
            site.wait_until_serving(i).await;
        }
        site
    }

    /// Kills a member, and deletes its data directory.
    pub fn wipe(&mut self, i: usize) {
        self.members[i].kill();
        self.members[i].wipe();
    }

    /// Creates the data directory of the member `i` from a snapshot file.
    pub fn restore(&self, i: usize, file: impl AsRef<Path>) {
        let (member, all) = (&self.members[i], self.members.iter().map(Member::name_and_url).collect::<Vec<_>>());
        let flags = [
            format!("--name={}", member.name),
            format!("--data-dir={}", member.data_dir().display()),
            format!("--initial-cluster={}", all.join(",")),
            format!("--initial-advertise-peer-urls={}", member.peer_url()),
        ];
        let file = file.as_ref().to_string_lossy();
        let args: Vec<&str> =
            ["snapshot", "restore", &file].into_iter().chain(flags.iter().map(String::as_str)).collect();
        self.actdctl(i, &args, "").expect("the snapshot is restored");
    }

    /// Cuts all links between these members and the others.
    pub fn cut_off(&self, side: &[usize]) {
        let (side, others): (Vec<u64>, Vec<u64>) =
            (0..self.members.len() as u64).partition(|i| side.contains(&(*i as usize)));
        self.network.split(&side, &others);
    }

    /// Tries once to write a new key through the member `i`.
    pub async fn try_write(&mut self, i: usize) -> Result<(), String> {
        let key = format!("key/{}", self.acknowledged.len());
        let mut kv = self.members[i].client().kv;
        let put = kv.put(PutRequest { key: key.clone().into(), ..PutRequest::default() });
        timeout(CALL_TIMEOUT, put).await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
        self.acknowledged.insert(key);
        Ok(())
    }

    /// Writes `count` new keys through the member `i`, and waits until each one is acknowledged.
    pub async fn write(&mut self, i: usize, count: usize) {
        for _ in 0..count {
            eventually_async(async || self.try_write(i).await).await;
        }
    }

    /// Returns the keys that a linearizable read through the member `i` finds, or why it does not serve.
    pub async fn read(&self, i: usize) -> Result<BTreeSet<String>, String> {
        let mut kv = self.members[i].client().kv;
        let range = kv.range(RangeRequest { key: "key/".into(), range_end: "key0".into(), ..RangeRequest::default() });
        let found = timeout(CALL_TIMEOUT, range).await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
        let records = found.into_inner().kvs.into_iter().map(|raw| raw.decode_record().expect("a valid record"));
        Ok(records.map(|record| String::from_utf8_lossy(&record.key).into_owned()).collect())
    }

    pub async fn wait_until_serving(&self, i: usize) {
        eventually_async(async || self.read(i).await.map_err(|e| format!("m{i} does not serve: {e}"))).await;
    }

    /// Waits until the member `i` lists exactly these members, sorted by name. The names of learners end with `?`.
    pub async fn wait_for_members(&self, i: usize, expected: &str) {
        eventually_async(async || {
            let mut cluster = self.members[i].client().cluster;
            let list = timeout(CALL_TIMEOUT, cluster.member_list(MemberListRequest { linearizable: true })).await;
            let members = list.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?.into_inner().members;
            let mut names: Vec<String> =
                members.into_iter().map(|member| member.name + if member.is_learner { "?" } else { "" }).collect();
            names.sort_unstable();
            (names.join(" ") == expected).then_some(()).ok_or_else(|| format!("expected {expected}, found {names:?}"))
        })
        .await;
    }

    /// Returns the ID that the member `i` has in its cluster now.
    pub async fn id_of(&self, i: usize) -> u64 {
        let status = eventually_async(async || self.members[i].status().await.ok_or("no status")).await;
        status.header.expect("a header").member_id
    }

    pub async fn wait_for_log(&self, i: usize, text: &str) {
        let is_logged = || self.members[i].log().contains(text);
        eventually_async(async || is_logged().then_some(()).ok_or_else(|| format!("m{i} does not log {text:?}"))).await;
    }

    /// Waits until `actdctl doctor` prints `text` for the member `i`. Returns all that it has printed.
    pub async fn wait_for_doctor(&self, i: usize, text: &str) -> String {
        eventually_async(async || {
            let printed = self.actdctl(i, &["doctor"], "").unwrap_or_else(|printed| printed);
            // A long headline continues on the next line.
            let printed = printed.replace(":\n         ", ": ");
            if printed.contains(text) { Ok(printed) } else { Err(format!("expected {text:?} in: {printed}")) }
        })
        .await
    }

    /// Returns the command `actdctl` for the member `i`.
    pub fn actdctl_command(&self, i: usize, args: &[&str]) -> Command {
        let mut command = Command::new(program().with_file_name("actdctl"));
        command.args(["--endpoints", &self.members[i].endpoint()]).args(args);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs `actdctl` for the member `i` with this input. Returns all that it has printed, as an error if it has
    /// failed.
    pub fn actdctl(&self, i: usize, args: &[&str], input: &str) -> Result<String, String> {
        common::run_with_input(&mut self.actdctl_command(i, args), input)
    }

    /// Writes once more through each member that serves, and then checks that each of them has all acknowledged writes.
    /// So they also belong to one cluster. Returns their positions.
    pub async fn check(&mut self) -> Vec<usize> {
        let running = (0..self.members.len()).filter(|i| self.members[*i].is_running());
        let reads = running.map(async |i| self.read(i).await.ok().map(|_| i));
        let serving: Vec<usize> = futures_util::future::join_all(reads).await.into_iter().flatten().collect();
        for i in &serving {
            self.write(*i, 1).await;
        }
        for i in &serving {
            let found = eventually_async(async || self.read(*i).await).await;
            let missing = self.acknowledged.difference(&found).count();
            assert_eq!(missing, 0, "m{i} lacks {missing} of {} acknowledged writes", self.acknowledged.len());
        }
        serving
    }
}

fn program() -> PathBuf {
    common::server_under_test()
}
