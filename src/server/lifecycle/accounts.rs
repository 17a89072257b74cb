//! Starts the actor `accounts` on a server, and carries out its effects.

use std::{
    cell::Cell,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use actd_client::admin::limits::Kind;
use actd_config::{self as config, Config};
use actd_control::accounts::{
    Accounts,
    audit::Filter,
    authors::{Change, Files},
    budgets::PublishedBudgets,
    core::{Core, Effect, FETCH_TIMEOUT, Message, Peer, Search},
    limits::{
        Difference, Limits,
        stored::{Saved, Stored},
    },
    owners::Owners,
};
use actd_control::monitor::{self, incidents::Event};
use actd_kit::{
    actor::{Environment, Registry, Worker, placement::ActorThreads, timers::unix_time, tuning::Tuning},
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
use serde_json::Value;

use crate::node::limit_exchange::trusted_urls;

pub(crate) struct Wiring {
    pub budgets: Arc<PublishedBudgets>,
    pub member_id: u64,
    pub registry: Registry,
    pub monitor: Arc<monitor::Handle>,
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

/// Opens the files, applies the limits, and starts the actor.
pub(crate) fn start(
    actor_threads: &mut ActorThreads,
    config: &Config,
    wiring: Wiring,
    file_limits: Tuning,
) -> anyhow::Result<Arc<Accounts>> {
    let (audit_file, filter) = open_audit_log(config)?.unzip();
    // The log may be a pipe that nobody reads, so the stop of the member waits for it only for a limited time.
    let audit_worker =
        audit_file.as_ref().map_or_else(|| Ok(Worker::default()), |_| Worker::with_thread("audit-log"))?;
    let audit = filter.map(|filter| (filter, wiring.audit_dropped.clone()));
    let owners = Owners::new(config.trusted_proxy_addresses().map_err(|e| anyhow!(e))?);
    let budgets_path = config.member_path().join(BUDGETS_FILE);
    let limits = Limits {
        member: config.name.clone(),
        ignores_stored: config.ignore_stored_limits,
        verifies_members: config.peer_tls.has_certificate() && config.peer_tls.verifies_clients(),
        file: file_limits,
        stored: read_stored_limits(&budgets_path),
        counted_at: Some(Instant::now()),
    };
    if limits.ignores_stored {
        tracing::warn!("this member uses none of the limits of `actdctl limit`, because of --ignore-stored-limits");
    }

    let (accounts, inbox, queues) = Accounts::new(owners, wiring.budgets.clone(), audit);
    let (view, connections) = (wiring.view.clone(), wiring.member_connections.clone());
    let (own_id, verifies_members) = (wiring.member_id, limits.verifies_members);
    let peers = move || {
        let view = view.load();
        let peer = |member: &Member| {
            let urls = trusted_urls(&view, own_id, verifies_members, member).ok()?;
            Some(Peer { id: member.id, urls, budgets_version: connections.report(member.id).budgets_version })
        };
        view.members.iter().filter_map(peer).collect()
    };
    for (setting, value) in limits.values() {
        tracing::info!(%setting, value = setting.format(value), "a limit differs from its default");
    }
    let (accounts, core) = (Arc::new(accounts), Core::new(queues, Box::new(peers), wiring.budgets.clone(), limits));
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
    environment.apply_limits();
    actor_threads.start(inbox, environment, move || core);
    Ok(accounts)
}

impl ServerEnvironment {
    fn apply_limits(&self) {
        let Wiring { registry, budgets, .. } = &self.wiring;
        registry.set_limits(budgets.limits().values());
        self.accounts.prefixes.set_budgets(&budgets.current().prefixes);
        self.accounts.owners.set_budgets(budgets.current().owners.clone());
    }

    fn report(&self, Difference { setting, old, new, author, member }: Difference) {
        let [old, new] = [old, new].map(|value| self.wiring.registry.format(&setting, value));
        let place = member.map(|member| format!(" on {member}")).unwrap_or_default();
        let text = format!("Limit changed{place}: {setting} is {new} (was {old})");
        let public_text = match setting.kind {
            Kind::Actor | Kind::Gate => text.clone(),
            Kind::Owner | Kind::Prefix => {
                format!("Limit changed{place}: {} of a budget is {new} (was {old})", setting.key)
            }
        };
        let text = format!("{text}, by {author}");
        self.wiring.monitor.report(Event::Setting { text, public_text });
        let (kind, name) = (setting.kind.to_string(), setting.name);
        tracing::info!(kind, name, setting = setting.key, old, new, author, "changed a setting at runtime");
    }
}

impl Environment<Core> for ServerEnvironment {
    async fn run(&self, effect: Effect) -> Message {
        match effect {
            Effect::FetchLimits { member, urls } => {
                let Wiring { peer_client, member_connections, .. } = &self.wiring;
                let ask = |url| peer_client.budgets(url, member_connections.own_secret(), FETCH_TIMEOUT);
                Message::LimitsFetched { member, result: ask_member(&urls, ask).await.map_err(|e| e.to_string()) }
            }
            Effect::SaveLimits(saved) => {
                let path = self.budgets_path.clone();
                Message::LimitsSaved(self.budgets_worker.run(move || save_limits(&path, &saved)).await)
            }
            Effect::ApplyLimits(differences, reply) => {
                self.apply_limits();
                differences.into_iter().for_each(|difference| self.report(difference));
                let _ = reply.map(|reply| reply.send(Ok(())));
                Message::Done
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

pub(super) fn read_limits_file(config: &Config) -> anyhow::Result<Tuning> {
    read_tuning(&config.limits_file, config::parse_limits_file)
}

/// Returns the limits in the configuration file, followed by those in `--limits-file`.
pub(super) fn read_files_again(config: &Config) -> anyhow::Result<Tuning> {
    Ok([read_tuning(&config.config_file, config::parse_tuning)?, read_limits_file(config)?].concat())
}

fn read_tuning<E: ToString>(path: &str, parse: fn(&str) -> Result<Tuning, E>) -> anyhow::Result<Tuning> {
    if path.is_empty() {
        return Ok(Tuning::new());
    }
    let text = fs::read_to_string(path).map_err(|e| e.to_string());
    let tuning = text.and_then(|text| parse(&text).map_err(|e| e.to_string()));
    tuning.map_err(|e| anyhow!("cannot read the limits in {path}: {e}"))
}

/// Reads the stored limits. The file is missing until the first change. A damaged file is kept under another name.
fn read_stored_limits(path: &Path) -> Stored {
    match fs::read(path).and_then(|content| decode_limits(&content)) {
        Ok(saved) => return saved.into_stored(unix_time()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => {
            let copy = path.with_extension("damaged");
            tracing::warn!(
                path = %path.display(),
                moved_to = fs::rename(path, &copy).ok().map(|()| copy.display().to_string()),
                "cannot read the stored limits: {e}; this member takes those of the other members, if there are any"
            );
        }
    }
    Stored::default()
}

/// Verifies the checksum, because a damaged value would spread to all members. A file that a restore has created
/// has no checksum.
fn decode_limits(content: &[u8]) -> io::Result<Saved> {
    let file: Value = serde_json::from_slice(content)?;
    if file.get("checksum").is_some_and(|checksum| *checksum != limits_checksum(&file)) {
        return Err(io::Error::other("the checksum is wrong"));
    }
    Ok(serde_json::from_value(file)?)
}

fn limits_checksum(file: &Value) -> Value {
    crc32c::crc32c(file["budgets"].to_string().as_bytes()).into()
}

fn save_limits(path: &Path, saved: &Saved) -> Result<(), String> {
    let mut file = serde_json::to_value(saved).map_err(|e| e.to_string())?;
    file["checksum"] = limits_checksum(&file);
    let content = format!("{file:#}").into_bytes();
    replace_file(&RealDisk, path, &content).map_err(|e| format!("cannot save the limits in {}: {e}", path.display()))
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
