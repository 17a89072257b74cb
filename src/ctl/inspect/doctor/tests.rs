use actd_client::{
    admin::{
        links::{Link, LinkCause, LinkFault},
        problems::*,
    },
    pb::etcdserverpb::StatusResponse,
};

use super::{
    endpoints::*,
    findings::*,
    kinds::*,
    symptoms::CUT_OFF_ADVICE,
    visits::{Answer, Port},
    *,
};

fn member(id: &str, answers: bool) -> MemberStatus {
    MemberStatus { id: id.to_owned(), name: id.to_owned(), answers, ..MemberStatus::default() }
}

#[test]
fn problems_that_several_members_report_are_shown_once_and_the_worst_first() {
    let mut members = vec![member("a", true), member("b", true), member("c", false)];
    let problem = |kind: &ProblemKind| Problem::new(kind, "2026-12-23T12:03:07Z".to_owned(), "c missing");
    members[0].problems = vec![problem(&STORE_FILLS)];
    members[1].problems = vec![problem(&NO_LEADER), problem(&STORE_FILLS)];
    let mut found = Findings::default();
    add_member_problems(&members, &mut found);
    let text = found.text();
    assert!(text.starts_with("critical There is no leader: c missing\n         Check that"));
    assert!(text.contains("\n         Seen by b since 2026-12-23T12:03:07Z.\n"), "{text}");
    assert!(text.contains("warning  The store is almost full") && text.contains("Seen by a and b since"), "{text}");
    assert!(text.contains("Not all members answer: c cannot be reached"), "{text}");
    assert_eq!(found.exit_code(), CLIENTS_AFFECTED);
}

#[test]
fn consequences_are_listed_below_their_cause() {
    let heads = |problems: &[(&ProblemKind, Option<Cause>)]| {
        let mut found = Findings::default();
        for (n, (kind, cause)) in problems.iter().enumerate() {
            found.add_own("a", kind, &n.to_string());
            found.all[n].problem.cause = *cause;
        }
        let heads = found.text().lines().filter(|line| !line.starts_with(' ')).collect::<Vec<_>>().join("|");
        (heads, found.text().matches("  Also: ").count())
    };
    let outage = [&ENDPOINT_AWAY, &NO_LEADER, &MEMBER_AWAY, &NO_QUORUM].map(|kind| (kind, None));
    assert_eq!(heads(&outage), ("critical No quorum: 3".to_owned(), 3));
    let slow = [Cause::Unknown, Cause::Member, Cause::Writer].map(|cause| (&SLOW_REQUESTS, Some(cause)));
    let expected = "warning  Requests are slow: 2|warning  The disk is slow: 3";
    assert_eq!(heads(&[&slow[..], &[(&DISK_SLOW, Some(Cause::Log))]].concat()), (expected.to_owned(), 2));
    let full = [&STORE_FILLS, &STORE_FULL, &STORE_FULL].map(|kind| (kind, None));
    assert_eq!(heads(&full).0, format!("critical {}: 1", STORE_FULL.title));
}

#[test]
fn load_shedding_is_shown_below_what_the_calls_wait_for() {
    let mut members = cluster();
    let finding = |member: &str| Problem {
        text: format!("Writes on {member} are slow: 4.1 s on average in apply"),
        evidence: vec!["The applier was blocked for 97 % of the time.".to_owned()],
        advice: format!("Check the disk of {member}."),
        cause: Some(Cause::Store),
        ..Problem::new(&SLOW_REQUESTS, "2026-12-23T12:03:07Z".to_owned(), "")
    };
    members[1].problems = vec![finding("b")];
    members[2].problems = vec![Problem::new(&OVERLOADED, String::new(), "web-app sends 9 calls"), finding("c")];
    let expected = "\
critical Writes on c are slow: 4.1 s on average in apply
         The applier was blocked for 97 % of the time.
         Clients of c get errors, or wait for seconds.
         Check the disk of c.
         Also: Load shedding is rejecting calls: web-app sends 9 calls
         Also: Writes on b are slow: 4.1 s on average in apply
         Seen by c since 2026-12-23T12:03:07Z.
";
    assert_eq!(visit_with(&members, |_| ()).text(), expected);
}

#[test]
fn long_details_follow_below_the_headline() {
    let mut found = Findings::default();
    found.add_own("a", &STORE_FILLS, &"x".repeat(HEADLINE_CHARS_MAX));
    assert!(found.text().starts_with("warning  The store is almost full:\n         xxx"), "{}", found.text());
}

#[test]
fn a_recovery_is_advised_only_if_no_quorum_works() {
    let mut members = vec![member("a", true), member("b", true), member("c", true)];
    let advice = [0, 1].map(|cut_off| {
        members[cut_off].problems = vec![Problem::new(&NO_QUORUM, String::new(), "")];
        let mut found = Findings::default();
        add_member_problems(&members, &mut found);
        found.all.remove(0).problem.advice
    });
    assert_eq!(advice, [CUT_OFF_ADVICE, NO_QUORUM.advice]);
}

#[test]
fn only_voters_count_for_the_size_of_the_cluster() {
    let check = |voters: usize, expected: &[&str]| {
        let mut members: Vec<_> = (0..=voters).map(|id| member(&id.to_string(), true)).collect();
        members[0].role = "learner".to_owned();
        members.iter_mut().for_each(|member| member.answers = true);
        let mut found = Findings::default();
        add_member_problems(&members, &mut found);
        assert_eq!(found.all.iter().map(|finding| finding.problem.id.as_str()).collect::<Vec<_>>(), expected);
    };
    check(1, &[]);
    check(2, &["two_voters"]);
    check(3, &[]);
    check(4, &["even_voters"]);
}

#[test]
fn what_a_client_port_shows() {
    let check = |endpoint, clock_ahead, versions: &str, expected: &[&str]| {
        let mut found = Findings::default();
        let port = Port { clock_ahead, versions: serde_json::from_str(versions).expect("versions") };
        add_port_problems(endpoint, &port, endpoint.starts_with("https"), &mut found);
        assert_eq!(found.all.iter().map(|finding| finding.problem.id.as_str()).collect::<Vec<_>>(), expected);
    };
    let same = r#"{"etcdserver":"3.7.1"}"#;
    check("http://127.0.0.1:2379", Some(0.4), same, &[]);
    check("https://10.0.0.1:2379", Some(-30.0), same, &["clock_skew"]);
    check("http://10.0.0.1:2379", None, same, &["no_tls"]);
    check("https://10.0.0.1:2379", None, r#"{"etcdserver":"3.4.0","release":"3.7.1"}"#, &["old_version"]);
}

#[test]
fn a_member_knows_its_own_state_best() {
    let mut members = Vec::new();
    merge(&mut members, vec![MemberStatus { is_self: true, ..member("a", true) }, member("b", false)]);
    merge(&mut members, vec![member("a", false), MemberStatus { is_self: true, ..member("b", true) }]);
    assert!(members.iter().all(|member| member.answers), "{members:?}");
}

#[test]
fn members_that_run_etcd() {
    let mut found = Findings::default();
    let errors = vec!["etcdserver: no leader".to_owned(), "memberID:1 alarm:NOSPACE ".to_owned()];
    add_etcd_problems("x", &StatusResponse { errors, ..Default::default() }, &mut found);
    assert_eq!(
        found.all.iter().map(|finding| finding.problem.id.as_str()).collect::<Vec<_>>(),
        ["no_leader", "store_full"]
    );
}

/// A healthy cluster of a, b and c.
fn cluster() -> Vec<MemberStatus> {
    let names = ["a", "b", "c"];
    let status = |name: &str| MemberStatus {
        client_urls: vec![format!("http://{name}:2379")],
        peer_urls: vec![format!("http://{name}:2380")],
        release: "0.4.0".to_owned(),
        links: names
            .iter()
            .filter(|peer| **peer != name)
            .map(|peer| Link { peer: peer.to_string(), ..Link::default() })
            .collect(),
        ..member(name, true)
    };
    names.map(status).to_vec()
}

fn report(member: &mut MemberStatus, kind: &ProblemKind, details: &str) {
    report_about(member, kind, details, About::default());
}

fn report_about(member: &mut MemberStatus, kind: &ProblemKind, details: &str, about: About) {
    member.problems.push(Problem { about, ..Problem::new(kind, String::new(), details) });
}

fn break_direction(members: &mut [MemberStatus], from: usize, to: usize, cause: LinkCause) {
    let ids = [from, to].map(|end| members[end].id.clone());
    let fault = Some(LinkFault::new(cause, String::new()));
    members[from].links.iter_mut().find(|link| link.peer == ids[1]).unwrap().outgoing = fault;
    members[to].links.iter_mut().find(|link| link.peer == ids[0]).unwrap().incoming = Some(LinkFault::NOT_CONNECTED);
}

/// Returns the findings if `doctor` has the first member as its endpoint, after `change` has changed the visits.
fn visit_with(members: &[MemberStatus], change: impl FnOnce(&mut [Visit])) -> Findings {
    let mut visits = Vec::from_iter(members.iter().map(|own| {
        let list = members.iter().map(|member| MemberStatus { is_self: member.id == own.id, ..member.clone() });
        Visit {
            endpoint: own.client_urls[0].clone(),
            is_listed: own.id == "a",
            uses_tls: true,
            answer: if own.answers { Ok(Answer::Cluster(list.collect())) } else { Err(Exit::failed("refused")) },
            port: None,
            readiness: Ok(()),
        }
    }));
    change(&mut visits);
    let (_, found) = diagnose(&mut visits);
    visits.iter_mut().for_each(scramble);
    assert_eq!(verdict(&diagnose(&mut visits).1), verdict(&found), "the verdict depends on a sentence");
    found
}

/// Makes all sentences of an answer unreadable.
fn scramble(visit: &mut Visit) {
    let scramble = |text: &mut String| *text = text.bytes().map(|byte| format!("{byte:03}")).collect();
    visit.readiness.as_mut().err().into_iter().for_each(scramble);
    match &mut visit.answer {
        Ok(Answer::Cluster(members)) => {
            for MemberStatus { problems, error, not_ready_reason, links, .. } in members {
                problems.iter_mut().flat_map(|p| [&mut p.text, &mut p.effect, &mut p.advice]).for_each(scramble);
                error.iter_mut().chain(not_ready_reason).for_each(scramble);
                links.iter_mut().flat_map(|link| &mut link.outgoing).for_each(|fault| scramble(&mut fault.reason));
            }
        }
        Ok(Answer::Etcd(_)) => {}
        Err(exit) => scramble(&mut exit.text),
    }
}

/// Returns all that the findings say, apart from their sentences.
fn verdict(found: &Findings) -> String {
    let facts = found.all.iter().map(|f| (&f.problem.id, f.problem.severity, &f.members, &f.affected));
    let text = found.text();
    let layout = text.lines().map(|line| &line[..9]).filter(|start| !start.trim().is_empty());
    let layout = layout.chain(text.matches("Also: "));
    format!("{:?} {:?}", Vec::from_iter(facts), Vec::from_iter(layout))
}

#[track_caller]
fn only_finding(members: &[MemberStatus]) -> String {
    let found = visit_with(members, |_| ());
    assert_eq!(found.all.len(), 1, "{}", found.text());
    found.text()
}

#[test]
fn a_broken_link_is_one_finding_and_critical_only_while_clients_fail() {
    let mut members = cluster();
    for (from, to) in [(0, 1), (1, 0)] {
        break_direction(&mut members, from, to, LinkCause::TimedOut);
        report(&mut members[from], &MEMBER_AWAY, &to.to_string());
    }
    let head = format!("{}: connections between a and b fail (timed out)\n", LINK_BROKEN.title);
    assert!(only_finding(&members).starts_with(&format!("warning  {head}")));
    report(&mut members[1], &NO_LEADER, "");
    report(&mut members[1], &REQUESTS_FAIL, "9 of 9 through b");
    let text = only_finding(&members);
    assert!(text.starts_with(&format!("critical {head}")) && text.contains("Clients of b get errors"), "{text}");
    assert!(text.contains("  Also: Requests fail: 9 of 9 through b\n"), "{text}");
    assert!(links::table(&members).contains("│    a │           │ timed out │   ok │"), "{}", links::table(&members));
}

#[test]
fn a_member_that_is_down_or_starts_has_no_broken_links() {
    let mut members = cluster();
    for from in [0, 1] {
        break_direction(&mut members, from, 2, LinkCause::Refused);
        break_direction(&mut members, 2, from, LinkCause::NotConnected);
        report(&mut members[from], &MEMBER_AWAY, "c");
    }
    assert!(only_finding(&members).contains(MEMBER_AWAY.title));
    members[2] = MemberStatus { answers: false, links: Vec::new(), ..members[2].clone() };
    assert!(only_finding(&members).contains(MEMBER_AWAY.title));
}

#[test]
fn all_links_to_one_member_are_one_fault() {
    let with = |cause| {
        let mut members = cluster();
        for from in [0, 1] {
            break_direction(&mut members, from, 2, cause);
            report(&mut members[from], &LINK_BROKEN, &from.to_string());
        }
        members
    };
    let text = only_finding(&with(LinkCause::TimedOut));
    assert!(text.starts_with("warning") && text.contains("no member can reach c at http://c:2380"), "{text}");
    let mut members = with(LinkCause::Other);
    report(&mut members[2], &PEERS_REFUSED, "tls: revoked");
    assert!(only_finding(&members).contains("from a and b to c fail (c says: tls: revoked)"));

    // Only small reports of c arrive, and only at the other members.
    let mut members = with(LinkCause::LargeMessages);
    members[2] = MemberStatus { answers: false, links: Vec::new(), ..members[2].clone() };
    let about = About { member: Some("c".to_owned()), subject: Some(REQUESTS_FAIL.id.to_owned()), ..About::default() };
    report_about(&mut members[0], &MEMBER_TROUBLE, "c: Requests fail", about);
    let text = only_finding(&members);
    assert!(text.starts_with("critical") && text.contains("MTU") && text.contains("Clients of c get"), "{text}");
}

#[test]
fn failed_requests_are_critical_without_a_cause() {
    let mut members = cluster();
    report(&mut members[0], &REQUESTS_FAIL, "5 of 9 through a");
    report(&mut members[2], &REQUESTS_FAIL, "7 of 9 through c");
    assert!(only_finding(&members).starts_with("critical Requests fail: 5 of 9 through a; 7 of 9 through c\n"));
}

#[test]
fn the_exit_code_is_zero_only_if_all_voters_serve() {
    let mut members = cluster();
    let unready = |visits: &mut [Visit]| visits[2].readiness = Err("timeout".to_owned());
    let unreached = |visits: &mut [Visit]| visits[2].answer = Err(Exit::failed("no route"));
    assert_eq!(visit_with(&members, unready).exit_code(), WARNINGS);
    let all_unready = |visits: &mut [Visit]| visits.iter_mut().for_each(|visit| visit.readiness = Err(String::new()));
    assert_eq!(visit_with(&members, all_unready).exit_code(), CLIENTS_AFFECTED);
    let found = visit_with(&members, unreached);
    assert!(found.exit_code() == 0 && found.has(&[&NOT_REACHED_FROM_HERE]), "{}", found.text());
    members[2].not_ready_reason = Some("it starts".to_owned());
    assert_eq!(visit_with(&members, unreached).exit_code(), WARNINGS);
    members[2].role = "standby".to_owned();
    assert!(!visit_with(&members, unready).has(&[&NOT_READY]));
}

#[test]
fn a_voter_that_does_not_report_its_readiness_must_be_reached() {
    let mut members = cluster();
    members[2].links = Vec::new();
    assert_eq!(visit_with(&members, |_| ()).exit_code(), 0);
    assert_eq!(visit_with(&members, |visits| visits[2].answer = Err(Exit::failed("no route"))).exit_code(), WARNINGS);
}

#[test]
fn leaked_leases_are_one_finding_with_their_client() {
    let mut members = cluster();
    let leases = About { subject: Some(LEASES.to_owned()), ..About::default() };
    report_about(&mut members[0], &POSSIBLE_LEAK, "the cluster has 2977 leases", leases.clone());
    assert!(only_finding(&members).contains("2977 leases"));
    let leases_of_bob = About { owner: Some("bob".to_owned()), ..leases };
    report_about(&mut members[1], &POSSIBLE_LEAK, "the cluster has 2990 leases, mostly of bob", leases_of_bob);
    assert!(only_finding(&members).contains("mostly of bob"));
}

#[test]
fn the_error_of_an_endpoint_counts_by_its_type() {
    use actd_cli::exit::Cause::*;
    use actd_client::ConnectionFault::*;
    for (cause, kind) in [
        (NotServing, &MEMBER_WAITS),
        (Connection(OwnCertificate), &CERTIFICATE_NEEDED),
        (Connection(NeedsTls), &TLS_FLAGS_WRONG),
        (Connection(Alert), &ENDPOINT_AWAY),
        (Connection(Refused), &NOT_REACHED_FROM_HERE),
    ] {
        let found = visit_with(&cluster(), |visits| visits[2].answer = Err(Exit::failed("tls: no").because(cause)));
        assert!(found.has(&[kind]), "{cause:?}: {}", found.text());
    }
}
