//! An exam for the diagnosis. Each draw causes one fault or two in a cluster under a light load, on the leader or a
//! follower and with a random strength. It reads only the output and the exit code of `actdctl doctor`, and runs each
//! "Try:" as it is printed.
//!
//! `EXAM_DRAWS=N` makes N draws, half of them beside busy loops. Without it, some quick faults are drawn once.
//! `EXAM_FIRST` is the first seed, and `EXAM_STEP` the distance between seeds. The seeds go through all faults in turn,
//! and then through some pairs. `EXAM_SHARED=1` says that other programs, such as further exams, take the place of the
//! busy loops.

mod faults;
mod healthy;
pub(super) mod load;
pub(crate) mod machine;
pub(super) mod verdicts;

use std::{
    any::Any,
    cell::Cell,
    time::{Duration, Instant},
};

use common::{Server, tls::Authority};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::runtime::{Builder, Runtime};

use self::{
    faults::{BLAMES, Expected, FAULTS, Fault, PAIRED},
    load::{Times, enable_logins, fill, light_load},
    machine::{BusyLoop, Firewall, connect_through, use_peer_certificates},
    verdicts::{NO_CORE, VERDICTS, findings, is_headline},
};
use crate::{
    cluster::relay::Network,
    support::{run, run_successfully},
};

/// All faults, and three pairs.
const DRAWS_PER_ROUND: usize = FAULTS.len() + 3;
const QUICK_FAULTS: [Fault; 7] = {
    use Fault::*;
    [None, SlowLog, GreedyWriter, WrongCertificate, OtherSettings, NoCompaction, Crashes]
};
/// After this time, requests that time out have failed for 15 s, and a leader with a broken link has handed over.
const LASTING_TIME: Duration = Duration::from_secs(28);
/// A member looks back for 10 s, and a problem ends 2 s after it was last seen. The rest is for the requests in
/// progress.
const RECOVERY_TIME: Duration = Duration::from_secs(20);

#[derive(Debug)]
enum Failure {
    Silent(String),
    Wrong(String),
}

fn number(variable: &str) -> Option<usize> {
    std::env::var(variable).ok().map(|text| text.parse().unwrap())
}

#[test]
#[ignore = "needs an idle machine"]
fn the_diagnosis_is_right_or_silent() {
    let seeds: Vec<usize> = match number("EXAM_DRAWS") {
        Some(draws) => {
            (number("EXAM_FIRST").unwrap_or(0)..).step_by(number("EXAM_STEP").unwrap_or(1)).take(draws).collect()
        }
        None => (0..FAULTS.len()).filter(|seed| QUICK_FAULTS.contains(&FAULTS[*seed])).collect(),
    };
    // A draw can move its thread to another network namespace.
    let grades = Vec::from_iter(seeds.into_iter().map(|seed| std::thread::spawn(move || grade(seed)).join().unwrap()));
    let right = grades.iter().filter(|grade| grade.is_ok()).count();
    let wrong = grades.iter().filter(|grade| matches!(grade, Err(Failure::Wrong(_)))).count();
    println!("{right} right, {} silent, {wrong} wrong", grades.len() - right - wrong);
    assert!(wrong == 0 && 20 * right >= 19 * grades.len());
}

fn grade(seed: usize) -> Result<String, Failure> {
    let mut rng = StdRng::seed_from_u64(seed as u64);
    let has_busy_loops = rng.random::<bool>() && number("EXAM_DRAWS").is_some() && number("EXAM_SHARED").is_none();
    let is_leader = rng.random();
    let faults = match FAULTS.get(seed % DRAWS_PER_ROUND) {
        Some(fault) => vec![*fault],
        None => PAIRED.map(|faults| faults[rng.random_range(0..faults.len())]).to_vec(),
    };
    let mut draw = Draw::start(&faults, is_leader, seed / DRAWS_PER_ROUND, rng);
    draw.busy_loops.extend((0..if has_busy_loops { 2 } else { 0 }).map(|_| BusyLoop::start()));
    // The monitor needs an observation from before the fault.
    draw.times[draw.position].p99_of_next(30);
    let grade = draw.examine(&faults);
    let result = match &grade {
        Ok(line) => format!("right: {line}"),
        Err(Failure::Silent(text)) => format!("SILENT: {text}"),
        Err(Failure::Wrong(text)) => format!("WRONG: {text}"),
    };
    let failed = draw.readings_with_failures.get();
    println!(
        "{seed}: {faults:?}, leader: {is_leader}, busy loops: {has_busy_loops}, readings after 15 s of failures: {failed}: {result}"
    );
    grade
}

struct Draw {
    rng: StdRng,
    /// How often the seeds have gone through all faults.
    round: usize,
    /// The member that gets the last fault.
    position: usize,
    expected: Vec<Expected>,
    /// Whatever makes the faults last.
    held: Vec<Box<dyn Any>>,
    /// The greedy client has a runtime of its own, so that it does not delay the others in this process.
    greedy: Runtime,
    runtime: Runtime,
    network: Network,
    firewall: Option<Firewall>,
    authority: Authority,
    members: Vec<Server>,
    /// Of the light load on each member.
    times: Vec<Times>,
    readings_with_failures: Cell<usize>,
    busy_loops: Vec<BusyLoop>,
}

fn leads(member: &Server) -> bool {
    member.metric("etcd_server_is_leader") == Some(1.0)
}

impl Draw {
    fn start(faults: &[Fault], is_leader: bool, round: usize, mut rng: StdRng) -> Self {
        use Fault::*;
        let has = |some: &[Fault]| some.iter().any(|fault| faults.contains(fault));
        let firewall = has(&[WrongMtu, Firewall]).then(machine::Firewall::enter);
        let [runtime, greedy] =
            [(); 2].map(|()| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
        // A real disk may really be slow.
        let mut members = common::prepare_cluster_in(&common::memory_dir(), common::actd(), 3);
        let network = Network::default();
        if has(&[DelayedLink, NarrowLink, CutLink]) {
            greedy.block_on(async { connect_through(&network, &mut members) });
        }
        let authority = Authority::generate();
        if has(&[WrongCertificate]) {
            use_peer_certificates(&authority, &mut members);
        }
        let quota = format!("--quota-backend-bytes={}", rng.random_range(16..48) << 20);
        for (id, member) in members.iter_mut().enumerate() {
            member.add_flags(&[if has(&[FullQuota, NoCompaction]) { &quota } else { "--bcrypt-cost=10" }]);
            member.add_flags(has(&[ManyTransactions]).then_some("--max-txn-keys=10000000").as_slice());
            member.spawn();
            network.set_process(id as u64, member.pid());
        }
        members.iter_mut().for_each(Server::wait_until_healthy);
        let position = members.iter().position(|member| leads(member) == is_leader).expect("one member leads");
        let keys = if has(&[GreedyLister]) { rng.random_range(5_000..8_000) } else { 20_000 };
        runtime.block_on(fill(&members[position], keys));
        let token = has(&[LoginStorm]).then(|| runtime.block_on(enable_logins(&members[position])));
        // Owners take turns, so a greedy lister delays only the long lists of others.
        let listed = |member: usize| if has(&[GreedyLister]) && member == position { keys / 2 } else { 1_200 };
        let value_bytes = if has(&[WrongMtu]) { 2_000 } else { 0 };
        let load = |(n, member)| light_load(&runtime, member, token.clone(), listed(n), value_bytes);
        let times = members.iter().enumerate().map(load).collect();
        Self {
            rng,
            round,
            position,
            expected: Vec::new(),
            held: Vec::new(),
            greedy,
            runtime,
            network,
            firewall,
            authority,
            members,
            times,
            readings_with_failures: Cell::new(0),
            busy_loops: Vec::new(),
        }
    }

    /// Returns the leader, or the next member if the one at `position` leads.
    fn other_end(&self, position: usize) -> usize {
        self.members.iter().position(leads).filter(|leader| *leader != position).unwrap_or((position + 1) % 3)
    }

    /// Adds a learner, starts it some seconds later, and promotes it, as kubeadm does. Calls `check` all the time.
    fn join(&mut self, check: impl Fn(&Self) -> Result<String, Failure>) -> Result<(), Failure> {
        let mut new = Server::prepare_in(&common::memory_dir(), common::actd(), &[]);
        let add = format!("member add n3 --learner --peer-urls=http://127.0.0.1:{} -w json", new.peer_port);
        // A cluster accepts a member when the others have been connected for five seconds.
        let answer =
            || serde_json::from_slice::<serde_json::Value>(&run(&self.members[self.position], &add).stdout).ok();
        let added = common::eventually("a new learner", answer);
        let start_at = Instant::now() + Duration::from_secs(self.rng.random_range(1..7));
        while Instant::now() < start_at {
            check(self)?;
        }
        let all = self.members.iter().chain([&new]).enumerate();
        let cluster = Vec::from_iter(all.map(|(n, member)| format!("n{n}=http://127.0.0.1:{}", member.peer_port)));
        new.add_flags(&[
            "--name=n3",
            "--initial-cluster-state=existing",
            &format!("--initial-cluster={}", cluster.join(",")),
        ]);
        new.spawn();
        self.members.push(new);
        let promote = format!("member promote {:x}", added["member"]["ID"].as_u64().unwrap());
        // A voter that does not serve yet would rightly be a warning.
        let is_ready = || {
            common::http_get(self.members[3].client_port, "/readyz?exclude=non_learner")
                .is_some_and(|page| page == "ok\n")
        };
        common::eventually("the promotion", || match check(self) {
            Ok(_) if !is_ready() => None,
            Ok(_) => run(&self.members[self.position], &promote).status.success().then_some(Ok(())),
            Err(failure) => Some(Err(failure)),
        })
    }

    /// Runs `doctor` with another member as its endpoint. Returns its output, unless a line or the exit code is wrong.
    fn doctor(&self, flags: &str) -> Result<String, Failure> {
        let do_requests_fail = self.times.iter().any(Times::have_failed_for_15_seconds);
        self.readings_with_failures.update(|count| count + usize::from(do_requests_fail));
        let result = run(&self.members[(self.position + 1) % 3], &format!("doctor{flags}"));
        let output = String::from_utf8_lossy(&result.stdout).into_owned();
        if do_requests_fail && result.status.code() != Some(2) {
            return Err(Failure::Wrong(format!("requests fail, but {}: {output}", result.status)));
        }
        let is_busy = !self.busy_loops.is_empty() || number("EXAM_SHARED").is_some();
        let is_right = |line: &str, blame: &str| {
            blame == NO_CORE && is_busy || self.expected.iter().any(|expected| expected.allows(line, blame))
        };
        let is_wrong = |line: &str| {
            let is_false_alarm = self.expected.is_empty() && (line.contains("warning") || line.contains("critical"));
            let mut blames = BLAMES.into_iter().chain(VERDICTS.map(|(verdict, _)| verdict));
            is_false_alarm && !line.contains("waited for a core")
                || blames.any(|blame| line.contains(blame) && !is_right(line, blame))
        };
        if findings(&output).iter().any(|line| !line.starts_with('│') && is_wrong(line)) {
            Err(Failure::Wrong(output))
        } else {
            Ok(output)
        }
    }

    /// A single fault must be in the first finding. Of a pair, each fault must have a finding of its own.
    fn names_all_faults(&self, output: &str) -> bool {
        let all = findings(output);
        let heads = all.iter().filter(|line| is_headline(line));
        let heads = heads.take(if self.expected.len() == 1 { 1 } else { usize::MAX });
        self.expected.iter().all(|expected| heads.clone().any(|line| expected.is_in(line)))
    }

    /// Returns the first line of the diagnosis.
    fn examine(&mut self, faults: &[Fault]) -> Result<String, Failure> {
        let (&fault, earlier) = faults.split_last().unwrap();
        let third_member = 3 - self.position - self.other_end(self.position);
        for (fault, position) in earlier.iter().map(|fault| (*fault, third_member)).chain([(fault, self.position)]) {
            let expected = self.inject(fault, position);
            self.expected.extend(expected);
        }
        let began = Instant::now();
        let began_at = time::OffsetDateTime::UNIX_EPOCH + actd_kit::actor::timers::unix_time();
        if self.expected.is_empty() {
            return self.examine_without_fault(fault);
        }
        let output = loop {
            let output = self.doctor("")?;
            if began.elapsed() > fault.answer_time() {
                return Err(Failure::Silent(output));
            } else if self.names_all_faults(&output) {
                break output;
            }
            common::long_pause();
        };
        let mut result = format!("after {:.0?}: {}", began.elapsed(), findings(&output)[0]);
        if faults.len() > 1 {
            return Ok(result);
        }
        match fault {
            Fault::WrongMtu => self.check_while_it_lasts(began, "")?,
            Fault::ManyTransactions => {
                self.check_while_it_lasts(began, "")?;
                self.check_that_failures_leave_readiness_alone()?;
            }
            Fault::Firewall | Fault::CutLink => self.check_while_it_lasts(began, "warning ")?,
            Fault::NoCompaction if !output.contains("--auto-compaction-retention") => {
                return Err(Failure::Wrong(output));
            }
            _ => {}
        }
        match output.split_once("Try: `actdctl ").and_then(|(_, rest)| rest.split('`').next()) {
            Some(command) => result += &self.try_command(fault, command)?,
            None if [Fault::GreedyWriter, Fault::GreedyLister, Fault::ManyTransactions].contains(&fault) => {
                return Err(Failure::Wrong(output));
            }
            None => {}
        }
        self.check_story(fault, began_at).map(|()| result)
    }

    fn examine_without_fault(&mut self, fault: Fault) -> Result<String, Failure> {
        if fault == Fault::Join {
            self.join(|draw| draw.doctor(""))?;
        }
        let began = Instant::now();
        while began.elapsed() < fault.answer_time() / 3 {
            self.doctor("")?;
            self.times[self.position].p99_of_next(4);
        }
        self.doctor(" --since=10m").map(|_| "no warning".to_owned())
    }

    /// Each reading must name the fault, and the last one must begin with `severity`.
    fn check_while_it_lasts(&self, began: Instant, severity: &str) -> Result<(), Failure> {
        loop {
            let is_last = began.elapsed() > LASTING_TIME;
            let output = self.doctor("")?;
            if !self.names_all_faults(&output) {
                return Err(Failure::Silent(format!("again after {:.0?}: {output}", began.elapsed())));
            } else if is_last {
                return if output.starts_with(severity) { Ok(()) } else { Err(Failure::Wrong(output)) };
            }
            common::long_pause();
        }
    }

    fn check_story(&mut self, fault: Fault, began_at: time::OffsetDateTime) -> Result<(), Failure> {
        use Fault::*;
        // The story has each crash by itself, a leak only after minutes, and a broken link after what the members
        // noticed first.
        if [WrongMtu, Firewall, CutLink, WrongCertificate, Crashes, Leak].contains(&fault) {
            return Ok(());
        }
        self.held.clear();
        self.network.heal();
        let login = if fault == LoginStorm { " --user=root:secret" } else { "" };
        let story = self.doctor(&format!(" --since=10m{login}"))?;
        if has_cause_first(&story, began_at, |line| self.expected[0].is_in_incident(line)) {
            Ok(())
        } else {
            Err(Failure::Wrong(story))
        }
    }

    fn check_that_failures_leave_readiness_alone(&self) -> Result<(), Failure> {
        match common::http_get(self.members[self.position].client_port, "/readyz") {
            Some(page) if page == "ok\n" => Ok(()),
            page => Err(Failure::Wrong(format!("/readyz says {page:?}"))),
        }
    }

    /// The command must make the requests of the other clients faster by a third. If requests fail, it must end that.
    fn try_command(&self, fault: Fault, command: &str) -> Result<String, Failure> {
        // The gate `long_writes` admits about one of these transactions at a time. So with any budget, the slowest
        // requests of others wait for one of them. A budget makes that rare, which shows in the median.
        let percent = if fault == Fault::ManyTransactions { 50 } else { 99 };
        let times = &self.times[self.position];
        let before = times.percentile_of_next(percent, 101);
        run_successfully(&self.members[self.position], command);
        let tried_at = Instant::now();
        // The requests that are already admitted go first.
        times.p99_of_next(120);
        let after = times.percentile_of_next(percent, 101);
        let text = format!("; `{command}`: p{percent} {before:.3} s, then {after:.3} s");
        if after >= before * 2.0 / 3.0 {
            return Err(Failure::Wrong(text));
        }
        loop {
            let output = self.doctor("")?;
            if !output.starts_with("critical ") {
                return Ok(text + &format!(", not critical after {:.0?}", tried_at.elapsed()));
            } else if tried_at.elapsed() > RECOVERY_TIME {
                return Err(Failure::Wrong(format!("{text}, but {output}")));
            }
            common::long_pause();
        }
    }
}

/// The story must have the cause within 10 s of its time. Members observe once a second, and need up to three
/// observations, so another warning may begin up to three seconds earlier.
fn has_cause_first(story: &str, began_at: time::OffsetDateTime, is_cause: impl Fn(&str) -> bool) -> bool {
    let seconds = |line: &str| {
        let time = line.split_whitespace().next()?;
        let time = time::OffsetDateTime::parse(time, &time::format_description::well_known::Rfc3339).ok()?;
        Some((time - began_at).as_seconds_f64())
    };
    let incidents = Vec::from_iter(story.lines().filter_map(|line| Some((seconds(line)?, line))));
    let causes = incidents.iter().filter(|(_, line)| is_cause(line));
    let Some(cause) = causes.map(|(time, _)| *time).reduce(f64::min) else { return false };
    // The times differ by whole seconds, apart from rounding errors.
    let is_too_early = |(time, line): &(f64, &str)| (0.0..cause - 3.5).contains(time) && !line.contains("  note  ");
    cause.abs() <= 10.0 && !incidents.iter().any(is_too_early)
}
