//! Decides which old objects of a backup are deleted.

use std::collections::BTreeSet;

use super::catalog::{Object, SeriesId};
use crate::config::KeepRule;

/// What must be known about a series. Its changes are too many to list them each time.
pub struct SeriesSummary {
    pub id: SeriesId,
    /// From old to new.
    pub bases: Vec<Object>,
    pub last_second: u64,
    pub last_revision: i64,
}

/// The objects of a series that are deleted.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Obsolete {
    pub bases: Vec<Object>,
    /// Changes are deleted if they end before this second, and not after this index.
    pub changes_before: u64,
    pub changes_up_to_index: u64,
}

/// Returns the obsolete objects of each series. The end of a series is never obsolete, however old it is, unless a later
/// series of the same cluster has reached its revision.
pub fn find_obsolete(all: &[SeriesSummary], rule: &KeepRule, now: u64) -> Vec<Obsolete> {
    let mut bases: Vec<&Object> = all.iter().flat_map(|series| &series.bases).collect();
    bases.sort_by_key(|base| base.to_second);
    let mut kept = BTreeSet::new();
    for (interval, period) in &rule.bases {
        // The first base of each interval stays.
        let mut intervals = BTreeSet::new();
        let first = bases.iter().filter(|base| intervals.insert((base.series.cluster_id, base.to_second / interval)));
        kept.extend(first.filter(|base| base.to_second + period >= now).map(|base| base.name()));
    }
    let oldest_second = now.saturating_sub(rule.every_second_for);
    let obsolete_of = |series: &SeriesSummary| {
        let replaces_it = |other: &SeriesSummary| {
            other.id.cluster_id == series.id.cluster_id
                && other.last_second > series.last_second
                && other.last_revision >= series.last_revision
                && !other.bases.is_empty()
        };
        let is_replaced = series.bases.is_empty() || all.iter().any(replaces_it);
        let (needed_from, changes_before, changes_up_to_index) = if series.last_second < oldest_second && is_replaced {
            (series.bases.len(), u64::MAX, u64::MAX)
        } else {
            // The oldest second is restored from the last base before it.
            match series.bases.iter().rposition(|base| base.to_second <= oldest_second) {
                Some(i) => (i, series.bases[i].to_second, series.bases[i].to.index),
                None => (0, 0, 0),
            }
        };
        let bases = series.bases[..needed_from].iter().filter(|base| !kept.contains(&base.name())).copied().collect();
        Obsolete { bases, changes_before, changes_up_to_index }
    };
    all.iter().map(obsolete_of).collect()
}
