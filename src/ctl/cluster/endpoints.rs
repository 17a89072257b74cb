//! The commands `endpoint` and `defrag`. They send a separate request to each member.

use std::{fmt::Write as _, time::Instant};

use actd_cli::{
    Command, Exit, Task,
    exit::{FAILED, error_text, write},
    go,
};
use actd_client::{
    Client,
    pb::etcdserverpb::{
        AlarmRequest, DefragmentRequest, HashKvRequest, HashKvResponse, RangeRequest, StatusRequest, StatusResponse,
    },
};
use actd_kit::go::GoDuration;
use clap::Args;
use tokio::task::JoinSet;

use super::alarms;
use crate::{
    connect::Call,
    output::{Fields, Format, Output, json, json_string},
    table,
};

#[derive(Args)]
struct ClusterFlag {
    /// all members of the cluster instead of --endpoints
    cluster: bool,
}

pub(crate) static ENDPOINT: Command = Command::new("endpoint", "Shows the status and health of members")
    .shared_flags::<ClusterFlag>()
    .group(&[&HASHKV, &HEALTH, &STATUS]);

static HEALTH: Command = Command::new("health", "Checks whether members reach a quorum, and whether there are alarms")
    .remote(|| Task::with_flags(health));

static STATUS: Command = Command::new(
    "status",
    "Shows the status of members\n\nThe columns are endpoint, ID, version, storage version, data size, size in use, \
     percentage not in use, quota, is leader, is learner, raft term, raft index, raft applied index, errors, target \
     version of a downgrade, and whether a downgrade is enabled.\n\nIn actdctl, tables contain only the most important \
     columns, so that they fit on a screen.",
)
.remote(|| Task::with_flags(status));

static HASHKV: Command = Command::new("hashkv", "Prints the hash of the keys, which must be equal on all members")
    .remote(|| Task::with_flags(hash_kv));

#[derive(Args)]
struct HashKvFlags {
    /// newest revision to include (0: the current one)
    rev: i64,
    #[command(flatten)]
    members: ClusterFlag,
}

pub(crate) static DEFRAG: Command = Command::new("defrag", "Returns the members' unused disk space to the file system")
    .remote(|| Task::with_flags(defragment));

fn elapsed_since(began: Instant) -> GoDuration {
    GoDuration::from_nanos(i64::try_from(began.elapsed().as_nanos()).unwrap_or(i64::MAX))
}

struct Health {
    endpoint: String,
    took: GoDuration,
    /// Empty if the member is healthy.
    error: String,
}

/// Checks that a linearizable read through this member succeeds, and that no alarm is active.
async fn check_health(endpoint: String, client: Client) -> Health {
    let began = Instant::now();
    let read = client.range(RangeRequest { key: "health".into(), ..Default::default() }).await;
    let took = elapsed_since(began);
    let error = match read {
        // The error `permission denied` means that the member is healthy, because members check permissions only after
        // contacting a quorum.
        Err(status) if status.message() != "etcdserver: permission denied" => error_text(&status),
        _ => match client.alarm(AlarmRequest::default()).await {
            Ok(found) if found.alarms.is_empty() => String::new(),
            Ok(found) => {
                let name = |alarm| alarms::text(alarm).rsplit(':').next().map(|kind| format!("{kind} "));
                format!("Active Alarm(s): {}", found.alarms.iter().filter_map(name).collect::<String>())
            }
            Err(_) => "Unable to fetch the alarm list".to_owned(),
        },
    };
    Health { endpoint, took, error }
}

async fn health(call: Call, flags: ClusterFlag) -> Result<(), Exit> {
    let output = Output::of(&call)?;
    let mut checks = JoinSet::new();
    for (endpoint, client) in call.clients(flags.cluster).await? {
        checks.spawn(check_health(endpoint, client));
    }
    let mut found = Vec::new();
    while let Some(checked) = checks.join_next().await {
        found.push(checked.map_err(|e| Exit::failed(e.to_string()))?);
    }
    match output.format {
        Format::Simple => {
            for Health { endpoint, took, error } in &found {
                if error.is_empty() {
                    let text = format!("{endpoint} is healthy: successfully committed proposal: took = {took}\n");
                    write(text)?;
                } else {
                    eprintln!("{endpoint} is unhealthy: failed to commit proposal: {error}");
                }
            }
        }
        Format::Json => {
            let object = |Health { endpoint, took, error }: &Health| {
                let error_field =
                    if error.is_empty() { String::new() } else { format!(",\"error\":{}", json_string(error)) };
                let endpoint = json_string(endpoint);
                format!("{{\"endpoint\":{endpoint},\"health\":{},\"took\":\"{took}\"{error_field}}}", error.is_empty())
            };
            write(format!("[{}]\n", found.iter().map(object).collect::<Vec<_>>().join(",")))?;
        }
        Format::Fields => {
            let mut fields = Fields::new(false);
            for Health { endpoint, took, error } in &found {
                fields.quoted_text("Endpoint", endpoint.as_bytes());
                fields.field("Health", error.is_empty());
                fields.field("Took", took);
                fields.field("Error", error);
                fields.text.push('\n');
            }
            write(fields.text)?;
        }
        Format::Table => {
            let row = |health: &Health| {
                let is_healthy = health.error.is_empty().to_string();
                vec![health.endpoint.clone(), is_healthy, health.took.to_string(), health.error.clone()]
            };
            let rows: Vec<_> = found.iter().map(row).collect();
            write(table::render(&["endpoint", "health", "took", "error"], &rows))?;
        }
        Format::Protobuf => return Err(output.format.unsupported()),
    }
    if found.iter().all(|health| health.error.is_empty()) { Ok(()) } else { Err(Exit::failed("unhealthy cluster")) }
}

fn status_row(endpoint: &str, status: &StatusResponse) -> Vec<String> {
    let id = status.header.as_ref().map_or(0, |header| header.member_id);
    let (size, in_use) = (status.db_size.unsigned_abs(), status.db_size_in_use.unsigned_abs());
    let not_in_use = 100 - (in_use * 100).checked_div(size).unwrap_or(100);
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    vec![
        endpoint.to_owned(),
        format!("{id:x}"),
        status.version.clone(),
        status.storage_version.clone(),
        go::format_size(size),
        go::format_size(in_use),
        format!("{not_in_use}%"),
        go::format_size(status.db_size_quota.unsigned_abs()),
        (id == status.leader).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

const STATUS_HEADINGS: [&str; 16] = [
    "endpoint",
    "id",
    "version",
    "storage version",
    "db size",
    "in use",
    "percentage not in use",
    "quota",
    "is leader",
    "is learner",
    "raft term",
    "raft index",
    "raft applied index",
    "errors",
    "downgrade target version",
    "downgrade enabled",
];

/// Returns the table of `actdctl`, which is at most 120 characters wide with usual endpoints. It has a column for
/// errors only if there are any.
fn short_status_table(found: &[(String, StatusResponse)]) -> String {
    let mut headings = vec!["endpoint", "id", "version", "db size", "in use", "quota", "role", "term", "applied index"];
    let has_errors = found.iter().any(|(_, status)| !status.errors.is_empty());
    headings.extend(has_errors.then_some("errors"));
    let row = |(endpoint, status): &(String, StatusResponse)| {
        let id = status.header.as_ref().map_or(0, |header| header.member_id);
        let role = if id == status.leader {
            "leader"
        } else if status.is_learner {
            "learner"
        } else {
            "follower"
        };
        let mut row = vec![
            endpoint.clone(),
            format!("{id:x}"),
            status.version.clone(),
            go::format_size(status.db_size.unsigned_abs()),
            go::format_size(status.db_size_in_use.unsigned_abs()),
            go::format_size(status.db_size_quota.unsigned_abs()),
            role.to_owned(),
            status.raft_term.to_string(),
            status.raft_applied_index.to_string(),
        ];
        row.extend(has_errors.then(|| status.errors.join(", ")));
        row
    };
    table::render(&headings, &found.iter().map(row).collect::<Vec<_>>())
}

fn status_fields(fields: &mut Fields, endpoint: &str, status: &StatusResponse) {
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    fields.header(status.header.as_ref());
    fields.quoted_text("Version", status.version.as_bytes());
    fields.quoted_text("StorageVersion", status.storage_version.as_bytes());
    fields.field("DBSize", status.db_size);
    fields.field("DBSizeInUse", status.db_size_in_use);
    fields.field("DBSizeQuota", status.db_size_quota);
    fields.id("Leader", status.leader);
    fields.field("IsLearner", status.is_learner);
    fields.field("RaftIndex", status.raft_index);
    fields.field("RaftAppliedIndex", status.raft_applied_index);
    fields.field("Errors", format_args!("[{}]", status.errors.join(" ")));
    fields.quoted_text("Endpoint", endpoint.as_bytes());
    fields.quoted_text("DowngradeTargetVersion", downgrade.target_version.as_bytes());
    fields.field("DowngradeEnabled", downgrade.enabled);
    fields.text.push('\n');
}

async fn status(call: Call, flags: ClusterFlag) -> Result<(), Exit> {
    let output = Output::of(&call)?;
    let (mut found, mut failed) = (Vec::new(), false);
    for (endpoint, client) in call.clients(flags.cluster).await? {
        match client.status(StatusRequest {}).await {
            Ok(status) => found.push((endpoint, status)),
            Err(status) => {
                eprintln!("Failed to get the status of endpoint {endpoint} ({})", error_text(&status));
                failed = true;
            }
        }
    }
    let rows = found.iter().map(|(endpoint, status)| status_row(endpoint, status)).collect::<Vec<_>>();
    let text = match output.format {
        Format::Simple => rows.iter().map(|row| row.join(", ") + "\n").collect(),
        Format::Table if call.given.tool == "actdctl" => short_status_table(&found),
        Format::Table => table::render(&STATUS_HEADINGS, &rows),
        Format::Fields => {
            let mut fields = Fields::new(output.hex);
            found.iter().for_each(|(endpoint, status)| status_fields(&mut fields, endpoint, status));
            fields.text
        }
        Format::Json => json_list(
            "Status",
            found.iter().map(|(endpoint, status)| (endpoint, json("StatusResponse", status, false))),
        ),
        Format::Protobuf => return Err(output.format.unsupported()),
    };
    write(text)?;
    if failed { Err(Exit { code: FAILED, ..Exit::default() }) } else { Ok(()) }
}

/// Formats a list as `[{"Endpoint":…,"NAME":…}]`. Like Go, writes an empty list as `null`.
fn json_list<'a>(name: &str, found: impl Iterator<Item = (&'a String, String)>) -> String {
    let object =
        |(endpoint, json): (&String, String)| format!("{{\"Endpoint\":{},\"{name}\":{json}}}", json_string(endpoint));
    let objects: Vec<_> = found.map(object).collect();
    if objects.is_empty() { "null\n".to_owned() } else { format!("[{}]\n", objects.join(",")) }
}

async fn hash_kv(call: Call, flags: HashKvFlags) -> Result<(), Exit> {
    let (output, revision) = (Output::of(&call)?, flags.rev);
    let (mut found, mut failed): (Vec<(String, HashKvResponse)>, _) = (Vec::new(), None);
    for (endpoint, client) in call.clients(flags.members.cluster).await? {
        match client.hash_kv(HashKvRequest { revision }).await {
            Ok(hash) => found.push((endpoint, hash)),
            Err(status) => {
                let text = error_text(&status);
                eprintln!("Failed to get the hash of endpoint {endpoint} ({text})");
                failed = Some(Exit::failed(text));
            }
        }
    }
    let mut text = String::new();
    match output.format {
        Format::Simple => found.iter().for_each(|(endpoint, hash)| {
            _ = writeln!(text, "{endpoint}, {}, {}", hash.hash, hash.hash_revision);
        }),
        Format::Table => {
            let row = |(endpoint, hash): &(String, HashKvResponse)| {
                vec![endpoint.clone(), hash.hash.to_string(), hash.hash_revision.to_string()]
            };
            text = table::render(&["endpoint", "hash", "hash revision"], &found.iter().map(row).collect::<Vec<_>>());
        }
        Format::Fields => {
            let mut fields = Fields::new(output.hex);
            for (endpoint, hash) in &found {
                fields.header(hash.header.as_ref());
                fields.quoted_text("Endpoint", endpoint.as_bytes());
                fields.field("Hash", hash.hash);
                fields.field("HashRevision", hash.hash_revision);
                fields.text.push('\n');
            }
            text = fields.text;
        }
        Format::Json => {
            let hashes = found.iter().map(|(endpoint, hash)| (endpoint, json("HashKVResponse", hash, false)));
            text = json_list("HashKV", hashes);
        }
        Format::Protobuf => return Err(output.format.unsupported()),
    }
    write(text)?;
    failed.map_or(Ok(()), Err)
}

async fn defragment(call: Call, flags: ClusterFlag) -> Result<(), Exit> {
    let mut failed = false;
    for (endpoint, client) in call.clients(flags.cluster).await? {
        let began = Instant::now();
        let result = client.defragment(DefragmentRequest {}).await;
        let took = elapsed_since(began);
        match result {
            Ok(_) => write(format!("Finished defragmenting etcd member[{endpoint}]. took {took}\n"))?,
            Err(status) => {
                eprintln!("Failed to defragment etcd member[{endpoint}]. took {took}. ({})", error_text(&status));
                failed = true;
            }
        }
    }
    if failed { Err(Exit { code: FAILED, ..Exit::default() }) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::ResponseHeader;

    use super::*;

    #[test]
    fn the_status_table_fits_on_a_screen() {
        let status = |errors: &[&str]| StatusResponse {
            header: Some(ResponseHeader { member_id: u64::MAX, ..ResponseHeader::default() }),
            version: "3.7.1".to_owned(),
            db_size: 1_234_567_890,
            db_size_in_use: 1_234_567_890,
            db_size_quota: 2_147_483_648,
            leader: u64::MAX,
            raft_term: 1234,
            raft_applied_index: 12_345_678_901,
            errors: errors.iter().map(ToString::to_string).collect(),
            ..StatusResponse::default()
        };
        let endpoint = "https://10.240.100.17:2379".to_owned();
        let text = short_status_table(&[(endpoint.clone(), status(&[]))]);
        assert!(text.lines().all(|line| line.chars().count() <= 120), "{text}");
        assert!(text.contains("│ leader │ 1234 │") && !text.contains("ERRORS"), "{text}");
        let text = short_status_table(&[(endpoint, status(&["no leader"]))]);
        assert!(text.contains("ERRORS") && text.contains("no leader"), "{text}");
    }
}
