//! Puts the [evidence](super::evidence) into words. Each sentence is a measurement; only the advice draws a conclusion.

use std::time::Duration;

use actd_client::admin::{
    limits::format_bytes,
    load_report::BOTTLENECK_SHARE,
    problems::{About, Cause, DISK_SLOW, HEADLINE_CHARS_MAX, Problem, SLOW_REQUESTS, Severity},
};
use actd_store::request::stages::Class;

use super::{
    LimitState, Measure, NOTABLE_SHARE, Path,
    advice::{self, Advice},
    evidence::{FAULTS_PER_SECOND, Scene, State, Thread},
    links::LateRoundTrip,
    waits::GATES,
};
use crate::monitor::problems::{Strength, format_time};

#[derive(Clone, Debug)]
pub(crate) struct Finding {
    severity: Severity,
    /// The two halves of the headline: `Writes on m3` and `4.1 s on average in apply`.
    subject: String,
    delay: String,
    evidence: Vec<String>,
    advice: Advice,
    about: About,
    /// A sentence with a prefix that only root may see.
    pub for_root: Option<String>,
    /// Of the findings of an episode, the strongest one is kept.
    pub strength: Strength,
}

impl Finding {
    pub(super) fn new(scene: &Scene<'_>, severity: Severity) -> Self {
        let (state, member) = (scene.state(), scene.now.name_of(scene.now.own_id));
        let (work, delay, seconds) = describe_delay(scene);
        let prefix = scene.main_prefix();
        let is_public = |name: &String| !scene.now.is_auth_enabled || scene.now.public_prefixes.contains(name);
        let (shown_prefix, hidden_prefix) = match prefix {
            Some(prefix) if is_public(&prefix.of) => (Some(prefix), None),
            prefix => (None, prefix),
        };

        let mut evidence = Vec::from_iter(describe_slow_requests(scene));
        if state != State::SlowClient {
            evidence.extend(describe_part(scene, state));
            evidence.extend(describe_shares(scene, shown_prefix.as_ref().map(|it| (it.of.as_str(), it.share))));
        }
        let advice = advice::for_state(state, scene);
        let about = About {
            member: Some(scene.peer().map_or(member, |peer| &peer.name).to_owned()),
            owner: advice.client.clone(),
            prefix: shown_prefix.map(|prefix| prefix.of),
            subject: Some(scene.part.name.clone()),
        };
        let for_root = hidden_prefix.map(|prefix| {
            let share = percent(prefix.share);
            format!("{share} of the slow work on {member} was for requests whose first key is below {}", prefix.of)
        });
        let strength = Strength { has_clear_cause: advice.cause < Cause::Cores, size: (seconds * 1e3) as u64 };
        Self { severity, subject: format!("{work} on {member}"), delay, evidence, advice, about, for_root, strength }
    }

    /// Both times count from 1970.
    pub(crate) fn to_problem(&self, since: Duration, ended: Option<Duration>) -> Problem {
        let Self { subject, delay, .. } = self;
        let kind = if self.advice.cause == Cause::Log { &DISK_SLOW } else { &SLOW_REQUESTS };
        let ended = ended.map(format_time);
        let (severity, headline, advice, trial) = match &ended {
            None => {
                let headline = format!("{subject} are slow: {delay}");
                (self.severity, headline, self.advice.with_command(), self.advice.trial.clone())
            }
            Some(time) => {
                let headline = format!("{subject} were slow until {} UTC: {delay}", &time[11..19]);
                (Severity::Note, headline, String::new(), None)
            }
        };
        Problem {
            severity,
            text: headline.chars().take(HEADLINE_CHARS_MAX).collect(),
            evidence: self.evidence.clone(),
            advice,
            trial,
            ended,
            cause: Some(self.advice.cause),
            about: self.about.clone(),
            has_more_for_root: Some(self.for_root.is_some()),
            ..Problem::new(kind, format_time(since), "")
        }
    }
}

/// Returns which work is slow, how slow it is, and the length of its wait.
fn describe_delay(scene: &Scene<'_>) -> (String, String, f64) {
    if let Some((client, transfers)) = scene.slow_client() {
        let delay = format!("{} on average in client", duration(transfers.average()));
        return (format!("Calls of {client}"), delay, transfers.average());
    }
    let Some(symptom) = &scene.symptom else {
        let delay = if scene.waited_share > BOTTLENECK_SHARE {
            let part = scene.peer().map_or_else(|| part_words(&scene.part.name), |peer| peer.name.clone());
            format!("they wait for {part} {} of the time", percent(scene.waited_share))
        } else {
            format!("they take {}", duration(scene.waited_seconds))
        };
        return (scene.info.work.to_owned(), delay, scene.waited_seconds);
    };
    let work = match symptom.classes[..] {
        [(Class::Write, _)] => "Writes",
        [(Class::Event, _)] => "Watch events",
        [(Class::Handshake, _)] => "TLS handshakes",
        [(Class::Read | Class::List, _)] => "Reads",
        _ if scene.path == Path::Lists => "Reads",
        _ => "Requests",
    };
    (work.to_owned(), format!("{} on average in {}", duration(symptom.seconds), symptom.stage.name()), symptom.seconds)
}

fn part_words(name: &str) -> String {
    match name {
        "cpu" => "the CPU".to_owned(),
        "handshakes" => "their turn".to_owned(),
        _ if GATES.iter().any(|(gate, _)| *gate == name) => format!("the {name} gate"),
        _ => format!("the {name} actor"),
    }
}

fn describe_slow_requests(scene: &Scene<'_>) -> Option<String> {
    let classes = scene.symptom.as_ref()?.classes.iter();
    let shares = classes.map(|(class, share)| format!("{} of the {}s", percent(*share), class.name()));
    Some(format!("In the last {:.0} slow seconds, {} were slow.", scene.slow.seconds(), list(shares.collect())))
}

fn describe_part(scene: &Scene<'_>, state: State) -> Vec<String> {
    let mut sentences = Vec::from_iter(scene.limit().map(|limit| describe_limit(scene, limit)));
    if state == State::Paused {
        return vec![format!("Somebody has paused the {} actor.", scene.part.name)];
    } else if state == State::Limited {
        return sentences;
    }
    let throttled = scene.slow.throttled_share();
    if throttled > NOTABLE_SHARE {
        sentences.push(format!("A CPU limit throttled the member for {} of the time.", percent(throttled)));
    } else if scene.frozen_share() > NOTABLE_SHARE || state == State::Frozen {
        sentences.push(format!("The process did not run for {} of the time.", percent(scene.frozen_share())));
    }
    let thread = if state == State::WithoutCore { scene.thread.as_ref() } else { scene.own_thread() };
    sentences.extend(thread.filter(|_| state != State::Frozen).map(describe_thread));
    if scene.major_faults() >= FAULTS_PER_SECOND {
        sentences.push(format!("The member had {:.0} major page faults a second.", scene.major_faults()));
    }
    match scene.part.name.as_str() {
        "wal" => sentences.push(format!("A WAL fsync took {}.", duration(scene.sync_time()))),
        "store_writer" if state == State::Checkpointing => {
            sentences.push("The store waited for the disk to write a checkpoint.".to_owned());
        }
        _ => sentences.extend(describe_peer(scene)),
    }
    sentences
}

fn describe_limit(scene: &Scene<'_>, LimitState { setting, value, default, change, .. }: &LimitState) -> String {
    let (value, default) = (setting.format(*value), setting.format(*default));
    let state = if change.is_some() { format!("was changed from {default} to {value}") } else { format!("is {value}") };
    format!("They wait for {}, whose {} limit {state}.", part_words(&scene.part.name), setting.key)
}

fn describe_thread(Thread { info, counts, blocked }: &Thread) -> String {
    // The times of a pool can add up to more than the time that has passed.
    let whole = (counts.running + counts.for_core + blocked).max(1.0);
    let mut states = [("ran", counts.running), ("waited for a core", counts.for_core), ("was blocked", *blocked)];
    states.sort_by(|a, b| b.1.total_cmp(&a.1));
    let notable = states.iter().filter(|(_, time)| *time >= NOTABLE_SHARE).enumerate();
    let mut clauses = Vec::from_iter(notable.map(|(position, (state, time))| {
        format!("{state} for {}{}", percent(time / whole), if position == 0 { " of the time" } else { "" })
    }));
    if clauses.is_empty() {
        clauses.push("was mostly idle".to_owned());
    } else if *blocked >= NOTABLE_SHARE && counts.read_bytes >= 1024.0 {
        clauses.push(format!("read {} a second from disk", format_bytes(counts.read_bytes as u64)));
    }
    format!("{} {}.", info.thread_words, list(clauses))
}

fn describe_peer(scene: &Scene<'_>) -> Vec<String> {
    let Some(peer) = scene.peer() else { return Vec::new() };
    let (name, stalls) = (&peer.name, scene.peer_stalls());
    let mut sentences = Vec::from_iter(match (scene.late_round_trip(), peer.round_trip) {
        (Some(LateRoundTrip { average, usual }), _) => {
            Some(format!("Round trips to {name} were late: {} instead of {}.", duration(average), duration(usual)))
        }
        (None, Some(last)) => {
            Some(format!("They wait for {name}. The last round trip to it took {}.", duration(last.as_secs_f64())))
        }
        (None, None) => None,
    });
    let mut clauses = Vec::from_iter(peer.speed.log_ms.map(|millis| format!("needs {millis} ms for a WAL fsync")));
    for (share, words) in [(stalls.slow_syncs, "waited for slow fsyncs"), (stalls.frozen, "did not run")] {
        clauses.extend((share >= 0.005).then(|| format!("{words} for {} of the time", percent(share))));
    }
    sentences.extend((!clauses.is_empty()).then(|| format!("{name} {}.", list(clauses))));
    sentences
}

fn describe_shares(scene: &Scene<'_>, prefix: Option<(&str, f64)>) -> Option<String> {
    let measure = scene.info.measure;
    let rate = scene.load.total[measure] / scene.slow.seconds();
    let bytes = format_bytes(rate as u64);
    // A large share of next to no work would only make its client look guilty.
    if rate < measure.harmless_rate() {
        return (measure == Measure::Traffic).then(|| format!("The network traffic was only {bytes} a second."));
    }
    let whole = match measure {
        Measure::ApplyTime => "the applier's time".to_owned(),
        Measure::WrittenBytes => format!("the {bytes} a second that were written"),
        Measure::ReadBytes => format!("the {bytes} a second that were read"),
        Measure::Traffic => format!("the {bytes} a second of network traffic"),
        Measure::Passwords => format!("the {rate:.0} passwords a second that were checked"),
        Measure::Handshakes => format!("the {rate:.0} TLS handshakes a second"),
        _ => "the work for clients".to_owned(),
    };
    let work = scene.main_work().map(|work| (work.of.words().to_owned(), work.share));
    let client = scene.main_client().map(|client| (format!("the client {}", client.of), client.share));
    // A request counts for the prefix of one key, whatever else a transaction does.
    let prefix = prefix.map(|(name, share)| (format!("requests whose first key is below {name}"), share));
    let shares = work.into_iter().chain(client).chain(prefix).enumerate().map(|(position, (name, share))| {
        format!("{} {} {name}", percent(share), if position == 0 { "went to" } else { "to" })
    });
    let shares = Vec::from_iter(shares);
    (!shares.is_empty()).then(|| format!("Of {whole}, {}.", list(shares)))
}

/// Returns `a`, `a and b`, or `a, b and c`.
fn list(mut items: Vec<String>) -> String {
    let last = items.pop().unwrap_or_default();
    if items.is_empty() { last } else { format!("{} and {last}", items.join(", ")) }
}

fn percent(share: f64) -> String {
    format!("{:.0} %", 100.0 * share.min(1.0))
}

fn duration(seconds: f64) -> String {
    match seconds {
        ..0.001 => format!("{:.1} ms", seconds * 1e3),
        ..1.0 => format!("{:.0} ms", seconds * 1e3),
        _ => format!("{seconds:.1} s"),
    }
}
