//! Compares the v2 API with that of etcd 3.4, and uses it with `curl` as in etcd's documentation. `DIFF_SEED` and
//! `DIFF_REQUESTS` choose the random requests.

use std::{
    collections::BTreeMap,
    env, fmt,
    io::{BufRead, BufReader, ErrorKind, Read, Write},
    net::{TcpListener, TcpStream},
    process::Command,
    time::Duration,
};

use common::{MemoryLimit, Server, eventually};
use serde_json::Value;

const V2_FLAG: &str = "--enable-v2";
const TIMEOUT: Duration = Duration::from_secs(30);
const FORM_CONTENT_TYPE: &str = "application/x-www-form-urlencoded";

fn start_actd(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), &[&[V2_FLAG], flags].concat())
}

/// A connection for HTTP requests. It returns the responses unchanged, with their headers.
struct Http {
    port: u16,
    socket: BufReader<TcpStream>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Reply {
    status: u16,
    headers: BTreeMap<String, String>,
    body: String,
}

impl Http {
    fn connect(port: u16) -> Self {
        let socket = TcpStream::connect(("127.0.0.1", port)).expect("connect to the server");
        socket.set_read_timeout(Some(TIMEOUT)).expect("set a timeout");
        socket.set_nodelay(true).expect("send at once");
        Self { port, socket: BufReader::new(socket) }
    }

    fn next_line(&mut self) -> String {
        let mut line = String::new();
        self.socket.read_line(&mut line).expect("the server answers");
        line.trim_end().to_owned()
    }

    fn send(&mut self, request: &Request) {
        let Request { method, target, body, content_type } = request;
        let content_type = content_type.map_or_else(String::new, |kind| format!("Content-Type: {kind}\r\n"));
        let head = format!(
            "{method} {target} HTTP/1.1\r\nHost: 127.0.0.1:{}\r\n{content_type}Content-Length: {}\r\n\r\n{body}",
            self.port,
            body.len()
        );
        self.socket.get_mut().write_all(head.as_bytes()).expect("send a request");
    }

    /// Reads the status and the headers of a response.
    fn read_head(&mut self) -> Reply {
        let status = self.next_line();
        let status = status.split(' ').nth(1).and_then(|status| status.parse().ok());
        let mut headers = BTreeMap::new();
        loop {
            let line = self.next_line();
            let Some((name, value)) = line.split_once(": ") else { break };
            headers.insert(name.to_lowercase(), value.to_owned());
        }
        Reply { status: status.expect("a status line"), headers, body: String::new() }
    }

    /// Reads the next chunk of a body that has no known length. Returns `None` at the end of the body.
    fn read_chunk(&mut self) -> Option<String> {
        let length = usize::from_str_radix(&self.next_line(), 16).expect("the length of a chunk");
        // A line break follows each chunk.
        let mut chunk = vec![0; length + 2];
        self.socket.read_exact(&mut chunk).expect("the server sends the whole chunk");
        chunk.truncate(length);
        (length > 0).then(|| String::from_utf8(chunk).expect("the body is text"))
    }

    fn call(&mut self, request: &Request) -> Reply {
        self.send(request);
        let mut reply = self.read_head();
        if request.method == "HEAD" || reply.status == 204 {
            return reply;
        }
        if let Some(length) = reply.headers.get("content-length") {
            let mut body = vec![0; length.parse().expect("a length")];
            self.socket.read_exact(&mut body).expect("the server sends the whole body");
            reply.body = String::from_utf8(body).expect("the body is text");
        } else {
            reply.body = std::iter::from_fn(|| self.read_chunk()).collect();
        }
        reply
    }

    fn get(&mut self, target: &str) -> Reply {
        self.call(&Request::new("GET", target, ""))
    }

    fn put(&mut self, target: &str, form: &str) -> Reply {
        self.call(&Request::new("PUT", target, form))
    }

    /// Returns the index of the newest change of the v2 keys.
    fn newest_index(&mut self) -> u64 {
        self.get("/v2/keys/").newest_index()
    }
}

impl Reply {
    fn newest_index(&self) -> u64 {
        self.headers["x-etcd-index"].parse().expect("a number")
    }
}

#[derive(Clone, Debug)]
struct Request {
    method: &'static str,
    target: String,
    body: String,
    content_type: Option<&'static str>,
}

impl Request {
    fn new(method: &'static str, target: &str, form: &str) -> Self {
        Self { method, target: target.to_owned(), body: form.to_owned(), content_type: Some(FORM_CONTENT_TYPE) }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {:?}", self.method, self.target, self.body)
    }
}

struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }

    fn choose<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        choices[self.below(choices.len() as u64) as usize]
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }
}

const PATHS: [&str; 25] = [
    "",
    "/",
    "/a",
    "/a/",
    "/a/b",
    "/a/b/c",
    "/a/b/c/d",
    "/a/e",
    "/ab",
    "/d",
    "/d/e",
    "/d/f",
    "/_hidden",
    "/d/_hidden",
    "/d/_hidden/x",
    "/a/_g",
    "//a",
    "/a/./b",
    "/d/../a",
    "/d/../%5Ca",
    "/x%20y",
    "/%C3%BC",
    "/a+b",
    "/a-b",
    "/a/b%2Fc",
];
const VALUES: [&str; 10] =
    ["", "1", "2", "two+words", "%3Cb%3E%26%22%5C", "%C3%BC", "%0A%09", "%01%08%0C", "%FF", "%E2%80%A8"];
const BOOL_VALUES: [&str; 8] = ["true", "false", "1", "0", "T", "", "yes", "True"];
/// Values of the parameter `ttl`. The valid TTLs are so long that no key expires during the comparison. They are still
/// different after `without_times` has rounded them.
const TTLS: [&str; 8] = ["100000", "200000", "100000", "300000", "", "x", "-1", "99999999999999999999"];

/// Generates a random request. If it contains a valid `prevIndex`, the value is between `index - 11` and `index`.
fn random_request(random: &mut Random, index: u64) -> Request {
    let method = match random.below(100) {
        0..25 => "GET",
        25..28 => "HEAD",
        28..70 => "PUT",
        70..80 => "POST",
        80..99 => "DELETE",
        _ => "PATCH",
    };
    let mut parameters = Vec::new();
    // Adds a parameter with the probability 1 / `one_in`.
    let mut add = |random: &mut Random, one_in, name: &str, value: String| {
        if random.one_in(one_in) {
            parameters.push(format!("{name}={value}"));
        }
    };
    let is_write = method == "PUT" || method == "POST";
    let value = random.choose(&VALUES).to_owned();
    add(random, if is_write { 1 } else { 20 }, "value", value);
    for (name, one_in) in [
        ("recursive", 4),
        ("sorted", 4),
        ("dir", if method == "DELETE" { 3 } else { 8 }),
        ("quorum", 10),
        ("prevExist", if is_write { 4 } else { 50 }),
        ("refresh", 20),
        ("noValueOnSuccess", 20),
        ("stream", 50),
    ] {
        // Most values of these parameters are valid.
        let value = if random.one_in(12) { random.choose(&BOOL_VALUES) } else { random.choose(&BOOL_VALUES[..2]) };
        add(random, one_in, name, value.to_owned());
    }
    let value = random.choose(&VALUES[..4]).to_owned();
    add(random, 8, "prevValue", value);
    let recent_index = index.saturating_sub(random.below(12)).to_string();
    let value = if random.one_in(10) { "x".to_owned() } else { recent_index };
    add(random, 10, "prevIndex", value);
    let ttl = random.choose(&TTLS).to_owned();
    add(random, if is_write { 6 } else { 50 }, "ttl", ttl);
    if random.one_in(200) {
        // A GET request with `wait=true` would wait forever, so it gets an invalid value.
        let wait = if method == "GET" { "wait=x" } else { "wait=true" };
        parameters.push(random.choose(&["%zz", "a;b", wait, "waitIndex=x", "%", "=", "a=%4"]).to_owned());
    }
    let path = random.choose(&PATHS);
    let parameters = parameters.join("&");
    if is_write && !random.one_in(5) {
        let mut request = Request::new(method, &format!("/v2/keys{path}"), &parameters);
        if random.one_in(50) {
            request.content_type = [None, Some("text/plain"), Some("application/x-www-form-urlencoded; charset=utf-8")]
                [random.below(3) as usize];
        }
        return request;
    }
    Request::new(method, &format!("/v2/keys{path}?{parameters}"), "")
}

/// Removes expiration times and rounds TTLs to thousands of seconds, because the two servers receive each request at
/// different times.
fn without_times(body: &str) -> String {
    let mut pieces = body.split("\"expiration\":\"");
    let mut text = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (time, rest) = piece.split_once("\",\"ttl\":").expect("a time and a TTL");
        assert!(time.ends_with('Z') && time.contains('T'), "{time}");
        let digits = rest.bytes().take_while(|byte| byte.is_ascii_digit() || *byte == b'-').count();
        let ttl: i64 = rest[..digits].parse().expect("a TTL");
        text += &format!("\"ttl\":{}k{}", (ttl + 900) / 1000, &rest[digits..]);
    }
    text
}

/// Sorts the nodes in a response, because etcd lists them in random order.
fn sort_nodes(value: &mut Value) {
    if let Some(nodes) = value.get_mut("nodes").and_then(Value::as_array_mut) {
        nodes.sort_by_key(|node| node["key"].to_string());
        nodes.iter_mut().for_each(sort_nodes);
    }
}

/// Removes everything from a response that may differ between the two servers.
fn without_volatile_parts(reply: &Reply) -> Reply {
    let mut reply = reply.clone();
    for name in ["x-raft-index", "x-raft-term", "x-etcd-cluster-id"] {
        // The values of these headers differ between the servers, but both servers must send the headers.
        if let Some(value) = reply.headers.get_mut(name) {
            *value = "…".to_owned();
        }
    }
    for name in ["date", "content-length", "transfer-encoding"] {
        reply.headers.remove(name);
    }
    // For invalid UTF-8, a server may send the replacement character itself or its escape sequence.
    reply.body = without_times(&reply.body).replace("\\ufffd", "\u{fffd}");
    // Releases of etcd that were built with Go 1.21 or older use other escape sequences for these two characters.
    reply.body = reply.body.replace("\\u0008", "\\b").replace("\\u000c", "\\f");
    if reply.body.contains("\"nodes\"") {
        // `without_times` has rounded the TTLs to texts such as `100k`. These are not valid JSON, so they get quotes.
        let mut value: Value = serde_json::from_str(
            &reply.body.replace("\"ttl\":", "\"ttl\":\"").replace("k,\"", "k\",\"").replace("k}", "k\"}"),
        )
        .unwrap_or_else(|e| panic!("{e}: {}", reply.body));
        sort_nodes(&mut value["node"]);
        reply.body = value.to_string();
    }
    reply
}

/// Default number of random requests. It causes more than 1,000 changes, which `compare_history`
/// needs.
const REQUESTS: u64 = 8_000;

#[test]
#[ignore = "needs root or other programs"]
fn random_requests_get_the_responses_of_etcd() {
    let etcd = common::tool("etcd");
    let seed = env::var("DIFF_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    let count = env::var("DIFF_REQUESTS").ok().and_then(|count| count.parse().ok()).unwrap_or(REQUESTS);
    let reference = Server::start_in(&common::memory_dir(), &etcd, &[V2_FLAG]);
    let program = common::server_under_test();
    // The default of `--cors` differs from that of etcd.
    let subject = Server::start_in(&common::memory_dir(), &program, &[V2_FLAG, "--cors=*"]);
    let (mut reference, mut subject) = (Http::connect(reference.client_port), Http::connect(subject.client_port));
    // etcd also counts internal changes, so its index is higher at first. Writes to actd until both indexes are the
    // same.
    let begin = reference.newest_index();
    while subject.newest_index() + 1 < begin {
        subject.put("/v2/keys/begin", "value=x");
    }
    subject.call(&Request::new("DELETE", "/v2/keys/begin", ""));
    let (mut random, mut differences, mut statuses) = (Random(seed), Vec::new(), BTreeMap::<_, u32>::new());
    for number in 0..count {
        let index = if number % 50 == 0 { reference.newest_index() } else { begin + random.below(number + 1) };
        let request = random_request(&mut random, index);
        let (expected, found) = (reference.call(&request), subject.call(&request));
        *statuses.entry((request.method, expected.status)).or_default() += 1;
        let (expected, found) = (without_volatile_parts(&expected), without_volatile_parts(&found));
        if expected != found {
            differences.push(format!("{number}: {request}\n  expected {expected:?}\n  found    {found:?}"));
        }
        assert!(differences.len() < 10, "{}", differences.join("\n"));
    }
    println!("{count} requests: {statuses:?}");
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    let often = |method, status| statuses.get(&(method, status)).copied().unwrap_or_default() >= 20;
    for (method, status) in [("PUT", 200), ("PUT", 201), ("PUT", 412), ("PUT", 403), ("DELETE", 200), ("GET", 404)] {
        assert!(count < 20_000 || often(method, status), "{method} {status} was too rare: {statuses:?}");
    }
    compare_history(&mut reference, &mut subject);
}

/// Compares the responses to requests with `waitIndex`. Such a request returns the first change from this index on,
/// even if the change has already happened.
fn compare_history(reference: &mut Http, subject: &mut Http) {
    let newest = reference.newest_index();
    assert_eq!(subject.newest_index(), newest);
    // Both servers can return the last 1000 changes.
    for index in [1, newest - 1001, newest - 1000, newest - 999, newest - 500, newest] {
        for target in ["/v2/keys/a", "/v2/keys/?recursive=true", "/v2/keys/a/b/c?recursive=true"] {
            let separator = if target.contains('?') { '&' } else { '?' };
            let wait = Request::new("GET", &format!("{target}{separator}wait=true&waitIndex={index}"), "");
            let mut replies = [reference.port, subject.port].map(|port| {
                let mut connection = Http::connect(port);
                connection.send(&wait);
                let mut reply = connection.read_head();
                connection.socket.get_ref().set_read_timeout(Some(Duration::from_secs(1))).expect("a timeout");
                let mut byte = [0; 1];
                // If there is no such change yet, the server waits before it sends a body.
                let has_body = match connection.socket.get_ref().peek(&mut byte) {
                    Err(e) if connection.socket.buffer().is_empty() => {
                        assert!([ErrorKind::WouldBlock, ErrorKind::TimedOut].contains(&e.kind()), "{e}");
                        false
                    }
                    _ => true,
                };
                if has_body && reply.headers.contains_key("content-length") {
                    let mut body = String::new();
                    _ = connection.socket.read_to_string(&mut body);
                    reply.body = body;
                } else if has_body {
                    reply.body = connection.read_chunk().unwrap_or_default();
                }
                without_volatile_parts(&reply)
            });
            let [expected, found] = &mut replies;
            assert_eq!(expected, found, "{wait}");
        }
    }
}

/// Runs `curl` with these arguments, separated by spaces, and returns what it prints.
fn curl(arguments: &str) -> String {
    let output = Command::new("curl").args(["-sSL", "--max-time", "30"]).args(arguments.split(' ')).output();
    let output = output.expect("run curl");
    assert!(output.status.success(), "curl {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("the response is text")
}

/// Returns the value of the key in a response, or the error code.
fn value_or_error_code(response: &str) -> String {
    let response: Value = serde_json::from_str(response).unwrap_or_else(|e| panic!("{e}: {response}"));
    let found = response["node"]["value"].as_str().map(str::to_owned);
    found.unwrap_or_else(|| response["errorCode"].to_string())
}

#[test]
#[ignore = "needs root or other programs"]
fn a_lock_belongs_to_the_first_client_and_expires() {
    let server = start_actd(&[]);
    let url = format!("http://127.0.0.1:{}/v2/keys/locks/job", server.client_port);
    let take =
        |name: &str| value_or_error_code(&curl(&format!("{url}?prevExist=false -XPUT -d value={name} -d ttl=60")));
    assert_eq!((take("a"), take("b")), ("a".to_owned(), "105".to_owned()));
    // Another client cannot release the lock, because the value contains the holder's name. The holder can set a
    // new TTL.
    assert_eq!(value_or_error_code(&curl(&format!("{url}?prevValue=b -XDELETE"))), "101");
    let changed = curl(&format!("{url}?prevValue=a -XPUT -d value=a -d ttl=1"));
    assert_eq!(value_or_error_code(&changed), "a");
    // With the index, the request also finds an expiry that has already happened.
    let changed: Value = serde_json::from_str(&changed).expect("JSON");
    let next_index = changed["node"]["modifiedIndex"].as_u64().expect("an index") + 1;
    let expired = curl(&format!("{url}?wait=true&waitIndex={next_index}"));
    assert!(expired.contains(r#""action":"expire""#), "{expired}");
    assert_eq!(take("b"), "b");
    assert!(curl(&format!("{url}?prevValue=b -XDELETE")).contains("compareAndDelete"));
    assert_eq!(take("c"), "c");
}

#[test]
#[ignore = "needs root or other programs"]
fn a_queue_keeps_the_order_of_its_requests() {
    let server = start_actd(&[]);
    let url = format!("http://127.0.0.1:{}/v2/keys/queue", server.client_port);
    let jobs: Vec<String> = (0..12).map(|number| format!("job-{number}")).collect();
    for job in &jobs {
        curl(&format!("{url} -XPOST -d value={job}"));
    }
    let list: Value = serde_json::from_str(&curl(&format!("{url}?recursive=true&sorted=true"))).expect("JSON");
    let nodes = list["node"]["nodes"].as_array().expect("a list");
    let text = |value: &Value| value.as_str().expect("a text").to_owned();
    assert_eq!(nodes.iter().map(|node| text(&node["value"])).collect::<Vec<_>>(), jobs);
    // Two workers try to take the same job. Only the first one gets it.
    let (first, index) = (text(&nodes[0]["key"]), &nodes[0]["modifiedIndex"]);
    let take = || curl(&format!("http://127.0.0.1:{}/v2/keys{first}?prevIndex={index} -XDELETE", server.client_port));
    assert!(take().contains(r#""action":"compareAndDelete""#));
    assert_eq!(value_or_error_code(&take()), "100");
}

#[test]
#[ignore = "needs root or other programs"]
fn a_service_disappears_when_its_directory_expires() {
    let server = start_actd(&[]);
    let url = format!("http://127.0.0.1:{}/v2/keys/services/web", server.client_port);
    curl(&format!("{url}/a -XPUT -d dir=true -d ttl=60"));
    curl(&format!("{url}/a/address -XPUT -d value=10.0.0.1:80"));
    curl(&format!("{url}/b -XPUT -d dir=true -d ttl=60"));
    // The service instance `b` is still running and extends the TTL of its directory.
    let refreshed = curl(&format!("{url}/b -XPUT -d dir=true -d ttl=60 -d prevExist=true -d refresh=true"));
    let refreshed: Value = serde_json::from_str(&refreshed).expect("JSON");
    assert!(refreshed["node"]["modifiedIndex"].is_u64(), "{refreshed}");
    // `a` gets its short TTL only now, so that its expiry is the next change.
    let shortened = curl(&format!("{url}/a -XPUT -d dir=true -d ttl=1 -d prevExist=true"));
    let shortened: Value = serde_json::from_str(&shortened).expect("JSON");
    let next_index = shortened["node"]["modifiedIndex"].as_u64().expect("an index") + 1;
    let gone = curl(&format!("{url}?wait=true&recursive=true&waitIndex={next_index}"));
    assert!(gone.contains(r#""action":"expire","node":{"key":"/services/web/a","dir":true"#), "{gone}");
    let left = curl(&url);
    assert!(left.contains("/services/web/b") && !left.contains("/services/web/a"), "{left}");
}

/// Returns all changes below `/w` from the index `begin` to the change `last`. Each request waits for one change. The
/// requests go to the members in turn, because a member may have been killed.
fn collect_changes(ports: [u16; 3], begin: u64, last: &str) -> Vec<(u64, String)> {
    let (mut next, mut found, mut turn) = (begin, Vec::new(), 0);
    while found.last().is_none_or(|(_, key)| key != last) {
        let target = format!("/v2/keys/w?wait=true&recursive=true&waitIndex={next}");
        turn += 1;
        let output = Command::new("curl")
            .args(["-sS", "--max-time", "5", &format!("http://127.0.0.1:{}{target}", ports[turn % 3])])
            .output()
            .expect("run curl");
        // If the member was killed, there is no response.
        let Ok(event) = serde_json::from_slice::<Value>(&output.stdout) else { continue };
        let Some(index) = event["node"]["modifiedIndex"].as_u64() else { panic!("no event: {event}") };
        let key = event["node"]["key"].as_str().expect("a key");
        found.push((index, format!("{} {key}", event["action"].as_str().expect("an action"))));
        next = index + 1;
    }
    found
}

#[test]
#[ignore = "needs root or other programs"]
fn waiting_clients_see_each_change_once_when_leaders_are_killed() {
    let program = common::server_under_test();
    let mut members = common::start_cluster(&program, 3);
    for member in &mut members {
        member.terminate();
        member.add_flags(&[V2_FLAG]);
    }
    std::thread::scope(|scope| members.iter_mut().for_each(|member| _ = scope.spawn(|| member.restart())));
    let ports = [0, 1, 2].map(|at: usize| members[at].client_port);
    let write = |target: &str, form: &str| {
        let mut ports = ports.iter().cycle();
        eventually("a member accepts the write", || {
            let url = format!("http://127.0.0.1:{}/v2/keys/w{target}", ports.next().expect("a port"));
            let output = Command::new("curl").args(["-sS", "--max-time", "10", "-XPUT", "-d", form, &url]).output();
            let response: Result<Value, _> = serde_json::from_slice(&output.expect("run curl").stdout);
            // An earlier attempt without a response may have created the key. In this case, the server returns error
            // 105.
            match response {
                Ok(response) if response["action"].is_string() || response["errorCode"] == 105 => Ok(()),
                other => Err(other),
            }
        });
    };
    write("/begin", "value=1");
    let begin = Http::connect(ports[0]).get("/v2/keys/?quorum=true").newest_index() + 1;
    let seen = std::thread::scope(|scope| {
        let waiters: Vec<_> = (0..3).map(|_| scope.spawn(|| collect_changes(ports, begin, "create /w/end"))).collect();
        for round in 0..3 {
            for number in 0..10 {
                write(&format!("/{round}-{number}?prevExist=false"), "value=1");
            }
            write(&format!("/expires-{round}?prevExist=false"), "value=1&ttl=1");
            let leader = (0..3).find(|at| {
                let stats = common::http_get(ports[*at], "/v2/stats/self").unwrap_or_default();
                stats.contains(r#""state":"StateLeader""#)
            });
            if let Some(leader) = leader {
                members[leader].kill();
                members[leader].restart();
            }
        }
        let list = || common::http_get(ports[0], "/v2/keys/w");
        eventually("all keys with a TTL have expired", || list().is_some_and(|list| !list.contains("expires")));
        write("/end?prevExist=false", "value=1");
        waiters.into_iter().map(|waiter| waiter.join().expect("a waiter")).collect::<Vec<_>>()
    });
    assert!(seen.iter().all(|events| *events == seen[0]), "{seen:#?}");
    let mut events: Vec<&str> = seen[0].iter().map(|(_, event)| event.as_str()).collect();
    assert!(seen[0].is_sorted_by(|a, b| a.0 < b.0));
    for round in 0..3 {
        for number in 0..10 {
            assert!(events.contains(&&*format!("create /w/{round}-{number}")), "{events:?}");
        }
        assert!(events.contains(&&*format!("expire /w/expires-{round}")), "{events:?}");
    }
    let all = events.len();
    events.sort_unstable();
    events.dedup();
    // 30 keys that were created, 3 keys that were created and then expired (two changes each), and the key `end`.
    assert_eq!((all, events.len()), (37, 37), "each change is seen once");
}

#[test]
fn disconnected_watchers_are_removed_and_v2_keys_use_the_quota() {
    let server = start_actd(&["--quota-backend-bytes=2000000"]);
    let watchers = || server.metric("etcd_debugging_store_watchers");
    let waiting: Vec<Http> = (0..20)
        .map(|_| {
            let mut connection = Http::connect(server.client_port);
            connection.send(&Request::new("GET", "/v2/keys/quiet?wait=true", ""));
            assert_eq!(connection.read_head().status, 200);
            connection
        })
        .collect();
    assert_eq!(watchers(), Some(20.0));
    drop(waiting);
    eventually("no client waits", || watchers() == Some(0.0));
    let mut http = Http::connect(server.client_port);
    let value = format!("value={}", "x".repeat(300_000));
    let refused = (0..20).map(|key| http.put(&format!("/v2/keys/{key}"), &value)).find(|reply| reply.status != 201);
    let refused = refused.expect("the quota is reached");
    assert!(refused.status == 500 && refused.body.contains("etcdserver: mvcc: database space exceeded"), "{refused:?}");
    // Deleting keys frees their space.
    for key in 0..20 {
        http.call(&Request::new("DELETE", &format!("/v2/keys/{key}"), ""));
    }
    let disarm = Command::new(common::actdctl()).args(["alarm", "disarm", "--endpoints", &server.endpoint()]).output();
    assert!(disarm.expect("run actdctl").status.success());
    assert_eq!(http.put("/v2/keys/again", &value).status, 201);
}

#[test]
fn a_member_id_with_a_plus_sign_is_not_found() {
    let server = start_actd(&[]);
    let mut http = Http::connect(server.client_port);
    let list: Value = serde_json::from_str(&http.get("/v2/members").body).expect("JSON");
    let id = list["members"][0]["id"].as_str().expect("an id");
    let reply = http.call(&Request::new("DELETE", &format!("/v2/members/+{id}"), ""));
    assert_eq!((reply.status, reply.body), (404, format!(r#"{{"message":"No such member: +{id}"}}"#)));
}

#[test]
fn a_new_member_without_support_for_v2_keys_gets_no_data() {
    let server = start_actd(&[]);
    let mut http = Http::connect(server.client_port);
    assert_eq!(http.put("/v2/keys/a", "value=1").status, 201);
    // Simulates a new member that runs etcd. With the request `GET /v2-keys`, actd asks whether a member supports v2
    // keys. etcd does not know this request.
    let new_member = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = new_member.local_addr().expect("it is bound").port();
    let urls = format!(r#"{{"peerURLs":["http://127.0.0.1:{port}"]}}"#);
    let request = Request { content_type: Some("application/json"), ..Request::new("POST", "/v2/members", &urls) };
    let added = http.call(&request);
    assert_eq!(added.status, 201, "{added:?}");
    let mut requests = Vec::new();
    while !server.log().contains("it does not support the v2 keys") {
        let (mut socket, _) = new_member.accept().expect("the server connects");
        let mut request = [0; 4096];
        let length = socket.read(&mut request).expect("a request");
        requests.push(String::from_utf8_lossy(&request[..length]).lines().next().unwrap_or_default().to_owned());
        let response = "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
        socket.write_all(response.as_bytes()).expect("send a response");
    }
    assert!(
        requests.iter().all(|line| line == "GET /v2-keys HTTP/1.1"),
        "the server must send no other request: {requests:?}"
    );
}

#[test]
#[ignore = "needs root or other programs"]
fn v2_writes_are_refused_if_a_member_is_etcd() {
    let etcd = common::tool("etcd");
    let program = common::server_under_test();
    let mut members =
        [Server::prepare_in(&env::temp_dir(), &etcd, &[]), Server::prepare_in(&env::temp_dir(), &program, &[V2_FLAG])];
    let [first, second] = [0, 1].map(|at: usize| members[at].peer_port);
    let cluster = format!("--initial-cluster=n0=http://127.0.0.1:{first},n1=http://127.0.0.1:{second}");
    for (number, member) in members.iter_mut().enumerate() {
        member.add_flags(&[&format!("--name=n{number}"), &cluster]);
    }
    std::thread::scope(|scope| members.iter_mut().for_each(|member| _ = scope.spawn(|| member.restart())));
    let refused = Http::connect(members[1].client_port).put("/v2/keys/a", "value=1");
    assert_eq!(refused.status, 500);
    assert!(refused.body.contains("v2 keys need a cluster in which every member runs actd"), "{refused:?}");
}

#[test]
fn v2_keys_survive_a_restart_and_are_part_of_backups() {
    let mut server = start_actd(&[]);
    let mut http = Http::connect(server.client_port);
    http.put("/v2/keys/a/b", "value=1&ttl=1000");
    http.put("/v2/keys/_hidden", "value=2");
    let (keys_before, index) =
        (without_volatile_parts(&http.get("/v2/keys/?recursive=true&hidden=true")), http.newest_index());
    server.kill();
    server.restart();
    let mut http = Http::connect(server.client_port);
    assert_eq!(
        (without_volatile_parts(&http.get("/v2/keys/?recursive=true&hidden=true")), http.newest_index()),
        (keys_before.clone(), index)
    );
    assert!(keys_before.body.contains("/_hidden"), "{keys_before:?}");

    let dir = tempfile::tempdir().expect("create a directory");
    let tool = |line: &str| {
        let mut command = Command::new(common::actdctl());
        command.args(line.split(' ')).current_dir(dir.path()).env("ETCDCTL_ENDPOINTS", server.endpoint());
        let output = command.output().expect("run actdctl");
        (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    assert_eq!(tool("snapshot save backup.db").0, Some(0));
    // The v3 API does not return v2 keys.
    assert_eq!(tool("get --prefix /"), (Some(0), String::new()));
    assert!(tool("migrate-v2 --prefix=/a --dry-run").1.starts_with("Keys that would be copied: 1, with a lease: 1."));
    assert_eq!(tool("put /_hidden other").0, Some(0));
    let (code, text) = tool("migrate-v2");
    assert!(code == Some(1) && text.contains("/_hidden exists with a different value\nCopied keys: 1,"), "{text}");
    assert_eq!(tool("get /a/b").1, "/a/b\n1\n");
    assert!(tool("lease list").1.contains("found 1 leases"));

    let restored = dir.path().join("restored");
    let (code, text) = tool("snapshot restore backup.db --data-dir restored");
    assert_eq!(code, Some(0), "{text}");
    assert!(text.starts_with("Restored backup.db to the data directory restored of member default.\n"), "{text}");
    assert!(text.ends_with("\n  actd --name=default --data-dir=restored\n"), "{text}");
    let program = common::server_under_test();
    let mut copy = Server::prepare_in(&env::temp_dir(), &program, &[V2_FLAG]);
    std::fs::rename(restored, copy.data_dir()).expect("move the data directory");
    copy.restart();
    let mut http = Http::connect(copy.client_port);
    assert_eq!(
        (without_volatile_parts(&http.get("/v2/keys/?recursive=true&hidden=true")), http.newest_index()),
        (keys_before, index)
    );
}

#[test]
#[ignore = "needs root or other programs"]
fn v2_requests_need_a_root_user_while_authentication_is_enabled() {
    let server = start_actd(&[]);
    let url = format!("http://127.0.0.1:{}/v2/keys/a", server.client_port);
    let tool = |line: &str| {
        let mut command = Command::new(common::actdctl());
        let output = command.args(line.split(' ')).env("ETCDCTL_ENDPOINTS", server.endpoint()).output();
        assert!(output.expect("run actdctl").status.success(), "{line}");
    };
    for line in ["user add root:secret", "user grant-role root root", "user add bob:secret", "auth enable"] {
        tool(line);
    }
    assert_eq!(value_or_error_code(&curl(&format!("{url} -XPUT -d value=1"))), "110");
    assert_eq!(value_or_error_code(&curl(&format!("{url} -XPUT -d value=1 -u bob:secret"))), "110");
    assert_eq!(value_or_error_code(&curl(&format!("{url} -XPUT -d value=1 -u root:wrong"))), "110");
    assert_eq!(value_or_error_code(&curl(&format!("{url} -XPUT -d value=1 -u root:secret"))), "1");
    assert_eq!(value_or_error_code(&curl(&format!("{url} -u root:secret"))), "1");
    tool("migrate-v2 --user root:secret");
}

#[test]
#[ignore = "needs root or other programs"]
fn a_directory_is_listed_only_if_it_fits_into_the_memory_limit() {
    let mut server = Server::prepare_in(&env::temp_dir(), common::actd(), &[V2_FLAG]);
    let _limit = MemoryLimit::prepare(&mut server, 256);
    server.restart();
    let mut http = Http::connect(server.client_port);
    let form = format!("value={}", "x".repeat(500_000));
    for n in 0..100 {
        assert_eq!(http.put(&format!("/v2/keys/all/{}/{n}", n % 10), &form).status, 201);
    }
    let refusal = http.get("/v2/keys/all?recursive=true");
    assert_eq!(refusal.status, 500);
    assert!(refusal.body.contains("limit of 256 MiB; list a smaller one"), "{}", refusal.body);
    assert_eq!(http.get("/v2/keys/all/0").status, 200);
    // A cgroup can be removed only when it is empty.
    drop(server);
}
