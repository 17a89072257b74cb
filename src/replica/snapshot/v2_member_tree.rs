//! Encodes the members as the JSON tree of etcd's v2 store, for snapshots that are sent to members with etcd 3.6 or
//! older.
//!
//! Such members crash if they cannot parse the tree, and versions up to 3.5 read the member list from it.

use actd_store::cluster::{Member, Members, ids};
use serde_json::{Map, Value, json};

/// Number of slots for recent events in the tree. Older members use the slots as a ring buffer. Here all slots are
/// empty.
const EVENT_CAPACITY: usize = 1000;

/// Encodes the members and the cluster version as the JSON tree of etcd's v2 store.
pub fn encode(members: &Members) -> Vec<u8> {
    let member_dirs = members.iter().map(|member| (ids::hex(member.id), member_dir(member))).collect();
    let removed_nodes = members.removed_ids().map(|id| {
        let path = format!("/0/removed_members/{}", ids::hex(id));
        (ids::hex(id), leaf_node(&path, ""))
    });
    let mut cluster_nodes = Map::new();
    cluster_nodes.insert("members".to_owned(), dir_node("/0/members", member_dirs));
    cluster_nodes.insert("removed_members".to_owned(), dir_node("/0/removed_members", removed_nodes.collect()));
    if let Some(version) = members.cluster_version() {
        cluster_nodes.insert("version".to_owned(), leaf_node("/0/version", &version.to_string()));
    }
    let top =
        Map::from_iter([("0".to_owned(), dir_node("/0", cluster_nodes)), ("1".to_owned(), dir_node("/1", Map::new()))]);
    let member_tree = json!({
        "Root": dir_node("/", top),
        "WatcherHub": {"EventHistory": {
            "Queue": {
                "Events": vec![Value::Null; EVENT_CAPACITY],
                "Size": 0,
                "Front": 0,
                "Back": 0,
                "Capacity": EVENT_CAPACITY,
            },
            "StartIndex": 0,
            "LastIndex": 0,
        }},
        "CurrentIndex": 0,
        "Stats": empty_stats(),
        "CurrentVersion": 2,
    });
    member_tree.to_string().into_bytes()
}

fn member_dir(member: &Member) -> Value {
    let path = format!("/0/members/{}", ids::hex(member.id));
    let mut raft = json!({"peerURLs": member.peer_urls});
    if member.is_learner {
        raft["isLearner"] = Value::Bool(true);
    }
    let mut children = Map::new();
    if member.is_started() {
        let attributes = json!({"name": member.name, "clientURLs": member.client_urls});
        children.insert("attributes".to_owned(), leaf_node(&format!("{path}/attributes"), &attributes.to_string()));
    }
    children.insert("raftAttributes".to_owned(), leaf_node(&format!("{path}/raftAttributes"), &raft.to_string()));
    dir_node(&path, children)
}

fn dir_node(path: &str, children: Map<String, Value>) -> Value {
    tree_node(path, "", Value::Object(children))
}

fn leaf_node(path: &str, value: &str) -> Value {
    tree_node(path, value, Value::Null)
}

fn tree_node(path: &str, value: &str, children: Value) -> Value {
    json!({
        "Path": path,
        "CreatedIndex": 0,
        "ModifiedIndex": 0,
        "ExpireTime": "0001-01-01T00:00:00Z",
        "Value": value,
        "Children": children,
    })
}

fn empty_stats() -> Value {
    let operations = ["gets", "sets", "delete", "update", "create", "compareAndSwap", "compareAndDelete"];
    let outcomes = operations.iter().flat_map(|name| [format!("{name}Success"), format!("{name}Fail")]);
    let others = ["expireCount", "watchers"].map(str::to_owned);
    Value::Object(outcomes.chain(others).map(|name| (name, Value::from(0))).collect())
}

#[cfg(test)]
mod tests {
    use actd_store::{cluster::Change, storage::WriteBatch};

    use super::*;

    #[test]
    fn tree_has_the_layout_that_older_members_expect() {
        let mut members = Members::default();
        let mut batch = WriteBatch::default();
        let add = |id, is_learner, name: &str| {
            let peer_urls = vec![format!("http://h:{id}")];
            Change::Add(Member { id, peer_urls, is_learner, name: name.to_owned(), ..Member::default() })
        };
        for change in [add(0xa1, false, "one"), add(0xa2, true, ""), add(0xa3, false, "gone"), Change::Remove(0xa3)] {
            members.apply(change, 1, &mut batch).unwrap();
        }
        let member_tree: Value = serde_json::from_slice(&encode(&members)).unwrap();
        let cluster_nodes = &member_tree["Root"]["Children"]["0"]["Children"];
        let value_of =
            |id: &str, name: &str| cluster_nodes["members"]["Children"][id]["Children"][name]["Value"].clone();
        assert_eq!(value_of("a1", "raftAttributes"), r#"{"peerURLs":["http://h:161"]}"#);
        assert_eq!(value_of("a1", "attributes"), r#"{"clientURLs":[],"name":"one"}"#);
        assert_eq!(value_of("a2", "raftAttributes"), r#"{"isLearner":true,"peerURLs":["http://h:162"]}"#);
        assert_eq!(value_of("a2", "attributes"), Value::Null, "not started");
        assert_eq!(cluster_nodes["removed_members"]["Children"]["a3"]["Value"], "");
        assert_eq!(
            member_tree["WatcherHub"]["EventHistory"]["Queue"]["Events"].as_array().unwrap().len(),
            EVENT_CAPACITY
        );
        assert_eq!(member_tree["Stats"].as_object().unwrap().len(), 16);
    }
}
