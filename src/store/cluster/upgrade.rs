//! Rules for the cluster version, which is the release whose features all members support. The leader raises the
//! cluster version when all members report a newer release. During a downgrade, it lowers the version by one minor
//! release.

use super::Version;

/// The cluster version of a new cluster if some members have not reported their release yet.
pub const UNDECIDED_VERSION: Version = Version::new(3, 0, 0);

/// Returns the release that this member reports to the other members. If the cluster version is older than the release
/// `own`, the member reports the cluster version. The leader then does not raise the cluster version, and operators can
/// still return to the older release. They complete the upgrade with `actdctl cluster finish`. During a downgrade, the
/// member reports `own`, so that the leader knows when all members run the older release.
pub fn reported_release(own: Version, cluster_version: Option<Version>, is_downgrading: bool) -> Version {
    match cluster_version {
        Some(version) if !is_downgrading && version > UNDECIDED_VERSION && version < own.cluster_version() => version,
        _ => own,
    }
}

/// Returns the lowest release of all members, or `None` if the release of one member is unknown.
pub fn lowest_release(releases: &[Option<Version>]) -> Option<Version> {
    releases.iter().copied().min().flatten()
}

/// Returns the lowest release that any member could be running now. A member that has not reported its release could be
/// running the release of the cluster version. Such a member is ignored while the cluster version is undecided.
pub fn lowest_possible_release(releases: &[Option<Version>], cluster_version: Option<Version>) -> Version {
    let known = cluster_version.filter(|version| *version > UNDECIDED_VERSION);
    let releases = releases.iter().filter_map(|release| release.or(known));
    releases.min().expect("the release of this member is known")
}

/// Returns true if all members run the release `target`, so that the downgrade is complete (C-42).
pub fn is_downgraded(releases: &[Option<Version>], target: Version) -> bool {
    releases.iter().all(|release| *release == Some(target.cluster_version()))
}

/// Returns the new cluster version, or `None` if it must not change. `lowest_release` is the lowest release of all
/// members, or `None` if it is unknown. `downgrade_target` is the target version of a downgrade in progress.
pub fn next_version(
    current_version: Option<Version>,
    lowest_release: Option<Version>,
    downgrade_target: Option<Version>,
) -> Option<Version> {
    match (current_version, lowest_release, downgrade_target) {
        (None, lowest, _) => Some(lowest.unwrap_or(UNDECIDED_VERSION)),
        (Some(current), Some(lowest), Some(target)) => {
            (target.is_one_minor_below(current) && target.is_one_minor_below(lowest)).then_some(target)
        }
        (Some(current), Some(lowest), None) => (lowest > current).then_some(lowest),
        (Some(_), None, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn release_3(minor: u64) -> Version {
        Version::new(3, minor, 0)
    }

    #[test]
    fn without_a_downgrade_the_cluster_version_only_rises() {
        // Reference: semantics.md C-32, and section 16 of `tests/data/reference/limits.md`
        assert_eq!(next_version(None, Some(release_3(7)), None), Some(release_3(7)));
        assert_eq!(next_version(None, None, None), Some(release_3(0)), "a member does not answer");
        assert_eq!(
            next_version(Some(release_3(0)), Some(release_3(7)), None),
            Some(release_3(7)),
            "may rise by several releases at once"
        );
        assert_eq!(next_version(Some(release_3(7)), Some(release_3(7)), None), None);
        assert_eq!(next_version(Some(release_3(7)), Some(release_3(6)), None), None);
        assert_eq!(next_version(Some(release_3(7)), None, None), None);
    }

    #[test]
    fn a_member_reports_an_older_cluster_version_as_its_release() {
        let own = Version::new(3, 7, 1);
        assert_eq!(reported_release(own, Some(release_3(4)), false), release_3(4));
        for (cluster_version, is_downgrading) in
            [(None, false), (Some(UNDECIDED_VERSION), false), (Some(release_3(7)), false), (Some(release_3(6)), true)]
        {
            assert_eq!(reported_release(own, cluster_version, is_downgrading), own);
        }
    }

    #[test]
    fn lowest_release_needs_the_answer_of_every_member() {
        assert_eq!(lowest_release(&[Some(release_3(7)), Some(release_3(5)), Some(release_3(6))]), Some(release_3(5)));
        assert_eq!(lowest_release(&[Some(release_3(7)), None, Some(release_3(6))]), None);
    }

    #[test]
    fn a_silent_member_could_be_running_the_release_of_the_cluster_version() {
        let all = |minors: &[u64]| minors.iter().map(|minor| Some(release_3(*minor))).collect::<Vec<_>>();
        assert_eq!(lowest_possible_release(&all(&[7, 4, 5]), None), release_3(4));
        assert_eq!(
            lowest_possible_release(&all(&[7, 7]), Some(release_3(4))),
            release_3(7),
            "all members run a newer release than the cluster version"
        );
        let silent = [Some(release_3(7)), None];
        assert_eq!(lowest_possible_release(&silent, Some(release_3(4))), release_3(4));
        assert_eq!(
            lowest_possible_release(&silent, Some(UNDECIDED_VERSION)),
            release_3(7),
            "an undecided version is ignored"
        );
        assert_eq!(lowest_possible_release(&silent, None), release_3(7));
    }

    #[test]
    fn downgrade_ends_when_the_last_member_runs_the_target() {
        // Reference: semantics.md C-42
        let target = Version::new(3, 6, 0);
        assert!(is_downgraded(&[Some(release_3(6)), Some(release_3(6))], target));
        assert!(!is_downgraded(&[Some(release_3(7)), Some(release_3(6))], target), "one still runs the newer release");
        assert!(!is_downgraded(&[Some(release_3(6)), None], target), "one does not answer");
        assert!(!is_downgraded(&[Some(release_3(6)), Some(release_3(5))], target), "one runs another release");
    }

    #[test]
    fn cluster_version_is_lowered_before_members_run_the_older_release() {
        // Reference: semantics.md C-42
        assert_eq!(next_version(Some(release_3(7)), Some(release_3(7)), Some(release_3(6))), Some(release_3(6)));
        assert_eq!(next_version(Some(release_3(6)), Some(release_3(7)), Some(release_3(6))), None, "lowered already");
        assert_eq!(
            next_version(Some(release_3(6)), Some(release_3(6)), Some(release_3(6))),
            None,
            "not raised again during the downgrade"
        );
        assert_eq!(next_version(Some(release_3(7)), None, Some(release_3(6))), None);
    }
}
