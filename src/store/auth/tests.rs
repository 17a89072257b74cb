//! Tests that users, roles and permission checks behave as in etcd, and that the stored rows have etcd's format.

use actd_client::pb::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb::*,
};
use bytes::Bytes;
use prost::Message;

use super::{Access, Auth, Error, ROOT};
use crate::{
    lease::{LeaseSet, Leases},
    mvcc::store::Leases as _,
    storage::{Bucket, MemStorage, Storage, WriteBatch},
};

/// The auth state, and the store with its rows.
struct AuthFixture {
    auth: Auth,
    storage: MemStorage,
    last_request_id: u64,
}

impl AuthFixture {
    fn new() -> Self {
        let storage = MemStorage::new();
        let mut auth = Auth::load(&storage).unwrap();
        let mut batch = WriteBatch::default();
        auth.initialize(&mut batch);
        storage.commit(batch).unwrap();
        Self { auth, storage, last_request_id: 0 }
    }

    /// Changes the state, and checks that the stored rows match it. `change` gets the id of its request.
    fn apply(
        &mut self,
        change: impl FnOnce(&mut Auth, u64, &mut WriteBatch) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.last_request_id += 1;
        let (old_auth, mut batch) = (self.auth.clone(), WriteBatch::default());
        let result = change(&mut self.auth, self.last_request_id, &mut batch);
        if result.is_err() {
            assert!(batch.is_empty());
            assert_eq!(self.auth, old_auth, "a rejected request changes nothing");
        }
        self.storage.commit(batch).unwrap();
        assert_eq!(Auth::load(&self.storage).unwrap(), self.auth);
        result
    }

    fn stored_row(&self, bucket: Bucket, key: &str) -> Option<Bytes> {
        self.storage.get(bucket, key.as_bytes()).unwrap()
    }

    fn add_user(&mut self, name: &str) -> Result<(), Error> {
        let options = Some(UserAddOptions { no_password: true });
        let add = AuthUserAddRequest { name: name.into(), options, ..Default::default() };
        self.apply(|auth, id, batch| auth.add_user(&add, id, batch))
    }

    fn delete_user(&mut self, name: &str) -> Result<(), Error> {
        self.apply(|auth, _, batch| auth.delete_user(name, batch))
    }

    fn grant_role(&mut self, user: &str, role: &str) -> Result<(), Error> {
        let grant = AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        self.apply(|auth, _, batch| auth.grant_role(&grant, batch))
    }

    fn revoke_role(&mut self, user: &str, role: &str) -> Result<(), Error> {
        let revoke = AuthUserRevokeRoleRequest { name: user.into(), role: role.into() };
        self.apply(|auth, _, batch| auth.revoke_role(&revoke, batch))
    }

    fn add_role(&mut self, name: &str) -> Result<(), Error> {
        self.apply(|auth, _, batch| auth.add_role(name, batch))
    }

    fn delete_role(&mut self, role: &str) -> Result<(), Error> {
        self.apply(|auth, _, batch| auth.delete_role(role, batch))
    }

    fn grant_permission(&mut self, role: &str, kind: Type, key: &str, range_end: &str) -> Result<(), Error> {
        let perm = Some(Permission { perm_type: kind as i32, key: bytes(key), range_end: bytes(range_end) });
        let grant = AuthRoleGrantPermissionRequest { name: role.into(), perm };
        self.apply(|auth, _, batch| auth.grant_permission(&grant, batch))
    }

    fn revoke_permission(&mut self, role: &str, key: &str, range_end: &str) -> Result<(), Error> {
        let revoke =
            AuthRoleRevokePermissionRequest { role: role.into(), key: bytes(key), range_end: bytes(range_end) };
        self.apply(|auth, _, batch| auth.revoke_permission(&revoke, batch))
    }

    fn enable(&mut self) -> Result<(), Error> {
        self.apply(|auth, _, batch| auth.enable(batch))
    }

    fn disable(&mut self) -> Result<(), Error> {
        self.apply(|auth, _, batch| {
            auth.disable(batch);
            Ok(())
        })
    }

    /// Creates a state with authentication enabled and two users: `root` and the given one. Each user has a role with
    /// the same name.
    fn enabled_with(user: &str) -> Self {
        let mut fixture = Self::new();
        for name in [ROOT, user] {
            fixture.add_user(name).unwrap();
            fixture.add_role(name).unwrap();
            fixture.grant_role(name, name).unwrap();
        }
        fixture.enable().unwrap();
        fixture
    }

    /// Checks a permission for a request that `user` makes at the current auth revision.
    fn check(
        &self,
        user: &str,
        leases: &LeaseSet,
        check: impl FnOnce(&Access) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let header = RequestHeader { id: 1, username: user.into(), auth_revision: self.auth.revision() };
        check(&self.auth.access_for_entry(&header, leases))
    }

    fn check_put(&self, user: &str, key: &str) -> Result<(), Error> {
        self.check(user, &LeaseSet::default(), |access| access.check_put(&put(key)))
    }
}

fn bytes(text: &str) -> Bytes {
    text.to_owned().into()
}

fn put(key: &str) -> PutRequest {
    PutRequest { key: bytes(key), ..Default::default() }
}

#[test]
fn requests_are_rejected_as_in_etcd() {
    // Reference: semantics.md A-2 to A-4, A-9, A-11 to A-18
    let mut fixture = AuthFixture::new();
    assert_eq!(fixture.enable(), Err(Error::RootUserMissing));
    assert_eq!(fixture.add_user(""), Err(Error::UserEmpty));
    let longest_name = "n".repeat(32 << 10);
    assert_eq!(fixture.add_user(&(longest_name.clone() + "n")), Err(Error::NameTooLong));
    assert_eq!(fixture.add_role(&(longest_name.clone() + "n")), Err(Error::NameTooLong));
    fixture.add_role(&longest_name).unwrap();
    fixture.add_user(ROOT).unwrap();
    assert_eq!(fixture.add_user(ROOT), Err(Error::UserExists));
    assert_eq!(fixture.enable(), Err(Error::RootRoleMissing));
    fixture.grant_role(ROOT, ROOT).expect("the root role need not exist");
    fixture.enable().unwrap();
    fixture.enable().expect("enabling twice is allowed");
    assert_eq!(fixture.delete_user(ROOT), Err(Error::InvalidManagement));
    assert_eq!(fixture.delete_role(ROOT), Err(Error::InvalidManagement));
    assert_eq!(fixture.revoke_role(ROOT, ROOT), Err(Error::InvalidManagement));
    fixture.disable().unwrap();
    fixture.disable().expect("disabling twice is allowed");
    assert_eq!(fixture.delete_role(ROOT), Err(Error::RoleNotFound));
    fixture.revoke_role(ROOT, ROOT).unwrap();

    assert_eq!(fixture.delete_user("x"), Err(Error::UserNotFound));
    assert_eq!(fixture.grant_role("x", "r"), Err(Error::UserNotFound));
    assert_eq!(fixture.grant_role(ROOT, "r"), Err(Error::RoleNotFound));
    assert_eq!(fixture.revoke_role("x", "r"), Err(Error::UserNotFound));
    assert_eq!(fixture.revoke_role(ROOT, "r"), Err(Error::RoleNotGranted));
    assert_eq!(fixture.add_role(""), Err(Error::RoleEmpty));
    fixture.add_role("r").unwrap();
    assert_eq!(fixture.add_role("r"), Err(Error::RoleExists));

    let grant = AuthRoleGrantPermissionRequest { name: "r".into(), perm: None };
    assert_eq!(fixture.apply(|auth, _, batch| auth.grant_permission(&grant, batch)), Err(Error::PermissionNotGiven));
    for (key, range_end) in [("", ""), ("b", "b"), ("b", "a")] {
        assert_eq!(
            fixture.grant_permission("r", Type::Read, key, range_end),
            Err(Error::InvalidManagement),
            "{key:?} {range_end:?}"
        );
    }
    assert_eq!(fixture.grant_permission("x", Type::Read, "a", ""), Err(Error::RoleNotFound));
    assert_eq!(fixture.revoke_permission("x", "a", ""), Err(Error::RoleNotFound));
    fixture.grant_permission("r", Type::Read, "a", "b").unwrap();
    assert_eq!(fixture.revoke_permission("r", "a", ""), Err(Error::PermissionNotGranted));
    fixture.revoke_permission("r", "a", "b").unwrap();
}

#[test]
fn every_change_except_enabling_authentication_increments_the_revision() {
    // Reference: semantics.md A-7
    let mut fixture = AuthFixture::new();
    assert_eq!(fixture.auth.revision(), 1);
    let mut expected = 1;
    let mut check_revision = |fixture: &AuthFixture, is_incremented: bool| {
        expected += u64::from(is_incremented);
        assert_eq!(fixture.auth.revision(), expected);
    };
    fixture.add_user(ROOT).unwrap();
    check_revision(&fixture, true);
    fixture.add_role("r").unwrap();
    check_revision(&fixture, true);
    fixture.grant_role(ROOT, "r").unwrap();
    check_revision(&fixture, true);
    fixture.grant_role(ROOT, "r").unwrap();
    check_revision(&fixture, false);
    fixture.grant_role(ROOT, ROOT).unwrap();
    check_revision(&fixture, true);
    for _ in 0..2 {
        fixture.grant_permission("r", Type::Read, "a", "").unwrap();
        check_revision(&fixture, true);
    }
    fixture.revoke_permission("r", "a", "").unwrap();
    check_revision(&fixture, true);
    fixture.enable().unwrap();
    check_revision(&fixture, false);
    fixture.disable().unwrap();
    check_revision(&fixture, true);
    fixture.disable().unwrap();
    check_revision(&fixture, false);
    fixture.delete_role("r").unwrap();
    check_revision(&fixture, true);
    fixture.delete_user(ROOT).unwrap();
    check_revision(&fixture, true);
}

#[test]
fn rows_have_the_format_of_etcd() {
    let mut fixture = AuthFixture::new();
    assert_eq!(fixture.stored_row(Bucket::Auth, "authRevision").unwrap(), [0, 0, 0, 0, 0, 0, 0, 1][..]);
    assert_eq!(
        fixture.stored_row(Bucket::Auth, "authEnabled"),
        None,
        "this row is only written when authentication is enabled for the first time"
    );
    let add = AuthUserAddRequest { name: "u".into(), hashed_password: "JDJh".into(), ..Default::default() };
    fixture.apply(|auth, id, batch| auth.add_user(&add, id, batch)).unwrap();
    // The row contains the options although all of them have their default value.
    assert_eq!(fixture.stored_row(Bucket::AuthUsers, "u").unwrap(), b"\x0a\x01u\x12\x03$2a\x22\x00"[..]);
    for role in ["b", "a"] {
        fixture.add_role(role).unwrap();
        fixture.grant_role("u", role).unwrap();
    }
    assert_eq!(
        fixture.stored_row(Bucket::AuthUsers, "u").unwrap(),
        b"\x0a\x01u\x12\x03$2a\x1a\x01a\x1a\x01b\x22\x00"[..]
    );
    fixture.grant_permission("a", Type::Write, "k", "").unwrap();
    fixture.grant_permission("a", Type::Read, "c", "d").unwrap();
    let stored_row = b"\x0a\x01a\x12\x06\x12\x01c\x1a\x01d\x12\x05\x08\x01\x12\x01k";
    assert_eq!(
        fixture.stored_row(Bucket::AuthRoles, "a").unwrap(),
        stored_row[..],
        "permissions are in the order of their keys"
    );
    fixture.delete_role("a").unwrap();
    assert_eq!(fixture.stored_row(Bucket::AuthRoles, "a"), None);
    assert_eq!(fixture.stored_row(Bucket::AuthUsers, "u").unwrap(), b"\x0a\x01u\x12\x03$2a\x1a\x01b\x22\x00"[..]);
    fixture.delete_user("u").unwrap();
    assert_eq!(fixture.stored_row(Bucket::AuthUsers, "u"), None);
}

#[test]
fn granting_a_range_again_can_add_a_duplicate_as_in_etcd() {
    // Reference: semantics.md A-18, A-19
    let mut fixture = AuthFixture::new();
    fixture.add_role("r").unwrap();
    for (kind, range_end) in [(Type::Read, "b"), (Type::Read, "c"), (Type::Write, "b"), (Type::Write, "c")] {
        fixture.grant_permission("r", kind, "a", range_end).unwrap();
    }
    let found: Vec<_> =
        fixture.auth.role("r").unwrap().key_permission.iter().map(|p| (p.range_end.clone(), p.perm_type)).collect();
    assert_eq!(found, [(bytes("b"), 1), (bytes("c"), 0), (bytes("c"), 1)]);
}

#[test]
fn password_hashes_are_stored_and_plain_passwords_are_hashed() {
    let stored_password = |id: u64, password: &str, hashed: &str, no_password: bool| {
        let mut fixture = AuthFixture { last_request_id: id, ..AuthFixture::new() };
        let options = Some(UserAddOptions { no_password });
        let add =
            AuthUserAddRequest { name: "u".into(), password: password.into(), hashed_password: hashed.into(), options };
        fixture.apply(|auth, id, batch| auth.add_user(&add, id, batch))?;
        Ok(fixture.auth.user("u").unwrap().password.clone())
    };
    // `JDJh` is `$2a` in base64.
    assert_eq!(stored_password(1, "", "JDJh", false), Ok(bytes("$2a")));
    assert_eq!(stored_password(1, "", "", false), Ok(bytes("")));
    assert_eq!(stored_password(1, "x", "JDJh", true), Ok(bytes("")), "a user without a password");
    assert_eq!(stored_password(1, "", "?", false), Err(Error::UnusablePassword));
    assert_eq!(stored_password(1, &"x".repeat(73), "", false), Err(Error::UnusablePassword));
    // Up to etcd 3.4, the log contains the password itself.
    let hash = stored_password(1, "secret", "", false).unwrap();
    assert!(hash.starts_with(b"$2a$10$"), "{hash:?}");
    assert!(bcrypt::verify("secret", std::str::from_utf8(&hash).unwrap()).unwrap());
    assert_eq!(stored_password(1, "secret", "", false), Ok(hash.clone()), "every member gets the same hash");
    assert_ne!(stored_password(2, "secret", "", false), Ok(hash), "each request has a different salt");
}

#[test]
fn changing_a_password_keeps_roles_and_options() {
    let mut fixture = AuthFixture::new();
    fixture.add_user("without-password").unwrap();
    let add = AuthUserAddRequest { name: "u".into(), hashed_password: "JDJh".into(), ..Default::default() };
    fixture.apply(|auth, id, batch| auth.add_user(&add, id, batch)).unwrap();
    fixture.grant_role("u", ROOT).unwrap();
    let mut change = |name: &str| {
        let change =
            AuthUserChangePasswordRequest { name: name.into(), hashed_password: "JDJi".into(), ..Default::default() };
        fixture.apply(|auth, id, batch| auth.change_password(&change, id, batch))?;
        Ok(fixture.auth.user(name).unwrap().clone())
    };
    assert_eq!(change("x"), Err(Error::UserNotFound));
    let user = change("u").unwrap();
    assert_eq!((user.password, user.roles), (bytes("$2b"), vec![ROOT.to_owned()]));
    assert_eq!(change("without-password").unwrap().password, "", "the option `no_password` is kept");
}

#[test]
fn permissions_of_all_roles_are_combined() {
    // Reference: semantics.md A-34 to A-38
    let mut fixture = AuthFixture::enabled_with("u");
    fixture.add_role("more").unwrap();
    fixture.grant_role("u", "more").unwrap();
    fixture.grant_permission("u", Type::Write, "a", "c").unwrap();
    fixture.grant_permission("more", Type::Readwrite, "c", "e").unwrap();
    fixture.grant_permission("u", Type::Read, "e", "f").unwrap();
    fixture.grant_permission("u", Type::Write, "k", "").unwrap();
    fixture.grant_permission("more", Type::Write, "x", "\0").unwrap();
    let allowed = |key: &str, range_end: &str| {
        let delete = DeleteRangeRequest { key: bytes(key), range_end: bytes(range_end), prev_kv: false };
        fixture.check("u", &LeaseSet::default(), |access| access.check_delete(&delete)).is_ok()
    };
    for (key, range_end) in [("a", ""), ("bb", ""), ("a", "e"), ("b", "d"), ("k", ""), ("x", "\0"), ("z", "zz")] {
        assert!(allowed(key, range_end), "{key:?} to {range_end:?}");
    }
    for (key, range_end) in
        [("0", ""), ("e", ""), ("a", "e\0"), ("0", "b"), ("k", "l"), ("k", "\0"), ("\0", "\0"), ("w", "\0"), ("f", "g")]
    {
        assert!(!allowed(key, range_end), "{key:?} to {range_end:?}");
    }
    assert!(allowed("k", "k\0"), "this range contains only the key k");
    // These ranges end before they begin, so they contain no keys. As in etcd, they are allowed only if their `key` and
    // their `range_end` are both between the borders of the granted range, `a` and `e`.
    assert!(allowed("b", "a\0") && !allowed("b", "a") && !allowed("g", "f"));

    assert_eq!(fixture.check_put("u", "e"), Err(Error::PermissionDenied));
    assert_eq!(fixture.check_put(ROOT, "e"), Ok(()));
    assert_eq!(fixture.check_put("nobody", "a"), Err(Error::PermissionDenied));
    let check_header = |fixture: &AuthFixture, header: &RequestHeader| {
        fixture.auth.access_for_entry(header, &LeaseSet::default()).check_put(&put("a"))
    };
    let header = RequestHeader { id: 1, username: ROOT.into(), auth_revision: fixture.auth.revision() - 1 };
    assert_eq!(check_header(&fixture, &header), Err(Error::OldRevision));
    assert_eq!(check_header(&fixture, &RequestHeader::default()), Err(Error::UserEmpty));
    fixture.disable().unwrap();
    assert_eq!(check_header(&fixture, &RequestHeader::default()), Ok(()));
}

#[test]
fn transactions_need_permission_for_both_branches() {
    let mut fixture = AuthFixture::enabled_with("u");
    fixture.grant_permission("u", Type::Readwrite, "a", "").unwrap();
    fixture.grant_permission("u", Type::Write, "w", "").unwrap();
    let no_leases = LeaseSet::default();
    let op = |request| RequestOp { request: Some(request) };
    let put = |key: &str, prev_kv| {
        op(request_op::Request::RequestPut(PutRequest { key: bytes(key), prev_kv, ..Default::default() }))
    };
    let range =
        |key: &str| op(request_op::Request::RequestRange(RangeRequest { key: bytes(key), ..Default::default() }));
    let allowed = |compare: &str, success: Vec<RequestOp>, failure: Vec<RequestOp>| {
        let compare = vec![Compare { key: bytes(compare), ..Default::default() }];
        let inner = TxnRequest { compare, success, failure };
        let outer =
            TxnRequest { success: vec![op(request_op::Request::RequestTxn(inner.clone()))], ..Default::default() };
        let is_allowed =
            [inner, outer].map(|txn| fixture.check("u", &no_leases, |access| access.check_txn(&txn)).is_ok());
        assert_eq!(is_allowed[0], is_allowed[1], "nested transactions need the same permissions");
        is_allowed[0]
    };
    assert!(allowed("a", vec![put("w", false)], vec![range("a")]));
    assert!(!allowed("w", vec![], vec![]));
    assert!(!allowed("a", vec![put("w", true)], vec![]));
    assert!(!allowed("a", vec![], vec![put("x", false)]));
    assert!(!allowed("a", vec![], vec![range("w")]));
}

#[test]
fn using_a_lease_requires_write_permission_for_all_its_keys() {
    let mut fixture = AuthFixture::enabled_with("u");
    fixture.grant_permission("u", Type::Write, "a", "").unwrap();
    let mut leases = Leases::load(&fixture.storage, 1).unwrap();
    for (id, keys) in [(1, vec!["a"]), (2, vec!["a", "b"]), (3, vec![])] {
        leases.grant(id, 60, &mut WriteBatch::default()).unwrap();
        keys.into_iter().for_each(|key| leases.attach(id, &bytes(key)));
    }
    let attach = |lease| PutRequest { lease, ..put("a") };
    for (id, expect) in [(1, Ok(())), (2, Err(Error::PermissionDenied)), (3, Ok(()))] {
        let leases = leases.current_set();
        assert_eq!(fixture.check("u", leases, |access| access.check_lease(id)), expect, "{id}");
        assert_eq!(fixture.check("u", leases, |access| access.check_put(&attach(id))), expect, "{id}");
        assert_eq!(fixture.check(ROOT, leases, |access| access.check_lease(id)), Ok(()), "{id}");
    }
}

#[test]
fn only_root_may_change_users_and_roles() {
    let fixture = AuthFixture::enabled_with("u");
    let check = |user| fixture.check(user, &LeaseSet::default(), |access| access.check_root());
    assert_eq!(check("u"), Err(Error::PermissionDenied));
    assert_eq!(check("nobody"), Err(Error::UserNotFound));
    assert_eq!(check(""), Err(Error::UserEmpty));
    assert_eq!(check(ROOT), Ok(()));
}

#[test]
fn damaged_rows_are_detected() {
    let rows: [(Bucket, &[u8], Vec<u8>); 4] = [
        (Bucket::Auth, b"authRevision", vec![1]),
        (Bucket::AuthUsers, b"u", vec![0xff]),
        (Bucket::AuthUsers, b"u", actd_client::pb::authpb::User::default().encode_to_vec()),
        (Bucket::AuthRoles, b"r", vec![0xff]),
    ];
    for (bucket, key, value) in rows {
        assert!(!super::is_valid_row(bucket, key, &value.clone().into()));
        let storage = MemStorage::new();
        let mut batch = WriteBatch::default();
        batch.put(bucket, key, value);
        storage.commit(batch).unwrap();
        assert!(Auth::load(&storage).unwrap_err().to_string().contains("cannot be read"));
    }
}
