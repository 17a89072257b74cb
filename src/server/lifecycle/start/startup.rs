//! Steps that run once at the start of a member, after its actors have started.

use std::{sync::Arc, time::Duration};

use actd_client::admin::problems::{Problem, Severity};
use actd_config::Config;
use actd_control::membership::identity_file;
use actd_kit::actor::Worker;
use actd_store::{cluster::bootstrap, request};
use anyhow::anyhow;

use crate::node::{Error, Node};

/// Time limit for one attempt to publish this member's name and URLs.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(2);

/// Defragments the store if deleted rows occupy at least `--bootstrap-defrag-threshold-megabytes` on disk.
pub(crate) fn defragment_at_start(node: &Node, config: &Config) {
    if config.bootstrap_defrag_threshold_megabytes == 0 {
        return;
    }
    let threshold_bytes = config.bootstrap_defrag_threshold_megabytes.saturating_mul(1 << 20);
    let freeable_bytes = node.local.storage().load().dead_bytes();
    if freeable_bytes >= threshold_bytes {
        tracing::info!(freeable_bytes, threshold_bytes, "defragmenting the store in the background");
        node.maintenance.store_writer.defragment();
    } else {
        tracing::info!(freeable_bytes, threshold_bytes, "Skipping defragmentation");
    }
}

/// Waits briefly until the actors of a new sole member have created their first files. Test frameworks delete the data
/// directory right after the line that says that the member is ready. That fails if a new file appears meanwhile.
pub(crate) async fn wait_for_first_files(config: &Config) {
    const TIMEOUT: Duration = Duration::from_secs(1);
    let dir = config.member_path();
    let are_complete = move || {
        let exists = |file: &str| dir.join(file).exists();
        // This file exists from the start, but is replaced when the cluster has its random number.
        let has_identity = identity_file::read(&dir).is_ok_and(|saved| saved.is_some_and(|saved| saved.random != 0));
        has_identity && exists("store/APPLIED") && exists("incidents") && !exists("incidents.new")
    };
    let wait = async {
        while !Worker::default().run(are_complete.clone()).await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let _ = tokio::time::timeout(TIMEOUT, wait).await;
}

/// Publishes this member's name and client URLs. If it is the only member, also sets the cluster version. After each
/// start, these are the first entries that this member adds to the log.
pub(crate) async fn publish_name_and_urls(node: &Arc<Node>, config: &Config) -> anyhow::Result<()> {
    let member = node.local.settings().member_id;
    let urls: Vec<String> = config.advertise_client_urls.iter().map(ToString::to_string).collect();
    let attempt = || async {
        // Wait for a leader, and until all committed entries are applied, because they contain the member list.
        let raft = node.local.raft_status().until(|now| now.leader != 0).await;
        node.local.view().until(|view| view.applied_index >= raft.commit && view.members.get(member).is_some()).await;
        let oldest_release = node.members.oldest_release().await;
        node.local
            .propose_readable_by(oldest_release, None, bootstrap::publish_request(member, &config.name, &urls))
            .await
    };
    loop {
        // Retry after a timeout, because a forwarded proposal may be lost while members connect to each other.
        // Publishing twice does no harm.
        match tokio::time::timeout(PUBLISH_TIMEOUT, attempt()).await {
            Ok(Ok(_)) => break,
            Ok(Err(Error::Request(request::Error::Stopped))) => {
                return Err(anyhow!("stopped before the member could join its cluster"));
            }
            Ok(Err(e)) => {
                tracing::warn!("cannot register this member's name and client URLs in the cluster yet: {e}; retrying")
            }
            Err(_) => match node.health().worst_cause().filter(|worst| worst.severity == Severity::Critical) {
                Some(Problem { text, advice, .. }) => tracing::info!(advice, "not serving clients yet: {text}"),
                None => tracing::info!("not serving clients yet: waiting for a leader, or for this member to catch up"),
            },
        }
    }
    if let Some(term) = node.local.raft_status().term_if_only_member() {
        // A single member does not need the versions of others. It sets the cluster version before it serves clients,
        // so that every client sees this version.
        if let Err(e) = node.members.update_cluster_version(term).await {
            tracing::warn!("cannot set the cluster version yet: {e}; retrying");
        }
    }
    Ok(())
}
