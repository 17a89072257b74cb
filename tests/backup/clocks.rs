//! Members whose clocks are wrong.

use common::{Server, clock::Clock, eventually};

use crate::backup::support::*;

/// Takes effect at the next start of the server.
fn clock_of(server: &mut Server) -> Option<Clock> {
    Clock::new(&common::server_under_test(), server.dir()).inspect(|clock| server.env.extend(clock.env))
}

#[test]
fn a_member_whose_clock_is_behind_does_not_decide_what_a_time_means() {
    let mut servers = common::prepare_cluster_in(&std::env::temp_dir(), &common::server_under_test(), 3);
    let Some(clock) = clock_of(&mut servers[2]) else { return };
    clock.shift(-4);
    common::start_all(&mut servers);
    let good = put(&servers[0], "key", "good");
    let second = next_second();
    put(&servers[0], "key", "bad");
    // The wrong clock passes this second, too.
    (0..5).for_each(|_| _ = next_second());
    let get = format!("get key --at=@{second} --print-value-only");
    for args in [&get, &format!("undo --prefix=key --since=@{second} --yes")] {
        let text = refused_by(&servers[0], args);
        assert!(text.contains(&format!("the clock of {} is", servers[2].endpoint())), "{text}");
    }
    run_on(&servers[0], &format!("undo --prefix=key --revision={good} --yes"));

    // The member has noticed that its clock was wrong, so it claims nothing about that time.
    eventually("the clocks are compared", || servers[2].log().matches("a peer's clock differs").count() == 2);
    (0..2).for_each(|_| _ = next_second());
    clock.shift(0);
    assert_eq!(run_on(&servers[0], &get), "good\n");
}

#[test]
#[ignore = "slow"]
fn while_no_clock_can_be_trusted_changes_are_uploaded_without_their_times() {
    let place = Place::directory();
    let mut servers = common::prepare_cluster_in(&std::env::temp_dir(), &common::server_under_test(), 2);
    servers.iter_mut().for_each(|server| place.attach(server));
    let Some(clock) = clock_of(&mut servers[1]) else { return };
    clock.shift(2);
    common::start_all(&mut servers);
    let is_reported =
        |server: &Server| problems(server).contains("this member's clock differs from the other members' clocks");
    eventually("the problem is reported", || servers.iter().any(is_reported));
    (0..2).for_each(|_| _ = next_second());
    put(&servers[0], "key", "earlier");
    let second = next_second();
    place.wait_for_revision(put(&servers[0], "key", "later"));

    // The next shipper must not fill in the missing seconds either.
    servers.iter_mut().for_each(Server::kill);
    clock.shift(0);
    common::start_all(&mut servers);
    put(&servers[0], "key", "last");
    place.wait_for_second(next_second());
    let text =
        failure(place.run(&format!("restore --at=@{second} --data-dir={}/restored", place.dir.path().display())));
    assert!(text.contains("the backup does not contain"), "{text}");
    assert_eq!(value(&place.restore(""), "key"), "last");
}

#[test]
fn a_jump_of_the_clock_deletes_nothing() {
    let place = Place::directory();
    let mut server = Server::prepare_in(
        &std::env::temp_dir(),
        &common::server_under_test(),
        &["--backup-keep=every 1s for 1h, every 2s for 1h"],
    );
    place.attach(&mut server);
    let Some(clock) = clock_of(&mut server) else { return };
    server.restart();
    write_until_bases(&server, 2);
    let files = place.files("");
    clock.shift(40 * 86_400);
    write_until_bases(&server, 4);
    assert_eq!(files.iter().filter(|file| !file.exists()).count(), 0, "objects were deleted");
}

#[test]
#[ignore = "slow"]
fn a_shipper_whose_clock_steps_back_does_not_rewrite_earlier_seconds() {
    let place = Place::directory();
    let mut servers = place.prepare_cluster();
    let Some(clocks) = servers.iter_mut().map(clock_of).collect::<Option<Vec<_>>>() else { return };
    common::start_all(&mut servers);
    place.wait_for_revision(put(&servers[0], "key", "old"));
    let seconds = [(); 6].map(|()| next_second());
    clocks[shipping_member(&servers)].shift(-5);
    put(&servers[0], "key", "new");
    for _ in 0..3 {
        next_second();
        put(&servers[0], "other", "value");
    }
    place.wait_for_second(next_second());
    servers.iter_mut().for_each(Server::kill);
    for second in seconds {
        let get =
            format!("get key --at=@{second} --print-value-only --endpoints=unix:///nowhere --command-timeout=1ms");
        let output = place.run(&get);
        assert!(!output.status.success() || output.stdout == b"old\n", "second {second}: {output:?}");
    }
}

#[test]
#[ignore = "slow"]
fn a_second_that_occurred_twice_is_refused() {
    let place = Place::directory();
    let mut server = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    place.attach(&mut server);
    let Some(clock) = clock_of(&mut server) else { return };
    server.restart();
    place.wait_for_second(next_second());
    let write_each_second = |value: &str| {
        let second = next_second();
        put(&server, "key", value);
        second
    };
    let first: Vec<u64> = (0..9).map(|_| write_each_second("first")).collect();
    clock.shift(-6);
    let last = [(); 11].map(|()| write_each_second("again"))[10];
    place.wait_for_second(last - 6);
    let get = |second: &u64| format!("get key --at=@{second} --print-value-only");
    for second in &first[1..] {
        let output = crate::support::run(&server, &get(second));
        assert!(!output.status.success() || output.stdout == b"first\n", "second {second}: {output:?}");
    }
    server.kill();
    let restore =
        |second: u64| place.run(&format!("restore --at=@{second} --data-dir={}/{second}", place.dir.path().display()));
    // On a busy machine, a second can also be refused because it was not confirmed in time.
    let refusals: Vec<_> = first[5..].iter().map(|second| failure(restore(*second))).collect();
    assert!(refusals.iter().any(|text| text.contains("occurred twice")), "{refusals:?}");
    for second in [first[1], last - 6] {
        stdout(restore(second));
    }
}
