//! Adds up the load of owners and prefixes over all members, and formats it for `top`. Each member counts only
//! the requests of its own clients.

use actd_client::admin::limits::format_bytes;
use actd_client::admin::load_report::{OTHER_KEYS, OwnerLoad, PrefixLoad};
use serde::Serialize;

pub(super) const OWNER_HEADINGS: [&str; 10] =
    ["owner", "share", "requests/s", "written/s", "sent/s", "refused/s", "rows/s", "applier", "watchers", "through"];
pub(super) const PREFIX_HEADINGS: [&str; 13] = [
    "prefix",
    "share",
    "reads/s",
    "lists/s",
    "writes/s",
    "deletes/s",
    "written/s",
    "sent/s",
    "size",
    "events/s",
    "watchers",
    "refused/s",
    "keys",
];

/// The load of an owner or a prefix on all members.
#[derive(Debug, Serialize)]
pub(super) struct Sum<T> {
    #[serde(flatten)]
    pub load: T,
    /// Its part of the cost of all requests.
    pub share: f64,
    /// The members that serve its requests.
    pub members: Vec<String>,
}

/// The load of one member.
pub(super) struct MemberShare<'a> {
    pub name: &'a str,
    /// Also includes the owners that are not listed.
    pub cost: f64,
    pub owners: &'a [OwnerLoad],
    pub prefixes: &'a [PrefixLoad],
}

/// The owners and prefixes of a cluster, those with the highest cost first.
#[derive(Debug, Default, Serialize)]
pub(super) struct ClusterLoad {
    pub owners: Vec<Sum<OwnerLoad>>,
    pub prefixes: Vec<Sum<PrefixLoad>>,
}

impl ClusterLoad {
    pub(super) fn of<'a>(members: impl IntoIterator<Item = MemberShare<'a>>) -> Self {
        let (mut load, mut cost, mut prefix_cost) = (Self::default(), 0.0, 0.0);
        for member in members {
            cost += member.cost;
            prefix_cost += cost_of_all_keys(member.prefixes).unwrap_or(member.cost);
            for new in member.owners {
                add(&mut load.owners, member.name, new, |known| known.name == new.name, OwnerLoad::add);
            }
            for new in member.prefixes {
                add(&mut load.prefixes, member.name, new, |known| known.prefix == new.prefix, PrefixLoad::add);
            }
        }
        rank(&mut load.owners, |owner| owner.cost, cost);
        rank(&mut load.prefixes, |prefix| prefix.cost, prefix_cost);
        load
    }

    pub(super) fn owner_rows(&self) -> Vec<Vec<String>> {
        let row = |Sum { load, share, members }: &Sum<OwnerLoad>| {
            vec![
                load.name.clone(),
                percent(*share),
                rate(load.requests_per_second),
                format_bytes(load.written_bytes_per_second as u64),
                format_bytes(load.bytes_per_second as u64),
                rate(load.refused_per_second),
                rate(load.rows_per_second),
                percent(load.apply),
                format!("{:.0}", load.watchers),
                members.join(" "),
            ]
        };
        self.owners.iter().map(row).collect()
    }

    pub(super) fn prefix_rows(&self) -> Vec<Vec<String>> {
        let row = |Sum { load, share, .. }: &Sum<PrefixLoad>| {
            vec![
                load.prefix.clone(),
                percent(*share),
                rate(load.reads_per_second),
                rate(load.lists_per_second),
                rate(load.writes_per_second),
                rate(load.deletes_per_second),
                format_bytes(load.written_bytes_per_second as u64),
                format_bytes(load.sent_bytes_per_second as u64),
                format_bytes(load.bytes),
                rate(load.events_per_second),
                load.watchers.to_string(),
                rate(load.refused_per_second),
                load.keys.to_string(),
            ]
        };
        self.prefixes.iter().map(row).collect()
    }
}

/// Returns the cost of all keys, unless the member has hidden some prefixes. The cost of all owners is only a
/// substitute for it, because that includes time in the applier.
fn cost_of_all_keys(prefixes: &[PrefixLoad]) -> Option<f64> {
    let contains = |outer: &str, inner: &str| inner != outer && inner.starts_with(outer);
    let outermost =
        prefixes.iter().filter(|inner| !prefixes.iter().any(|outer| contains(&outer.prefix, &inner.prefix)));
    prefixes.iter().any(|load| load.prefix == OTHER_KEYS).then(|| outermost.map(|load| load.cost).sum())
}

fn add<T: Clone>(sums: &mut Vec<Sum<T>>, member: &str, new: &T, is_same: impl Fn(&T) -> bool, add: fn(&mut T, &T)) {
    match sums.iter_mut().find(|sum| is_same(&sum.load)) {
        Some(sum) => {
            add(&mut sum.load, new);
            sum.members.push(member.to_owned());
        }
        None => sums.push(Sum { load: new.clone(), share: 0.0, members: vec![member.to_owned()] }),
    }
}

fn rank<T>(sums: &mut [Sum<T>], cost: fn(&T) -> f64, total: f64) {
    sums.sort_by(|a, b| cost(&b.load).total_cmp(&cost(&a.load)));
    // The periods of the rates differ by some seconds.
    let total = total.max(sums.first().map_or(0.0, |first| cost(&first.load)));
    for sum in sums.iter_mut().filter(|_| total > 0.0) {
        sum.share = cost(&sum.load) / total;
    }
}

pub(super) fn rate(rate: f64) -> String {
    if rate > 0.0 && rate < 10.0 { format!("{rate:.1}") } else { format!("{rate:.0}") }
}

pub(super) fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each member has a total cost, and owners with their costs.
    fn load_of(members: &[(f64, &[(&str, f64)])]) -> ClusterLoad {
        let owner = |(name, cost): &(&str, f64)| OwnerLoad { name: (*name).into(), cost: *cost, ..Default::default() };
        let owners: Vec<Vec<_>> = members.iter().map(|(_, owners)| owners.iter().map(owner).collect()).collect();
        let members = ["a", "b", "c"].into_iter().zip(members).zip(&owners);
        ClusterLoad::of(members.map(|((name, (cost, _)), owners)| MemberShare {
            name,
            cost: *cost,
            owners,
            prefixes: &[],
        }))
    }

    #[test]
    fn owners_are_ranked_by_their_cost_on_all_members() {
        let load = load_of(&[(0.5, &[("x", 0.3), ("y", 0.2)]), (0.25, &[("y", 0.25)]), (0.25, &[("y", 0.25)])]);
        let rows: Vec<_> = load.owner_rows().into_iter().map(|row| [0, 1, 9].map(|i| row[i].clone())).collect();
        assert_eq!(rows, [["y", "70 %", "a b c"], ["x", "30 %", "a"]]);
    }

    #[test]
    fn the_share_of_a_prefix_counts_each_request_once() {
        let shares = |costs: &[(&str, f64)]| {
            let load =
                |(name, cost): &(&str, f64)| PrefixLoad { prefix: (*name).into(), cost: *cost, ..Default::default() };
            let prefixes: Vec<_> = costs.iter().map(load).collect();
            let load = ClusterLoad::of([MemberShare { name: "a", cost: 8.0, owners: &[], prefixes: &prefixes }]);
            load.prefixes.iter().map(|sum| sum.share).collect::<Vec<_>>()
        };
        assert_eq!(shares(&[("/a/", 3.0), ("/a/b/", 2.0), (OTHER_KEYS, 1.0)]), [0.75, 0.5, 0.25]);
        assert_eq!(shares(&[("/a/b/", 2.0)]), [0.25], "the other prefixes are hidden");
    }

    #[test]
    fn the_size_of_a_prefix_counts_once() {
        let prefixes = [PrefixLoad { writes_per_second: 2.0, watchers: 3, bytes: 70, ..PrefixLoad::default() }];
        let load =
            ClusterLoad::of(["a", "b"].map(|name| MemberShare { name, cost: 0.0, owners: &[], prefixes: &prefixes }));
        let sum = &load.prefixes[0].load;
        assert_eq!((sum.writes_per_second, sum.watchers, sum.bytes), (4.0, 6, 70));
    }
}
