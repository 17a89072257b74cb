//! `/debug/pprof/`: a CPU profile for `go tool pprof`, and the state of all threads and actors. etcd's other profiles
//! describe Go's runtime, which this server does not have.

use std::{
    fmt::Write,
    time::{Duration, Instant},
};

use actd_kit::{
    actor::tuning::ActorState,
    logs::secrets,
    profile::{self, Recording},
    web::{self, PLAIN_TEXT, Response, text_error},
};
use http::{HeaderValue, Method, Request, StatusCode, header};

use crate::{admin::query_values, api::RECEIVE_TIMEOUT, connection::request_body::RequestBody, node::Node};

/// Profiles of etcd that describe Go's runtime.
const GO_ONLY_PROFILES: [&str; 6] = ["allocs", "block", "heap", "mutex", "threadcreate", "trace"];

const INDEX: &str = "<!DOCTYPE html>
<html><head><title>/debug/pprof/</title></head><body>
<h1>/debug/pprof/</h1>
<ul>
<li><a href=\"profile?seconds=10\">profile</a>: CPU profile of the next ?seconds= (default 30), for <code>go tool pprof</code></li>
<li><a href=\"goroutine\">goroutine</a>: what each actor does now, and the CPU time of each thread</li>
<li><a href=\"cmdline\">cmdline</a>: the command line of the server</li>
<li>symbol?0x…: names of the functions at these addresses</li>
</ul>
</body></html>
";

const PROFILE_TIME_DEFAULT: Duration = Duration::from_secs(30);
const PROFILE_TIME_MAX: Duration = Duration::from_secs(600);
/// Size limit for the list of addresses in a `symbol` request.
const ADDRESSES_BYTES_MAX: usize = 256 << 10;

/// Handles a request for a profile or for the state of the process. `path` is the part after `/debug/pprof/`.
pub(crate) async fn respond(node: &Node, path: &str, request: &Request<()>, body: RequestBody) -> Response {
    let query = request.uri().query().unwrap_or("");
    match path {
        "" => web::ok("text/html; charset=utf-8", INDEX),
        "cmdline" => web::ok(PLAIN_TEXT, secrets::command_line().join("\0")),
        "profile" => {
            let seconds = query_values(query, "seconds").first().and_then(|text| text.parse().ok()).filter(|s| *s > 0);
            cpu_profile(seconds.map_or(PROFILE_TIME_DEFAULT, Duration::from_secs).min(PROFILE_TIME_MAX)).await
        }
        // `go tool pprof` sends the addresses in the body.
        "symbol" if request.method() == Method::POST => {
            match web::read_body(body, ADDRESSES_BYTES_MAX, RECEIVE_TIMEOUT).await {
                Ok(body) => resolve_symbols(String::from_utf8_lossy(&body).into_owned()).await,
                Err(e) => text_error(StatusCode::BAD_REQUEST, &e.to_string()),
            }
        }
        "symbol" => resolve_symbols(query.to_owned()).await,
        "goroutine" => web::ok(PLAIN_TEXT, actor_list(node) + &thread_list()),
        path if GO_ONLY_PROFILES.contains(&path) => {
            let text = format!("{path} is a profile of Go's runtime, which this server does not have");
            text_error(StatusCode::NOT_FOUND, &text)
        }
        _ => text_error(StatusCode::NOT_FOUND, "Unknown profile"),
    }
}

async fn cpu_profile(time: Duration) -> Response {
    let failed = |reason: &dyn std::fmt::Display| {
        text_error(StatusCode::INTERNAL_SERVER_ERROR, &format!("Could not enable CPU profiling: {reason}"))
    };
    let recording = match Recording::start(time) {
        Ok(recording) => recording,
        Err(e) => return failed(&e),
    };
    tokio::time::sleep(time).await;
    match tokio::task::spawn_blocking(|| recording.finish()).await {
        Ok(Ok(profile)) => {
            let mut response = web::ok("application/octet-stream", profile);
            let name = HeaderValue::from_static("attachment; filename=\"profile\"");
            response.headers_mut().insert(header::CONTENT_DISPOSITION, name);
            response
        }
        Ok(Err(e)) => failed(&e),
        Err(e) => failed(&e),
    }
}

/// Returns the function names of `addresses`, which are separated by `+`. The response has Go's format: a first line to
/// show that names are available, then one line per address.
async fn resolve_symbols(addresses: String) -> Response {
    let find = move || {
        let parse = |word: &str| usize::from_str_radix(word.strip_prefix("0x")?, 16).ok();
        let addresses: Vec<usize> = addresses.split('+').filter_map(parse).collect();
        let mut text = "num_symbols: 1\n".to_owned();
        for (address, name) in addresses.iter().zip(profile::function_names(&addresses)) {
            if let Some(name) = name {
                let _ = writeln!(text, "{address:#x} {name}");
            }
        }
        text
    };
    match tokio::task::spawn_blocking(find).await {
        Ok(text) => web::ok(PLAIN_TEXT, text),
        Err(e) => text_error(StatusCode::INTERNAL_SERVER_ERROR, &e.to_string()),
    }
}

fn actor_list(node: &Node) -> String {
    let mut text = "actors: name, current message, queue\n".to_owned();
    let now = Instant::now();
    for actor in node.registry.actors() {
        let actor = actor.snapshot(now);
        let activity = match actor.current_message_kind {
            Some(message) => format!("{message} for {:.6} s", actor.current_turn_time.as_secs_f64()),
            None if actor.state == ActorState::Paused => "paused".to_owned(),
            None => "idle".to_owned(),
        };
        let _ = writeln!(text, "{:16} {activity:32} {} messages, {} bytes", actor.name, actor.depth, actor.bytes);
    }
    text
}

/// Lists all threads with their CPU time. Without `/proc`, the list has no entries.
fn thread_list() -> String {
    let mut thread_list = Vec::new();
    for entry in std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let read = |file| std::fs::read_to_string(entry.path().join(file)).unwrap_or_default();
        // The file `stat` begins with `id (name) state`. The name may contain spaces.
        let state = read("stat").rsplit(") ").next().and_then(|rest| rest.chars().next()).unwrap_or('?');
        let cpu_nanos: u64 = read("schedstat").split(' ').next().and_then(|text| text.parse().ok()).unwrap_or(0);
        thread_list.push((read("comm").trim_end().to_owned(), state, Duration::from_nanos(cpu_nanos)));
    }
    thread_list.sort();
    let mut text = "\nthreads: name, state (R running, S waiting, D waiting for the disk), CPU time\n".to_owned();
    for (name, state, cpu) in thread_list {
        let _ = writeln!(text, "{name:16} {state} {:12.3} s", cpu.as_secs_f64());
    }
    text
}
