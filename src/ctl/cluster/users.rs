//! The commands `auth`, `user` and `role`.

use std::io::{self, BufRead, Write};

use actd_cli::{Arguments, Command, Exit, Task, exit::write, go::quote};
use actd_client::{
    Client,
    pb::{
        authpb::{Permission, UserAddOptions, permission::Type},
        etcdserverpb::{
            AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
            AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleRevokePermissionRequest,
            AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
            AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
            ResponseHeader,
        },
    },
    prefix_end,
};
use clap::Args;
use prost::Message;

use crate::{
    connect::Call,
    output::{Format, Output, json},
    terminal,
};

pub(crate) static AUTH: Command =
    Command::new("auth", "Enables and disables authentication").group(&[&AUTH_DISABLE, &AUTH_ENABLE, &AUTH_STATUS]);

static AUTH_ENABLE: Command =
    Command::new("enable", "Enables authentication, which requires the root user").remote(|| Task::new(auth_enable));

static AUTH_DISABLE: Command = Command::new("disable", "Disables authentication").remote(|| Task::new(auth_disable));

static AUTH_STATUS: Command =
    Command::new("status", "Shows whether authentication is enabled").remote(|| Task::new(auth_status));

#[derive(Args)]
struct InteractiveFlag {
    /// prompt for the password; if false, read it from standard input
    #[arg(default_value = "true")]
    interactive: bool,
}

pub(crate) static USER: Command = Command::new("user", "Shows and changes users").group(&[
    &USER_ADD,
    &USER_DELETE,
    &USER_GET,
    &USER_GRANT,
    &USER_LIST,
    &USER_PASSWD,
    &USER_REVOKE,
]);

static USER_ADD: Command =
    Command::new("add <user name or user:password> [options]", "Creates a user").remote(|| Task::with_flags(user_add));

#[derive(Args)]
struct UserAddFlags {
    /// password of the user
    new_user_password: String,
    #[command(flatten)]
    input: InteractiveFlag,
    /// create a user who logs in with a certificate only
    no_password: bool,
}

static USER_DELETE: Command = Command::new("delete <user name>", "Deletes a user").remote(|| Task::new(user_delete));

static USER_GET: Command =
    Command::new("get <user name> [options]", "Shows the roles of a user").remote(|| Task::with_flags(user_get));

#[derive(Args)]
struct UserGetFlags {
    /// also show the permissions of the roles
    detail: bool,
}

static USER_LIST: Command = Command::new("list", "Lists all users").remote(|| Task::new(user_list));

static USER_PASSWD: Command = Command::new("passwd <user name> [options]", "Changes the password of a user")
    .remote(|| Task::with_flags(user_passwd));

static USER_GRANT: Command =
    Command::new("grant-role <user name> <role name>", "Grants a role to a user").remote(|| Task::new(user_grant));

static USER_REVOKE: Command =
    Command::new("revoke-role <user name> <role name>", "Revokes a role from a user").remote(|| Task::new(user_revoke));

pub(crate) static ROLE: Command = Command::new("role", "Shows and changes roles (RBAC)").group(&[
    &ROLE_ADD,
    &ROLE_DELETE,
    &ROLE_GET,
    &ROLE_GRANT,
    &ROLE_LIST,
    &ROLE_REVOKE,
]);

static ROLE_ADD: Command = Command::new("add <role name>", "Creates a role").remote(|| Task::new(role_add));

static ROLE_DELETE: Command = Command::new("delete <role name>", "Deletes a role").remote(|| Task::new(role_delete));

static ROLE_GET: Command =
    Command::new("get <role name>", "Shows the permissions of a role").remote(|| Task::new(role_get));

static ROLE_LIST: Command = Command::new("list", "Lists all roles").remote(|| Task::new(role_list));

#[derive(Args)]
struct RangeFlags {
    /// all keys with this prefix
    prefix: bool,
    #[arg(help = "all keys from <key> onward")]
    from_key: bool,
}

static ROLE_GRANT: Command = Command::new(
    "grant-permission [options] <role name> <permission type> <key> [endkey]",
    "Grants a role read, write or readwrite permission on keys",
)
.remote(|| Task::with_flags(role_grant));

static ROLE_REVOKE: Command =
    Command::new("revoke-permission <role name> <key> [endkey]", "Revokes a permission from a role")
        .remote(|| Task::with_flags(role_revoke));

/// Returns the arguments. Fails with `text` if there are more or fewer than `N`.
fn arguments<const N: usize>(call: &Call, text: &str) -> Result<[String; N], Exit> {
    call.given.expect_args(N, text)?;
    Ok(std::array::from_fn(|i| call.given.arg(i)))
}

/// Prints the response to a request that has changed users or roles. The format `simple` shows `text`. The other
/// formats show only a header, because the response contains nothing else.
fn print_change<M: Message>(
    output: &Output,
    response_type: &str,
    answer: &M,
    header: Option<&ResponseHeader>,
    text: &str,
) -> Result<(), Exit> {
    let simple = |out: &mut Vec<u8>| _ = writeln!(out, "{text}");
    output.show(response_type, answer, simple, |fields| fields.header(header))
}

async fn auth_enable(call: Call) -> Result<(), Exit> {
    call.given.expect_args(0, "auth enable command does not accept any arguments")?;
    let client = call.client_with_timeout().await?;
    let mut result = client.auth_enable(AuthEnableRequest {}).await;
    if result.as_ref().is_err_and(|status| status.message() == "etcdserver: root user does not have root role") {
        grant_root_role(&client).await?;
        result = client.auth_enable(AuthEnableRequest {}).await;
    }
    result?;
    write(b"Authentication Enabled\n")
}

async fn grant_root_role(client: &Client) -> Result<(), actd_client::Error> {
    match client.role_add(AuthRoleAddRequest { name: "root".to_owned() }).await {
        Err(status) if status.message() != "etcdserver: role name already exists" => return Err(status),
        _ => {}
    }
    let grant = AuthUserGrantRoleRequest { user: "root".to_owned(), role: "root".to_owned() };
    client.user_grant_role(grant).await.map(drop)
}

async fn auth_disable(call: Call) -> Result<(), Exit> {
    call.given.expect_args(0, "auth disable command does not accept any arguments")?;
    call.client_with_timeout().await?.auth_disable(AuthDisableRequest {}).await?;
    write(b"Authentication Disabled\n")
}

async fn auth_status(call: Call) -> Result<(), Exit> {
    call.given.expect_args(0, "auth status command does not accept any arguments")?;
    let output = Output::of(&call)?;
    let status = call.client_with_timeout().await?.auth_status(AuthStatusRequest {}).await?;
    let text = format!("Authentication Status: {}\nAuthRevision: {}\n", status.enabled, status.auth_revision);
    output.show_without_fields("AuthStatusResponse", &status, |out| out.extend_from_slice(text.as_bytes()))
}

/// Prompts for a new password twice. With `--interactive=false`, reads one word from standard input.
fn new_password(flags: &InteractiveFlag, name: &str) -> Result<String, Exit> {
    if !flags.interactive {
        let mut line = String::new();
        let read = io::stdin().lock().read_line(&mut line);
        read.map_err(|e| Exit::bad_args(format!("failed to read the password: {e}")))?;
        return Ok(line.split_whitespace().next().unwrap_or_default().to_owned());
    }
    let first = terminal::read_password(&format!("Password of {name}: "))?;
    if first.is_empty() {
        return Err(Exit::bad_args("empty password"));
    }
    let second = terminal::read_password(&format!("Type password of {name} again for confirmation: "))?;
    if first == second { Ok(first) } else { Err(Exit::bad_args("given passwords are different")) }
}

async fn user_add(call: Call, flags: UserAddFlags) -> Result<(), Exit> {
    let [argument] = arguments(&call, "user add command requires user name as its argument")?;
    let output = Output::of(&call)?;
    let no_password = flags.no_password;
    let (name, password) = if no_password {
        (argument, String::new())
    } else if !flags.new_user_password.is_empty() {
        (argument, flags.new_user_password.clone())
    } else if let Some((name, password)) = argument.split_once(':') {
        if name.is_empty() {
            return Err(Exit::bad_args("empty user name is not allowed"));
        }
        (name.to_owned(), password.to_owned())
    } else {
        let password = new_password(&flags.input, &argument)?;
        (argument, password)
    };
    let options = Some(UserAddOptions { no_password });
    let request = AuthUserAddRequest { name: name.clone(), password, options, ..Default::default() };
    let answer = call.client().await?.user_add(request).await?;
    print_change(&output, "AuthUserAddResponse", &answer, answer.header.as_ref(), &format!("User {name} created"))
}

async fn user_delete(call: Call) -> Result<(), Exit> {
    let [name] = arguments(&call, "user delete command requires user name as its argument")?;
    let output = Output::of(&call)?;
    let answer = call.client().await?.user_delete(AuthUserDeleteRequest { name: name.clone() }).await?;
    print_change(&output, "AuthUserDeleteResponse", &answer, answer.header.as_ref(), &format!("User {name} deleted"))
}

async fn user_get(call: Call, flags: UserGetFlags) -> Result<(), Exit> {
    let [name] = arguments(&call, "user get command requires user name as its argument")?;
    let output = Output::of(&call)?;
    let client = call.client().await?;
    let user = client.user_get(AuthUserGetRequest { name: name.clone() }).await?;
    if flags.detail {
        write(format!("User: {name}\n"))?;
        for role in user.roles {
            let found = client.role_get(AuthRoleGetRequest { role: role.clone() }).await?;
            write(b"\n")?;
            show_role(&output, &role, &found)?;
        }
        return Ok(());
    }
    let simple = |out: &mut Vec<u8>| {
        let roles: String = user.roles.iter().map(|role| format!(" {role}")).collect();
        _ = writeln!(out, "User: {name}\nRoles:{roles}");
    };
    output.show_without_fields("AuthUserGetResponse", &user, simple)
}

async fn user_list(call: Call) -> Result<(), Exit> {
    call.given.expect_args(0, "user list command requires no arguments")?;
    let output = Output::of(&call)?;
    let found = call.client().await?.user_list(AuthUserListRequest {}).await?;
    let simple = |out: &mut Vec<u8>| found.users.iter().for_each(|user| _ = writeln!(out, "{user}"));
    output.show_without_fields("AuthUserListResponse", &found, simple)
}

async fn user_passwd(call: Call, flags: InteractiveFlag) -> Result<(), Exit> {
    let [name] = arguments(&call, "user passwd command requires user name as its argument")?;
    let output = Output::of(&call)?;
    let password = new_password(&flags, &name)?;
    let request = AuthUserChangePasswordRequest { name, password, ..Default::default() };
    let answer = call.client().await?.user_change_password(request).await?;
    print_change(&output, "AuthUserChangePasswordResponse", &answer, answer.header.as_ref(), "Password updated")
}

async fn user_grant(call: Call) -> Result<(), Exit> {
    let [user, role] = arguments(&call, "user grant command requires user name and role name as its argument")?;
    let output = Output::of(&call)?;
    let text = format!("Role {role} is granted to user {user}");
    let answer = call.client().await?.user_grant_role(AuthUserGrantRoleRequest { user, role }).await?;
    print_change(&output, "AuthUserGrantRoleResponse", &answer, answer.header.as_ref(), &text)
}

async fn user_revoke(call: Call) -> Result<(), Exit> {
    let [name, role] = arguments(&call, "user revoke-role requires user name and role name as its argument")?;
    let output = Output::of(&call)?;
    let text = format!("Role {role} is revoked from user {name}");
    let answer = call.client().await?.user_revoke_role(AuthUserRevokeRoleRequest { name, role }).await?;
    print_change(&output, "AuthUserRevokeRoleResponse", &answer, answer.header.as_ref(), &text)
}

async fn role_add(call: Call) -> Result<(), Exit> {
    let [name] = arguments(&call, "role add command requires role name as its argument")?;
    let output = Output::of(&call)?;
    let answer = call.client().await?.role_add(AuthRoleAddRequest { name: name.clone() }).await?;
    print_change(&output, "AuthRoleAddResponse", &answer, answer.header.as_ref(), &format!("Role {name} created"))
}

async fn role_delete(call: Call) -> Result<(), Exit> {
    let [role] = arguments(&call, "role delete command requires role name as its argument")?;
    let output = Output::of(&call)?;
    let answer = call.client().await?.role_delete(AuthRoleDeleteRequest { role: role.clone() }).await?;
    print_change(&output, "AuthRoleDeleteResponse", &answer, answer.header.as_ref(), &format!("Role {role} deleted"))
}

async fn role_get(call: Call) -> Result<(), Exit> {
    let [role] = arguments(&call, "role get command requires role name as its argument")?;
    let output = Output::of(&call)?;
    let found = call.client().await?.role_get(AuthRoleGetRequest { role: role.clone() }).await?;
    show_role(&output, &role, &found)
}

fn kind(permission: &Permission) -> Type {
    Type::try_from(permission.perm_type).unwrap_or(Type::Read)
}

fn show_role(output: &Output, name: &str, role: &AuthRoleGetResponse) -> Result<(), Exit> {
    if output.format == Format::Json {
        return write(json("AuthRoleGetResponse", role, false) + "\n");
    }
    let simple = |out: &mut Vec<u8>| {
        _ = writeln!(out, "Role {name}");
        for (heading, wanted) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            _ = writeln!(out, "{heading}");
            for permission in role.perm.iter().filter(|it| [wanted, Type::Readwrite].contains(&kind(it))) {
                out.push(b'\t');
                write_range(out, &permission.key, &permission.range_end);
                out.push(b'\n');
            }
            if name == "root" && role.perm.is_empty() {
                out.extend_from_slice(b"\t[, <open ended>\n");
            }
        }
    };
    output.show("AuthRoleGetResponse", role, simple, |fields| {
        fields.header(role.header.as_ref());
        for permission in &role.perm {
            // Like etcdctl, print an additional space before the type.
            fields.field("PermType", format_args!(" {}", kind(permission).as_str_name()));
            fields.quoted_text("Key", &permission.key);
            fields.quoted_text("RangeEnd", &permission.range_end);
        }
    })
}

/// Prints a range of keys as `key`, `[from, to)` or `[from, <open ended>`. If the range consists of all keys with a
/// prefix, also prints this prefix.
fn write_range(out: &mut Vec<u8>, key: &[u8], end: &[u8]) {
    match end {
        [] => out.extend_from_slice(key),
        [0] => out.extend_from_slice(&[b"[", key, b", <open ended>"].concat()),
        _ => {
            out.extend_from_slice(&[b"[", key, b", ", end, b")"].concat());
            if !key.is_empty() && prefix_end(key) == end {
                out.extend_from_slice(&[b" (prefix ", key, b")"].concat());
            }
        }
    }
}

async fn role_list(call: Call) -> Result<(), Exit> {
    call.given.expect_args(0, "role list command requires no arguments")?;
    let output = Output::of(&call)?;
    let found = call.client().await?.role_list(AuthRoleListRequest {}).await?;
    let simple = |out: &mut Vec<u8>| found.roles.iter().for_each(|role| _ = writeln!(out, "{role}"));
    output.show("AuthRoleListResponse", &found, simple, |fields| {
        fields.header(found.header.as_ref());
        let roles: String = found.roles.iter().map(|role| format!(" {}", quote(role.as_bytes()))).collect();
        fields.text += &format!("\"Roles\" :{roles}\n");
    })
}

/// Returns the key range of a permission. `key_index` is the index of the argument `<key>`. The argument `[endkey]` may
/// follow it.
fn permission_range(given: &Arguments, flags: &RangeFlags, key_index: usize) -> Result<(Vec<u8>, Vec<u8>), Exit> {
    let (is_prefix, is_from_key) = (flags.prefix, flags.from_key);
    if is_prefix && is_from_key {
        return Err(Exit::bad_args("--from-key and --prefix flags are mutually exclusive"));
    }
    let (key, end) = (given.args[key_index].clone(), given.args.get(key_index + 1));
    for (is_set, flag) in [(is_prefix, "prefix"), (is_from_key, "from-key")] {
        if is_set && end.is_some() {
            return Err(Exit::bad_args(format!("unexpected endkey argument with --{flag} flag")));
        }
    }
    Ok(match end {
        Some(end) => (key, end.clone()),
        // Requests must not have an empty key. `"\0"` is the first possible key.
        None if key.is_empty() => (vec![0], if is_prefix || is_from_key { vec![0] } else { Vec::new() }),
        None if is_prefix => (key.clone(), prefix_end(&key)),
        None if is_from_key => (key, vec![0]),
        None => (key, Vec::new()),
    })
}

async fn role_grant(call: Call, flags: RangeFlags) -> Result<(), Exit> {
    let given = &call.given;
    if given.args.len() < 3 {
        let text = "role grant command requires role name, permission type, and key [endkey] as its argument";
        return Err(Exit::bad_args(text));
    }
    let (name, permission_type) = (given.arg(0), given.arg(1));
    let Some(kind) = Type::from_str_name(&permission_type.to_uppercase()) else {
        return Err(Exit::bad_args(format!("invalid permission type: {permission_type}")));
    };
    let (key, range_end) = permission_range(given, &flags, 2)?;
    let output = Output::of(&call)?;
    let perm = Some(Permission { perm_type: kind.into(), key: key.into(), range_end: range_end.into() });
    let request = AuthRoleGrantPermissionRequest { name: name.clone(), perm };
    let answer = call.client().await?.role_grant_permission(request).await?;
    let text = format!("Role {name} updated");
    print_change(&output, "AuthRoleGrantPermissionResponse", &answer, answer.header.as_ref(), &text)
}

async fn role_revoke(call: Call, flags: RangeFlags) -> Result<(), Exit> {
    let given = &call.given;
    if given.args.len() < 2 {
        let text = "role revoke-permission command requires role name and key [endkey] as its argument";
        return Err(Exit::bad_args(text));
    }
    let role = given.arg(0);
    let (key, range_end) = permission_range(given, &flags, 1)?;
    // Print the key as the user has entered it, although an empty key is sent as `"\0"`.
    let entered_key = &given.args[1];
    let output = Output::of(&call)?;
    let mut text = if range_end.is_empty() { b"Permission of key ".to_vec() } else { b"Permission of range ".to_vec() };
    match &range_end[..] {
        [] => text.extend_from_slice(entered_key),
        [0] => text.extend_from_slice(&[b"[", &entered_key[..], b", <open ended>"].concat()),
        _ => text.extend_from_slice(&[b"[", &key[..], b", ", &range_end, b")"].concat()),
    }
    _ = writeln!(text, " is revoked from role {role}");
    let request = AuthRoleRevokePermissionRequest { role, key: key.into(), range_end: range_end.into() };
    let answer = call.client().await?.role_revoke_permission(request).await?;
    let simple = |out: &mut Vec<u8>| out.extend_from_slice(&text);
    output.show("AuthRoleRevokePermissionResponse", &answer, simple, |fields| fields.header(answer.header.as_ref()))
}
