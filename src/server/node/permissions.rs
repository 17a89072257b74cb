//! Identifies the user of a call, and checks permissions.
//!
//! The log entry of a write contains the user. The applier checks whether this user may write, so that all members
//! agree. The permissions for all other calls are checked here, with the same view that the response is read from.

use std::{sync::Arc, time::Instant};

use actd_control::accounts::owners::ConnectionOwner;
use actd_kit::actor::{Owner, timers::unix_time};
use actd_store::{
    apply::View,
    auth::{self, Access, User},
    watch_hub::MayRead,
};

use super::{Caller, Error, LocalMember};
use crate::admission::budgets;

impl LocalMember {
    /// Determines the user of a call. All clients are anonymous while authentication is disabled.
    pub(super) async fn user(&self, caller: &Caller) -> Result<User, Error> {
        if caller.is_member {
            return Ok(User::Member);
        }
        if !self.view.load().auth.is_enabled() {
            return Ok(User::Anonymous);
        }
        let Some(token) = &caller.token else { return Ok(certificate_user(caller)) };
        if let Some(user) = self.token_user(token)? {
            return Ok(user);
        }
        self.linearizable_view(&caller.as_member()).await?;
        Ok(self.token_user(token)?.ok_or(auth::Error::InvalidToken)?)
    }

    /// Returns the user of a token. Returns `None` if another member may have issued the token, and this member has not
    /// applied the login yet. The token can then be checked after a read round.
    fn token_user(&self, token: &str) -> Result<Option<User>, auth::Error> {
        let token = token.strip_prefix("Bearer ").unwrap_or(token);
        let view = self.view.load();
        let tokens = &self.logins.tokens;
        match tokens.user(token, &view.auth, Instant::now(), unix_time().as_secs()) {
            Ok(user) => Ok(Some(user)),
            Err(_) if tokens.may_be_newer(token, view.applied_index) => Ok(None),
            Err(e) => {
                tracing::debug!("rejected a client's token: {e}");
                Err(e)
            }
        }
    }

    /// Returns the owner of a call. `token` and `forwarded_for` are from the headers of the call. `token` must be
    /// `None` while authentication is disabled.
    pub fn owner(&self, connection: &ConnectionOwner, token: Option<&str>, forwarded_for: Option<&str>) -> Owner {
        connection.of_request(&self.accounts.owners, token, forwarded_for, |token| match self.token_user(token) {
            Ok(Some(User::Named { name, .. })) => Some(name),
            _ => None,
        })
    }

    /// Fails if the token of a call is invalid. Linearizable reads check this first, so that forged tokens start no
    /// read round. A token that another member may have issued is not rejected yet.
    pub(super) fn reject_invalid_token(&self, caller: &Caller) -> Result<(), Error> {
        if let Some(token) = &caller.token
            && self.view.load().auth.is_enabled()
        {
            self.token_user(token)?;
        }
        Ok(())
    }

    /// Checks a permission with the newest view of this member. Reads use [`Self::checked_view`] instead, so that they
    /// read from the same view in which their permission was checked.
    pub(crate) async fn check_permission(
        &self,
        caller: &Caller,
        check: impl FnOnce(Access) -> Result<(), auth::Error>,
    ) -> Result<(), Error> {
        let user = self.user(caller).await?;
        let view = self.view.load();
        Ok(check(view.auth.access(&user, &view.leases))?)
    }

    /// Fails if authentication is enabled and the caller is anonymous. Used for calls that every user may make.
    pub(crate) async fn require_user(&self, caller: &Caller) -> Result<(), Error> {
        self.check_permission(caller, |access| access.check_logged_in()).await
    }

    /// Fails if authentication is enabled and the caller does not have the role `root`.
    pub(crate) async fn require_root(&self, caller: &Caller) -> Result<(), Error> {
        self.check_permission(caller, |access| access.check_root()).await
    }

    /// Like [`Self::require_root`], but also returns the name of the user.
    pub(crate) async fn root_name(&self, caller: &Caller) -> Result<String, Error> {
        self.require_root(caller).await?;
        Ok(match self.user(caller).await? {
            User::Named { name, .. } => name.to_string(),
            User::Anonymous | User::Member => "somebody".to_owned(),
        })
    }

    /// Returns a function that checks whether the caller may read a range. A watch calls it again whenever users
    /// or roles change, and keeps its user even if the token of the user expires.
    pub(crate) async fn read_permission(&self, caller: &Caller) -> MayRead {
        let user = match self.user(caller).await {
            Ok(User::Member) => User::Member,
            Ok(User::Named { name, .. }) => User::Named { name, revision: None },
            // If authentication is enabled later, the watch belongs to the user in the certificate.
            Ok(User::Anonymous) | Err(_) => certificate_user(caller),
        };
        Box::new(move |view, range| view.auth.access(&user, &view.leases).check_read(range.key, range.end).is_ok())
    }

    /// Fails if the caller lacks the permission to watch the range from `key` to `range_end`.
    pub(crate) async fn check_watch(&self, caller: &Caller, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        self.check_permission(caller, |access| access.check_read(key, range_end)).await
    }

    pub(super) async fn check_renewal(&self, caller: &Caller, lease: i64) -> Result<(), Error> {
        self.check_permission(caller, |access| access.check_renewal(lease)).await
    }

    /// Returns a view for a read, like [`Self::view_for`]. Fails if `check` finds that the caller lacks the permission.
    pub(crate) async fn checked_view(
        &self,
        caller: &Caller,
        serializable: bool,
        check: impl Fn(Access) -> Result<(), auth::Error>,
    ) -> Result<Arc<View>, Error> {
        if !serializable {
            self.reject_invalid_token(caller)?;
        }
        budgets::wait(budgets::take_of_owner(self, caller, 0)?).await;
        let view = self.view_for(caller, serializable).await?;
        if !view.auth.is_enabled() {
            return Ok(view);
        }
        let user = self.user(caller).await?;
        // Load a newer view, because the user may have been created after the view from `view_for`.
        let view = self.view.load_full();
        check(view.auth.access(&user, &view.leases))?;
        Ok(view)
    }

    /// Checks a caller that has passed [`Self::checked_view`] with a newer view, as if its call had only just arrived.
    /// Meanwhile, authentication may have been enabled, or the caller may have lost its token or its role.
    pub(super) fn check_again(
        &self,
        caller: &Caller,
        view: &View,
        check: impl FnOnce(Access) -> Result<(), auth::Error>,
    ) -> Result<(), Error> {
        if caller.is_member || !view.auth.is_enabled() {
            return Ok(());
        }
        let user = match &caller.token {
            Some(token) => self.token_user(token)?.ok_or(auth::Error::InvalidToken)?,
            None => certificate_user(caller),
        };
        Ok(check(view.auth.access(&user, &view.leases))?)
    }
}

fn certificate_user(caller: &Caller) -> User {
    match &caller.certificate_name {
        Some(name) => User::Named { name: name.clone(), revision: None },
        None => User::Anonymous,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use actd_client::pb::etcdserverpb::{AuthUserAddRequest, AuthUserGrantRoleRequest, AuthUserListRequest};
    use actd_replica::raft::Input;
    use actd_store::{
        auth::{ROOT, TokenChange},
        storage::WriteBatch,
    };

    use super::*;
    use crate::node::test_support::test_node;

    /// Enables authentication, with the user root.
    pub(in crate::node) fn enable_authentication(local: &LocalMember) {
        let view = View::clone(&local.view.load());
        let mut auth = view.auth.clone();
        let add = AuthUserAddRequest { name: ROOT.into(), ..Default::default() };
        let grant = AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
        let batch = &mut WriteBatch::default();
        auth.add_user(&add, 1, batch).unwrap();
        auth.grant_role(&grant, batch).unwrap();
        auth.enable(batch).unwrap();
        local.view.publish(Arc::new(View { auth, applied_index: 9, ..view }));
    }

    #[tokio::test]
    async fn a_certificate_counts_if_authentication_is_enabled_while_leases_are_listed() {
        let dir = tempfile::tempdir().unwrap();
        let (node, _) = test_node(dir.path());
        let (expirer, mailbox) = actd_store::lease_expirer::mailbox();
        let leases = crate::node::lease::Leases::new(node.local.clone(), expirer);
        let mut caller = Caller::client(1);
        caller.certificate_name = Some(ROOT.into());
        let mut list = std::pin::pin!(leases.lease_leases(&caller, Default::default()));
        assert!(futures_util::FutureExt::now_or_never(&mut list).is_none());
        enable_authentication(&node.local);
        drop(mailbox.try_recv());
        assert_eq!(list.await.map(drop), Ok(()));
    }

    // Reference: semantics.md
    #[tokio::test]
    async fn a_token_takes_precedence_over_a_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let (node, mailbox) = test_node(dir.path());
        let caller = |token: Option<&str>, certificate: Option<&str>| {
            let mut caller = Caller::client(1);
            caller.token = token.map(str::to_owned);
            caller.certificate_name = certificate.map(Arc::from);
            caller
        };
        assert_eq!(node.local.user(&caller(Some("x"), Some("x"))).await.unwrap(), User::Anonymous, "auth is disabled");

        enable_authentication(&node.local);
        let issued = TokenChange::Issued { token: "abc.7".into(), user: "alice".into() };
        node.local.logins.tokens.update(&[issued], Instant::now());
        let named = |name: &str| User::Named { name: name.into(), revision: None };
        let invalid = Error::from(auth::Error::InvalidToken);
        for (token, certificate, expected) in [
            (None, None, Ok(User::Anonymous)),
            (None, Some("bob"), Ok(named("bob"))),
            (Some("abc.7"), Some("bob"), Ok(named("alice"))),
            (Some("Bearer abc.7"), None, Ok(named("alice"))),
            (Some("x"), Some("bob"), Err(invalid.clone())),
            (Some("xyz.7"), None, Err(invalid)),
        ] {
            assert_eq!(node.local.user(&caller(token, certificate)).await, expected, "{token:?} {certificate:?}");
        }
        // The log may contain the login that issued this token, although this member has not applied it yet. So the
        // member must start a read round before it rejects the token.
        let caller_with_newer_token = caller(Some("abcdefghijklmnop.9"), None);
        let read_round = async {
            while !matches!(mailbox.try_recv(), Some(Input::Read(_))) {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            user = node.local.user(&caller_with_newer_token) => panic!("no read round: {user:?}"),
            started = tokio::time::timeout(Duration::from_secs(2), read_round) => started.expect("a read round starts"),
        }
        // A forged token starts no read round. If it did, these calls would not return.
        for token in ["x.99999999999", "abcdefghijklmnop.99999999999", "x"] {
            let caller = caller(Some(token), None);
            let list = node.users.user_list(&caller, AuthUserListRequest {});
            let error = tokio::time::timeout(Duration::from_secs(2), list).await.expect("no read round").unwrap_err();
            assert_eq!(error, auth::Error::InvalidToken.into(), "{token}");
        }
        assert_eq!(node.local.user(&Caller::MEMBER).await, Ok(User::Member));
        assert_eq!(node.local.user(&Caller::forwarded(None)).await, Ok(User::Anonymous));
    }
}
