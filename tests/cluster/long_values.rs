//! Work on whole shards that needs no values. Each read of one could make the store wait for the disk.

use std::{fs, os::unix::fs::MetadataExt};

use crate::support::{Folder, done, single, within};

const MB: u64 = 1 << 20;

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_new_leader_a_split_and_a_sweep_read_no_long_values() {
    let folder = Folder::new();
    let node = single(&folder, "[limits]\nfile-slack-max = \"4MB\"\njournal-bytes-max = \"1MB\"\n");
    let file = node.plan.data().join("store.values");
    within("the data have format 12", || file.exists());
    let occupied = || fs::metadata(&file).unwrap().blocks() * 512;
    let value = "v".repeat(MB as usize / 8);
    (0..320).for_each(|number| assert!(node.writes(&format!("k{number:03}"), &value)));
    within("the values are flushed", || occupied() > 35 * MB);
    // The next leader finds this key at the end of its walk.
    done(&node, &["set", "z", "1", "--ttl", "2s"]);
    let mut node = node.stop().start();
    node.wait_until_ready();
    let assert_few_reads = |work: &str| {
        let counts = fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
        let read: u64 = counts.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap();
        assert!(read < 20 * MB, "the node has read {read} bytes after {work}");
    };
    within("the key has expired", || done(&node, &["scan", "--prefix", "z"]).is_empty());
    assert_few_reads("its walk");
    done(&node, &["split", "k300"]);
    assert_few_reads("a split");
    assert_eq!(node.request("POST", "/delete-range", br#"{"prefix":"k"}"#).status, 200);
    within("the rows are swept", || occupied() < 8 * MB);
    assert_few_reads("a sweep");
}

#[test]
fn a_lock_does_not_write_its_value_again() {
    needs_linux!();
    let folder = Folder::new();
    let node = crate::redis::start(&folder);
    done(&node, &["split", "m"]);
    let keys = ["p1", "p2", "p3", "p4", "p5", "p6"];
    let value = "v".repeat(MB as usize / 2);
    keys.iter().for_each(|key| assert!(node.writes(key, &value)));
    let written = || -> u64 {
        let counts = fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
        counts.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
    };
    let mut line = crate::redis::connect(&node);
    // A new node writes that file in the background, and its bytes would count.
    let ballast = || fs::metadata(node.plan.data().join("ballast")).map_or(0, |file| file.len());
    within("the ballast is written", || ballast() >= 128 * MB);
    // The journal has all earlier batches after this.
    assert!(node.writes("b", "short"));
    let before = written();
    // The first command unlocks the keys without a change, and the second one removes them.
    for (command, reply) in [("EVAL \"return #redis.call('GET', KEYS[2])\" 7", MB / 2), ("DEL", 6), ("EXISTS", 0)] {
        assert_eq!(line.ask(&format!("{command} a {}", keys.join(" "))), format!(":{reply}\r\n"));
    }
    assert!(written() - before < MB / 2, "{} bytes", written() - before);
}
