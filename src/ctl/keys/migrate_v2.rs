//! The command `migrate-v2`: copies keys of the v2 API to the v3 API.

use std::collections::BTreeMap;

use actd_cli::{Command, Exit, Task, exit::write, http::get, names::printable};
use actd_client::{
    Client,
    pb::etcdserverpb::{
        Compare, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, response_op::Response,
    },
};
use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use crate::{connect::Call, output::decoded};

pub(crate) static MIGRATE_V2: Command = Command::new(
    "migrate-v2",
    "Copies v2 keys to the v3 API\n\nThe copies have the same names, and a lease instead of a TTL. Keys that exist in \
     the v3 API with a different value are listed and left unchanged. The v2 keys are not deleted. The first endpoint \
     must serve the v2 API (--enable-v2).\n\nFor example: migrate-v2 --prefix=/services --dry-run",
)
.remote(|| Task::with_flags(migrate));

#[derive(Args)]
struct MigrateFlags {
    /// directory of the v2 API to copy
    #[arg(default_value = "/")]
    prefix: String,
    /// only show what would be done
    dry_run: bool,
}

/// Maximum number of keys in one transaction.
const KEYS_PER_TXN: usize = 64;
/// Maximum number of bytes in one transaction. It is well below the size limit of a request.
const TXN_BYTES_MAX: usize = 512 << 10;

/// A node in a response of the v2 API.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Node {
    key: String,
    value: Option<String>,
    dir: bool,
    expiration: Option<String>,
    ttl: i64,
    nodes: Vec<Node>,
}

/// A response of the v2 API.
#[derive(Debug, Deserialize)]
struct Answer {
    node: Node,
}

#[derive(Debug, PartialEq, Eq)]
struct Key {
    name: String,
    value: String,
    /// Seconds until the key or a directory above it expires.
    ttl: Option<i64>,
}

/// Adds the keys in `node` to `keys`. `parent_ttl` is the shortest remaining time of the directories above `node`.
/// Returns the number of empty directories.
fn collect_keys(node: Node, parent_ttl: Option<i64>, keys: &mut Vec<Key>) -> usize {
    let own_ttl = node.expiration.map(|_| node.ttl.max(1));
    let ttl = own_ttl.into_iter().chain(parent_ttl).min();
    match node.value {
        Some(value) if !node.dir => {
            keys.push(Key { name: node.key, value, ttl });
            0
        }
        _ if node.nodes.is_empty() => 1,
        _ => node.nodes.into_iter().map(|node| collect_keys(node, ttl, keys)).sum(),
    }
}

/// Numbers of keys for the final message.
#[derive(Debug, Default)]
struct Report {
    copied: usize,
    /// How many of the copied keys have a lease.
    with_lease: usize,
    /// Keys that the v3 API already has with the same value.
    same: usize,
    /// Keys that the v3 API already has with another value.
    different: usize,
}

async fn migrate(call: Call, flags: MigrateFlags) -> Result<(), Exit> {
    let (given, target) = (&call.given, call.target().await?);
    given.expect_args(0, "migrate-v2 takes no arguments")?;
    let (prefix, is_dry_run) = (flags.prefix.trim_matches('/'), flags.dry_run);
    let names = prefix.split('/').filter(|name| !name.is_empty());
    let path: String = names.map(|name| format!("/{}", utf8_percent_encode(name, NON_ALPHANUMERIC))).collect();
    // The parameter `hidden` makes actd also return hidden keys, whose names begin with `_`. etcd ignores this
    // parameter and leaves hidden keys out.
    let path = format!("/v2/keys{path}?recursive=true&sorted=true&quorum=true&hidden=true");
    let client = call.client_of(target.clone()).await?.with_timeout(call.timeout());
    let body = get(call.timeout(), &target, Some(&client), &path).await?;
    let mut json = serde_json::Deserializer::from_slice(&body);
    // Subdirectories are nested JSON objects. Deep directories would exceed the parser's limit for nested objects.
    json.disable_recursion_limit();
    let answer = Answer::deserialize(&mut json);
    let answer = answer.map_err(|e| Exit::failed(format!("cannot read the v2 keys: {e}")))?;
    let mut keys = Vec::new();
    let empty_dirs = collect_keys(answer.node, None, &mut keys);
    let (mut report, mut leases) = (Report::default(), BTreeMap::new());
    let mut remaining = &keys[..];
    while !remaining.is_empty() {
        let mut bytes = 0;
        let fits_in_txn = |key: &&Key| {
            bytes += key.name.len() + key.value.len();
            bytes <= TXN_BYTES_MAX
        };
        let count = remaining.iter().take(KEYS_PER_TXN).take_while(fits_in_txn).count().max(1);
        let (next, rest) = remaining.split_at(count);
        copy_keys(&client, next, &mut leases, is_dry_run, &mut report).await?;
        remaining = rest;
    }
    let Report { copied, with_lease, same, different } = report;
    let heading = if is_dry_run { "Keys that would be copied" } else { "Copied keys" };
    let text = format!(
        "{heading}: {copied}, with a lease: {with_lease}. Keys that already exist with the same value: {same}, with a \
         different one: {different}. Empty directories, which the v3 API does not have: {empty_dirs}.\n"
    );
    write(text)?;
    if different > 0 { Err(Exit::failed("some keys were not copied")) } else { Ok(()) }
}

/// Copies those `keys` that the v3 API does not have yet, or only counts them in a dry run. `leases` maps a TTL to the
/// lease of all copies with this TTL.
async fn copy_keys(
    client: &Client,
    keys: &[Key],
    leases: &mut BTreeMap<i64, i64>,
    is_dry_run: bool,
    report: &mut Report,
) -> Result<(), Exit> {
    loop {
        let read = |key: &Key| RequestOp::from(RangeRequest::from(&key.name));
        let reads = TxnRequest { success: keys.iter().map(read).collect(), ..Default::default() };
        let found = client.txn(reads).await?.responses;
        let (mut missing, mut same, mut different) = (Vec::new(), 0, Vec::new());
        for (key, found) in keys.iter().zip(found) {
            let Some(Response::ResponseRange(found)) = found.response else { continue };
            match found.kvs.first().map(decoded) {
                None => missing.push(key),
                Some(kv) if kv.value == key.value.as_bytes() => same += 1,
                Some(_) => different.push(&key.name),
            }
        }
        let mut txn = TxnRequest::default();
        for key in &missing {
            let lease = match key.ttl {
                Some(ttl) if !is_dry_run => match leases.get(&ttl) {
                    Some(lease) => *lease,
                    None => {
                        let lease = client.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?.id;
                        leases.insert(ttl, lease);
                        lease
                    }
                },
                _ => 0,
            };
            txn.compare.push(Compare::is_missing(&key.name));
            txn.success.push(PutRequest::new(&key.name, &key.value).with_lease(lease).into());
        }
        // If another client has created one of the missing keys since the read above, the transaction fails. In this
        // case, read the keys again.
        if !is_dry_run && !missing.is_empty() && !client.txn(txn).await?.succeeded {
            continue;
        }
        for name in &different {
            write(format!("{} exists with a different value\n", printable(name)))?;
        }
        report.copied += missing.len();
        report.with_lease += missing.iter().filter(|key| key.ttl.is_some()).count();
        report.same += same;
        report.different += different.len();
        return Ok(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_expire_no_later_than_their_directory() {
        let text = r#"{"key":"/a","dir":true,"expiration":"…","ttl":50,"nodes":[
            {"key":"/a/b","value":"1"}, {"key":"/a/c","value":"2","expiration":"…","ttl":70},
            {"key":"/a/d","value":"","expiration":"…","ttl":0}, {"key":"/a/e","dir":true}]}"#;
        let mut keys = Vec::new();
        assert_eq!(collect_keys(serde_json::from_str(text).unwrap(), None, &mut keys), 1);
        let found: Vec<_> = keys.iter().map(|key| (&*key.name, &*key.value, key.ttl)).collect();
        assert_eq!(found, [("/a/b", "1", Some(50)), ("/a/c", "2", Some(50)), ("/a/d", "", Some(1))]);
    }
}
