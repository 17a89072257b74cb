//! The table of all gates: which limits operators can set, and what these do.

use super::{
    placement::LimitHelp,
    tuning::{BYTES_MAX, COUNT_MAX, UNLIMITED},
};

#[derive(Debug)]
pub struct GateInfo {
    pub name: &'static str,
    /// The lowest and the highest value that an operator can set. `None` if the gate has no such limit.
    pub slots: Option<(u64, u64)>,
    pub bytes: Option<(u64, u64)>,
    pub help: LimitHelp,
}

const ANY_COUNT: Option<(u64, u64)> = Some((1, COUNT_MAX));
/// For gates whose slots are threads. Many more would use up the threads or the memory of the process.
const THREADS: Option<(u64, u64)> = Some((1, 256));
/// For gates that drop the messages of members. With less, a cluster under load could lose its leader or its writes.
const PEER_MESSAGES: Option<(u64, u64)> = Some((256, COUNT_MAX));

const fn bytes_from(min: u64) -> Option<(u64, u64)> {
    Some((min, BYTES_MAX))
}

const HASHES_TOO_HIGH: &str = "Hashes take the cores and the disk from other requests.";

pub const GATES: &[GateInfo] = &[
    GateInfo {
        name: "proposals",
        slots: ANY_COUNT,
        bytes: bytes_from(1 << 10),
        help: LimitHelp {
            protects: "The memory for writes that are not applied yet, and the time that they spend in queues.",
            too_low: "Writes wait at the gate while the disk is idle, and fewer of them share a sync.",
            too_high: "A flood of writes uses more memory, and its writes time out instead of being refused at once.",
        },
    },
    GateInfo {
        name: "reads",
        slots: ANY_COUNT,
        bytes: None,
        help: LimitHelp {
            protects: "The memory for linearizable reads that wait until a quorum has confirmed the leader.",
            too_low: "Fewer reads share a round trip to the quorum, so reads wait at the gate.",
            too_high: "Without a leader, more reads pile up in memory until they time out.",
        },
    },
    GateInfo {
        name: "lists",
        slots: ANY_COUNT,
        bytes: Some((1 << 10, UNLIMITED)),
        help: LimitHelp {
            protects: "The cores, against long lists that are read and sent at the same time.",
            too_low: "Long lists wait for each other while cores are idle.",
            too_high: "Many long lists at once delay short requests and watch events.",
        },
    },
    GateInfo {
        name: "answer_pieces",
        slots: None,
        bytes: bytes_from(1 << 20),
        help: LimitHelp {
            protects: "The memory for pieces of long responses that clients have not read yet.",
            too_low: "Long responses are sent in small pieces, which costs more CPU time.",
            too_high: "Clients that read slowly hold more memory.",
        },
    },
    GateInfo {
        name: "answers_whole",
        slots: None,
        bytes: bytes_from(1 << 10),
        help: LimitHelp {
            protects: "The memory for long responses that cannot be sent in pieces.",
            too_low: "Such responses are sent one at a time, and one slow client delays the others.",
            too_high: "Many such responses at once can use up the member's memory.",
        },
    },
    GateInfo {
        name: "passwords",
        slots: THREADS,
        bytes: None,
        help: LimitHelp {
            protects: "The cores, against logins. Each slot is a thread that checks a password.",
            too_low: "Logins wait for each other, for example when many clients reconnect.",
            too_high: "Logins take the cores from other requests, and each one takes longer.",
        },
    },
    GateInfo {
        name: "authors",
        slots: THREADS,
        bytes: None,
        help: LimitHelp {
            protects: "The cores and the disk, against searches of `actdctl blame`.",
            too_low: "These searches wait for each other.",
            too_high: "These searches take the cores from other requests.",
        },
    },
    GateInfo {
        name: "client_hashes",
        slots: THREADS,
        bytes: None,
        help: LimitHelp {
            protects: "The cores and the disk, against clients that ask for hashes of all data.",
            too_low: "Calls such as `endpoint hashkv` wait for each other.",
            too_high: HASHES_TOO_HIGH,
        },
    },
    GateInfo {
        name: "member_hashes",
        slots: THREADS,
        bytes: None,
        help: LimitHelp {
            protects: "The cores and the disk, against members that ask for hashes of all data.",
            too_low: "Comparisons between members wait for each other, and may time out.",
            too_high: HASHES_TOO_HIGH,
        },
    },
    GateInfo {
        name: "slow_hashes",
        slots: THREADS,
        bytes: None,
        help: LimitHelp {
            protects: "The cores and the disk, against the regular comparison of all members.",
            too_low: "Nothing: one slot is enough, because only the leader compares.",
            too_high: HASHES_TOO_HIGH,
        },
    },
    GateInfo {
        name: "peer_messages",
        slots: PEER_MESSAGES,
        bytes: bytes_from(4 << 20),
        help: LimitHelp {
            protects: "The memory for log entries and forwarded writes of other members that wait for raft.",
            too_low: "Messages are dropped: this member falls behind, and writes through other members time out.",
            too_high: "While raft is slow, waiting messages use more memory.",
        },
    },
    GateInfo {
        name: "peer_control",
        slots: PEER_MESSAGES,
        bytes: bytes_from(1 << 20),
        help: LimitHelp {
            protects: "The memory for heartbeats, votes and acknowledgements that wait for raft.",
            too_low: "Heartbeats and votes are dropped, which can cause elections.",
            too_high: "While raft is slow, waiting messages use more memory.",
        },
    },
    GateInfo {
        name: "peer_posts",
        slots: ANY_COUNT,
        bytes: bytes_from(1 << 20),
        help: LimitHelp {
            protects: "The memory for large messages that other members send outside their streams.",
            too_low: "Such messages are refused, and the sender must repeat them.",
            too_high: "Whoever reaches the peer port can make this member use more memory.",
        },
    },
];

pub fn find(name: &str) -> Option<&'static GateInfo> {
    GATES.iter().find(|gate| gate.name == name)
}
