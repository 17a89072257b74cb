//! The command `slowlog`: lists the slowest requests of all members, with their stages.

use actd_cli::{Command, Exit, Task, exit::write, names::json_line};
use actd_client::admin::{
    limits::format_bytes,
    load_report::StageTime,
    slow_log::{SlowLog, SlowRequest},
};
use actd_replica::backup::format_second;
use clap::Args;

use super::top::format_seconds;
use crate::{
    admin::{Admin, missing_text},
    connect::Call,
    output::Format,
};

/// Stages with a smaller share of the request's time are added up as the rest.
const SHOWN_SHARE: f64 = 0.01;

pub(crate) static SLOWLOG: Command = Command::new(
    "slowlog",
    "Lists the slowest requests of the last ten minutes, and where their time went\n\nEach member remembers up to 128 \
     requests that took more than 25 ms. Those marked as \"slow to apply\" delayed all later writes. Owners share the \
     list, so a flood from one does not hide the others. While authentication is enabled, you see only the keys that \
     you may read.",
)
.remote(|| Task::with_flags(slow_log));

#[derive(Args)]
struct SlowLogFlags {
    /// maximum number of requests
    #[arg(default_value = "20")]
    limit: i64,
}

async fn slow_log(call: Call, flags: SlowLogFlags) -> Result<(), Exit> {
    if !call.given.args.is_empty() || flags.limit < 1 {
        return Err(Exit::bad_args("expected: slowlog [--limit=N], with N of at least 1"));
    }
    let format = Format::of(&call)?;
    let log: SlowLog = Admin::connect(&call).await?.get(&format!("/slowlog?limit={}", flags.limit)).await?;
    if format == Format::Json {
        return write(json_line(&serde_json::json!(log)));
    }
    write(describe_all(&log))
}

fn describe_all(log: &SlowLog) -> String {
    let text = if log.requests.is_empty() {
        "No request in the last ten minutes took more than 25 ms.\n".to_owned()
    } else {
        log.requests.iter().map(describe).collect()
    };
    text + &missing_text(&log.missing_members)
}

/// Returns a line about the request, and one with its stages, the longest first.
fn describe(request: &SlowRequest) -> String {
    let SlowRequest { member, method, owner, outcome, .. } = request;
    let (time, took) = (format_second(request.time_ms / 1000), format_seconds(Some(request.seconds)));
    let key = request.key.as_ref().map(|key| format!(" {key}")).unwrap_or_default();
    let (received, sent) = (format_bytes(request.request_bytes), format_bytes(request.response_bytes));
    let has_sizes = request.request_bytes > 0 || request.response_bytes > 0;
    let sizes = if has_sizes { format!(", {received} in, {sent} out") } else { String::new() };
    let first_line = format!("{took:>9}  {time}  {member}  {owner}  {method}{key}  {outcome}{sizes}");

    let (mut shown, short): (Vec<_>, Vec<_>) =
        request.stages.iter().partition(|stage| stage.seconds >= SHOWN_SHARE * request.seconds);
    shown.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    let describe_stage = |StageTime { stage, seconds }: &StageTime| {
        let time = format_seconds(Some(*seconds));
        match &request.waited_for {
            Some(member) if stage == "replicate" => format!("{stage} {time} (waiting for {member})"),
            _ => format!("{stage} {time}"),
        }
    };
    let mut stages = Vec::from_iter(shown.into_iter().map(describe_stage));
    if !short.is_empty() {
        stages.push(format!("other stages {}", format_seconds(Some(short.iter().map(|stage| stage.seconds).sum()))));
    }
    format!("{first_line}\n{:11}{}\n", "", stages.join(", "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_request_has_a_line_for_its_stages() {
        let stages = [("socket", 0.0001), ("wal", 0.005), ("replicate", 0.2949)]
            .map(|(stage, time)| StageTime::new(stage, time));
        let log = json!({
            "requests": [{
                "time_ms": 1_800_000_000_000_u64, "seconds": 0.3, "member": "m1", "method": "Put", "owner": "alice", "key": "/a",
                "request_bytes": 2048, "response_bytes": 30, "outcome": "OK", "stages": stages, "waited_for": "m2",
            }],
            "missing_members": [{ "name": "m3", "reason": "connection refused" }],
        });
        let expected = "
 300.0 ms  2027-01-15T08:00:00Z  m1  alice  Put /a  OK, 2.0 KiB in, 30 B out
           replicate 294.9 ms (waiting for m2), wal 5.0 ms, other stages 100 µs
Cannot query member m3: connection refused
";
        assert_eq!(format!("\n{}", describe_all(&serde_json::from_value(log).unwrap())), expected);
        assert!(describe_all(&SlowLog::default()).starts_with("No request"));
    }
}
