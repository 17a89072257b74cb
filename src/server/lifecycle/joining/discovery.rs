//! Gets the initial members from the discovery service, which is another etcd cluster. `cluster::discovery` interprets
//! the data.
//!
//! After a temporary failure, the member tries again without limit, because it may start before the service does, or
//! while the service restarts. If an operator must fix the problem, the member exits. It also exits if a user is
//! configured and the login fails, even if the reason is temporary.

use std::time::Duration;

use actd_client::{
    Client, Options,
    pb::{
        etcdserverpb::{RangeRequest, WatchCreateRequest},
        record::KeyValue,
    },
    prefix_end,
    tls::{self, Connector},
};
use actd_config::Discovery;
use actd_store::cluster::{
    bootstrap::InitialCluster,
    discovery,
    discovery::{DiscoveryKeys, Registrations},
};
use tokio::time::sleep;

/// Maximum number of times that the pause between retries is doubled.
const DOUBLINGS_MAX: u32 = 8;

/// Why an attempt to join through the discovery service failed.
#[derive(Debug)]
enum Failure {
    Temporary(String),
    Permanent(String),
}

impl From<discovery::Error> for Failure {
    fn from(error: discovery::Error) -> Self {
        Self::Permanent(error.to_string())
    }
}

impl From<actd_client::Error> for Failure {
    fn from(error: actd_client::Error) -> Self {
        Self::Temporary(error.to_string())
    }
}

/// Registers this member as `registration` (`name=url`) and waits until all members are registered.
pub(crate) async fn join(
    settings: &Discovery,
    keys: DiscoveryKeys,
    registration: &str,
) -> Result<InitialCluster, String> {
    let client = Client::new(options(settings)?).map_err(|e| e.to_string())?;
    // If a user is configured, log in first. A failed login is never retried, whether the password is wrong or the
    // service cannot be reached.
    client.with_timeout(settings.dial_timeout.if_positive()).log_in().await.map_err(|e| e.to_string())?;
    let client = client.with_timeout(Some(settings.request_timeout.to_std()));
    let mut joining = DiscoveryJoin { client, keys, registration, registered: false, failures: 0 };
    loop {
        match joining.try_join().await {
            Ok(cluster) => return Ok(cluster),
            Err(Failure::Permanent(reason)) => return Err(reason),
            Err(Failure::Temporary(reason)) => {
                joining.failures += 1;
                let wait = Duration::from_secs(1 << joining.failures.min(DOUBLINGS_MAX));
                tracing::warn!(reason, retry_in = ?wait, "cannot join through the discovery service yet; retrying");
                sleep(wait).await;
            }
        }
    }
}

fn options(settings: &Discovery) -> Result<Options, String> {
    let mut options = Options::from(&settings.endpoints);
    options.user = user(settings);
    options.pings =
        settings.keepalive_time.if_positive().map(|interval| (interval, settings.keepalive_timeout.to_std()));
    if let Some(limit) = settings.dial_timeout.if_positive() {
        options.connect_timeout = limit;
    }
    let files = [&settings.cert, &settings.key, &settings.cacert];
    let wants_tls = !settings.insecure_transport || settings.insecure_skip_tls_verify;
    if wants_tls || files.into_iter().any(|file| !file.is_empty()) {
        let tls = tls::Settings {
            cert_file: settings.cert.clone(),
            key_file: settings.key.clone(),
            trusted_ca_file: settings.cacert.clone(),
            insecure_skip_verify: settings.insecure_skip_tls_verify,
            ..tls::Settings::default()
        };
        let connector = Connector::new(&tls).map_err(|e| format!("TLS for the discovery service: {e}"))?;
        options.tls = Some(connector.for_grpc());
    }
    Ok(options)
}

/// Returns the user name and the password. `--discovery-user` can contain both as `name:password`.
fn user(settings: &Discovery) -> Option<(String, String)> {
    let (name, password) = match settings.user.split_once(':') {
        Some(both) if settings.password.is_empty() => both,
        _ => (&settings.user[..], &settings.password[..]),
    };
    (!name.is_empty() && !password.is_empty()).then(|| (name.to_owned(), password.to_owned()))
}

struct DiscoveryJoin<'a> {
    client: Client,
    keys: DiscoveryKeys,
    registration: &'a str,
    registered: bool,
    /// Number of consecutive failed attempts.
    failures: u32,
}

impl DiscoveryJoin<'_> {
    async fn try_join(&mut self) -> Result<InitialCluster, Failure> {
        let (mut registrations, mut revision) = self.fetch_registrations().await?;
        if !self.registered {
            self.client.put(&self.keys.own_key, self.registration).await?;
            self.registered = true;
            tracing::info!(key = self.keys.own_key, value = self.registration, "registered with the discovery service");
            // Another member may have registered first and completed the cluster.
            (registrations, revision) = self.fetch_registrations().await?;
        }
        self.wait_until_complete(&mut registrations, revision).await?;
        let cluster = registrations.initial_cluster()?;
        tracing::info!(initial_cluster = %cluster, "all members are registered with the discovery service");
        Ok(cluster)
    }

    /// Returns the registered members and the revision of this list. Fails if the cluster is complete without this
    /// member.
    async fn fetch_registrations(&mut self) -> Result<(Registrations, i64), Failure> {
        let (size, _) = self.range(&self.keys.size_key, Vec::new()).await?;
        let size = discovery::parse_size(size.first().map(|kv| &kv.value[..]))?;
        let members = &self.keys.members_prefix;
        let (members, revision) = self.range(members, prefix_end(members.as_bytes())).await?;
        self.failures = 0;
        let mut registrations = Registrations::new(self.keys.clone(), size);
        for member in &members {
            add_registration(&mut registrations, member);
        }
        registrations.check_own_membership()?;
        Ok((registrations, revision))
    }

    /// Returns the keys from `key` to `end`, and the current revision. If `end` is empty, reads only `key`.
    async fn range(&self, key: &str, end: Vec<u8>) -> Result<(Vec<KeyValue>, i64), Failure> {
        let range = RangeRequest { key: key.to_owned().into(), range_end: end.into(), ..Default::default() };
        let response = self.client.range(range).await?;
        let kvs = response.kvs.iter().map(|kv| kv.decode_record()).collect::<Result<_, _>>();
        let kvs = kvs.map_err(|e| Failure::Temporary(format!("invalid response: {e}")))?;
        Ok((kvs, response.header.map_or(0, |header| header.revision)))
    }

    /// Watches the registrations until the cluster is complete. There is no time limit. `revision` is the revision of
    /// the given registrations.
    async fn wait_until_complete(&self, registrations: &mut Registrations, revision: i64) -> Result<(), Failure> {
        if registrations.is_complete() {
            return Ok(());
        }
        tracing::info!(
            found = registrations.count(),
            needed = registrations.cluster_size(),
            "waiting for members to register with the discovery service"
        );
        let members = WatchCreateRequest::prefix(&self.keys.members_prefix).from_revision(revision + 1);
        let mut changes = self.client.watch(members).await?;
        while !registrations.is_complete()
            && let Some(change) = changes.try_next().await?
        {
            if let Some(member) = change.value {
                add_registration(registrations, &member);
            }
        }
        Ok(())
    }
}

fn add_registration(registrations: &mut Registrations, kv: &KeyValue) {
    let key = String::from_utf8_lossy(&kv.key);
    match registrations.add(&kv.key, &kv.value, kv.create_revision) {
        Ok(()) => {
            let value = String::from_utf8_lossy(&kv.value);
            tracing::info!(%key, %value, "found a member through the discovery service");
        }
        Err(reason) => tracing::warn!(%key, "{reason}"),
    }
}

#[cfg(test)]
mod tests {
    use actd_config::Config;

    use super::*;

    #[test]
    fn the_user_setting_can_contain_the_password() {
        let user = |name: &str, password: &str| {
            user(&Discovery { user: name.into(), password: password.into(), ..Config::default().discovery })
        };
        let login = |name: &str, password: &str| Some((name.to_owned(), password.to_owned()));
        assert_eq!(user("a:b:c", ""), login("a", "b:c"));
        assert_eq!(user("a", "b"), login("a", "b"));
        assert_eq!(user("a:b", "c"), login("a:b", "c"));
        assert_eq!(user("a", ""), None);
        assert_eq!(user("", "b"), None);
    }

    #[test]
    fn each_tls_flag_alone_enables_tls() {
        let uses_tls = |change: fn(&mut Discovery)| {
            let mut settings = Config::default().discovery;
            settings.endpoints = vec!["h:1".to_owned()];
            change(&mut settings);
            // The file `f` does not exist, so `options` fails if it uses TLS.
            options(&settings).map_or(true, |options| options.tls.is_some())
        };
        assert!(!uses_tls(|_| {}));
        let changes: [fn(&mut Discovery); 5] = [
            |s| s.cert = "f".into(),
            |s| s.key = "f".into(),
            |s| s.cacert = "f".into(),
            |s| s.insecure_transport = false,
            |s| s.insecure_skip_tls_verify = true,
        ];
        assert!(changes.into_iter().all(uses_tls));
    }
}
