//! Stores users and roles, and changes them.

use std::{collections::BTreeMap, sync::Arc};

use actd_client::pb::{
    authpb::{Role, User},
    etcdserverpb::{
        AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
    },
};
use arc_swap::ArcSwap;
use bytes::Bytes;
use imbl::OrdMap;
use prost::Message;

use super::{
    Error, ROOT, check_name_length, password,
    permission::granted::{Permissions, is_valid_range},
};
use crate::{
    protobuf,
    storage::{self, Bucket, Storage, WriteBatch},
    text,
};

/// Key of a row in `Bucket::Auth`. Its value is one byte: 1 if authentication is enabled, otherwise 0.
const ENABLED_KEY: &[u8] = b"authEnabled";
/// Key of a row in `Bucket::Auth`. Its value is the auth revision: 8 bytes, big-endian.
const REVISION_KEY: &[u8] = b"authRevision";

/// Users, roles, and whether authentication is enabled. Clones are cheap, because they share the state until it
/// changes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Auth(Arc<State>);

#[derive(Clone, Debug, Default, PartialEq)]
struct State {
    enabled: bool,
    /// The auth revision. Every change except enabling authentication increments it. Requests that were authorized at
    /// an older revision are rejected.
    revision: u64,
    /// The users by name. In names that are not valid UTF-8, [`text`] replaces the invalid bytes. The rows in the store
    /// contain the original bytes.
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    permissions: PermissionCache,
}

/// The merged permissions of users. They are computed when a user makes the first request after a change of users or
/// roles. With thousands of users, each change would take too long if it computed the permissions of all.
#[derive(Debug, Default)]
struct PermissionCache(ArcSwap<OrdMap<Arc<str>, Arc<Permissions>>>);

impl Clone for PermissionCache {
    /// Returns an empty cache, because the state is only cloned to change it.
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for PermissionCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Auth {
    pub fn load(storage: &dyn Storage) -> Result<Self, storage::Error> {
        let mut state = State::default();
        for bucket in [Bucket::Auth, Bucket::AuthUsers, Bucket::AuthRoles] {
            storage.try_scan(bucket, &[], &[], |key, value| {
                let damaged = || format!("a row of the bucket {:?} cannot be read: {key:02x?}", bucket.name());
                state.add_row(bucket, key, &value).map(|()| true).ok_or_else(|| storage::Error::Fatal(damaged()))
            })?;
        }
        Ok(Self(Arc::new(state)))
    }

    /// Returns true if `self` and `other` are clones of the same state. If the result is false, they may still be
    /// equal.
    pub fn is_same(&self, other: &Auth) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Sets the auth revision to 1 at the first start. Does nothing at later starts.
    pub(crate) fn initialize(&mut self, batch: &mut WriteBatch) {
        if self.revision() == 0 {
            self.bump_revision(batch);
        }
    }

    pub fn is_enabled(&self) -> bool {
        self.0.enabled
    }

    pub fn revision(&self) -> u64 {
        self.0.revision
    }

    /// Returns the names of all users in ascending order.
    pub fn user_names(&self) -> Vec<String> {
        self.0.users.keys().cloned().collect()
    }

    /// Returns the names of all roles in ascending order.
    pub fn role_names(&self) -> Vec<String> {
        self.0.roles.keys().cloned().collect()
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.0.users.get(name)
    }

    /// Returns the names of the users with the role root.
    pub fn root_users(&self) -> impl Iterator<Item = String> {
        self.0.users.iter().filter(|(_, user)| user.roles.iter().any(|role| role == ROOT)).map(|(name, _)| name.clone())
    }

    pub fn role(&self, name: &str) -> Option<&Role> {
        self.0.roles.get(name)
    }

    /// Returns the merged permissions of a user, or `None` if the user does not exist.
    pub(super) fn permissions(&self, name: &str) -> Option<Arc<Permissions>> {
        let cache = &self.0.permissions.0;
        if let Some(permissions) = cache.load().get(name) {
            return Some(permissions.clone());
        }
        let user = self.user(name)?;
        let granted = user.roles.iter().filter_map(|role| self.role(role)).flat_map(|role| &role.key_permission);
        let permissions = Arc::new(Permissions::new(has_role(user, ROOT), granted));
        cache.rcu(|cached| cached.update(name.into(), permissions.clone()));
        Some(permissions)
    }

    pub fn enable(&mut self, batch: &mut WriteBatch) -> Result<(), Error> {
        if self.is_enabled() {
            return Ok(());
        }
        let root = self.user(ROOT).ok_or(Error::RootUserMissing)?;
        if !has_role(root, ROOT) {
            return Err(Error::RootRoleMissing);
        }
        self.set_enabled(true, batch);
        Ok(())
    }

    pub fn disable(&mut self, batch: &mut WriteBatch) {
        if self.is_enabled() {
            self.set_enabled(false, batch);
            self.bump_revision(batch);
        }
    }

    pub fn add_user(&mut self, add: &AuthUserAddRequest, request_id: u64, batch: &mut WriteBatch) -> Result<(), Error> {
        check_name_length(&add.name)?;
        if add.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        if self.user(&add.name).is_some() {
            return Err(Error::UserExists);
        }
        let options = add.options.unwrap_or_default();
        let password = if options.no_password {
            Bytes::new()
        } else {
            password::stored_hash(&add.password, &add.hashed_password, request_id)?
        };
        let name = text::to_bytes(&add.name);
        self.put_user(User { name, password, roles: Vec::new(), options: Some(options) }, batch);
        self.bump_revision(batch);
        Ok(())
    }

    pub(crate) fn delete_user(&mut self, name: &str, batch: &mut WriteBatch) -> Result<(), Error> {
        if self.is_enabled() && name == ROOT {
            return Err(Error::InvalidManagement);
        }
        self.state_mut().users.remove(name).ok_or(Error::UserNotFound)?;
        batch.delete(Bucket::AuthUsers, text::to_bytes(name));
        self.bump_revision(batch);
        Ok(())
    }

    pub fn change_password(
        &mut self,
        change: &AuthUserChangePasswordRequest,
        request_id: u64,
        batch: &mut WriteBatch,
    ) -> Result<(), Error> {
        let user = self.user(&change.name).ok_or(Error::UserNotFound)?.clone();
        let password = if user.options.is_some_and(|options| options.no_password) {
            Bytes::new()
        } else {
            password::stored_hash(&change.password, &change.hashed_password, request_id)?
        };
        self.put_user(User { password, ..user }, batch);
        self.bump_revision(batch);
        Ok(())
    }

    pub fn grant_role(&mut self, grant: &AuthUserGrantRoleRequest, batch: &mut WriteBatch) -> Result<(), Error> {
        let mut user = self.user(&grant.user).ok_or(Error::UserNotFound)?.clone();
        // The role `root` can be granted even if it was never added.
        if grant.role != ROOT && self.role(&grant.role).is_none() {
            return Err(Error::RoleNotFound);
        }
        if has_role(&user, &grant.role) {
            return Ok(());
        }
        user.roles.push(grant.role.clone());
        user.roles.sort();
        self.put_user(user, batch);
        self.bump_revision(batch);
        Ok(())
    }

    pub(crate) fn revoke_role(
        &mut self,
        revoke: &AuthUserRevokeRoleRequest,
        batch: &mut WriteBatch,
    ) -> Result<(), Error> {
        if self.is_enabled() && revoke.name == ROOT && revoke.role == ROOT {
            return Err(Error::InvalidManagement);
        }
        let mut user = self.user(&revoke.name).ok_or(Error::UserNotFound)?.clone();
        if !has_role(&user, &revoke.role) {
            return Err(Error::RoleNotGranted);
        }
        user.roles.retain(|role| *role != revoke.role);
        self.put_user(user, batch);
        self.bump_revision(batch);
        Ok(())
    }

    pub(crate) fn add_role(&mut self, name: &str, batch: &mut WriteBatch) -> Result<(), Error> {
        check_name_length(name)?;
        if name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        if self.role(name).is_some() {
            return Err(Error::RoleExists);
        }
        self.put_role(Role { name: text::to_bytes(name), key_permission: Vec::new() }, batch);
        self.bump_revision(batch);
        Ok(())
    }

    /// Deletes a role, and revokes it from all users.
    pub(crate) fn delete_role(&mut self, name: &str, batch: &mut WriteBatch) -> Result<(), Error> {
        if self.is_enabled() && name == ROOT {
            return Err(Error::InvalidManagement);
        }
        self.state_mut().roles.remove(name).ok_or(Error::RoleNotFound)?;
        batch.delete(Bucket::AuthRoles, text::to_bytes(name));
        let users: Vec<User> = self.0.users.values().filter(|user| has_role(user, name)).cloned().collect();
        for mut user in users {
            user.roles.retain(|role| role != name);
            self.put_user(user, batch);
        }
        self.bump_revision(batch);
        Ok(())
    }

    pub(crate) fn grant_permission(
        &mut self,
        grant: &AuthRoleGrantPermissionRequest,
        batch: &mut WriteBatch,
    ) -> Result<(), Error> {
        let permission = grant.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
        if !is_valid_range(&permission.key, &permission.range_end) {
            return Err(Error::InvalidManagement);
        }
        let mut role = self.role(&grant.name).ok_or(Error::RoleNotFound)?.clone();
        let permissions = &mut role.key_permission;
        // Like etcd, look only at the first permission for this key. If the role has several permissions for the key,
        // granting the same range again can add a duplicate. Do not correct this: in a cluster of etcd and actd
        // members, the members would then store different roles.
        let index = permissions.partition_point(|other| other.key < permission.key);
        match permissions.get_mut(index) {
            Some(existing) if existing.key == permission.key && existing.range_end == permission.range_end => {
                existing.perm_type = permission.perm_type;
            }
            _ => {
                permissions.push(permission.clone());
                permissions.sort_by(|a, b| a.key.cmp(&b.key));
            }
        }
        self.put_role(role, batch);
        self.bump_revision(batch);
        Ok(())
    }

    pub(crate) fn revoke_permission(
        &mut self,
        revoke: &AuthRoleRevokePermissionRequest,
        batch: &mut WriteBatch,
    ) -> Result<(), Error> {
        let mut role = self.role(&revoke.role).ok_or(Error::RoleNotFound)?.clone();
        let old_len = role.key_permission.len();
        role.key_permission.retain(|p| p.key != revoke.key || p.range_end != revoke.range_end);
        if role.key_permission.len() == old_len {
            return Err(Error::PermissionNotGranted);
        }
        self.put_role(role, batch);
        self.bump_revision(batch);
        Ok(())
    }

    fn state_mut(&mut self) -> &mut State {
        let state = Arc::make_mut(&mut self.0);
        state.permissions = PermissionCache::default();
        state
    }

    fn set_enabled(&mut self, enabled: bool, batch: &mut WriteBatch) {
        self.state_mut().enabled = enabled;
        batch.put(Bucket::Auth, ENABLED_KEY, vec![u8::from(enabled)]);
    }

    fn bump_revision(&mut self, batch: &mut WriteBatch) {
        let state = self.state_mut();
        state.revision += 1;
        batch.put(Bucket::Auth, REVISION_KEY, state.revision.to_be_bytes().to_vec());
    }

    fn put_user(&mut self, user: User, batch: &mut WriteBatch) {
        batch.put(Bucket::AuthUsers, user.name.clone(), user.encode_to_vec());
        self.state_mut().users.insert(text::from_bytes(&user.name), user);
    }

    fn put_role(&mut self, role: Role, batch: &mut WriteBatch) {
        batch.put(Bucket::AuthRoles, role.name.clone(), role.encode_to_vec());
        self.state_mut().roles.insert(text::from_bytes(&role.name), role);
    }
}

impl State {
    /// Adds a row from the store to the state. Returns `None` if the row is damaged.
    fn add_row(&mut self, bucket: Bucket, key: &[u8], value: &Bytes) -> Option<()> {
        match bucket {
            Bucket::AuthUsers => {
                let user = protobuf::decode::<User>("authpb.User", value).ok().filter(|user| user.name == key)?;
                self.users.insert(text::from_bytes(key), user);
            }
            Bucket::AuthRoles => {
                let role = protobuf::decode::<Role>("authpb.Role", value).ok().filter(|role| role.name == key)?;
                self.roles.insert(text::from_bytes(key), role);
            }
            _ if key == ENABLED_KEY => self.enabled = value[..] == [1],
            _ if key == REVISION_KEY => self.revision = u64::from_be_bytes(value.as_ref().try_into().ok()?),
            _ => {}
        }
        Some(())
    }
}

/// Returns whether a row of the buckets for authentication, users or roles can be decoded.
pub fn is_valid_row(bucket: Bucket, key: &[u8], value: &Bytes) -> bool {
    State::default().add_row(bucket, key, value).is_some()
}

pub(super) fn has_role(user: &User, role: &str) -> bool {
    user.roles.iter().any(|granted| granted == role)
}
