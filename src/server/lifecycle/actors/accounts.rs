//! Starts the actor `accounts` on a server, and carries out its effects.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::admin::limits::Kind;
use actd_config::{self as config, Config};
use actd_control::membership::json_file;
use actd_control::{
    accounts::{
        Accounts,
        audit::Filter,
        authors::{Change, Files},
        budgets::ALL_OWNERS,
        core::{AccountsCore, Control, Effect, Message, Queues, Search},
        limits_in_force::{Difference, Limits, local::Local},
        owners::Owners,
    },
    monitor::incidents::Event,
};
use actd_kit::{
    actor::{
        Environment, Mailbox, Registry, Worker,
        placement::ActorThreads,
        timers::unix_time,
        tuning::{Setting, Tuning},
    },
    disk::{RealDisk, replace_file},
    logs::{RotatingFile, Rotation},
};
use actd_store::{
    apply::{self, ApplySender},
    auth::{Logins, ROOT, TokenProvider},
    cluster::Members,
    watch_hub::HubClient,
};
use anyhow::{Context, anyhow};
use serde_json::{Value, json};

use crate::node::{Caller, Handles, LocalMember, Node, actors::find_peer};

/// In the directory `member`.
const LIMITS_FILE: &str = "limits.json";

/// What the actor needs besides the node, which needs the handle of the actor first.
pub(crate) struct Unstarted {
    mailbox: Mailbox<Message, Control>,
    queues: Queues,
    audit_file: Option<RotatingFile>,
}

struct ServerEnvironment {
    local: Arc<LocalMember>,
    hubs: Vec<HubClient>,
    registry: Registry,
    /// The members by whose names the limits of single peers were assigned.
    members: RefCell<Members>,
    logins: Arc<Logins>,
    apply: ApplySender,
    limits_path: PathBuf,
    /// Empty while a job uses the files, and if they could not be opened.
    author_files: Cell<Option<Files>>,
    /// Empty while a job uses the file, and without `--audit-log`.
    audit_file: Cell<Option<RotatingFile>>,
    audit_worker: Worker,
    limits_worker: Worker,
    authors_worker: Worker,
    computing_worker: Worker,
}

pub(crate) fn open(config: &Config, handles: &Handles) -> anyhow::Result<(Arc<Accounts>, Unstarted)> {
    let (audit_file, filter) = open_audit_log(config)?.unzip();
    let audit = filter.map(|filter| (filter, handles.metrics.control.audit_dropped.clone()));
    let owners = Owners::new(config.trusted_proxy_addresses().map_err(|e| anyhow!(e))?);
    let (accounts, mailbox, queues) = Accounts::new(owners, audit);
    Ok((Arc::new(accounts), Unstarted { mailbox, queues, audit_file }))
}

/// Applies the limits, and starts the actor.
pub(crate) fn start(
    actor_threads: &mut ActorThreads,
    config: &Config,
    handles: &Handles,
    node: &Node,
    Unstarted { mailbox, queues, audit_file }: Unstarted,
    file: Tuning,
    apply: ApplySender,
) -> anyhow::Result<()> {
    let local = &node.local;
    // The log may be a pipe that nobody reads, so the stop of the member waits for it only for a limited time.
    let audit_worker = if audit_file.is_some() { Worker::with_thread("audit-log")? } else { Worker::default() };
    let limits_path = config.member_path().join(LIMITS_FILE);
    let view = handles.view.clone();
    let cluster = view.load().limits.clone();
    let mut own_limits = read_local_limits(&limits_path);
    own_limits.begin_trials(&cluster.records, Some(unix_time()));
    let ignores_stored = config.ignore_stored_limits;
    let limits = Limits {
        member: config.name.clone(),
        ignores_stored,
        file,
        cluster,
        local: own_limits,
        counted_at: Some(Instant::now()),
    };
    if ignores_stored {
        tracing::warn!("this member ignores the limits set with `actdctl limit`, because of --ignore-stored-limits");
    }
    for (setting, value) in limits.values() {
        tracing::info!(%setting, value = setting.format(value), "a limit differs from its default");
    }
    let (members, connections) = (view.clone(), local.member_connections().clone());
    let peers = move || members.load().members.iter().map(|member| connections.report(member.id).limits).collect();
    let core = AccountsCore::new(queues, view, Box::new(peers), local.accounts().budgets.clone(), limits);
    let environment = ServerEnvironment {
        local: local.clone(),
        hubs: node.watches.hubs.clone(),
        registry: handles.registry.clone(),
        members: RefCell::default(),
        logins: handles.logins.clone(),
        apply,
        limits_path,
        author_files: Cell::new(open_authors(&config.member_path().join("authors"))),
        audit_file: Cell::new(audit_file),
        audit_worker,
        limits_worker: Worker::default(),
        authors_worker: Worker::default(),
        computing_worker: Worker::default(),
    };
    environment.apply_limits();
    actor_threads.start(mailbox, environment, move || core);
    Ok(())
}

impl ServerEnvironment {
    fn apply_limits(&self) {
        let Accounts { budgets, prefixes, .. } = &**self.local.accounts();
        self.limit_actors();
        self.limit_owners();
        prefixes.set_budgets(&budgets.current().prefixes);
    }

    fn limit_owners(&self) {
        let Accounts { budgets, owners, .. } = &**self.local.accounts();
        let (budgets, view) = (budgets.current(), self.local.view().load());
        // Without authentication, a name proves no role.
        let has_exemptions = budgets.owners.0.contains_key(ALL_OWNERS) && view.auth.is_enabled();
        let root_users = if has_exemptions { view.auth.root_users().collect() } else { BTreeSet::new() };
        owners.set_budgets(&budgets.owners, root_users);
    }

    fn limit_actors(&self) {
        let members = self.local.view().load().members.clone();
        let for_registry = |(setting, value): (Setting, u64)| {
            if setting.is_of_one_peer() {
                Some((Setting { name: find_peer(&setting.name, &members)?, ..setting }, value))
            } else {
                Some((setting, value))
            }
        };
        let values = self.local.accounts().budgets.limits().values();
        self.registry.set_limits(values.into_iter().filter_map(for_registry).collect());
        self.members.replace(members);
    }

    async fn remove_expired_tokens(&self) {
        /// The applier needs about a millisecond for these. Requests go on in between.
        const TOKENS_PER_MESSAGE: usize = 1000;
        const PAUSE: Duration = Duration::from_millis(10);
        // Without this check, an idle member would start a thread each time.
        if !matches!(&self.logins.tokens, TokenProvider::Simple(tokens) if !tokens.is_empty()) {
            return;
        }
        let logins = self.logins.clone();
        let find = move || match &logins.tokens {
            TokenProvider::Simple(tokens) => tokens.find_expired(Instant::now()),
            _ => Vec::new(),
        };
        for expired in self.computing_worker.run(find).await.chunks(TOKENS_PER_MESSAGE) {
            self.apply.control(apply::Control::RemoveTokens(expired.to_vec()));
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn report(&self, Difference { setting, old, new, author, member }: Difference) {
        let [old, new] = [old, new].map(|value| self.registry.format(&setting, value));
        let place = member.map(|member| format!(" on {member}")).unwrap_or_default();
        let old_value = format!(" (was {old})");
        let text = format!("Limit changed{place}: {setting} is {new}{old_value}");
        let public_text = match setting.kind {
            Kind::Actor | Kind::Gate => text.clone(),
            Kind::Owner | Kind::Prefix => {
                format!("Limit changed{place}: {} of a budget is {new}{old_value}", setting.key)
            }
        };
        let text = format!("{text}, by {author}");
        self.local.monitor().report(Event::Setting { text, public_text, old_value });
        let (kind, name) = (setting.kind.to_string(), setting.name);
        tracing::info!(kind, name, setting = setting.key, old, new, author, "changed a setting at runtime");
    }
}

impl Environment<AccountsCore> for ServerEnvironment {
    async fn run(&self, effect: Effect) -> Message {
        match effect {
            Effect::Propose(change) => {
                let _ = self.local.change_limits(&Caller::MEMBER, ROOT, change).await;
                Message::Proposed
            }
            Effect::Read(count) => Message::Read(count, self.local.linearizable_view(&Caller::MEMBER).await.ok()),
            Effect::SaveLimits(local, time) => {
                let path = self.limits_path.clone();
                Message::LimitsSaved(self.limits_worker.run(move || save_limits(&path, &local, time)).await)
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
                let dropped = self.local.metrics().control.audit_dropped.clone();
                let Some(mut file) = self.audit_file.take() else {
                    dropped.increment(lines.records.len() as u64);
                    return Message::AuditWritten(Err("an earlier write has not finished".to_owned()));
                };
                let write = move || {
                    let errors = lines.records.iter().filter_map(|line| file.write(&line.text, line.unix_time).err());
                    (errors.inspect(|_| dropped.increment(1)).last(), file)
                };
                let (last_error, file) = self.audit_worker.run(write).await;
                self.audit_file.set(Some(file));
                Message::AuditWritten(last_error.map_or(Ok(()), |e| Err(e.to_string())))
            }
            Effect::SampleOwners => {
                self.local.accounts().owners.sample(Instant::now());
                Message::Done
            }
            Effect::UpdatePrefixes => {
                let samples: Vec<_> = self.hubs.iter().map(HubClient::watcher_sample).collect();
                let watchers = samples.iter().flat_map(|sample| sample.keys.iter().map(|key| (&**key, sample.weight)));
                self.local.accounts().prefixes.update(Instant::now(), watchers);
                Message::Done
            }
            Effect::LimitNewPeersAndUsers => {
                self.limit_owners();
                if !self.members.borrow().is_same(&self.local.view().load().members) {
                    self.limit_actors();
                }
                Message::Done
            }
            Effect::TidyMetrics => {
                let metrics = self.local.metrics().clone();
                self.computing_worker.run(move || metrics.run_upkeep()).await;
                Message::Done
            }
            Effect::RemoveExpiredTokens => {
                self.remove_expired_tokens().await;
                Message::Done
            }
        }
    }
}

pub(crate) fn read_limits_file(config: &Config) -> anyhow::Result<Tuning> {
    read_tuning(&config.limits_file, config::parse_limits_file)
}

/// Returns the limits in the configuration file, followed by those in `--limits-file`.
pub(crate) fn read_files_again(config: &Config) -> anyhow::Result<Tuning> {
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

/// The file is missing until the first change. A damaged file is kept under another name.
fn read_local_limits(path: &Path) -> Local {
    fs::read(path).and_then(|content| decode_limits(&content)).unwrap_or_else(|e| {
        if e.kind() != io::ErrorKind::NotFound {
            let copy = path.with_extension("damaged");
            tracing::warn!(
                path = %path.display(),
                moved_to = fs::rename(path, &copy).ok().map(|()| copy.display().to_string()),
                "cannot read the limits of this member: {e}; set them again with `actdctl limit … --member`"
            );
        }
        Local::default()
    })
}

fn decode_limits(content: &[u8]) -> io::Result<Local> {
    let file: Value = serde_json::from_slice(content)?;
    if file["checksum"] != limits_checksum(&file["limits"]) {
        return Err(io::Error::other("the checksum is wrong"));
    }
    let mut local: Local = serde_json::from_value(file["limits"].clone())?;
    local.count_down(unix_time().saturating_sub(Duration::from_millis(file["saved_at_unix_ms"].as_u64().unwrap_or(0))));
    Ok(local)
}

fn limits_checksum(limits: &Value) -> Value {
    crc32c::crc32c(limits.to_string().as_bytes()).into()
}

fn save_limits(path: &Path, local: &Local, unix_time: Duration) -> Result<(), String> {
    let (limits, time) = (json!(local), unix_time.as_millis() as u64);
    let checksum = limits_checksum(&limits);
    let file = json!({ "checksum": checksum, "format": json_file::FORMAT, "limits": limits, "saved_at_unix_ms": time });
    replace_file(&RealDisk, path, format!("{file:#}").as_bytes())
        .map_err(|e| format!("cannot save the limits in {}, so a restart may lose a change: {e}", path.display()))
}

fn open_authors(path: &Path) -> Option<Files> {
    let warn = |e: &io::Error| {
        tracing::warn!(
            path = %path.display(),
            "cannot open the file that records who made each change, so `actdctl blame` will not show authors: {e}"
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
