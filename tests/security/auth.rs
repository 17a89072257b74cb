//! Tests users, roles and permissions on one member, with the real etcdctl and with gRPC calls. The errors must be
//! exactly those of etcd. Each security advisory about etcd's authentication since 2021 has a test. Codes such as A-22
//! name rules of etcd's behaviour in `tests/data/reference/semantics.md`.
//!
//! Set `ACTD_UNDER_TEST=/path/to/etcd` to run these tests against a real etcd.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use actd_client::pb::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb::{auth_client::AuthClient, *},
};
use aws_lc_rs::hmac;
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use common::{
    Client, Server,
    calls::{
        Op, TIMEOUT, block_on, compare, conditional_txn, delete_range, etcd_error, get, get_range, keys, put, refusal,
        unconditional_txn,
    },
};
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{
    Code, Request, Streaming,
    transport::{Channel, Endpoint},
};

const PASSWORD: &str = "correct horse";
const LOGIN_FAILED: &str = "etcdserver: authentication failed, invalid user ID or password";

fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

/// Adds the token of a login to a request.
fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().expect("a token"));
    request
}

/// A server with authentication and four users: `root`; `alice`, who may read and write all keys that begin with `a`;
/// `bob`, who may read the key `k`; and `free`, who has no password.
struct ServerWithUsers {
    server: Server,
    c: Client,
    auth: AuthClient<Channel>,
    /// The login tokens of three users.
    root: String,
    alice: String,
    bob: String,
}

impl ServerWithUsers {
    async fn start(flags: &[&str]) -> Self {
        let server = start(flags);
        let mut auth = auth_client(&server).await;
        add_users_and_roles(&mut auth).await;
        auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");
        let mut tokens = Vec::new();
        for name in ["root", "alice", "bob"] {
            tokens.push(log_in(&mut auth, name).await);
        }
        let [root, alice, bob] = tokens.try_into().expect("three tokens");
        Self { c: Client::connect(&server).await, server, auth, root, alice, bob }
    }

    async fn put_as_root(&mut self, key: &str) {
        self.c.kv.put(with_token(&self.root, put(key.to_owned(), "v"))).await.expect("root may write");
    }
}

async fn auth_client(server: &Server) -> AuthClient<Channel> {
    let endpoint = Endpoint::from_shared(server.endpoint()).expect("an address");
    AuthClient::new(endpoint.connect().await.expect("a connection"))
}

fn user_add_request(name: &str, password: &str) -> AuthUserAddRequest {
    AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() }
}

fn role_add_request(name: &str) -> AuthRoleAddRequest {
    AuthRoleAddRequest { name: name.into() }
}

fn grant_role_request(user: &str, role: &str) -> AuthUserGrantRoleRequest {
    AuthUserGrantRoleRequest { user: user.into(), role: role.into() }
}

fn grant_permission_request(role: &str, kind: Type, key: &str, range_end: &str) -> AuthRoleGrantPermissionRequest {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    AuthRoleGrantPermissionRequest {
        name: role.into(),
        perm: Some(Permission { perm_type: kind as i32, key, range_end }),
    }
}

fn login_request(name: &str, password: &str) -> AuthenticateRequest {
    AuthenticateRequest { name: name.into(), password: password.into() }
}

async fn log_in(auth: &mut AuthClient<Channel>, name: &str) -> String {
    auth.authenticate(login_request(name, PASSWORD)).await.expect("a token").into_inner().token
}

async fn add_users_and_roles(auth: &mut AuthClient<Channel>) {
    for name in ["root", "alice", "bob"] {
        auth.user_add(user_add_request(name, PASSWORD)).await.expect("a user");
    }
    let free =
        AuthUserAddRequest { options: Some(UserAddOptions { no_password: true }), ..user_add_request("free", "") };
    auth.user_add(free).await.expect("a user");
    for name in ["a", "k"] {
        auth.role_add(role_add_request(name)).await.expect("a role");
    }
    for (user, role) in [("root", "root"), ("alice", "a"), ("bob", "k")] {
        auth.user_grant_role(grant_role_request(user, role)).await.expect("a grant");
    }
    auth.role_grant_permission(grant_permission_request("a", Type::Readwrite, "a", "b")).await.expect("a permission");
    auth.role_grant_permission(grant_permission_request("k", Type::Read, "k", "")).await.expect("a permission");
}

fn permission_denied_error() -> (Code, String) {
    etcd_error(Code::PermissionDenied, "permission denied")
}

fn empty_user_name_error() -> (Code, String) {
    etcd_error(Code::InvalidArgument, "user name is empty")
}

/// Runs etcdctl. Returns its output, or the reason from the last line of its error output.
fn etcdctl(program: &Path, server: &Server, user: &str, args: &[&str]) -> Result<String, String> {
    let mut command = Command::new(program);
    command.env("ETCDCTL_API", "3").arg(format!("--endpoints=127.0.0.1:{}", server.client_port));
    if !user.is_empty() {
        command.arg(format!("--user={user}"));
    }
    let output = command.args(args).output().expect("etcdctl runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    Err(text(&output.stderr).lines().last().unwrap_or_default().trim_start_matches("Error: ").to_owned())
}

#[test]
#[ignore = "needs root or other programs"]
fn permissions_set_with_etcdctl_are_enforced() {
    let program = common::tool("etcdctl");
    let server = start(&[]);
    let ctl = |user: &str, command: &str| {
        let args: Vec<&str> = command.split(' ').collect();
        etcdctl(&program, &server, user, &args)
    };
    let (root, alice) = ("root:secret", "alice:pass");
    let prints = |user: &str, command: &str, expected: &str| {
        assert_eq!(ctl(user, command).as_deref(), Ok(expected), "{user} {command}");
    };
    let refused = |user: &str, command: &str, expected: &str| {
        let error = ctl(user, command).expect_err(command);
        assert!(error.contains(expected), "{user} {command}: {error}");
    };

    refused("", "auth enable", "root user does not exist");
    prints("", "user add root:secret", "User root created");
    prints("", "user add alice:pass", "User alice created");
    prints("", "role add reader", "Role reader created");
    prints("", "role grant-permission reader read --prefix=true /a/", "Role reader updated");
    prints("", "user grant-role alice reader", "Role reader is granted to user alice");
    prints("", "user grant-role root root", "Role root is granted to user root");
    prints("", "put /a/x 1", "OK");
    prints("", "auth enable", "Authentication Enabled");

    refused("", "get /a/x", "user name is empty");
    refused("alice:wrong", "get /a/x", "authentication failed, invalid user ID or password");
    refused("nobody:pass", "get /a/x", "authentication failed, invalid user ID or password");
    prints(alice, "get /a/x", "/a/x\n1");
    prints(alice, "get --prefix /a/ --keys-only", "/a/x");
    refused(alice, "get /b", "permission denied");
    refused(alice, "get --from-key /a/", "permission denied");
    refused(alice, "put /a/x 2", "permission denied");
    refused(alice, "del /a/x", "permission denied");
    refused(alice, "user list", "permission denied");
    refused(alice, "compact 1", "permission denied");
    refused(alice, "role get other", "permission denied");
    prints(alice, "user get alice", "User: alice\nRoles: reader");
    prints(alice, "role get reader", "Role reader\nKV Read:\n\t[/a/, /a0) (prefix /a/)\nKV Write:");
    prints(root, "user list", "alice\nroot");
    prints(root, "role list", "reader");

    // A new permission applies at once.
    prints(root, "role grant-permission reader readwrite --prefix=true /a/", "Role reader updated");
    prints(alice, "put /a/x 2", "OK");
    prints(
        root,
        "role revoke-permission reader --prefix=true /a/",
        "Permission of range [/a/, /a0) is revoked from role reader",
    );
    refused(alice, "get /a/x", "permission denied");
    prints(root, "user revoke-role alice reader", "Role reader is revoked from user alice");
    prints(root, "role delete reader", "Role reader deleted");
    refused(root, "user delete root", "invalid auth management");
    prints(root, "user delete alice", "User alice deleted");
    refused(alice, "get /a/x", "authentication failed, invalid user ID or password");
    prints(root, "get /a/x", "/a/x\n2");
    prints(root, "auth disable", "Authentication Disabled");
    prints("", "get /a/x", "/a/x\n2");
}

// Reference: semantics.md A-1 to A-17, A-20, A-23, A-45
#[test]
fn user_and_role_calls_return_the_same_as_in_etcd() {
    block_on(async {
        let server = start(&[]);
        let mut auth = auth_client(&server).await;
        let failed = |text| etcd_error(Code::FailedPrecondition, text);
        let invalid = |text| etcd_error(Code::InvalidArgument, text);
        assert_eq!(
            refusal(auth.authenticate(login_request("root", "x")).await),
            failed("authentication is not enabled")
        );
        assert_eq!(refusal(auth.auth_enable(AuthEnableRequest {}).await), failed("root user does not exist"));
        auth.user_add(user_add_request("root", PASSWORD)).await.expect("a user");
        assert_eq!(refusal(auth.auth_enable(AuthEnableRequest {}).await), failed("root user does not have root role"));
        auth.user_delete(AuthUserDeleteRequest { name: "root".into() }).await.expect("deleted");
        add_users_and_roles(&mut auth).await;
        auth.auth_disable(AuthDisableRequest {}).await.expect("authentication is disabled already");

        assert_eq!(refusal(auth.user_add(user_add_request("root", "x")).await), failed("user name already exists"));
        assert_eq!(refusal(auth.user_add(user_add_request("", "x")).await), invalid("user name is empty"));
        let too_long = (Code::Unknown, "bcrypt: password length exceeds 72 bytes".to_owned());
        assert_eq!(refusal(auth.user_add(user_add_request("new", &"x".repeat(73))).await), too_long);
        let delete = AuthUserDeleteRequest { name: "x".into() };
        assert_eq!(refusal(auth.user_delete(delete).await), failed("user name not found"));
        assert_eq!(refusal(auth.role_add(role_add_request("a")).await), failed("role name already exists"));
        assert_eq!(refusal(auth.role_add(role_add_request("")).await), invalid("role name is empty"));
        assert_eq!(
            refusal(auth.user_grant_role(grant_role_request("alice", "x")).await),
            failed("role name not found")
        );
        let without_permission = AuthRoleGrantPermissionRequest { name: "a".into(), perm: None };
        assert_eq!(refusal(auth.role_grant_permission(without_permission).await), invalid("permission not given"));
        // Reference: semantics.md H-51
        for (key, range_end) in [("", ""), ("", "\0"), ("b", "a"), ("b", "b")] {
            let outcome = auth.role_grant_permission(grant_permission_request("a", Type::Read, key, range_end)).await;
            assert_eq!(refusal(outcome), invalid("invalid auth management"), "{key:?} {range_end:?}");
        }
        let revoke = AuthUserRevokeRoleRequest { name: "alice".into(), role: "k".into() };
        assert_eq!(refusal(auth.user_revoke_role(revoke).await), failed("role is not granted to the user"));
        let revoke = AuthRoleRevokePermissionRequest { role: "a".into(), key: "a".into(), range_end: "c".into() };
        let not_granted = failed("permission is not granted to the role");
        assert_eq!(refusal(auth.role_revoke_permission(revoke).await), not_granted);

        let before = auth.auth_status(AuthStatusRequest {}).await.expect("a status").into_inner();
        auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");
        let after = auth.auth_status(AuthStatusRequest {}).await.expect("without a token").into_inner();
        assert_eq!((before.enabled, after.enabled, after.auth_revision), (false, true, before.auth_revision));
        assert!(after.header.expect("a header").cluster_id != 0);
        let wrong = invalid("authentication failed, invalid user ID or password");
        assert_eq!(refusal(auth.authenticate(login_request("root", "x")).await), wrong);
        assert_eq!(refusal(auth.authenticate(login_request("x", "x")).await), wrong);
        let no_password = "auth: authentication failed, password was given for no password user";
        assert_eq!(
            refusal(auth.authenticate(login_request("free", "")).await),
            (Code::Unknown, no_password.to_owned())
        );

        let (root, alice) = (log_in(&mut auth, "root").await, log_in(&mut auth, "alice").await);
        let delete = AuthUserDeleteRequest { name: "root".into() };
        assert_eq!(refusal(auth.user_delete(with_token(&root, delete)).await), invalid("invalid auth management"));
        let get_user = |name: &str| AuthUserGetRequest { name: name.into() };
        let roles = auth
            .user_get(with_token(&alice, get_user("alice")))
            .await
            .expect("alice may read her own data")
            .into_inner()
            .roles;
        assert_eq!(roles, ["a"]);
        assert_eq!(refusal(auth.user_get(with_token(&alice, get_user("root"))).await), permission_denied_error());
        assert_eq!(refusal(auth.user_get(with_token(&root, get_user("x"))).await), failed("user name not found"));
        let get_role = |role: &str| AuthRoleGetRequest { role: role.into() };
        let perm = auth
            .role_get(with_token(&alice, get_role("a")))
            .await
            .expect("alice may read her own role")
            .into_inner()
            .perm;
        assert_eq!((perm.len(), &perm[0].key[..], &perm[0].range_end[..]), (1, &b"a"[..], &b"b"[..]));
        assert_eq!(refusal(auth.role_get(with_token(&alice, get_role("k"))).await), permission_denied_error());
        assert_eq!(refusal(auth.role_get(with_token(&root, get_role("root"))).await), failed("role name not found"));
        auth.role_add(with_token(&root, role_add_request("root"))).await.expect("a role");
        let perm = auth
            .role_get(with_token(&root, get_role("root")))
            .await
            .expect("root may read all roles")
            .into_inner()
            .perm;
        let everything = Permission { perm_type: Type::Readwrite as i32, key: "".into(), range_end: "\0".into() };
        assert_eq!(perm, [everything]);
        let users = auth.user_list(with_token(&root, AuthUserListRequest {})).await.expect("a list").into_inner().users;
        assert_eq!(users, ["alice", "bob", "free", "root"]);
        assert_eq!(
            refusal(auth.role_list(with_token(&alice, AuthRoleListRequest {})).await),
            permission_denied_error()
        );
        assert_eq!(refusal(auth.role_list(AuthRoleListRequest {}).await), empty_user_name_error());
    });
}

// A token becomes invalid when its user is deleted or gets a new password, when the token is not used for some time,
// and when the server restarts. Reference: A-22, A-24 to A-27, A-30, A-48
#[test]
fn tokens_become_invalid_in_the_same_cases_as_in_etcd() {
    block_on(async {
        let mut w = ServerWithUsers::start(&["--auth-token-ttl=2"]).await;
        let invalid = etcd_error(Code::Unauthenticated, "invalid auth token");
        for token in ["", "x", "x.1", "aaaaaaaaaaaaaaaa.1", &w.alice[1..]] {
            assert_eq!(refusal(w.c.kv.range(with_token(token, get("a"))).await), invalid, "{token:?}");
        }
        for (name, value) in [("authorization", w.alice.clone()), ("authorization", format!("Bearer {}", w.alice))] {
            let mut request = Request::new(get("a"));
            request.metadata_mut().insert(name, value.parse().expect("a header"));
            w.c.kv.range(request).await.expect(&value);
        }
        let change_password = |password: &str| AuthUserChangePasswordRequest {
            name: "alice".into(),
            password: password.into(),
            ..Default::default()
        };
        w.auth.user_change_password(with_token(&w.root, change_password("new"))).await.expect("changed");
        assert_eq!(refusal(w.c.kv.range(with_token(&w.alice, get("a"))).await), invalid);
        let wrong = etcd_error(Code::InvalidArgument, "authentication failed, invalid user ID or password");
        assert_eq!(
            refusal(w.auth.authenticate(login_request("alice", PASSWORD)).await),
            wrong,
            "the old password must be refused, although it was correct before"
        );
        w.auth.user_change_password(with_token(&w.root, change_password(PASSWORD))).await.expect("changed");
        let alice = log_in(&mut w.auth, "alice").await;
        let delete = AuthUserDeleteRequest { name: "bob".into() };
        w.auth.user_delete(with_token(&w.root, delete)).await.expect("deleted");
        assert_eq!(refusal(w.c.kv.range(with_token(&w.bob, get("k"))).await), invalid);

        // The client keeps using the token of root, so this token stays valid. The unused token of alice expires.
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(4) {
            w.c.kv.range(with_token(&w.root, get("a"))).await.expect("a token in use stays valid");
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        assert_eq!(refusal(w.c.kv.range(with_token(&alice, get("a"))).await), invalid);

        w.server.kill();
        w.server.restart();
        let mut c = Client::connect(&w.server).await;
        assert_eq!(refusal(c.kv.range(with_token(&w.root, get("a"))).await), invalid);
        assert_eq!(refusal(c.range(get("a")).await), empty_user_name_error(), "authentication is still enabled");
        let mut auth = auth_client(&w.server).await;
        let root = log_in(&mut auth, "root").await;
        auth.auth_disable(with_token(&root, AuthDisableRequest {})).await.expect("disabled");
        c.kv.range(with_token("nonsense", get("a"))).await.expect("tokens are ignored without authentication");
        auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");
        assert_eq!(refusal(c.kv.range(with_token(&root, get("a"))).await), invalid);
    });
}

// Reference: semantics.md A-28, A-29, A-32
#[test]
fn changes_of_roles_invalidate_json_web_tokens() {
    let key_dir = format!("{}/data/jwt", env!("CARGO_MANIFEST_DIR"));
    let flag = |key_options: &str| format!("--auth-token=jwt,{key_options},sign-method=RS256,ttl=10m");
    block_on(async {
        let flags = flag(&format!("pub-key={key_dir}/rsa.pub,priv-key={key_dir}/rsa.key"));
        let mut w = ServerWithUsers::start(&[&flags]).await;
        assert_eq!(w.alice.split('.').count(), 3);
        w.put_as_root("a").await;
        w.c.kv.range(with_token(&w.alice, get("a"))).await.expect("alice has the permission");
        let mut forged = w.alice.clone();
        forged.replace_range(..1, "f");
        let invalid = etcd_error(Code::Unauthenticated, "invalid auth token");
        assert_eq!(refusal(w.c.kv.range(with_token(&forged, get("a"))).await), invalid);
        assert_eq!(expect_refused_watch(&mut w.c, Some(&forged), "a", "").await, format_grpc_error(&invalid));

        w.auth.role_add(with_token(&w.root, role_add_request("new"))).await.expect("a role");
        let old = etcd_error(Code::InvalidArgument, "revision of auth store is old");
        for token in [&w.alice, &w.root] {
            assert_eq!(refusal(w.c.kv.range(with_token(token, get("a"))).await), old);
            assert_eq!(refusal(w.c.kv.put(with_token(token, put("a", "v"))).await), old);
        }
        assert_eq!(expect_refused_watch(&mut w.c, Some(&w.alice), "a", "").await, format_grpc_error(&old));
        w.auth
            .role_add(with_token(&w.root, role_add_request("newer")))
            .await
            .expect("root may change roles with an old token");
        let alice = log_in(&mut w.auth, "alice").await;
        w.c.kv.range(with_token(&alice, get("a"))).await.expect("with a new token");

        // With only a public key, a member can check tokens, but cannot issue them.
        let server = start(&[&flag(&format!("pub-key={key_dir}/rsa.pub"))]);
        let mut auth = auth_client(&server).await;
        add_users_and_roles(&mut auth).await;
        auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");
        let cannot_sign = "auth: token signing attempted with verify-only key";
        let outcome = auth.authenticate(login_request("root", PASSWORD)).await;
        assert_eq!(refusal(outcome), (Code::Unknown, cannot_sign.to_owned()));
    });
}

/// Returns a JSON web token with `header` and `claims`, signed with HMAC and SHA-256.
fn sign_token(secret: &str, header: &str, claims: &str) -> String {
    let content = [header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part)).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), content.as_bytes());
    format!("{content}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
}

// Reference: semantics.md A-29
#[test]
fn invalid_json_web_tokens_are_refused() {
    const SECRET: &str = "secret";
    let key = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(key.path(), SECRET).expect("a key");
    let flag = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.path().display());
    block_on(async {
        let mut w = ServerWithUsers::start(&[&flag]).await;
        w.put_as_root("a").await;
        let issued = BASE64_URL_SAFE_NO_PAD.decode(w.alice.split('.').nth(1).expect("claims")).expect("base64");
        let issued: serde_json::Value = serde_json::from_slice(&issued).expect("JSON");
        let claims = |name: &str, expires: u64| {
            format!(r#"{{"username":"{name}","revision":{},"exp":{expires}}}"#, issued["revision"])
        };
        let header = |method: &str| format!(r#"{{"alg":"{method}","typ":"JWT"}}"#);
        let (hs256, in_2100) = (header("HS256"), 4_102_444_800);
        let valid = sign_token(SECRET, &hs256, &claims("alice", in_2100));
        w.c.kv.range(with_token(&valid, get("a"))).await.expect("a token signed with the secret is valid");

        let unsigned = sign_token(SECRET, &header("none"), &claims("root", in_2100));
        let (content, signature) = valid.rsplit_once('.').expect("three parts");
        let other_claims = sign_token("other", &hs256, &claims("root", in_2100));
        let other_claims = other_claims.rsplit_once('.').expect("three parts").0;
        let invalid = etcd_error(Code::Unauthenticated, "invalid auth token");
        for (token, reason) in [
            (sign_token(SECRET, &hs256, &claims("alice", 1_000_000_000)), "expired"),
            (sign_token("other", &hs256, &claims("root", in_2100)), "signed with another secret"),
            (format!("{other_claims}.{signature}"), "with the signature of another token"),
            (format!("{content}."), "the signature is missing"),
            (format!("{}.", unsigned.rsplit_once('.').expect("three parts").0), "unsigned"),
            (unsigned, "signed, but its header says that it is unsigned"),
            (sign_token(SECRET, &header("HS512"), &claims("root", in_2100)), "another signing method"),
            (sign_token(SECRET, &hs256, "{}"), "no claims"),
            ("a.b.c".to_owned(), "not base64"),
        ] {
            assert_eq!(refusal(w.c.kv.range(with_token(&token, get("a"))).await), invalid, "{reason}");
            assert_eq!(refusal(w.c.kv.put(with_token(&token, put("a", "v"))).await), invalid, "{reason}");
        }
    });
}

/// Formats an error in the same way as etcd's gRPC library.
fn format_grpc_error((code, text): &(Code, String)) -> String {
    format!("rpc error: code = {code:?} desc = {text}")
}

async fn open_watch(
    c: &mut Client,
    token: Option<&str>,
    key: &str,
    range_end: &str,
) -> (WatchResponse, Streaming<WatchResponse>) {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    let create = WatchCreateRequest { key, range_end, ..Default::default() };
    let (requests, outgoing) = tokio::sync::mpsc::unbounded_channel();
    let union = watch_request::RequestUnion::CreateRequest(create);
    requests.send(WatchRequest { request_union: Some(union) }).expect("the receiver exists");
    let mut request = Request::new(UnboundedReceiverStream::new(outgoing));
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().expect("a token"));
    }
    let mut responses = c.watch.watch(request).await.expect("a stream").into_inner();
    let first = tokio::time::timeout(TIMEOUT, responses.message()).await.expect("in time");
    // Never drops the sender, so that the client's side of the watch stream stays open.
    std::mem::forget(requests);
    (first.expect("no error").expect("an answer"), responses)
}

/// Checks the end of a running watch that no longer has the permission to read its key. After a write to this key, the
/// server must cancel the watch. etcd does not check the permissions of running watches again, so it sends the event
/// instead.
async fn expect_watch_end(events: &mut Streaming<WatchResponse>) {
    let response = tokio::time::timeout(TIMEOUT, events.message()).await.expect("in time");
    let response = response.expect("no error").expect("a response");
    if std::env::var_os("ACTD_UNDER_TEST").is_some() {
        assert_eq!(response.events.len(), 1);
    } else {
        assert_eq!((response.canceled, response.cancel_reason), (true, format_grpc_error(&permission_denied_error())));
    }
}

async fn expect_refused_watch(c: &mut Client, token: Option<&str>, key: &str, range_end: &str) -> String {
    let (first, _) = open_watch(c, token, key, range_end).await;
    assert_eq!((first.created, first.canceled, first.watch_id), (true, true, -1), "{first:?}");
    first.cancel_reason
}

// Reference: semantics.md A-34 to A-42, L-34 to L-39, KV-74
#[test]
fn calls_need_permission_for_all_their_keys() {
    block_on(async {
        let mut w = ServerWithUsers::start(&[]).await;
        for key in ["a", "a1", "c", "k"] {
            w.put_as_root(key).await;
        }
        let (alice, bob) = (w.alice.clone(), w.bob.clone());
        let mut kv = w.c.kv.clone();
        let found =
            kv.range(with_token(&alice, get_range("a", "b"))).await.expect("alice has the permission").into_inner();
        assert_eq!(keys(&found), ["a", "a1"]);
        for denied_range in [get("c"), get_range("a", "b\0"), get_range("a", "\0"), get_range("\0", "\0")] {
            for serializable in [false, true] {
                let request = RangeRequest { serializable, ..denied_range.clone() };
                assert_eq!(
                    refusal(kv.range(with_token(&alice, request.clone())).await),
                    permission_denied_error(),
                    "{request:?}"
                );
                assert_eq!(refusal(kv.range(request.clone()).await), empty_user_name_error());
                let stream = match kv.range_stream(with_token(&alice, request)).await {
                    Ok(parts) => parts.into_inner().message().await,
                    Err(status) => Err(status),
                };
                assert_eq!(refusal(stream), permission_denied_error());
            }
        }
        kv.range(with_token(&bob, get("k"))).await.expect("bob has the permission");
        assert_eq!(
            refusal(kv.put(with_token(&bob, put("k", "v"))).await),
            permission_denied_error(),
            "bob may only read"
        );
        assert_eq!(
            refusal(kv.delete_range(with_token(&alice, delete_range("a", "c"))).await),
            permission_denied_error()
        );
        kv.delete_range(with_token(&alice, delete_range("a1", "b"))).await.expect("alice has the permission");

        let read_only = |key: &'static str| unconditional_txn([get("a").op(), get(key).op()]);
        kv.txn(with_token(&alice, read_only("a1"))).await.expect("alice has the permission");
        assert_eq!(refusal(kv.txn(with_token(&alice, read_only("c"))).await), permission_denied_error());
        let condition = compare("c", compare::CompareResult::Equal, compare::TargetUnion::Version(1));
        assert_eq!(
            refusal(kv.txn(with_token(&alice, conditional_txn([condition], [get("a").op()], []))).await),
            permission_denied_error()
        );
        let not_selected = conditional_txn([], [put("a", "v").op()], [put("c", "v").op()]);
        assert_eq!(refusal(kv.txn(with_token(&alice, not_selected)).await), permission_denied_error());

        let lease = |id| LeaseGrantRequest { id, ttl: 600 };
        for (id, key) in [(1, "a"), (2, "c"), (3, "")] {
            w.c.lease.lease_grant(with_token(&alice, lease(id))).await.expect("every user may do this");
            if !key.is_empty() {
                kv.put(with_token(&w.root, PutRequest { lease: id, ..put(key, "v") }))
                    .await
                    .expect("root has all permissions");
            }
        }
        assert_eq!(
            refusal(kv.put(with_token(&alice, PutRequest { lease: 2, ..put("a", "v") })).await),
            permission_denied_error(),
            "the lease has another key, which alice may not write (L-39)"
        );
        let mut lease = w.c.lease.clone();
        for (id, expected) in [(1, Some(600)), (2, None), (3, Some(600))] {
            let renewals = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
            let renewed = lease.lease_keep_alive(with_token(&alice, renewals)).await;
            let renewed = match renewed {
                Ok(responses) => responses.into_inner().message().await,
                Err(status) => Err(status),
            };
            match expected {
                Some(ttl) => assert_eq!(renewed.expect("renewed").expect("an answer").ttl, ttl),
                None => assert_eq!(refusal(renewed), permission_denied_error()),
            }
        }
        assert_eq!(
            refusal(lease.lease_leases(with_token(&alice, LeaseLeasesRequest {})).await),
            permission_denied_error()
        );
        let all = lease
            .lease_leases(with_token(&w.root, LeaseLeasesRequest {}))
            .await
            .expect("root has all permissions")
            .into_inner();
        assert_eq!(all.leases.len(), 3);
        assert_eq!(
            refusal(lease.lease_revoke(with_token(&alice, LeaseRevokeRequest { id: 2 })).await),
            permission_denied_error()
        );
        for id in [1, 3] {
            lease.lease_revoke(with_token(&alice, LeaseRevokeRequest { id })).await.expect("alice has the permission");
        }
    });
}

// Watches and renewals that began before authentication was enabled have no user, so the server must end them.
// Reference: semantics.md A-1, L-36, W-52
#[test]
fn enabling_authentication_ends_open_watches_and_renewals() {
    block_on(async {
        let server = start(&[]);
        let mut auth = auth_client(&server).await;
        add_users_and_roles(&mut auth).await;
        let mut c = Client::connect(&server).await;
        let id = c.grant(600).await;
        let (created, mut events) = open_watch(&mut c, None, "a", "").await;
        assert!(created.created && !created.canceled);
        let (requests, outgoing) = tokio::sync::mpsc::unbounded_channel();
        requests.send(LeaseKeepAliveRequest { id }).expect("the receiver exists");
        let renewals = c.lease.lease_keep_alive(UnboundedReceiverStream::new(outgoing)).await;
        let mut renewals = renewals.expect("a stream").into_inner();
        assert_eq!(renewals.message().await.expect("no error").expect("an answer").ttl, 600);

        auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");
        let alice = log_in(&mut auth, "alice").await;
        c.kv.put(with_token(&alice, put("a", "v"))).await.expect("alice has the permission");
        expect_watch_end(&mut events).await;
        requests.send(LeaseKeepAliveRequest { id }).expect("the stream is open");
        assert_eq!(refusal(renewals.message().await), empty_user_name_error());

        // A running watch ends when its user loses the permission.
        let (created, mut events) = open_watch(&mut c, Some(&alice), "a", "b").await;
        assert!(!created.canceled);
        let root = log_in(&mut auth, "root").await;
        let revoke = AuthUserRevokeRoleRequest { name: "alice".into(), role: "a".into() };
        auth.user_revoke_role(with_token(&root, revoke)).await.expect("revoked");
        assert_eq!(
            expect_refused_watch(&mut c, Some(&alice), "a", "b").await,
            format_grpc_error(&permission_denied_error())
        );
        c.kv.put(with_token(&root, put("a", "v"))).await.expect("root has all permissions");
        expect_watch_end(&mut events).await;
    });
}

/// CVE-2021-28235: no file of the member contains a password in clear text.
#[test]
fn passwords_are_not_stored_or_logged() {
    block_on(async {
        let mut w = ServerWithUsers::start(&["--log-level=debug"]).await;
        // Also sends a password for a user with the option `no_password`. etcd would write this password into its
        // write-ahead log.
        let free = AuthUserAddRequest {
            options: Some(UserAddOptions { no_password: true }),
            ..user_add_request("x", PASSWORD)
        };
        if std::env::var_os("ACTD_UNDER_TEST").is_none() {
            w.auth.user_add(with_token(&w.root, free)).await.expect("a user");
        }
        refusal(w.auth.authenticate(login_request("root", &format!("not {PASSWORD}"))).await);
        w.server.terminate();
        let mut folders = vec![w.server.dir().to_owned()];
        let mut files = 0;
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).expect("a folder") {
                let path = entry.expect("an entry").path();
                if path.is_dir() {
                    folders.push(path);
                    continue;
                }
                files += 1;
                let content = std::fs::read(&path).expect("a file");
                let contains_password = content.windows(PASSWORD.len()).any(|part| part == PASSWORD.as_bytes());
                assert!(!contains_password, "{} contains a password", path.display());
            }
        }
        assert!(files >= 3, "{files} files");
    });
}

/// CVE-2023-32082: the keys of a lease are shown only to users who may read them.
#[test]
fn keys_of_leases_are_not_shown_without_permission() {
    block_on(async {
        let mut w = ServerWithUsers::start(&[]).await;
        for (id, key) in [(1, "a"), (2, "secret")] {
            w.c.lease.lease_grant(with_token(&w.root, LeaseGrantRequest { id, ttl: 600 })).await.expect("a lease");
            w.c.kv
                .put(with_token(&w.root, PutRequest { lease: id, ..put(key, "v") }))
                .await
                .expect("root has all permissions");
        }
        let request = |id, keys| LeaseTimeToLiveRequest { id, keys };
        let permitted =
            w.c.lease
                .lease_time_to_live(with_token(&w.alice, request(1, true)))
                .await
                .expect("alice has the permission")
                .into_inner();
        assert_eq!(permitted.keys, ["a"]);
        assert_eq!(
            refusal(w.c.lease.lease_time_to_live(with_token(&w.alice, request(2, true))).await),
            permission_denied_error()
        );
        let without_keys =
            w.c.lease
                .lease_time_to_live(with_token(&w.alice, request(2, false)))
                .await
                .expect("every user may do this")
                .into_inner();
        assert!(without_keys.keys.is_empty() && without_keys.granted_ttl == 600);
        assert_eq!(refusal(w.c.lease.lease_time_to_live(request(2, false)).await), empty_user_name_error());
    });
}

/// The server must check the permissions for nested transactions (CVE-2026-33343), and those for `prev_kv` and leases
/// in transactions (CVE-2026-44283).
#[test]
fn transactions_need_permission_for_every_operation() {
    block_on(async {
        let mut w = ServerWithUsers::start(&[]).await;
        w.put_as_root("secret").await;
        let only_write = grant_permission_request("a", Type::Write, "w", "");
        w.auth.role_grant_permission(with_token(&w.root, only_write)).await.expect("a permission");
        w.c.lease.lease_grant(with_token(&w.root, LeaseGrantRequest { id: 7, ttl: 600 })).await.expect("a lease");
        w.c.kv
            .put(with_token(&w.root, PutRequest { lease: 7, ..put("secret", "v") }))
            .await
            .expect("root has all permissions");
        let operations = [
            get("secret").op(),
            put("secret", "v").op(),
            delete_range("secret", "").op(),
            PutRequest { prev_kv: true, ..put("w", "v") }.op(),
            DeleteRangeRequest { prev_kv: true, ..delete_range("w", "") }.op(),
            PutRequest { lease: 7, ..put("a", "v") }.op(),
        ];
        w.c.kv
            .txn(with_token(&w.alice, unconditional_txn([put("w", "v").op()])))
            .await
            .expect("alice has the permission");
        for operation in operations {
            let mut txn = unconditional_txn([operation.clone()]);
            for depth in 0..4 {
                assert_eq!(
                    refusal(w.c.kv.txn(with_token(&w.alice, txn.clone())).await),
                    permission_denied_error(),
                    "{depth}: {operation:?}"
                );
                // Nests the operation one level deeper, in a branch that is not executed.
                txn = conditional_txn([], [get("a").op()], [txn.op()]);
            }
        }
    });
}

/// CVE-2026-33413: etcd once allowed some calls without a user, or without the role `root`.
#[test]
fn calls_about_the_cluster_need_permission() {
    block_on(async {
        let mut w = ServerWithUsers::start(&[]).await;
        macro_rules! check {
            ($($client:ident.$method:ident($request:expr): $every_user_may:literal;)*) => {
                $(
                    let name = stringify!($method);
                    let mut client = w.c.$client.clone();
                    assert_eq!(refusal(client.$method($request).await.map(drop)), empty_user_name_error(), "{name}");
                    let by_alice = client.$method(with_token(&w.alice, $request)).await;
                    if $every_user_may {
                        assert!(by_alice.is_ok(), "{name}: {:?}", by_alice.err());
                    } else {
                        assert_eq!(refusal(by_alice.map(drop)), permission_denied_error(), "{name}");
                    }
                )*
            };
        }
        let alarm = |action| AlarmRequest { action, member_id: 7, alarm: 1 };
        let downgrade = || DowngradeRequest { action: 0, version: "3.6".into() };
        let add = || MemberAddRequest { peer_urls: vec!["http://127.0.0.1:1".into()], is_learner: true };
        check! {
            cluster.member_list(MemberListRequest { linearizable: false }): true;
            cluster.member_list(MemberListRequest { linearizable: true }): true;
            cluster.member_add(add()): false;
            cluster.member_remove(MemberRemoveRequest { id: 7 }): false;
            cluster.member_update(MemberUpdateRequest { id: 7, ..Default::default() }): false;
            cluster.member_promote(MemberPromoteRequest { id: 7 }): false;
            maintenance.status(StatusRequest {}): true;
            maintenance.alarm(alarm(0)): true;
            maintenance.alarm(alarm(1)): false;
            maintenance.alarm(alarm(2)): false;
            maintenance.defragment(DefragmentRequest {}): false;
            maintenance.hash(HashRequest {}): false;
            maintenance.hash_kv(HashKvRequest { revision: 0 }): false;
            maintenance.move_leader(MoveLeaderRequest { target_id: 7 }): false;
            maintenance.downgrade(downgrade()): false;
            kv.compact(CompactionRequest { revision: 1, physical: false }): false;
            lease.lease_grant(LeaseGrantRequest { id: 0, ttl: 60 }): true;
            lease.lease_leases(LeaseLeasesRequest {}): true;
            lease.lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys: false }): true;
        }
        assert_eq!(refusal(w.c.lease.lease_revoke(LeaseRevokeRequest { id: 7 }).await), empty_user_name_error());
        for (token, expected) in [(None, empty_user_name_error()), (Some(&w.alice), permission_denied_error())] {
            let request = token.map_or(Request::new(SnapshotRequest {}), |token| with_token(token, SnapshotRequest {}));
            let first_part = match w.c.maintenance.snapshot(request).await {
                Ok(parts) => parts.into_inner().message().await,
                Err(status) => Err(status),
            };
            assert_eq!(refusal(first_part), expected);
        }
        let parts =
            w.c.maintenance.snapshot(with_token(&w.root, SnapshotRequest {})).await.expect("root has all permissions");
        assert!(parts.into_inner().message().await.expect("no error").is_some());
        for (path, text) in [("/health", r#""health":"true""#), ("/version", "etcdserver"), ("/metrics", "etcd_")] {
            let answer = common::http_get(w.server.client_port, path).unwrap_or_default();
            assert!(answer.contains(text), "{path}: {answer}");
        }
    });
}

/// GHSA-xg4h-6gfc-h4m8: a permission for one key must not allow a watch of all keys from this key on.
#[test]
fn watches_need_permission_for_their_whole_range() {
    block_on(async {
        let mut w = ServerWithUsers::start(&[]).await;
        let (created, _) = open_watch(&mut w.c, Some(&w.bob), "k", "").await;
        assert!(created.created && !created.canceled);
        for (key, range_end) in [("k", "\0"), ("k", "l"), ("", ""), ("", "\0"), ("\0", "\0"), ("a", "")] {
            assert_eq!(
                expect_refused_watch(&mut w.c, Some(&w.bob), key, range_end).await,
                format_grpc_error(&permission_denied_error()),
                "{key:?}"
            );
        }
        assert_eq!(expect_refused_watch(&mut w.c, None, "k", "").await, format_grpc_error(&empty_user_name_error()));
    });
}

#[test]
#[ignore = "slow"]
fn waiting_logins_do_not_delay_other_requests() {
    const WRONG_LOGINS: usize = 30;
    if std::env::var_os("ACTD_UNDER_TEST").is_some() {
        return println!("skipped: etcd checks the password at every login, on the threads that serve all requests");
    }
    block_on(async {
        // With the default cost of password hashes, each password check takes long. With syncs on a slow disk, the
        // other requests would take longer than all checks.
        let mut w = ServerWithUsers::start(&["--bcrypt-cost=10", "--unsafe-no-fsync"]).await;
        let attempts: Vec<_> = (0..WRONG_LOGINS)
            .map(|n| {
                let mut auth = w.auth.clone();
                tokio::spawn(async move { auth.authenticate(login_request("alice", &n.to_string())).await.map(drop) })
            })
            .collect();
        for _ in 0..20 {
            w.c.kv.put(with_token(&w.alice, put("a", "v"))).await.expect("alice has the permission");
            w.auth
                .authenticate(login_request("alice", PASSWORD))
                .await
                .expect("the server remembers the correct password");
        }
        let waiting = attempts.iter().filter(|attempt| !attempt.is_finished()).count();
        assert!(waiting > 0, "the other requests waited until all wrong passwords were checked");
        for attempt in attempts {
            let wrong = (Code::InvalidArgument, LOGIN_FAILED.to_owned());
            assert_eq!(refusal(attempt.await.expect("no panic")), wrong);
        }
    });
}

/// If too many logins wait for a password check, further ones are refused at once. Other requests are not affected.
#[test]
fn the_number_of_waiting_logins_is_limited() {
    const WRONG_LOGINS: usize = 400;
    if std::env::var_os("ACTD_UNDER_TEST").is_some() {
        return println!("skipped: etcd checks any number of passwords at the same time");
    }
    block_on(async {
        let mut w = ServerWithUsers::start(&["--bcrypt-cost=10"]).await;
        let mut attempts = JoinSet::new();
        for n in 0..WRONG_LOGINS {
            let mut auth = w.auth.clone();
            attempts.spawn(async move { auth.authenticate(login_request("alice", &n.to_string())).await.map(drop) });
        }
        let too_many = (Code::Unknown, "etcdserver: too many requests".to_owned());
        let mut answered = 0;
        while refusal(attempts.join_next().await.expect("a login is refused at once").expect("no panic")) != too_many {
            answered += 1;
        }
        assert!(answered < WRONG_LOGINS / 2, "{answered} passwords were checked before a login was refused at once");
        w.c.kv.put(with_token(&w.alice, put("a", "v"))).await.expect("alice has the permission");
        w.auth.authenticate(login_request("alice", PASSWORD)).await.expect("the server remembers the correct password");
    });
}

/// Hashing a password is slow. If every user could make the server hash passwords, one user could block the logins of
/// all others.
#[test]
fn only_root_can_make_the_server_hash_new_passwords() {
    block_on(async {
        let w = ServerWithUsers::start(&[]).await;
        let mut attempts = JoinSet::new();
        for n in 0..400 {
            let (mut auth, add) = (w.auth.clone(), with_token(&w.alice, user_add_request(&format!("u{n}"), PASSWORD)));
            attempts.spawn(async move { auth.user_add(add).await.map(drop) });
        }
        for outcome in attempts.join_all().await {
            assert_eq!(refusal(outcome), permission_denied_error());
        }
    });
}

/// Many clients of the same user log in at the same time, for example after a restart. They use either the current
/// password or an old one.
#[test]
fn logins_with_the_same_password_share_one_check() {
    const CLIENTS: usize = 1_000;
    if std::env::var_os("ACTD_UNDER_TEST").is_some() {
        return println!("skipped: etcd checks the password at every login");
    }
    block_on(async {
        let mut w = ServerWithUsers::start(&[]).await;
        w.server.restart();
        w.auth = auth_client(&w.server).await;
        for password in [PASSWORD, "an old one"] {
            let mut attempts = JoinSet::new();
            for _ in 0..CLIENTS {
                let mut auth = w.auth.clone();
                attempts.spawn(async move { auth.authenticate(login_request("alice", password)).await.map(drop) });
            }
            for outcome in attempts.join_all().await {
                match outcome {
                    Ok(()) => assert_eq!(password, PASSWORD),
                    Err(status) => {
                        assert_eq!((password, status.message()), ("an old one", LOGIN_FAILED));
                    }
                }
            }
        }
    });
}

#[test]
fn new_cluster_requires_a_login_from_the_first_request_on() {
    let password_file = tempfile::NamedTempFile::new().expect("create the file");
    std::fs::write(&password_file, format!("{PASSWORD}\n")).expect("write the password");
    let program = common::server_under_test();
    let mut servers = common::prepare_cluster_in(&std::env::temp_dir(), &program, 3);
    let flag = format!("--auth-root-password-file={}", password_file.path().display());
    servers.iter_mut().for_each(|server| server.add_flags(std::slice::from_ref(&flag)));
    common::start_all(&mut servers);
    let check = |server: &Server| {
        block_on(async {
            let mut client = Client::connect(server).await;
            assert_eq!(refusal(client.kv.put(put("a", "1")).await), empty_user_name_error());
            let token = log_in(&mut auth_client(server).await, "root").await;
            client.kv.put(with_token(&token, put("a", "1"))).await.expect("root may write");
        });
    };
    servers.iter().for_each(check);
    // Later, the file has no effect.
    std::fs::write(&password_file, "other").expect("write the password");
    servers[0].terminate();
    servers[0].restart();
    check(&servers[0]);
}
