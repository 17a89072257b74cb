//! Checks rules that neither the compiler nor clippy can check, for example which modules may use locks, clocks and
//! sockets.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

/// The top-level directory of the repository.
fn root() -> &'static Path {
    common::repository()
}

fn read_file(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|e| panic!("cannot read {path}: {e}"))
}

/// Every `.rs` file below `dir`, with its text.
fn read_sources(dir: &str) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    let mut pending_dirs = vec![root().join(dir)];
    while let Some(dir) = pending_dirs.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.is_symlink() {
                if path.file_name().is_some_and(|name| name != "target" && name != "node_modules") {
                    pending_dirs.push(path);
                }
            } else if path.extension().is_some_and(|e| e == "rs") {
                let text = fs::read_to_string(&path).unwrap();
                found.push((path.strip_prefix(root()).unwrap().to_owned(), text));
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
    ["tests", "examples", "model", "simulation", "support", "contract"].iter().any(|word| name.contains(word))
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

fn is_in_name(c: char) -> bool {
    c == '_' || c.is_alphanumeric()
}

/// A file below `src`, how often its code names something that a rule forbids, and the reason. Imports do not count.
type Exception = (&'static str, usize, &'static str);

/// The files that have locks. A lock usually counts twice: as the type of a field, and where it is created.
#[rustfmt::skip]
const LOCKS: &[Exception] = &[
    // The kit. Actors are built from it, so it cannot use them.
    ("kit/actor/gate.rs", 2, "the fair queue of a gate, which is locked only while callers wait"),
    ("kit/actor/jobs.rs", 1, "a worker runs one job at a time"),
    ("kit/actor/owner.rs", 2, "lists and new watchers vote for their owner's main prefix, and failed calls are counted in a map"),
    ("kit/actor/reader.rs", 2, "each read notes when it is queued and when it begins, so that a hanging one shows"),
    ("kit/actor/registry.rs", 1, "the list of actors, gates and threads, to which peers are added at runtime"),
    ("kit/logs.rs", 5, "each thread writes whole lines to the outputs; log limits keep a list of causes; tests log to memory"),
    ("kit/metrics/times.rs", 1, "finds or creates the histogram for a set of labels; a sample takes no lock"),
    ("kit/profile/unwinder.rs", 2, "a signal handler takes working memory that is free, and never waits"),
    ("kit/weak_map.rs", 1, "threads find the large event or row that they share; small ones never come here"),
    ("kit/web/clients/unread.rs", 4, "a response that waits for memory finds the connections that hold it; small responses never come here"),
    ("kit/web/clients/mod.rs", 4, "the open connections and their tasks, so that any thread can close one to make room"),
    ("kit/web/refusals.rs", 2, "counts refused requests by a text that is not known in advance"),
    // The store, and the handles through which requests use an actor's state.
    ("store/storage/pieces.rs", 2, "refuses a second thread that writes files; nobody waits for this lock"),
    ("store/auth/login.rs", 3, "counts the waiting passwords by source and user, so that a login can be refused at once"),
    ("control/accounts/owners.rs", 1, "a new connection or token must get its owner at once"),
    // Calls to other members, snapshots and the peer port.
    ("replica/peer/client.rs", 3, "calls from all threads share the idle connections to each URL"),
    ("replica/peer/listener.rs", 2, "hyper and the body of a stream take turns to read from one connection"),
    ("replica/peer/post.rs", 2, "all attempts to send one snapshot share the chunks that may have to be sent again"),
    ("replica/peer/transport.rs", 2, "the requests of one snapshot find its reception, which outlives a connection that breaks"),
    ("replica/peer/wire.rs", 1, "all connections share the limits on log lines about refusals"),
    // The server.
    ("server/api/body.rs", 2, "a body travels in the extensions of a response, which must be `Clone` and `Sync`"),
    ("server/api/metered.rs", 3, "a task frees the body of an interrupted stream that hyper no longer polls"),
    ("server/gateway/request.rs", 1, "each runtime converts one long JSON object at a time, which limits the memory"),
    ("server/http/write_buffer.rs", 2, "hyper and the connection share a socket within one task, so neither waits"),
    ("server/lifecycle/start/etcd_files.rs", 2, "the import reads through a shared reference, and notes when it last logged its progress"),
    ("server/admin/mod.rs", 3, "concurrent requests share one answer about all members, and their slow logs; a scrape continues the series of the last one"),
    ("server/node/mod.rs", 1, "one member is admitted at a time"),
    ("server/admission/shedding.rs", 1, "a shedder is locked only for slow calls, and during an overload"),
    ("server/proxy/kv.rs", 2, "the proxy's cache: a message to an actor would take longer than the lookup"),
    ("server/proxy/watch.rs", 2, "the proxy finds or starts the group for a new watcher"),
    // The client library and the tool, which have no actors.
    ("client/lib.rs", 6, "clones of a client share its endpoints and its token; a call shares its last attempt with its timeout"),
    ("client/tls/files.rs", 5, "one thread at a time reads the certificates again, and replaces them for all handshakes"),
    // For tests and the simulation.
    ("kit/disk/sim.rs", 2, "a simulated disk is shared by its open files and by the test that crashes it"),
    ("store/storage/mem.rs", 1, "clones of the store in memory share their rows"),
    // These are locks in the cluster, not between threads.
    ("client/mutex.rs", 2, "defines the client's `Mutex`"),
    ("client/rw_lock.rs", 2, "defines the client's `RwLock`"),
    ("ctl/bench/mod.rs", 1, "measures transactions under the client's `Mutex`"),
    ("ctl/keys/concurrency.rs", 1, "the command `lock` takes the client's `Mutex`"),
];

/// The files that start tasks or threads by themselves.
#[rustfmt::skip]
const TASKS_AND_THREADS: &[Exception] = &[
    // The kit, and the start of a process.
    ("kit/actor/freezes.rs", 1, "a thread that only sleeps, so that its delays show when the process did not run"),
    ("kit/actor/jobs.rs", 11, "implements jobs and workers"),
    ("kit/actor/placement.rs", 4, "starts the threads of actors, and the actors on them"),
    ("kit/actor/reader.rs", 2, "a request waits while the pool reads its rows"),
    ("kit/actor/shell.rs", 11, "runs actors with their timers and effects, and implements `spawn_task`"),
    ("kit/actor/threads.rs", 1, "an empty task measures how long a thread lets new work wait"),
    ("kit/logs/file_writer.rs", 1, "writes the log to a file, whose disk may hang; the log starts before the actors"),
    ("kit/logs/rotation.rs", 1, "compresses and deletes old log files; the log starts before the actors"),
    ("kit/sim.rs", 1, "declares how the simulation starts a thread"),
    ("main.rs", 2, "the main runtime, and the thread that returns free memory while the server is idle"),
    ("server/lifecycle/joining/earlier_backup.rs", 1, "looks for a backup before the first start, when there are no actors; the target may hang"),
    ("server/lifecycle/mod.rs", 2, "the main thread delivers its answers, and runs the watchdog, which must not hang with an actor"),
    ("server/lifecycle/start/waiting.rs", 2, "answers health checks before there are actors: a thread for each port, and a task for each connection"),
    // Slow work for an actor.
    ("replica/backup/target.rs", 3, "the library for buckets needs a runtime; its tasks read ahead, and abort a dropped upload"),
    ("replica/snapshotter/transfer.rs", 1, "deletes a replaced store when its last reader has ended"),
    ("store/apply/actor.rs", 1, "computes the hash of a compaction, and sends it to the applier's mailbox"),
    // Connections to other members.
    ("replica/peer/dial.rs", 2, "moves slow work away from raft's thread; hyper needs a task for each connection"),
    ("replica/peer/listener.rs", 2, "a task for each peer port, and for each connection to it"),
    ("replica/peer/peers.rs", 2, "starts the actor `peers`, and a peer actor when a member is added"),
    ("replica/peer/resume.rs", 1, "the reception of a snapshot outlives a connection that breaks"),
    ("replica/peer/without_data.rs", 2, "serves the peer port and its connections before the member has actors"),
    // Connections of clients, and the requests on them.
    ("server/lifecycle/start/ports.rs", 1, "a task accepts the connections of each port"),
    ("server/http/runtime.rs", 6, "the RPC threads (tasks in the simulation), each with a task for answers and its hub; the threads for handshakes; a task for each connection and TLS handshake"),
    ("server/connection/request_body.rs", 1, "reads the rest of a dropped HTTP/2 request, for a limited time"),
    ("server/admin/pprof.rs", 2, "a request waits while the thread pool finishes a profile or looks up symbols"),
    ("server/api/metered.rs", 1, "waits for the interrupt of a stream that hyper may no longer poll"),
    ("server/api/watch.rs", 1, "reads the requests of a watch stream until it ends"),
    ("server/gateway/request.rs", 1, "a request waits while the thread pool converts long JSON"),
    ("server/gateway/websocket.rs", 1, "serves a WebSocket after its HTTP request has ended"),
    ("server/node/pending_write.rs", 1, "records the author of a write whose client has disconnected"),
    ("server/node/read/kept_rows.rs", 1, "keeps the rows of a list when a compaction passes it, also while its client reads nothing"),
    ("server/node/read/list.rs", 1, "releases the permit of a chunk that its client does not read"),
    ("server/node/recipes/election.rs", 1, "feeds the stream of an election's observer until it is closed"),
    ("server/node/recipes/cleanup.rs", 1, "deletes the key of a cancelled request for a lock or an election"),
    ("server/v2_api/keys.rs", 1, "a request waits while the thread pool reads many v2 keys"),
    // The proxies, the client library and the tool, which have no actors.
    ("server/proxy/gateway.rs", 2, "a task for each connection, and one that checks unreachable members"),
    ("server/proxy/grpc.rs", 4, "a task for each port and each connection; others register the proxy and update its endpoints"),
    ("server/proxy/lease.rs", 2, "one task combines the renewals of a lease, and starts a task for each call"),
    ("server/proxy/mod.rs", 1, "the runtime of a proxy"),
    ("server/proxy/watch.rs", 3, "a task for each client's stream, each group of watchers, and each shared watch"),
    ("client/cache.rs", 2, "keeps a cache or a setting up to date until it is dropped"),
    ("client/discovery.rs", 1, "keeps the instances of a service up to date until the channel is dropped"),
    ("client/candidate.rs", 1, "the first transaction of a canceled call must end before its key is deleted"),
    ("client/names.rs", 1, "the lookup of a host name blocks"),
    ("client/session.rs", 1, "renews the lease of a session"),
    ("client/tls/address.rs", 1, "the lookup of an address's name blocks"),
    ("client/tls/files.rs", 1, "reads certificates again; a read that hangs must not block the exit"),
    ("ctl/backup/mod.rs", 1, "lists a backup; the command must be able to end while the target hangs"),
    ("ctl/bench/mod.rs", 4, "the concurrent clients, watchers and compactions of a benchmark"),
    ("ctl/cluster/endpoints.rs", 1, "checks all endpoints at the same time"),
    ("ctl/inspect/top.rs", 1, "reading from the terminal blocks"),
    ("ctl/keys/watch.rs", 2, "reading from standard input blocks; a task for each watch"),
    ("ctl/lib.rs", 1, "the runtime of the tool"),
    ("demo.rs", 2, "starts the process of each member, and again after it was killed"),
    ("demo/noisy.rs", 1, "the requests in progress of the noisy client"),
];

fn is_lock(name: &str) -> bool {
    ["Mutex", "RwLock", "Condvar", "DashMap", "DashSet"].iter().any(|lock| name.ends_with(lock))
}

/// The jobs of `actor::jobs` are allowed, because their caller waits for them. Only `start_thread` has no such caller.
fn starts_task_or_thread(name: &str) -> bool {
    name.split('_').any(|word| word == "spawn") || ["start_thread", "new_multi_thread", "with_tokio_rt"].contains(&name)
}

/// Commands go through mailboxes, state is published as immutable values, and counters are atomic.
#[test]
fn each_lock_has_a_reason() {
    let errors = check_exceptions(&read_sources("src"), is_lock, LOCKS);
    assert!(errors.is_empty(), "use a mailbox, a published value or an atomic, or else update `LOCKS`: {errors:#?}");
}

#[test]
fn keys_applier_watches_and_raft_have_no_exception_for_locks() {
    for dir in ["store/mvcc/", "store/apply/", "store/watch_hub/", "replica/raft/"] {
        assert!(root().join("src").join(dir).is_dir(), "{dir} has moved");
        assert!(LOCKS.iter().all(|(file, ..)| !file.starts_with(dir)), "{dir} must not have a lock");
    }
}

/// Work that outlives a request belongs to an actor, and blocking work is a job.
#[test]
fn each_loose_task_and_thread_has_a_reason() {
    let errors = check_exceptions(&read_sources("src"), starts_task_or_thread, TASKS_AND_THREADS);
    assert!(errors.is_empty(), "use an actor, an effect or a job, or else update `TASKS_AND_THREADS`: {errors:#?}");
}

/// Returns a line for each file that uses forbidden names more or less often than `exceptions` says.
fn check_exceptions(
    sources: &[(PathBuf, String)],
    is_forbidden: fn(&str) -> bool,
    exceptions: &[Exception],
) -> Vec<String> {
    let files: Vec<Names> =
        sources.iter().filter(|(path, _)| !is_test(path)).map(|(path, text)| Names::new(path, text)).collect();
    // For each file: the number of uses, and the number that is allowed.
    let mut counts = BTreeMap::<&Path, (usize, usize)>::new();
    let aliases = find_aliases(&files, is_forbidden);
    for file in &files {
        let is_found = |name: &&String| is_forbidden(name) || aliases.iter().any(|alias| alias.matches(file, name));
        counts.entry(&file.path).or_default().0 = file.used.iter().filter(is_found).count();
    }
    for (file, allowed, reason) in exceptions {
        assert!(*allowed > 0 && !reason.is_empty(), "the exception for {file} needs a number and a reason");
        counts.entry(Path::new(file)).or_default().1 += allowed;
    }
    let wrong = counts.into_iter().filter(|(_, (found, allowed))| found != allowed);
    wrong.map(|(file, (found, allowed))| format!("{}: {found} found, {allowed} listed", file.display())).collect()
}

/// The names in the code of a file.
struct Names {
    /// The path below `src`.
    path: PathBuf,
    /// All names outside of imports.
    used: Vec<String>,
    /// The aliases that the file defines with `use` or `type`, each with the names that it stands for.
    aliases: Vec<(Alias, Vec<String>)>,
}

struct Alias {
    name: String,
    /// The folder in which the alias can be used: its crate, or all of `src` if it is public.
    scope: PathBuf,
}

impl Alias {
    fn matches(&self, file: &Names, name: &str) -> bool {
        self.name == name && file.path.starts_with(&self.scope)
    }
}

impl Names {
    fn new(path: &Path, text: &str) -> Self {
        let path = path.strip_prefix("src").unwrap().to_owned();
        let (mut used, mut aliases) = (Vec::new(), Vec::new());
        // A semaphore with one permit is a lock, too.
        let code = strip_comments_and_tests(text).replace("Semaphore::new(1)", "Mutex");
        let mut lines = code.lines();
        while let Some(line) = lines.next() {
            let mut statement = line.trim().to_owned();
            let keyword = line.split_whitespace().find(|word| !word.starts_with("pub"));
            while matches!(keyword, Some("use" | "type")) && !statement.contains(';') {
                statement = format!("{statement} {}", lines.next().unwrap_or(";"));
            }
            let words = statement.split(|c| !is_in_name(c)).filter(|word| !word.is_empty());
            let words: Vec<String> = words.map(str::to_owned).collect();
            let alias = |name: &String| {
                let scope = if statement.starts_with("pub ") { PathBuf::new() } else { path.iter().take(1).collect() };
                Alias { name: name.clone(), scope }
            };
            if keyword == Some("use") {
                let renames = words.windows(3).filter(|words| words[1] == "as");
                aliases.extend(renames.map(|words| (alias(&words[2]), words[..1].to_vec())));
                continue;
            }
            if keyword == Some("type") {
                let name = words.iter().position(|word| word == "type").unwrap() + 1;
                aliases.push((alias(&words[name]), words[name + 1..].to_vec()));
            }
            used.extend(words);
        }
        Self { path, used, aliases }
    }
}

/// Returns the aliases that stand for a forbidden name, directly or through other aliases.
fn find_aliases(files: &[Names], is_forbidden: fn(&str) -> bool) -> Vec<&Alias> {
    let mut found: Vec<&Alias> = Vec::new();
    loop {
        let mut next = Vec::new();
        for file in files {
            let is_found = |name: &String| is_forbidden(name) || found.iter().any(|alias| alias.matches(file, name));
            next.extend(file.aliases.iter().filter(|(_, names)| names.iter().any(is_found)).map(|(alias, _)| alias));
        }
        if next.len() == found.len() {
            return found;
        }
        found = next;
    }
}

#[test]
fn the_check_of_exceptions_can_fail() {
    let check = |is_forbidden, files: &[(&str, &str)], exceptions: &[Exception]| {
        let sources: Vec<_> =
            files.iter().map(|(path, code)| (Path::new("src").join(path), (*code).to_owned())).collect();
        check_exceptions(&sources, is_forbidden, exceptions).join("; ")
    };
    let check_lock = |code, exceptions| check(is_lock, &[("a/x.rs", code)], exceptions);
    let one: &[Exception] = &[("a/x.rs", 1, "a reason")];
    assert_eq!(check_lock("use std::sync::{\n    Mutex,\n};\n// A Mutex.\nstruct A(Mutex<u8>);", one), "");
    assert_eq!(check_lock("struct A(Condvar);", &[]), "a/x.rs: 1 found, 0 listed");
    assert_eq!(check_lock("struct A(Mutex<u8>, RwLock<u8>);", one), "a/x.rs: 2 found, 1 listed");
    assert_eq!(check_lock("struct A(u8);", one), "a/x.rs: 0 found, 1 listed");
    assert_eq!(check(is_lock, &[], one), "a/x.rs: 0 found, 1 listed");
    assert_eq!(check_lock("use std::sync::RwLock as L;\nstruct A(L<u8>);", &[]), "a/x.rs: 1 found, 0 listed");
    assert_eq!(check_lock("let turn = Semaphore::new(1);", &[]), "a/x.rs: 1 found, 0 listed");
    let files = [("a/x.rs", "use std::sync::Mutex as M;\npub type Cell = M<u8>;"), ("b/y.rs", "struct B(Cell, M);")];
    assert_eq!(check(is_lock, &files, &[]), "a/x.rs: 2 found, 0 listed; b/y.rs: 1 found, 0 listed");
    for code in
        ["tokio::spawn(f);", "set.spawn_on(f, r);", "jobs::start_thread(n, f);", "use tokio::spawn as go;\ngo(f);"]
    {
        assert_eq!(check(starts_task_or_thread, &[("a/x.rs", code)], &[]), "a/x.rs: 1 found, 0 listed", "{code}");
    }
}

/// The modules whose logic runs in the simulation.
const CORES: &[&str] = &[
    "src/control/accounts",
    "src/store/mvcc",
    "src/store/apply",
    "src/store/auth",
    "src/replica/backup",
    "src/control/backup",
    "src/store/watch_hub",
    "src/store/writer",
    "src/replica/raft",
    "src/store/lease",
    "src/store/lease_expirer",
    "src/store/cluster",
    "src/control/membership",
    "src/replica/wal",
    "src/replica/snapshot",
    "src/replica/snapshotter",
    "src/control/verifier",
    "src/control/guard",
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
    // Excludes shells (the code that runs a core). Also excludes files that only
    // measure times or read a file for a core.
    let excluded_files = [
        "accounts/authors.rs",
        "backup/cloud.rs",
        "backup/object.rs",
        "backup/spill.rs",
        "backup/target.rs",
        "watch_hub/loader.rs",
        "watch_hub/actor.rs",
        "monitor/files.rs",
        "apply/actor.rs",
        "membership/json_file.rs",
        "membership/recovery_file.rs",
        "bbolt/reader.rs",
        "snapshotter/actor.rs",
        "writer/environment.rs",
        "snapshotter/transfer.rs",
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
        "raft/snapshots.rs",            // outgoing snapshots: only the smallest index is used
        "raft/reads.rs",                // contexts of reads: only lookups
        "lease/state.rs",               // the lease of a key: only lookups
        "lease_expirer/core.rs",        // timers: lookups, and a list that is sorted afterwards
        "lease_expirer/checkpoints.rs", // only lookups
        "watch_hub/watcher_index.rs",   // watchers of a key: only lookups
        "watch_hub/actor.rs",           // a shell, not a core
        "lease_expirer/actor.rs",       // waiting renewals: all get the same answer
    ];
    let found = find_words(CORES, &["HashMap", "HashSet"], &checked_files);
    assert!(found.is_empty(), "hash maps whose order may affect results: {found:#?}");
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

/// The compiler keeps the crates in order. Within `server`, each module uses only those that its `lib.rs` lists below
/// it.
#[test]
fn modules_of_the_server_use_only_lower_ones() {
    let head = read_file("src/server/lib.rs");
    let layers: Vec<&str> = head.split("\n//! - ").skip(1).collect();
    let layer_of = |module: &str| layers.iter().position(|layer| layer.contains(&format!("[`{module}`]")));
    let mut checked_uses = 0;
    for (path, text) in read_sources("src/server") {
        let top_level = path.iter().nth(2).unwrap().to_str().unwrap();
        let module = top_level.trim_end_matches(".rs");
        if module == "lib" || is_test(&path) {
            continue;
        }
        let own_layer = layer_of(module).unwrap_or_else(|| panic!("src/server/lib.rs does not list {module}"));
        for used in modules_after_crate(&strip_comments_and_tests(&text)) {
            assert!(layer_of(&used).is_none_or(|layer| layer >= own_layer), "{} uses {used}", path.display());
            checked_uses += 1;
        }
    }
    assert!(checked_uses > 100, "{checked_uses}");
}

/// Returns the first name of each path that begins with `crate::`, also within braces.
fn modules_after_crate(code: &str) -> Vec<String> {
    let first_name = |path: &str| path.trim_start().chars().take_while(|c| is_in_name(*c)).collect::<String>();
    let mut modules = Vec::new();
    for rest in code.split("crate::").skip(1) {
        if !rest.starts_with('{') {
            modules.push(first_name(rest));
            continue;
        }
        let mut depth = 0;
        for (at, c) in rest.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            if depth == 0 {
                break;
            }
            if depth == 1 && matches!(c, '{' | ',') {
                modules.push(first_name(&rest[at + 1..]));
            }
        }
    }
    modules
}

/// The manual and the documentation of the crate show the same first program, which `tests/library/recipes.rs` runs.
#[test]
fn the_manual_shows_the_first_steps() {
    let program = read_file("src/client/examples/first_steps.rs");
    assert!(read_file("config/manual/clients.md").contains(&program));
    assert!(read_file("src/client/lib.rs").replace("//! ", "").replace("//!\n", "\n").contains(&program));
}

/// Each step in the section "Four examples, step by step" of `src/ARCHITECTURE.md` contains a file and a function.
#[test]
fn steps_in_the_architecture_page_refer_to_existing_functions() {
    let page = read_file("src/ARCHITECTURE.md");
    let section = page.split("\n## Four examples, step by step\n").nth(1).expect("the page has the section");
    let section = section.split("\n## ").next().unwrap_or_default();
    let steps: Vec<Vec<&str>> =
        section.lines().filter(|line| line.contains(". `src/")).map(|line| line.split('`').collect()).collect();
    assert!(steps.len() > 20, "{steps:?}");
    for step in steps {
        let (file, function) = (step[1], step[3]);
        let text = read_file(file);
        assert!(text.contains(&format!("fn {function}")), "{file} has no function {function}");
    }
}

/// The table of actors in `src/ARCHITECTURE.md` leads to their code. The seven main ones have the same layout, in a
/// folder with the name that they have in metrics.
#[test]
fn the_architecture_page_has_the_paths_of_the_actors() {
    let main_actors = [
        ("peer", "peer", "Peer"),
        ("raft", "raft", "Raft"),
        ("WAL writer", "wal", "WalWriter"),
        ("snapshotter", "snapshotter", "Snapshotter"),
        ("applier", "apply", "Applier"),
        ("lease expirer", "lease_expirer", "LeaseExpirer"),
        ("watch hub", "watch_hub", "WatchHub"),
    ];
    let page = read_file("src/ARCHITECTURE.md");
    let table = page.split("\n| actor | path |").nth(1).expect("the page has the table");
    let rows: Vec<Vec<&str>> = (table.lines().skip(2))
        .take_while(|line| line.starts_with('|'))
        .map(|line| line.split('|').skip(1).map(|cell| cell.trim().trim_matches('`')).collect())
        .collect();
    assert!(rows.len() > main_actors.len(), "{rows:?}");
    for row in &rows {
        assert!(root().join(row[1]).exists(), "{} has moved", row[1]);
    }
    let actors_in_metrics = read_file("src/kit/actor/placement.rs");
    for (row, (name, kind, core)) in rows.iter().zip(main_actors) {
        let folder = row[1];
        assert_eq!(row[0], name);
        assert!(folder.ends_with(&format!("/{kind}")), "{folder}");
        assert!(actors_in_metrics.contains(&format!("kind: \"{kind}\"")), "metrics have no actor {kind}");
        assert!(read_file(&format!("{folder}/core.rs")).contains(&format!("struct {core} {{")), "{folder}");
        for file in ["mod.rs", "messages.rs", "actor.rs"] {
            assert!(root().join(folder).join(file).exists(), "{folder} has no {file}");
        }
    }
}

#[test]
fn no_type_is_just_called_core() {
    assert_eq!(find_words(&["src"], &["struct Core ", "struct Core<"], &[]), [""; 0]);
}

#[test]
fn the_architecture_page_is_short() {
    let page = read_file("src/ARCHITECTURE.md");
    let words = page.split_whitespace().filter(|word| word.contains(is_in_name));
    assert!(words.count() < 2000, "move details to the heads of their modules");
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

/// The scripts in `.ci` select tests by these reasons, so a test with another one would never run.
#[test]
fn each_ignored_test_is_in_a_tier() {
    let readme = read_file("tests/README.md");
    for (path, text) in read_sources("tests").into_iter().filter(|(path, _)| !path.starts_with("tests/simulation")) {
        for attribute in text.lines().map(str::trim).filter(|line| line.starts_with("#[ignore")) {
            let reason = attribute.split('"').nth(1).unwrap_or("no reason");
            assert!(readme.contains(&format!("\n| `\"{reason}\"` |")), "{}: {reason} is no tier", path.display());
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

/// rustfmt does not wrap comments. The rows of tables cannot be wrapped.
#[test]
fn comments_fit_into_120_columns() {
    for (path, text) in ["src", "tests", "benches"].into_iter().flat_map(read_sources) {
        for line in text.lines().filter(|line| line.trim_start().starts_with("//") && !line.ends_with('|')) {
            assert!(line.chars().count() <= 120, "{} has a long comment: {line}", path.display());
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
    for entry in fs::read_dir(root()).unwrap() {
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
            .current_dir(root())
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
    let config = tree(&["--package=actd-config"]);
    assert!(config.contains("actd-kit") && !config.contains("fjall") && !config.contains("raft"), "{config:?}");
}

#[test]
fn programs_inherit_no_settings_of_the_shell() {
    const IS_CHILD: &str = "TEST_HAS_SETTINGS";
    if std::env::var_os(IS_CHILD).is_some() {
        let inherited = common::run_with_input(&mut std::process::Command::new("env"), "").unwrap();
        assert!(!inherited.contains("of-an-operator"));
        return assert_eq!(common::tool("etcd"), Path::new("/other/etcd"));
    }
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.arg("programs_inherit_no_settings").env(IS_CHILD, "1").env("ETCD_BIN", "/other/etcd");
    child.envs(["ETCD_WAL_DIR", "ETCDCTL_ENDPOINTS", "AWS_PROFILE"].map(|name| (name, "of-an-operator")));
    assert!(common::run_with_input(&mut child, "").unwrap().contains("1 passed"));
}
