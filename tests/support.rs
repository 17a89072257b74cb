//! Helpers for the tests of several folders. Those that the benches need, too, are in the crate `common`.

use std::{
    fs,
    net::Ipv4Addr,
    path::Path,
    process::{Command, Output},
};

use actd_client::{
    admin::limits::{LimitReport, parse_size},
    pb::etcdserverpb::StatusRequest,
};
use common::{Client, Server, eventually_async};
use serde_json::Value;

pub const OTHER_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
pub const STARTED_TRANSACTIONS: &str =
    r#"grpc_server_started_total{grpc_method="Txn",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;

pub fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

/// Runs `actdctl` with `args`, which are separated by spaces.
pub fn run(server: &Server, args: &str) -> Output {
    let mut tool = Command::new(common::actdctl());
    tool.args(["--endpoints", &server.endpoint()]).args(args.split(' ')).output().expect("run the tool")
}

/// Like [`run`], but fails if the command fails. Returns its output.
pub fn run_successfully(server: &Server, args: &str) -> String {
    let output = run(server, args);
    assert!(output.status.success(), "{args}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Adds the users `root` and `alice`, who may use all keys, and enables authentication.
pub fn enable_auth(server: &Server) {
    for args in [
        "user add root:pw",
        "user grant-role root root",
        "user add alice:pw",
        "role add all",
        "role grant-permission all readwrite --prefix=true /",
        "user grant-role alice all",
        "auth enable",
    ] {
        run_successfully(server, args);
    }
}

/// Returns the JSON of an endpoint.
pub fn get_json(server: &Server, path: &str) -> Value {
    serde_json::from_str(&common::http_get(server.client_port, path).expect("the endpoint exists")).expect("JSON")
}

/// Returns the budgets of the kind `owner` or `prefix` that are in force, such as `{ "/a/": { "keys": "5" } }`.
pub fn budgets(server: &Server, kind: &str) -> Value {
    let report: LimitReport = serde_json::from_value(get_json(server, "/limits")).expect("a report of the limits");
    let mut budgets = serde_json::json!({});
    for limit in report.limits {
        if limit.kind.to_string() == kind && limit.is_in_force && limit.value != "default" {
            budgets[&limit.name][&limit.setting] = limit.value.into();
        }
    }
    budgets
}

/// Returns how many `keys` or `bytes` a prefix has. It must have a budget for them. Sizes are rounded.
pub fn used_of_budget(server: &Server, prefix: &str, setting: &str) -> usize {
    let report: LimitReport = serde_json::from_value(get_json(server, "/limits")).expect("a report of the limits");
    let limit = report.limits.into_iter().find(|limit| limit.name == prefix && limit.setting == setting);
    let used = limit.expect("the prefix has this budget").used.expect("the budget shows its use");
    parse_size(&used).expect("a number or a size") as usize
}

/// Waits until a number in the state of the gate `proposals` is at least `min`. Other tasks run in the meantime.
pub async fn wait_for_proposals(server: &Server, field: &str, min: u64) {
    eventually_async(async || {
        (get_json(server, "/gates/proposals")[field].as_u64() >= Some(min))
            .then_some(())
            .ok_or_else(|| format!("{field} stays below {min}"))
    })
    .await;
}

/// Returns the names of the authors of the changes below a prefix, the newest first.
pub fn authors(server: &Server, prefix: &str) -> Vec<String> {
    let blame = get_json(server, &format!("/blame?key={prefix}&prefix=true"));
    let changes = blame["changes"].as_array().expect("a list");
    changes.iter().map(|change| change["by"].as_str().unwrap_or("?").to_owned()).collect()
}

/// Waits until the file `applied` in `data_dir` has the index that the member of `client` has applied. That takes a
/// moment.
pub async fn wait_until_applied_is_recorded(client: &mut Client, data_dir: &Path) {
    let applied = client.maintenance.status(StatusRequest {}).await.expect("a status").into_inner().raft_applied_index;
    let recorded =
        |store: fs::DirEntry| Some(u64::from_le_bytes(*fs::read(store.path().join("applied")).ok()?.first_chunk()?));
    let stores = || fs::read_dir(data_dir.join("member/store")).expect("list the stores").flatten();
    eventually_async(async || stores().filter_map(recorded).any(|index| index >= applied)).await;
}

/// Runs `actdctl doctor` and returns its output.
pub fn doctor(server: &Server, flags: &str) -> String {
    String::from_utf8_lossy(&run(server, &format!("{flags}doctor")).stdout).into_owned()
}

/// Makes two tests of an `async fn` that takes the path of a server: one with actd, and one with etcd. Further
/// arguments are those of `tokio::test`.
macro_rules! with_actd_and_etcd {
    ($test:ident $(, $($runtime:tt)*)?) => {
        mod $test {
            #[tokio::test($($($runtime)*)?)]
            async fn with_actd() {
                super::$test(&common::server_under_test()).await;
            }

            #[tokio::test($($($runtime)*)?)]
            #[ignore = "needs root or other programs"]
            async fn with_etcd() {
                super::$test(&common::tool("etcd")).await;
            }
        }
    };
}
pub(crate) use with_actd_and_etcd;

/// Returns the state of a knob as `/actors` shows it, or null if the member does not answer.
pub fn knob(port: u16, key: &str) -> Value {
    let report: Value =
        common::http_get(port, "/actors").and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
    report["knobs"].as_array().into_iter().flatten().find(|knob| knob["setting"] == key).cloned().unwrap_or_default()
}
