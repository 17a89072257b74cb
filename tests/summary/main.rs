//! Prints the last lines of `cargo test`: which tests it has left out, and how to run them.

use std::{collections::BTreeMap, fs, io, path::Path};

/// Counts the reasons in the attributes `#[ignore = "…"]` of all sources below `dir`.
fn count_reasons(dir: &Path, counts: &mut BTreeMap<String, usize>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            count_reasons(&path, counts)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            for line in fs::read_to_string(&path)?.lines() {
                if let Some(reason) = line.strip_prefix("#[ignore = \"").and_then(|rest| rest.strip_suffix("\"]")) {
                    *counts.entry(reason.to_owned()).or_default() += 1;
                } else if line.starts_with("with_actd_and_etcd!(") {
                    *counts.entry("needs etcd".to_owned()).or_default() += 1;
                }
            }
        }
    }
    Ok(())
}

fn main() -> io::Result<()> {
    let mut counts = BTreeMap::new();
    count_reasons(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), &mut counts)?;
    let slow = counts.get("slow").copied().unwrap_or(0);
    let needs = counts.iter().filter_map(|(reason, count)| Some((reason.strip_prefix("needs ")?, *count)));
    let (needs, counts): (Vec<_>, Vec<_>) = needs.map(|(need, count)| (format!("{need} ({count})"), count)).unzip();
    println!(
        "`cargo test` leaves out {slow} slow tests, most seeds of the simulation, the examples in the documentation,"
    );
    println!("and {} tests that need: {}.", counts.iter().sum::<usize>(), needs.join(", "));
    println!(
        "To run them: .ci/test-all. To run one: cargo test -F all-tests --test integration NAME -- --include-ignored"
    );
    Ok(())
}
