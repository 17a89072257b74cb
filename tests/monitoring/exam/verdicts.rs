//! Reads the output of `actdctl doctor`. The evidence of slow work has only numbers; its advice says what is blamed.

pub(crate) const DISK: &str = "Use a local SSD";
pub(crate) const STORE: &str = "or write less";
pub(crate) const READS: &str = "raise store_writer cache_bytes";
pub(crate) const LINK: &str = "Check the network between";
pub(crate) const THROTTLING: &str = "remove the CPU limit";
pub(crate) const MEMORY: &str = "more memory, or turn off swap";
pub(crate) const PAUSES: &str = "Find out what pauses";
pub(crate) const NO_CORE: &str = "busy, or give it more cores";
pub(crate) const CLIENT: &str = "Reduce the load of";
pub(crate) const SLOW_CLIENT: &str = "Check the network of this client";
pub(crate) const LIMIT: &str = "If this is not intended, reset it";
pub(crate) const LOGINS: &str = "log in so often";
pub(crate) const HANDSHAKES: &str = "Make clients keep their connections";
pub(crate) const LEASES: &str = "leases expire";
pub(crate) const SNAPSHOTS: &str = "Send snapshots more slowly";

/// Each verdict, and words of its evidence. An incident has only these.
pub(crate) const VERDICTS: [(&str, &str); 15] = [
    (DISK, "A WAL fsync took"),
    (STORE, "to write a checkpoint"),
    (READS, "was blocked"),
    (LINK, "Round trips to"),
    (THROTTLING, "A CPU limit throttled"),
    (MEMORY, "major page faults"),
    (PAUSES, "did not run"),
    (NO_CORE, "waited for a core"),
    (CLIENT, "to the client"),
    (SLOW_CLIENT, "on average in client"),
    (LIMIT, "limit was changed from"),
    (LOGINS, "passwords a second"),
    (HANDSHAKES, "TLS handshakes a second"),
    (LEASES, "leases"),
    (SNAPSHOTS, "to snapshots"),
];

/// Returns each finding as one line that begins with its severity, and each other line as it is. Only slow work keeps
/// its evidence and its advice, because the advice for other problems is always the same.
pub(crate) fn findings(output: &str) -> Vec<String> {
    let mut found = Vec::<String>::new();
    for line in output.lines() {
        match (line.strip_prefix("         "), found.last_mut()) {
            (Some(detail), Some(last)) if !detail.starts_with("Also: ") => {
                if is_headline(last) && (last.contains(" are slow: ") || last.ends_with(':')) {
                    last.extend([" ", detail]);
                }
            }
            _ => found.push(line.to_owned()),
        }
    }
    found
}

pub(crate) fn is_headline(line: &str) -> bool {
    ["critical ", "warning  ", "note     "].iter().any(|severity| line.starts_with(severity))
}
