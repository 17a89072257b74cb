//! Clients that use HTTP: the pages for operators, budgets, and the keys of the v2 API.

use std::{collections::BTreeMap, time::Duration};

use actd_kit::sim::count_branch;
use rand::{RngExt, seq::IndexedRandom};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{
    clients::{choose_member, clients, is_ending, sleep, time_between},
    log::detail,
    system_calls::now,
    world::{ms, secs},
};

const PAGES: [&str; 16] = [
    "/health",
    "/livez",
    "/readyz?verbose",
    "/version",
    "/metrics",
    "/cluster",
    "/actors",
    "/gates",
    "/limits",
    "/history",
    "/incidents",
    "/du",
    "/du?prefix=k01/",
    "/blame?key=k00",
    "/blame?key=k&prefix=true",
    "/v2/stats/store",
];

/// The kind and the name of a budget, and its settings.
pub const BUDGETS: [(&str, &str, &str); 4] = [
    ("owner", "root", r#""requests_per_second":5"#),
    ("prefix", "k0", r#""keys":2"#),
    ("prefix", "k0", r#""bytes":500,"show":true"#),
    ("prefix", "k", r#""requests_per_second":5,"bytes_per_second":2000"#),
];

/// A member answers each request within this time, unless its process stands still.
const ANSWER_TIME: Duration = secs(30);

/// Returns the status and the body of the response, or `None` if the connection has failed.
pub async fn request(machine: usize, line: &str, body: &str) -> Option<(u16, String)> {
    let ((mut socket, other_end), began_at, mut response) = (tokio::io::duplex(1 << 20), now(), String::new());
    clients().members[machine].client_port.as_ref()?.send(other_end).ok()?;
    let kind = if body.starts_with('{') { "json" } else { "x-www-form-urlencoded" };
    let head = format!(
        "{line} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/{kind}\r\nContent-Length: {}",
        body.len()
    );
    socket.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.ok()?;
    let process = clients().members[machine].process;
    let watch_member = async {
        while clients().members[machine].process == process {
            let disturbed_until = clients().members[machine].disturbed_until;
            assert!(now() < began_at.max(disturbed_until) + ANSWER_TIME, "m{machine} does not answer {line}");
            sleep(ms(100)).await;
        }
    };
    tokio::select! {
        biased;
        read = socket.read_to_string(&mut response) => read.ok()?,
        () = watch_member => return None,
    };
    detail(|| format!("m{machine} answers {line} {body}: {response:?}"));
    Some((response.get(9..12)?.parse().ok()?, response.split_once("\r\n\r\n")?.1.to_owned()))
}

/// Operators need these pages most while something fails.
pub async fn read_pages() {
    while !is_ending() {
        sleep(time_between(ms(100), ms(1500))).await;
        let machine = choose_member();
        let page = *PAGES.choose(&mut clients().rng).unwrap();
        if let Some((status, body)) = request(machine, &format!("GET {page}"), "").await {
            let may_fail = status == 500 && clients().members[machine].had_disk_fault;
            assert!(
                [200, 400, 401, 403, 503].contains(&status) || may_fail,
                "m{machine} answers {page} with {status}: {body}"
            );
            count_branch("an operator reads a page");
        }
    }
}

/// The budget ends by itself. It is for the whole cluster, unless `member` is set.
pub async fn set_budget(machine: usize, number: usize, member: Option<String>, duration: Duration) {
    let ((kind, name, values), seconds, member) = (BUDGETS[number], duration.as_secs() + 1, Value::from(member));
    let body =
        format!(r#"{{"kind":"{kind}","name":"{name}","values":{{{values}}},"for":"{seconds}s","member":{member}}}"#);
    if let Some((status, text)) = request(machine, "PATCH /limits", &body).await {
        let may_fail = status == 500 && clients().members[machine].had_disk_fault;
        assert!([200, 401, 403, 503].contains(&status) || may_fail, "m{machine} refuses {body} with {status}: {text}");
        (status == 200).then(|| count_branch("a budget is set"));
    }
}

/// Checks that each response about a v2 key comes after all earlier ones, and has the value that was written at its
/// index.
pub async fn use_v2_keys() {
    let (mut values, mut last_index) = (BTreeMap::new(), 0);
    for number in (0..).take_while(|_| !is_ending()) {
        sleep(time_between(ms(50), ms(600))).await;
        let key = *["a", "b", "dir/a", "dir/b"].choose(&mut clients().rng).unwrap();
        let kind = clients().rng.random_range(0..13);
        let (line, body) = match kind {
            0..3 => (format!("PUT /v2/keys/{key}"), format!("value={number}")),
            3 => (format!("PUT /v2/keys/{key}"), format!("value={number}&ttl=1")),
            4 => (format!("PUT /v2/keys/{key}?prevExist={}", number % 2 == 0), format!("value={number}")),
            5 => (format!("PUT /v2/keys/{key}?prevIndex={}", last_index + 1), format!("value={number}")),
            6 => ("POST /v2/keys/dir".to_owned(), format!("value={number}&ttl=2")),
            7 => (format!("DELETE /v2/keys/{key}"), String::new()),
            8 => ("DELETE /v2/keys/dir?recursive=true".to_owned(), String::new()),
            _ => (format!("GET /v2/keys/{key}?quorum=true"), String::new()),
        };
        let Some((200 | 201, text)) = request(choose_member(), &line, &body).await else { continue };
        let node = &serde_json::from_str::<Value>(&text).unwrap()["node"];
        let (index, is_read) = (node["modifiedIndex"].as_u64().unwrap(), line.starts_with("GET"));
        let known = values.entry(node["key"].to_string()).or_insert((0, Value::Null));
        assert!(
            index > if is_read { known.0 } else { last_index } || is_read && *known == (index, node["value"].clone()),
            "{line} returns {text} after {known:?}"
        );
        (*known, last_index) = ((index, node["value"].clone()), last_index.max(index));
        count_branch("a client uses a v2 key");
    }
}
