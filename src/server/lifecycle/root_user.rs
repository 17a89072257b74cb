//! Enables authentication at the start (`--auth-root-password-file`), so that a new cluster never serves clients without
//! a login.

use actd_client::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
};
use actd_config::Config;
use actd_store::{
    auth::{self, ROOT},
    request,
};
use anyhow::{Context, ensure};

use super::RETRY_PAUSE;
use crate::node::{Caller, Error, Node};

/// Creates the user root and enables authentication, if a password is configured and authentication is disabled. The
/// password of an existing user does not change.
///
/// Several members may do this at the same time, and one may continue what another has begun. So each step accepts that
/// it was done before.
pub(crate) async fn enable_authentication(node: &Node, config: &Config) -> anyhow::Result<()> {
    let path = &config.auth_root_password_file;
    if path.is_empty() {
        return Ok(());
    }
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read the password of root in {path}"))?;
    let password = text.trim_end_matches(['\r', '\n']);
    ensure!(!password.is_empty(), "the file {path} (--auth-root-password-file) contains no password");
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
    Ok(())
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
