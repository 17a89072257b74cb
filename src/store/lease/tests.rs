//! Tests of the replicated state of leases. Codes such as L-14 name rules of etcd's behaviour in
//! `tests/data/reference/semantics.md`. `limits.md 8` is section 8 of the file `limits.md` in the same directory.

use std::collections::BTreeMap;

use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;
use crate::{
    mvcc::store::Leases as _,
    storage::{Bucket, MemStorage, Storage, WriteBatch},
};

fn leases_with(leases: &[(i64, i64)]) -> Leases {
    let mut state = Leases::new(2);
    for (id, ttl) in leases {
        state.grant(*id, *ttl, &mut WriteBatch::default()).unwrap();
    }
    state
}

fn key(name: &str) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}

fn to_bytes(keys: Vec<std::sync::Arc<[u8]>>) -> Vec<Bytes> {
    keys.into_iter().map(Bytes::from_owner).collect()
}

fn revoke(leases: &mut Leases, id: i64) -> Result<Vec<Bytes>, Error> {
    leases.revoke(id, &mut WriteBatch::default()).map(to_bytes)
}

#[test]
fn min_ttl_is_one_and_a_half_election_timeouts_rounded_up() {
    // Reference: semantics.md L-4, limits.md 8
    assert_eq!(min_ttl(10, 100), 2); // 15 ticks of 100 ms: 1.5 s
    assert_eq!(min_ttl(5, 100), 1); // 7.5 ticks, rounded down to 7 ticks of 100 ms: 0.7 s
    assert_eq!(min_ttl(10, 500), 8); // 15 ticks of 500 ms: 7.5 s
}

#[test]
fn granting_a_lease_checks_the_ttl_before_the_id() {
    // Reference: semantics.md L-2, L-3, L-4
    let mut batch = WriteBatch::default();
    let mut leases = Leases::new(2);
    assert_eq!(leases.grant(7, TTL_MAX, &mut batch), Ok(9_000_000_000));
    assert_eq!(leases.grant(7, TTL_MAX + 1, &mut batch), Err(Error::TtlTooLarge));
    assert_eq!(leases.grant(7, 5, &mut batch), Err(Error::Exists));
    assert_eq!(leases.grant(0, 5, &mut batch), Err(Error::NotFound));
    assert_eq!(leases.grant(8, -4, &mut batch), Ok(2));
    assert_eq!(batch.writes.len(), 2, "a refused grant writes nothing");
}

#[test]
fn rows_have_the_format_of_etcd() {
    // Reference: semantics.md H-36, files.md 5
    let mut batch = WriteBatch::default();
    let mut leases = Leases::new(2);
    leases.grant(-2, 60, &mut batch).unwrap();
    leases.checkpoint(-2, 9, true, &mut batch).unwrap();
    leases.checkpoint(-2, 8, false, &mut batch).unwrap();
    leases.revoke(-2, &mut batch).unwrap();
    let row_key = Bytes::from_static(b"\xff\xff\xff\xff\xff\xff\xff\xfe");
    let granted = b"\x08\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01\x10\x3c".to_vec();
    let checkpointed = [&granted[..], b"\x18\x09"].concat();
    assert_eq!(
        batch.writes,
        [
            (Bucket::Lease, row_key.clone(), Some(granted.into())),
            (Bucket::Lease, row_key.clone(), Some(checkpointed.into())),
            (Bucket::Lease, row_key, None),
        ]
    );
}

#[test]
fn negative_ids_survive_a_restart() {
    // Reference: semantics.md H-36, L-1, L-28
    let storage = MemStorage::new();
    let mut batch = WriteBatch::default();
    let mut leases = Leases::new(2);
    leases.grant(i64::MIN, 60, &mut batch).unwrap();
    leases.grant(-1, 70, &mut batch).unwrap();
    storage.commit(batch).unwrap();
    let mut leases = Leases::load(&storage, 2).unwrap();
    assert_eq!(leases.current_set().ids().collect::<Vec<_>>(), [i64::MIN, -1]);
    assert_eq!(leases.current_set().ttl(-1), Some(70));
    leases.attach(-1, &key("k"));
    assert_eq!(revoke(&mut leases, -1).unwrap(), [key("k")]);
}

#[test]
fn damaged_row_is_rejected() {
    for (id, value) in [(&b"\0\0\0\0\0\0\0\x05"[..], &b"\x08\x06"[..]), (b"\0\0\0\0\0\0\0\x05", b"\xff"), (b"", b"")] {
        let storage = MemStorage::new();
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Lease, Bytes::from_static(id), Bytes::from_static(value));
        storage.commit(batch).unwrap();
        assert!(Leases::load(&storage, 2).is_err(), "{id:?} {value:?}");
    }
}

#[test]
fn a_key_is_detached_only_from_a_lease_that_has_it() {
    // Reference: semantics.md L-14, L-15, L-29, L-30, L-33
    let mut leases = leases_with(&[(1, 10), (2, 10)]);
    let mut batch = WriteBatch::default();
    for name in ["c", "a", "b", "a"] {
        leases.attach(1, &key(name));
    }
    leases.detach(1, b"b");
    leases.attach(2, b"b");
    leases.detach(2, b"a");
    leases.detach(3, b"a");
    assert_eq!(revoke(&mut leases, 1).unwrap(), [key("a"), key("c")]);
    assert_eq!(leases.revoke(1, &mut batch), Err(Error::NotFound));
    leases.grant(1, 30, &mut batch).unwrap();
    assert_eq!(revoke(&mut leases, 1).unwrap(), Vec::<Bytes>::new());
    assert_eq!(revoke(&mut leases, 2).unwrap(), [key("b")]);
    assert_eq!(leases.current_set().memory_bytes(), 0);
}

#[test]
fn revoking_a_lease_returns_its_keys_in_ascending_order() {
    // Reference: semantics.md K-35, L-14
    let mut leases = leases_with(&[(9, 10)]);
    let mut names: Vec<Bytes> = (0..1000).map(|n| key(&format!("/registry/events/{}", n * 7 % 1000))).collect();
    for name in &names {
        leases.attach(9, name);
    }
    names.sort();
    assert_eq!(revoke(&mut leases, 9).unwrap(), names);
}

#[test]
#[should_panic(expected = "unknown lease")]
fn attaching_to_an_unknown_lease_panics() {
    leases_with(&[]).attach(5, &key("k"));
}

#[test]
fn cloned_lease_set_does_not_change_with_later_writes() {
    let mut leases = leases_with(&[(1, 10), (2, 20)]);
    leases.attach(1, &key("a"));
    let old_set = leases.current_set().clone();
    leases.revoke(1, &mut WriteBatch::default()).unwrap();
    leases.attach(2, &key("a"));
    assert_eq!(old_set.keys(1).collect::<Vec<_>>(), [b"a"]);
    assert_eq!(old_set.keys(2).count(), 0);
    assert!(!leases.current_set().contains(1));
}

/// Executes random operations and restarts, and compares the leases with a simple model.
#[test]
fn leases_agree_with_a_simple_model() {
    for seed in 0..20 {
        let mut rng = StdRng::seed_from_u64(seed);
        let storage = MemStorage::new();
        let mut leases = Leases::new(2);
        // The TTL of each lease, and the remaining time in its checkpoint.
        let mut model: BTreeMap<i64, (i64, i64)> = BTreeMap::new();
        let mut model_keys: BTreeMap<Bytes, i64> = BTreeMap::new();
        let mut old_set: Option<(LeaseSet, BTreeMap<i64, Vec<Bytes>>)> = None;
        let keys_of = |model_keys: &BTreeMap<Bytes, i64>, id: i64| -> Vec<Bytes> {
            model_keys.iter().filter(|(_, lease)| **lease == id).map(|(key, _)| key.clone()).collect()
        };
        for step in 0..2000 {
            let mut batch = WriteBatch::default();
            let id = rng.random_range(-8_i64..8);
            let name = key(&format!("k{}", rng.random_range(0..30)));
            match rng.random_range(0..10) {
                0 | 1 => {
                    let ttl = rng.random_range(-1..100);
                    let is_known = model.contains_key(&id);
                    let expected = if id == 0 {
                        Err(Error::NotFound)
                    } else if is_known {
                        Err(Error::Exists)
                    } else {
                        model.insert(id, (ttl.max(2), 0));
                        Ok(ttl.max(2))
                    };
                    assert_eq!(leases.grant(id, ttl, &mut batch), expected, "seed {seed} step {step}");
                }
                2 => {
                    let expected = match model.remove(&id) {
                        None => Err(Error::NotFound),
                        Some(_) => Ok(keys_of(&model_keys, id)),
                    };
                    model_keys.retain(|_, lease| *lease != id);
                    assert_eq!(leases.revoke(id, &mut batch).map(to_bytes), expected, "seed {seed} step {step}");
                }
                3 => {
                    let remaining = rng.random_range(0..50);
                    let known = model.get_mut(&id).map(|lease| lease.1 = remaining);
                    assert_eq!(leases.checkpoint(id, remaining, true, &mut batch).is_ok(), known.is_some());
                }
                4 => {
                    leases.detach(id, &name);
                    model_keys.retain(|key, lease| (key, *lease) != (&name, id));
                }
                _ if leases.exists(id) => {
                    if let Some(previous) = model_keys.insert(name.clone(), id).filter(|previous| *previous != id) {
                        leases.detach(previous, &name);
                    }
                    leases.attach(id, &name);
                }
                _ => {}
            }
            storage.commit(batch).unwrap();
            if rng.random_range(0..100) == 0 {
                let memory_bytes = leases.current_set().memory_bytes();
                leases = Leases::load(&storage, 2).unwrap();
                for (name, id) in &model_keys {
                    leases.attach(*id, name);
                }
                assert_eq!(leases.current_set().memory_bytes(), memory_bytes, "seed {seed} step {step}");
            }
            let set = leases.current_set();
            let expected: Vec<_> = model.iter().map(|(id, (ttl, remaining))| (*id, *ttl, *remaining)).collect();
            let found: Vec<_> = set.iter().map(|lease| (lease.id, lease.ttl, lease.remaining_at_checkpoint)).collect();
            assert_eq!(found, expected, "seed {seed} step {step}");
            assert_eq!(set.keys(id).map(Bytes::copy_from_slice).collect::<Vec<_>>(), keys_of(&model_keys, id));
            if let Some((set, keys)) = &old_set {
                for (id, keys) in keys {
                    assert!(set.keys(*id).eq(keys.iter().map(|key| &key[..])), "seed {seed} step {step}");
                }
            }
            if step % 50 == 0 {
                let keys = model.keys().map(|id| (*id, keys_of(&model_keys, *id))).collect();
                old_set = Some((set.clone(), keys));
            }
        }
    }
}
