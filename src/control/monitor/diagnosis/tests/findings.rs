use actd_client::admin::{limits::Source, problems::Cause};
use actd_replica::peer::BusiestWriter;

use super::*;
use crate::monitor::slow_log::{SlowCall, tests::call};

const MIB: f64 = (1 << 20) as f64;

/// Adds requests that have each spent `millis` in one stage.
fn add(now: &mut Observation, class: Class, count: u32, stage: Stage, millis: u32) {
    let requests = &mut now.counters.requests[class as usize];
    let (count, seconds) = (f64::from(count), f64::from(count * millis) / 1e3);
    requests.count += count;
    requests.times[stage as usize] += seconds;
    if millis > 25 {
        requests.slow_counts[stage as usize] += count;
        requests.slow_times[stage as usize] += seconds;
        requests.very_slow_counts[stage as usize] += if millis >= 100 { count } else { 0.0 };
    }
}

/// Of 100 writes in this second, `slow` take `millis` in `stage`.
fn writes(now: &mut Observation, slow: u32, stage: Stage, millis: u32) {
    add(now, Class::Write, 100 - slow, Stage::Wal, 5);
    add(now, Class::Write, slow, stage, millis);
}

/// Adds load of this second. An empty name stands for the clients of other members, or for the member itself.
fn load(now: &mut Observation, kind: Work, client: &str, prefix: &str, amounts: &[(Measure, f64)]) {
    let Breakdown { total, kinds, clients, prefixes } = &mut now.counters.breakdown;
    let mut sums = vec![total, kinds.entry(kind).or_default()];
    if !client.is_empty() {
        sums.extend([clients.entry(client.to_owned()).or_default(), prefixes.entry(prefix.to_owned()).or_default()]);
    }
    sums.into_iter().for_each(|sum| *sum = sum.plus(&Amounts::of(amounts)));
}

/// A client whose few calls are all slow.
fn victim(now: &mut Observation, client: &str, prefix: &str) {
    let amounts = [(Measure::ApplyTime, 0.001), (Measure::Calls, 10.0), (Measure::SlowCalls, 10.0)];
    load(now, Work::Puts, client, prefix, &amounts);
}

/// The applier is busy for most of the second with the transactions of `client`.
fn busy_applier(now: &mut Observation, client: &str) {
    writes(now, 100, Stage::Apply, 400);
    saturate(now, "apply");
    let amounts =
        [(Measure::ApplyTime, 0.9), (Measure::Writes, 20.0), (Measure::Calls, 20.0), (Measure::SlowCalls, 20.0)];
    load(now, Work::Transactions, client, "/jobs/", &amounts);
}

fn slow_syncs(now: &mut Observation, count: u32, millis: u32) {
    let seconds = f64::from(count * millis) / 1e3;
    now.log_syncs.count += u64::from(count);
    now.log_syncs.total_time += Duration::from_secs_f64(seconds);
    now.counters.slow_syncs += Waits { count: count.into(), time: seconds - 0.025 * f64::from(count), oldest: 0.0 };
    actor(now, "wal").work += seconds;
    actor(now, "wal").thread_work += seconds;
}

/// Returns the only finding after some quiet seconds, and some in each of which `second` happens.
#[track_caller]
fn finding(second: impl FnMut(&mut Observation)) -> Problem {
    let problems = Run::new().play(6, |now| probe(now, 1)).play(12, second).problems();
    assert_eq!(problems.len(), 1, "{problems:#?}");
    problems[0].clone()
}

fn trial(problem: &Problem) -> Option<String> {
    problem.trial.as_ref().map(ToString::to_string)
}

#[test]
fn the_share_and_the_time_of_slow_requests_decide() {
    let severity = |slow, millis| {
        Run::new().play(70, |now| writes(now, slow, Stage::Apply, millis)).problems().pop().map(|it| it.severity)
    };
    assert_eq!([severity(5, 900), severity(100, 25)], [None, None]);
    assert_eq!([severity(6, 99), severity(6, 100)], [Some(Severity::Note), Some(Severity::Warning)]);
    let of_few = |seconds| Run::new().play(seconds, |now| add(now, Class::Read, 1, Stage::Read, 900)).problems().len();
    assert_eq!([20, 21].map(of_few), [0, 1]);
}

#[test]
fn one_disturbance_is_no_finding_even_with_a_few_slow_requests_after_it() {
    let mut run = Run::new();
    run.play(1, |now| add(now, Class::Write, 1_000, Stage::Replicate, 900));
    assert_eq!(run.play(2, |now| writes(now, 6, Stage::Wal, 30)).problems(), []);
}

#[test]
fn clients_that_wait_for_each_answer_are_noticed_in_seconds() {
    let mut run = Run::new();
    run.play(60, |now| add(now, Class::Write, 5_000, Stage::Wal, 1));
    let found = run.play(8, |now| add(now, Class::Write, 10, Stage::Apply, 400)).problems().remove(0);
    assert_eq!(
        (found.text.as_str(), found.cause),
        ("Writes on a are slow: 400 ms on average in apply", Some(Cause::Unknown))
    );
}

#[test]
fn a_finding_ends_after_five_quiet_seconds_and_stays_the_same_if_the_trouble_returns() {
    let mut run = Run::new();
    let greedy = |now: &mut Observation| {
        busy_applier(now, "batch-job");
        thread(now, "apply").running += 0.9;
        victim(now, "web-app", "/demo/");
    };
    // These few slow requests must not prolong the trouble, nor give it another cause.
    let quiet = |now: &mut Observation| {
        writes(now, 2, Stage::Wal, 40);
        slow_syncs(now, 1, 40);
    };
    let first = run.play(13, greedy).play(4, quiet).problems().remove(0);
    assert!(first.ended.is_none() && first.trial.is_some() && run.diagnosis.current().count() == 1);
    let ended = run.play(1, quiet).problems().remove(0);
    assert_eq!(ended.text, "Writes on a were slow until 08:00:14 UTC: 400 ms on average in apply");
    assert_eq!((ended.severity, ended.cause, &ended.evidence), (Severity::Note, Some(Cause::Writer), &first.evidence));
    assert!(ended.advice.is_empty() && ended.trial.is_none() && run.diagnosis.current().count() == 0);
    assert_eq!(run.play(30, quiet).problems(), [ended]);
    assert_eq!(run.play(2, greedy).problems()[0].since, first.since);
    assert_eq!(run.problems()[0].severity, Severity::Warning);
    assert_eq!(run.play(60, quiet).problems(), []);
}

#[test]
fn a_rate_limit_needs_a_running_part_one_culprit_and_a_victim() {
    let with = |client: &'static str, running: f64, has_victim: bool| {
        finding(move |now| {
            busy_applier(now, client);
            thread(now, "apply").running += running;
            thread(now, "apply").for_core += 0.9 - running;
            if has_victim {
                victim(now, "web-app", "/demo/");
            }
        })
    };
    let found = with("batch-job", 0.9, true);
    let evidence = [
        "In the last 5 slow seconds, 100 % of the writes were slow.",
        "The applier ran for 90 % of the time.",
        "Of the applier's time, 100 % went to transactions and 100 % to the client batch-job.",
    ];
    assert_eq!(found.evidence, evidence);
    assert_eq!(
        found.advice,
        "Reduce the load of batch-job. Try: `actdctl limit owner batch-job requests_per_second=5 --for=10m`"
    );
    let others = [with("batch-job", 0.9, false), with("", 0.9, true), with("batch-job", 0.04, true)];
    assert_eq!(others.each_ref().map(trial), [None, None, None]);
    assert_eq!(others.map(|found| found.cause.unwrap()), [Cause::Writer, Cause::Cores, Cause::Cores]);
    assert_eq!(trial(&with("$(reboot)", 0.9, true)), None);
}

#[test]
fn the_client_of_another_member_is_known_from_a_report_about_the_same_seconds() {
    let with = |age_seconds: u64| {
        trial(&finding(move |now| {
            busy_applier(now, "");
            thread(now, "apply").running += 0.9;
            victim(now, "web-app", "/demo/");
            for member in &mut now.members[1..] {
                member.writer = Some(BusiestWriter { name: "batch-job".to_owned(), apply: 48, bytes: 0, rate: 40 });
                member.report_age = Duration::from_secs(age_seconds);
            }
        }))
    };
    assert_eq!([3, 11].map(with), [Some("owner batch-job requests_per_second=10".to_owned()), None]);
}

#[test]
fn without_a_core_only_a_new_load_is_blamed() {
    let cause = |usual_time: f64| {
        let mut run = Run::new();
        run.play(9, |now| load(now, Work::Transactions, "batch-job", "/jobs/", &[(Measure::ApplyTime, usual_time)]));
        run.play(12, |now| {
            busy_applier(now, "batch-job");
            thread(now, "apply").running += 0.2;
            thread(now, "apply").for_core += 0.7;
        });
        run.problems()[0].cause.unwrap()
    };
    assert_eq!([0.0, 0.2].map(cause), [Cause::Writer, Cause::Cores]);
}

#[test]
fn the_prefix_of_a_sole_client_is_named_unless_it_is_secret() {
    let with = |is_auth_enabled: bool| {
        finding(move |now| {
            busy_applier(now, "apiserver");
            thread(now, "apply").running += 0.9;
            victim(now, "apiserver", "/leases/");
            now.is_auth_enabled = is_auth_enabled;
        })
    };
    let shown = with(false);
    assert!(shown.with_evidence().contains("first key is below /jobs/") && shown.trial.is_none(), "{shown:?}");
    let hidden = with(true);
    assert!(!format!("{hidden:?}").contains("/jobs/") && hidden.has_more_for_root == Some(true), "{hidden:?}");
    let mut found = with(false);
    found.hide_prefixes(|_| false);
    assert!(!format!("{found:?}").contains("/jobs/"), "{found:?}");
}

#[test]
fn a_client_is_not_blamed_for_a_thread_that_gets_no_core() {
    let found = finding(|now| {
        busy_applier(now, "batch-job");
        victim(now, "web-app", "/other/");
        thread(now, "apply").running += 0.09;
        thread(now, "apply").for_core += 0.86;
    });
    assert_eq!((found.cause, trial(&found)), (Some(Cause::Cores), None), "{found:?}");
}

#[test]
fn neither_the_disk_nor_a_new_writer_is_blamed_for_a_wal_writer_that_gets_no_core() {
    let with = |for_core: f64| {
        let mut run = Run::new();
        run.play(6, |_| ()).play(12, |now| {
            writes(now, 100, Stage::Wal, 200);
            slow_syncs(now, 4, 200);
            thread(now, "wal").for_core += for_core;
            load(now, Work::Puts, "uploader", "/a/", &[(Measure::WrittenBytes, 20.0 * MIB)]);
            victim(now, "web-app", "/demo/");
        });
        let SyncDelays { for_disk, for_core } = run.diagnosis.sync_delays();
        (run.problems()[0].cause.unwrap(), [for_disk, for_core].map(|seconds| (seconds * 1e3).round()))
    };
    assert_eq!([0.125, 0.5].map(with), [(Cause::Log, [700.0, 0.0]), (Cause::Cores, [200.0, 500.0])]);
}

#[test]
fn a_long_wait_at_a_low_limit_is_a_warning_although_few_requests_end() {
    let found = finding(|now| {
        wait_at(now, "proposals", "slots");
        add(now, Class::Write, 1, Stage::Gate, 1_700);
    });
    assert_eq!(found.severity, Severity::Warning);
}

#[test]
fn a_blocked_applier_is_explained_by_its_reads_or_page_faults_or_not_at_all() {
    let with = |reads: f64, major_faults: f64| {
        finding(move |now| {
            busy_applier(now, "web-app");
            victim(now, "other", "/other/");
            let counts = KernelCounts { running: 0.03, reads, read_bytes: reads * MIB, major_faults, for_core: 0.0 };
            *thread(now, "apply") = thread(now, "apply").combine(&counts, |a, b| a + b);
        })
    };
    let found = [with(40.0, 0.0), with(2.0, 300.0), with(0.0, 0.0)];
    assert_eq!(
        found[0].evidence[1],
        "The applier was blocked for 87 % of the time and read 40 MiB a second from disk."
    );
    assert_eq!(found.each_ref().map(trial), [None, None, None]);
    assert_eq!(found.map(|found| found.cause.unwrap()), [Cause::Store, Cause::Memory, Cause::Unknown]);
}

#[test]
fn a_long_entry_in_progress_is_not_blamed_on_the_clients_before_it() {
    let found = finding(|now| {
        saturate(now, "apply");
        actor(now, "apply").waits = vec![Waits { oldest: 3.0, ..Waits::default() }];
        thread(now, "apply").running += 0.9;
        victim(now, "web-app", "/demo/");
        let total = &mut now.counters.breakdown.total;
        *total = total.plus(&Amounts::of(&[(Measure::ApplyTime, 0.9)]));
    });
    assert_eq!(found.text, "Log entries on a are slow: they wait for the apply actor 100 % of the time");
    assert!(found.severity == Severity::Warning && !format!("{found:?}").contains("web-app"), "{found:?}");
}

#[test]
fn short_work_is_a_cause_only_if_it_is_new() {
    let cause = |usual_time: f64| {
        let mut run = Run::new();
        run.play(9, |now| load(now, Work::Revocations, "", "", &[(Measure::ApplyTime, usual_time)]));
        run.play(12, |now| {
            writes(now, 20, Stage::Apply, 100);
            thread(now, "apply").running += 0.2;
            load(now, Work::Revocations, "", "", &[(Measure::ApplyTime, 0.2)]);
        });
        run.problems()[0].cause.unwrap()
    };
    assert_eq!([0.0, 0.2].map(cause), [Cause::Expiry, Cause::Unknown]);
}

#[test]
fn the_disk_is_blamed_only_if_its_syncs_were_slow_and_the_member_could_run() {
    let with = |has_stall: bool, throttled: f64| {
        finding(move |now| {
            writes(now, 15, Stage::Wal, 150);
            now.log_syncs.count += 100;
            now.log_syncs.total_time += Duration::from_millis(500);
            slow_syncs(now, has_stall.into(), 300);
            kernel(now).throttled += throttled;
        })
    };
    let found = [with(true, 0.0), with(false, 0.0), with(true, 0.9)];
    assert!(found[0].id == "disk_slow" && found[0].evidence.contains(&"A WAL fsync took 300 ms.".to_owned()));
    assert_eq!(found.map(|found| found.cause.unwrap()), [Cause::Log, Cause::Unknown, Cause::Throttling]);
}

#[test]
fn slow_syncs_and_checkpoints_show_without_slow_requests() {
    let found = finding(|now| slow_syncs(now, 1, 100));
    assert_eq!(
        (found.text.as_str(), found.severity),
        ("WAL writes on a are slow: they take 100 ms", Severity::Warning)
    );
    let cause = |for_core: f64| {
        let found = finding(move |now| {
            now.store_sync_time = Duration::from_secs(3);
            actor(now, "store-writer").thread_work += 1.0;
            thread(now, "store-writer").for_core += for_core;
        });
        assert_eq!(
            (found.text.as_str(), found.severity),
            ("Checkpoints on a are slow: they take 3.0 s", Severity::Note)
        );
        found.cause.unwrap()
    };
    assert_eq!([0.0, 0.8].map(cause), [Cause::Store, Cause::Cores]);
}

#[test]
fn a_wait_for_the_quorum_names_the_member_and_only_what_is_proven() {
    let with = |trouble: fn(&mut Observation)| {
        let found = finding(|now| {
            writes(now, 15, Stage::Replicate, 150);
            now.slow_calls.push(SlowCall { waited_for: 2, ..call("alice", Stage::Replicate, 150) });
            trouble(now);
        });
        assert_eq!(found.about.member.as_deref(), Some("b"));
        found.advice
    };
    assert!(with(|now| probe(now, 1)).starts_with("These numbers show no cause."));
    assert_eq!(with(|now| now.members[1].stalls.as_mut().unwrap().disk_ms += 150), "Check the disk of b.");
    let loss = |now: &mut Observation| probe(now, if now.uptime.as_secs() == 12 { 200 } else { 1 });
    assert_eq!(with(loss), "Check the network between a and b.");
    let frozen = with(|now| {
        probe(now, 200);
        now.members[1].stalls.as_mut().unwrap().frozen_ms += 150;
    });
    assert!(frozen.starts_with("Find out what pauses b"), "{frozen}");
    let with_etcd = with(|now| {
        probe(now, 200);
        now.members[1].stalls = None;
    });
    assert!(with_etcd.starts_with("These numbers show no cause."), "{with_etcd}");
    let download = with(|now| {
        probe(now, 200);
        load(now, Work::Snapshots, "backup", "", &[(Measure::Traffic, 10.0 * MIB)]);
    });
    assert!(download.ends_with("`actdctl limit actor snapshotter bytes_per_second=5MiB --for=10m`"), "{download}");
}

#[test]
fn a_client_is_not_blamed_for_a_link_that_has_carried_its_load_before() {
    let steady = |now: &mut Observation| {
        load(now, Work::Entries, "uploader", "/a/", &[(Measure::Traffic, 10.0 * MIB)]);
        victim(now, "web-app", "/demo/");
    };
    let mut run = Run::new();
    run.play(9, |now| (probe(now, 1), steady(now)).1).play(12, |now| {
        writes(now, 100, Stage::Replicate, 150);
        now.slow_calls.push(SlowCall { waited_for: 2, ..call("web-app", Stage::Replicate, 150) });
        probe(now, 150);
        steady(now);
    });
    assert_eq!(run.problems()[0].advice, "Check the network between a and b.");
}

#[test]
fn a_wait_at_a_changed_limit_is_intended_if_only_one_client_waits() {
    let with = |others: &'static [(&str, f64)]| {
        let mut run = Run::new();
        run.play(12, |now| {
            let limit = limit(now, "raft", "queue_delay");
            (limit.value, limit.change) = (10_000, Some(("raft".to_owned(), Source::Member)));
            wait_at(now, "proposals", "queue_delay");
            saturate(now, "apply");
            writes(now, 90, Stage::Gate, 900);
            for (client, held) in [("batch-job", 10.0)].iter().chain(others) {
                load(now, Work::Puts, client, "/a/", &[(Measure::Calls, 10.0), (Measure::HeldCalls, *held)]);
            }
        });
        (run.bottlenecks(), run.problems().len())
    };
    assert_eq!(with(&[("web-app", 0.4)]), ("raft queue_delay (intended)".to_owned(), 0));
    assert_eq!([with(&[]).1, with(&[("web-app", 9.0), ("reader", 0.0)]).1], [1, 1]);
}

#[test]
fn a_changed_limit_is_named_with_the_command_that_resets_it() {
    let found = finding(|now| {
        now.log_syncs.count += 10;
        let limit = limit(now, "wal", "syncs_per_second");
        (limit.value, limit.change) = (10, Some(("wal".to_owned(), Source::Member)));
        limit.waited += 0.95;
    });
    assert_eq!(
        found.evidence,
        ["They wait for the wal actor, whose syncs_per_second limit was changed from no limit to 10."]
    );
    assert!(found.advice.contains("reset it with `actdctl limit actor wal syncs_per_second=default --member=a`."));
    assert_eq!(trial(&found).unwrap(), "actor wal syncs_per_second=unlimited --member=a");
}

#[test]
fn a_low_rate_of_fsyncs_is_named_although_few_writes_wait_for_it() {
    let mut run = Run::new();
    run.play(12, |now| {
        add(now, Class::Write, 4, Stage::Wal, 90);
        now.log_syncs.count += 4;
        let limit = limit(now, "wal", "syncs_per_second");
        (limit.value, limit.change) = (10, Some(("wal".to_owned(), Source::Member)));
        limit.waited += 0.36;
    });
    let found = run.problems().remove(0);
    assert_eq!(found.cause, Some(Cause::Limit), "{found:?}");
    run.play(6, |now| {
        let limit = limit(now, "wal", "syncs_per_second");
        (limit.value, limit.change) = (limit.default, None);
    });
    assert_eq!(run.problems()[0].evidence, found.evidence, "the reset does not change the past");
}

#[test]
fn one_slow_fsync_does_not_explain_the_slow_writes_of_other_seconds() {
    let found = finding(|now| {
        writes(now, 15, Stage::Wal, 90);
        now.log_syncs.count += 100;
        slow_syncs(now, (now.uptime.as_secs() == 18).into(), 60);
    });
    assert_eq!(found.cause, Some(Cause::Unknown), "{found:?}");
}

#[test]
fn a_load_without_a_known_client_is_not_called_a_load_of_many_clients() {
    let found = finding(|now| {
        add(now, Class::Event, 100, Stage::Hub, 200);
        thread(now, "rpc-0").running += 0.9;
    });
    assert!(found.advice.starts_with("These numbers do not show which client"), "{found:?}");
}

#[test]
fn a_member_that_is_throttled_hard_says_so_although_few_requests_end() {
    let found = finding(|now| {
        now.uptime += Duration::from_secs(2);
        now.counters.frozen += 2.7;
        kernel(now).throttled += 2.7;
        add(now, Class::Write, 1, Stage::Frozen, 3_000);
    });
    assert_eq!((found.severity, found.cause), (Severity::Warning, Some(Cause::Throttling)));
}

#[test]
fn a_slow_client_is_a_note_unless_the_member_is_slow_too() {
    let with = |slow_writes| {
        let found = finding(|now| {
            writes(now, slow_writes, Stage::Socket, 200);
            now.slow_calls.push(call("bob", Stage::Client, 900));
        });
        (found.severity, found.cause.unwrap(), found.about.owner)
    };
    assert_eq!(with(0), (Severity::Note, Cause::Client, Some("bob".to_owned())));
    assert_eq!(with(50), (Severity::Warning, Cause::Unknown, None));
}
