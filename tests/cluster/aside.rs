//! Files that were set aside may be the last copy of acknowledged writes.

use std::{fs, os::unix::fs::FileExt, process::Command};

use crate::{
    damage::{fill, is_healthy},
    members::three,
    read_errors::wait_for_contacts,
    support::{Folder, Node, Plan, ctl, done, within},
};

const JOURNAL_ASIDE: &str = "damaged-1.store.journal";

/// Flips a bit in the head of a journal. A second call makes the file whole again.
fn flip_head(plan: &Plan, journal: &str) {
    let file = fs::OpenOptions::new().read(true).write(true).open(plan.data().join(journal)).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, 9).unwrap();
    file.write_all_at(&[byte[0] ^ 1], 9).unwrap();
}

fn three_that_can_be_refilled(folder: &Folder) -> Vec<Node> {
    let nodes = three(folder);
    fill(&nodes[0], 0);
    nodes.iter().for_each(wait_for_contacts);
    nodes
}

fn start_with_damage(plan: &Plan) -> Node {
    flip_head(plan, "store.journal");
    let mut node = plan.start();
    node.wait_for_log("returns as a new store");
    node.wait_for_log("not a member of Prophet yet");
    node
}

/// The first two nodes have set their files aside, and only those have the key "last". The third one runs.
fn without_majority(folder: &Folder) -> Vec<Node> {
    let mut nodes = three_that_can_be_refilled(folder);
    let third = nodes.pop().unwrap().kill();
    within("it is written", || nodes[0].writes("last", "<only here>"));
    let plans: Vec<_> = nodes.into_iter().map(Node::kill).collect();
    let mut nodes = vec![third.start()];
    nodes.splice(0..0, plans.iter().map(start_with_damage).collect::<Vec<_>>());
    nodes
}

/// The exit status and the output.
fn take_back(plan: &Plan, arguments: &[&str]) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
    let output =
        command.arg("take-back").arg("--cfg").arg(plan.folder.join("cube.toml")).args(arguments).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn assert_refused(plan: &Plan, arguments: &[&str], why: &str) {
    let (code, printed) = take_back(plan, arguments);
    assert!(code == 1 && printed.contains(why), "{why}: {printed}");
    assert!(plan.data().join(JOURNAL_ASIDE).exists());
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn files_that_were_set_aside_outlast_a_recovery_and_cannot_return_after_it() {
    let folder = Folder::new();
    let mut nodes = without_majority(&folder);
    let (first, second) = (nodes[0].plan.host.clone(), nodes[1].plan.host.clone());
    within("the preview names the files", || {
        let printed = ctl(&nodes[2], &["recover", &first, &second]).1;
        printed.lines().any(|line| line.contains("set aside") && line.contains(&first) && line.contains(&second))
    });
    let printed = done(&nodes[2], &["recover", &first, &second, "--yes", "--wait", "60"]);
    assert!(printed.contains("its keyspaces may be torn"), "{printed}");
    within("the status says why the files stay", || {
        assert!(nodes[..2].iter().all(|node| node.plan.data().join(JOURNAL_ASIDE).exists()), "the last copy is gone");
        ctl(&nodes[2], &["status"]).1.matches("keeps files that it has set aside").count() == 2
    });
    assert!(nodes[2].has_nothing_at("last"));

    let plan = nodes.remove(0).stop();
    flip_head(&plan, JOURNAL_ASIDE);
    assert_refused(&plan, &[], "has taken the place of the store");
    // Without the present files only the other nodes know.
    fs::remove_file(plan.data().join("store.redb")).unwrap();
    assert_refused(&plan, &[], "was given up");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn whole_files_are_taken_back_with_all_their_writes() {
    let folder = Folder::new();
    let mut nodes = without_majority(&folder);
    assert_refused(&nodes[0].plan, &[], "in use by another matrixkv process");
    let plans: Vec<_> = nodes.drain(..2).map(Node::stop).collect();
    assert_refused(&plans[0], &[], "are not whole");
    plans.iter().for_each(|plan| flip_head(plan, JOURNAL_ASIDE));
    assert_refused(&plans[0], &[], &format!("--stopped {}", plans[1].host));
    assert_refused(&plans[0], &["--stopped", "node9"], "no other node");
    for (plan, other) in plans.iter().zip(plans.iter().rev()) {
        // Nodes that are killed this young may not have saved each other's names.
        let (code, printed) = take_back(plan, &["--stopped", &format!("{}:20002", other.host)]);
        assert!(code == 0 && plan.data().join("displaced-1.store.redb").exists(), "{printed}");
    }
    nodes.extend(plans.iter().map(Plan::start));
    nodes.iter_mut().for_each(Node::wait_until_ready);
    within("the cluster is healthy", || is_healthy(&nodes[0]));
    assert!(nodes.iter().all(|node| node.reads("last", "<only here>")));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn an_old_copy_is_not_taken_back() {
    let folder = Folder::new();
    let mut nodes = three_that_can_be_refilled(&folder);
    let (plan, copy) = (nodes.remove(0).stop(), folder.0.join("copy"));
    assert!(Command::new("cp").arg("-a").args([&plan.data(), &copy]).status().unwrap().success());
    let mut node = plan.start();
    node.wait_until_ready();
    within("it is written", || node.writes("later", "v"));
    node.stop();
    fs::remove_dir_all(plan.data()).unwrap();
    fs::rename(copy, plan.data()).unwrap();
    fs::write(plan.data().join("store.given-up"), "").unwrap();
    assert_refused(&plan, &[], "may be an old copy");
}
