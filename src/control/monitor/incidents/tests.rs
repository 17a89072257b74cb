//! Lets the recorders of three members observe a cluster, and checks the story that their logs tell.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::admin::{
    incidents::{Kind, Story},
    problems::{self as kinds, Problem, ProblemKind},
};
use actd_replica::raft::{ChangeCause, LeaderChange};
use actd_store::{
    apply::View,
    cluster::{Change, Member},
    mvcc::test_support::TestStore,
    storage::WriteBatch,
};

use super::{log::RECORDS_MAX, *};
use crate::monitor::{
    files::IncidentsFile,
    problems::{Current, MemberObservation, Observation, Strength},
};

const START_MS: u64 = 1_800_000_000_000;
const HOUR_MS: i64 = 3_600_000;

/// The members m1 to m3.
struct Cluster {
    recorders: Vec<Recorder>,
    /// By how much the clock of each member is ahead.
    clocks: [i64; 3],
    second: u64,
    view: View,
    /// The members that observe nothing, because they are frozen or have ended. The others miss them.
    gone: Vec<u64>,
    /// The problems of each member, with their details.
    problems: Vec<(u64, &'static ProblemKind, &'static str)>,
}

fn member(id: u64) -> Member {
    Member { id, name: format!("m{id}"), peer_urls: vec![format!("http://m{id}:2380")], ..Member::default() }
}

fn start_process(mut log: Log, id: u64, name: &str, now_ms: u64) -> Recorder {
    log.record_start(id, name, now_ms);
    Recorder::new(log.into(), id, name)
}

impl Cluster {
    /// Returns a cluster that has run for ten seconds.
    fn new(clocks: [i64; 3]) -> Self {
        let (recorders, gone, problems) = Default::default();
        let mut cluster = Self { recorders, clocks, second: 0, view: View::empty(), gone, problems };
        for id in 1..=3 {
            cluster.change(Change::Add(member(id)));
            cluster.recorders.push(start_process(Log::default(), id, &format!("m{id}"), cluster.time_of(id)));
        }
        cluster.pass(10);
        cluster
    }

    fn change(&mut self, change: Change) {
        self.view.members.apply(change, 1, &mut WriteBatch::default()).unwrap();
    }

    fn time_of(&self, id: u64) -> u64 {
        (START_MS + 1000 * self.second).saturating_add_signed(self.clocks[id as usize - 1])
    }

    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.second += 1;
            let running: Vec<u64> = (1..=3).filter(|id| !self.gone.contains(id)).collect();
            running.into_iter().for_each(|id| self.observe(id));
        }
    }

    fn observe(&mut self, own_id: u64) {
        let (now_ms, uptime) = (self.time_of(own_id), Duration::from_secs(self.second));
        let problems_of = |id| self.problems.iter().filter(move |problem| problem.0 == id);
        let observed = |id| MemberObservation {
            id,
            name: format!("m{id}"),
            is_connected: !self.gone.contains(&id),
            problems: problems_of(id).map(|p| p.1.id.to_owned()).filter(|id| id == kinds::DISK_HANGS.id).collect(),
            ..MemberObservation::default()
        };
        let (members, unix_time) = ((1..=3).map(observed).collect(), Duration::from_millis(now_ms));
        let now = Observation { uptime, unix_time, own_id, members, ..Observation::default() };
        let mut problems: Vec<_> = problems_of(own_id).map(|p| Problem::new(p.1, String::new(), p.2)).collect();
        let missing = [None, Some(&kinds::MEMBER_AWAY), Some(&kinds::NO_QUORUM)][self.gone.len()];
        problems.extend(missing.map(|kind| Problem::new(kind, String::new(), "")));
        let recorder = &mut self.recorders[own_id as usize - 1];
        recorder.on_time(uptime, now_ms);
        let current = problems.into_iter().map(|problem| {
            let size = problem.text.rsplit(' ').next().and_then(|ms| ms.parse().ok()).unwrap_or(0);
            Current { problem, age: Duration::ZERO, strength: Strength { has_clear_cause: true, size } }
        });
        recorder.on_problems(&Vec::from_iter(current), &now);
        if let Some(revision) = recorder.on_view(&self.view, true, now_ms)
            && let Some(prefix) = deleted_prefix(&self.view.kv, revision)
        {
            recorder.on_deletion_located(revision, &prefix);
        }
        if self.second.is_multiple_of(10) {
            recorder.mark_alive(now_ms);
        }
    }

    /// Starts a member again with its file.
    fn restart(&mut self, id: u64) {
        let (log, is_complete) = Log::decode(self.recorders[id as usize - 1].log().encode().as_bytes());
        assert!(is_complete);
        self.recorders[id as usize - 1] = start_process(log, id, &format!("m{id}"), self.time_of(id));
        self.gone.retain(|gone| *gone != id);
    }

    fn sees_leader(&mut self, id: u64, (from, to, term): (u64, u64, u64), cause: ChangeCause) {
        let change = LeaderChange { term, from, to, is_next_term: true, cause, at: Instant::now() };
        let now_ms = self.time_of(id);
        self.recorders[id as usize - 1].on_leader_change(&change, now_ms, &self.view.members);
    }

    fn story(&self, since_second: u64, shows_names: bool) -> Story {
        let now_ms = START_MS + 1000 * self.second;
        let account = |id: u64| {
            let log = Log::clone(self.recorders[id as usize - 1].log());
            let answer = Some(Answer { member_id: id, now_ms: self.time_of(id), log });
            let answer = answer.filter(|_| !self.gone.contains(&id)).ok_or_else(|| "no answer".to_owned());
            Account { name: format!("m{id}"), received_ms: now_ms, answer }
        };
        tell((1..=3).map(account).collect(), START_MS + 1000 * since_second, now_ms, shows_names)
    }

    /// Returns the seconds, the id and the witnesses of each incident after the start.
    fn told(&self) -> Vec<String> {
        let second = |time_ms: u64| ((time_ms - START_MS) / 1000).to_string();
        let incidents = self.story(5, true).incidents.into_iter();
        let lines = incidents.map(|incident| {
            let (start, end) = (second(incident.start_ms), incident.end_ms.map(second).unwrap_or_default());
            format!("{start}-{end} {} {}", incident.id, incident.seen_by.join(","))
        });
        lines.collect()
    }

    fn texts(&self, shows_names: bool) -> Vec<String> {
        self.story(5, shows_names).incidents.into_iter().map(|incident| incident.text).collect()
    }
}

#[test]
fn each_incident_is_told_once_whatever_the_clocks_say() {
    for clocks in [[0; 3], [0, HOUR_MS, -24 * HOUR_MS]] {
        let mut cluster = Cluster::new(clocks);
        cluster.problems = (1..=3).map(|id| (id, &kinds::STORE_FULL, "")).collect();
        cluster.pass(10);
        cluster.problems = vec![(2, &kinds::DISK_HANGS, "for 9 s")];
        cluster.pass(10);
        (cluster.problems, cluster.gone) = (Vec::new(), vec![3]);
        cluster.pass(10);
        cluster.gone.clear();
        cluster.pass(10);
        assert_eq!(cluster.told(), ["11-21 store_full m1,m2,m3", "21-31 disk_hangs m1,m2,m3", "30-41 frozen m1,m2,m3"]);
        assert_eq!(cluster.texts(true)[1], "m2: The disk is not responding: for 9 s");
        assert_eq!(cluster.story(35, true).incidents.len(), 1);
    }
}

#[test]
fn a_crash_is_told_by_the_others_and_explained_after_the_restart() {
    let mut cluster = Cluster::new([0; 3]);
    cluster.problems = vec![(2, &kinds::DISK_HANGS, "")];
    cluster.pass(15);
    (cluster.problems, cluster.gone) = (Vec::new(), vec![2]);
    cluster.pass(20);
    assert_eq!(cluster.told(), ["11-26 disk_hangs m1,m3", "26- member_away m1,m3"]);
    assert_eq!(cluster.story(0, true).members[1].error.as_deref(), Some("no answer"));
    cluster.restart(2);
    cluster.pass(5);
    assert_eq!(cluster.told(), ["11-26 disk_hangs m1,m2,m3", "26-45 crashed m1,m2,m3"]);
}

#[test]
fn a_short_outage_of_the_leader_begins_with_its_crash() {
    let mut cluster = Cluster::new([0; 3]);
    cluster.pass(8);
    cluster.sees_leader(1, (2, 3, 6), ChangeCause::Crash);
    cluster.pass(1);
    cluster.restart(2);
    assert_eq!(cluster.told(), ["18-18 crash m1", "18-19 crashed m2"]);
}

#[test]
fn a_crash_that_the_others_notice_late_keeps_its_own_time() {
    let mut cluster = Cluster::new([0; 3]);
    cluster.pass(12);
    cluster.gone = vec![2, 3];
    cluster.pass(97);
    cluster.restart(3);
    cluster.sees_leader(1, (2, 3, 6), ChangeCause::Crash);
    cluster.pass(5);
    cluster.restart(2);
    let crash =
        cluster.story(5, true).incidents.into_iter().find(|incident| incident.text.starts_with("m2 exited")).unwrap();
    assert!((20_000..=23_000).contains(&(crash.start_ms - START_MS)), "{:?}", cluster.told());
}

#[test]
fn a_problem_is_told_at_its_worst_also_if_it_returns() {
    let mut cluster = Cluster::new([0; 3]);
    for details in ["300", "2500", "62", "", "700", ""] {
        cluster.problems = Vec::from_iter((!details.is_empty()).then_some((1, &kinds::DISK_SLOW, details)));
        cluster.pass(5);
    }
    assert_eq!(cluster.texts(true), ["m1: The disk is slow: 2500"]);
}

#[test]
fn a_full_store_is_told_with_its_writer_if_one_member_knows_it() {
    let mut cluster = Cluster::new([0; 3]);
    for (id, details) in [(1, "25 MiB"), (2, "25 MiB, mostly written by alice"), (3, "25 MiB")] {
        cluster.problems.push((id, &kinds::STORE_FULL, details));
        cluster.pass(1);
    }
    assert_eq!(cluster.texts(true), ["The store is full (NOSPACE alarm): 25 MiB, mostly written by alice"]);
}

#[test]
fn an_outage_of_all_members_is_told_as_one() {
    let mut cluster = Cluster::new([0; 3]);
    cluster.pass(10);
    cluster.gone = vec![1, 2, 3];
    for id in 1..=3 {
        cluster.pass(10);
        cluster.restart(id);
    }
    assert!(cluster.told().contains(&"20-30 all_down m1,m2,m3".to_owned()), "{:?}", cluster.told());
}

#[test]
fn a_clean_stop_is_no_crash_and_an_unseen_end_is_no_end() {
    let mut cluster = Cluster::new([0; 3]);
    cluster.problems = vec![(1, &kinds::DISK_SLOW, "")];
    cluster.pass(5);
    let now_ms = cluster.time_of(1);
    cluster.recorders[0].mark_stopped(now_ms);
    (cluster.problems, cluster.gone) = (Vec::new(), vec![1]);
    cluster.pass(5);
    cluster.restart(1);
    cluster.pass(5);
    assert_eq!(cluster.told(), ["11-15 disk_slow m1", "15-20 stopped m1,m2,m3"]);
    assert!(cluster.texts(true)[0].contains("its end is unknown"));
}

#[test]
fn a_member_without_a_quorum_blames_nobody() {
    let mut cluster = Cluster::new([0; 3]);
    cluster.gone = vec![2, 3];
    cluster.pass(5);
    assert_eq!(cluster.told(), ["11- no_quorum m1"]);
}

#[test]
fn the_member_that_knows_best_names_the_cause_of_a_new_leader() {
    use ChangeCause::*;
    let mut cluster = Cluster::new([0; 3]);
    for (id, cause) in [(1, DiskFull), (2, Transfer), (3, Transfer)] {
        cluster.sees_leader(id, (1, 2, 5), cause);
    }
    cluster.pass(10);
    cluster.gone = vec![2];
    cluster.sees_leader(1, (2, 3, 6), Unknown);
    assert_eq!(cluster.told(), ["10-10 disk_full m1,m3", "20-20 unknown m1"]);
    cluster.sees_leader(3, (2, 3, 6), Silence);
    assert_eq!(cluster.told()[1], "20-20 silence m1,m3");
    cluster.pass(7_200);
    cluster.gone.clear();
    cluster.sees_leader(2, (2, 3, 6), Unknown);
    cluster.pass(1);
    let expected = "The leader changed from m2 to m3: the former leader's process was paused";
    assert_eq!(cluster.texts(true)[1], expected);
    let is_change = |incident: &actd_client::admin::incidents::Incident| incident.kind == Kind::Leader;
    assert!(!cluster.story(3_600, true).incidents.iter().any(is_change), "m2 has only learned of it now");
}

#[test]
fn changes_of_members_and_settings_are_told_once_although_a_member_learns_late() {
    let mut cluster = Cluster::new([0; 3]);
    let set = |cluster: &mut Cluster, id: u64| {
        let event = Event::Setting {
            text: "limit of /secret/".to_owned(),
            public_text: "a limit".to_owned(),
            old_value: String::new(),
        };
        let now_ms = cluster.time_of(id);
        cluster.recorders[id as usize - 1].on_event(event, now_ms);
    };
    cluster.gone = vec![3];
    cluster.change(Change::Add(Member { is_learner: true, ..member(4) }));
    cluster.pass(100);
    [1, 2].into_iter().for_each(|id| set(&mut cluster, id));
    cluster.pass(100);
    cluster.gone.clear();
    set(&mut cluster, 3);
    cluster.pass(10);
    cluster.change(Change::Promote(4));
    set(&mut cluster, 1);
    cluster.pass(1);
    cluster.change(Change::Remove(4));
    cluster.pass(1);
    let all =
        ["11-11 added", "110-110 limit", "221-221 promoted", "222-222 removed"].map(|line| format!("{line} m1,m2,m3"));
    assert_eq!(cluster.told()[1..], [&all[0], &all[1], "220-220 limit m1", &all[2], &all[3]]);
    assert_eq!(
        cluster.texts(false)[2..],
        ["a limit", "a limit", "m4 became a voter", "m4 was removed from the cluster"]
    );
}

#[test]
fn mass_deletions_and_problems_name_keys_only_on_request() {
    let (mut cluster, mut store) = (Cluster::new([0; 3]), TestStore::new());
    let mut step = |change: &dyn Fn(&mut TestStore)| {
        change(&mut store);
        cluster.view.kv = Arc::new(store.store.view());
        cluster.pass(1);
    };
    let key = |prefix: &str, n: u32| format!("/secret/{prefix}/{n:03}");
    step(&|store| (0..200).for_each(|n| ["a", "b"].into_iter().for_each(|p| _ = store.put(&key(p, n), ""))));
    step(&|store| _ = store.delete(&key("a", 0), &key("a", 10)));
    (0..5).for_each(|_| step(&|_| ()));
    step(&|store| _ = store.delete(&key("b", 0), &key("b", 40)));
    step(&|_| ());
    step(&|store| _ = store.delete(&key("b", 40), &key("b", 150)));
    cluster.problems = vec![(1, &kinds::STORE_FULL, "most of it below /secret/\u{1b}")];
    cluster.pass(5);
    assert_eq!(cluster.told(), ["18-20 keys m1,m2,m3", "21- store_full m1"]);
    let deleted = "150 of 390 keys were deleted after revision 402";
    assert_eq!(cluster.texts(false), [deleted, kinds::STORE_FULL.title]);
    assert_eq!(cluster.texts(true)[0], format!("{deleted}, mostly below /secret/b/"));
    assert!(cluster.texts(true)[1].ends_with("below /secret/?"));
}

#[test]
fn problems_that_come_and_go_push_out_nothing_else() {
    let mut cluster = Cluster::new([0; 3]);
    let mut flap = |kind, times, pause| {
        for _ in 0..times {
            cluster.problems = vec![(1, kind, "")];
            cluster.pass(1);
            cluster.problems.clear();
            cluster.pass(pause);
        }
    };
    flap(&kinds::NO_LEADER, 1, 1);
    flap(&kinds::DISK_FILLS, 100, 5);
    flap(&kinds::DISK_SLOW, RECORDS_MAX + 10, 60);
    let story = cluster.story(5, true);
    let first: Vec<_> = story.incidents[..2].iter().map(|incident| (incident.id.as_str(), incident.count)).collect();
    assert_eq!(first, [("no_leader", 1), ("disk_fills", 100)]);
    assert_eq!(cluster.recorders[0].log().records.len(), RECORDS_MAX);
    assert!(story.members[0].dropped_until_ms.is_some() && story.members[1].dropped_until_ms.is_none());
}

#[test]
fn records_keep_their_age_when_a_clock_jumps() {
    for jump in [HOUR_MS, -HOUR_MS] {
        let mut cluster = Cluster::new([0; 3]);
        cluster.problems = (1..=3).map(|id| (id, &kinds::STORE_FULL, "")).collect();
        cluster.pass(10);
        cluster.clocks[1] = jump;
        cluster.pass(10);
        cluster.problems.clear();
        cluster.pass(1);
        assert_eq!(cluster.told(), ["11-31 store_full m1,m2,m3", "21-21 clock_jumped m2"]);
        assert_eq!(cluster.story(0, true).members[1].recorded_since_ms, Some(START_MS));
    }
}

#[test]
fn a_damaged_file_loses_only_the_damaged_line() {
    let mut cluster = Cluster::new([0; 3]);
    cluster.problems = vec![(1, &kinds::DISK_SLOW, ""), (1, &kinds::STORE_FULL, "")];
    cluster.pass(1);
    let content = cluster.recorders[0].log().encode().into_bytes();
    for position in 0..content.len() {
        let mut damaged = content.clone();
        damaged[position] ^= 0x80;
        let (log, is_complete) = Log::decode(&damaged);
        // Without its line feed, a line takes the next one with it.
        assert!(!is_complete && log.records.len() >= if content[position] == b'\n' { 1 } else { 2 }, "{position}");
        assert_eq!(log.header.dropped_until_ms.is_some(), log.header.is_valid(), "the story must mention the loss");
        let (log, _) = Log::decode(&content[..position]);
        let first = start_process(log, 1, "m1", START_MS).log().records.last().unwrap().id.clone();
        assert_eq!(first, if content[..position].contains(&b'}') { "crashed" } else { "started" });
    }

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("incidents");
    let (file, log) = IncidentsFile::open(path.clone());
    assert_eq!((log, std::fs::read_dir(dir.path()).unwrap().count()), (Log::default(), 0));
    assert!(file.save(cluster.recorders[0].log()));
    cluster.recorders[0].mark_alive(u64::MAX);
    file.mark_alive(cluster.recorders[0].log());
    assert_eq!(IncidentsFile::open(path.clone()).1.encode(), cluster.recorders[0].log().encode());
    std::fs::write(&path, "something else").unwrap();
    assert_eq!(IncidentsFile::open(path.clone()).1, Log::default());
    assert_eq!(std::fs::read(path.with_extension("damaged")).unwrap(), b"something else");
}

#[test]
fn a_clean_stop_or_a_long_run_ends_a_row_of_crashes() {
    let mut now_ms = 1_000;
    let mut recorder = start_process(Log::default(), 1, "a", now_ms);
    let runs = [(5, false), (5, false), (5, false), (3_600, false), (5, false), (5, true), (5, false)];
    let counts = runs.map(|(seconds, is_stopped)| {
        now_ms += 1_000 * seconds;
        if is_stopped {
            recorder.mark_stopped(now_ms)
        } else {
            recorder.mark_alive(now_ms)
        }
        recorder = start_process(Log::clone(recorder.log()), 1, "a", now_ms);
        recorder.log().crashes_in_a_row()
    });
    assert_eq!(counts, [1, 2, 3, 1, 2, 0, 1]);
}

#[test]
fn a_late_report_of_a_hanging_disk_continues_the_last_record_that_was_saved() {
    let hang = |start_ms| Record::new(Kind::Problem, kinds::DISK_HANGS.id, kinds::DISK_HANGS.severity, start_ms, "");
    let own = Record { rank: 1, is_cut_short: true, ..hang(START_MS) };
    let now_ms = START_MS + 60_000;
    let accounts = [own, hang(START_MS + 4_500)].map(|record| {
        let answer = Answer { member_id: 0, now_ms, log: Log { records: vec![record], ..Log::default() } };
        Account { name: String::new(), received_ms: now_ms, answer: Ok(answer) }
    });
    assert_eq!(tell(accounts.into(), 0, now_ms, true).incidents.len(), 1);
}
