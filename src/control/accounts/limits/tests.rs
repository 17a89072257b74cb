//! Members are plain values here, and exchange their stored limits as JSON.

use actd_client::admin::limits::Kind;
use serde_json::{Value, json};

use super::{stored::Saved, *};

const NOW: Duration = Duration::from_secs(1_800_000_000);
const MINUTE: Duration = Duration::from_secs(60);

fn member(name: &str) -> Limits {
    Limits { member: name.to_owned(), ..Limits::default() }
}

fn slots() -> Setting {
    Setting::new(Kind::Gate, "proposals", "slots")
}

fn change(limits: &Limits, change: Value, time: Duration) -> Limits {
    limits.changed(&serde_json::from_value(change).unwrap(), "root", time).unwrap()
}

/// Sets the slots of the gate `proposals`. `scope` has the fields `member` and `for`, if any.
fn set(limits: &Limits, value: &str, mut scope: Value, time: Duration) -> Limits {
    (scope["kind"], scope["name"], scope["values"]) = (json!("gate"), json!("proposals"), json!({ "slots": value }));
    change(limits, scope, time)
}

fn in_force(limits: &Limits) -> Option<u64> {
    limits.values().into_iter().find(|(setting, _)| *setting == slots()).map(|(_, value)| value)
}

fn document(limits: &Limits) -> Value {
    json!(limits.stored.document())
}

fn merge(limits: &Limits, document: Value) -> Limits {
    limits.merged(serde_json::from_value(document).unwrap())
}

fn after(limits: &Limits, time: Duration) -> Limits {
    let start = Instant::now();
    Limits { counted_at: Some(start), ..limits.clone() }.at(start + time)
}

fn restart(limits: &Limits, stop: Duration, start: Duration) -> Limits {
    let saved: Saved = serde_json::from_value(json!(Saved::new(&limits.stored, stop))).unwrap();
    Limits { stored: saved.into_stored(start), ..limits.clone() }
}

#[test]
fn the_member_overrides_the_cluster_which_overrides_the_file() {
    let file = Limits { file: vec![(slots(), "1".to_owned())], ..member("a") };
    let own = set(&file, "3", json!({ "member": "a" }), NOW);
    let all = set(&set(&own, "2", json!({}), NOW), "4", json!({ "member": "b" }), NOW);
    assert_eq!([&file, &all, &merge(&member("c"), document(&all))].map(in_force), [Some(1), Some(3), Some(2)]);
    assert_eq!(in_force(&Limits { ignores_stored: true, ..all.clone() }), Some(1));
    let cluster = set(&all, "default", json!({ "member": "a" }), NOW);
    let reset = change(&cluster, json!({ "kind": "gate", "name": "proposals", "reset": true }), NOW);
    assert_eq!([&cluster, &reset].map(in_force), [Some(2), Some(1)]);
    let author = "root".to_owned();
    let difference = Difference { setting: slots(), old: Some(2), new: Some(1), author, member: None };
    assert_eq!(reset.differences(&cluster), [difference]);
    assert_eq!(own.differences(&file)[0].member.as_deref(), Some("a"));
}

#[test]
fn a_reset_leaves_other_gates_alone() {
    let limits = set(&member("a"), "2", json!({}), NOW);
    assert_eq!(in_force(&change(&limits, json!({ "kind": "gate", "name": "reads", "reset": true }), NOW)), Some(2));
}

#[test]
fn a_higher_source_for_all_instances_overrides_one_for_a_single_actor() {
    let batch = |name| Setting::new(Kind::Actor, name, "batch");
    let file = Limits { file: vec![(batch("peer-1"), "1".to_owned())], ..member("a") };
    let set = |limits: &Limits, name: &str, value: u64| {
        change(limits, json!({ "kind": "actor", "name": name, "values": { "batch": value } }), NOW)
    };
    assert_eq!(set(&set(&file, "peer-2", 3), "peer", 2).values(), [(batch("peer"), 2), (batch("peer-2"), 3)]);
}

#[test]
fn a_change_beats_all_that_its_member_has_seen() {
    let from_the_future = set(&member("a"), "1", json!({}), 2 * NOW);
    let seen = restart(&merge(&member("b"), document(&from_the_future)), NOW, NOW);
    let from_1970 = set(&seen, "2", json!({}), Duration::ZERO);
    assert_eq!(in_force(&merge(&from_the_future, document(&from_1970))), Some(2));
    assert_eq!(in_force(&merge(&from_1970, document(&from_the_future))), Some(2));
}

#[test]
fn members_agree_in_whatever_order_they_merge() {
    // Two of these changes have the same stamp.
    let members = [
        set(&member("a"), "1", json!({}), NOW),
        set(&member("b"), "2", json!({}), NOW),
        set(&member("c"), "3", json!({ "for": "1m" }), NOW - MINUTE),
        change(&member("d"), json!({ "kind": "gate", "name": "proposals", "values": { "bytes": "1MiB" } }), NOW),
    ];
    let merged = [[0, 1, 2, 3], [3, 2, 1, 0], [2, 0, 3, 1]]
        .map(|order| order.iter().fold(member("e"), |own, other| merge(&own, document(&members[*other]))));
    for limits in &merged {
        assert_eq!((in_force(limits), limits.values().len()), (Some(2), 2));
        assert_eq!(limits.stored.version(), merged[0].stored.version());
    }
}

#[test]
fn a_trial_goes_back_to_the_lasting_value() {
    let lasting = set(&member("a"), "1", json!({}), NOW);
    let trial = set(&set(&lasting, "2", json!({ "for": "1h" }), NOW), "3", json!({ "for": "10m" }), NOW);
    let ended = after(&trial, 10 * MINUTE);
    assert_eq!([&after(&trial, 9 * MINUTE), &ended].map(in_force), [Some(3), Some(1)]);
    assert_eq!(ended.differences(&trial)[0].author, "the end of --for");
    // The end spreads, and a member that has missed it does not bring the trial back.
    assert_eq!([&merge(&trial, document(&ended)), &merge(&ended, document(&trial))].map(in_force), [Some(1); 2]);
    assert_eq!(in_force(&after(&set(&trial, "3", json!({}), NOW), 60 * MINUTE)), Some(3), "the value is kept");
    let lifted = set(&lasting, "default", json!({ "for": "1m" }), NOW);
    assert_eq!([&lifted, &after(&lifted, MINUTE)].map(in_force), [None, Some(1)]);
    assert_eq!(in_force(&merge(&member("b"), json!(trial.stored.document_without_trials()))), Some(1));
    // The member of this trial does not know the lasting value yet.
    let unaware = merge(&set(&member("b"), "2", json!({ "for": "1m" }), NOW + MINUTE), document(&lasting));
    assert_eq!([&unaware, &after(&unaware, MINUTE)].map(in_force), [Some(2), Some(1)]);
}

#[test]
fn a_trial_ends_across_restarts_and_with_wrong_clocks() {
    let half_over = after(&set(&member("a"), "2", json!({ "for": "10m" }), 2 * NOW), 5 * MINUTE);
    let other = merge(&member("b"), document(&half_over));
    for (limits, minutes_left) in
        [(other.clone(), 5), (restart(&other, NOW, NOW + 2 * MINUTE), 3), (restart(&other, NOW, Duration::ZERO), 5)]
    {
        let values = [minutes_left - 1, minutes_left].map(|minutes| in_force(&after(&limits, minutes * MINUTE)));
        assert_eq!(values, [Some(2), None], "{minutes_left}");
    }
    assert_eq!(in_force(&restart(&other, NOW, NOW + 5 * MINUTE)), None);
}

#[test]
fn refused_values_of_members_and_files_are_never_in_force() {
    let mut hostile = document(&set(&member("b"), "7", json!({}), NOW));
    hostile["limits"][0]["value"] = json!(0);
    let file = vec![(slots(), "5".to_owned()), (Setting::new(Kind::Actor, "apply", "state"), "paused".to_owned())];
    let limits = merge(&Limits { file, ..member("a") }, hostile);
    assert_eq!((limits.values(), limits.errors().len()), (vec![(slots(), 5)], 2));
    let half_valid = json!({ "kind": "gate", "name": "proposals", "values": { "bytes": "1MiB", "slots": 0 } });
    assert!(limits.changed(&serde_json::from_value(half_valid).unwrap(), "root", NOW).is_err());
}

#[test]
fn a_document_in_another_format_is_not_taken_for_an_empty_one() {
    let other = json!({ "owners": { "alice": { "weight": 7 } }, "owners_changed_at": { "alice": 20 } });
    assert!(serde_json::from_value::<Document>(other).is_err());
}
