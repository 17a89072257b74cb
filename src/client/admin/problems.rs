//! The list of all problems that a member can find, with their texts. The dashboard, `top`, `doctor`,
//! `/readyz?verbose`, the log and the alerts in `dashboards/rules.yml` all use these texts.
//!
//! `monitor::problems` decides which problems exist. All that depends on the kind of a problem is a column of the table
//! below. So a new diagnosis needs its row, a function that returns [`Details`], and a call of that function.
//!
//! Texts are only for people. Code decides by the id, the cause and [`About`].

use std::fmt;

use serde::{Deserialize, Serialize};

use super::limits::Suggestion;

/// The first line of a finding is at most this long. Longer details follow below it.
pub const HEADLINE_CHARS_MAX: usize = 100;

/// How urgent a problem is. The most urgent problems come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Clients are affected now.
    Critical,
    /// Clients will be affected if you take no action, or if another fault occurs.
    Warning,
    /// The cluster is healthy, but this is worth knowing. Also used for misbehaving clients.
    Note,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }
}

/// A kind of problem, and the texts that are the same each time.
pub struct ProblemKind {
    /// The value of the label `problem` in `/metrics`.
    pub id: &'static str,
    /// The highest severity. A mild case of `slow_requests`, `disk_slow` or `writes_paused` has the next lower one.
    pub severity: Severity,
    /// Name of the alert in `dashboards/rules.yml`. Where etcd has such an alert, it is etcd's name. Empty if there is
    /// no alert.
    pub alert: &'static str,
    /// What is wrong.
    pub title: &'static str,
    /// What it does to clients, for the alert and the runbook.
    pub effect: &'static str,
    /// What to do now. A command in it can have placeholders, see [`Problem::fill_in_names`].
    pub advice: &'static str,
    pub scope: Scope,
    pub names: Names,
    pub course: Course,
    pub delay: Delay,
    /// The findings with which this one usually comes and ends. `doctor` gives it only one line below them.
    pub below: &'static [Below],
}

impl fmt::Debug for ProblemKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.id)
    }
}

/// To whom a problem belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The member that has found it.
    Member,
    /// The same, but it tells the others, because their clients may notice it.
    ToldToOthers,
    /// It is the same for all members that see it.
    Cluster,
    /// It sums up events that are incidents of their own.
    Summary,
}

/// What the details of a problem can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Names {
    /// No key and no user. Of all other problems, the public incidents have only the title.
    Nothing,
    Anything,
    /// While authentication is enabled, they leave out prefixes or addresses, which root gets from `/causes`.
    MoreForRoot,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Course {
    Steady,
    /// It comes and goes, so its alert counts the samples with the problem in a window.
    Intermittent,
}

/// For how many seconds a problem must exist before it is reported. Short disturbances are normal.
#[derive(Clone, Copy, Debug)]
pub enum Delay {
    Seconds(u64),
    /// Longer while the process is new, because the members of a cluster do not start at the same moment.
    AfterStart(u64),
}

/// See [`ProblemKind::below`].
#[derive(Clone, Copy, Debug)]
pub enum Below {
    /// The same problem on another member.
    Itself,
    Kind(&'static ProblemKind),
    /// A problem with a [`Cause`].
    Slowness,
    /// Such a problem, a broken link, or a lost quorum.
    Delays,
}

/// Values of [`About::subject`].
pub const LEASES: &str = "leases";
pub const WATCHERS: &str = "watchers";

/// Who and what a problem is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    /// The name of a member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Every prefix mentioned in the text must appear here, so that it can be redacted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// Depends on the problem: a leaking resource, an error type, a limit, a file, or the id of another member's
    /// problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
}

/// What a rule has found: a text, and the facts in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Details {
    pub text: String,
    pub about: Vec<About>,
}

impl Details {
    pub fn new(text: String) -> Self {
        Self { text, about: vec![About::default()] }
    }

    /// Creates details that are about each of these members.
    pub fn of_members<'a>(text: String, names: impl IntoIterator<Item = &'a str>) -> Self {
        let about = |name: &str| About { member: Some(name.to_owned()), ..About::default() };
        Self { text, about: names.into_iter().map(about).collect() }
    }

    /// Joins the texts with `separator`. Returns `None` if there is nothing to join.
    pub fn join(all: impl IntoIterator<Item = Self>, separator: &str) -> Option<Self> {
        all.into_iter().reduce(|mut joined, next| {
            joined.append(next, separator);
            joined
        })
    }

    pub fn append(&mut self, next: Self, separator: &str) {
        self.text.extend([separator, &next.text]);
        self.about.extend(next.about);
    }

    #[must_use]
    pub fn member(self, name: &str) -> Self {
        self.with(|about| about.member = Some(name.to_owned()))
    }

    #[must_use]
    pub fn owner(self, name: Option<&String>) -> Self {
        self.with(|about| about.owner = name.cloned())
    }

    #[must_use]
    pub fn prefix(self, name: Option<&String>) -> Self {
        self.with(|about| about.prefix = name.cloned())
    }

    #[must_use]
    pub fn subject(self, subject: &str) -> Self {
        self.with(|about| about.subject = Some(subject.to_owned()))
    }

    fn with(mut self, change: impl Fn(&mut About)) -> Self {
        self.about.iter_mut().for_each(change);
        self
    }
}

impl From<String> for Details {
    fn from(text: String) -> Self {
        Self::new(text)
    }
}

/// Why requests are slow. `member` and the values below it are often symptoms of a problem on another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cause {
    Writer,
    Reader,
    Logins,
    Expiry,
    Compaction,
    Snapshot,
    Limit,
    Handshakes,
    Throttling,
    /// The member was stalled by major page faults.
    Memory,
    /// The process was paused.
    Frozen,
    Log,
    Store,
    Member,
    Network,
    Cores,
    /// A client, rather than the member, is slow to send or read.
    Client,
    #[serde(other)]
    Unknown,
}

/// A current problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub id: String,
    pub severity: Severity,
    /// Time at which the problem began, in RFC 3339 format.
    pub since: String,
    /// When a slowdown ended, in the same format. It remains listed as a note for a minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<String>,
    /// The problem's title, followed by details such as names and numbers. For a slowdown, a one-line summary.
    pub text: String,
    /// Supporting measurements, as sentences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub evidence: Vec<String>,
    /// How this kind of problem usually affects clients.
    pub effect: String,
    /// Empty if there is nothing to do.
    pub advice: String,
    /// The limit change that `advice` suggests trying.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Suggestion>,
    /// Only set for `slow_requests` and `disk_slow`.
    pub cause: Option<Cause>,
    #[serde(flatten)]
    pub about: About,
    /// Any other members, owners or prefixes involved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_about: Vec<About>,
    /// Whether root may find more details at `/causes`. Always present in responses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_more_for_root: Option<bool>,
}

impl Problem {
    pub fn new(kind: &ProblemKind, since: String, details: &str) -> Self {
        let text = if details.is_empty() { kind.title.to_owned() } else { format!("{}: {details}", kind.title) };
        let (effect, advice) = (kind.effect.to_owned(), kind.advice.to_owned());
        Self {
            id: kind.id.to_owned(),
            severity: kind.severity,
            since,
            ended: None,
            text,
            evidence: Vec::new(),
            effect,
            advice,
            trial: None,
            cause: None,
            about: About::default(),
            also_about: Vec::new(),
            has_more_for_root: Some(false),
        }
    }

    pub fn set_about(&mut self, all: impl IntoIterator<Item = About>) {
        let mut all = all.into_iter();
        self.about = all.next().unwrap_or_default();
        self.also_about = all.collect();
    }

    /// Repeats each command of the advice that has `--member=MEMBER` for each [`About`], with its member. `NAME` in
    /// such a command stands for the subject.
    pub fn fill_in_names(&mut self) {
        const MEMBER_FLAG: &str = "--member=MEMBER";
        let fill_word = |word: &str, about: &About| match (word, &about.member, &about.subject) {
            (MEMBER_FLAG, Some(member), _) => format!("--member={}", quote_for_shell(member)),
            ("NAME", _, Some(subject)) => quote_for_shell(subject),
            _ => word.to_owned(),
        };
        let fill_part = |part: &str| {
            let command = |about| Vec::from_iter(part.split(' ').map(|word| fill_word(word, about))).join(" ");
            if part.contains(MEMBER_FLAG) {
                Vec::from_iter(self.all_about().map(command)).join("` and `")
            } else {
                part.to_owned()
            }
        };
        self.advice = Vec::from_iter(self.advice.split('`').map(fill_part)).join("`");
    }

    pub fn all_about(&self) -> impl Iterator<Item = &About> {
        std::iter::once(&self.about).chain(&self.also_about)
    }

    pub fn about_subject(&self, subject: &str) -> Option<&About> {
        self.all_about().find(|about| about.subject.as_deref() == Some(subject))
    }

    pub fn prefixes(&self) -> impl Iterator<Item = &str> {
        self.all_about().filter_map(|about| about.prefix.as_deref())
    }

    /// Removes the details and the prefixes, unless all prefixes are public.
    pub fn hide_prefixes(&mut self, is_public: impl Fn(&str) -> bool) {
        if !self.prefixes().all(is_public) {
            self.text = self.kind().map_or(self.id.as_str(), |kind| kind.title).to_owned();
            if self.cause.is_some() {
                self.evidence.clear();
                self.advice = self.kind().map_or("", |kind| kind.advice).to_owned();
                self.trial = None;
            }
            self.has_more_for_root = Some(true);
            self.also_about.iter_mut().chain([&mut self.about]).for_each(|about| about.prefix = None);
        }
    }

    /// `None` for the problems of newer releases, and for those that only `doctor` finds.
    pub fn kind(&self) -> Option<&'static ProblemKind> {
        PROBLEM_KINDS.iter().copied().find(|kind| self.is(kind))
    }

    pub fn is(&self, kind: &ProblemKind) -> bool {
        self.id == kind.id
    }

    /// Returns the text without the title.
    pub fn details(&self) -> &str {
        self.text.split_once(": ").map_or("", |(_, details)| details)
    }

    /// Returns the text and the evidence in one line.
    pub fn with_evidence(&self) -> String {
        if self.evidence.is_empty() { self.text.clone() } else { format!("{}. {}", self.text, self.evidence.join(" ")) }
    }

    /// Sorts the worst problems first, and causes before their effects.
    pub fn rank(&self) -> impl Ord + use<> {
        let position = PROBLEM_KINDS.iter().position(|kind| kind.id == self.id).unwrap_or(usize::MAX);
        let is_cause = self.cause.is_some_and(|cause| cause < Cause::Member);
        let is_vague = self.cause >= Some(Cause::Cores);
        (self.severity, self.ended.is_some(), !is_cause, is_vague, self.cause, self.trial.is_none(), position)
    }
}

pub(super) fn quote_for_shell(word: &str) -> String {
    if word.chars().all(|c| c.is_alphanumeric() || "-_.:/@".contains(c)) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// The responses of a member that is starting or waiting have this header.
pub const NOT_SERVING_HEADER: &str = "actd-not-serving";

macro_rules! problems {
    ($(
        $name:ident, $severity:ident, $id:literal, $alert:literal,
        scope: $scope:ident, names: $names:ident, course: $course:ident, delay: $delay:ident($seconds:literal),
        below: [$($below:ident $(($other:expr))?),*],
        $title:literal, $effect:literal, $advice:literal;
    )*) => {
        $(pub static $name: ProblemKind = ProblemKind {
            id: $id, severity: Severity::$severity, alert: $alert, title: $title, effect: $effect, advice: $advice,
            scope: Scope::$scope, names: Names::$names, course: Course::$course, delay: Delay::$delay($seconds),
            below: &[$(Below::$below $(($other))?),*],
        };)*

        /// All kinds of problems. Of two problems with the same severity, the one that comes first here is shown first.
        pub static PROBLEM_KINDS: &[&ProblemKind] = &[$(&$name),*];
    };
}

problems! {
    CLUSTER_SPLIT, Critical, "cluster_split", "actdClusterSplit",
        scope: Cluster, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "Two clusters with different data have the same ID",
        "Clients get different data, depending on which member they use. Each side keeps serving as long as it has a \
         quorum.",
        "Decide which side to keep. Stop all members of the other side, move their data directories away, and start \
         them with --initial-cluster-state=auto. See config/manual/disasters.md for details.";
    ENTRIES_LOST, Critical, "entries_lost", "actdEntriesLost",
        scope: ToldToOthers, names: Nothing, course: Steady, delay: Seconds(0), below: [],
        "The cluster has lost committed log entries that a member still has",
        "The other members are missing acknowledged writes. This member keeps its data, but serves no writes and no \
         linearizable reads.",
        "Back up its data directory. To continue with the other members' data, remove this member and add it again \
         with an empty directory. To continue with this member's data, stop all the others, start it once with \
         --force-new-cluster, and add them back with empty directories.";
    TOO_FEW_PODS, Critical, "too_few_pods", "actdTooFewPods",
        scope: Member, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "The StatefulSet was scaled down too far for a quorum",
        "All writes and linearizable reads fail.",
        "Scale it back up to this size. When all pods are ready, you can scale it down again.";
    NO_QUORUM, Critical, "no_quorum", "etcdInsufficientMembers",
        scope: Cluster, names: Nothing, course: Steady, delay: AfterStart(1), below: [Itself],
        "No quorum",
        "All writes and linearizable reads fail.",
        "Start the missing members. If they are permanently lost, run `actdctl recover`.";
    NO_LEADER, Critical, "no_leader", "etcdNoLeader",
        scope: Cluster, names: Anything, course: Steady, delay: AfterStart(1), below: [Kind(&NO_QUORUM)],
        "There is no leader",
        "All writes and linearizable reads through this member fail.",
        "Check that the members can reach each other on their peer ports, and that their disks and CPUs are not \
         overloaded.";
    DIFFERENT_REVISIONS, Critical, "different_revisions", "actdDifferentRevisions",
        scope: Cluster, names: Nothing, course: Steady, delay: Seconds(0), below: [],
        "Members have different revisions after the same log entry",
        "Their data differs, so clients get different results from different members.",
        "Compare the members' keys; the majority may be the side that is wrong. Save a snapshot from a member with the \
         correct data, and restore it on all members.";
    WRONG_ADDRESS, Critical, "wrong_address", "actdWrongAddress",
        scope: Cluster, names: Anything, course: Steady, delay: Seconds(3), below: [],
        "Another process answers at the peer URL of a member",
        "If one of the two runs on a copy of the other's data directory, acknowledged writes can be lost.",
        "If the member has moved, run `actdctl member update` with its new URL. If it is a copy, stop it. Then remove the member, and add it again with an empty data directory.";
    CORRUPT, Critical, "corrupt", "actdCorruptAlarm",
        scope: Cluster, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "Data differs between members (CORRUPT alarm)",
        "All writes to keys and leases fail.",
        "Find the corrupt member with `actdctl endpoint hashkv --cluster` and replace it. Then run `actdctl alarm \
         disarm`.";
    STORE_FULL, Critical, "store_full", "actdStoreFull",
        scope: Cluster, names: MoreForRoot, course: Steady, delay: Seconds(0), below: [Itself],
        "The store is full (NOSPACE alarm)",
        "Puts fail. Reads and deletions work.",
        "Run `actdctl du` to see what uses the space. Delete keys and run `actdctl compaction now`, or raise \
         --quota-backend-bytes. Then run `actdctl alarm disarm`.";
    SPACE_ALARM_LEFT, Critical, "space_alarm_left", "actdSpaceAlarmLeft",
        scope: Cluster, names: MoreForRoot, course: Steady, delay: Seconds(0), below: [],
        "The store has space again, but the NOSPACE alarm is still active",
        "Puts fail. Reads and deletions work.",
        "Run `actdctl alarm disarm`.";
    DISK_FULL, Critical, "disk_full", "actdDiskFull",
        scope: Member, names: Nothing, course: Steady, delay: Seconds(0), below: [],
        "The disk is almost full",
        "This member refuses writes. As long as the other members have a quorum, it also receives no new data and \
         sends its clients to them.",
        "Free space on this disk, or enlarge it. The member then resumes automatically. If its own data fills the \
         disk, delete as many keys as there is room for, run `actdctl compaction now`, and repeat. If other voters \
         have space, this member does not receive these changes. In that case, stop it, empty its data directory, and \
         start it with --initial-cluster-state=auto.";
    DISKS_FULL, Critical, "disks_full", "actdDisksFull",
        scope: Cluster, names: Nothing, course: Steady, delay: Seconds(0), below: [],
        "Too many members have almost full disks",
        "Puts fail on all members. Reads and small deletions work as long as these disks have room for the WAL.",
        "Start any missing members, free space on these disks, enlarge them, or delete keys and run `actdctl \
         compaction now`. Writes then resume automatically.";
    DISK_HANGS, Critical, "disk_hangs", "actdActorStuck",
        scope: ToldToOthers, names: Nothing, course: Steady, delay: Seconds(0), below: [],
        "The disk is not responding",
        "This member cannot store writes, so the cluster tolerates one fewer failure. If the other members have a \
         quorum, it serves its clients for a while and then sends them to those members.",
        "Check the disk and the kernel log. If the other members are healthy, stop this one.";
    STORE_DAMAGED, Critical, "store_damaged", "actdStoreDamaged",
        scope: ToldToOthers, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "A store file is damaged",
        "Reads of some keys fail on this member. It writes no base backups and leaves the continuous backup to other \
         members.",
        "Check the disk. If the other members have a quorum, move the data directory away, and start this member with --initial-cluster-state=auto. Otherwise restore a backup. Without one, `actdctl export --skip-damaged` saves what is left.";
    NO_ROOM_FOR_SNAPSHOT, Critical, "no_room_for_snapshot", "actdNoRoomForSnapshot",
        scope: Member, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "This member has no room for a snapshot from the leader",
        "It cannot catch up, so its responses are stale or time out. The other members are not affected.",
        "Free space on its disk, or enlarge it. If its own data fills the disk and all other voters are healthy, stop \
         it, empty its data directory, and start it with --initial-cluster-state=auto.";
    WRITES_PAUSED, Critical, "writes_paused", "actdWritesPaused",
        scope: ToldToOthers, names: Nothing, course: Steady, delay: Seconds(0), below: [],
        "An operator has paused an actor that all writes need",
        "Pausing `wal` is like a stalled disk, which the other members can compensate for. With any other actor, \
         writes wait until they time out.",
        "Resume it with `actdctl limit actor NAME state=running --member=MEMBER`.";
    CERTIFICATE_EXPIRED, Critical, "certificate_expired", "actdCertificateExpired",
        scope: Member, names: Nothing, course: Steady, delay: Seconds(0), below: [],
        "A TLS certificate has expired",
        "Clients or members that verify it cannot connect.",
        "Replace the file. New connections use the new certificate without a restart.";
    CANNOT_ACCEPT, Critical, "cannot_accept", "actdCannotAccept",
        scope: ToldToOthers, names: Anything, course: Steady, delay: Seconds(2), below: [],
        "A member cannot accept connections",
        "New client and peer connections hang or fail. Existing connections still work.",
        "If too many files are open, raise the limit for the process (LimitNOFILE) or the system (fs.file-max). \
         Otherwise check the machine's memory.";
    OVERLOADED, Critical, "overloaded", "actdOverloaded",
        scope: ToldToOthers, names: Anything, course: Intermittent, delay: Seconds(2), below: [],
        "Load shedding is rejecting calls",
        "The member cannot answer all calls in time, so it rejects some with a `too many requests` error. The other \
         calls are served.",
        "`actdctl doctor` shows what the calls are waiting for. The client whose calls are rejected is not necessarily \
         the cause.";
    REQUESTS_FAIL, Critical, "requests_fail", "actdRequestsFail",
        scope: ToldToOthers, names: Nothing, course: Intermittent, delay: Seconds(0), below: [],
        "Requests fail",
        "Clients of this member get errors, or wait for more than 5 s.",
        "Fix the other problems first. If there are none, look at the member's log and at `actdctl top`, and move its clients to other members.";
    STEPPED_ASIDE, Warning, "stepped_aside", "actdSteppedAside",
        scope: Member, names: Nothing, course: Steady, delay: Seconds(0), below: [],
        "A member is sending its clients to other members",
        "Clients that have other endpoints fail over to them. Clients that have only this endpoint cannot connect.",
        "Check its disk, and whether it gets enough CPU time. It accepts clients again when it has caught up. To let them in before that, run `actdctl limit actor guard step_aside=false --member=MEMBER`.";
    LINK_BROKEN, Warning, "link_broken", "actdLinkBroken",
        scope: Member, names: Nothing, course: Intermittent, delay: Seconds(0), below: [],
        "Members are running but cannot reach each other",
        "A member serves only while it is connected to the leader. One more fault can stop all writes.",
        "Check the routes and the firewalls between the peer ports of these members.";
    PEERS_REFUSED, Warning, "peers_refused", "actdPeersRefused",
        scope: Member, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "The peer port refuses a certificate, and a member is not connected",
        "A member with this certificate cannot connect to this one.",
        "Replace the peer certificate of that member. It must be signed by --peer-trusted-ca-file, allow clientAuth, \
         and include the address from which the member connects.";
    MEMBER_CRASHES, Warning, "member_crashes", "actdMemberCrashes",
        scope: Summary, names: Anything, course: Intermittent, delay: Seconds(0), below: [],
        "A member crashes repeatedly",
        "Each time, its clients must reconnect, and the cluster is one member short.",
        "Read the last lines of its log before each start. If they show no error, it was killed: check its memory \
         limit, its liveness probe and the kernel log.";
    DISK_SLOW, Warning, "disk_slow", "etcdHighFsyncDurations",
        scope: ToldToOthers, names: MoreForRoot, course: Intermittent, delay: Seconds(0), below: [],
        "The disk is slow",
        "Writes wait for it unless a quorum of other members is faster. If one of those fails, all writes become slow.",
        "Use a local SSD, and keep other programs off this disk. --wal-dir moves the write-ahead log (WAL) to another \
         disk.";
    SLOW_REQUESTS, Warning, "slow_requests", "actdSlowRequests",
        scope: ToldToOthers, names: MoreForRoot, course: Intermittent, delay: Seconds(0), below: [],
        "Requests are slow",
        "Requests wait more than 25 ms in one stage. At 100 ms or more, this becomes a warning.",
        "`actdctl doctor` shows where they wait, what that component was busy with, and for which clients.";
    MEMBER_TROUBLE, Warning, "member_trouble", "",
        scope: Summary, names: Anything, course: Intermittent, delay: Seconds(0), below: [],
        "Another member has a problem",
        "If that member is the leader, clients of all members may notice it.",
        "Look at that member's dashboard, or run `actdctl doctor`.";
    MEMBER_AWAY, Warning, "member_away", "etcdMembersDown",
        scope: Summary, names: Anything, course: Steady, delay: AfterStart(2), below: [Kind(&NO_QUORUM)],
        "Not all members are connected",
        "Clients are not affected as long as more than half of the members are connected.",
        "Start the missing members, or check the network between the peer ports. If a member is lost, start it with an empty data directory and --initial-cluster-state=auto. If its address changes, remove the old member first.";
    URL_UNREACHABLE, Warning, "url_unreachable", "actdUrlUnreachable",
        scope: Cluster, names: Anything, course: Steady, delay: Seconds(3), below: [],
        "A member is up, but its peer URL does not respond",
        "Clients are barely affected, because the member connects to the others. But if it runs on a copy of a data \
         directory and the original also starts, acknowledged writes can be lost.",
        "Check the firewall in front of its peer port, and that --listen-peer-urls has the same port and scheme (http \
         or https). If the member has moved, run `actdctl member update` with its new URL. If it is a copy, stop it.";
    VOTER_MISSING, Warning, "voter_missing", "actdVoterMissing",
        scope: Cluster, names: Nothing, course: Steady, delay: Seconds(5), below: [],
        "The cluster has fewer voters than it should have",
        "Clients are not affected, but the cluster tolerates fewer failures.",
        "Start a new member with --standby. It becomes a voter as soon as it has caught up.";
    MEMBER_BEHIND, Warning, "member_behind", "actdMemberBehind",
        scope: Cluster, names: Nothing, course: Intermittent, delay: Seconds(0), below: [Delays],
        "A member is behind the others",
        "Serializable reads and watches on this member lag behind. If another member fails, writes may wait for it.",
        "Compare its disk, CPU and network with those of the other members.";
    MEMBER_DISK_FULL, Warning, "member_disk_full", "actdMemberDiskFull",
        scope: Summary, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "Another member's disk is almost full",
        "That member refuses writes. The other members are not affected.",
        "Free space on that member's disk, or enlarge it.";
    STORE_FILLS, Warning, "store_fills", "etcdDatabaseQuotaLowSpace",
        scope: Cluster, names: MoreForRoot, course: Steady, delay: Seconds(0), below: [Itself, Kind(&STORE_FULL)],
        "The store is almost full",
        "Clients are not affected yet. When the quota is reached, puts fail.",
        "Run `actdctl du` to see what uses the space. Delete keys and run `actdctl compaction now`, or raise \
         --quota-backend-bytes.";
    MEMORY_SHORT, Warning, "memory_short", "actdMemoryShort",
        scope: Member, names: Nothing, course: Steady, delay: Seconds(0), below: [Itself],
        "The memory limit is too low for the data",
        "Clients are barely affected so far, but a large deletion, a lease expiry or a snapshot could get this member \
         OOM-killed, and again after every restart.",
        "Raise the memory limit of all members, one at a time. If a compaction would help, run `actdctl compaction \
         now`. Otherwise you can delete keys in small ranges, and then compact.";
    DISK_FILLS, Warning, "disk_fills", "actdDiskFills",
        scope: Member, names: Nothing, course: Steady, delay: Seconds(0), below: [],
        "The disk is low on space",
        "Clients are not affected yet. When the disk is almost full, this member refuses writes.",
        "Free space on this disk, or enlarge it.";
    SPACE_NOT_FREED, Warning, "space_not_freed", "actdSpaceNotFreed",
        scope: Member, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "Disk space used by deleted data cannot be reclaimed",
        "Clients are not affected yet, but the store uses more disk space than its data needs.",
        "If the disk is full, free some space on it. Otherwise check the disk. The member retries automatically.";
    BACKUP_LATE, Warning, "backup_late", "actdBackupLate",
        scope: Member, names: Anything, course: Steady, delay: Seconds(0), below: [Kind(&NO_QUORUM)],
        "The continuous backup is behind",
        "Clients are not affected, but if all members were lost now, the latest writes would be lost, too.",
        "Unless the member itself has a problem, check that the backup location (--backup-url) is reachable, has \
         space, and accepts the credentials. The backup then catches up automatically.";
    BACKUP_SHARED, Warning, "backup_shared", "actdBackupShared",
        scope: Member, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "Another cluster writes to the same backup",
        "Clients are not affected, and the two clusters' data is kept separate. However, you must choose one of them \
         when you restore.",
        "Stop the other cluster, or give it a different --backup-url. `actdctl backup list` shows its series, and \
         `actdctl backup delete` deletes it.";
    BACKUP_NOT_VISIBLE, Warning, "backup_not_visible", "actdBackupNotVisible",
        scope: Member, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "This member cannot see the latest changes in the backup",
        "Clients are not affected, but a restore on this machine would fail or return stale data.",
        "Point --backup-url to the same location on all machines: a bucket or a shared file system. Until then, \
         restore on the machine of the member that uploads the backup.";
    BACKUP_SETTINGS_DIFFER, Warning, "backup_settings_differ", "actdBackupSettingsDiffer",
        scope: Cluster, names: Nothing, course: Steady, delay: Seconds(0), below: [],
        "Members have different settings for the continuous backup",
        "Clients are not affected, but when another member takes over, the backup stops, or continues in a different \
         location or with a different key.",
        "Start all members with the same --backup-url and the same key in --backup-key-file.";
    REQUESTS_REFUSED, Warning, "requests_refused", "actdRequestsRefused",
        scope: Member, names: Anything, course: Steady, delay: Seconds(0), below: [Slowness],
        "Client requests are refused",
        "These clients get errors.",
        "The server log and the client's error give the reason.";
    LIMIT_TOO_LOW, Warning, "limit_too_low", "actdLimitTooLow",
        scope: Member, names: Anything, course: Steady, delay: Seconds(60), below: [],
        "A limit has delayed work for over a minute",
        "This work is delayed. If it arrives faster than the limit allows, the backlog keeps growing.",
        "If this is not intended, raise the limit with `actdctl limit actor`. `actdctl actors --all` shows how much of \
         it is in use.";
    WATCHERS_BEHIND, Warning, "watchers_behind", "actdWatchLag",
        scope: Member, names: MoreForRoot, course: Intermittent, delay: Seconds(0), below: [Slowness],
        "Watchers are behind",
        "Their clients get events late. If a compaction removes these events first, the watch is canceled. Other \
         clients are not affected.",
        "If a client reads too slowly, check that client and its network. Otherwise its watcher is catching up, and \
         `actdctl actors` shows whether a limit is slowing it down.";
    LEADER_UNSTABLE, Warning, "leader_unstable", "etcdHighNumberOfLeaderChanges",
        scope: Summary, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "The leader changes often",
        "At each change, writes wait for up to two seconds.",
        "Check the disks, CPUs and network of the members that lost leadership.";
    CERTIFICATE_EXPIRES, Warning, "certificate_expires", "actdCertificateExpires",
        scope: Member, names: Nothing, course: Steady, delay: Seconds(0), below: [],
        "A TLS certificate expires within 30 days",
        "Clients are not affected yet. Once it expires, clients or members that verify it cannot connect.",
        "Replace the file. New connections use the new certificate without a restart.";
    NEXT_START_FAILS, Warning, "next_start_fails", "actdNextStartFails",
        scope: Member, names: Anything, course: Steady, delay: Seconds(0), below: [Itself],
        "The next start would fail",
        "Clients are not affected yet, but after a restart this member would fail to start, would be cut off from the \
         others, or would have no data.",
        "Restore the correct files, with their owner and permissions, before you restart it. A peer certificate must \
         allow clientAuth, unless --peer-client-cert-file names one that does. For the limits file, send SIGHUP to log \
         what is wrong. If the data is gone, save a snapshot now; then replace the member.";
    ACTOR_PAUSED, Warning, "actor_paused", "actdActorPaused",
        scope: Member, names: Nothing, course: Steady, delay: Seconds(0), below: [],
        "An operator has paused an actor",
        "This actor does no work until it is resumed.",
        "Resume it with `actdctl limit actor NAME state=running --member=MEMBER`.";
    DIFFERENT_RELEASES, Warning, "different_releases", "actdDifferentReleases",
        scope: Cluster, names: Nothing, course: Steady, delay: Seconds(0), below: [],
        "Members run different releases of actd",
        "Clients are not affected, but do not run mixed releases for long.",
        "Upgrade the remaining members.";
    SETTINGS_STAY_DIFFERENT, Warning, "settings_stay_different", "actdSettingsStayDifferent",
        scope: Cluster, names: Nothing, course: Steady, delay: Seconds(0), below: [Itself],
        "Members have had different settings for over ten minutes",
        "A request can succeed on one member and fail on another. The lowest quota stops puts on all members, and \
         different timeouts cause unnecessary elections.",
        "Start all members with the same values.";
    PREFIX_FULL, Note, "prefix_full", "actdPrefixFull",
        scope: Member, names: MoreForRoot, course: Steady, delay: Seconds(0), below: [],
        "A prefix has reached its budget",
        "Puts below this prefix fail. Other keys are not affected.",
        "Use `actdctl limit` to see or raise its quota, or delete keys and run `actdctl compaction now`.";
    BUDGET_REACHED, Note, "budget_reached", "actdBudgetReached",
        scope: Member, names: MoreForRoot, course: Steady, delay: Seconds(0), below: [],
        "A budget is rejecting requests",
        "Requests above this rate wait or fail, as configured by an operator. The cluster is not overloaded.",
        "If this is not intended, reduce the client's request rate, or raise its rate limit with `actdctl limit`.";
    ACCESS_DENIED, Note, "access_denied", "actdAccessDenied",
        scope: Member, names: MoreForRoot, course: Steady, delay: Seconds(0), below: [Slowness, Itself],
        "Clients are denied access",
        "These clients get errors. Other clients are not affected.",
        "Check their passwords, roles and certificates. If only some members refuse their tokens, give all members the same key in --auth-token.";
    CALLS_FAIL, Note, "calls_fail", "",
        scope: Member, names: MoreForRoot, course: Steady, delay: Seconds(2), below: [Slowness, Itself],
        "A client's calls are failing",
        "This client is not working properly. Other clients are not affected.",
        "Check the client: its endpoints, the size of its requests, the revision that it asks for, its timeout, and how many watches it keeps open.";
    SETTINGS_DIFFER, Note, "settings_differ", "",
        scope: Cluster, names: Nothing, course: Steady, delay: Seconds(0), below: [Itself, Kind(&SETTINGS_STAY_DIFFERENT)],
        "Members have different settings",
        "The cluster's behavior depends on which member receives a request and which one is the leader.",
        "No action is needed during a rolling restart with new values. Otherwise start all members with the same \
         values.";
    CLIENT_URL_SHARED, Note, "client_url_shared", "",
        scope: Cluster, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "Members advertise the same client URL",
        "Clients and tools that use the member list cannot reach all of these members.",
        "Give each member its own address in --advertise-client-urls.";
    POSSIBLE_LEAK, Note, "possible_leak", "",
        scope: Member, names: MoreForRoot, course: Steady, delay: Seconds(0), below: [Itself],
        "A client may be leaking leases, watchers or connections",
        "Clients are not affected yet, but each lease, watcher and connection uses memory.",
        "No action is needed if this growth is intended. Otherwise make the client close what it no longer needs.";
    LEADER_RUNS_ETCD, Note, "leader_runs_etcd", "",
        scope: Member, names: Anything, course: Steady, delay: Seconds(5), below: [],
        "Standbys cannot replace lost voters while the leader runs etcd",
        "Clients are not affected.",
        "Transfer leadership to a member that runs actd, with `actdctl move-leader`.";
    MEMBER_REPLACED, Note, "member_replaced", "",
        scope: Summary, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "A member was replaced in the last day",
        "Clients are not affected.",
        "No action is needed if it is back. Otherwise repair its machine and start it again. It joins as a standby. If \
         it runs etcd, add it with `actdctl member add`.";
    LEADER_WAS_SLOW, Note, "leader_was_slow", "",
        scope: Summary, names: Anything, course: Steady, delay: Seconds(0), below: [Delays],
        "A slow leader transferred leadership in the last hour",
        "Requests were slow for a few seconds. Requests through the former leader stay slow until the cause is fixed.",
        "Check the disk or the network of the former leader.";
    LEADER_CHANGED, Note, "leader_changed", "",
        scope: Summary, names: Anything, course: Steady, delay: Seconds(0), below: [Kind(&NO_QUORUM), Itself],
        "The leader changed in the last hour",
        "Writes waited until the new leader was elected.",
        "No action is needed if this happened only once.";
    MEMBER_JOINS, Note, "member_joins", "",
        scope: Summary, names: Anything, course: Steady, delay: Seconds(0), below: [],
        "A learner was added, but has not started yet",
        "Clients are not affected.",
        "Start it. If it is not needed, remove it with `actdctl member remove`.";
    MASS_EXPIRY, Note, "mass_expiry", "",
        scope: Member, names: Nothing, course: Steady, delay: Seconds(0), below: [Slowness],
        "Many leases are expiring at once",
        "Their keys are deleted.",
        "No action is needed if this is intended. Otherwise find out why their clients have stopped renewing them.";
    HEAVY_READS, Note, "heavy_reads", "",
        scope: Member, names: MoreForRoot, course: Steady, delay: Seconds(0), below: [Slowness],
        "One owner has a very large number of lists or watchers",
        "Other clients still get their share, but may be slower.",
        "No action is needed if this is intended. Otherwise change the client, or rate-limit it with `actdctl limit \
         owner`.";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_has_a_command_for_each_subject_and_no_placeholders() {
        let filled = |kind: &ProblemKind, subjects: &[&str]| {
            let mut problem = Problem::new(kind, String::new(), "");
            problem.set_about(
                subjects.iter().flat_map(|name| Details::new(String::new()).member("m 1").subject(name).about),
            );
            problem.fill_in_names();
            problem.advice
        };
        assert_eq!(
            filled(&WRITES_PAUSED, &["wal", "apply"]),
            "Resume it with `actdctl limit actor wal state=running --member='m 1'` and \
             `actdctl limit actor apply state=running --member='m 1'`."
        );
        for advice in PROBLEM_KINDS.iter().map(|kind| filled(kind, &["wal"])) {
            assert!(!advice.contains("NAME") && !advice.contains("MEMBER"), "{advice}");
        }
    }

    #[test]
    fn kinds_are_unique_and_sorted_by_severity() {
        assert!(PROBLEM_KINDS.is_sorted_by_key(|kind| kind.severity));
        for (i, kind) in PROBLEM_KINDS.iter().enumerate() {
            let is_other =
                |other: &&ProblemKind| other.id != kind.id && (other.alert != kind.alert || other.alert.is_empty());
            assert!(PROBLEM_KINDS[..i].iter().all(is_other), "{kind:?}");
            let sentences = [kind.effect, kind.advice];
            assert!(sentences.iter().all(|text| text.ends_with('.')) && !kind.title.ends_with('.'), "{kind:?}");
        }
    }
}
