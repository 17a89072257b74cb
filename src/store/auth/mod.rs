//! Authentication and permissions: users, roles, passwords and tokens.
//!
//! [`Auth`] contains the users and roles. It is replicated state: the applier owns it, and only log entries change it.
//! Every member must get the same result from the same entries, even if some members run etcd. Therefore requests are
//! rejected for the same reasons as in etcd, and permissions for writes are checked when the entry is applied. Every
//! published view contains a copy of the state. The auth revision is the version number of this state: it grows when
//! users or roles change.
//!
//! [`Logins`] checks tokens and passwords. It is not replicated state: each member has its own, only in memory.

mod jwt;
mod login;
mod password;
mod permission;
mod signature;
mod state;
#[cfg(test)]
mod tests;
mod token;

pub use login::{Logins, PASSWORD_BYTES_MAX, check_password};
pub use permission::access::{Access, User};
pub use state::{Auth, is_valid_row};
pub use token::{TokenChange, TokenProvider, random_letters};

/// Name of the administrator and of the role with all permissions. Authentication can only be enabled if the user
/// `root` exists and has the role `root`.
pub const ROOT: &str = "root";

/// Limit for the length of user and role names. etcd crashes when it applies a longer name, because its store cannot
/// save it.
const NAME_BYTES_MAX: usize = 32 << 10;

/// Checks the name of a new user or role.
pub fn check_name_length(name: &str) -> Result<(), Error> {
    if name.len() > NAME_BYTES_MAX { Err(Error::NameTooLong) } else { Ok(()) }
}

/// Reasons for rejecting a request. Clients see most of these texts with the prefix `etcdserver:`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("root user does not exist")]
    RootUserMissing,
    #[error("root user does not have root role")]
    RootRoleMissing,
    #[error("user name already exists")]
    UserExists,
    #[error("user name is empty")]
    UserEmpty,
    #[error("user name not found")]
    UserNotFound,
    #[error("authentication is not enabled")]
    NotEnabled,
    #[error("authentication failed, invalid user ID or password")]
    LoginFailed,
    #[error("invalid auth token")]
    InvalidToken,
    /// This member has no private key for JSON web tokens.
    #[error("auth: token signing attempted with verify-only key")]
    VerifyOnly,
    #[error("bcrypt: password length exceeds 72 bytes")]
    PasswordTooLong,
    #[error("role name already exists")]
    RoleExists,
    #[error("role name not found")]
    RoleNotFound,
    #[error("role name is empty")]
    RoleEmpty,
    #[error("the name of the user or role is longer than {NAME_BYTES_MAX} bytes")]
    NameTooLong,
    /// A request to grant a permission to a role does not contain the permission.
    #[error("permission not given")]
    PermissionNotGiven,
    #[error("permission denied")]
    PermissionDenied,
    #[error("role is not granted to the user")]
    RoleNotGranted,
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
    /// The request would lock out `root` while authentication is enabled, or grants a permission for an invalid range.
    #[error("invalid auth management")]
    InvalidManagement,
    /// Users or roles have changed since the request arrived, or since its JSON web token was issued.
    #[error("revision of auth store is old")]
    OldRevision,
    /// The password cannot be hashed, or its hash cannot be decoded. The text is the same as in etcd, although it
    /// describes another cause.
    #[error("auth: authentication failed, password was given for no password user")]
    UnusablePassword,
}
