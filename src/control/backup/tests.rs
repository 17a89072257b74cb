use std::{sync::Arc, time::Duration};

use actd_client::pb::record::KeyValue;
use actd_kit::backup_options::{BackupUrl, KeepRule};
use actd_replica::backup::{
    Error, Position,
    ancestry::Ancestry,
    catalog,
    catalog::{Goal, Object, Series, SeriesId, Span},
    object::{Key, Reader, Writer},
    record,
    record::{Mark, Record},
    replay::{Replayed, replay},
    settings::ShipperState,
    target::{Target, without_credentials},
    *,
};
use actd_store::{
    mvcc::{Revision, hash::EPOCH_KEY},
    storage::{Bucket, WriteBatch},
};
use bytes::Bytes;
use prost::Message;

use super::{
    messages,
    queue::{Block, Changes, Queue},
    recorder::{self, Compressor, Recorder},
    shipper::{Observation, Rank, Shipper},
    spill::SpillFile,
    thinning::{SeriesSummary, find_obsolete, only_own},
    timeline::{ClockState, Reading, Timeline, TimelineCheck},
};

const SERIES: SeriesId = SeriesId { start: 1, cluster_id: 0xc1, member_id: 1, identity: 0 };

/// In these tests, each log entry has one revision with the same number.
fn at(index: u64) -> Position {
    Position { index, revision: index as i64, epoch: 0 }
}

fn base(index: u64, second: u64) -> Object {
    Object { is_base: true, ..changes((0, index), (second, second)) }
}

fn changes((from_index, to): (u64, u64), (from_second, to_second): (u64, u64)) -> Object {
    Object { series: SERIES, from_index, to: at(to), from_second, to_second, ..Object::default() }
}

fn group(objects: Vec<Object>) -> Vec<Series> {
    Series::group(objects, &Ancestry::default())
}

/// Returns the last log index of each object that is read for `goal`.
fn planned(objects: &[Object], goal: Goal) -> Result<Vec<u64>, String> {
    let plan = catalog::plan(&group(objects.to_vec()), goal).map_err(|e| e.to_string())?;
    Ok(plan.objects.iter().map(|object| object.to.index).collect())
}

#[test]
fn a_plan_begins_at_the_last_base_before_its_goal() {
    let objects =
        [base(5, 11), changes((5, 8), (10, 12)), changes((8, 9), (12, 14)), base(9, 15), changes((9, 12), (14, 17))];
    assert_eq!(planned(&objects, Goal::Newest), Ok(vec![9, 12]));
    assert_eq!(planned(&objects, Goal::Second(12)), Ok(vec![5, 8]));
    assert_eq!(planned(&objects, Goal::Second(14)), Ok(vec![5, 8, 9]));
    assert_eq!(planned(&objects, Goal::Revision(5)), Ok(vec![5, 8]), "users may have changed before the next revision");
    assert_eq!(planned(&objects, Goal::Revision(6)), Ok(vec![5, 8]));
    assert_eq!(planned(&objects, Goal::Second(17 + IDLE_SECONDS)), Ok(vec![9, 12]));
    for goal in [Goal::Second(10), Goal::Second(60), Goal::Revision(4), Goal::Revision(13)] {
        assert!(planned(&objects, goal).unwrap_err().contains("does not contain"), "{goal:?}");
    }
}

#[test]
fn the_second_after_a_base_needs_the_changes_since_the_base() {
    // Returns the last log index and the second of the result, and the number of warnings.
    let read = |objects: &[Object]| {
        let plan = catalog::plan(&group(objects.to_vec()), Goal::Second(11)).unwrap();
        (plan.objects.last().unwrap().to.index, plan.second, plan.warnings.len())
    };
    // The base was taken during second 10, and the entries up to 8 were applied later in that second.
    let mut objects = vec![changes((5, 5), (10, 10)), base(5, 11)];
    assert_eq!(group(objects.clone())[0].spans(), []);
    assert_eq!(read(&objects), (5, 10, 0), "the backup ends at second 10");
    objects.push(changes((5, 8), (10, 11)));
    assert_eq!(read(&objects), (8, 11, 0));
    let thinned = [base(5, 11), base(9, 90), changes((9, 9), (89, 95))];
    assert_eq!(read(&thinned), (5, 11, 1));
    assert_eq!(read(&thinned[..1]), (5, 11, 1), "all changes of an old series are deleted");
}

#[test]
fn a_base_with_an_unconfirmed_time_offers_no_second_by_itself() {
    let spans = |base| group(vec![base, changes((5, 5), (20, 20))])[0].spans();
    assert_eq!(spans(base(5, 11)), [Span { first: 11, last: 11 }]);
    assert_eq!(spans(Object { from_second: 0, ..base(5, 11) }), []);
}

#[test]
fn changes_without_a_time_are_not_restored_for_an_earlier_second() {
    let without_time = Object { stored_at: 20, ..changes((8, 9), (12, 12)) };
    let objects = [base(5, 11), changes((5, 8), (10, 12)), without_time];
    assert!(planned(&objects, Goal::Second(13)).unwrap_err().contains("does not contain"));
    assert_eq!(planned(&objects, Goal::Second(20)), Ok(vec![5, 8, 9]));
}

#[test]
fn a_missing_object_is_a_gap_unless_another_member_has_its_changes() {
    let mut objects = vec![base(5, 11), changes((5, 8), (10, 12)), changes((9, 12), (14, 17))];
    assert!(planned(&objects, Goal::Newest).unwrap_err().ends_with("the last good time is 1970-01-01T00:00:12Z"));
    let series = &group(objects.clone())[0];
    assert_eq!((series.spans(), series.unreachable_changes()), (vec![Span { first: 11, last: 12 }], vec![&objects[2]]));
    objects.push(changes((7, 13), (11, 18)));
    assert_eq!(planned(&objects, Goal::Newest), Ok(vec![5, 8, 13]));
    assert!(group(objects)[0].unreachable_changes().is_empty());
}

#[test]
fn a_member_that_was_cut_off_does_not_hide_changes() {
    let cut_off = Object { member_id: 77, ..changes((5, 5), (10, 20)) };
    let objects = [base(5, 11), cut_off, changes((5, 8), (10, 12)), changes((8, 9), (12, 21))];
    assert_eq!(planned(&objects, Goal::Second(20)), Ok(vec![5, 8, 9]));
}

#[test]
fn the_seconds_over_which_a_clock_has_stepped_back_are_refused() {
    // The step goes from 21 to 14. The shipper stays, or changes.
    for member_id in [changes((0, 0), (0, 0)).member_id, 77] {
        let again =
            [changes((8, 9), (14, 15)), changes((9, 12), (15, 30))].map(|object| Object { member_id, ..object });
        let objects = [&[base(5, 11), changes((5, 8), (10, 20))][..], &again].concat();
        let is_refused = |second| planned(&objects, Goal::Second(second)).is_err_and(|e| e.contains("occurred twice"));
        assert_eq!((11..=30).filter(|second| is_refused(*second)).collect::<Vec<_>>(), (15..=22).collect::<Vec<_>>());
    }
}

#[test]
fn a_member_that_continues_changes_with_an_old_time_has_no_wrong_clock() {
    // The other member's upload has waited since second 12.
    let late = Object { member_id: 77, ..changes((8, 9), (12, 12)) };
    let objects = [base(5, 11), changes((5, 8), (10, 18)), late, changes((9, 9), (12, 20))];
    assert!((11..=20).all(|second| planned(&objects, Goal::Second(second)).is_ok()));
}

#[test]
fn the_newest_changes_with_an_old_time_do_not_replace_known_seconds() {
    // The last object comes from a member that was paused, so it has the newest changes but an old time.
    let objects = [base(5, 11), changes((5, 8), (10, 15)), changes((8, 9), (12, 12))];
    assert_eq!(planned(&objects, Goal::Second(14)), Ok(vec![5, 8]));
}

#[test]
fn two_clusters_in_one_backup_are_not_confused() {
    let other = |start, object| Object { series: SeriesId { start, cluster_id: 0xc2, ..SERIES }, ..object };
    let first = [base(5, 2), changes((5, 8), (1, 100))];
    let successor = [other(101, base(1, 102)), other(101, changes((1, 2), (101, 105)))];
    assert_eq!(planned(&[first, successor].concat(), Goal::Newest), Ok(vec![1, 2]));
    assert_eq!(planned(&[first, successor].concat(), Goal::Second(50)), Ok(vec![5, 8]));
    let emptied = successor.map(|object| Object { series: SeriesId { start: 101, ..SERIES }, ..object });
    assert!(planned(&[first, emptied].concat(), Goal::Newest).unwrap_err().contains("has only reached revision 2"));
    let neighbour = [other(20, base(1, 21)), other(20, changes((1, 2), (20, 105)))];
    assert!(planned(&[first, neighbour].concat(), Goal::Newest).unwrap_err().contains("--series"));
    // The two sides of a split have the same cluster id.
    let side = |identity, objects: [Object; 2]| {
        objects.map(|object| Object { series: SeriesId { cluster_id: 0xc1, identity, ..object.series }, ..object })
    };
    let split = [side(7, first), side(8, neighbour)].concat();
    assert!(planned(&split, Goal::Second(50)).unwrap_err().contains("two clusters have written"));
}

/// The epoch `b` has left `a` at index 8, and `c` at index 5. `d` has no known parent.
fn ancestry() -> Ancestry {
    let mut ancestry = Ancestry::default();
    ["a-0-0", "b-a-8", "c-a-5", "d-0-0"].into_iter().for_each(|name| ancestry.add(name).unwrap());
    ancestry
}

fn in_epoch(epoch: u64, object: Object) -> Object {
    Object { to: Position { epoch, ..object.to }, stored_at: object.to_second, ..object }
}

/// Returns the names of the histories, each with the last log indexes of its changes.
fn branches(objects: &[Object]) -> Vec<(String, Vec<u64>)> {
    let ends = |series: &Series| series.changes.iter().map(|object| object.to.index).collect();
    Series::group(objects.to_vec(), &ancestry()).iter().map(|series| (series.name(), ends(series))).collect()
}

#[test]
fn the_idle_seconds_of_an_original_beside_its_copy_are_no_step_of_a_clock() {
    let original = [base(5, 11), changes((5, 8), (10, 12)), changes((8, 8), (12, 15))];
    let mut objects = original.map(|object| in_epoch(0xa, object)).to_vec();
    objects.push(in_epoch(0xb, changes((8, 10), (13, 14))));
    assert!(catalog::plan(&Series::group(objects, &ancestry()), Goal::Second(14)).is_ok());
}

#[test]
fn a_series_that_two_copies_have_continued_has_two_branches() {
    let mut objects = vec![in_epoch(0xa, base(5, 11)), in_epoch(0xa, changes((5, 8), (10, 12)))];
    objects.push(in_epoch(0xb, changes((8, 10), (12, 14))));
    // A slow upload, and one from a member whose clock is ahead.
    objects.push(Object { stored_at: 50, ..in_epoch(0xa, changes((8, 8), (12, 13))) });
    objects.push(Object { stored_at: 13, ..in_epoch(0xa, changes((8, 8), (13, 50))) });
    assert_eq!(branches(&objects), [("1-c1-1".to_owned(), vec![8, 8, 8, 10])]);
    objects.truncate(3);
    for (original, index) in [(changes((8, 9), (12, 30)), 9), (changes((8, 8), (12, 30)), 8)] {
        let objects = [&objects[..], &[in_epoch(0xa, original)]].concat();
        assert_eq!(branches(&objects), [("1-c1-1@a".to_owned(), vec![8, index]), ("1-c1-1@b".to_owned(), vec![8, 10])]);
        let error = catalog::plan(&Series::group(objects, &ancestry()), Goal::Second(12)).unwrap_err().to_string();
        assert!(error.contains("--series=1-c1-1@a") && error.contains("--series=1-c1-1@b"), "{error}");
    }

    // Neither deletes what the other needs.
    objects.extend([changes((8, 9), (12, 30)), changes((9, 12), (30, 40))].map(|object| in_epoch(0xa, object)));
    let is_only_own = only_own(objects.iter(), &ancestry().lineage(0xa, u64::MAX), &ancestry());
    assert_eq!(objects.iter().map(is_only_own).collect::<Vec<_>>(), [false, false, false, true, true]);
}

#[test]
fn the_user_chooses_between_histories_unless_a_restore_has_replaced_one() {
    let first = [base(5, 2), changes((5, 8), (1, 100))].map(|object| in_epoch(0xa, object));
    let first = first.map(|object| Object { series: SeriesId { identity: 7, ..SERIES }, ..object });
    // Returns the number of warnings, or `None` if the user must choose.
    let read = |epoch, identity, start, goal| {
        let series = SeriesId { start, identity, ..SERIES };
        let second = [base(6, start + 1), changes((6, 20), (start, 200))];
        let second = second.map(|object| Object { series, ..in_epoch(epoch, object) });
        match catalog::plan(&Series::group([first, second].concat(), &ancestry()), goal) {
            Ok(plan) => Some(plan.warnings.len()),
            Err(e) => e.to_string().contains("--series=1-c1-1-7").then_some(None).expect("both are named"),
        }
    };
    let goals = [Goal::Newest, Goal::Second(50), Goal::Revision(5), Goal::Revision(7)];
    let read_all = |epoch, identity, start| goals.map(|goal| read(epoch, identity, start, goal));
    assert_eq!(read_all(0xb, 7, 90), [Some(0); 4], "a new series of the same cluster");
    assert_eq!(read_all(0xb, 8, 110), [Some(0); 4], "a restore of the newest state");
    assert_eq!(read_all(0xc, 8, 110), [Some(1), Some(0), Some(0), None], "a restore of an earlier state");
    assert_eq!(read_all(0xb, 8, 90), [None; 4], "a restored copy beside the original");
    assert_eq!(read_all(0xc, 7, 110), [None; 4], "an old disk");
    assert_eq!(read_all(0xd, 8, 110), [None; 4], "a new cluster");
}

#[test]
fn the_newest_series_is_the_one_that_continues_the_others_whatever_the_clock_has_said() {
    let ahead = [base(5, 9000), changes((5, 8), (9000, 9001))].map(|object| in_epoch(0xa, object));
    let later = Object { series: SeriesId { start: 2, ..SERIES }, ..in_epoch(0xb, base(20, 100)) };
    let catalog = Series::group(vec![ahead[0], ahead[1], later], &ancestry());
    assert_eq!(catalog::plan(&catalog, Goal::Newest).unwrap().objects, [later]);
}

#[test]
fn thinning_keeps_what_the_rule_promises() {
    const HOUR: u64 = 3600;
    let rule: KeepRule = KeepRule::DEFAULT.parse().unwrap();
    let mut all = [SeriesSummary { bases: Vec::new(), last_second: 0, last_revision: 7 }];
    let mut first_change = 0;
    for hour in 1..=40 * 24 {
        all[0].bases.push(base(hour, hour * HOUR + 1));
        all[0].last_second = hour * HOUR + 5;
        let obsolete = find_obsolete(&all, &rule, all[0].last_second).remove(0);
        all[0].bases.retain(|base| !obsolete.bases.contains(base));
        first_change = obsolete.changes_before;
    }
    let hours: Vec<u64> = all[0].bases.iter().map(|base| base.to_second / HOUR).collect();
    let expected: Vec<u64> = (11..=33).map(|day| day * 24).chain(33 * 24 + 1..=40 * 24).collect();
    assert_eq!((hours, first_change), (expected, 39 * 24 * HOUR + 1));

    // A jump of the clock ages the backup by one interval, whether it goes forward or back.
    for now in [100_000 * HOUR, 5 * HOUR] {
        all[0].bases.push(base(1000, now));
        let obsolete = find_obsolete(&all, &rule, now).remove(0);
        assert!(obsolete.bases.len() <= 2 && obsolete.changes_up_to_index <= 39 * 24 + 1, "{obsolete:?}");
        all[0].bases.pop();
    }

    // The end of a series stays until a later one has reached its revision.
    let id = SeriesId { start: 2, ..SERIES };
    let bases: Vec<_> = (1000..2000).map(|hour| Object { series: id, ..base(hour, hour * HOUR) }).collect();
    let (now, newest, [old]) = (2000 * HOUR, bases.last().copied(), all);
    let mut all = [old, SeriesSummary { bases, last_second: now, last_revision: 1 }];
    let obsolete = find_obsolete(&all, &rule, now).remove(0);
    assert_eq!(obsolete.bases, all[0].bases[..all[0].bases.len() - 1]);
    assert_eq!((obsolete.changes_up_to_index, obsolete.replacement), (40 * 24, all[0].bases.last().copied()));
    all[1].last_revision = 7;
    let obsolete = find_obsolete(&all, &rule, now).remove(0);
    assert_eq!((&obsolete.bases, obsolete.replacement), (&all[0].bases, newest));
}

fn target(dir: &tempfile::TempDir, key: Option<&str>) -> Target {
    let key_file = dir.path().join("key");
    let key = key.and_then(|key| {
        std::fs::write(&key_file, key.repeat(32)).unwrap();
        Key::read(key_file.to_str().unwrap()).unwrap()
    });
    Target::new(&BackupUrl::Directory(dir.path().join("backup")), key).unwrap()
}

fn write(target: &Target, object: Object, records: &[Record]) -> Object {
    let mut writer = Writer::new(target, &object).unwrap();
    for record in records {
        let record = match record {
            Record::Put(bucket, key, value) => Record::Put(*bucket, &key[..], &value[..]),
            Record::Delete(bucket, key) => Record::Delete(*bucket, &key[..]),
            Record::Reset => Record::Reset,
            Record::Commit(position) => Record::Commit(*position),
            Record::Mark(mark) => Record::Mark(*mark),
            Record::RowHash(hash) => Record::RowHash(*hash),
            Record::Continues { index, hash } => Record::Continues { index: *index, hash: *hash },
        };
        // A frame for each record.
        let mut encoded = Vec::new();
        record.encode(&mut encoded);
        writer.add_block(record::compress(&mut encoded)).unwrap();
    }
    Object { bytes: writer.finish().unwrap(), ..object }
}

#[test]
fn each_change_of_an_object_is_detected() {
    for key in [None, Some("k")] {
        let dir = tempfile::tempdir().unwrap();
        let target = target(&dir, key);
        let object = write(&target, base(2, 1), &[row(2, 0), Record::Commit(at(2))]);
        let verify = |object: Object, content: &[u8]| {
            std::fs::write(dir.path().join("backup").join(object.name()), content).unwrap();
            let object = Object { bytes: content.len() as u64, ..object };
            Reader::new(&target, &mut target.download(&[object], drop), &object).and_then(Reader::verify)
        };
        let content = std::fs::read(dir.path().join("backup").join(object.name())).unwrap();
        verify(object, &content).unwrap();
        verify(base(3, 1), &content).expect_err("another name");
        verify(object, &[&content[..], &[0]].concat()).expect_err("a longer object");
        for i in 0..content.len() {
            verify(object, &content[..i]).expect_err("a shorter object");
            let mut changed = content.clone();
            changed[i] ^= 1 << (i % 8);
            verify(object, &changed).expect_err("a changed bit");
        }
    }
}

fn row(revision: i64, lease: i64) -> Record {
    let record = KeyValue { key: "k".into(), mod_revision: revision, lease, ..KeyValue::default() };
    Record::Put(Bucket::Key, Revision::new(revision, 0).to_row_key(false).into(), record.encode_to_vec().into())
}

fn user(name: &'static str) -> Record {
    Record::Put(Bucket::AuthUsers, name.into(), Bytes::new())
}

/// Returns the revisions of the replayed rows, and the other results.
fn replay_to(target: &Target, goal: Goal) -> Result<(Vec<i64>, Replayed), Error> {
    let (plan, mut revisions) = (catalog::plan(&group(target.list("")?), goal)?, Vec::new());
    let replayed = replay(target, &plan, drop, &mut |key, _| {
        revisions.push(Revision::from_row_key(key).unwrap().0.main);
        Ok(())
    })?;
    Ok((revisions, replayed))
}

#[test]
fn overlapping_changes_of_two_members_are_merged() {
    let dir = tempfile::tempdir().unwrap();
    let (target, commit) = (target(&dir, None), |index| Record::Commit(at(index)));
    let mark = |second, index| Record::Mark(Mark { second, position: at(index) });
    write(&target, base(2, 10), &[Record::Reset, user("ann"), row(2, 0), commit(2)]);
    let delete_ann = Record::Delete(Bucket::AuthUsers, "ann".into());
    write(&target, changes((2, 4), (10, 11)), &[mark(11, 3), row(3, 0), commit(3), row(4, 0), delete_ann, commit(4)]);
    // The second member has read its changes from the store.
    let second = Object { member_id: 2, ..changes((3, 6), (11, 13)) };
    write(
        &target,
        second,
        &[mark(11, 3), mark(13, 5), Record::Reset, user("bob"), row(4, 0), row(5, 7), row(6, 8), commit(6)],
    );

    // The third member was paused, and has applied these entries later.
    write(&target, Object { member_id: 3, ..changes((2, 3), (10, 13)) }, &[mark(20, 2), row(3, 0), commit(3)]);

    let state = |goal| {
        let (revisions, replayed) = replay_to(&target, goal).unwrap();
        assert_eq!(revisions, (2..=replayed.revision).collect::<Vec<_>>());
        (replayed.revision, replayed.rows.into_keys().map(|(_, key)| key.to_vec()).collect::<Vec<_>>())
    };
    assert_eq!(state(Goal::Newest), (6, vec![b"bob".to_vec()]));
    assert_eq!(state(Goal::Second(11)), (3, vec![b"ann".to_vec()]));
    assert_eq!(state(Goal::Revision(4)), (4, vec![]));
    // The key of revision 5 needs its lease, which the backup does not contain.
    assert_eq!(state(Goal::Second(13)), (5, vec![7_i64.to_be_bytes().to_vec()]));
    assert_eq!(state(Goal::Revision(5)), state(Goal::Second(13)));

    write(&target, changes((6, 8), (13, 14)), &[row(8, 0), commit(8)]);
    assert!(replay_to(&target, Goal::Newest).unwrap_err().to_string().contains("rows are missing"));
}

#[test]
fn changes_of_another_history_with_the_same_epoch_are_not_replayed() {
    let dir = tempfile::tempdir().unwrap();
    let (target, commit) = (target(&dir, None), |index| Record::Commit(at(index)));
    let state = |index: u64, hash: u64| {
        Record::Put(Bucket::Meta, EPOCH_KEY.into(), [index, 0xa, hash].map(u64::to_be_bytes).concat().into())
    };
    write(&target, in_epoch(0xa, base(2, 10)), &[Record::Reset, row(2, 0), state(2, 20), commit(2)]);
    for (index, previous_hash) in [(3, 20), (4, 31)] {
        let continues = Record::Continues { index: index - 1, hash: previous_hash };
        let records = [continues, row(index as i64, 0), state(index, 10 * index), commit(index)];
        write(&target, in_epoch(0xa, changes((index - 1, index), (7 + index, 8 + index))), &records);
    }
    assert_eq!(replay_to(&target, Goal::Second(11)).unwrap().1.revision, 3);
    assert!(matches!(replay_to(&target, Goal::Newest), Err(Error::Diverged { index: 3, .. })));
}

#[test]
fn the_timeline_knows_only_the_times_in_its_periods() {
    let timeline = Timeline::default();
    let add = |second, index| timeline.add(Mark { second, position: at(index) });
    let index_at = |second| timeline.position_at(second, at(9)).map(|position| position.index);
    add(5, 1);
    assert_eq!(index_at(5), None);
    timeline.start_period(Mark { second: 10, position: at(4) });
    [(10, 5), (12, 6), (15, 8)].into_iter().for_each(|(second, index)| add(second, index));
    timeline.extend_period(15);
    assert_eq!([10, 11, 12, 13, 15, 16, 17].map(index_at), [None, Some(6), Some(6), Some(8), Some(8), None, None]);
    assert_eq!(timeline.marks_for(10, 13).iter().map(|mark| mark.second).collect::<Vec<_>>(), [12, 15]);
    let next_known = |(second, revision)| timeline.next_known_second(second, revision);
    assert_eq!(
        [(0, 1), (0, 7), (14, 7), (0, 9), (17, 1)].map(next_known),
        [Some(11), Some(13), Some(14), Some(16), None]
    );
    (100..300).for_each(|second| add(second, second));
    timeline.extend_period(300);
    assert_eq!([199, 200].map(index_at), [None, Some(200)]);
}

#[test]
fn only_seconds_between_timely_read_rounds_are_known() {
    let reading = |uptime, index| Reading {
        uptime: Duration::from_secs(uptime),
        second: 100 + uptime,
        position: at(index),
        term: 1,
        is_alone: false,
    };
    // Takes the readings around each round, or `None` for a wrong clock. Returns the known seconds from 101 to 110.
    let known_seconds = |rounds: &[Option<(Reading, Reading)>]| {
        let timeline = Timeline::default();
        let mut check = TimelineCheck::new(reading(0, 1), &timeline);
        for round in rounds {
            match *round {
                Some((began, ended)) => check.on_round(began, ended, &timeline),
                None => check.on_wrong_clock(&timeline),
            }
        }
        (101..=110)
            .map(|second| if timeline.position_at(second, at(1)).is_some() { '+' } else { '-' })
            .collect::<String>()
    };
    let at_once = |reading| Some((reading, reading));
    let round = |uptime, index| at_once(reading(uptime, index));
    assert_eq!(known_seconds(&[round(1, 2), round(3, 4)]), "+++-------");
    assert_eq!(known_seconds(&[Some((reading(1, 1), reading(2, 5)))]), "+---------", "the beginning of a round counts");
    assert_eq!(known_seconds(&[round(1, 1), round(8, 5), round(9, 6)]), "+-------+-", "a pause or a partition");
    assert_eq!(
        known_seconds(&[round(1, 1), Some((reading(2, 1), reading(5, 2))), round(6, 2)]),
        "+----+----",
        "a slow link"
    );
    assert_eq!(known_seconds(&[round(1, 1), round(8, 1)]), "++++++++--", "a pause without changes");
    assert_eq!(
        known_seconds(&[at_once(Reading { term: 3, ..reading(5, 2) })]),
        "+++++-----",
        "an election without changes"
    );
    let alone = |uptime, index| at_once(Reading { is_alone: true, ..reading(uptime, index) });
    assert_eq!(known_seconds(&[alone(1, 1), alone(8, 5)]), "++++++++--", "a pause of the only member");
    let step = at_once(Reading { second: 110, ..reading(2, 1) });
    assert_eq!(known_seconds(&[round(1, 1), step, round(3, 1), round(4, 1)]), "+--+------", "a step of the clock");
    assert_eq!(known_seconds(&[round(2, 1), None, None, round(5, 1), round(6, 1)]), "-----+----", "a wrong clock");
}

#[test]
fn a_clock_that_has_jumped_is_not_trusted_until_it_was_compared_again() {
    let reading = |uptime, shift| Reading {
        uptime: Duration::from_secs(uptime),
        second: 100 + uptime - shift,
        position: at(1),
        term: 1,
        is_alone: false,
    };
    let timeline = Timeline::default();
    let mut check = TimelineCheck::new(reading(0, 0), &timeline);
    check.on_round(reading(2, 0), reading(2, 0), &timeline);
    let readings = [reading(2, 0), reading(3, 9), reading(8, 9), reading(9, 9)];
    assert_eq!(readings.map(|now| check.has_clock_jumped(now)), [false, true, true, false]);
    timeline.add(Mark { second: 94, position: at(1) });
    assert_eq!(timeline.position_at(102, at(5)), Some(at(1)), "the change came after this second");
}

#[test]
fn a_round_during_which_the_clock_jumps_confirms_nothing() {
    let began = Reading { uptime: Duration::ZERO, second: 100, position: at(1), term: 1, is_alone: false };
    let (timeline, ended) = (Timeline::default(), Reading { second: 3700, ..began });
    let mut check = TimelineCheck::new(began, &timeline);
    check.on_round(began, ended, &timeline);
    assert_eq!((timeline.last_second(), timeline.confirmed_period(3700)), (100, None));
    assert!(check.has_clock_jumped(ended));
}

#[test]
fn the_time_of_the_start_is_not_confirmed_before_the_first_round() {
    let now = Reading { uptime: Duration::ZERO, second: 100, position: at(1), term: 1, is_alone: false };
    let timeline = Timeline::default();
    let mut check = TimelineCheck::new(now, &timeline);
    assert!(check.needs_round(now) && timeline.confirmed_period(100).is_none());
    check.on_round(now, now, &timeline);
    assert_eq!([100, 101].map(|second| timeline.confirmed_period(second).is_some()), [true, false]);
}

#[test]
fn a_clock_is_wrong_only_if_no_quorum_can_agree() {
    let state = |seconds: &[Option<u64>]| {
        ClockState::of(&seconds.iter().map(|s| s.map(Duration::from_secs)).collect::<Vec<_>>())
    };
    assert_eq!([state(&[Some(0)]), state(&[Some(0), Some(1), Some(9)])], [ClockState::Agreed; 2]);
    assert_eq!(state(&[Some(0), None, Some(9)]), ClockState::Unknown);
    assert_eq!(state(&[Some(0), Some(9), Some(9)]), ClockState::Wrong);
}

#[test]
fn a_full_queue_drops_changes_and_shows_the_gap() {
    let dir = tempfile::tempdir().unwrap();
    let (mut queue, mut file) = (Queue::default(), SpillFile::new(dir.path().join("queue")));
    let block = |index: u64| vec![index as u8; 1 << 10];
    for index in 1..=20 {
        let blocks = vec![Block::InMemory(block(index).into())];
        queue.push(Changes { from_index: index - 1, to: at(index), blocks, ..Changes::default() });
        let spilled = queue.blocks_to_spill().and_then(|blocks| file.write(blocks).ok());
        queue.on_spilled(spilled.unwrap_or_default());
    }
    let mut take = || {
        let Changes { from_index, to, blocks, .. } = queue.take().unwrap();
        (from_index, to.index, blocks.iter().map(|block| block.read().unwrap()).collect::<Vec<_>>())
    };
    // Eight blocks fit into the file, and six into memory.
    assert_eq!(take(), (0, 14, (1..=14).map(block).collect()));
    assert_eq!(take(), (20, 20, Vec::new()));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn batches_that_were_not_recorded_are_a_gap() {
    let (sender, mailbox) = recorder::mailbox();
    let mut recorder = Recorder::new(Arc::default(), Some(sender), at(1));
    let (mut compressor, mut queue) = (Compressor::default(), Queue::default());
    let mut batch = WriteBatch::default();
    batch.put(Bucket::Key, "new", "row");
    batch.deleted_rows.push(("compacted".into(), 1));
    for (index, batch) in [(2, Some(&batch)), (3, None), (4, Some(&batch)), (5, None)] {
        recorder.record_at(10, at(index), batch);
    }
    while let Some(messages::Message::Batch { from_index, to, records }) = mailbox.try_recv() {
        compressor.add(from_index, to, &records, &mut queue);
    }
    compressor.on_tick(at(5), 10, false, &mut queue);
    let taken = [(); 3].map(|()| queue.take().unwrap());
    assert_eq!(taken.each_ref().map(|changes| (changes.from_index, changes.to.index)), [(1, 2), (3, 4), (5, 5)]);
    let mut records = record::decompress(&taken[0].blocks[0].read().unwrap()).unwrap();
    let records: Vec<_> = std::iter::from_fn(|| Record::decode(&mut records)).collect();
    assert_eq!(records, [Record::Put(Bucket::Key, "new".into(), "row".into()), Record::Commit(at(2))]);
}

#[test]
fn the_member_with_the_best_rank_ships() {
    use ShipperState::{Ready, Shipping, Unable};
    let voter = |member_id| Rank { is_leader: false, is_voter: true, member_id };
    let (leader, learner) = (Rank { is_leader: true, ..voter(1) }, Rank { is_voter: false, ..voter(9) });
    let mut shipper = Shipper::default();
    let mut update = |second, learner_state: Option<ShipperState>, applied_index, has_failed| {
        let others = learner_state.map(|state| (learner, state)).into_iter().chain([(leader, Shipping)]).collect();
        let uptime = Duration::from_secs(second);
        let now = Observation {
            uptime,
            rank: voter(5),
            others,
            is_current: true,
            confirmed_at: uptime,
            is_healthy: true,
            lacks_key: false,
            applied_index,
            uploaded_index: 7,
            has_failed,
        };
        (shipper.update(&now), shipper.is_shipping)
    };
    assert_eq!(update(0, Some(Ready), 7, false), (Ready, false));
    assert_eq!(update(1, None, 7, false), (Shipping, true));
    assert_eq!(update(2, Some(Ready), 7, false), (Shipping, true), "the learner has not taken over yet");
    assert_eq!(update(3, Some(Shipping), 7, false), (Ready, false));
    assert_eq!(update(4, Some(Unable), 8, false), (Shipping, true));
    assert_eq!(update(9, Some(Unable), 9, false), (Unable, true), "a late member keeps trying, but lets others ship");
    assert_eq!(update(10, Some(Unable), 7, false), (Shipping, true));
    assert_eq!([11, 16].map(|second| update(second, None, 7, true).0), [Shipping, Unable]);
}

#[test]
fn a_member_that_is_behind_ships_only_while_no_other_does() {
    use ShipperState::{Ready, Shipping, Unable};
    let (voter, mut shipper) = (|member_id| Rank { is_leader: false, is_voter: true, member_id }, Shipper::default());
    // The last read round has succeeded at the start. Everything that the member applies is uploaded at once.
    let mut update = |second, other_state, applied_index| {
        let now = Observation {
            uptime: Duration::from_secs(second),
            rank: voter(1),
            others: vec![(voter(2), other_state)],
            is_current: second == 0,
            confirmed_at: Duration::ZERO,
            is_healthy: true,
            lacks_key: false,
            applied_index,
            uploaded_index: applied_index,
            has_failed: false,
        };
        (shipper.update(&now), shipper.is_shipping, shipper.delay.is_some())
    };
    assert_eq!(update(0, Ready, 7), (Shipping, true, false));
    assert_eq!(update(1, Ready, 7), (Unable, true, false));
    assert_eq!(update(5, Unable, 7), (Unable, true, true), "the backup is late, although it has all that was applied");
    assert_eq!(update(6, Shipping, 8), (Unable, false, false));
    assert_eq!(update(7, Unable, 8), (Unable, false, false), "there is nothing to upload");
    assert_eq!(update(8, Unable, 9), (Unable, true, true));
}

#[test]
fn errors_of_a_target_contain_no_credentials() {
    let error = "PUT https://u:secret@host/a?sig=secret failed: <?xml?><Error><Code>Denied</Code><AWSAccessKeyId>secret</AWSAccessKeyId>";
    assert_eq!(without_credentials(error), "PUT https://xxxxx@host/a failed: Denied");
    assert_eq!(without_credentials(r#"token request failed: {"key": "secret"}"#), "token request failed:");
}
