//! A simple model of users, roles and permissions, and the requests with which clients change them.
//!
//! Like the rest of the model, it shares only the protobuf types with the server.

use std::collections::{BTreeMap, BTreeSet};

use actd_client::pb::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
        InternalAuthenticateRequest, PutRequest, TxnRequest, request_op,
    },
};
use actd_server::node::{Caller, Node};
use actd_store::{
    apply::{Error, Response},
    auth::{self, Auth},
    request::{LoggedRequest, NewToken, Request},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};

use crate::requests::random_key;

const ROOT: &str = "root";
const USER_NAMES: [&str; 3] = ["alice", "bob", "carol"];
const ROLE_NAMES: [&str; 2] = ["reader", "writer"];
pub const PASSWORDS: [&str; 2] = ["first", "second"];

/// Who makes a call. Without a token, the name is that in the client's certificate.
#[derive(Clone, Debug, Default)]
pub struct User {
    /// Empty for an anonymous client.
    pub name: &'static str,
    pub token: Option<String>,
}

impl User {
    /// While authentication is enabled, this user exists and has all permissions.
    pub const ROOT: User = User { name: ROOT, token: None };

    pub fn choose(rng: &mut StdRng) -> Self {
        Self { name: if rng.random_bool(0.3) { ROOT } else { USER_NAMES.choose(rng).unwrap() }, token: None }
    }

    pub fn caller(&self, node: &Node) -> Caller {
        let mut caller = Caller::client(1);
        caller.certificate_name = (self.token.is_none() && !self.name.is_empty()).then(|| self.name.into());
        caller.token = self.token.clone();
        let connection = node.local.accounts().owners.of_connection(None, caller.certificate_name.as_deref());
        caller.owner = Some(connection.owner_without_token().clone());
        caller
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Account {
    password_hash: Bytes,
    has_no_password: bool,
    roles: BTreeSet<String>,
}

/// The permissions of a role. Maps the first key of a range to the end of the range and the type of the permission. The
/// simulation never grants a role two permissions with the same first key.
type Permissions = BTreeMap<Bytes, (Bytes, i32)>;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Users {
    /// True if authentication is enabled.
    pub is_enabled: bool,
    /// The auth revision, which increases when users or roles change. Requests with an older revision are refused.
    pub revision: u64,
    pub accounts: BTreeMap<String, Account>,
    pub roles: BTreeMap<String, Permissions>,
}

/// The permission that a request needs. Ranges consist of the first key and the end, as in requests.
#[derive(Clone, Debug)]
pub enum RequiredPermission {
    None,
    Read(Bytes, Bytes),
    Write(Bytes, Bytes),
    /// Permission to write all keys of this lease, because they are deleted when the lease ends.
    Lease(i64),
    /// The same, and the caller must be logged in.
    Renewal(i64),
    /// The caller must be logged in. The roles of the user do not matter.
    AnyUser,
    /// The role `root`.
    Root,
}

/// Returns the permissions that the server checks when it applies the request.
fn required_permissions(request: &Request) -> Vec<RequiredPermission> {
    let mut required_permissions = Vec::new();
    match request {
        Request::Put(put) => add_put_permissions(put, &mut required_permissions),
        Request::DeleteRange(delete) => {
            add_delete_permissions(&delete.key, &delete.range_end, delete.prev_kv, &mut required_permissions);
        }
        Request::Txn(txn) => add_txn_permissions(txn, &mut required_permissions),
        Request::LeaseRevoke(revoke) => required_permissions.push(RequiredPermission::Lease(revoke.id)),
        Request::LimitChange(_) => required_permissions.push(RequiredPermission::Root),
        _ if changes_users(request) => required_permissions.push(RequiredPermission::Root),
        _ => {}
    }
    required_permissions
}

fn add_put_permissions(put: &PutRequest, required_permissions: &mut Vec<RequiredPermission>) {
    required_permissions.push(RequiredPermission::Write(put.key.clone(), Bytes::new()));
    if put.prev_kv {
        required_permissions.push(RequiredPermission::Read(put.key.clone(), Bytes::new()));
    }
    required_permissions.push(RequiredPermission::Lease(put.lease));
}

fn add_delete_permissions(key: &Bytes, end: &Bytes, prev_kv: bool, required_permissions: &mut Vec<RequiredPermission>) {
    required_permissions.push(RequiredPermission::Write(key.clone(), end.clone()));
    if prev_kv {
        required_permissions.push(RequiredPermission::Read(key.clone(), end.clone()));
    }
}

/// Adds the permissions that a transaction needs for its compares, and for the operations of both branches.
fn add_txn_permissions(txn: &TxnRequest, required_permissions: &mut Vec<RequiredPermission>) {
    required_permissions.extend(
        txn.compare.iter().map(|compare| RequiredPermission::Read(compare.key.clone(), compare.range_end.clone())),
    );
    for op in txn.success.iter().chain(&txn.failure) {
        match op.request.as_ref().expect("the operation is not empty") {
            request_op::Request::RequestRange(range) => {
                required_permissions.push(RequiredPermission::Read(range.key.clone(), range.range_end.clone()))
            }
            request_op::Request::RequestPut(put) => add_put_permissions(put, required_permissions),
            request_op::Request::RequestDeleteRange(delete) => {
                add_delete_permissions(&delete.key, &delete.range_end, delete.prev_kv, required_permissions);
            }
            request_op::Request::RequestTxn(txn) => add_txn_permissions(txn, required_permissions),
        }
    }
}

/// Returns whether this request changes users, roles or authentication. Only an administrator may do this.
pub fn changes_users(request: &Request) -> bool {
    matches!(
        request,
        Request::AuthEnable(_)
            | Request::AuthDisable(_)
            | Request::AuthUserAdd(_)
            | Request::AuthUserDelete(_)
            | Request::AuthUserChangePassword(_)
            | Request::AuthUserGrantRole(_)
            | Request::AuthUserRevokeRole(_)
            | Request::AuthRoleAdd(_)
            | Request::AuthRoleDelete(_)
            | Request::AuthRoleGrantPermission(_)
            | Request::AuthRoleRevokePermission(_)
    )
}

fn is_in_range(first_key: &[u8], end: &[u8], key: &[u8]) -> bool {
    match end {
        b"" => key == first_key,
        b"\0" => key >= first_key,
        _ => key >= first_key && key < end,
    }
}

impl Users {
    pub fn new() -> Self {
        Self { revision: 1, ..Self::default() }
    }

    /// Converts the users and roles that a member has stored.
    pub fn of(auth: &Auth) -> Self {
        let account = |name: &str| {
            let user = auth.user(name).expect("a listed user");
            let has_no_password = user.options.is_some_and(|options| options.no_password);
            Account {
                password_hash: user.password.clone(),
                has_no_password,
                roles: user.roles.iter().cloned().collect(),
            }
        };
        let role = |name: &str| {
            let permissions = &auth.role(name).expect("a listed role").key_permission;
            permissions.iter().map(|p| (p.key.clone(), (p.range_end.clone(), p.perm_type))).collect()
        };
        Self {
            is_enabled: auth.is_enabled(),
            revision: auth.revision(),
            accounts: auth.user_names().into_iter().map(|name| (name.clone(), account(&name))).collect(),
            roles: auth.role_names().into_iter().map(|name| (name.clone(), role(&name))).collect(),
        }
    }

    fn is_root(&self, name: &str) -> bool {
        self.accounts.get(name).is_some_and(|account| account.roles.contains(ROOT))
    }

    /// Checks whether the user of a request in the log has all permissions that the request needs. `keys_of_lease`
    /// returns the keys that are attached to a lease.
    pub fn authorize(
        &self,
        logged: &LoggedRequest,
        keys_of_lease: &dyn Fn(i64) -> Vec<Bytes>,
    ) -> Result<(), auth::Error> {
        let (name, revision) = (&logged.header.username, logged.header.auth_revision);
        required_permissions(&logged.request)
            .iter()
            .try_for_each(|need| self.check_permission(name, revision, need, keys_of_lease))?;
        let is_outdated = matches!(logged.request, Request::LimitChange(_)) && ![0, self.revision].contains(&revision);
        if is_outdated { Err(auth::Error::OldRevision) } else { Ok(()) }
    }

    /// Returns the hash of the password with which a user can log in now.
    pub fn password_of(&self, name: &str) -> Option<Bytes> {
        let account = self.accounts.get(name).filter(|account| self.is_enabled && !account.has_no_password);
        account.map(|account| account.password_hash.clone())
    }

    /// `revision` is the auth revision at which the user was identified.
    pub fn check_permission(
        &self,
        name: &str,
        revision: u64,
        need: &RequiredPermission,
        keys_of_lease: &dyn Fn(i64) -> Vec<Bytes>,
    ) -> Result<(), auth::Error> {
        if !self.is_enabled {
            return Ok(());
        }
        match need {
            RequiredPermission::None => Ok(()),
            RequiredPermission::Renewal(lease) => [RequiredPermission::AnyUser, RequiredPermission::Lease(*lease)]
                .iter()
                .try_for_each(|need| self.check_permission(name, revision, need, keys_of_lease)),
            RequiredPermission::Read(key, end) => self.check_keys(name, revision, Type::Read, key, end),
            RequiredPermission::Write(key, end) => self.check_keys(name, revision, Type::Write, key, end),
            RequiredPermission::Lease(_) if self.is_root(name) => Ok(()),
            RequiredPermission::Lease(lease) => {
                keys_of_lease(*lease).iter().try_for_each(|key| self.check_keys(name, revision, Type::Write, key, b""))
            }
            RequiredPermission::AnyUser | RequiredPermission::Root if name.is_empty() => Err(auth::Error::UserEmpty),
            RequiredPermission::Root if !self.accounts.contains_key(name) => Err(auth::Error::UserNotFound),
            RequiredPermission::Root if !self.is_root(name) => Err(auth::Error::PermissionDenied),
            RequiredPermission::AnyUser | RequiredPermission::Root => Ok(()),
        }
    }

    /// Checks whether the caller may access all keys of a range. Reference
    fn check_keys(
        &self,
        name: &str,
        revision: u64,
        required_type: Type,
        key: &[u8],
        end: &[u8],
    ) -> Result<(), auth::Error> {
        if revision == 0 {
            return Err(auth::Error::UserEmpty);
        }
        if revision < self.revision {
            return Err(auth::Error::OldRevision);
        }
        let account = self.accounts.get(name).ok_or(auth::Error::PermissionDenied)?;
        if account.roles.contains(ROOT) {
            return Ok(());
        }
        let roles = account.roles.iter().filter_map(|role| self.roles.get(role));
        let granted_ranges: Vec<(&Bytes, &Bytes)> = roles
            .flatten()
            .filter(|(_, (_, kind))| *kind == required_type as i32 || *kind == Type::Readwrite as i32)
            .map(|(key, (end, _))| (key, end))
            .collect();
        // Two neighbouring keys can have different permissions only where a granted range begins or ends. So it is
        // enough to check the keys at these places.
        let next_key = |key: &[u8]| [key, &[0]].concat();
        let mut places = vec![key.to_vec()];
        for (first_key, end) in &granted_ranges {
            places.push(first_key.to_vec());
            places.push(if end.is_empty() { next_key(first_key) } else { end.to_vec() });
        }
        let is_covered =
            |place: &Vec<u8>| granted_ranges.iter().any(|(first_key, end)| is_in_range(first_key, end, place));
        let is_allowed = places.iter().filter(|place| is_in_range(key, end, place)).all(is_covered);
        if is_allowed { Ok(()) } else { Err(auth::Error::PermissionDenied) }
    }

    /// Executes a login or a change of users. [`Self::authorize`] must have checked the permission before.
    pub fn execute(&mut self, request: &Request, index: u64) -> Result<Response, Error> {
        if let Request::Authenticate(login) = request {
            return Ok(self.log_in(login, index)?);
        }
        let mut changed = self.clone();
        let (has_changed, response) = changed.execute_change(request)?;
        changed.revision += u64::from(has_changed);
        *self = changed;
        Ok(response)
    }

    fn log_in(&self, login: &InternalAuthenticateRequest, index: u64) -> Result<Response, auth::Error> {
        if !self.is_enabled {
            return Err(auth::Error::NotEnabled);
        }
        let account = self.accounts.get(&login.name).filter(|account| !account.has_no_password);
        account.ok_or(auth::Error::LoginFailed)?;
        let token = format!("{}.{}", login.simple_token, index - 1);
        Ok(Response::Authenticate(NewToken { token, auth_revision: self.revision }))
    }

    /// Executes a change of users or roles. Returns whether the auth revision increases, and the response.
    fn execute_change(&mut self, request: &Request) -> Result<(bool, Response), auth::Error> {
        use auth::Error::{
            InvalidManagement, PermissionNotGranted, RoleExists, RoleNotFound, RoleNotGranted, RootRoleMissing,
            RootUserMissing, UserExists, UserNotFound,
        };
        let hash_of = |sent: &str| Bytes::from(BASE64_STANDARD.decode(sent).unwrap());
        let response = match request {
            Request::AuthEnable(_) => {
                if !self.is_enabled {
                    self.accounts.get(ROOT).ok_or(RootUserMissing)?;
                    self.is_root(ROOT).then_some(()).ok_or(RootRoleMissing)?;
                    self.is_enabled = true;
                }
                return Ok((false, Response::AuthEnable(())));
            }
            Request::AuthDisable(_) => {
                return Ok((std::mem::take(&mut self.is_enabled), Response::AuthDisable(())));
            }
            Request::AuthUserAdd(add) => {
                if self.accounts.contains_key(&add.name) {
                    return Err(UserExists);
                }
                let has_no_password = add.options.is_some_and(|options| options.no_password);
                let password_hash = if has_no_password { Bytes::new() } else { hash_of(&add.hashed_password) };
                let account = Account { password_hash, has_no_password, roles: BTreeSet::new() };
                self.accounts.insert(add.name.clone(), account);
                Response::AuthUserAdd(())
            }
            Request::AuthUserDelete(delete) => {
                if self.is_enabled && delete.name == ROOT {
                    return Err(InvalidManagement);
                }
                self.accounts.remove(&delete.name).ok_or(UserNotFound)?;
                Response::AuthUserDelete(())
            }
            Request::AuthUserChangePassword(change) => {
                let account = self.accounts.get_mut(&change.name).ok_or(UserNotFound)?;
                account.password_hash =
                    if account.has_no_password { Bytes::new() } else { hash_of(&change.hashed_password) };
                Response::AuthUserChangePassword(())
            }
            Request::AuthUserGrantRole(grant) => {
                let account = self.accounts.get_mut(&grant.user).ok_or(UserNotFound)?;
                if grant.role != ROOT && !self.roles.contains_key(&grant.role) {
                    return Err(RoleNotFound);
                }
                return Ok((account.roles.insert(grant.role.clone()), Response::AuthUserGrantRole(())));
            }
            Request::AuthUserRevokeRole(revoke) => {
                if self.is_enabled && revoke.name == ROOT && revoke.role == ROOT {
                    return Err(InvalidManagement);
                }
                let account = self.accounts.get_mut(&revoke.name).ok_or(UserNotFound)?;
                account.roles.remove(&revoke.role).then_some(()).ok_or(RoleNotGranted)?;
                Response::AuthUserRevokeRole(())
            }
            Request::AuthRoleAdd(add) => {
                if self.roles.contains_key(&add.name) {
                    return Err(RoleExists);
                }
                self.roles.insert(add.name.clone(), Permissions::new());
                Response::AuthRoleAdd(())
            }
            Request::AuthRoleDelete(delete) => {
                self.roles.remove(&delete.role).ok_or(RoleNotFound)?;
                self.accounts.values_mut().for_each(|account| _ = account.roles.remove(&delete.role));
                Response::AuthRoleDelete(())
            }
            Request::AuthRoleGrantPermission(grant) => {
                let permission = grant.perm.as_ref().expect("clients name the permission");
                let permissions = self.roles.get_mut(&grant.name).ok_or(RoleNotFound)?;
                permissions.insert(permission.key.clone(), (permission.range_end.clone(), permission.perm_type));
                Response::AuthRoleGrantPermission(())
            }
            Request::AuthRoleRevokePermission(revoke) => {
                let permissions = self.roles.get_mut(&revoke.role).ok_or(RoleNotFound)?;
                permissions.remove(&revoke.key).ok_or(PermissionNotGranted)?;
                Response::AuthRoleRevokePermission(())
            }
            other => panic!("clients do not send this request: {other:?}"),
        };
        Ok((true, response))
    }

    /// Chooses a random change of users or roles. The user `root` is created first, so that authentication can be
    /// enabled soon.
    pub fn choose_change(&self, rng: &mut StdRng, keys: usize) -> Request {
        let name = |rng: &mut StdRng| (*USER_NAMES.choose(rng).unwrap()).to_owned();
        let role = |rng: &mut StdRng| (*ROLE_NAMES.choose(rng).unwrap()).to_owned();
        let password = |rng: &mut StdRng| (*PASSWORDS.choose(rng).unwrap()).to_owned();
        if !self.accounts.contains_key(ROOT) {
            return AuthUserAddRequest { name: ROOT.to_owned(), password: password(rng), ..Default::default() }.into();
        }
        if !self.is_root(ROOT) {
            return AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() }.into();
        }
        if !self.is_enabled && rng.random_bool(0.3) {
            return AuthEnableRequest {}.into();
        }
        match rng.random_range(0..20) {
            0..4 => {
                let options = Some(UserAddOptions { no_password: rng.random_bool(0.2) });
                AuthUserAddRequest { name: name(rng), password: password(rng), options, ..Default::default() }.into()
            }
            4..6 => AuthRoleAddRequest { name: role(rng) }.into(),
            6..10 => {
                let role = if rng.random_bool(0.1) { ROOT.to_owned() } else { role(rng) };
                AuthUserGrantRoleRequest { user: name(rng), role }.into()
            }
            10..14 => {
                let (key, range_end) = random_permission_range(rng, keys);
                let kinds = [Type::Readwrite, Type::Readwrite, Type::Read, Type::Write];
                let perm_type = *kinds.choose(rng).unwrap() as i32;
                let perm = Some(Permission { perm_type, key, range_end });
                AuthRoleGrantPermissionRequest { name: role(rng), perm }.into()
            }
            14 => {
                let (key, range_end) = random_permission_range(rng, keys);
                let revoke = AuthRoleRevokePermissionRequest { role: role(rng), key, range_end };
                revoke.into()
            }
            15 => {
                let user = if rng.random_bool(0.2) { ROOT.to_owned() } else { name(rng) };
                let role = if rng.random_bool(0.2) { ROOT.to_owned() } else { role(rng) };
                AuthUserRevokeRoleRequest { name: user, role }.into()
            }
            16 => {
                let name = if rng.random_bool(0.2) { ROOT.to_owned() } else { name(rng) };
                AuthUserDeleteRequest { name }.into()
            }
            17 => AuthRoleDeleteRequest { role: role(rng) }.into(),
            18 => {
                AuthUserChangePasswordRequest { name: name(rng), password: password(rng), ..Default::default() }.into()
            }
            _ => AuthDisableRequest {}.into(),
        }
    }
}

/// Returns a random range for a permission. The end depends only on the first key, so that a role never gets two
/// permissions with the same first key.
fn random_permission_range(rng: &mut StdRng, keys: usize) -> (Bytes, Bytes) {
    let all = Bytes::from_static(b"\0");
    if rng.random_bool(0.4) {
        return (all.clone(), all);
    }
    let from = random_key(rng, keys);
    let end = match from[from.len() - 1] % 4 {
        0 => Bytes::new(),
        1 => all,
        // Ten keys, for example `k05` to `k14`.
        2 => [&from[..1], &[from[1] + 1], &from[2..]].concat().into(),
        // Only the first key.
        _ => [&from[..], &[0]].concat().into(),
    };
    (from, end)
}
