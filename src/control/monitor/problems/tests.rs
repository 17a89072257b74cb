use std::time::Duration;

use actd_client::admin::{
    links::{Link, LinkCause, LinkFault},
    problems::{self as kinds, PROBLEM_KINDS, Problem, Severity},
};
use actd_kit::web::refusals;
use actd_replica::peer::Obstacle;
use actd_store::{cluster::repair::Replacement, memory_need::MemoryNeed};

use super::{Detector, MemberObservation, MemoryObservation, Observation, settings::CommonFlags, silence::Silences};
use crate::{
    guard::{DiskFault, disks::DiskObservation},
    monitor::diagnosis::tests::{kernel, thread},
};

/// The ids of the members in these tests. Member 1 is the one that looks for problems.
const NAMES: [(u64, &str); 3] = [(1, "a"), (2, "b"), (3, "c")];

/// A healthy cluster of three members, led by member 1.
pub(crate) fn healthy() -> Observation {
    let member = |(id, name): (u64, &str)| MemberObservation {
        id,
        name: name.to_owned(),
        has_started: true,
        is_connected: true,
        matched: Some(100),
        release: Some("0.1.0".to_owned()),
        ..MemberObservation::default()
    };
    Observation {
        unix_time: Duration::from_secs(1_800_000_000),
        own_id: 1,
        has_joined: true,
        leader: 1,
        members: NAMES.map(member).to_vec(),
        last_index: 100,
        commit: 100,
        quota_bytes: Some(2 << 30),
        ..Observation::default()
    }
}

/// A detector with a clock.
#[derive(Default)]
struct Run {
    detector: Detector,
    seconds: u64,
}

impl Run {
    /// Observes the same state each second, for `seconds`. Returns the problems at the end.
    fn observe(&mut self, seconds: u64, observation: &Observation) -> Vec<Problem> {
        let mut problems = Vec::new();
        for _ in 0..seconds {
            self.seconds += 1;
            let time = Duration::from_secs(self.seconds);
            let now = Observation { uptime: time, unix_time: observation.unix_time + time, ..observation.clone() };
            problems = self.detector.update(&now);
        }
        problems
    }
}

fn ids(problems: &[Problem]) -> Vec<&str> {
    problems.iter().map(|problem| problem.id.as_str()).collect()
}

/// Checks that a healthy cluster has no problems, that the change causes exactly `expected` within five seconds, and
/// that the problem is gone three seconds after its end. Returns the text of the first problem.
fn check(expected: &[&str], change: impl FnOnce(&mut Observation)) -> String {
    let mut run = Run::default();
    assert_eq!(ids(&run.observe(60, &healthy())), [""; 0]);
    let mut changed = healthy();
    change(&mut changed);
    let problems = run.observe(4, &changed);
    assert_eq!(ids(&problems), expected);
    assert_eq!(ids(&run.observe(3, &healthy())), [""; 0], "{expected:?} did not end");
    problems[0].text.clone()
}

#[test]
fn members_that_are_not_connected() {
    let disconnect = |now: &mut Observation, names: &[&str]| {
        now.members.iter_mut().filter(|m| names.contains(&m.name.as_str())).for_each(|m| m.is_connected = false);
    };
    let text = check(&["member_away"], |now| disconnect(now, &["b"]));
    assert_eq!(text, "Not all members are connected: b cannot be reached; if another voter fails, all writes fail");
    let text = check(&["no_quorum"], |now| disconnect(now, &["b", "c"]));
    assert_eq!(text, "No quorum: b and c cannot be reached, and 1 of them must come back");
    let text = check(&["member_away"], |now| {
        now.members[2].is_learner = true;
        disconnect(now, &["c"]);
    });
    assert!(text.contains("c cannot be reached"), "{text}");
    check(&["member_joins"], |now| {
        (now.members[2].is_learner, now.members[2].has_started) = (true, false);
        disconnect(now, &["c"]);
    });
}

/// Returns the first second with a problem, and its id. `signs` returns the signs of life of a member in a second.
fn first_problem(seconds: impl Iterator<Item = u64>, signs: impl Fn(u64, u64) -> u64) -> Option<(u64, String)> {
    let (mut detector, mut silences) = (Detector::default(), Silences::default());
    for second in seconds {
        let mut now = Observation { uptime: Duration::from_secs(second), ..healthy() };
        now.members[1..].iter_mut().for_each(|member| member.signs_of_life = Some(signs(member.id, second)));
        silences.measure(&mut now);
        if let Some(problem) = detector.update(&now).pop() {
            return Some((second, problem.id));
        }
    }
    None
}

#[test]
fn a_frozen_member_is_found_three_seconds_after_its_last_sign_of_life() {
    let one_freezes = |id, second: u64| if id == 2 { second.min(20) } else { second };
    assert_eq!(first_problem(1..60, one_freezes), Some((23, "member_away".to_owned())));
    assert_eq!(first_problem(1..60, |_, second| second.min(20)), Some((23, "no_quorum".to_owned())));
    assert_eq!(first_problem(1..60, |_, second| second * 3 / 5), None, "idle followers send only heartbeats");
    let own_pause = (1..=20).chain(40..60);
    assert_eq!(first_problem(own_pause, |_, second| if second == 40 { 20 } else { second }), None);
}

#[test]
fn short_disturbances_are_no_problem() {
    let mut run = Run::default();
    run.observe(10, &healthy());
    let mut election = healthy();
    election.leader = 0;
    assert_eq!(ids(&run.observe(1, &election)), [""; 0]);
    assert_eq!(ids(&run.observe(3, &election)), ["no_leader"]);

    // At the start, members wait longer for each other.
    let mut alone = healthy();
    alone.members.iter_mut().for_each(|member| member.is_connected = member.id == 1);
    let mut run = Run::default();
    assert_eq!(ids(&run.observe(5, &alone)), [""; 0]);
    assert_eq!(ids(&run.observe(2, &alone)), ["no_quorum"]);
}

#[test]
fn the_disk() {
    check(&["disk_hangs"], |now| now.log_write_time = Duration::from_secs(3));
    check(&["disk_hangs"], |now| now.store_sync_time = Duration::from_secs(11));
    let disk = |free_mib: u64| {
        let space = actd_kit::disk::Space { free_bytes: free_mib << 20, ..Default::default() };
        vec![DiskObservation { path: "/data".to_owned(), space, reserve_bytes: 256 << 20 }]
    };
    let text = check(&["disk_full"], |now| (now.disks, now.is_disk_full) = (disk(200), true));
    assert_eq!(text, "The disk is almost full: /data has 200 MiB free, and the reserve is 256 MiB");
    check(&["disk_fills"], |now| now.disks = disk(400));

    let mut was_full = false;
    for (free_mib, is_full) in [(300, false), (250, true), (270, true), (330, false), (270, false)] {
        was_full = disk(free_mib)[0].is_full(was_full);
        assert_eq!(was_full, is_full, "{free_mib} MiB");
    }
}

#[test]
fn the_store_and_its_quota() {
    let size = |now: &mut Observation, mib: u64| now.store_bytes = mib << 20;
    check(&["store_fills"], |now| size(now, 1800));
    let text = check(&["store_full"], |now| {
        size(now, 2048);
        (now.has_space_alarm, now.largest_prefix) = (true, Some("/jobs/".to_owned()));
    });
    assert!(text.starts_with("The store is full (NOSPACE alarm): 2.0 GiB of 2.0 GiB, grows by"), "{text}");
    assert!(text.ends_with("per minute, most of it below /jobs/"), "{text}");
    check(&["space_alarm_left"], |now| now.has_space_alarm = true);
    check(&["corrupt"], |now| now.has_corrupt_alarm = true);

    let (mut run, mut now) = (Run::default(), healthy());
    let mut problems = Vec::new();
    for minute in 0..10 {
        size(&mut now, 1700 + 12 * minute);
        problems = run.observe(60, &now);
    }
    assert!(problems[0].text.contains("grows by 1"), "{}", problems[0].text);
    assert!(problems[0].text.contains("will be full in 2"), "{}", problems[0].text);
}

#[test]
fn members_that_are_behind() {
    let mut run = Run::default();
    let mut now = healthy();
    let mut problems = Vec::new();
    // New entries arrive each second. Member c does not receive them.
    for _ in 0..10 {
        now.last_index += 10;
        now.members[1].matched = Some(now.last_index - 1);
        problems = run.observe(1, &now);
    }
    assert_eq!(ids(&problems), ["member_behind"]);
    assert_eq!(problems[0].text, "A member is behind the others: c by 9 s");
    // After the last write, the age of the missing entries still grows.
    assert!(run.observe(10, &now)[0].text.contains("c by 19 s"));
    now.members.iter_mut().for_each(|member| member.matched = Some(now.last_index));
    assert_eq!(ids(&run.observe(3, &now)), [""; 0]);
}

#[test]
fn a_learner_has_a_minute_to_catch_up() {
    let (mut run, mut now) = (Run::default(), healthy());
    now.members[2].is_learner = true;
    let first = (1..).find(|second| {
        (now.last_index, now.members[2].connected_for) = (now.last_index + 10, Some(Duration::from_secs(*second)));
        now.members[1].matched = Some(now.last_index);
        !run.observe(1, &now).is_empty()
    });
    assert_eq!(first, Some(60));
}

#[test]
fn a_new_leader_does_not_take_its_own_age_for_the_lag_of_others() {
    let (mut run, mut now) = (Run::default(), healthy());
    now.leader = 2;
    run.observe(40, &now);
    (now.leader, now.is_leadership_transferred, now.members[2].matched) = (1, true, Some(0));
    let behind = |problems: Vec<Problem>| problems.into_iter().find(|problem| problem.id == "member_behind");
    assert_eq!(behind(run.observe(2, &now)), None);
    assert!(behind(run.observe(3, &now)).unwrap().text.ends_with("c by 4 s"));
}

#[test]
fn changes_of_the_leader_and_their_cause() {
    let leader = |id, change: fn(&mut Observation)| {
        let mut now = healthy();
        now.leader = id;
        change(&mut now);
        now
    };
    let mut run = Run::default();
    run.observe(10, &leader(2, |_| ()));
    run.observe(2, &leader(0, |now| now.members[1].is_connected = false));
    let problems = run.observe(10, &leader(3, |_| ()));
    assert_eq!((ids(&problems), problems[0].severity), (vec!["leader_changed"], Severity::Note));
    assert!(
        problems[0].text.contains("from b to c at") && problems[0].text.ends_with("because b was not connected"),
        "{problems:?}"
    );
    run.observe(10, &leader(1, |now| now.is_leadership_transferred = true));
    assert!(run.observe(1, &leader(1, |_| ()))[0].text.contains("from b to c"), "planned changes do not count");
    run.observe(2, &leader(2, |_| ()));
    assert!(run.observe(1, &leader(2, |_| ()))[0].text.contains("2 times, last from a to b"));
    let problems = run.observe(5, &leader(3, |_| ()));
    assert_eq!(ids(&problems), ["leader_unstable"]);
    assert!(problems[0].text.contains("did not send heartbeats in time"), "{problems:?}");
    assert_eq!(ids(&run.observe(3610, &leader(3, |_| ()))), [""; 0], "changes are forgotten after an hour");
}

#[test]
fn a_leader_that_restarts_between_two_observations_is_not_called_overloaded() {
    let (mut run, mut now) = (Run::default(), healthy());
    now.leader = 2;
    run.observe(10, &now);
    (now.leader, now.members[1].connected_for) = (3, Some(Duration::from_millis(200)));
    let problems = run.observe(1, &now);
    assert!(problems[0].text.ends_with("because b was not connected"), "{problems:?}");
}

#[test]
fn refused_requests_of_the_last_minute() {
    let mut run = Run::default();
    let mut now = healthy();
    now.refusals.insert((refusals::Kind::Denial, "etcdserver: permission denied".to_owned()), 1000);
    run.observe(1, &now);
    assert_eq!(ids(&run.observe(90, &now)), [""; 0], "they were refused long ago");
    now.refusals.insert((refusals::Kind::Denial, "etcdserver: permission denied".to_owned()), 1020);
    let problems = run.observe(5, &now);
    assert_eq!(problems[0].text, "Clients are denied access: etcdserver: permission denied (20 in the last minute)");
    assert_eq!(ids(&run.observe(60, &now)), [""; 0]);
}

#[test]
fn under_a_cpu_limit_a_checkpoint_may_take_longer_before_the_disk_is_blamed() {
    let blames_disk = |throttled: f64, seconds: u64| {
        let (mut detector, mut now, mut found) = (Detector::default(), healthy(), Vec::new());
        for second in 0..seconds {
            now.uptime = Duration::from_secs(second);
            now.store_sync_time = now.uptime;
            kernel(&mut now).throttled += throttled;
            found = detector.update(&now);
        }
        ids(&found).contains(&"disk_hangs")
    };
    assert!(blames_disk(0.0, 15));
    assert!(!blames_disk(0.9, 55));
    assert!(blames_disk(0.9, 65));
}

#[test]
fn a_long_wal_write_is_blamed_on_the_disk_only_if_its_thread_is_blocked() {
    let blames_disk = |running: f64, for_core: f64| {
        let (mut detector, mut now, mut found) = (Detector::default(), healthy(), Vec::new());
        for second in 0..4 {
            now.uptime = Duration::from_secs(second);
            now.log_write_time = now.uptime;
            thread(&mut now, "wal").running += running;
            thread(&mut now, "wal").for_core += for_core;
            found = detector.update(&now);
        }
        ids(&found).contains(&"disk_hangs")
    };
    assert!(blames_disk(0.0, 0.0));
    assert!(!blames_disk(0.05, 0.9));
}

#[test]
fn a_paused_wal_is_critical_only_without_a_quorum_of_others() {
    let severity = |actor: &str, other: Obstacle| {
        let mut now = Observation { paused_actors: vec![actor.to_owned()], ..healthy() };
        now.members[1].obstacle = other;
        Run::default().observe(1, &now)[0].severity
    };
    assert_eq!(severity("wal", Obstacle::None), Severity::Warning);
    assert_eq!([severity("wal", Obstacle::PausedWrites), severity("apply", Obstacle::None)], [Severity::Critical; 2]);
}

#[test]
fn other_problems() {
    check(&["writes_paused", "actor_paused"], |now| now.paused_actors = vec!["compactor".into(), "apply".into()]);
    let text = check(&["heavy_reads"], |now| now.found.add(&kinds::HEAVY_READS, "bob has 10000 watchers".to_owned()));
    assert!(text.ends_with(": bob has 10000 watchers"), "{text}");
    check(&["budget_reached"], |now| {
        now.found.add(&kinds::BUDGET_REACHED, "the owner bob has reached a limit".to_owned())
    });
    check(&["prefix_full"], |now| now.found.add(&kinds::PREFIX_FULL, "writes from bob are refused".to_owned()));
    let file = |now: &mut Observation, days: u64| {
        now.certificates = vec![("server.crt".to_owned(), now.unix_time + Duration::from_secs(days * 24 * 3600))];
    };
    check(&["certificate_expires"], |now| file(now, 20));
    check(&["certificate_expired"], |now| file(now, 0));
    let text = check(&["different_releases"], |now| now.members[2].release = Some("0.2.0".to_owned()));
    assert!(text.ends_with("a runs 0.1.0, b runs 0.1.0, c runs 0.2.0"), "{text}");
    let text = check(&["member_trouble"], |now| now.members[2].problems = vec!["disk_slow".to_owned()]);
    assert_eq!(text, "Another member has a problem: c: The disk is slow");
    check(&["member_disk_full"], |now| now.members[2].is_disk_full = true);
    check(&["disks_full"], |now| {
        now.members[1..].iter_mut().for_each(|member| member.is_disk_full = true);
        now.lacks_space_quorum = true;
    });
    check(&["stepped_aside"], |now| now.aside_for = Some(DiskFault::Full));
}

#[test]
fn the_worst_problem_comes_first() {
    let mut now = healthy();
    now.members[1].is_connected = false;
    now.paused_actors = vec!["wal".to_owned()];
    let problems = Run::default().observe(7, &now);
    assert_eq!(ids(&problems), ["writes_paused", "member_away"]);
    assert!(PROBLEM_KINDS.iter().any(|kind| kind.id == problems[0].id && problems[0].text.starts_with(kind.title)));
}

#[test]
fn replacements_are_reported_for_a_day_and_while_they_are_incomplete() {
    let replaced = |unix_secs| Replacement {
        name: "d".to_owned(),
        reason: "was gone for 600 s".to_owned(),
        unix_secs,
        ..Replacement::default()
    };
    let text = check(&["member_replaced"], |now| now.replacements = vec![replaced(now.unix_time.as_secs())]);
    assert_eq!(text, "A member was replaced in the last day: d was gone for 600 s");
    let text = check(&["member_replaced"], |now| {
        now.replacements = vec![Replacement { name: now.members[1].name.clone(), ..replaced(now.unix_time.as_secs()) }];
    });
    assert!(text.ends_with("was gone for 600 s and is back"), "{text}");
    let incomplete = Observation { missing_voters: 2, replacements: vec![replaced(1)], ..healthy() };
    let mut run = Run::default();
    assert_eq!(run.observe(3, &incomplete), []);
    assert_eq!(ids(&run.observe(3, &incomplete)), ["voter_missing"]);
}

#[test]
fn a_leader_that_runs_etcd_is_reported_only_if_there_is_a_standby() {
    let mut now = Observation { leader: 2, ..healthy() };
    now.members[1].release = None;
    assert_eq!(Run::default().observe(10, &now), []);
    (now.members[2].is_learner, now.members[2].is_standby) = (true, true);
    assert_eq!(ids(&Run::default().observe(10, &now)), ["leader_runs_etcd"]);
}

#[test]
fn different_revisions_are_reported_until_they_are_known_to_be_equal() {
    let (mut run, mut now) = (Run::default(), healthy());
    (now.members[1].revision_difference, now.members[2].revision_difference) = (Some(-71), Some(2));
    let text = "Members have different revisions after the same log entry: b is 71 behind a, c is 2 ahead of a";
    assert_eq!(run.observe(1, &now)[0].text, text);
    assert_eq!(run.observe(60, &healthy())[0].text, text, "no newer comparison was possible");
    now.members.pop();
    now.members[1].revision_difference = Some(0);
    assert_eq!(ids(&run.observe(3, &now)), [""; 0]);
}

#[test]
fn a_member_that_is_not_at_its_peer_url() {
    use actd_replica::peer::AddressFault::{NoAnswer, OtherProcess};
    let at_url = |now: &mut Observation, fault| {
        now.members[1].peer_urls = vec!["http://b:2380".to_owned()];
        now.members[1].address_fault = Some(fault);
    };
    check(&["url_unreachable"], |now| at_url(now, NoAnswer));
    let text = check(&["wrong_address"], |now| at_url(now, OtherProcess));
    assert_eq!(text, "Another process answers at the peer URL of a member: b is not at http://b:2380");
}

#[test]
fn entries_that_the_cluster_has_lost() {
    let text = check(&["entries_lost"], |now| (now.lost_by_cluster, now.leader) = (Some(61), 0));
    assert_eq!(text, "The cluster has lost committed log entries that a member still has: a has entries 61 to 100");
}

#[test]
fn a_link_is_broken_only_if_the_other_member_runs() {
    let without_b = |now: &mut Observation, cause| {
        let outgoing = Some(LinkFault::new(cause, "tls: wrong name".to_owned()));
        now.members[1].link = Some(Link { outgoing, incoming: Some(LinkFault::NOT_CONNECTED), ..Link::default() });
        now.members[1].is_connected = false;
    };
    let text = check(&["link_broken"], |now| without_b(now, LinkCause::Certificate));
    assert!(text.ends_with(": connections between a and b fail (tls: wrong name)"), "{text}");
    let (mut run, mut now) = (Run::default(), healthy());
    without_b(&mut now, LinkCause::TimedOut);
    assert_eq!(ids(&run.observe(30, &now)), ["member_away"]);
    now.members[2].reaches = Some(vec![1, 2]);
    assert_eq!(ids(&run.observe(6, &now)), ["member_away"], "the report of c may be old");
    assert_eq!(ids(&run.observe(4, &now)), ["link_broken"]);
}

#[test]
fn different_settings_are_a_note_and_after_ten_minutes_a_warning() {
    let (mut run, mut now) = (Run::default(), healthy());
    now.members[0].flags = CommonFlags::default().for_report();
    assert_eq!(run.observe(5, &now), [], "the others report nothing");
    now.members[1].flags = now.members[0].flags.clone() + ",of a later release";
    now.members[2].flags =
        CommonFlags { quota_bytes: Some(7), retention: Some("60s".to_owned()), ..Default::default() }.for_report();
    assert_eq!(ids(&run.observe(600, &now)), ["settings_differ"]);
    let problems = run.observe(1, &now);
    assert_eq!(ids(&problems), ["settings_stay_different", "settings_differ"]);
    assert_eq!(problems[0].details(), "--quota-backend-bytes is 7 on c, off on a and b");
    assert_eq!(problems[1].details(), "--auto-compaction-retention is 60s on c, off on a and b");
}

#[test]
fn each_member_needs_a_client_url_of_its_own() {
    let advertise = |now: &mut Observation, urls: [&str; 3]| {
        now.members
            .iter_mut()
            .zip(urls)
            .for_each(|(member, urls)| member.client_urls = urls.split(',').map(str::to_owned).collect());
    };
    assert!(check(&["client_url_shared"], |now| advertise(now, ["x", "y", "x"])).ends_with(": a and c have x"));
    let mut now = healthy();
    advertise(&mut now, ["x,all", "y,all", "z,all"]);
    assert_eq!(Run::default().observe(5, &now), []);
}

#[test]
fn the_flag_for_compaction_is_advised_only_if_no_client_compacts() {
    let mut now =
        Observation { store_bytes: 1800 << 20, old_revision_bytes: 900 << 20, compact_revision: -1, ..healthy() };
    now.members[0].flags = CommonFlags::default().for_report();
    let expect = |run: &mut Run, now: &Observation, last: &str, advises_flag| {
        let Problem { text, advice, .. } = run.observe(3, now).remove(0);
        assert!(text.contains(&format!("900 MiB are old revisions, and {last}")), "{text}");
        assert_eq!(advice.contains("--auto-compaction-retention"), advises_flag, "{advice}");
    };
    let mut run = Run::default();
    expect(&mut run, &now, "there has never been a compaction", true);
    now.compact_revision = 7;
    expect(&mut run, &now, "the last compaction was at 2027-01-15T08:00:04Z", false);
    run.seconds += 2 * 24 * 3600;
    expect(&mut run, &now, "the last compaction was at 2027-01-15T08:00:04Z", true);
    expect(&mut Run::default(), &now, "the last compaction was before 2027-01-15T08:00:00Z", false);
}

#[test]
fn crashes_are_a_problem_until_the_member_has_run_for_five_minutes() {
    assert_eq!(Run::default().observe(5, &Observation { crashes: 2, ..healthy() }), []);
    let (mut run, now) = (Run::default(), Observation { crashes: 3, ..healthy() });
    assert_eq!(ids(&run.observe(299, &now)), ["member_crashes"]);
    assert_eq!(run.observe(3, &now), []);
}

#[test]
fn a_frozen_member_has_no_broken_link_although_its_connections_stay_open() {
    let mut now = healthy();
    let outgoing = Some(LinkFault::new(LinkCause::TimedOut, String::new()));
    now.members[1].link = Some(Link { outgoing, ..Link::default() });
    now.members[1].is_connected = false;
    assert_eq!(ids(&Run::default().observe(30, &now)), ["member_away"]);
}

#[test]
fn a_listener_that_fails_again_and_again() {
    let (mut run, mut now) = (Run::default(), healthy());
    let counts = [1, 2, 3].map(|errors| {
        now.refusals.insert((refusals::Kind::Accept, "Too many open files".to_owned()), errors);
        run.observe(1, &now).len()
    });
    assert_eq!(counts, [0, 0, 1]);
    assert_eq!(run.observe(3, &now), []);
}

#[test]
fn a_shortage_of_memory_names_a_limit_and_does_not_flap() {
    const MIB: u64 = 1 << 20;
    let mut run = Run::default();
    // Buffers and clients get 500 MiB of the limit, and a snapshot needs the data twice.
    let mut problems_with = |data_mib: u64, compacted_mib: u64| {
        let need = |mib| MemoryNeed { data_bytes: mib * MIB, deletion_bytes: 0 };
        let memory =
            MemoryObservation { limit: 1_000 * MIB, need: need(data_mib), need_after_compaction: need(compacted_mib) };
        let problems = run.observe(5, &Observation { memory, ..healthy() });
        Vec::from_iter(problems.into_iter().map(|problem| problem.text)).concat()
    };
    assert_eq!(problems_with(195, 195), "");
    let text = problems_with(210, 100);
    assert!(text.contains("a may need 920 MiB of its") && text.contains("would reduce this to 700 MiB"), "{text}");
    let text = problems_with(170, 160);
    assert!(text.contains("a limit of 1152 MiB would suffice; a compaction alone would not help"), "{text}");
    assert_eq!(problems_with(145, 145), "");
}
