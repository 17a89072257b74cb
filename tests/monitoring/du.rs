//! Tests `actdctl du` and the endpoint `/du`, which show which keys fill the store.

use std::path::Path;

use common::Server;
use serde_json::{Value, json};

use crate::support::{run, run_successfully};

#[test]
fn du_shows_the_largest_prefixes_to_users_who_may_read_them() {
    let [metrics_port, _] = common::free_ports();
    let program = common::server_under_test();
    let flags = [&*format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}")];
    let server = Server::start(Path::new(&program), &flags);
    for (key, len) in [("/r/a/1", 100), ("/r/b/1", 3_000), ("/r/b/2", 2_000), ("/r/x%y", 500)] {
        run_successfully(&server, &format!("put {key} {}", "v".repeat(len)));
    }
    let sizes = |args: &str| -> Value {
        serde_json::from_str(&run_successfully(&server, &format!("du -w json {args}"))).expect("the output is JSON")
    };
    let all = sizes("/r/");
    let names = all["children"].as_array().expect("a list").iter().map(|child| (&child["prefix"], &child["is_key"]));
    assert!(names.eq([
        (&json!("/r/b/"), &json!(false)),
        (&json!("/r/x%y"), &json!(true)),
        (&json!("/r/a/"), &json!(false))
    ]));
    assert_eq!((&all["keys"], &all["children"][0]["keys"]), (&json!(4), &json!(2)));
    assert!(all["children"][0]["bytes"].as_u64().is_some_and(|bytes| (5_000..5_300).contains(&bytes)), "{all}");
    assert_eq!(sizes("/r/x%y")["keys"], json!(1), "the prefix is percent-encoded");
    let table = run_successfully(&server, "du /r/");
    assert!(table.contains("██████████  /r/b/\n") && table.contains("  /r/ total\n"), "{table}");
    assert_eq!(common::http_get(metrics_port, "/du"), None, "the port for metrics must not show names of keys");

    for args in [
        "user add root:pw",
        "user grant-role root root",
        "user add bob:pw",
        "role add reader",
        "role grant-permission reader read --prefix=true /r/b/",
        "user grant-role bob reader",
        "auth enable",
    ] {
        run_successfully(&server, args);
    }
    assert_eq!(common::http_get(server.client_port, "/du"), None, "anonymous clients must not see names of keys");
    assert!(run_successfully(&server, "--user=bob:pw du /r/b/").contains("/r/b/1"));
    let refused = run(&server, "--user=bob:pw du /r/");
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && error.contains("permission denied"), "{error}");
    assert!(run_successfully(&server, "--user=root:pw du").contains("/r/x%y"));
}
