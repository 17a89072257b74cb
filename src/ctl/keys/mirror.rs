//! The command `make-mirror`: copies keys to another cluster, and keeps the copies up to date.

use std::time::Duration;

use actd_cli::{Command, Exit, Task, connect::Target, exit::write};
use actd_client::{
    Client,
    pb::{
        etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest},
        record::Event,
    },
};
use clap::Args;
use tokio::time::{MissedTickBehavior, interval};

use crate::{
    connect::{Call, name_and_password},
    keys::watch::end_reason,
    output::{decoded, decoded_event},
};

pub(crate) static MAKE_MIRROR: Command = Command::new(
    "make-mirror [options] <destination>",
    "Copies keys to another cluster, and keeps the copies up to date until it is stopped",
)
.remote(|| Task::with_flags(mirror));

#[derive(Args)]
struct MirrorFlags {
    /// only keys with this prefix
    prefix: String,
    /// replace --prefix with this prefix in the copies
    dest_prefix: Option<String>,
    /// remove --prefix from the copied keys
    no_dest_prefix: bool,
    /// copy only changes from this revision on, without the keys that already exist
    rev: i64,
    /// maximum number of changes in one transaction
    #[arg(default_value = "128")]
    max_txn_ops: u64,
    /// file with the client's TLS certificate for the destination
    dest_cert: String,
    /// file with the private key of --dest-cert
    dest_key: String,
    /// file with the CA certificates that verify the destination
    dest_cacert: String,
    /// connect to the destination without TLS
    #[arg(default_value = "true")]
    dest_insecure_transport: bool,
    #[arg(help = "name[:password] at the destination")]
    dest_user: String,
    /// password at the destination
    dest_password: String,
}

/// Number of keys that one request reads while [`Mirror::copy`] copies all keys.
const KEYS_PER_PAGE: i64 = 1000;
/// Interval at which the number of copied changes is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

struct Mirror {
    source: Client,
    destination: Client,
    prefix: Vec<u8>,
    /// Replaces `prefix` in the keys of the copies.
    new_prefix: Vec<u8>,
    txn_ops_max: usize,
    /// Number of puts and deletes that have been written to the destination.
    copied: u64,
}

async fn mirror(call: Call, flags: MirrorFlags) -> Result<(), Exit> {
    let given = &call.given;
    given.expect_args(1, "make-mirror takes one destination argument")?;
    if flags.dest_prefix.is_some() && flags.no_dest_prefix {
        let text = "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
        return Err(Exit::bad_args(text));
    }
    let destination = Target {
        endpoints: vec![given.arg(0)],
        cert: flags.dest_cert.clone(),
        key: flags.dest_key.clone(),
        cacert: flags.dest_cacert.clone(),
        insecure_transport: flags.dest_insecure_transport,
        user: name_and_password(&flags.dest_user, &flags.dest_password, "Destination Password: ")?,
        ..Target::default()
    };
    let (prefix, new_prefix) = (flags.prefix.as_str(), flags.dest_prefix.as_deref().unwrap_or_default());
    let new_prefix = if new_prefix.is_empty() && !flags.no_dest_prefix { prefix } else { new_prefix };
    let mut mirror = Mirror {
        source: call.client().await?,
        destination: call.client_of(destination).await?,
        prefix: prefix.as_bytes().to_vec(),
        new_prefix: new_prefix.as_bytes().to_vec(),
        txn_ops_max: usize::try_from(flags.max_txn_ops).unwrap_or(usize::MAX).max(1),
        copied: 0,
    };
    let next_revision = match flags.rev {
        0 | 1 => mirror.copy().await? + 1,
        revision => revision,
    };
    mirror.follow(next_revision).await
}

impl Mirror {
    fn mirrored_key(&self, key: &[u8]) -> Vec<u8> {
        [&self.new_prefix, key.strip_prefix(&self.prefix[..]).unwrap_or(key)].concat()
    }

    /// Copies all keys as they are at the current revision. Returns this revision.
    async fn copy(&mut self) -> Result<i64, Exit> {
        let mut request = RangeRequest::prefix(&self.prefix).with_limit(KEYS_PER_PAGE);
        loop {
            let page = self.source.range(request.clone()).await?;
            if request.revision == 0 {
                request.revision = page.header.as_ref().map_or(0, |header| header.revision);
            }
            for kv in page.kvs.iter().map(decoded) {
                self.destination.put(self.mirrored_key(&kv.key), &kv.value).await?;
                self.copied += 1;
                request.key = [&kv.key[..], &[0]].concat().into();
            }
            if !page.more {
                return Ok(request.revision);
            }
        }
    }

    /// Copies all changes from `start_revision` on. Returns only after an error.
    async fn follow(&mut self, start_revision: i64) -> Result<(), Exit> {
        let mut watch =
            self.source.watch_responses(WatchCreateRequest::prefix(&self.prefix).from_revision(start_revision));
        let mut report_timer = interval(REPORT_INTERVAL);
        report_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        report_timer.reset();
        loop {
            tokio::select! {
                response = watch.next() => {
                    let response = response?;
                    end_reason(&response).map_or(Ok(()), |reason| Err(Exit::failed(reason)))?;
                    self.apply(&Vec::from_iter(response.events.iter().map(decoded_event))).await?;
                }
                _ = report_timer.tick() => write(format!("{}\n", self.copied))?,
            }
        }
    }

    /// Writes the changes to the destination, with one transaction per revision. A revision with more than
    /// `txn_ops_max` changes is split.
    async fn apply(&mut self, events: &[Event]) -> Result<(), Exit> {
        let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        for events in
            events.chunk_by(|a, b| revision(a) == revision(b)).flat_map(|events| events.chunks(self.txn_ops_max))
        {
            let success: Vec<RequestOp> = events.iter().map(|event| self.mirrored_op(event)).collect();
            self.copied += success.len() as u64;
            self.destination.txn(TxnRequest { success, ..Default::default() }).await?;
        }
        Ok(())
    }

    fn mirrored_op(&self, event: &Event) -> RequestOp {
        let kv = event.kv.clone().unwrap_or_default();
        let key = self.mirrored_key(&kv.key).into();
        if event.is_delete() {
            DeleteRangeRequest { key, ..Default::default() }.into()
        } else {
            PutRequest { key, value: kv.value, ..Default::default() }.into()
        }
    }
}
