//! The command `doctor`: finds problems of a cluster, and says what to do. Members find their own problems
//! (`monitor::problems`). This command collects them, and makes one finding of each fault.
//!
//! 1. [`visits`] asks each member for its status and runs its health check.
//! 2. [`endpoints`] merges the answers, and adds what can only be seen from the outside.
//! 3. [`links`] puts together what the members say about the network.
//! 4. [`symptoms`] says whose clients fail, and makes the finding that explains this critical.
//!
//! The exit code is a gate for rolling restarts. So a voter must have passed its health check, or, if this machine does
//! not reach it, have told another member that it serves.

mod endpoints;
mod findings;
mod kinds;
mod links;
mod symptoms;
#[cfg(test)]
mod tests;
mod visits;

use actd_cli::{Command, Exit, Task, exit::write, names::json_line};
use actd_client::admin::{
    DataFault, MemberStatus,
    problems::{
        About, LEASES, LINK_BROKEN, MEMBER_AWAY, MEMBER_TROUBLE, NO_QUORUM, POSSIBLE_LEAK, PROBLEM_KINDS, Problem,
        Severity, TOO_FEW_PODS, URL_UNREACHABLE,
    },
};
use clap::Args;
use futures_util::future::join_all;

use self::{
    findings::{Finding, Findings, list},
    kinds::{EVEN_VOTERS, KEYS_BEHIND_PROBLEMS, MEMBER_SILENT, TWO_VOTERS},
    visits::{Prober, TIMEOUT, Visit},
};
use super::incidents;
use crate::{connect::Call, output::Format};

pub(crate) static DOCTOR: Command = Command::new(
    "doctor",
    "Diagnoses problems in a cluster and suggests what to do\n\n\
     It needs no credentials and works even when the cluster is down. While authentication is enabled, only root sees \
     the prefixes behind problems. With --since, it also reports past incidents, as far back as the members' records \
     go.\n\n\
     Exit codes: 0 if all voters are serving and there are at most notes, 1 for warnings, 2 if clients are affected \
     now.",
)
.remote(|| Task::with_flags(doctor));

#[derive(Args)]
struct DoctorFlags {
    /// also connect to the members that are not in --endpoints
    #[arg(default_value = "true")]
    cluster: bool,
    /// also list the incidents in this period, for example 10m, 1h or 7d
    since: String,
}

async fn doctor(call: Call, flags: DoctorFlags) -> Result<(), Exit> {
    let format = Format::of(&call)?;
    let period = incidents::parse_period(&flags.since)?;
    let prober = Prober { target: call.target().await?, call };
    let mut visits = prober.visit_all(flags.cluster).await;
    let (members, mut found) = diagnose(&mut visits);
    if format != Format::Json {
        // Print what is known before the next requests, which may have to wait for their timeout.
        write(found.text())?;
        if found.has(&[&LINK_BROKEN, &URL_UNREACHABLE]) {
            write(links::table(&members))?;
        }
    }

    let endpoints = Vec::from_iter(visits.into_iter().filter(|visit| visit.answer.is_ok()).map(|visit| visit.endpoint));
    let (story, keys) = tokio::join!(
        incidents::fetch(&prober.call, &prober.target, &endpoints, period),
        keys_behind_problems(&prober, &endpoints, &found)
    );
    let keys_text = keys.text();
    found.all.extend(keys.all);
    if format == Format::Json {
        let report = serde_json::json!({ "members": members, "problems": found.all, "incidents": story.ok() });
        write(json_line(&report))?;
    } else {
        let answering = members.iter().filter(|member| member.answers).count();
        let past = match (&story, period) {
            (Ok(story), Some(_)) => format!("\n{}", incidents::tell(story)),
            (Err(error), Some(_)) => format!("Cannot list the incidents: {error}\n"),
            (story, None) => story.as_ref().map(incidents::reminder).unwrap_or_default(),
        };
        let summary = match members.len() {
            0 => String::new(),
            all if found.has_current() => format!("{answering} of {all} members checked.\n"),
            all if past.is_empty() && found.all.is_empty() => {
                format!("No problems found: {answering} of {all} members checked.\n")
            }
            all => format!("No problems now: {answering} of {all} members checked.\n"),
        };
        write(keys_text + &summary + &past)?;
    }
    match found.exit_code() {
        0 => Ok(()),
        code => Err(Exit { code, ..Exit::default() }),
    }
}

fn diagnose(visits: &mut Vec<Visit>) -> (Vec<MemberStatus>, Findings) {
    let mut found = Findings::default();
    endpoints::remove_other_clusters(visits, &mut found);
    let mut members = endpoints::members(visits, &mut found);
    add_reported_problems(&mut members);
    add_member_problems(&members, &mut found);
    endpoints::add_problems(visits, &members, &mut found);
    (members, found)
}

fn name_of(member: &MemberStatus) -> &str {
    if member.name.is_empty() { &member.id } else { &member.name }
}

/// Returns whether more than half of the voters fulfil a condition.
fn is_quorum(members: &[MemberStatus], condition: impl Fn(&MemberStatus) -> bool) -> bool {
    let voters = || members.iter().filter(|member| member.is_voter());
    voters().filter(|voter| condition(voter)).count() > voters().count() / 2
}

/// Adds the problems that the members have found themselves.
fn add_member_problems(members: &[MemberStatus], found: &mut Findings) {
    for member in members {
        member.problems.iter().for_each(|problem| found.add(name_of(member), problem.clone()));
    }
    // Each member is asked itself, so what the others say about it is not needed.
    found.remove(&[&MEMBER_TROUBLE]);
    if found.has(&[&TOO_FEW_PODS]) {
        found.remove(&[&NO_QUORUM]);
    }
    merge_lease_leaks(found);
    links::merge(members, found);
    add_silent_voters(members, found);
    symptoms::add(members, found);
    match members.iter().filter(|member| member.is_voter()).count() {
        2 => found.add_own("all", &TWO_VOTERS, ""),
        voters if voters > 2 && voters.is_multiple_of(2) => found.add_own("all", &EVEN_VOTERS, ""),
        _ => {}
    }
}

/// The leader reports leaked leases even if only another member knows their client. That member's report is then
/// enough.
fn merge_lease_leaks(found: &mut Findings) {
    let knows_client = |problem: &Problem| {
        problem.about_subject(LEASES).filter(|_| problem.is(&POSSIBLE_LEAK)).map(|about| about.owner.is_some())
    };
    if found.all.iter().any(|finding| knows_client(&finding.problem) == Some(true)) {
        found
            .all
            .retain(|Finding { problem, .. }| knows_client(problem) != Some(false) || !problem.also_about.is_empty());
    }
}

/// The status of a member may not arrive, for example with a wrong MTU. Its small report still tells the others its
/// worst problem.
fn add_reported_problems(members: &mut [MemberStatus]) {
    let problems = members.iter().flat_map(|member| &member.problems);
    let reports = Vec::from_iter(problems.filter(|problem| problem.is(&MEMBER_TROUBLE)).cloned());
    for member in members.iter_mut().filter(|member| !member.answers) {
        for kind in PROBLEM_KINDS.iter().filter(|kind| kind.severity == Severity::Critical) {
            let is_it = |about: &About| {
                about.member.as_ref() == Some(&member.name) && about.subject.as_deref() == Some(kind.id)
            };
            if let Some(report) = reports.iter().find(|report| report.all_about().any(is_it)) {
                let details = format!("{} has told the others", member.name);
                member.problems.push(Problem::new(kind, report.since.clone(), &details));
            }
        }
    }
}

fn add_silent_voters(members: &[MemberStatus], found: &mut Findings) {
    let silent = Vec::from_iter(members.iter().filter(|member| member.is_voter() && !links::runs(member, members)));
    if silent.is_empty() {
        return;
    }
    // Just after a member has failed, the others may not have noticed it yet.
    if !found.has(&[&MEMBER_AWAY, &NO_QUORUM, &TOO_FEW_PODS]) {
        let kind = if is_quorum(members, |member| links::runs(member, members)) { &MEMBER_SILENT } else { &NO_QUORUM };
        found.add_own("all", kind, &format!("{} cannot be reached", list(silent.iter().copied().map(name_of))));
    }
    // Their peer ports have answered, so the network is fine.
    if silent.iter().all(|member| member.data_fault == Some(DataFault::Missing)) {
        for finding in found.of_kinds(&[&MEMBER_AWAY, &MEMBER_SILENT]) {
            finding.problem.advice =
                "The missing members are running, but have no data. Their /readyz shows what they are waiting \
                 for."
                    .to_owned();
        }
    }
}

/// Asks for the prefixes that the texts of problems omit while authentication is enabled.
async fn keys_behind_problems(prober: &Prober, endpoints: &[String], found: &Findings) -> Findings {
    let mut keys = Findings::default();
    if found.all.iter().any(|finding| finding.problem.has_more_for_root == Some(true)) {
        let ask = |endpoint| tokio::time::timeout(2 * TIMEOUT, prober.keys_behind_problems(endpoint));
        let answers = join_all(endpoints.iter().map(|endpoint| ask(endpoint.as_str()))).await;
        for (endpoint, texts) in endpoints.iter().zip(answers) {
            for text in texts.ok().flatten().unwrap_or_default() {
                keys.add_own(endpoint, &KEYS_BEHIND_PROBLEMS, &text);
            }
        }
    }
    keys
}
