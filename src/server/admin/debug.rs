//! `/debug/vars`: the state of the process as JSON.

use actd_kit::{
    logs::secrets,
    web::{self, Response},
};
use actd_replica::raft;
use serde_json::{Map, Value, json};

use crate::node::Node;

pub(crate) async fn vars(node: &Node) -> Response {
    let descriptor_limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(0);
    let mut vars = vec![
        ("cmdline", json!(secrets::command_line())),
        ("file_descriptor_limit", json!(descriptor_limit)),
        ("memstats", json!({ "Sys": resident_bytes() })),
    ];
    if let Ok(raft) = node.local.inspect_raft().await {
        vars.push(("raft.status", raft_status_json(&raft, node.local.view().load().applied_index)));
    }
    // One variable per line, as in Go.
    let lines: Vec<String> = vars.iter().map(|(name, value)| format!("{}: {value}", json!(name))).collect();
    web::ok("application/json; charset=utf-8", format!("{{\n{}\n}}\n", lines.join(",\n")))
}

fn raft_status_json(raft: &raft::Inspection, applied: u64) -> Value {
    let hex = |id: u64| format!("{id:x}");
    let entry = |p: &raft::Progress| (hex(p.id), json!({ "match": p.matched, "next": p.next, "state": p.state }));
    let progress: Map<String, Value> = raft.progress.iter().map(entry).collect();
    json!({
        "id": hex(raft.id),
        "term": raft.term,
        "vote": hex(raft.vote),
        "commit": raft.commit,
        "lead": hex(raft.leader),
        "raftState": raft.role,
        "applied": applied,
        "progress": progress,
        "leadtransferee": hex(raft.transferee),
    })
}

/// Returns the size of the physical memory that this process uses, or 0 if `/proc` is not available.
pub(crate) fn resident_bytes() -> u64 {
    // This file has the size in kB. Other files in `/proc` have it in pages, and the size of a page depends on the
    // system.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB")?.trim().parse().ok());
    size.unwrap_or(0) * 1024
}
