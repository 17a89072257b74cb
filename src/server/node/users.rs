//! Users, roles, passwords and logins.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use actd_client::pb::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
        AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest, AuthRoleGetResponse,
        AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
        AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse,
        AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
        AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse,
        AuthUserGrantRoleRequest, AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse,
        AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse,
        InternalAuthenticateRequest, ResponseHeader,
    },
};
use actd_control::accounts::audit::{Event, Kind};
use actd_kit::{
    actor::{jobs, threads, timers::unix_time},
    logs::PerCauseLogLimiter,
};
use actd_store::{
    auth::{self, Auth, PASSWORD_BYTES_MAX, ROOT, TokenProvider, User, random_letters},
    cluster::Version,
    request::stages::{self, Stage},
    request::{Replicated, Request},
};

use super::{Caller, Error, LocalMember, audit};
use crate::admission::Class;

static LOGIN_LOG_LIMITER: PerCauseLogLimiter = PerCauseLogLimiter::new();
/// User names are truncated in the log, because any caller can send a name of a megabyte.
const LOGGED_NAME_CHARS_MAX: usize = 100;

/// Defines operations that change users or roles and return only a header.
macro_rules! user_changes {
    ($($method:ident($request:ident) -> $response:ident;)*) => {
        $(
            pub async fn $method(&self, caller: &Caller, request: $request) -> Result<$response, Error> {
                Ok($response { header: self.change_users(caller, request).await? })
            }
        )*
    };
}

pub struct Users {
    pub(super) local: Arc<LocalMember>,
}

impl Users {
    pub async fn authenticate(
        &self,
        caller: &Caller,
        AuthenticateRequest { name, password }: AuthenticateRequest,
    ) -> Result<AuthenticateResponse, Error> {
        let outcome = self.log_in(caller, &name, &password).await;
        let login = || Some(Event { user: name, ..Event::new(Kind::Login, "Authenticate".to_owned()) });
        audit::record(self.local.accounts(), caller, login, &outcome);
        outcome
    }

    async fn log_in(&self, caller: &Caller, name: &str, password: &str) -> Result<AuthenticateResponse, Error> {
        let mut view = self.local.linearizable_view(caller).await?;
        loop {
            let revision = view.auth.revision();
            self.check_password(caller, &view.auth, name, password).await?;
            // The login still counts for the client's address, whose budget must not lock root out.
            let is_root = view.auth.user(name).is_some_and(|user| user.roles.iter().any(|role| role == auth::ROOT));
            let caller = &caller.with_class(if is_root { Class::Priority } else { Class::Ordinary });
            let token = match &self.local.logins.tokens {
                TokenProvider::Disabled => return Err(auth::Error::LoginFailed.into()),
                // The token contains the auth revision, so it becomes invalid when users or roles change.
                TokenProvider::Jwt(_) => Some(self.issue_jwt(name.to_owned(), view.auth.clone()).await?),
                TokenProvider::Simple(_) => self.issue_simple_token(caller, name, revision).await?,
            };
            view = self.local.view.load_full();
            if let Some(token) = token {
                return Ok(AuthenticateResponse { header: Some(self.local.header_of(&view)), token });
            }
            // Users or roles have changed since the password was checked, so check it again.
        }
    }

    /// Checks a password, and logs a refusal.
    pub(super) async fn check_password(
        &self,
        caller: &Caller,
        auth: &Auth,
        name: &str,
        password: &str,
    ) -> Result<(), Error> {
        // This is not logged, because some clients then try to log in for each call.
        if !auth.is_enabled() {
            return Err(auth::Error::NotEnabled.into());
        }
        self.compare_password(caller, auth, name, password).await.inspect_err(|e| {
            let user: String = name.chars().take(LOGGED_NAME_CHARS_MAX).collect();
            if let Some(owner) = &caller.owner {
                owner.usage.failures().last.login_name = Some(user.clone());
            }
            if let Some(suppressed) = LOGIN_LOG_LIMITER.admit(&e.to_string()) {
                let address = caller.address.map(tracing::field::display);
                tracing::warn!(user, address, suppressed, "a login was refused: {e}");
            }
        })
    }

    async fn compare_password(&self, caller: &Caller, auth: &Auth, name: &str, password: &str) -> Result<(), Error> {
        let user = auth.user(name).ok_or(auth::Error::LoginFailed)?;
        if user.options.is_some_and(|options| options.no_password) {
            return Err(auth::Error::UnusablePassword.into());
        }
        let hash = user.password.clone();
        let offered_password = password.to_owned();
        let check = self.on_password_thread(caller, name, move || auth::check_password(&hash, &offered_password));
        let is_correct = self.local.logins.is_password_correct(&user.password, password, check).await?;
        if is_correct { Ok(()) } else { Err(auth::Error::LoginFailed.into()) }
    }

    /// Checks name and password of a caller that has no token. Fails if the user does not have the role `root`.
    pub(crate) async fn require_root_password(&self, caller: &Caller, name: &str, password: &str) -> Result<(), Error> {
        let view = self.local.view.load_full();
        self.check_password(caller, &view.auth, name, password).await?;
        let user = User::Named { name: name.into(), revision: None };
        Ok(view.auth.access(&user, &view.leases).check_root()?)
    }

    /// Issues a JSON web token. This runs on a thread for blocking work, because a signature can take a millisecond.
    async fn issue_jwt(&self, name: String, auth: Auth) -> Result<String, Error> {
        let logins = self.local.logins.clone();
        let issue = move || match &logins.tokens {
            TokenProvider::Jwt(jwt) => jwt.issue(&name, &auth, unix_time().as_secs()),
            _ => Err(auth::Error::LoginFailed),
        };
        Ok(jobs::run_in_pool(issue).await??)
    }

    /// Creates a simple token and replicates it to all members. Returns `None` if users or roles have changed since the
    /// auth revision `revision`.
    async fn issue_simple_token(&self, caller: &Caller, name: &str, revision: u64) -> Result<Option<String>, Error> {
        let simple_token = random_letters(random_byte);
        let login = InternalAuthenticateRequest { name: name.to_owned(), simple_token, ..Default::default() };
        let new = self.local.propose(&caller.as_member().with_class(caller.class), login).await?;
        Ok((new.auth_revision == revision).then_some(new.token))
    }

    /// Runs `work`, which hashes or checks a password of the user `name`, on one of a few threads. While other
    /// passwords wait, it has a low priority, so that many logins do not slow down other requests. A single login does
    /// not: beside busy programs it would take ten times as long. The owners of the calls take turns, so that one
    /// address with many wrong passwords hardly delays the logins of others.
    async fn on_password_thread<T: Send + 'static>(
        &self,
        caller: &Caller,
        name: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let source = caller.source();
        let _waiting = self.local.logins.add_waiting_password(source.owner, name).ok_or(Error::TooManyPasswords)?;
        caller.owner.iter().for_each(|owner| _ = owner.usage.checked_passwords.fetch_add(1, Relaxed));
        let gate = self.local.limits.passwords.clone();
        let stages = stages::current();
        stages::enter(Stage::Gate, Instant::now());
        let work = move || {
            if let Some(stages) = stages {
                stages.enter(Stage::Handler, Instant::now());
            }
            if gate.waiting() > 0 {
                threads::lower_priority();
            }
            work()
        };
        self.local.limits.passwords.run_blocking_from(source, work).await.map_err(|e| Error::Storage(e.to_string()))
    }

    /// Hashes a new password, so that the password itself is not written to the log.
    async fn hash_password(&self, caller: &Caller, name: &str, password: String) -> Result<String, Error> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(auth::Error::PasswordTooLong.into());
        }
        // The applier rejects callers without the role `root`. Reject them here, too, before the slow hash.
        self.local.require_root(caller).await?;
        let logins = self.local.logins.clone();
        Ok(self.on_password_thread(caller, name, move || logins.hash_password(&password)).await??)
    }

    /// Proposes a request about users or roles. The applier checks that the caller has the role `root`.
    async fn change_users<R: Replicated<Response = ()> + Into<Request>>(
        &self,
        caller: &Caller,
        request: R,
    ) -> Result<Option<ResponseHeader>, Error> {
        self.local.propose(caller, request).await?;
        Ok(Some(self.local.header_of(&self.local.view.load())))
    }

    pub async fn user_add(
        &self,
        caller: &Caller,
        mut request: AuthUserAddRequest,
    ) -> Result<AuthUserAddResponse, Error> {
        let password = std::mem::take(&mut request.password);
        if self.local.may_have_members_older_than(Version::RELEASE_3_5) {
            // Members that run an etcd release before 3.5 need the plain password in the log entry. The applier then
            // hashes the password, and also checks the permission.
            request.password = password;
        } else if !request.options.is_some_and(|options| options.no_password) {
            request.hashed_password = self.hash_password(caller, &request.name, password).await?;
        }
        Ok(AuthUserAddResponse { header: self.change_users(caller, request).await? })
    }

    pub async fn user_change_password(
        &self,
        caller: &Caller,
        mut request: AuthUserChangePasswordRequest,
    ) -> Result<AuthUserChangePasswordResponse, Error> {
        let password = std::mem::take(&mut request.password);
        if self.local.may_have_members_older_than(Version::RELEASE_3_5) {
            request.password = password;
        } else if !password.is_empty() {
            request.hashed_password = self.hash_password(caller, &request.name, password).await?;
        }
        Ok(AuthUserChangePasswordResponse { header: self.change_users(caller, request).await? })
    }

    user_changes! {
        auth_enable(AuthEnableRequest) -> AuthEnableResponse;
        auth_disable(AuthDisableRequest) -> AuthDisableResponse;
        user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
        user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
        user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
        role_add(AuthRoleAddRequest) -> AuthRoleAddResponse;
        role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
        role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
        role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
    }

    pub async fn auth_status(&self, caller: &Caller, _: AuthStatusRequest) -> Result<AuthStatusResponse, Error> {
        let view = self.local.checked_view(caller, false, |_| Ok(())).await?;
        Ok(AuthStatusResponse {
            header: Some(self.local.header_of(&view)),
            enabled: view.auth.is_enabled(),
            auth_revision: view.auth.revision(),
        })
    }

    pub async fn user_get(
        &self,
        caller: &Caller,
        AuthUserGetRequest { name }: AuthUserGetRequest,
    ) -> Result<AuthUserGetResponse, Error> {
        let view = self.local.checked_view(caller, false, |access| access.check_user_get(&name)).await?;
        let roles = view.auth.user(&name).ok_or(auth::Error::UserNotFound)?.roles.clone();
        Ok(AuthUserGetResponse { header: Some(self.local.header_of(&view)), roles })
    }

    pub async fn user_list(&self, caller: &Caller, _: AuthUserListRequest) -> Result<AuthUserListResponse, Error> {
        let view = self.local.checked_view(caller, false, |access| access.check_root()).await?;
        Ok(AuthUserListResponse { header: Some(self.local.header_of(&view)), users: view.auth.user_names() })
    }

    pub async fn role_get(
        &self,
        caller: &Caller,
        AuthRoleGetRequest { role }: AuthRoleGetRequest,
    ) -> Result<AuthRoleGetResponse, Error> {
        let view = self.local.checked_view(caller, false, |access| access.check_role_get(&role)).await?;
        let stored_role = view.auth.role(&role).ok_or(auth::Error::RoleNotFound)?;
        let perm = if role == ROOT {
            // The role `root` has all permissions, even if none were granted to it.
            vec![Permission { perm_type: Type::Readwrite as i32, key: "".into(), range_end: "\0".into() }]
        } else {
            stored_role.key_permission.clone()
        };
        Ok(AuthRoleGetResponse { header: Some(self.local.header_of(&view)), perm })
    }

    pub async fn role_list(&self, caller: &Caller, _: AuthRoleListRequest) -> Result<AuthRoleListResponse, Error> {
        let view = self.local.checked_view(caller, false, |access| access.check_root()).await?;
        Ok(AuthRoleListResponse { header: Some(self.local.header_of(&view)), roles: view.auth.role_names() })
    }
}

fn random_byte() -> u8 {
    let [byte] = actd_kit::random::bytes().expect("the system provides random numbers");
    byte
}
