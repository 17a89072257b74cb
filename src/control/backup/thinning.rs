//! Decides which old objects of a backup are deleted.
//!
//! A cluster deletes only objects of its own history. They must be too old by two measures: by the clock, and by the
//! number of later intervals that have a base. So a jump of the clock, or a long time in which the cluster did not run,
//! ages the backup by one interval at most.

use std::collections::{BTreeMap, BTreeSet};

use actd_kit::{
    backup_options::{KeepRule, KeptBases},
    sim,
};
use actd_replica::backup::{
    ancestry::{Ancestry, Lineage},
    catalog::Object,
};

/// A summary of a series, because it has too many changes to list them each time.
pub(crate) struct SeriesSummary {
    /// From old to new.
    pub bases: Vec<Object>,
    pub last_second: u64,
    pub last_revision: i64,
}

/// The objects of a series that are deleted.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Obsolete {
    pub bases: Vec<Object>,
    /// Changes are deleted if they end before this second, and not after this index.
    pub changes_before: u64,
    pub changes_up_to_index: u64,
    /// The base that makes these objects unnecessary. It must be read and checked before they are deleted.
    pub replacement: Option<Object>,
}

/// Returns the obsolete objects of each series. `all` must belong to one history. The end of a series is never
/// obsolete, however old it is, unless a later series has reached its revision.
pub(crate) fn find_obsolete(all: &[SeriesSummary], rule: &KeepRule, now: u64) -> Vec<Obsolete> {
    let mut bases: Vec<&Object> = all.iter().flat_map(|series| &series.bases).collect();
    bases.sort_by_key(|base| base.order());
    let mut kept = BTreeSet::new();
    for &KeptBases { interval, period } in &rule.bases {
        let newest_first = first_of_each_interval(&bases, interval).into_iter().rev();
        for (base, later_intervals) in newest_first.zip(0..) {
            let is_recent_by_count = later_intervals * interval < period;
            if is_recent_by_count || base.to_second + period >= now {
                kept.insert(base.name());
            }
        }
    }
    // Every second from the base `limit` on stays restorable, whatever the clock says.
    let intervals = rule.every_second_for.div_ceil(rule.base_interval()) as usize;
    sim::plant_bug!(BackupThinnedByClock, let intervals = 0);
    let Some(limit) = first_of_each_interval(&bases, rule.base_interval()).into_iter().nth_back(intervals) else {
        return all.iter().map(|_| Obsolete::default()).collect();
    };
    let oldest_second = now.saturating_sub(rule.every_second_for).min(limit.to_second);
    let is_old = |base: &Object| base.to_second <= oldest_second && base.order() <= limit.order();
    let obsolete_of = |series: &SeriesSummary| {
        let not_kept = |bases: &[Object]| bases.iter().filter(|base| !kept.contains(&base.name())).copied().collect();
        let replaces_it = |other: &&SeriesSummary| {
            other.last_second > series.last_second && other.last_revision >= series.last_revision
        };
        let successor = all.iter().filter(replaces_it).filter_map(|other| other.bases.last()).max_by_key(|b| b.order());
        let is_series_old = series.last_second < oldest_second && series.bases.iter().all(is_old);
        if is_series_old && successor.is_some() {
            return Obsolete {
                bases: not_kept(&series.bases),
                changes_before: u64::MAX,
                changes_up_to_index: u64::MAX,
                replacement: successor.copied(),
            };
        }
        // The oldest second is restored from the last base before it.
        series.bases.iter().rposition(is_old).map_or_else(Obsolete::default, |i| Obsolete {
            bases: not_kept(&series.bases[..i]),
            changes_before: series.bases[i].to_second,
            changes_up_to_index: series.bases[i].to.index,
            replacement: Some(series.bases[i]),
        })
    };
    all.iter().map(obsolete_of).collect()
}

/// Returns a function that tells whether an object belongs to no other history than `own`. The other histories are
/// those in `objects`. After a disk was copied, the objects from before the copy belong to both.
pub(crate) fn only_own<'a>(
    objects: impl Iterator<Item = &'a Object>,
    own: &Lineage,
    ancestry: &Ancestry,
) -> Box<dyn Fn(&Object) -> bool> {
    let mut other_ends = BTreeMap::new();
    for end in objects.map(|object| object.to).filter(|end| own.excludes(*end)) {
        let last_index = other_ends.entry(end.epoch).or_default();
        *last_index = end.index.max(*last_index);
    }
    let others: Vec<_> = other_ends.into_iter().map(|(epoch, index)| ancestry.lineage(epoch, index)).collect();
    Box::new(move |object| others.iter().all(|other| other.excludes(object.to)))
}

fn first_of_each_interval<'a>(bases: &[&'a Object], interval: u64) -> Vec<&'a Object> {
    let mut seen = BTreeSet::new();
    bases.iter().copied().filter(|base| seen.insert(base.to_second / interval)).collect()
}
