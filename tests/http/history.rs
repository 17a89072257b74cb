//! Tests the endpoint `/history`: its content under load, and after restarts.

use std::{collections::BTreeMap, fs};

use common::{Client, Server, calls::block_on, eventually, eventually_async};
use serde_json::{Value, json};

use crate::http::actors::{get, patch, put, send, start, start_puts};

/// Returns the points of the last hour by time. Each point is a map from the names of the values to the values.
fn points(server: &Server) -> BTreeMap<i64, Value> {
    let history = get(server, "/history");
    let (start, interval) = (history["start"].as_i64().expect("a time"), history["interval_seconds"].as_i64());
    let mut arrays = history["series"].as_object().expect("the series").clone();
    for name in ["leader", "leader_changes"] {
        arrays.insert(name.to_owned(), history[name].clone());
    }
    let mut found = BTreeMap::new();
    for n in 0..360 {
        let point: Value = arrays.iter().map(|(name, values)| (name.clone(), values[n].clone())).collect();
        if !point["memory_bytes"].is_null() {
            found.insert(start + n as i64 * interval.expect("an interval"), point);
        }
    }
    for (name, values) in &arrays {
        assert_eq!(values.as_array().map(Vec::len), Some(360), "{name}");
    }
    found
}

#[test]
fn the_history_shows_slow_writes_and_survives_restarts() {
    let mut server = start(&["--unsafe-no-fsync"]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        client.kv.put(put("k")).await.expect("a put");
        assert_eq!(client.record("k").await.expect("the key exists").version, 1);
        patch(&server, "/actors/apply", &json!({ "state": "paused" }));
        let mut puts = start_puts(&client);
        eventually_async(async || get(&server, "/actors/apply")["oldest_seconds"].as_f64() >= Some(0.1)).await;
        patch(&server, "/actors/apply", &json!({ "state": "running" }));
        while puts.join_next().await.is_some() {}
    });
    let file = server.data_dir().join("member/history");
    let is_saved = || fs::read(&file).expect("the file exists")[16..].iter().any(|byte| *byte != 0);
    let mut before = eventually("the slow writes are saved", || {
        let points = points(&server);
        // If a period ends while the applier is paused, the slow writes belong to the next one.
        let has_slow_writes = points.values().any(|point| point["write_p99_seconds"].as_f64() >= Some(0.01));
        if is_saved() && has_slow_writes { Ok(points) } else { Err(points) }
    });
    println!("{before:#?}");
    let largest = |name: &str| before.values().filter_map(|point| point[name].as_f64()).fold(0.0, f64::max);
    let minimums = [
        ("requests_per_second", 1.0),
        ("write_p99_seconds", 0.01),
        ("read_p99_seconds", 0.00001),
        ("memory_bytes", 1e6),
    ];
    for (name, minimum) in minimums {
        assert!(largest(name) >= minimum, "{name}: {before:#?}");
    }
    let leader = get(&server, "/actors")["member"]["name"].clone();
    assert!(before.values().all(|point| point["leader"] == leader), "{leader}: {before:#?}");

    // The errors are not in the file. After a restart they must be unknown, not zero.
    before.values_mut().for_each(|point| assert_eq!(point["failed_per_second"].take(), 0.0));

    let stop_normally = |server: &mut Server| _ = server.terminate();
    for stop in [stop_normally, Server::kill] {
        stop(&mut server);
        server.restart();
        let after = points(&server);
        assert!(before.iter().all(|(time, point)| after.get(time) == Some(point)), "{before:#?} {after:#?}");
    }
    let day = get(&server, "/history?period=day");
    assert_eq!((&day["interval_seconds"], day["leader"].as_array().map(Vec::len)), (&json!(120), Some(720)));
    let (status, refused) = send(server.client_port, "GET", "/history?period=week", "", "");
    assert_eq!((status, &refused["error"]), (400, &json!("unknown period \"week\"; use hour or day")));
}
