//! Prints the results as Markdown tables.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    comparison::{format_number, processor},
    metrics::Latency,
    phases::{Measurement, PHASES, Phase, Workload},
};

/// The measurements of all phases, for `actd` and etcd.
type Results = [Vec<Measurement>; 2];

pub fn print_settings(workload: &Workload) {
    println!("processor: {}", processor());
    println!("{} nodes, {} pods, {:?} of rest", workload.nodes, workload.pods, workload.rest_time);
}

pub fn print_results(results: &Results) {
    print_resources(results);
    print_latencies("Requests to the API server", "verb", results, |measurement| &measurement.api_latencies);
    print_latencies("Requests of the API server to the store", "operation", results, |measurement| {
        &measurement.store_latencies
    });
    print_messages(results);
}

fn print_resources(results: &Results) {
    println!("\nThe store:\n");
    println!("| row                |    actd |    etcd | unit   | ratio | goal         | met |");
    println!("|---|---:|---:|---|---:|---|---|");
    for (phase, both) in by_phase(results) {
        let print = |name: &str, unit: &str, ratio_max: Option<f64>, value: fn(&Measurement) -> f64| {
            let (row, [actd, etcd]) = (format!("{}: {name}", phase.name), both.map(value));
            let ratio = actd / etcd;
            let goal = ratio_max.map(|max| format!("ratio ≤ {max:.2}")).unwrap_or_default();
            let met = ratio_max.map_or("", |max| if ratio <= max { "yes" } else { "no" });
            let [actd, etcd] = [actd, etcd].map(format_number);
            println!("| {row:<18} | {actd:>7} | {etcd:>7} | {unit:<6} | {ratio:>5.2} | {goal:<12} | {met:<3} |");
        };
        print("CPU", "CPU ms", phase.cpu_ratio_max, |measurement| measurement.cpu_time.as_secs_f64() * 1e3);
        print("memory", "MiB", None, |measurement| measurement.memory_bytes / f64::from(1 << 20));
        print("duration", "s", None, |measurement| measurement.duration.as_secs_f64());
    }
}

fn print_latencies(
    title: &str,
    label: &str,
    results: &Results,
    select: fn(&Measurement) -> &BTreeMap<String, Latency>,
) {
    print_header(&format!("{title}, actd / etcd"), label, &["requests", "mean, ms", "p99, ms"]);
    for (phase, both) in by_phase(results) {
        let both = both.map(select);
        for group in keys(both) {
            let latencies = both.map(|latencies| latencies.get(group));
            let cell = |text: fn(&Latency) -> String| latencies.map(|latency| latency.map(text));
            let cells = [
                cell(|latency| latency.count.to_string()),
                cell(|latency| format_number(latency.mean_millis)),
                cell(|latency| format_number(latency.p99_millis)),
            ];
            print_line(phase, group, &cells);
        }
    }
}

fn print_messages(results: &Results) {
    print_header("gRPC messages of the store, actd / etcd", "method", &["received/s", "sent/s"]);
    for (phase, both) in by_phase(results) {
        for method in keys(both.iter().flat_map(|measurement| [&measurement.received, &measurement.sent])) {
            let cell = |select: fn(&Measurement) -> &BTreeMap<String, f64>| {
                both.map(|one| select(one).get(method).map(|count| format_number(count / one.duration.as_secs_f64())))
            };
            print_line(phase, method, &[cell(|one| &one.received), cell(|one| &one.sent)]);
        }
    }
}

fn by_phase(results: &Results) -> impl Iterator<Item = (&Phase, [&Measurement; 2])> {
    PHASES.iter().enumerate().map(|(i, phase)| (phase, results.each_ref().map(|measurements| &measurements[i])))
}

/// Returns the keys that at least one of the maps contains.
fn keys<'a, T: 'a>(maps: impl IntoIterator<Item = &'a BTreeMap<String, T>>) -> BTreeSet<&'a String> {
    maps.into_iter().flat_map(BTreeMap::keys).collect()
}

fn print_header(title: &str, label: &str, columns: &[&str]) {
    let names: String = columns.iter().map(|name| format!(" {name:>15} |")).collect();
    println!("\n{title}:\n\n| phase    | {label:<20} |{names}\n|---|---|{}", "---:|".repeat(columns.len()));
}

/// Each cell has a value for `actd` and one for etcd. A store without such requests has none.
fn print_line(phase: &Phase, name: &str, cells: &[[Option<String>; 2]]) {
    let format = |cell: &[Option<String>; 2]| {
        let [actd, etcd] = cell.each_ref().map(|value| value.as_deref().unwrap_or("–"));
        format!(" {actd:>6} / {etcd:>6} |")
    };
    println!("| {:<8} | {name:<20} |{}", phase.name, cells.iter().map(format).collect::<String>());
}
