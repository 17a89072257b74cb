//! A cluster of one actd and two etcd members. All store the same users and roles, check the same permissions, and
//! accept the tokens of the others.

use std::collections::BTreeMap;

use actd_client::pb::{
    authpb::{Permission, User, UserAddOptions, permission::Type},
    etcdserverpb::{auth_client::AuthClient, *},
};
use actd_replica::snapshot::{
    Error,
    bbolt::{Reader, Visitor},
};
use bytes::Bytes;
use common::eventually_async;
use prost::Message;
use tonic::{Code, Request, transport::Channel};

use crate::cluster::{
    members::{Cluster, Member, TIMEOUT},
    run,
};

const PASSWORD: &str = "secret";

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().expect("a token"));
    request
}

async fn log_in(auth: &mut AuthClient<Channel>, name: &str) -> String {
    let login = AuthenticateRequest { name: name.into(), password: PASSWORD.into() };
    auth.authenticate(login).await.expect("a token").into_inner().token
}

fn new_put_request(key: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() }
}

/// Makes every kind of request about users and roles. Afterwards there are three users: `root`; `alice`, who may read
/// and write the keys that begin with `a`; and `free`, who has no password.
async fn create_users_and_roles(auth: &mut AuthClient<Channel>) {
    let add = |name: &str, password: &str| {
        let options = Some(UserAddOptions { no_password: password.is_empty() });
        AuthUserAddRequest { name: name.into(), password: password.into(), options, ..Default::default() }
    };
    for (name, password) in [("root", PASSWORD), ("alice", "old"), ("free", ""), ("gone", "x")] {
        auth.user_add(add(name, password)).await.expect("a user");
    }
    assert_eq!(
        auth.user_add(add("root", "x")).await.expect_err("the user exists already").code(),
        Code::FailedPrecondition
    );
    for name in ["root", "writer", "gone"] {
        auth.role_add(AuthRoleAddRequest { name: name.into() }).await.expect("a role");
    }
    for (user, role) in [("root", "root"), ("alice", "writer"), ("alice", "gone"), ("free", "writer")] {
        let grant = AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        auth.user_grant_role(grant).await.expect("a grant");
    }
    for (key, range_end) in [("a", "b"), ("c", "")] {
        let perm = Some(Permission { perm_type: Type::Readwrite as i32, key: key.into(), range_end: range_end.into() });
        let grant = AuthRoleGrantPermissionRequest { name: "writer".into(), perm };
        auth.role_grant_permission(grant).await.expect("a permission");
    }
    let revoke = AuthRoleRevokePermissionRequest { role: "writer".into(), key: "c".into(), range_end: Bytes::new() };
    auth.role_revoke_permission(revoke).await.expect("revoked");
    let revoke = AuthUserRevokeRoleRequest { name: "free".into(), role: "writer".into() };
    auth.user_revoke_role(revoke).await.expect("revoked");
    auth.role_delete(AuthRoleDeleteRequest { role: "gone".into() }).await.expect("deleted");
    auth.user_delete(AuthUserDeleteRequest { name: "gone".into() }).await.expect("deleted");
    let change_password =
        AuthUserChangePasswordRequest { name: "alice".into(), password: PASSWORD.into(), ..Default::default() };
    auth.user_change_password(change_password).await.expect("changed");

    let users = auth.user_list(AuthUserListRequest {}).await.expect("users").into_inner().users;
    assert_eq!(users, ["alice", "free", "root"]);
    let roles = auth.role_list(AuthRoleListRequest {}).await.expect("roles").into_inner().roles;
    assert_eq!(roles, ["root", "writer"]);
    let alice = auth.user_get(AuthUserGetRequest { name: "alice".into() }).await.expect("a user").into_inner();
    assert_eq!(alice.roles, ["writer"]);
    let writer = auth.role_get(AuthRoleGetRequest { role: "writer".into() }).await.expect("a role").into_inner();
    assert_eq!(writer.perm.len(), 1);
    // etcd members before 3.5 do not have this call.
    let _ = auth.auth_status(AuthStatusRequest {}).await;
}

/// Adds, reads and deletes a user whose name is not UTF-8. Members of etcd 3.4 and 3.5 accept this name and write it
/// into the log, so actd must be able to apply these entries. Later versions refuse the name.
async fn use_a_name_that_is_not_text(member: &Member) {
    let no_password = b"\x1a\x02\x08\x01";
    for (method, options) in [("UserAdd", &no_password[..]), ("UserGet", b""), ("UserDelete", b"")] {
        let mut grpc = tonic::client::Grpc::new(member.channel());
        grpc.ready().await.expect("the member is reachable");
        let path = format!("/etcdserverpb.Auth/{method}").parse().expect("a path");
        let request = Bytes::from([b"\x0a\x02\xff\xfe", options].concat());
        let _ = grpc.unary(Request::new(request), path, common::raw::RawCodec).await;
    }
}

/// Checks that this member enforces permissions. `token` is a login token of the user `alice`, issued by this member or
/// by another one.
async fn check_permissions(member: &Member, token: &str) {
    let mut c = member.client();
    // An etcd member accepts a token only after it has applied the login, also if another member has issued the token.
    eventually_async(async || {
        let written = c.kv.put(with_token(token, new_put_request("a"))).await;
        written.inspect_err(|e| assert_eq!(e.code(), Code::Unauthenticated, "alice has the permission: {e}"))
    })
    .await;
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), serializable: true, ..Default::default() };
    assert_eq!(c.kv.range(with_token(token, all.clone())).await.expect_err("denied").code(), Code::PermissionDenied);
    assert_eq!(
        c.kv.put(with_token(token, new_put_request("c"))).await.expect_err("denied").code(),
        Code::PermissionDenied
    );
    assert_eq!(
        c.kv.range(all).await.expect_err("a request without a user").message(),
        "etcdserver: user name is empty"
    );
    for (path, text) in
        [("/health", r#""health":"true""#), ("/version", "etcdserver"), ("/metrics", "etcd_server_has_leader 1")]
    {
        let answer = common::http_get(member.client_port, path).unwrap_or_default();
        assert!(answer.contains(text), "{path}: {answer}");
    }
}

/// Collects the rows about users, roles and authentication from a database.
#[derive(Default)]
struct AuthRows {
    /// If true, `found` contains the password of each user instead of its hash. In a cluster with members of etcd
    /// before 3.5, each member hashes passwords itself, so the hashes differ and cannot be compared.
    replace_hashes: bool,
    bucket: Vec<u8>,
    found: BTreeMap<(Vec<u8>, Bytes), Bytes>,
}

impl Visitor for AuthRows {
    fn on_bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        self.bucket = name.to_vec();
        Ok(())
    }

    fn on_row(&mut self, key: Bytes, mut value: Bytes) -> Result<(), Error> {
        if self.bucket == b"authUsers" {
            let mut user = User::decode(value.clone()).expect("a user");
            let hash = std::str::from_utf8(&user.password).expect("text");
            if !hash.is_empty() {
                assert!(bcrypt::verify(PASSWORD, hash).expect("a hash"), "{user:?}");
                user.password = PASSWORD.into();
            }
            if self.replace_hashes {
                value = user.encode_to_vec().into();
            }
        }
        if self.bucket.starts_with(b"auth") {
            self.found.insert((self.bucket.clone(), key), value);
        }
        Ok(())
    }
}

async fn read_auth_rows(member: &Member, replace_hashes: bool) -> BTreeMap<(Vec<u8>, Bytes), Bytes> {
    let parts = member.client().maintenance.snapshot(SnapshotRequest {}).await.expect("a snapshot");
    let (mut parts, mut file) = (parts.into_inner(), Vec::new());
    while let Some(part) = parts.message().await.expect("a part") {
        file.extend_from_slice(&part.blob);
    }
    // Removes the checksum of 32 bytes after the last page. The pages end at a multiple of 512 bytes.
    file.truncate(file.len() / 512 * 512);
    let mut rows = AuthRows { replace_hashes, ..AuthRows::default() };
    Reader::open(Box::new(Bytes::from(file))).expect("a database").read(&mut rows).expect("rows");
    rows.found
}

#[test]
#[ignore = "needs root or other programs"]
fn actd_and_etcd_members_share_users_roles_and_tokens() {
    let etcd = common::tool("etcd");
    let ours = common::server_under_test();
    run(|| async {
        let mut cluster = Cluster::start_programs(&[etcd.clone(), etcd, ours], &[]).await;
        let mut auth = AuthClient::new(cluster.members[0].channel());
        create_users_and_roles(&mut auth).await;
        use_a_name_that_is_not_text(&cluster.members[0]).await;

        // An anonymous watch at the actd member ends when authentication is enabled.
        let mut client = cluster.members[2].client();
        let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
        let create = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
        let (requests, receiver) = tokio::sync::mpsc::channel(1);
        requests.send(create).await.expect("the channel has room");
        let receiver = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let mut watch = client.watch.watch(receiver).await.expect("a watch").into_inner();
        assert!(watch.message().await.expect("an answer").expect("an answer").created);
        auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");
        let (root, alice) = (log_in(&mut auth, "root").await, log_in(&mut auth, "alice").await);
        // A member ignores tokens until it has applied the entry that enables authentication. The watch ends then.
        let end = tokio::time::timeout(TIMEOUT, watch.message()).await.expect("in time");
        assert!(end.expect("no error").expect("a response").canceled);
        check_permissions(&cluster.members[2], &alice).await;
        let mut ours = AuthClient::new(cluster.members[2].channel());
        check_permissions(&cluster.members[0], &log_in(&mut ours, "alice").await).await;

        // etcd checks permissions only when it applies a request, so the raft log also contains requests that are
        // denied. The actd member must deny them, too.
        let mut kv = cluster.members[0].client().kv;
        kv.put(with_token(&alice, new_put_request("a"))).await.expect("alice has the permission");
        for key in ["b", "c"] {
            assert_eq!(
                kv.put(with_token(&alice, new_put_request(key))).await.expect_err("denied").code(),
                Code::PermissionDenied
            );
        }
        let add = AuthRoleAddRequest { name: "mine".into() };
        assert_eq!(auth.role_add(with_token(&alice, add)).await.expect_err("denied").code(), Code::PermissionDenied);

        cluster.members[2].kill();
        cluster.restart(2);
        let mut ours = AuthClient::new(cluster.members[2].channel());
        // The member may still be starting.
        eventually_async(async || ours.auth_status(AuthStatusRequest {}).await).await;
        check_permissions(&cluster.members[2], &log_in(&mut ours, "alice").await).await;

        // As the leader, the actd member revokes expired leases. It must do this as `root`, because revoking a lease
        // needs permission for its keys.
        let target_id = cluster.members[2].id;
        eventually_async(async || {
            let leader = status_of(&cluster.members[0], &root).await.leader;
            if let Some(member) = cluster.members.iter().find(|member| member.id == leader && leader != target_id) {
                let _ =
                    member.client().maintenance.move_leader(with_token(&root, MoveLeaderRequest { target_id })).await;
            }
            leader == target_id
        })
        .await;
        let mut lease = cluster.members[0].client().lease;
        let grant = LeaseGrantRequest { ttl: 1, id: 0 };
        let id = lease.lease_grant(with_token(&root, grant)).await.expect("a lease").into_inner().id;
        kv.put(with_token(&root, PutRequest { lease: id, ..new_put_request("leased") })).await.expect("a put");
        let leased = RangeRequest { key: "leased".into(), ..Default::default() };
        eventually_async(async || {
            kv.range(with_token(&root, leased.clone())).await.expect("a range").into_inner().count == 0
        })
        .await;

        auth.auth_disable(with_token(&root, AuthDisableRequest {})).await.expect("disabled");
        cluster.wait_until_equal().await;
        let version = common::http_get(cluster.members[0].client_port, "/version").expect("a version");
        let is_3_4 = version.contains(r#""etcdserver":"3.4"#);
        let (theirs, ours) =
            (read_auth_rows(&cluster.members[0], is_3_4).await, read_auth_rows(&cluster.members[2], is_3_4).await);
        assert_eq!(theirs.len(), 7, "{theirs:?}");
        assert_eq!(theirs, ours);
    });
}

async fn status_of(member: &Member, token: &str) -> StatusResponse {
    member.client().maintenance.status(with_token(token, StatusRequest {})).await.expect("a status").into_inner()
}
