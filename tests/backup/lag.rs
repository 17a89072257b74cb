//! Members that are behind their cluster. `tests/cluster/backup.rs` has those with a slow or cut link.

use std::time::Instant;

use crate::backup::support::*;

#[test]
#[ignore = "slow"]
fn another_member_ships_while_the_disk_of_the_shipper_hangs() {
    let place = Place::directory();
    let mut servers = place.prepare_cluster();
    common::start_all(&mut servers);
    // In their first seconds, members leave the backup to the one with the best rank.
    (0..7).for_each(|_| _ = next_second());
    place.wait_for_revision(put(&servers[0], "key", "old"));
    let hung = shipping_member(&servers);
    let other = &servers[(hung + 1) % 3];
    run_on(&servers[hung], "limit actor apply state=paused");
    let began = Instant::now();
    place.wait_for_revision(put(other, "key", "new"));
    println!("the change was in the backup after {:?}", began.elapsed());
    let second = next_second();
    place.wait_for_second(second);
    assert_eq!(value(&place.restore(&format!("--at=@{second}")), "key"), "new");
}
