//! The problems that only `doctor` can see, because it looks at the members from the outside.

use actd_client::admin::problems::{
    Below, Course, Delay, MEMBER_AWAY, NO_QUORUM, Names, ProblemKind, Scope,
    Severity::{self, Critical, Note, Warning},
};

const fn kind(
    id: &'static str,
    severity: Severity,
    below: &'static [Below],
    title: &'static str,
    effect: &'static str,
    advice: &'static str,
) -> ProblemKind {
    // The other columns matter only on members.
    ProblemKind {
        id,
        severity,
        below,
        title,
        effect,
        advice,
        alert: "",
        scope: Scope::Cluster,
        names: Names::Anything,
        course: Course::Steady,
        delay: Delay::Seconds(0),
    }
}

pub(super) static NO_ANSWER: ProblemKind = kind(
    "no_answer",
    Critical,
    &[Below::Itself],
    "No endpoint answers",
    "Clients with these endpoints cannot connect.",
    "Check --endpoints, whether the members run, and the network between them and this machine.",
);
pub(super) static ENDPOINT_AWAY: ProblemKind = kind(
    "endpoint_away",
    Warning,
    &[Below::Kind(&NO_QUORUM), Below::Kind(&MEMBER_AWAY)],
    "An address for clients does not answer",
    "Clients use the other members.",
    "Start the member, or check the network between it and this machine.",
);
pub(super) static NOT_REACHED_FROM_HERE: ProblemKind = kind(
    "not_reached_from_here",
    Note,
    &[],
    "This machine does not reach a member that the others report as healthy",
    "Clients on this machine use the other members.",
    "Nothing, if this is intended. Otherwise check the network, and --listen-client-urls and --advertise-client-urls.",
);
pub(super) static NOT_READY: ProblemKind = kind(
    "not_ready",
    Warning,
    &[],
    "A voter does not serve",
    "Its clients wait, or use the other members. Do not stop another voter now.",
    "Wait, if it has just started. Otherwise look at its log, and at its /readyz?verbose.",
);
pub(super) static MEMBER_WAITS: ProblemKind = kind(
    "member_waits",
    Warning,
    &[],
    "A member runs, but waits",
    "Clients cannot use this member.",
    "Follow the advice in the line above, if it has one. Otherwise the member goes on by itself.",
);
pub(super) static DIFFERENT_CLUSTERS: ProblemKind = kind(
    "different_clusters",
    Critical,
    &[],
    "The endpoints belong to different clusters",
    "Clients with these endpoints get different data, depending on the member that they use.",
    "Correct the endpoints. If they should be one cluster, see config/manual/disasters.md. This report is about the first one.",
);
pub(super) static CERTIFICATE_NEEDED: ProblemKind = kind(
    "certificate_needed",
    Warning,
    &[],
    "Cannot check a member without a client certificate that it accepts",
    "The member runs, and may be healthy. Clients with a valid certificate are not affected.",
    "Run this command with --cert and --key. The member's --trusted-ca-file must have signed the certificate.",
);
pub(super) static LOGIN_NEEDED: ProblemKind = kind(
    "login_needed",
    Warning,
    &[],
    "Cannot check a member that runs etcd without a login",
    "The member runs, and may be healthy.",
    "Run this command with --user and the right password.",
);
pub(super) static TLS_FLAGS_WRONG: ProblemKind = kind(
    "tls_flags_wrong",
    Warning,
    &[],
    "Cannot check a member, because the TLS settings of this command do not fit it",
    "The member runs, and may be healthy.",
    "Check whether the endpoint needs http:// or https://, and name the CA of its certificate with --cacert.",
);
pub(super) static MEMBER_SILENT: ProblemKind = kind(
    "member_silent",
    Warning,
    &[],
    "Not all members answer",
    "Clients notice nothing while more than half of the members work.",
    "Start the member, or check the network between the peer ports.",
);
pub(super) static CLOCK_SKEW: ProblemKind = kind(
    "clock_skew",
    Warning,
    &[],
    "The clock of a member differs from that of this machine",
    "TLS certificates and the times in logs depend on it.",
    "Run a time service on all machines.",
);
pub(super) static NO_TLS: ProblemKind = kind(
    "no_tls",
    Warning,
    &[],
    "Clients connect without TLS",
    "Others in the network can read and change their data.",
    "Set --cert-file and --key-file on the members.",
);
pub(super) static TWO_VOTERS: ProblemKind = kind(
    "two_voters",
    Warning,
    &[],
    "The cluster has 2 voting members",
    "All writes fail when either of them fails.",
    "Add a third member.",
);
pub(super) static EVEN_VOTERS: ProblemKind = kind(
    "even_voters",
    Note,
    &[],
    "The cluster has an even number of voting members",
    "It tolerates only as many failures as with one member less.",
    "Add or remove a member.",
);
pub(super) static OLD_VERSION: ProblemKind = kind(
    "old_version",
    Note,
    &[],
    "The cluster stays at the version of an older etcd, so that you can go back to it",
    "New features are off.",
    "If you do not need to go back, run `actdctl cluster finish`.",
);
pub(super) static KEYS_BEHIND_PROBLEMS: ProblemKind = kind(
    "keys_behind_problems",
    Note,
    &[Below::Itself],
    "The keys behind these problems",
    "See above.",
    "`actdctl du` and `actdctl blame --prefix` show more about these keys.",
);
