//! Prints the results as Markdown tables.

use std::collections::{BTreeMap, BTreeSet};

use crate::harness::{
    COMPARISON, Column::Number, Column::Text, Goal, MIB, Table, comparison, format_number, processor,
};
use crate::{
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
    println!("\nThe store:");
    let mut table = Table::begin(&COMPARISON);
    for (phase, both) in by_phase(results) {
        let mut print = |name: &str, unit: &str, goal: Goal, value: fn(&Measurement) -> f64| {
            table.add(&comparison(&format!("{}: {name}", phase.name), both.map(value), unit, goal));
        };
        print("CPU", "CPU ms", phase.cpu_goal, |measurement| measurement.cpu_time.as_secs_f64() * 1e3);
        print("memory", "MiB", Goal::Any, |measurement| measurement.memory_bytes / MIB);
        print("duration", "s", Goal::Any, |measurement| measurement.duration.as_secs_f64());
    }
}

fn print_latencies(
    title: &str,
    label: &str,
    results: &Results,
    select: fn(&Measurement) -> &BTreeMap<String, Latency>,
) {
    let mut table = begin_table(&format!("{title}, actd / etcd"), label, &["requests", "mean, ms", "p99, ms"]);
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
            add_row(&mut table, phase, group, &cells);
        }
    }
}

fn print_messages(results: &Results) {
    let mut table = begin_table("gRPC messages of the store, actd / etcd", "method", &["received/s", "sent/s"]);
    for (phase, both) in by_phase(results) {
        for method in keys(both.iter().flat_map(|measurement| [&measurement.received, &measurement.sent])) {
            let cell = |select: fn(&Measurement) -> &BTreeMap<String, f64>| {
                both.map(|one| select(one).get(method).map(|count| format_number(count / one.duration.as_secs_f64())))
            };
            add_row(&mut table, phase, method, &[cell(|one| &one.received), cell(|one| &one.sent)]);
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

fn begin_table<'a>(title: &str, label: &'a str, numbers: &[&'a str]) -> Table<'a> {
    println!("\n{title}:");
    let mut columns = vec![Text("phase", 8), Text(label, 20)];
    columns.extend(numbers.iter().map(|name| Number(name, 15)));
    Table::begin(&columns)
}

/// Each pair has a value for `actd` and one for etcd. A store without such requests has none.
fn add_row(table: &mut Table, phase: &Phase, name: &str, pairs: &[[Option<String>; 2]]) {
    let mut cells = vec![phase.name.to_owned(), name.to_owned()];
    for pair in pairs {
        let [actd, etcd] = pair.each_ref().map(|value| value.as_deref().unwrap_or("–"));
        cells.push(format!("{actd:>6} / {etcd:>6}"));
    }
    table.add(&cells);
}
