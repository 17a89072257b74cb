//! What a member does with `--auth-root-password-file`.
//!
//! - It enables authentication at its start, so that a new cluster never serves clients without a login.
//! - It joins through the client port of the others if their peer port refuses it, because it has no certificate or
//!   because they run etcd. It logs in as root, and makes the calls of `member remove`, `add` and `promote`. Anybody
//!   can claim to be a member, so only the hosts in `--initial-cluster` and the pods of its StatefulSet get the
//!   password.

use std::time::Duration;

use actd_client::{
    Client, Options,
    pb::etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, MemberAddRequest,
        MemberPromoteRequest, MemberRemoveRequest,
    },
    tls::{self, Connector},
};
use actd_config::Config;
use actd_kit::go::Url;
use actd_replica::{discovery::kubernetes::pod_number, peer::client};
use actd_store::{
    auth::{self, ROOT},
    cluster::Member,
    request,
};
use anyhow::{Context, ensure};
use futures_util::TryFutureExt;

use super::join;
use crate::{
    lifecycle::RETRY_PAUSE,
    node::{Caller, Error, Node},
};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct Root {
    password: String,
    /// Other members are expected to accept this member's certificate for clients, and to have the same authority.
    tls: tls::Settings,
    config: Config,
}

impl Root {
    /// The file is read only once, because it can be a pipe.
    pub(crate) fn read(config: &Config, tls: &tls::Settings) -> anyhow::Result<Option<Self>> {
        let path = &config.auth_root_password_file;
        if path.is_empty() {
            return Ok(None);
        }
        let text =
            std::fs::read_to_string(path).with_context(|| format!("cannot read the root password from {path}"))?;
        let password = text.trim_end_matches(['\r', '\n']).to_owned();
        ensure!(!password.is_empty(), "the file {path} (--auth-root-password-file) contains no password");
        Ok(Some(Self { password, tls: tls.clone(), config: config.clone() }))
    }

    /// Returns whether root can do what a peer port has refused with this error.
    pub(crate) fn can_help(error: &client::Error) -> bool {
        matches!(error, client::Error::Unsupported { .. } | client::Error::NeedsCertificate { .. })
    }

    /// Adds this member as a learner. `lost_id` is the member that had its URLs.
    pub(crate) async fn add(&self, members: &[Member], lost_id: Option<u64>) -> anyhow::Result<()> {
        let peer_urls = join::advertised_peer_urls(&self.config);
        self.call(members, async |client| {
            if let Some(id) = lost_id {
                client.member_remove(MemberRemoveRequest { id }).await?;
                tracing::warn!("this member has lost its data; removed its old ID {id:x}");
            }
            client.member_add(MemberAddRequest { peer_urls, is_learner: true }).await
        })
        .await
    }

    pub(crate) async fn promote(&self, members: &[Member], id: u64) -> anyhow::Result<()> {
        self.call(members, async |client| client.member_promote(MemberPromoteRequest { id }).await).await
    }

    fn may_get_password(&self, url: &Url) -> bool {
        let Config { name, discovery_kubernetes, initial_advertise_peer_urls: own, advertise_client_urls, .. } =
            &self.config;
        let has_host = |named: &str| Url::parse(named).is_ok_and(|named| named.host() == url.host());
        let is_named = join::initial_cluster(&self.config).is_ok_and(|initial| initial.urls().any(has_host));
        let peer_urls = own.iter().map(|own| own.with_host(url.host()).to_string()).collect();
        let pod =
            pod_number(&Member { peer_urls, ..Member::default() }, name, &join::advertised_peer_urls(&self.config));
        (is_named || *discovery_kubernetes && pod.is_some())
            && (url.is_secure() || !advertise_client_urls.iter().all(Url::is_secure))
    }

    /// Pauses after a failure, because each login costs the other member a check of the password.
    async fn call<T>(
        &self,
        members: &[Member],
        call: impl AsyncFnOnce(Client) -> Result<T, actd_client::Error>,
    ) -> anyhow::Result<()> {
        let own_urls = join::advertised_peer_urls(&self.config);
        let others = members.iter().filter(|m| !m.is_learner && !m.peer_urls.iter().any(|url| own_urls.contains(url)));
        let urls = others.flat_map(|member| member.client_urls.clone());
        let urls: Vec<_> = urls.filter(|url| Url::parse(url).is_ok_and(|url| self.may_get_password(&url))).collect();
        ensure!(
            !urls.is_empty(),
            "none of the other members' client URLs has a host listed in --initial-cluster; use `actdctl member add`"
        );
        let tls = self.tls.has_certificate().then(|| Connector::new(&self.tls)).transpose()?.map(Connector::for_grpc);
        let options = Options { tls, user: Some((ROOT.to_owned(), self.password.clone())), ..urls.into() };
        let client = Client::new(options)?.with_timeout(Some(CALL_TIMEOUT));
        let result = client.log_in().and_then(|()| call(client.clone())).await;
        if result.is_err() {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok(result.map(drop)?)
    }
}

/// Creates the user root and enables authentication, if a password is configured and authentication is disabled. The
/// password of an existing user does not change.
///
/// Several members may do this at the same time, and one may continue what another has begun. So each step accepts that
/// it was done before.
pub(crate) async fn enable_authentication(node: &Node, root: Option<&Root>) {
    let Some(Root { password, .. }) = root else { return };
    while !node.local.view().load().auth.is_enabled() {
        match create_root_and_enable(node, password).await {
            Ok(()) => tracing::info!("authentication is enabled"),
            Err(Error::Request(request::Error::Stopped)) => break,
            Err(e) => {
                tracing::warn!("cannot enable authentication yet: {e}; retrying");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

async fn create_root_and_enable(node: &Node, password: &str) -> Result<(), Error> {
    let (users, caller, root) = (&node.users, &Caller::MEMBER, ROOT.to_owned());
    unless_exists(users.role_add(caller, AuthRoleAddRequest { name: root.clone() }).await)?;
    let user = AuthUserAddRequest { name: root.clone(), password: password.to_owned(), ..Default::default() };
    unless_exists(users.user_add(caller, user).await)?;
    users.user_grant_role(caller, AuthUserGrantRoleRequest { user: root.clone(), role: root }).await?;
    users.auth_enable(caller, AuthEnableRequest {}).await.map(drop)
}

fn unless_exists<T>(result: Result<T, Error>) -> Result<(), Error> {
    match result {
        Err(Error::Request(request::Error::Auth(auth::Error::RoleExists | auth::Error::UserExists))) => Ok(()),
        result => result.map(drop),
    }
}
