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
    "Check --endpoints, whether the members are running, and the network between them and this machine.",
);
pub(super) static ENDPOINT_AWAY: ProblemKind = kind(
    "endpoint_away",
    Warning,
    &[Below::Kind(&NO_QUORUM), Below::Kind(&MEMBER_AWAY)],
    "A client URL does not respond",
    "Clients use the other members.",
    "Start the member, or check the network between it and this machine.",
);
pub(super) static NOT_REACHED_FROM_HERE: ProblemKind = kind(
    "not_reached_from_here",
    Note,
    &[],
    "This machine cannot reach a member that the others report as healthy",
    "Clients on this machine use the other members.",
    "No action is needed if this is intended. Otherwise check the network, and --listen-client-urls and \
     --advertise-client-urls.",
);
pub(super) static NOT_READY: ProblemKind = kind(
    "not_ready",
    Warning,
    &[],
    "A voter is not serving",
    "Its clients wait, or use the other members. Do not stop another voter now.",
    "If it has just started, wait. Otherwise check its log and its /readyz?verbose.",
);
pub(super) static MEMBER_WAITS: ProblemKind = kind(
    "member_waits",
    Warning,
    &[],
    "A member is running but waiting",
    "Clients cannot use this member.",
    "Follow the advice in the line above, if there is any. Otherwise the member continues automatically.",
);
pub(super) static DIFFERENT_CLUSTERS: ProblemKind = kind(
    "different_clusters",
    Critical,
    &[],
    "The endpoints belong to different clusters",
    "Clients with these endpoints get different data, depending on which member they use.",
    "Correct the endpoints. If they should be one cluster, see config/manual/disasters.md. This report is about the first one.",
);
pub(super) static CERTIFICATE_NEEDED: ProblemKind = kind(
    "certificate_needed",
    Warning,
    &[],
    "Cannot check a member without a client certificate that it accepts",
    "The member is running and may be healthy. Clients with a valid certificate are not affected.",
    "Run this command with --cert and --key. The member's --trusted-ca-file must have signed the certificate.",
);
pub(super) static LOGIN_NEEDED: ProblemKind = kind(
    "login_needed",
    Warning,
    &[],
    "Cannot check an etcd member without credentials",
    "The member is running and may be healthy.",
    "Run this command with --user and the correct password.",
);
pub(super) static TLS_FLAGS_WRONG: ProblemKind = kind(
    "tls_flags_wrong",
    Warning,
    &[],
    "Cannot check a member, because this command's TLS settings do not match",
    "The member is running and may be healthy.",
    "Check whether the endpoint needs http:// or https://, and pass its CA certificate with --cacert.",
);
pub(super) static MEMBER_SILENT: ProblemKind = kind(
    "member_silent",
    Warning,
    &[],
    "Not all members answer",
    "Clients are not affected as long as more than half of the members are healthy.",
    "Start the member, or check the network between the peer ports.",
);
pub(super) static CLOCK_SKEW: ProblemKind = kind(
    "clock_skew",
    Warning,
    &[],
    "A member's clock differs from this machine's",
    "TLS certificates and log timestamps depend on it.",
    "Run NTP or another time service on all machines.",
);
pub(super) static NO_TLS: ProblemKind = kind(
    "no_tls",
    Warning,
    &[],
    "Clients connect without TLS",
    "Anyone on the network can read and change their data.",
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
    "It tolerates no more failures than it would with one member fewer.",
    "Add or remove a member.",
);
pub(super) static OLD_VERSION: ProblemKind = kind(
    "old_version",
    Note,
    &[],
    "The cluster stays at an older etcd version, so that you can roll back",
    "New features are disabled.",
    "If you do not need to roll back, run `actdctl cluster finish`.",
);
pub(super) static KEYS_BEHIND_PROBLEMS: ProblemKind = kind(
    "keys_behind_problems",
    Note,
    &[Below::Itself],
    "Details that only root may see",
    "See above.",
    "If a prefix is named here, `actdctl du` and `actdctl blame` show more about its keys.",
);
