//! Small transactions that are expensive to apply.

use actd_client::{
    pb::{
        authpb::Permission,
        etcdserverpb::{
            AuthRoleGrantPermissionRequest, Compare, LeaseGrantRequest, LeaseLeasesRequest, PutRequest, RequestOp,
            TxnRequest,
            compare::{CompareResult, TargetUnion},
        },
    },
    prefix_end,
};
use common::calls::{Op, compare, refusal, unconditional_txn};
use tonic::Code;

use crate::attacks::scene::{Protection, Scene, for_each_protection};

/// A transaction may contain 128 operations.
const OPERATIONS: usize = 125;

/// Puts `count` keys below `prefix`.
async fn put_keys(scene: &Scene, prefix: &str, count: usize, lease: i64) {
    for first in (0..count).step_by(OPERATIONS) {
        let put = |n| PutRequest::new(format!("{prefix}{n:05}"), "v").with_lease(lease).op();
        let puts: Vec<RequestOp> = (first..count.min(first + OPERATIONS)).map(put).collect();
        scene.root.txn(unconditional_txn(puts)).await.expect("the keys are stored");
    }
}

#[test]
#[ignore = "needs an idle machine"]
fn a_user_with_many_permissions_and_a_lease_with_many_keys() {
    let scene = Scene::start(Protection::TlsAndUsers, &[]);
    scene.add_user("mallory", "secret", "own/", "own0");
    let lease = scene.run(async {
        for n in 0..500 {
            let perm = Some(Permission { perm_type: 2, key: format!("x{n}").into(), ..Default::default() });
            let grant = AuthRoleGrantPermissionRequest { name: "mallory".into(), perm };
            scene.root.role_grant_permission(grant).await.expect("a permission");
        }
        let lease = scene.root.lease_grant(LeaseGrantRequest::seconds(600)).await.expect("a lease").id;
        put_keys(&scene, "own/", 5_000, lease).await;
        lease
    });
    let mallory = scene.client("mallory", "secret");
    scene.run(mallory.log_in()).expect("a login");
    scene.assert_writes_go_on(|| {
        scene.run(async {
            let puts: Vec<RequestOp> =
                (0..100).map(|n| PutRequest::new(format!("own/{n:05}"), "v").with_lease(lease).op()).collect();
            mallory.txn(unconditional_txn(puts)).await.expect("mallory may write these keys");
            for _ in 0..20 {
                mallory.lease_keep_alive_once(lease).await.expect("mallory may renew this lease");
                mallory.lease_leases(LeaseLeasesRequest {}).await.expect("mallory may list this lease");
            }
        });
    });
}

/// Returns a transaction that compares `count` times all keys below `prefix`.
fn repeated_compares(prefix: &'static str, count: usize) -> TxnRequest {
    let compare = Compare {
        range_end: prefix_end(prefix.as_bytes()).into(),
        ..compare(prefix, CompareResult::Greater, TargetUnion::ModRevision(0))
    };
    let nested = |count| TxnRequest { compare: vec![compare.clone(); count], ..Default::default() }.op();
    let mut operations = vec![PutRequest::new("k", "v").op()];
    operations.extend((0..count).step_by(100).map(|first| nested(100.min(count - first))));
    unconditional_txn(operations)
}

#[test]
#[ignore = "needs an idle machine"]
fn a_transaction_that_compares_all_keys_again_and_again() {
    // A server needs less than 100 ms to visit this number of keys, even if it was built without optimizations.
    for_each_protection(&["--max-txn-keys=100000"], |scene| {
        scene.run(put_keys(scene, "a/", 20_000, 0));
        scene.assert_writes_go_on(|| {
            scene.run(async {
                let (code, text) = refusal(scene.root.txn(repeated_compares("a/", 900)).await);
                assert_eq!(code, Code::ResourceExhausted, "{text}");
                assert!(text.contains("more than 100000 keys") && text.contains("--max-txn-keys"), "{text}");
                scene.root.txn(repeated_compares("a/", 4)).await.expect("this transaction is small enough");
            });
        });
        if scene.protection == Protection::TlsAndUsers {
            scene.add_user("mallory", "secret", "own/", "own0");
            let (code, _) = refusal(scene.run(scene.client("mallory", "secret").txn(repeated_compares("a/", 900))));
            assert_eq!(code, Code::PermissionDenied, "mallory must not learn the number of keys");
        }
    });
}
