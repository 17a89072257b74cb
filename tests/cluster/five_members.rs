//! Clusters of five members, which must continue to work if any two members fail.

use std::time::Duration;

use crate::cluster::{
    SHORT_LOG_FLAGS, WRITE_PAUSE_MAX, WRITERS, WRITES_PER_STEP, load::Load, members::Cluster,
    restart_members_under_load, rounds, run, run_without_fault,
};

#[test]
#[ignore = "slow"]
fn killing_two_of_five_members_loses_no_writes() {
    run(|| async {
        let mut cluster = Cluster::start(5, &SHORT_LOG_FLAGS).await;
        let load = Load::start(&cluster, WRITERS, 15);
        let mut longest_pause = Duration::ZERO;
        for round in 0..rounds() {
            let leader = run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
            let term = cluster.term().await;
            // Kills the leader and a follower in even rounds, and two followers in odd ones.
            let first = if round % 2 == 0 { leader } else { (leader + 1) % 5 };
            let killed = [first, (first + 1 + round % 3) % 5]
                .map(|i| if round % 2 == 1 && i == leader { (i + 1) % 5 } else { i });
            load.reset_longest_write_pause();
            for i in killed {
                cluster.members[i].kill();
            }
            load.wait_for_writes(2 * WRITES_PER_STEP).await;
            longest_pause = longest_pause.max(load.longest_write_pause());
            if !killed.contains(&leader) {
                assert_eq!(cluster.term().await, term, "an election without a failed leader");
            }
            for i in killed {
                cluster.restart(i);
            }
        }
        println!("longest pause of writes after two of five were killed: {longest_pause:?}");
        assert!(longest_pause < WRITE_PAUSE_MAX, "writes paused for {longest_pause:?}");
        run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
        println!("{:?}", load.finish(&cluster).await);
    });
}

#[test]
#[ignore = "slow"]
fn a_cluster_of_five_recovers_from_a_partition() {
    run(|| async {
        let cluster = Cluster::start(5, &SHORT_LOG_FLAGS).await;
        let ids = cluster.ids();
        let load = Load::start(&cluster, WRITERS, 16);
        for round in 0..rounds() {
            let leader = run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
            let term = cluster.term().await;
            // The leader is in the part with three members in even rounds, and in the part with two members in odd
            // ones.
            let first = if round % 2 == 0 { leader + 1 } else { leader };
            let (two, three): (Vec<_>, Vec<_>) = (0..5).partition(|i| [first % 5, (first + 1) % 5].contains(i));
            let ids_of = |side: &[usize]| side.iter().map(|i| ids[*i]).collect::<Vec<_>>();
            cluster.network.split(&ids_of(&two), &ids_of(&three));
            load.wait_for_writes(2 * WRITES_PER_STEP).await;
            // The partition lasts longer than the election timeout.
            tokio::time::sleep(Duration::from_secs(3)).await;
            cluster.network.heal();
            if round % 2 == 0 {
                assert_eq!(
                    cluster.wait_for_agreement().await,
                    (leader, term),
                    "two isolated members caused an election"
                );
            }
        }
        run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
        println!("{:?}", load.finish(&cluster).await);
    });
}

#[test]
#[ignore = "slow"]
fn a_rolling_restart_of_five_members_transfers_leadership() {
    // Reference: semantics.md C-44
    run(|| restart_members_under_load(5, 17));
}
