//! Checks rules that neither the compiler nor clippy can check, for example which modules may use locks, clocks and sockets.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// Every `.rs` file below `dir`, with its text.
fn read_sources(dir: &str) -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = Vec::new();
    let mut pending_dirs = vec![root.join(dir)];
    while let Some(dir) = pending_dirs.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.is_symlink() {
                if path.file_name().is_some_and(|name| name != "target" && name != "node_modules") {
                    pending_dirs.push(path);
                }
            } else if path.extension().is_some_and(|e| e == "rs") {
                let text = fs::read_to_string(&path).unwrap();
                found.push((path.strip_prefix(root).unwrap().to_owned(), text));
            }
        }
    }
    assert!(!found.is_empty(), "{dir} has no sources");
    found
}

/// Removes comments and tests from the text of a source file.
fn strip_comments_and_tests(text: &str) -> String {
    let mut text = text.to_owned();
    for begin in ["#[cfg(test)]\nmod tests {", "#[cfg(test)]\npub(super) mod tests {"] {
        while let Some(from) = text.find(begin) {
            let end = text[from..].find("\n}").map_or(text.len(), |end| from + end + 2);
            text.replace_range(from..end, "");
        }
    }
    text.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

fn is_test(path: &Path) -> bool {
    let name = path.to_string_lossy();
    ["tests", "model", "simulation", "support", "contract"].iter().any(|word| name.contains(word))
}

/// Searches the code of `dirs` for `words`, except in tests and in `excluded_files`. Returns lines of the form
/// `file: word`.
fn find_words(dirs: &[&str], words: &[&str], excluded_files: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for (path, text) in dirs.iter().flat_map(|dir| read_sources(dir)) {
        if is_test(&path) || excluded_files.iter().any(|file| path.ends_with(file)) {
            continue;
        }
        let code = strip_comments_and_tests(&text);
        found.extend(words.iter().filter(|w| code.contains(**w)).map(|w| format!("{}: {w}", path.display())));
    }
    found
}

#[test]
fn no_locks_where_the_design_forbids_them() {
    let dirs = ["src/store/mvcc", "src/store/apply", "src/store/watch", "src/replica/raft"];
    let found = find_words(&dirs, &["Mutex", "RwLock", "parking_lot"], &[]);
    assert!(found.is_empty(), "locks: {found:#?}");
}

/// The modules whose logic runs in the simulation.
const CORES: &[&str] = &[
    "src/control/accounts",
    "src/store/mvcc",
    "src/store/apply",
    "src/store/auth",
    "src/replica/backup",
    "src/control/backup",
    "src/store/watch",
    "src/replica/raft",
    "src/store/lease",
    "src/store/cluster",
    "src/control/membership",
    "src/replica/wal",
    "src/replica/snapshot",
    "src/control/verifier",
    "src/control/monitor",
];

/// Words that show the use of clocks, random numbers, files, sockets or threads. A core gets the time and random
/// numbers as arguments.
const FORBIDDEN_IN_CORES: [&str; 12] = [
    "Instant::now",
    "SystemTime",
    ".elapsed()",
    "rand::",
    "RandomState",
    "std::fs",
    "fs::File",
    "std::net",
    "thread::",
    "tokio::spawn",
    "spawn_task",
    "tokio::time",
];

#[test]
fn cores_depend_only_on_their_arguments() {
    // Excludes shells (the code that runs a core), because the simulation replaces them. Also excludes files that only
    // measure times or read a file for a core.
    let excluded_files = [
        "accounts/authors.rs",
        "backup/cloud.rs",
        "backup/object.rs",
        "backup/spill.rs",
        "backup/target.rs",
        "watch/shell.rs",
        "monitor/files.rs",
        "apply/actor.rs",
        "membership/json_file.rs",
        "membership/recovery_file.rs",
        "bbolt/reader.rs",
        "snapshot/environment.rs",
        "snapshot/checkpoints.rs",
        "snapshot/transfer.rs",
        "auth/signature.rs", // some signatures contain random numbers
    ];
    let found = find_words(CORES, &FORBIDDEN_IN_CORES, &excluded_files);
    assert!(found.is_empty(), "cores that use clocks, random numbers, files, sockets or threads: {found:#?}");
}

/// The iteration order of a hash map differs between runs, so it must not affect results. A core may use hash maps only
/// in the files listed here, where the order does not matter.
#[test]
fn cores_use_hash_maps_only_where_their_order_does_not_matter() {
    let checked_files = [
        "raft/snapshots.rs",      // outgoing snapshots: only the smallest index is used
        "raft/reads.rs",          // contexts of reads: only lookups
        "lease/state.rs",         // the lease of a key: only lookups
        "lease/expirer.rs",       // timers: lookups, and a list that is sorted afterwards
        "lease/checkpoints.rs",   // only lookups
        "watch/watcher_index.rs", // watchers of a key: only lookups
        "watch/shell.rs",         // a shell, not a core
        "lease/actor.rs",         // waiting renewals: all get the same answer
    ];
    let found = find_words(CORES, &["HashMap", "HashSet"], &checked_files);
    assert!(found.is_empty(), "hash maps whose order may affect results: {found:#?}");
    // Cores must use the hash maps of the module `sim`, whose order is the same each time a simulated run is repeated.
    let mut found = Vec::new();
    for (path, text) in
        CORES.iter().flat_map(|dir| read_sources(dir)).filter(|(path, _)| !path.ends_with("watch/shell.rs"))
    {
        let code = strip_comments_and_tests(&text);
        let imports = code.split("use std").skip(1).filter_map(|rest| rest.split(';').next());
        if !is_test(&path) && imports.into_iter().any(|names| names.contains("HashMap") || names.contains("HashSet")) {
            found.push(path);
        }
    }
    assert!(found.is_empty(), "hash maps of std in cores: {found:#?}");
}

/// Whatever outlives a request is an actor. Blocking work starts through `actor::jobs`.
#[test]
fn only_the_kit_and_connections_start_tasks_and_threads() {
    let allowed = [
        "src/kit/actor",
        // No part of a server.
        "src/client",
        "src/ctl",
        "src/server/proxy",
        // Connections, and the requests on them.
        "src/server/api",
        "src/server/http",
        "src/server/admin",
        "src/server/gateway",
        "src/server/v2_api",
        "src/replica/peer",
        "src/replica/backup/target.rs",
        "src/server/node/pending_write.rs",
        "src/server/node/recipes",
        // The kit uses these, so they cannot use it.
        "src/kit/logs",
    ];
    let allowed_lines = [
        ("src/server/lifecycle/ports.rs", "spawn_task(listener::accept("),
        // Parts of the kit that run on the main thread.
        ("src/server/lifecycle/mod.rs", "spawn_task(answer_receivers"),
        ("src/server/lifecycle/mod.rs", "spawn_task(actor::watchdog"),
        // An effect of the snapshotter, on the kit's thread for it.
        ("src/replica/snapshot/environment.rs", "self.checkpoint_thread.spawn("),
    ];
    let mut found = Vec::new();
    for (path, text) in read_sources("src") {
        if is_test(&path) || allowed.iter().any(|allowed| path.starts_with(allowed)) {
            continue;
        }
        for line in strip_comments_and_tests(&text).lines() {
            let spawns = line.split("spawn").skip(1).any(|rest| rest.trim_start_matches(is_in_name).starts_with('('));
            if spawns && !allowed_lines.iter().any(|(file, call)| path == Path::new(file) && line.contains(call)) {
                found.push(format!("{}: {}", path.display(), line.trim()));
            }
        }
    }
    assert!(found.is_empty(), "make these actors, effects or jobs: {found:#?}");
}

fn is_in_name(c: char) -> bool {
    c == '_' || c.is_alphanumeric()
}

#[test]
fn node_and_server_have_at_most_three_mutexes() {
    let sources = [read_sources("src/server/node"), read_sources("src/server/lifecycle")].concat();
    let code: String = sources.iter().map(|(_, text)| strip_comments_and_tests(text)).collect();
    assert!(code.matches("Mutex<").count() + code.matches("RwLock<").count() <= 3);
}

#[test]
fn fjall_and_raft_are_each_used_in_one_module() {
    let allowed_modules = [
        ("use fjall", "src/store/storage"),
        ("fjall::Database", "src/store/storage"),
        ("::eraftpb", "src/replica/raft"),
        ("RawNode", "src/replica/raft"),
    ];
    for (word, module) in allowed_modules {
        let found: Vec<String> = read_sources("src")
            .into_iter()
            .filter(|(path, _)| !path.starts_with(module))
            .filter(|(_, text)| strip_comments_and_tests(text).replace("storage::fjall::", "").contains(word))
            .map(|(path, _)| path.display().to_string())
            .collect();
        assert!(found.is_empty(), "{word} outside {module}: {found:#?}");
    }
}

/// The README and the documentation of the crate show the same first program, which `tests/server/recipes.rs` runs.
#[test]
fn the_readme_shows_the_first_steps() {
    let program = include_str!("examples/first_steps.rs");
    assert!(include_str!("../README.md").contains(program));
    assert!(include_str!("../src/client/lib.rs").replace("//! ", "").replace("//!\n", "\n").contains(program));
}

/// Each step in the section "Five examples, step by step" of `src/ARCHITECTURE.md` contains a file and a function.
#[test]
fn steps_in_the_architecture_page_refer_to_existing_functions() {
    let page = include_str!("../src/ARCHITECTURE.md");
    let section = page.split("\n## Five examples, step by step\n").nth(1).expect("the page has the section");
    let section = section.split("\n## ").next().unwrap_or_default();
    let steps: Vec<Vec<&str>> =
        section.lines().filter(|line| line.contains(". `src/")).map(|line| line.split('`').collect()).collect();
    assert!(steps.len() > 20, "{steps:?}");
    for step in steps {
        let (file, function) = (step[1], step[3]);
        let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap();
        assert!(text.contains(&format!("fn {function}")), "{file} has no function {function}");
    }
}

#[test]
fn the_architecture_page_is_short() {
    let words = include_str!("../src/ARCHITECTURE.md").split_whitespace().filter(|word| word.contains(is_in_name));
    assert!(words.count() <= 2500, "move details to the heads of their modules");
}

#[test]
fn to_do_comments_are_forbidden_and_unwraps_are_allowed_only_in_tests() {
    let marks = ["TO".to_owned() + "DO", "FIX".to_owned() + "ME", "XX".to_owned() + "X", "todo".to_owned() + "!("];
    for dir in ["src", "tests", "benches"] {
        for (path, text) in read_sources(dir) {
            for mark in &marks {
                assert!(!text.contains(mark.as_str()), "{} contains {mark}", path.display());
            }
            if dir == "src" && !is_test(&path) {
                assert!(
                    !strip_comments_and_tests(&text).contains(".unwrap()"),
                    "{} unwraps outside tests",
                    path.display()
                );
            }
        }
    }
}

/// A field with the name `message` would replace the text of its log line.
#[test]
fn no_log_line_has_a_field_with_the_name_message() {
    for (path, text) in read_sources("src") {
        let events = ["error", "warn", "info", "debug"].map(|level| format!("tracing::{level}!("));
        for event in events.iter().flat_map(|event| text.split(event.as_str()).skip(1)) {
            // The fields come before the text.
            let mut fields = event.split('"').next().unwrap_or_default().split(',');
            let has_message = fields.any(|field| {
                let name = field.split('=').next().unwrap_or_default();
                name.trim().trim_start_matches(['%', '?']) == "message"
            });
            assert!(!has_message, "{} has a log line with the field `message`", path.display());
        }
    }
}

#[test]
fn long_files_explain_their_length() {
    for dir in ["src", "tests", "benches"] {
        for (path, text) in read_sources(dir) {
            let lines = text.lines().count();
            let description: String = text.lines().take_while(|l| l.starts_with("//!")).collect();
            assert!(
                lines <= 1000 || description.contains("long"),
                "{} has {lines} lines, but its description does not say why it is so long",
                path.display()
            );
        }
    }
}

#[test]
fn the_top_level_directory_contains_only_allowed_files() {
    let allowed = [
        "Cargo.toml",
        "Cargo.lock",
        "src",
        "proto",
        "config",
        "tests",
        "benches",
        "dashboards",
        "README.md",
        "LICENSE",
        "CHANGELOG.md",
        "clippy.toml",
        "rustfmt.toml",
        "target",
        "default.etcd",
    ];
    for entry in fs::read_dir(env!("CARGO_MANIFEST_DIR")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(
            name.starts_with('.') || allowed.contains(&name.as_str()),
            "{name} does not belong in the top-level directory"
        );
    }
}

#[test]
fn every_module_begins_with_a_description() {
    for (path, text) in read_sources("src") {
        assert!(
            is_test(&path) || text.starts_with("//!") || text.starts_with("#![doc"),
            "{} does not begin with a description",
            path.display()
        );
    }
}

/// A program that uses only the client library must not have to compile the store or raft.
#[test]
fn the_client_does_not_depend_on_the_store_or_raft() {
    let tree = |features: &[&str]| {
        let output = std::process::Command::new(env!("CARGO"))
            .args(["tree", "--offline", "--locked", "--edges=normal", "--prefix=none"])
            .args(features)
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .output()
            .expect("cargo starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect::<BTreeSet<_>>()
    };
    let (server, client) = (tree(&["--package=actd"]), tree(&["--package=actd-client"]));
    for name in ["fjall", "raft", "actix", "hyper-util", "rustls"] {
        assert!(server.contains(name), "{name} is not in the server");
    }
    for name in ["fjall", "raft", "actix", "rustls"] {
        assert!(!client.contains(name), "{name} is in the client");
    }
    assert!(client.contains("tonic"));
}
