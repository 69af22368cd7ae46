//! Bits flip in the files of real nodes.

use std::{
    fs,
    os::unix::fs::FileExt,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use matrixkv_base::types::Rng;

use crate::{
    members::three_with,
    read_errors::wait_for_contacts,
    support::{Folder, Node, asked, ctl, done, single, within},
};

/// A journal that a few hundred values fill, so that they are flushed.
pub const SMALL_JOURNAL: &str = "[limits]\njournal-bytes-max = \"256KB\"\n";

pub fn key(number: usize) -> String {
    format!("key-{number:04}")
}

pub fn value(number: usize) -> String {
    format!("<value {number}>{}", ".".repeat(4000))
}

pub fn fill(node: &Node, count: usize) {
    within("the cluster can repair", || node.request("GET", "/verify", b"").status == 200);
    (0..count).for_each(|number| within("a key is written", || node.writes(&key(number), &value(number))));
}

/// Flips the bits of `file` at the places that `choose` finds in its bytes. Says whether there were any.
fn flip(node: &Node, file: &str, choose: impl FnOnce(&[u8]) -> Vec<usize>) -> bool {
    let path = node.plan.data().join(file);
    let (bytes, file) = (fs::read(&path).unwrap(), fs::OpenOptions::new().write(true).open(&path).unwrap());
    let places = choose(&bytes);
    places.iter().for_each(|at| file.write_all_at(&[bytes[*at] ^ 4], *at as u64).unwrap());
    !places.is_empty()
}

pub fn damage_value(node: &Node, number: usize) {
    let marker = format!("<value {number}>");
    let find = |bytes: &[u8]| bytes.windows(marker.len()).position(|window| window == marker.as_bytes());
    within("the value is flushed", || {
        flip(node, "store.values", |bytes| Vec::from_iter(find(bytes).map(|at| at + 99)))
    });
}

fn append(node: &Node, number: usize) -> u16 {
    let body = format!(r#"{{"then":[{{"op":"append","key":"{}","value":"!"}}]}}"#, key(number));
    node.request("POST", "/txn", body.as_bytes()).status
}

pub fn is_healthy(node: &Node) -> bool {
    ctl(node, &["status"]).0 == 0
}

#[test]
fn a_value_without_a_sound_copy_fails_by_name_and_can_be_replaced() {
    let folder = Folder::new();
    let mut node = single(&folder, SMALL_JOURNAL);
    fill(&node, 200);
    (0..4).for_each(|number| damage_value(&node, number));
    let read = node.get(&key(0));
    assert!(read.status == 503 && read.body.contains("key-0000") && read.body.contains("damaged"), "{}", read.body);
    assert_eq!(append(&node, 0), 503, "it would stop the shard");
    assert!(node.reads(&key(4), &value(4)));
    assert!(node.writes(&key(0), "new") && node.reads(&key(0), "new"));

    let (code, said, _) = ctl(&node, &["verify"]);
    assert!(code == 1 && (1..4).all(|number| said.contains(&key(number))), "{said}");
    let (code, _, said) = ctl(&node, &["backup", folder.0.join("backup").to_str().unwrap()]);
    assert!(code == 1 && said.contains("key-0001") && !said.contains("--per-shard"), "{said}");
    node = node.stop().start();
    node.wait_until_ready();
    within("the damage is remembered", || ctl(&node, &["status"]).1.contains("key-0003"));
    assert_eq!(node.request("DELETE", "/kv/key-0001", b"").status, 200);
    done(&node, &["verify", "--delete-lost"]);
    assert!((1..4).all(|number| node.has_nothing_at(&key(number))) && node.reads(&key(0), "new"));
    within("the status forgets the damage", || !ctl(&node, &["status"]).1.contains("damaged"));
}

/// A start reads all deferred rows and the whole journal, so no node opens these files.
#[test]
fn inspect_prints_the_rows_around_damage_that_keeps_a_folder_from_opening() {
    let folder = Folder::new();
    let node = single(&folder, "[limits]\njournal-bytes-max = \"512KB\"\n");
    fill(&node, 0);
    // The even rows fill the journal once, and so do the odd ones. Those lie scattered, so a flush defers some of them.
    let (count, value) = (9000, |number| format!("<short {number}>{}", ".".repeat(150)));
    // One load sends its rows side by side, so chance would decide which of them the flush gets.
    for numbers in Vec::from_iter((0..count).step_by(2).chain((1..count).step_by(2))).chunks(100) {
        let rows: String = numbers.iter().map(|number| format!("{}\t{}\n", key(*number), value(*number))).collect();
        fs::write(folder.0.join("rows"), rows).unwrap();
        done(&node, &["load", folder.0.join("rows").to_str().unwrap()]);
    }
    assert!(node.writes("last", "<the last value>") && node.writes("later", "v"));
    let data = node.stop().data();
    let inspect = |arguments: &[&str]| {
        Command::new(env!("CARGO_BIN_EXE_matrixkv")).arg("inspect").arg(&data).args(arguments).output().unwrap()
    };

    // The flushes decide which rows are still deferred, so rows are tried until one is.
    let rows = Vec::from_iter((1..count).step_by(200).map(|number| format!("<short {number}>")));
    for (file, markers) in [("store.redb", rows), ("store.journal", vec!["<the last value>".into()])] {
        let sound = fs::read(data.join(file)).unwrap();
        let keeps_from_opening = |marker: &String| {
            let mut bytes = sound.clone();
            let places = sound.windows(marker.len()).enumerate().filter(|(_, found)| *found == marker.as_bytes());
            places.for_each(|(at, _)| bytes[at] ^= 4);
            fs::write(data.join(file), bytes).unwrap();
            String::from_utf8_lossy(&inspect(&[]).stderr).contains("--rows prints what can be read")
        };
        assert!(markers.iter().any(keeps_from_opening), "{file}");
        let output = inspect(&["--rows"]);
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.code() == Some(1) && text.contains("# damaged, so writes may be missing"), "{file}");
        let printed = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("key-")?.split_once('\t')));
        assert!(printed.iter().all(|(number, found)| *found == value(number.parse().unwrap())));
        assert!(printed.len() > count / 2, "{file}: {} rows", printed.len());
        fs::write(data.join(file), sound).unwrap();
    }
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_shard_that_stops_at_a_lost_value_goes_on_after_the_advice_of_status() {
    let folder = Folder::new();
    let mut nodes = three_with(&folder, SMALL_JOURNAL);
    within("the cluster is healthy", || is_healthy(&nodes[0]));
    fill(&nodes[0], 200);
    nodes.iter().for_each(|node| damage_value(node, 0));
    nodes.iter().for_each(|node| damage_value(node, 2));
    damage_value(&nodes[1], 1);
    assert!(nodes[1].reads(&key(1), &value(1)), "another replica has this one");
    assert_eq!(append(&nodes[0], 0), 504);
    within("the status names the recovery", || {
        let said = ctl(&nodes[0], &["status"]).1;
        said.contains("has stopped") && said.contains("ctl verify --delete-lost")
    });
    ctl(&nodes[0], &["verify", "--delete-lost"]);
    within("the snapshot for the followers has met the other lost value, and it is deleted", || {
        ctl(&nodes[0], &["verify", "--delete-lost"]);
        nodes[0].has_nothing_at(&key(2))
    });
    within("the cluster is healthy", || is_healthy(&nodes[0]));
    assert!(nodes.iter().all(|node| node.reads(&key(0), "!") && node.reads(&key(1), &value(1))));
    done(&nodes[0], &["verify"]);
    assert!(nodes.iter_mut().all(Node::is_running));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_node_with_a_damaged_journal_is_refilled_without_a_supervisor() {
    let folder = Folder::new();
    let mut nodes = three_with(&folder, SMALL_JOURNAL);
    within("the cluster is healthy", || is_healthy(&nodes[0]));
    fill(&nodes[0], 100);
    wait_for_contacts(&nodes[0]);
    let plan = nodes.remove(0).kill();
    fs::OpenOptions::new().write(true).open(plan.data().join("store.journal")).unwrap().write_all_at(b"?", 9).unwrap();
    let mut node = plan.start();
    node.wait_for_log("returns as a new store");
    node.wait_for_log("the damaged files that were set aside are removed");
    assert!(is_healthy(&node) && (0..100).all(|number| node.reads(&key(number), &value(number))));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn the_last_sound_copy_of_a_value_is_found_in_files_that_were_set_aside() {
    let folder = Folder::new();
    let mut nodes = three_with(&folder, SMALL_JOURNAL);
    within("the cluster is healthy", || is_healthy(&nodes[0]));
    fill(&nodes[0], 400);
    wait_for_contacts(&nodes[2]);
    // The search has to get past this one.
    damage_value(&nodes[2], 0);
    let plan = nodes.pop().unwrap().kill();
    nodes.iter().for_each(|node| damage_value(node, 1));
    let prophet = fs::OpenOptions::new().write(true).open(plan.data().join("prophet.redb")).unwrap();
    prophet.write_all_at(&[0; 8192], 0).unwrap();
    let mut node = plan.start();
    node.wait_for_log("returns as a new store");
    within("the value is repaired", || nodes.iter().all(|node| node.reads(&key(1), &value(1))));
    node.wait_for_log("the damaged files that were set aside are removed");
    assert!(node.reads(&key(0), &value(0)) && node.reads(&key(1), &value(1)));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_file_of_values_that_is_truncated_under_its_node_is_repaired() {
    let folder = Folder::new();
    let mut nodes = three_with(&folder, SMALL_JOURNAL);
    within("the cluster is healthy", || is_healthy(&nodes[0]));
    fill(&nodes[0], 200);
    // This flushes all values. A later flush would extend the file again.
    within("all nodes have flushed", || ctl(&nodes[0], &["verify"]).0 == 0);
    fs::OpenOptions::new().write(true).open(nodes[1].plan.data().join("store.values")).unwrap().set_len(8192).unwrap();
    within("a value behind the end is read", || nodes[1].reads(&key(20), &value(20)));
    within("all values are repaired", || ctl(&nodes[0], &["verify"]).0 == 0);
    assert!(nodes[1].is_running() && (0..200).all(|number| nodes[1].reads(&key(number), &value(number))));
}

#[test]
#[ignore = "long: run by `just soak`"]
fn bits_flip_under_load_in_values_of_all_nodes_and_then_anywhere_on_one() {
    const KEYS: usize = 2000;
    let (folder, mut rng, is_over) = (Folder::new(), Rng::new(1), AtomicBool::new(false));
    let mut nodes = three_with(&folder, SMALL_JOURNAL);
    within("the cluster is healthy", || is_healthy(&nodes[0]));
    fill(&nodes[0], KEYS);
    let load = |node: &Node| {
        for number in (0..KEYS).cycle().take(1_000_000).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            let read = node.get(&key(number));
            assert!(read.status == 503 || read.body.contains(&value(number)), "{}: {}", read.status, read.body);
            node.set(&key(KEYS / 2 + number / 2), &value(KEYS / 2 + number / 2));
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| load(&nodes[0]));
        scope.spawn(|| load(&nodes[1]));
        let harm = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            (0..100).for_each(|number| damage_value(&nodes[number % 3], number * 7));
            within("all values are repaired", || ctl(&nodes[0], &["verify"]).0 == 0);
            for file in ["store.redb", "store.values", "store.journal", "prophet.redb"] {
                let mut anywhere = |bytes: &[u8]| {
                    let used: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
                    (0..5).map(|_| used[rng.below(used.len() as u64) as usize]).collect()
                };
                assert!(flip(&nodes[2], file, &mut anywhere));
            }
            within("all data are sound", || ctl(&nodes[0], &["verify"]).0 == 0 && is_healthy(&nodes[0]));
        }));
        is_over.store(true, Ordering::Relaxed);
        harm.unwrap();
    });
    // A start reads the pages that the node had in its cache.
    let mut last = nodes.pop().unwrap().kill().start();
    within("all data are sound", || ctl(&nodes[0], &["verify"]).0 == 0 && is_healthy(&nodes[0]));
    assert!(last.is_running() && nodes.iter_mut().all(Node::is_running), "{}", asked(&nodes[0], "/status"));
    nodes.push(last);
    assert!(nodes.iter().all(|node| (0..KEYS).all(|number| node.reads(&key(number), &value(number)))));
}
