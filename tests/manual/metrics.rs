//! Generates the reference of metrics. Names, types and meanings come from the tables in the source, because a server
//! shows some metrics only while they have a value. The labels come from a running server.

use std::collections::{BTreeMap, BTreeSet};

use common::{Client, Server};

use super::{cell, check_generated, code_of, files_below, read, read_page, repository, written_pages};
use crate::monitoring::metrics_table::parse_families;

/// Returns the type and the meaning of each metric in a `metrics_table!`, by name.
fn defined_metrics() -> BTreeMap<String, (&'static str, String)> {
    let mut metrics = BTreeMap::new();
    for source in files_below(&repository("src"), "rs").iter().map(|path| read(path)) {
        for rest in source.split("\nactd_kit::metrics_table! {").skip(1) {
            let lines = rest.lines().take_while(|line| *line != "}").map(str::trim_start);
            let table: String =
                lines.filter(|line| !line.starts_with("//")).map(|l| l.trim_end_matches('\\')).collect();
            let table = table.replace("\\\"", "'");
            for row in table.split('"').collect::<Vec<_>>().chunks(4) {
                let [field, name, _, help] = row else { continue };
                let kind = match field.rsplit(':').next().unwrap_or_default() {
                    kind if kind.contains("Gauge") => "gauge",
                    kind if kind.contains("Counter") || name.ends_with("_total") => "counter",
                    _ => "histogram",
                };
                metrics.insert((*name).to_owned(), (kind, (*help).to_owned()));
            }
        }
    }
    metrics
}

#[test]
fn metric_reference_is_current() {
    let server = Server::start(common::actd(), &["--metrics=extensive"]);
    common::calls::block_on(async { Client::connect(&server).await.set("k", "v").await });
    let served = parse_families(&common::http_get(server.client_port, "/metrics").expect("read /metrics"));
    let (defined, page) = (defined_metrics(), read_page("metrics.md"));
    let undefined: Vec<_> = served.keys().filter(|name| !defined.contains_key(*name)).collect();
    assert!(undefined.is_empty(), "these metrics are in no table of the source: {undefined:?}");

    let mut tables = [String::new(), String::new()];
    for (name, (kind, help)) in &defined {
        let (kind, labels) = match served.get(name) {
            Some(family) => (family.kind.as_str(), family.labels.iter().cloned().collect::<Vec<_>>().join(", ")),
            // The metric has no value now, so its labels stay as they are in the page.
            None => {
                let row = page.lines().find(|line| line.starts_with(&format!("| `{name}` |")));
                (*kind, row.and_then(|row| row.split('|').nth(3)).unwrap_or_default().trim().to_owned())
            }
        };
        tables[usize::from(!name.starts_with("actd_"))] +=
            &format!("| `{name}` | {kind} | {labels} | {} |\n", cell(help));
    }
    let ([own, others], head) = (tables, "| metric | type | labels | meaning |\n|---|---|---|---|");
    check_generated("metrics.md", &format!("## Only in actd\n\n{head}\n{own}\n## As in etcd\n\n{head}\n{others}"));
}

#[test]
fn the_manual_names_only_metrics_that_exist() {
    let defined = defined_metrics();
    let exists = |word: &str| {
        let family = ["_bucket", "_sum", "_count"].iter().find_map(|end| word.strip_suffix(end)).unwrap_or(word);
        // A word such as `actd_gate_…` stands for several metrics.
        defined.keys().any(|name| name == word || name == family || word.ends_with('_') && name.starts_with(word))
    };
    let mut unknown = BTreeSet::new();
    for (name, page) in written_pages() {
        for code in code_of(&page) {
            let words = code.split(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != ':');
            let is_metric = |word: &&str| word.starts_with("actd_") || word.starts_with("etcd_");
            // Names with digits are packages, and those with a colon are Rust paths or recording rules.
            let metrics =
                words.filter(is_metric).filter(|word| !word.contains(|c: char| c.is_ascii_digit() || c == ':'));
            unknown.extend(metrics.filter(|word| !exists(word)).map(|word| format!("{name}: {word}")));
        }
    }
    assert!(unknown.is_empty(), "{unknown:#?}");
}
