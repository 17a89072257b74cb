//! Makes one list of members from the answers of all endpoints, and finds what can only be seen from the outside.

use std::time::Duration;

use actd_cli::{Exit, exit::Cause};
use actd_client::{
    CertificateFault, ConnectionFault,
    admin::{
        MemberStatus,
        problems::{CORRUPT, NO_LEADER, ProblemKind, STORE_FILLS, STORE_FULL, Severity},
    },
    pb::etcdserverpb::StatusResponse,
};

use super::{
    findings::Findings,
    kinds::{
        CERTIFICATE_NEEDED, CLOCK_SKEW, DIFFERENT_CLUSTERS, ENDPOINT_AWAY, LOGIN_NEEDED, MEMBER_WAITS, NO_ANSWER,
        NO_TLS, NOT_REACHED_FROM_HERE, OLD_VERSION, TLS_FLAGS_WRONG,
    },
    name_of,
    visits::{Answer, ClusterIds, Port, Visit},
};
use crate::admin::is_same_endpoint;

const CLOCK_SKEW_MAX: Duration = Duration::from_secs(2);

/// Keeps only the answers of the cluster that has answered first.
pub(super) fn remove_other_clusters(visits: &mut Vec<Visit>, found: &mut Findings) {
    let mut cluster = ClusterIds::default();
    let mut strangers = Vec::new();
    for visit in visits.iter_mut() {
        let Ok(answered) = visit.answer.as_ref().map(Answer::cluster) else { continue };
        if cluster.differs_from(&answered) {
            // A member may advertise `localhost`, which is another machine here.
            let error = Exit::failed(format!("{}: another cluster answers there", visit.endpoint));
            visit.answer = Err(error.because(Cause::OtherCluster));
            strangers.extend(visit.is_listed.then(|| visit.endpoint.clone()));
        } else {
            cluster.complete_from(answered);
        }
    }
    visits.retain(|visit| !strangers.contains(&visit.endpoint));
    if !strangers.is_empty() {
        found.add_own("all", &DIFFERENT_CLUSTERS, &format!("another one answers at {}", strangers.join(", ")));
    }
}

/// Returns the best account of each member, with the result of its health check.
pub(super) fn members(visits: &[Visit], found: &mut Findings) -> Vec<MemberStatus> {
    let mut members = Vec::new();
    for visit in visits {
        if let Ok(Answer::Cluster(list)) = &visit.answer {
            merge(&mut members, list.clone());
        }
    }
    for visit in visits {
        let Some(id) = visit.answer.as_ref().ok().and_then(Answer::member_id) else { continue };
        if let Ok(Answer::Etcd(status)) = &visit.answer
            && members.iter().all(|member| member.id != id)
        {
            let role = if status.is_learner { "learner" } else { "follower" }.to_owned();
            members.push(MemberStatus {
                id: id.clone(),
                name: visit.endpoint.clone(),
                role,
                ..MemberStatus::default()
            });
        }
        let Some(member) = members.iter_mut().find(|member| member.id == id) else { continue };
        member.answers = true;
        member.not_ready_reason = visit.readiness.clone().err();
        if let Ok(Answer::Etcd(status)) = &visit.answer {
            add_etcd_problems(name_of(member), status, found);
        }
    }
    members
}

pub(super) fn add_problems(visits: &[Visit], members: &[MemberStatus], found: &mut Findings) {
    for visit @ Visit { endpoint, answer, port, uses_tls, .. } in visits {
        match answer {
            Ok(_) => port.iter().for_each(|port| add_port_problems(endpoint, port, *uses_tls, found)),
            Err(error) => problem_of_error(visit, error, members)
                .iter()
                .for_each(|kind| found.add_own(endpoint, kind, &error.text)),
        }
    }
    if members.is_empty() {
        found.of_kinds(&[&MEMBER_WAITS]).for_each(|finding| finding.problem.severity = Severity::Critical);
    }
}

/// Returns what it means that an endpoint has not answered. `None` if that is no news.
fn problem_of_error(visit: &Visit, error: &Exit, members: &[MemberStatus]) -> Option<&'static ProblemKind> {
    let member =
        members.iter().find(|member| member.client_urls.iter().any(|url| is_same_endpoint(url, &visit.endpoint)));
    if let Some(kind) = error.cause.and_then(problem_of_running_member) {
        let is_checked = kind.id == LOGIN_NEEDED.id && member.is_some() && visit.readiness.is_ok();
        return (!is_checked).then_some(kind);
    }
    let has_tls_failed = matches!(error.cause, Some(Cause::Connection(fault)) if fault.is_of_tls());
    // Clients elsewhere would get the same error.
    let is_reached = visit.port.is_some() && !error.is(Cause::OtherCluster) || has_tls_failed;
    match member {
        _ if members.is_empty() => Some(&NO_ANSWER),
        Some(member) if !member.answers && error.is(Cause::OtherCluster) => Some(&DIFFERENT_CLUSTERS),
        Some(member) if !member.answers && !visit.is_listed => None,
        Some(member) if is_reported_healthy(member) && !is_reached => Some(&NOT_REACHED_FROM_HERE),
        None if members.iter().all(is_reported_healthy) && !is_reached => Some(&NOT_REACHED_FROM_HERE),
        _ => Some(&ENDPOINT_AWAY),
    }
}

/// Returns whether a member has told another one that it serves. Silence is no evidence: etcd tells the others nothing
/// about its health, and reports no links.
fn is_reported_healthy(member: &MemberStatus) -> bool {
    let reports_readiness = !member.links.is_empty();
    let is_ready = reports_readiness && member.not_ready_reason.is_none();
    let is_critical = member.problems.iter().any(|problem| problem.severity == Severity::Critical);
    let runs_actd = member.answers && !member.release.is_empty();
    runs_actd && !is_critical && (is_ready || !member.is_voter())
}

/// Returns the kind of problem if an error shows that a member runs: it waits, or the flags of this command do not fit
/// it.
fn problem_of_running_member(cause: Cause) -> Option<&'static ProblemKind> {
    use ConnectionFault::{Certificate, NeedsTls, NotTls, OwnCertificate};
    match cause {
        Cause::NotServing => Some(&MEMBER_WAITS),
        Cause::LoginNeeded => Some(&LOGIN_NEEDED),
        Cause::Connection(OwnCertificate) => Some(&CERTIFICATE_NEEDED),
        Cause::Connection(NeedsTls | NotTls | Certificate(CertificateFault::UnknownAuthority)) => {
            Some(&TLS_FLAGS_WRONG)
        }
        _ => None,
    }
}

/// Adds the problems that the status of an etcd member shows.
pub(super) fn add_etcd_problems(name: &str, status: &StatusResponse, found: &mut Findings) {
    if status.leader == 0 {
        found.add_own(name, &NO_LEADER, "");
    }
    let (size, quota) = (status.db_size, status.db_size_quota);
    if status.errors.iter().any(|error| error.contains("NOSPACE")) {
        found.add_own(name, &STORE_FULL, "");
    } else if quota > 0 && size >= quota / 5 * 4 {
        found.add_own(name, &STORE_FILLS, "");
    }
    if status.errors.iter().any(|error| error.contains("CORRUPT")) {
        found.add_own(name, &CORRUPT, "");
    }
}

/// Adds what the client port of a member shows.
pub(super) fn add_port_problems(endpoint: &str, port: &Port, uses_tls: bool, found: &mut Findings) {
    let Port { clock_ahead, versions } = port;
    if let Some(ahead) = clock_ahead.filter(|ahead| ahead.abs() > CLOCK_SKEW_MAX.as_secs_f64()) {
        found.add_own(endpoint, &CLOCK_SKEW, &format!("the difference is {:.0} s", ahead.abs()));
    }
    let host = endpoint.trim_start_matches("http://");
    let is_local = ["127.", "localhost", "[::1]", "unix"].iter().any(|local| host.starts_with(local));
    if !uses_tls && !is_local {
        found.add_own(endpoint, &NO_TLS, "");
    }
    if versions.release() != versions.reported_release {
        found.add_own("all", &OLD_VERSION, &versions.reported_release);
    }
}

/// Adds the members of one answer. Two endpoints can describe the same member differently, for example if the network
/// between the members is broken. Then the answer of the member itself counts.
pub(super) fn merge(members: &mut Vec<MemberStatus>, list: Vec<MemberStatus>) {
    for new in list {
        match members.iter_mut().find(|known| known.id == new.id) {
            Some(known) if new.is_self || !known.answers => *known = new,
            Some(_) => {}
            None => members.push(new),
        }
    }
}
