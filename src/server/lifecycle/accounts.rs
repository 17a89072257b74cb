//! Starts the actor `accounts` on a server, and carries out its effects.

use std::{
    cell::Cell,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use actd_control::accounts::{
    Accounts,
    audit::Filter,
    authors::{Change, Files},
    budgets::{PublishedBudgets, Saved},
    core::{Core, Effect, FETCH_TIMEOUT, Message, Peer, Search},
    owners::Owners,
};
use actd_kit::{
    actor::{Environment, Worker, placement::ActorThreads, timers::unix_time},
    disk::{RealDisk, replace_file},
    logs::{RotatingFile, Rotation},
};
use actd_replica::{
    backup::BUDGETS_FILE,
    peer::{
        MemberConnections,
        client::{Client, ask_member},
    },
};
use actd_store::{
    apply::ViewCell,
    auth::{Logins, TokenProvider},
    cluster::Member,
};
use anyhow::{Context, anyhow};
use metrics::Counter;

use crate::config::Config;

pub(crate) struct Wiring {
    pub budgets: Arc<PublishedBudgets>,
    pub view: ViewCell,
    pub member_connections: Arc<dyn MemberConnections>,
    pub peer_client: Client,
    pub logins: Arc<Logins>,
    /// Counts the events that are missing in the audit log.
    pub audit_dropped: Counter,
}

struct ServerEnvironment {
    accounts: Arc<Accounts>,
    wiring: Wiring,
    budgets_path: PathBuf,
    /// Empty while a job uses the files, and if they could not be opened.
    author_files: Cell<Option<Files>>,
    /// Empty while a job uses the file, and without `--audit-log`.
    audit_file: Cell<Option<RotatingFile>>,
    audit_worker: Worker,
    budgets_worker: Worker,
    authors_worker: Worker,
    tokens_worker: Worker,
}

/// Opens the files, applies the budgets of the configuration, and starts the actor.
pub(crate) fn start(
    actor_threads: &mut ActorThreads,
    config: &Config,
    wiring: Wiring,
) -> anyhow::Result<Arc<Accounts>> {
    let (audit_file, filter) = open_audit_log(config)?.unzip();
    // The log may be a pipe that nobody reads, so the stop of the member waits for it only for a limited time.
    let audit_worker =
        audit_file.as_ref().map_or_else(|| Ok(Worker::default()), |_| Worker::with_thread("audit-log"))?;
    let audit = filter.map(|filter| (filter, wiring.audit_dropped.clone()));
    let owners = Owners::new(config.trusted_proxy_addresses().map_err(|e| anyhow!(e))?);
    let budgets_path = config.member_path().join(BUDGETS_FILE);
    let mut saved = read_budgets(&budgets_path);
    if let Some(new) = saved.configured(&config.tuning, unix_time()).map_err(|e| anyhow!(e))? {
        save_budgets(&budgets_path, &new).map_err(|e| anyhow!(e))?;
        saved = new;
    }
    owners.set_budgets(saved.budgets.owners.clone());

    let (accounts, inbox, queues) = Accounts::new(owners, wiring.budgets.clone(), audit);
    accounts.prefixes.set_budgets(&saved.budgets.prefixes);
    let (view, connections) = (wiring.view.clone(), wiring.member_connections.clone());
    let peers = move || {
        let peer = |member: &Member| Peer {
            id: member.id,
            urls: member.peer_urls.clone(),
            budgets_version: connections.report(member.id).budgets_version,
        };
        view.load().members.iter().map(peer).collect()
    };
    let (accounts, core) = (Arc::new(accounts), Core::new(queues, Box::new(peers), wiring.budgets.clone(), saved));
    let environment = ServerEnvironment {
        accounts: accounts.clone(),
        wiring,
        budgets_path,
        author_files: Cell::new(open_authors(&config.member_path().join("authors"))),
        audit_file: Cell::new(audit_file),
        audit_worker,
        budgets_worker: Worker::default(),
        authors_worker: Worker::default(),
        tokens_worker: Worker::default(),
    };
    actor_threads.start(inbox, environment, move || core);
    Ok(accounts)
}

impl Environment<Core> for ServerEnvironment {
    async fn run(&self, effect: Effect) -> Message {
        match effect {
            Effect::FetchBudgets { member, urls } => {
                let Wiring { peer_client, member_connections, .. } = &self.wiring;
                let ask = |url| peer_client.budgets(url, member_connections.own_secret(), FETCH_TIMEOUT);
                Message::BudgetsFetched { member, result: ask_member(&urls, ask).await.map_err(|e| e.to_string()) }
            }
            Effect::SaveBudgets(saved) => {
                let (path, accounts) = (self.budgets_path.clone(), self.accounts.clone());
                let save = move || {
                    save_budgets(&path, &saved).map(|()| {
                        accounts.prefixes.set_budgets(&saved.budgets.prefixes);
                        accounts.owners.set_budgets(saved.budgets.owners);
                    })
                };
                Message::BudgetsSaved(self.budgets_worker.run(save).await)
            }
            Effect::SaveAuthors(changes, search) => {
                let mut files = self.author_files.take();
                let save = move || (save_authors(files.as_mut(), &changes.records, search), files);
                let (result, files) = self.authors_worker.run(save).await;
                self.author_files.set(files);
                Message::AuthorsSaved(result.map_err(|e| e.to_string()))
            }
            Effect::WriteAudit(lines) => {
                let Some(mut file) = self.audit_file.take() else {
                    self.wiring.audit_dropped.increment(lines.records.len() as u64);
                    return Message::AuditWritten(Err("an earlier write has not ended".to_owned()));
                };
                let dropped = self.wiring.audit_dropped.clone();
                let write = move || {
                    let errors = lines.records.iter().filter_map(|(time, line)| file.write(line, *time).err());
                    (errors.inspect(|_| dropped.increment(1)).last(), file)
                };
                let (last_error, file) = self.audit_worker.run(write).await;
                self.audit_file.set(Some(file));
                Message::AuditWritten(last_error.map_or(Ok(()), |e| Err(e.to_string())))
            }
            Effect::SampleOwners => {
                self.accounts.owners.sample(Instant::now());
                Message::Done
            }
            Effect::RemoveExpiredTokens => {
                let logins = self.wiring.logins.clone();
                // Without this check, an idle member would start a thread each time.
                if matches!(&logins.tokens, TokenProvider::Simple(tokens) if !tokens.is_empty()) {
                    let remove = move || {
                        if let TokenProvider::Simple(tokens) = &logins.tokens {
                            tokens.remove_expired(Instant::now());
                        }
                    };
                    self.tokens_worker.run(remove).await;
                }
                Message::Done
            }
        }
    }
}

/// The file is created at the first change.
fn read_budgets(path: &Path) -> Saved {
    let read = fs::read(path).and_then(|content| serde_json::from_slice(&content).map_err(io::Error::other));
    read.unwrap_or_else(|e| {
        if e.kind() != io::ErrorKind::NotFound {
            tracing::warn!(path = %path.display(), "cannot read the budgets, so there are none: {e}");
        }
        Saved::default()
    })
}

fn save_budgets(path: &Path, saved: &Saved) -> Result<(), String> {
    let content = serde_json::to_vec_pretty(saved).map_err(|e| e.to_string())?;
    replace_file(&RealDisk, path, &content)
        .map_err(|e| format!("cannot save the budgets in {}: {e}", path.display()))?;
    tracing::info!(version = saved.budgets.version, "the budgets of owners and prefixes have changed");
    Ok(())
}

fn open_authors(path: &Path) -> Option<Files> {
    let warn = |e: &io::Error| {
        tracing::warn!(
            path = %path.display(),
            "cannot open the file with the authors of changes, so `actdctl blame` will not know them: {e}"
        );
    };
    Files::open(path).inspect_err(warn).ok()
}

fn save_authors(mut files: Option<&mut Files>, changes: &[Change], search: Option<Search>) -> io::Result<()> {
    let result = files.as_mut().map_or(Ok(()), |files| files.save(changes));
    if let Some(Search { revisions, reply, permit: _permit }) = search {
        let _ = reply.send(files.map_or_else(Vec::new, |files| files.find(&revisions)));
    }
    result
}

/// Returns `None` without `--audit-log`.
fn open_audit_log(config: &Config) -> anyhow::Result<Option<(RotatingFile, Filter)>> {
    if config.audit_log.is_empty() {
        return Ok(None);
    }
    let rotation = Rotation::parse(&config.log_rotation_config_json).map_err(|e| anyhow!(e))?;
    let file = RotatingFile::open(Path::new(&config.audit_log), rotation)
        .with_context(|| format!("cannot open the audit log {}", config.audit_log))?;
    let filter = Filter {
        users: config.audit_log_users.iter().cloned().collect(),
        prefixes: config.audit_log_prefixes.clone(),
        hashes_keys: config.audit_log_hash_keys,
    };
    Ok(Some((file, filter)))
}
