//! What a member does with `--auth-root-password-file`.
//!
//! - It enables authentication at its start, so that a new cluster never serves clients without a login.
//! - It joins through the client port of the others if their peer port refuses it, because it has no certificate or because
//!   they run etcd. It logs in as root, and makes the calls of `member remove`, `add` and `promote`.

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
use actd_replica::peer::client;
use actd_store::{
    auth::{self, ROOT},
    request,
};
use anyhow::{Context, ensure};
use futures_util::TryFutureExt;

use super::RETRY_PAUSE;
use crate::node::{Caller, Error, Invalid, Node};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct Root {
    password: String,
    /// Other members are expected to accept this member's certificate for clients, and to have the same authority.
    tls: tls::Settings,
}

impl Root {
    /// The file is read only once, because it can be a pipe.
    pub(crate) fn read(config: &Config, tls: &tls::Settings) -> anyhow::Result<Option<Self>> {
        let path = &config.auth_root_password_file;
        if path.is_empty() {
            return Ok(None);
        }
        let text =
            std::fs::read_to_string(path).with_context(|| format!("cannot read the password of root in {path}"))?;
        let password = text.trim_end_matches(['\r', '\n']).to_owned();
        ensure!(!password.is_empty(), "the file {path} (--auth-root-password-file) contains no password");
        Ok(Some(Self { password, tls: tls.clone() }))
    }

    /// Returns whether root can do what a peer port has refused with this error.
    pub(crate) fn can_help(error: &client::Error) -> bool {
        matches!(error, client::Error::Unsupported { .. })
            || error.to_string().ends_with(&Invalid::MemberWithoutCertificate.to_string())
    }

    /// Adds a learner. `lost_id` is the member that had its URLs.
    pub(crate) async fn add(
        &self,
        urls: Vec<String>,
        lost_id: Option<u64>,
        peer_urls: Vec<String>,
    ) -> anyhow::Result<()> {
        self.call(urls, async |client| {
            if let Some(id) = lost_id {
                client.member_remove(MemberRemoveRequest { id }).await?;
                tracing::warn!("this member has lost its data; removed its old id {id:x}");
            }
            client.member_add(MemberAddRequest { peer_urls, is_learner: true }).await
        })
        .await
    }

    pub(crate) async fn promote(&self, urls: Vec<String>, id: u64) -> anyhow::Result<()> {
        self.call(urls, async |client| client.member_promote(MemberPromoteRequest { id }).await).await
    }

    /// Pauses after a failure, because each login costs the other member a check of the password.
    async fn call<T>(
        &self,
        urls: Vec<String>,
        call: impl AsyncFnOnce(Client) -> Result<T, actd_client::Error>,
    ) -> anyhow::Result<()> {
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
    while !node.replica.view().load().auth.is_enabled() {
        match create_root_and_enable(node, password).await {
            Ok(()) => tracing::info!("authentication is enabled"),
            Err(Error::Request(request::Error::Stopped)) => break,
            Err(e) => {
                tracing::warn!("cannot enable authentication yet: {e}; trying again");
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
