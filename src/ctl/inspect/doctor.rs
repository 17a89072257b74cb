//! The command `doctor`: finds problems of a cluster, and says what to do. Members find their own problems
//! (`monitor::problems`). This command collects them, and adds what can only be seen from the outside.

use std::{collections::BTreeSet, time::Duration};

use actd_cli::{
    Command, Exit, Task,
    connect::Target,
    exit::write,
    http::{NO_SUCH_PAGE, get, request},
    names::json_line,
};
use actd_client::{
    Client,
    admin::{
        ClusterStatus, MemberStatus,
        problems::{
            BACKUP_LATE, CORRUPT, Cause, HEAVY_READS, LEADER_CHANGED, LEADER_WAS_SLOW, MEMBER_AWAY, MEMBER_BEHIND,
            MEMBER_TROUBLE, NO_LEADER, NO_QUORUM, NOT_SERVING, PREFIX_FULL, Problem, ProblemKind, REQUESTS_REFUSED,
            STORE_FILLS, STORE_FULL,
            Severity::{self, Critical, Note, Warning},
            TOO_FEW_PODS, WATCHERS_BEHIND,
        },
    },
    pb::etcdserverpb::{MemberListRequest, StatusRequest, StatusResponse},
};
use actd_kit::actor::timers::unix_time;
use actd_replica::peer::client::Versions;
use actd_store::cluster::ids::hex;
use clap::Args;
use futures_util::future::join_all;
use http::{Method, header};
use serde::Serialize;

use super::{
    incidents,
    load::{ClusterLoad, MemberShare},
};
use crate::{admin, connect::Call, output::Format};

pub(crate) static DOCTOR: Command = Command::new(
    "doctor",
    "Finds problems of a cluster, and says what to do\n\nWorks without a login, and while the cluster does not work. \
     While authentication is enabled, only root sees the prefixes behind problems. With --since, it also tells \
     what has happened, as far as the members remember.\n\n\
     Exit codes: 0 no problems, 1 warnings, 2 clients are affected now.",
)
.remote(|| Task::with_flags(doctor));

#[derive(Args)]
struct DoctorFlags {
    /// also connect to the members that are not in --endpoints
    #[arg(default_value = "true")]
    cluster: bool,
    /// also tell the incidents of this period, for example 10m, 1h or 7d
    since: String,
}

/// Exit code if clients are affected now.
const CLIENTS_AFFECTED: u8 = 2;
/// Exit code if there are only warnings.
const WARNINGS: u8 = 1;
/// Timeout of each request. The first line of the output must appear within two seconds.
const TIMEOUT: Duration = Duration::from_millis(1500);
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(2);
const NO_USER: &str = "etcdserver: user name is empty";

const fn kind(
    id: &'static str,
    severity: Severity,
    title: &'static str,
    effect: &'static str,
    advice: &'static str,
) -> ProblemKind {
    ProblemKind { id, severity, alert: "", title, effect, advice }
}

static NO_ANSWER: ProblemKind = kind(
    "no_answer",
    Critical,
    "No endpoint answers",
    "Clients with these endpoints cannot connect.",
    "Check --endpoints, whether the members run, and the network between them and this machine.",
);
static ENDPOINT_AWAY: ProblemKind = kind(
    "endpoint_away",
    Warning,
    "An address for clients does not answer",
    "Clients use the other members.",
    "Start the member, or check the network between it and this machine.",
);
static MEMBER_WAITS: ProblemKind = kind(
    "member_waits",
    Warning,
    "A member runs, but waits",
    "Clients cannot use this member.",
    "Follow the advice in the line above, if it has one. Otherwise the member goes on by itself.",
);
static DIFFERENT_CLUSTERS: ProblemKind = kind(
    "different_clusters",
    Critical,
    "The endpoints belong to different clusters",
    "Clients with these endpoints get different data, depending on the member that they use.",
    "Correct the endpoints. If they should be one cluster, see config/manual/disasters.md. This report is about the first one.",
);
static CERTIFICATE_NEEDED: ProblemKind = kind(
    "certificate_needed",
    Warning,
    "Cannot check a member without a client certificate that it accepts",
    "The member runs, and may be healthy. Clients with a valid certificate are not affected.",
    "Run this command with --cert and --key. The member's --trusted-ca-file must have signed the certificate.",
);
static LOGIN_NEEDED: ProblemKind = kind(
    "login_needed",
    Warning,
    "Cannot check a member that runs etcd without a login",
    "The member runs, and may be healthy.",
    "Run this command with --user and the right password.",
);
static TLS_FLAGS_WRONG: ProblemKind = kind(
    "tls_flags_wrong",
    Warning,
    "Cannot check a member, because the TLS settings of this command do not fit it",
    "The member runs, and may be healthy.",
    "Check whether the endpoint needs http:// or https://, and name the authority of its certificate with --cacert.",
);
static DOMINANT_OWNER: ProblemKind = kind(
    "dominant_owner",
    Note,
    "One client causes most of the load",
    "Other clients still get their share, but may be slower.",
    "Nothing, if this is intended. `actdctl top` shows all clients, and `actdctl limit owner` gives one a budget.",
);
static DOMINANT_PREFIX: ProblemKind = kind(
    "dominant_prefix",
    Note,
    "One prefix gets most of the load",
    "Requests for other keys may be slower.",
    "Nothing, if this is intended. `actdctl top` shows all prefixes, and `actdctl limit prefix` gives one a budget.",
);
static MEMBER_SILENT: ProblemKind = kind(
    "member_silent",
    Warning,
    "Not all members answer",
    "Clients notice nothing while more than half of the members work.",
    "Start the member, or check the network between the peer ports.",
);
static CLOCK_SKEW: ProblemKind = kind(
    "clock_skew",
    Warning,
    "The clock of a member differs from that of this machine",
    "TLS certificates and the times in logs depend on it.",
    "Run a time service on all machines.",
);
static NO_TLS: ProblemKind = kind(
    "no_tls",
    Warning,
    "Clients connect without TLS",
    "Others in the network can read and change their data.",
    "Set --cert-file and --key-file on the members.",
);
static TWO_VOTERS: ProblemKind = kind(
    "two_voters",
    Warning,
    "The cluster has 2 voting members",
    "All writes fail when either of them fails.",
    "Add a third member.",
);
static EVEN_VOTERS: ProblemKind = kind(
    "even_voters",
    Note,
    "The cluster has an even number of voting members",
    "It tolerates only as many failures as with one member less.",
    "Add or remove a member.",
);
static OLD_VERSION: ProblemKind = kind(
    "old_version",
    Note,
    "The cluster stays at the version of an older etcd, so that you can go back to it",
    "New features are off.",
    "If you do not need to go back, run `actdctl cluster finish`.",
);
static KEYS_BEHIND_PROBLEMS: ProblemKind = kind(
    "keys_behind_problems",
    Note,
    "The keys behind these problems",
    "See above.",
    "`actdctl du` and `actdctl blame --prefix` show more about these keys.",
);

/// A problem, and the members or endpoints that have it.
#[derive(Clone, Debug, Serialize)]
struct Finding {
    members: BTreeSet<String>,
    #[serde(flatten)]
    problem: Problem,
}

/// The problems that were found so far.
#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    /// Adds a problem. If several members report it with the same words, it is shown once.
    fn add(&mut self, member: &str, problem: Problem) {
        match self.0.iter_mut().find(|known| known.problem.text == problem.text) {
            Some(known) => _ = known.members.insert(member.to_owned()),
            None => self.0.push(Finding { members: BTreeSet::from([member.to_owned()]), problem }),
        }
    }

    fn add_own(&mut self, member: &str, kind: &ProblemKind, details: &str) {
        self.add(member, Problem::new(kind, String::new(), details));
    }

    /// Returns the problems as text, the worst first. A problem that usually comes with an earlier one gets one line below it.
    fn text(&self) -> String {
        let mut sorted: Vec<_> = self.0.iter().collect();
        sorted.sort_by_key(|finding| finding.problem.rank());
        let mut blocks: Vec<(&Finding, String)> = Vec::new();
        for finding @ Finding { members, problem } in sorted {
            let Problem { severity, since, text, effect, advice, .. } = problem;
            // Of several causes, prefer the one on the member that this problem is about.
            let is_about = |seen_by: &BTreeSet<String>| {
                !seen_by.is_disjoint(members) || seen_by.iter().any(|name| text.contains(name))
            };
            let related = blocks.iter_mut().filter(|(first, _)| comes_with(problem, &first.problem));
            if let Some((_, block)) = related.min_by_key(|(first, _)| !is_about(&first.members)) {
                *block += &format!("  also:    {text}\n");
                continue;
            }
            let since = if since.is_empty() { String::new() } else { format!(" (since {since})") };
            let members = members.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
            let details = format!("  seen by: {members}\n  effect:  {effect}\n  to do:   {advice}\n");
            blocks.push((finding, format!("{}: {text}{since}\n{details}", severity.name())));
        }
        blocks.into_iter().map(|(_, block)| block).collect()
    }

    fn exit_code(&self) -> u8 {
        match self.0.iter().map(|finding| finding.problem.severity).min() {
            Some(Critical) => CLIENTS_AFFECTED,
            Some(Warning) => WARNINGS,
            Some(Note) | None => 0,
        }
    }
}

/// Returns whether `problem` usually comes with `first`, and ends with it.
fn comes_with(problem: &Problem, first: &Problem) -> bool {
    let is_one_of = |kinds: &[&ProblemKind]| kinds.iter().any(|kind| kind.id == problem.id);
    let is_effect_of_delays = problem.cause >= Some(Cause::Member) || is_one_of(&[&MEMBER_BEHIND, &LEADER_WAS_SLOW]);
    match first.id.as_str() {
        id if id == NO_QUORUM.id => {
            is_effect_of_delays || is_one_of(&[&NO_LEADER, &MEMBER_AWAY, &ENDPOINT_AWAY, &LEADER_CHANGED, &BACKUP_LATE])
        }
        id if id == problem.id && is_one_of(&[&NO_ANSWER, &LEADER_CHANGED, &KEYS_BEHIND_PROBLEMS]) => true,
        id if id == MEMBER_AWAY.id => is_one_of(&[&ENDPOINT_AWAY]),
        id if [STORE_FULL.id, STORE_FILLS.id].contains(&id) => is_one_of(&[&STORE_FULL, &STORE_FILLS]),
        _ if first.cause.is_some() => {
            is_effect_of_delays || is_one_of(&[&REQUESTS_REFUSED, &HEAVY_READS, &DOMINANT_OWNER, &DOMINANT_PREFIX])
        }
        _ => false,
    }
}

/// The answer of an endpoint: the state of the whole cluster, or the status of a single member that runs etcd.
enum Answer {
    Cluster(Vec<MemberStatus>),
    Etcd(StatusResponse),
}

impl Answer {
    /// Returns the id and the identity of the cluster. An empty text is unknown.
    fn cluster(&self) -> [String; 2] {
        match self {
            Self::Cluster(members) => {
                let own = members.iter().find(|member| member.is_self);
                own.map(|own| [own.cluster_id.clone(), own.identity.clone()]).unwrap_or_default()
            }
            Self::Etcd(status) => {
                [status.header.map(|header| hex(header.cluster_id)).unwrap_or_default(), String::new()]
            }
        }
    }
}

/// Sends requests to single endpoints.
struct Prober {
    call: Call,
    target: Target,
}

impl Prober {
    async fn ask(&self, endpoint: &str) -> Result<Answer, String> {
        // Looking up a name can take longer than the timeouts of the request.
        let answer = match get(Some(TIMEOUT), &self.target.at(endpoint), None, "/cluster").await {
            Ok(body) => admin::parse_answer(&self.call, &body)
                .map(|status: ClusterStatus| Answer::Cluster(status.members))
                .map_err(|exit| exit.text),
            Err(exit) if exit.text.ends_with(NO_SUCH_PAGE) => {
                self.ask_etcd(endpoint).await.map(|(_, status)| Answer::Etcd(status))
            }
            Err(exit) => Err(exit.text.replace("/cluster: ", ": ")),
        };
        match answer {
            Err(error) => Err(admin::explain(&self.call, &self.target, endpoint, error).await),
            answer => answer,
        }
    }

    /// Returns a client for an etcd member, and its status. Tries without a login first, because a login needs a quorum.
    async fn ask_etcd(&self, endpoint: &str) -> Result<(Client, StatusResponse), String> {
        let ask = async |user| {
            let client =
                self.call.lazy_client(Target { user, ..self.target.at(endpoint) }).map_err(|exit| exit.text)?;
            let client = client.with_timeout(Some(TIMEOUT));
            let status = client.status(StatusRequest {}).await.map_err(|status| status.message().to_owned())?;
            Ok((client, status))
        };
        match ask(None).await {
            Err(error) if error == NO_USER => ask(self.target.user.clone()).await,
            answer => answer,
        }
    }

    /// Looks for an actd member in the cluster of an etcd member, because only actd can describe the whole cluster.
    async fn find_actd_member(&self, etcd: &str) -> Option<(String, Answer)> {
        let (client, _) = self.ask_etcd(etcd).await.ok()?;
        let members = client.member_list(MemberListRequest { linearizable: false }).await.ok()?.members;
        let urls: Vec<String> = members.into_iter().flat_map(|member| member.client_urls).collect();
        let answers = join_all(urls.iter().map(|url| self.ask(url))).await;
        let mut answers = urls.into_iter().zip(answers).filter_map(|(url, answer)| Some((url, answer.ok()?)));
        answers.find(|(_, answer)| matches!(answer, Answer::Cluster(_)))
    }

    /// Checks the client port of a member: whether it answers, its clock, and its version.
    async fn check_port(&self, endpoint: &str) -> Result<(Option<f64>, Versions), String> {
        let page = (Method::GET, "/version");
        let response = request(Some(TIMEOUT), &self.target.at(endpoint), None, page, String::new()).await;
        let response = match response.map_err(|exit| exit.text.replace("/version: ", ": ")) {
            Ok(response) => response,
            Err(error) => return Err(admin::explain(&self.call, &self.target, endpoint, error).await),
        };
        let date = response.headers().get(header::DATE).and_then(|date| date.to_str().ok());
        let date = date.and_then(|date| time::PrimitiveDateTime::parse(date, &HTTP_DATE).ok());
        let clock_ahead = date.map(|date| date.assume_utc().unix_timestamp() as f64 - unix_time().as_secs_f64());
        Ok((clock_ahead, admin::parse_answer(&self.call, response.body()).unwrap_or_default()))
    }

    /// Asks a member for the prefixes that the texts of its problems omit while authentication is enabled. Returns nothing
    /// if the user is not root.
    async fn keys_behind_problems(&self, endpoint: &str) -> Option<Vec<String>> {
        let target = self.target.at(endpoint);
        let client = self.call.client_of(target.clone()).await.ok()?;
        let body = get(Some(TIMEOUT), &target, Some(&client), "/causes").await.ok()?;
        admin::parse_answer(&self.call, &body).ok()
    }
}

const HTTP_DATE: &[time::format_description::BorrowedFormatItem<'_>] = time::macros::format_description!(
    "[weekday repr:short], [day] [month repr:short] [year] [hour]:[minute]:[second] GMT"
);

const CUT_OFF_ADVICE: &str = "The other members have a quorum, so do not run `actdctl recover`. Check the network and the \
                              peer certificate of this member. Its log says why its connections fail.";

/// Adds the problems that the members have found themselves.
fn add_member_problems(members: &[MemberStatus], found: &mut Findings) {
    for member in members {
        let name = if member.name.is_empty() { &member.id } else { &member.name };
        // Each member is asked itself, so what the others say about it is not needed.
        let problems = member.problems.iter().filter(|problem| problem.id != MEMBER_TROUBLE.id);
        problems.for_each(|problem| found.add(name, problem.clone()));
    }
    let has_quorum = |member: &MemberStatus| member.problems.iter().all(|problem| problem.id != NO_QUORUM.id);
    let working = members.iter().filter(|member| member.answers && member.is_voter() && has_quorum(member));
    if working.count() > members.iter().filter(|member| member.is_voter()).count() / 2 {
        for finding in found.0.iter_mut().filter(|finding| finding.problem.id == NO_QUORUM.id) {
            finding.problem.advice = CUT_OFF_ADVICE.to_owned();
        }
    }
    if found.0.iter().any(|finding| finding.problem.id == TOO_FEW_PODS.id) {
        found.0.retain(|finding| finding.problem.id != NO_QUORUM.id);
    }
    // Just after a member has failed, the others may not have noticed it yet.
    let is_reported = found
        .0
        .iter()
        .any(|known| [MEMBER_AWAY.id, NO_QUORUM.id, TOO_FEW_PODS.id].contains(&known.problem.id.as_str()));
    let silent: Vec<_> = members.iter().filter(|member| !member.answers && member.is_voter()).collect();
    if !is_reported && !silent.is_empty() {
        let voters = members.iter().filter(|member| member.is_voter()).count();
        let kind = if voters - silent.len() <= voters / 2 { &NO_QUORUM } else { &MEMBER_SILENT };
        let names = silent.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(" and ");
        found.add_own("all", kind, &format!("{names} cannot be reached"));
    }
    // Their peer ports have answered, so the network is fine.
    let has_no_data = |member: &&MemberStatus| member.error.as_ref().is_some_and(|e| e.ends_with("has no data yet"));
    if !silent.is_empty() && silent.iter().all(has_no_data) {
        for finding in
            found.0.iter_mut().filter(|f| [MEMBER_AWAY.id, MEMBER_SILENT.id].contains(&f.problem.id.as_str()))
        {
            finding.problem.advice =
                "The missing members run, but have no data. Their /readyz says what they wait for.".to_owned();
        }
    }
    match members.iter().filter(|member| member.is_voter()).count() {
        2 => found.add_own("all", &TWO_VOTERS, ""),
        voters if voters > 2 && voters.is_multiple_of(2) => found.add_own("all", &EVEN_VOTERS, ""),
        _ => {}
    }
}

/// Adds the owner and the prefix that cause most of the load of the whole cluster.
fn add_load_problems(members: &[MemberStatus], found: &mut Findings) {
    let load = ClusterLoad::of(members.iter().map(|member| {
        let MemberStatus { name, cost, owners, prefixes, .. } = member;
        MemberShare { name, cost: *cost, owners, prefixes }
    }));
    for (kind, details) in [(&DOMINANT_OWNER, load.dominant_owner()), (&DOMINANT_PREFIX, load.dominant_prefix())] {
        details.into_iter().for_each(|details| found.add_own("all", kind, &details));
    }
}

/// Returns the kind of problem if an error shows that a member runs: it waits, or the flags of this command do not fit it.
fn problem_of_running_member(error: &str) -> Option<&'static ProblemKind> {
    let mismatches = ["signed by unknown authority", "requires TLS", "does not look like a TLS handshake"];
    if error.contains(NOT_SERVING) {
        Some(&MEMBER_WAITS)
    } else if error.contains(NO_USER) || error.contains("etcdserver: authentication failed") {
        Some(&LOGIN_NEEDED)
    } else if error.split_once("remote error: tls: ").is_some_and(|(_, alert)| alert.contains("certificate")) {
        Some(&CERTIFICATE_NEEDED)
    } else {
        mismatches.iter().any(|text| error.contains(text)).then_some(&TLS_FLAGS_WRONG)
    }
}

/// Adds the problems that the status of an etcd member shows.
fn add_etcd_problems(endpoint: &str, status: &StatusResponse, found: &mut Findings) {
    if status.leader == 0 {
        found.add_own(endpoint, &NO_LEADER, "");
    }
    let (size, quota) = (status.db_size, status.db_size_quota);
    if status.errors.iter().any(|error| error.contains("NOSPACE")) {
        found.add_own(endpoint, &STORE_FULL, "");
    } else if quota > 0 && size >= quota / 5 * 4 {
        found.add_own(endpoint, &STORE_FILLS, "");
    }
    if status.errors.iter().any(|error| error.contains("CORRUPT")) {
        found.add_own(endpoint, &CORRUPT, "");
    }
}

/// Adds what the client port of a member shows.
fn add_port_problems(endpoint: &str, port: &(Option<f64>, Versions), uses_tls: bool, found: &mut Findings) {
    let (clock_ahead, versions) = port;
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

async fn doctor(call: Call, flags: DoctorFlags) -> Result<(), Exit> {
    let (format, is_whole_cluster) = (Format::of(&call)?, flags.cluster);
    let period = incidents::parse_period(&flags.since)?;
    let target = call.target().await?;
    let (mut listed, prober) = (target.endpoints.clone(), Prober { call, target });
    let mut answers = join_all(listed.iter().map(|endpoint| prober.ask(endpoint))).await;
    if !answers.iter().any(|answer| matches!(answer, Ok(Answer::Cluster(_))))
        && let Some(etcd) = answers.iter().position(Result::is_ok)
        && let Some((endpoint, answer)) = prober.find_actd_member(&listed[etcd]).await
    {
        listed.push(endpoint);
        answers.push(Ok(answer));
    }
    let (mut found, mut members, mut errors) = (Findings::default(), Vec::<MemberStatus>::new(), Vec::new());
    let (mut cluster, mut strangers) = (<[String; 2]>::default(), Vec::new());
    for (endpoint, answer) in listed.iter().zip(answers) {
        match answer {
            Ok(answer) if !is_same_cluster(&mut cluster, answer.cluster()) => strangers.push(endpoint.as_str()),
            Ok(Answer::Cluster(list)) => merge(&mut members, list),
            Ok(Answer::Etcd(status)) => {
                add_etcd_problems(endpoint, &status, &mut found);
                let role = if status.is_learner { "learner" } else { "follower" };
                let id = hex(status.header.map_or(0, |header| header.member_id));
                merge(
                    &mut members,
                    vec![MemberStatus { id, role: role.to_owned(), answers: true, ..Default::default() }],
                );
            }
            Err(error) => errors.push((endpoint, error)),
        }
    }
    if !strangers.is_empty() {
        found.add_own("all", &DIFFERENT_CLUSTERS, &format!("another one answers at {}", strangers.join(", ")));
    }
    let kind = if members.is_empty() { &NO_ANSWER } else { &ENDPOINT_AWAY };
    errors
        .iter()
        .for_each(|(endpoint, error)| found.add_own(endpoint, problem_of_running_member(error).unwrap_or(kind), error));
    if members.is_empty() {
        found.0.iter_mut().filter(|f| f.problem.id == MEMBER_WAITS.id).for_each(|f| f.problem.severity = Critical);
    }
    add_member_problems(&members, &mut found);
    add_load_problems(&members, &mut found);
    let first_text = found.text();
    if format != Format::Json {
        // Print what is known before the next requests, which may have to wait for their timeout.
        write(first_text)?;
    }

    let answered = |endpoint: &&String| {
        errors.iter().all(|(failed, _)| failed != endpoint) && !strangers.contains(&endpoint.as_str())
    };
    let mut endpoints: Vec<String> = listed.iter().filter(answered).cloned().collect();
    let answering_endpoints = endpoints.clone();
    let unlisted_urls = |answers| {
        let urls =
            members.iter().filter(move |m| m.answers == answers && is_whole_cluster).flat_map(|m| &m.client_urls);
        urls.filter(|url| !listed.iter().any(|known| url.ends_with(known.as_str())))
    };
    endpoints.extend(unlisted_urls(true).cloned());
    let (silent, ports, story) = tokio::join!(
        join_all(unlisted_urls(false).map(async |url| (url, prober.ask(url).await.err()))),
        join_all(endpoints.iter().map(|endpoint| prober.check_port(endpoint))),
        incidents::fetch(&prober.call, &prober.target, &answering_endpoints, period)
    );
    let mut outside = Findings::default();
    for (endpoint, error) in silent {
        error
            .filter(|error| error.contains(NOT_SERVING))
            .inspect(|error| outside.add_own(endpoint, &MEMBER_WAITS, error));
    }
    for (endpoint, port) in endpoints.iter().zip(&ports) {
        match port {
            Ok(port) => add_port_problems(endpoint, port, admin::uses_tls(&prober.target, endpoint), &mut outside),
            Err(error) => outside.add_own(endpoint, problem_of_running_member(error).unwrap_or(&ENDPOINT_AWAY), error),
        }
    }
    let omits_keys = |Finding { problem, .. }: &Finding| {
        let is_about_keys = [&STORE_FULL, &STORE_FILLS, &PREFIX_FULL, &HEAVY_READS, &WATCHERS_BEHIND]
            .iter()
            .any(|kind| kind.id == problem.id);
        is_about_keys && !problem.text.contains(" below ") || problem.text.contains("a prefix has reached")
    };
    if found.0.iter().any(omits_keys) {
        let ask = |endpoint| tokio::time::timeout(2 * TIMEOUT, prober.keys_behind_problems(endpoint));
        let answers = join_all(endpoints.iter().map(|endpoint| ask(endpoint.as_str()))).await;
        for (endpoint, texts) in endpoints.iter().zip(answers) {
            for text in texts.ok().flatten().unwrap_or_default() {
                outside.add_own(endpoint, &KEYS_BEHIND_PROBLEMS, &text);
            }
        }
    }
    let outside_text = outside.text();
    found.0.extend(outside.0);
    if format == Format::Json {
        let report = serde_json::json!({ "members": members, "problems": found.0, "incidents": story.ok() });
        write(json_line(&report))?;
    } else {
        let answering = members.iter().filter(|member| member.answers).count();
        let past = match (&story, period) {
            (Ok(story), Some(_)) => format!("\n{}", incidents::tell(story)),
            (Err(error), Some(_)) => format!("Cannot tell the incidents: {error}\n"),
            (story, None) => story.as_ref().map(incidents::reminder).unwrap_or_default(),
        };
        let summary = match (found.0.len(), members.len()) {
            (_, 0) => String::new(),
            (0, all) if past.is_empty() => format!("No problems found: {answering} of {all} members checked.\n"),
            (0, all) => format!("No problems now: {answering} of {all} members checked.\n"),
            (_, all) => format!("{answering} of {all} members checked.\n"),
        };
        write(outside_text + &summary + &past)?;
    }
    match found.exit_code() {
        0 => Ok(()),
        code => Err(Exit { code, ..Exit::default() }),
    }
}

/// Compares the result of [`Answer::cluster`] with the values `known` from earlier answers, and fills in those that are unknown.
fn is_same_cluster(known: &mut [String; 2], new: [String; 2]) -> bool {
    let is_same = known.iter().zip(&new).all(|(known, new)| known.is_empty() || new.is_empty() || known == new);
    known.iter_mut().zip(new).filter(|(known, _)| is_same && known.is_empty()).for_each(|(known, new)| *known = new);
    is_same
}

/// Adds the members of one answer. Two endpoints can describe the same member differently, for example if the network
/// between the members is broken. Then the answer of the member itself counts.
fn merge(members: &mut Vec<MemberStatus>, list: Vec<MemberStatus>) {
    for new in list {
        match members.iter_mut().find(|known| known.id == new.id) {
            Some(known) if new.is_self || !known.answers => *known = new,
            Some(_) => {}
            None => members.push(new),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(
            text.starts_with("critical: There is no leader: c missing (since 2026-12-23T12:03:07Z)\n  seen by: b\n")
        );
        assert!(text.contains("warning: The store is almost full") && text.contains("seen by: a, b\n"), "{text}");
        assert!(text.contains("Not all members answer: c cannot be reached"), "{text}");
        assert_eq!(found.exit_code(), CLIENTS_AFFECTED);
    }

    #[test]
    fn consequences_are_listed_below_their_cause() {
        use actd_client::admin::problems::{DISK_SLOW, SLOW_REQUESTS};
        let heads = |problems: &[(&ProblemKind, Option<Cause>)]| {
            let mut found = Findings::default();
            for (n, (kind, cause)) in problems.iter().enumerate() {
                found.add("a", Problem { cause: *cause, ..Problem::new(kind, String::new(), &n.to_string()) });
            }
            let heads = found.text().lines().filter(|line| !line.starts_with(' ')).collect::<Vec<_>>().join("|");
            (heads, found.text().matches("  also: ").count())
        };
        let outage = [&ENDPOINT_AWAY, &NO_LEADER, &MEMBER_AWAY, &NO_QUORUM].map(|kind| (kind, None));
        assert_eq!(heads(&outage), ("critical: No quorum: 3".to_owned(), 3));
        let slow = [Cause::Unknown, Cause::Member, Cause::Writer].map(|cause| (&SLOW_REQUESTS, Some(cause)));
        let expected = "warning: Requests are slow: 2|warning: The disk is slow: 3";
        assert_eq!(heads(&[&slow[..], &[(&DISK_SLOW, Some(Cause::Log))]].concat()), (expected.to_owned(), 2));
        let full = [&STORE_FILLS, &STORE_FULL, &STORE_FULL].map(|kind| (kind, None));
        assert_eq!(heads(&full).0, format!("critical: {}: 1", STORE_FULL.title));
    }

    #[test]
    fn a_recovery_is_advised_only_if_no_quorum_works() {
        let mut members = vec![member("a", true), member("b", true), member("c", true)];
        let advice = [0, 1].map(|cut_off| {
            members[cut_off].problems = vec![Problem::new(&NO_QUORUM, String::new(), "")];
            let mut found = Findings::default();
            add_member_problems(&members, &mut found);
            found.0.remove(0).problem.advice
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
            assert_eq!(found.0.iter().map(|finding| finding.problem.id.as_str()).collect::<Vec<_>>(), expected);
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
            let port = (clock_ahead, serde_json::from_str(versions).expect("versions"));
            add_port_problems(endpoint, &port, endpoint.starts_with("https"), &mut found);
            assert_eq!(found.0.iter().map(|finding| finding.problem.id.as_str()).collect::<Vec<_>>(), expected);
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
            found.0.iter().map(|finding| finding.problem.id.as_str()).collect::<Vec<_>>(),
            ["no_leader", "store_full"]
        );
    }
}
