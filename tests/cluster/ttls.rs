//! TTLs by the real clocks. The simulator checks their bounds under faults.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use matrixkv::config::parse_duration;
use matrixkv_client::api::watch::Event;

use crate::{
    redis,
    support::{Folder, Node, signal, single},
    watch_http::Stream,
};

const HOUR: Duration = Duration::from_secs(3600);
/// Shards count whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(5);

fn time_left(node: &Node, key: &str) -> Duration {
    let answer = node.request("GET", &format!("/kv/{key}"), b"");
    let header = answer.head.lines().find_map(|line| line.strip_prefix("ttl: "));
    header.and_then(parse_duration).unwrap_or_else(|| panic!("{answer:?}"))
}

#[test]
fn a_ttl_runs_while_its_node_is_frozen_or_stopped() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let sent = Instant::now();
    assert_eq!(node.request("PUT", "/kv/session?ttl=1h", b"v").status, 200);
    let written = Instant::now();
    let assert_late_by_at_most = |node: &Node, delay: Duration| {
        let most = HOUR - written.elapsed() + delay;
        let left = time_left(node, "session");
        let least = HOUR - sent.elapsed() - ROUNDING;
        assert!((least..=most).contains(&left), "{left:?} is not within {least:?} and {most:?}");
    };

    signal("-STOP", node.pid());
    sleep(Duration::from_millis(1500));
    signal("-CONT", node.pid());
    assert_late_by_at_most(&node, ROUNDING);

    let plan = node.kill();
    sleep(Duration::from_millis(2500));
    let mut node = plan.start();
    node.wait_until_ready();
    assert_late_by_at_most(&node, Duration::from_secs(2));
}

#[test]
fn the_event_of_a_write_that_keeps_a_ttl_has_the_time_that_is_left() {
    let folder = Folder::new();
    let node = redis::start(&folder);
    assert_eq!(node.request("PUT", "/kv/visits?ttl=1h", b"1").status, 200);
    let mut watch = Stream::open(&node, "key=visits");
    sleep(Duration::from_millis(50));
    let before = time_left(&node, "visits");
    assert_eq!(redis::connect(&node).ask("INCR visits"), ":2\r\n");
    let Event::Put { ttl_ms: Some(reported), .. } = watch.event() else { panic!("no put with a TTL") };
    assert!(Duration::from_millis(reported) <= before, "{reported} ms are reported after {before:?} were left");
}
