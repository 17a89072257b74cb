//! Generates the alerts for problems from their texts in the source, and the runbook: one entry for each alert in
//! `dashboards/rules.yml`. An entry begins with a quotation that is made from the alert. The text below the quotation
//! is written by hand, and is kept.

use actd_client::admin::problems::{Course, PROBLEM_KINDS, ProblemKind, Severity};
use serde_json::Value;

use super::{cell, check_generated, check_generated_file, read, read_page, repository};

/// The condition and the waiting time of the alerts that differ from the default. Most of them must also fire for
/// members that run etcd, or that are down.
#[rustfmt::skip]
const CONDITIONS: [(&str, &str, &str); 10] = [
    ("etcdMembersDown", r#"count by (job) (up{job=~".*(actd|etcd).*"} == 0) > 0"#, "10m"),
    ("etcdInsufficientMembers", r#"sum by (job) (up{job=~".*(actd|etcd).*"}) < floor(count by (job) (up{job=~".*(actd|etcd).*"}) / 2) + 1"#, "3m"),
    ("etcdNoLeader", "etcd_server_has_leader == 0", "1m"),
    ("etcdHighNumberOfLeaderChanges", r#"max by (job) (actd_problem{problem="leader_unstable"}) == 1 or max by (job) (increase(etcd_server_leader_changes_seen_total[15m])) >= 4"#, "5m"),
    ("etcdHighFsyncDurations", r#"count_over_time(max by (job, instance) (actd_problem{problem="disk_slow", severity="warning"})[5m:15s]) >= 4 or instance:etcd_disk_wal_fsync_duration_seconds:p99_5m > 0.5"#, "10m"),
    ("etcdDatabaseQuotaLowSpace", r#"actd_problem{problem="store_fills"} == 1 or etcd_mvcc_db_total_size_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.95"#, "10m"),
    ("actdActorStuck", r#"actd_actor_doing_seconds{actor!="reader"} > 10"#, "30s"),
    ("actdSlowRequests", r#"count_over_time(max without (cause) (actd_problem{problem="slow_requests", severity="warning"})[15m:15s]) >= 12"#, "1m"),
    ("actdWritesPaused", r#"actd_problem{problem="writes_paused", severity="critical"} == 1"#, "1m"),
    ("actdActorPaused", r#"actd_problem{problem=~"actor_paused|writes_paused", severity="warning"} == 1"#, "15m"),
];

/// Returns the condition and the waiting time. Without pauses, an alert fires after one minute if it is critical, else
/// after five.
fn default_condition(kind: &ProblemKind) -> (String, &'static str) {
    let series = format!(r#"actd_problem{{problem="{}"}}"#, kind.id);
    // A new cause must not begin the count again.
    let samples_in = |window| format!("count_over_time(max without (cause) ({series})[{window}:15s])");
    match (kind.course == Course::Intermittent, kind.severity) {
        (true, Severity::Critical) => (format!("{} >= 4", samples_in("5m")), "15s"),
        (true, _) => (format!("{} >= 16", samples_in("15m")), "1m"),
        (false, Severity::Critical) => (format!("{series} == 1"), "1m"),
        (false, _) => (format!("{series} == 1"), "5m"),
    }
}

fn check_alerts_of_problems() {
    let mut rules = "  - name: problems\n    rules:\n".to_owned();
    for kind in PROBLEM_KINDS.iter().filter(|kind| !kind.alert.is_empty()) {
        // The mistakes of a client are only notes about the cluster, but somebody should hear of them.
        let (name, severity) = (kind.alert, kind.severity.min(Severity::Warning).name());
        let (condition, time) = default_condition(kind);
        let default = (name, &*condition, time);
        let (_, condition, time) = CONDITIONS.into_iter().find(|row| row.0 == name).unwrap_or(default);
        let label = if condition.contains("by (job)") { "job" } else { "instance" };
        let lines = [
            format!("expr: {condition}"),
            format!("for: {time}"),
            format!("labels: {{severity: {severity}}}"),
            "annotations:".to_owned(),
            format!("  runbook_url: config/manual/runbook.md#{}", name.to_lowercase()),
            format!("  summary: \"{{{{ $labels.{label} }}}}: {}\"", kind.title),
            format!("  description: \"{} {}\"", kind.effect, kind.advice),
        ];
        rules += &format!("      - alert: {name}\n        {}\n", lines.join("\n        "));
    }
    check_generated_file("dashboards/rules.yml", "generated: cargo update-pages\n", &rules);
}

fn alerts() -> Vec<Value> {
    let rules: Value = serde_saphyr::from_str(&read(&repository("dashboards/rules.yml"))).expect("YAML");
    let groups = rules["groups"].as_array().expect("groups").iter();
    let rules = groups.flat_map(|group| group["rules"].as_array().expect("rules"));
    rules.filter(|rule| rule["alert"].is_string()).cloned().collect()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default().trim()
}

/// Replaces the templates of Prometheus: a label by its name in capitals, and the value by `…`.
fn without_templates(summary: &str) -> String {
    let summary = summary.split_once("}}: ").map_or(summary, |(_, title)| title);
    let fill = |part: &str| match part.split_once("}}") {
        Some((template, rest)) => template.trim().strip_prefix("$labels.").unwrap_or("…").to_uppercase() + rest,
        None => part.to_owned(),
    };
    summary.split("{{").map(fill).collect()
}

#[test]
fn runbook_reference_is_current() {
    check_alerts_of_problems();
    let (page, mut runbook) = (read_page("runbook.md"), String::new());
    for alert in alerts() {
        let (name, annotations) = (text(&alert["alert"]), &alert["annotations"]);
        runbook += &format!(
            "## {name}\n\n> **{}.** {}\n>\n> *{}* after {} of `{}`\n",
            without_templates(text(&annotations["summary"])),
            text(&annotations["description"]),
            text(&alert["labels"]["severity"]),
            alert["for"].as_str().unwrap_or("0s"),
            text(&alert["expr"]).split_whitespace().collect::<Vec<_>>().join(" "),
        );
        let entry = page.split("\n## ").find_map(|entry| entry.strip_prefix(&format!("{name}\n"))).unwrap_or_default();
        let by_hand: Vec<&str> = entry.lines().skip_while(|line| line.is_empty() || line.starts_with('>')).collect();
        if !by_hand.is_empty() {
            runbook += &format!("\n{}\n", by_hand.join("\n").trim_end());
        }
        runbook += "\n";
    }
    runbook += "## Problems without an alert\n\n| problem | effect | what to do |\n|---|---|---|\n";
    for kind in PROBLEM_KINDS.iter().filter(|kind| kind.alert.is_empty()) {
        runbook += &format!("| {} | {} | {} |\n", cell(kind.title), cell(kind.effect), cell(kind.advice));
    }
    check_generated("runbook.md", &runbook);
}

#[test]
fn each_alert_links_its_entry_in_the_runbook() {
    let alerts = alerts();
    assert!(alerts.len() > 30, "{alerts:?}");
    for alert in alerts {
        let link = format!("config/manual/runbook.md#{}", text(&alert["alert"]).to_lowercase());
        assert_eq!(text(&alert["annotations"]["runbook_url"]), link);
    }
}
