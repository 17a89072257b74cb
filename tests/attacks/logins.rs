//! Wrong passwords and old tokens.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use actd_client::pb::etcdserverpb::{
    AuthUserChangePasswordRequest, AuthUserListRequest, AuthenticateRequest, auth_client::AuthClient,
};
use common::{
    calls::{etcd_error, refusal},
    eventually,
};
use tonic::{Code, transport::Endpoint};

use crate::attacks::scene::{Protection, Scene};

#[test]
#[ignore = "needs an idle machine"]
fn wrong_passwords_from_another_address_hardly_delay_a_login() {
    const ATTEMPTS: usize = 120;
    // With the default cost, a server checks about 20 passwords per second and core.
    let scene = Scene::start(Protection::TlsAndUsers, &["--bcrypt-cost=10"]);
    for name in ["alice", "bob", "carol"] {
        scene.add_user(name, "secret", "k", "");
    }
    let attacker = Endpoint::from_shared(scene.server.endpoint()).expect("a valid address");
    let attacker = attacker.local_address(Some(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2))));
    let refused = Arc::new(AtomicUsize::new(0));
    let refused_meanwhile = scene.run(async {
        let channel = attacker.connect().await.expect("a connection");
        for n in 0..ATTEMPTS {
            let (mut client, refused) = (AuthClient::new(channel.clone()), refused.clone());
            tokio::spawn(async move {
                let name = ["root", "alice", "bob"][n % 3].to_owned();
                let outcome = client.authenticate(AuthenticateRequest { name, password: format!("wrong{n}") }).await;
                assert_eq!(refusal(outcome).0, Code::InvalidArgument);
                refused.fetch_add(1, Ordering::Relaxed);
            });
        }
        // All attempts have arrived when the first ones are refused.
        eventually("two logins are refused", || refused.load(Ordering::Relaxed) >= 2);
        let before = refused.load(Ordering::Relaxed);
        scene.client("carol", "secret").log_in().await.expect("carol logs in");
        refused.load(Ordering::Relaxed) - before
    });
    assert!(refused_meanwhile < ATTEMPTS / 4, "{refused_meanwhile} wrong passwords were checked before the right one");
}

#[test]
#[ignore = "needs an idle machine"]
fn a_single_login_has_the_normal_priority() {
    let scene = Scene::start(Protection::TlsAndUsers, &["--bcrypt-cost=12"]);
    scene.add_user("alice", "secret", "k", "");
    let niceness_of = |thread: &str| {
        let tasks = fs::read_dir(format!("/proc/{}/task", scene.server.pid())).expect("the threads").flatten();
        let stats = tasks.filter_map(|task| fs::read_to_string(task.path().join("stat")).ok());
        stats.filter_map(|stat| Some(stat.split_once(&format!("({thread}) "))?.1.split(' ').nth(16)?.to_owned())).last()
    };
    let last_seen = scene.run(async {
        let (client, mut last_seen) = (scene.client("alice", "secret"), None);
        let login = tokio::spawn(async move { client.log_in().await });
        while !login.is_finished() {
            last_seen = niceness_of("passwords").or(last_seen);
        }
        login.await.expect("no panic").expect("alice logs in");
        last_seen
    });
    assert_eq!(last_seen.expect("a thread has checked the password"), niceness_of("raft").expect("raft's thread"));
}

#[test]
#[ignore = "needs an idle machine"]
fn a_token_that_was_issued_before_the_password_changed() {
    let key = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(key.path(), "secret").expect("a key");
    let tokens = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.path().display());
    let scene = Scene::start(Protection::TlsAndUsers, &[&tokens]);
    scene.run(async {
        scene.root.log_in().await.expect("a login");
        let stolen = scene.root.with_token(scene.root.token().map(|token| token.parse().expect("a token")));
        stolen.user_list(AuthUserListRequest {}).await.expect("the token is valid");
        let change =
            AuthUserChangePasswordRequest { name: "root".into(), password: "new".into(), ..Default::default() };
        scene.root.user_change_password(change).await.expect("a new password");
        let old = etcd_error(Code::InvalidArgument, "revision of auth store is old");
        assert_eq!(refusal(stolen.user_list(AuthUserListRequest {}).await), old);
        assert_eq!(refusal(stolen.snapshot().await), old);
    });
}
