use actd_client::admin::limits::Kind;
use serde_json::{Value, json};

use super::{local::Login, *};

const MINUTE: Duration = Duration::from_secs(60);

fn slots() -> Setting {
    Setting::new(Kind::Gate, "proposals", "slots")
}

fn with_file(setting: Setting) -> Limits {
    Limits { member: "a".to_owned(), file: vec![(setting, "1".to_owned())], ..Limits::default() }
}

fn change(limits: &Limits, change: Value) -> Limits {
    let (change, mut new): (LimitChange, _) = (serde_json::from_value(change).unwrap(), limits.clone());
    let time = Duration::from_secs(limits.cluster.version.changes);
    let records = limits.records_for(&change, "root", time).unwrap();
    new.local.begin_trials(&records, None);
    match change.member {
        Some(_) => new.local.unchecked.push((Login::default(), records)),
        None => Arc::make_mut(&mut new.cluster).apply(&actd_store::stored_limits::Change::Set(records), 1),
    }
    new
}

/// Sets the slots of the gate `proposals`. `scope` has the fields `member` and `for`, if any.
fn set(limits: &Limits, value: &str, mut scope: Value) -> Limits {
    (scope["kind"], scope["name"], scope["values"]) = (json!("gate"), json!("proposals"), json!({ "slots": value }));
    change(limits, scope)
}

fn in_force(limits: &Limits) -> Option<u64> {
    limits.value(&slots())
}

fn after(limits: &Limits, time: Duration) -> Limits {
    let start = Instant::now();
    Limits { counted_at: Some(start), ..limits.clone() }.at(start + time)
}

#[test]
fn the_member_overrides_the_cluster_which_overrides_the_file() {
    let file = with_file(slots());
    let own = set(&file, "3", json!({ "member": "a" }));
    let all = set(&own, "2", json!({}));
    assert_eq!([&file, &all, &all.of_cluster()].map(in_force), [Some(1), Some(3), Some(2)]);
    assert_eq!(in_force(&Limits { ignores_stored: true, ..all.clone() }), Some(1));
    let cluster = set(&all, "default", json!({ "member": "a" }));
    let reset = |name: &str| change(&cluster, json!({ "kind": "gate", "name": name, "reset": true }));
    assert_eq!([&cluster, &reset("lists"), &reset("proposals")].map(in_force), [Some(2), Some(2), Some(1)]);
    let author = "bob".to_owned();
    let difference = Difference { setting: slots(), old: Some(2), new: Some(1), author, member: None };
    assert_eq!(reset("proposals").differences(&cluster, "bob"), [difference]);
    let Difference { author, member, .. } = own.differences(&file, "bob").remove(0);
    assert_eq!((&*author, member.as_deref()), ("root", Some("a")));
}

#[test]
fn a_trial_goes_back_to_the_lasting_value() {
    let lasting = set(&Limits::default(), "1", json!({}));
    let trial = set(&set(&lasting, "2", json!({ "for": "1h" })), "3", json!({ "for": "10m" }));
    assert_eq!([&after(&trial, 9 * MINUTE), &after(&trial, 10 * MINUTE)].map(in_force), [Some(3), Some(1)]);
    assert_eq!(in_force(&after(&set(&trial, "3", json!({})), 60 * MINUTE)), Some(3), "the value is kept");
    let lifted = set(&lasting, "default", json!({ "for": "1m" }));
    assert_eq!([&lifted, &after(&lifted, MINUTE)].map(in_force), [None, Some(1)]);
}

#[test]
fn refused_values_are_never_in_force() {
    let mut limits = set(&with_file(slots()), "7", json!({}));
    Arc::make_mut(&mut limits.cluster).records[0].value = Some(0);
    limits.file.push((Setting::new(Kind::Actor, "apply", "state"), "paused".to_owned()));
    assert_eq!((limits.values(), limits.errors().len()), ([(slots(), 1)].into(), 2));
    let half_valid = json!({ "kind": "gate", "name": "proposals", "values": { "bytes": "1MiB", "slots": 0 } });
    assert!(limits.records_for(&serde_json::from_value(half_valid).unwrap(), "root", Duration::ZERO).is_err());
}
