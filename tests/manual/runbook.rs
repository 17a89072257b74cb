//! Generates the runbook: one entry for each alert in `dashboards/rules.yml`. An entry begins with a quotation that is made
//! from the alert. The text below the quotation is written by hand, and is kept.

use actd_client::admin::problems::PROBLEM_KINDS;
use serde_json::Value;

use super::{cell, check_generated, read, read_page, repository};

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
    runbook += "## Notes without an alert\n\n| note | effect | what to do |\n|---|---|---|\n";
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
