//! The continuous backup while links are slow or cut. Most other tests of it are in `tests/backup`.

use std::time::{Duration, Instant};

use actd_replica::backup::current_second;
use common::eventually_async;
use serde_json::Value;

use crate::cluster::{relay::Link, run, site::Site};

/// A learner ships if there is one.
const STANDBY: usize = 3;

/// Disturbs the links of a standby that ships the backup. Another member must take over, and the standby must not claim
/// to know the seconds in which it lacks writes.
async fn disturb_the_shipper(link: Link) {
    let dir = tempfile::tempdir().expect("create a directory");
    let url = format!("file://{}", dir.path().display());
    let mut site = Site::start(4, 3, &[&format!("--backup-url={url}")]).await;
    site.members[STANDBY].add_flag("--standby");
    site.members[STANDBY].start();
    let ships = |log: String| {
        log.rfind("this member now uploads the backup") > log.rfind("another member now uploads the backup")
    };
    eventually_async(async || {
        site.write(0, 1).await;
        let shipping: Vec<usize> = (0..4).filter(|i| ships(site.members[*i].log())).collect();
        (shipping == [STANDBY]).then_some(()).ok_or(shipping)
    })
    .await;

    for voter in 0..3 {
        site.network.set_link(voter, STANDBY as u64, link);
        site.network.set_link(STANDBY as u64, voter, link);
    }
    let began = Instant::now();
    site.write(0, 1).await;
    let second = current_second() + 1;
    eventually_async(async || {
        site.write(0, 1).await;
        (0..3).any(|i| ships(site.members[i].log())).then_some(()).ok_or("no voter ships")
    })
    .await;
    println!("a voter has taken over after {:?}", began.elapsed());
    eventually_async(async || (current_second() > second + 1).then_some(()).ok_or("the second has not passed")).await;
    let answer = common::http_get(site.members[STANDBY].client_port, &format!("/revision?at={second}"));
    let answer: Value = serde_json::from_str(&answer.expect("an answer")).expect("JSON");
    assert_eq!(answer["revision"], Value::Null, "the standby claims to know a second");

    let restored = tempfile::tempdir().expect("create a directory");
    let flags =
        [format!("--from={url}"), format!("--at=@{second}"), format!("--data-dir={}", restored.path().display())];
    eventually_async(async || {
        let listed = site.actdctl(0, &["backup", "list", "-w", "json", &flags[0]], "")?;
        let listed: Value = serde_json::from_str(&listed).expect("JSON");
        // At the start, two members may each have begun a series.
        let series = listed["series"].as_array().expect("a list");
        let last = series.iter().filter_map(|series| series["spans"].as_array()?.last()?["last"].as_str()).max();
        (last >= Some(&actd_replica::backup::format_second(second))).then_some(()).ok_or(listed.to_string())
    })
    .await;
    site.actdctl(0, &["restore", &flags[0], &flags[1], &flags[2]], "").expect("the second is restored");
}

#[test]
#[ignore = "slow"]
fn a_voter_ships_the_backup_while_the_standby_is_cut_off() {
    run(|| disturb_the_shipper(Link { is_cut: true, ..Link::default() }));
}

#[test]
#[ignore = "slow"]
fn a_voter_ships_the_backup_while_the_link_of_the_standby_is_slow() {
    run(|| disturb_the_shipper(Link { delay: Duration::from_millis(700), ..Link::default() }));
}

#[test]
#[ignore = "slow"]
fn recover_says_that_the_backup_has_newer_data_than_the_survivor() {
    run(|| async {
        let dir = tempfile::tempdir().expect("create a directory");
        let url = format!("file://{}", dir.path().display());
        let mut site = Site::start(3, 3, &[&format!("--backup-url={url}")]).await;
        site.cut_off(&[2]);
        site.write(0, 5).await;
        site.members[0].terminate().await;
        site.members[1].terminate().await;
        for has_restarted in [false, true] {
            if has_restarted {
                site.members[2].kill();
                site.members[2].start();
            }
            let printed = eventually_async(async || site.actdctl(2, &["recover"], "")).await;
            assert!(printed.contains("THE BACKUP HAS NEWER DATA") && printed.contains(&url), "{printed}");
        }
    });
}
