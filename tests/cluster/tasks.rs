//! Runs the commands of `docs/operations.md` as they stand there, one after the other, on one cluster.

use std::{collections::BTreeSet, fs, process::Command};

use crate::{
    stores::{cluster, id, leader, shard_at, silent, store_of, voters},
    support::{Folder, Node, asked, done, within},
};

const PAGE: &str = include_str!("../../docs/operations.md");

/// The lines of all blocks that call `matrixkv`.
fn commands() -> impl Iterator<Item = &'static str> {
    let blocks = PAGE.split("```\n").skip(1).step_by(2);
    blocks
        .flat_map(str::lines)
        .map(|line| line.split('#').next().unwrap().trim())
        .filter(|line| line.starts_with("matrixkv "))
}

/// The store that a command can be about now.
fn store_for(command: &str, nodes: &[Node]) -> u64 {
    let shard = shard_at(&nodes[0], "");
    let all: BTreeSet<u64> = nodes.iter().map(store_of).collect();
    let found = match command.split(' ').nth(2).unwrap() {
        "transfer-leader" => voters(&shard).into_iter().find(|store| Some(*store) != leader(&shard)),
        "add-replica" => all.difference(&voters(&shard)).next().copied(),
        "remove-replica" => voters(&shard).into_iter().find(|store| Some(*store) != leader(&shard)),
        // The last node is no member of Prophet.
        _ => nodes.last().map(store_of),
    };
    found.unwrap_or_else(|| panic!("{command}: no store fits {shard}"))
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn each_task_is_done_with_the_commands_of_its_page() {
    let folder = Folder::new();
    let mut nodes = cluster(&folder, 4, 3);
    let left = cluster(&folder, 1, 1).remove(0).stop();
    fs::write(folder.0.join("TXN"), r#"{"then":[{"op":"add","key":"k4","by":1}]}"#).unwrap();
    let (mut run, removed) = (BTreeSet::new(), store_of(&nodes[3]));
    for command in commands() {
        let mut text = command.replace("DATA", left.data().to_str().unwrap());
        if text.contains("SHARD STORE") || text.ends_with("ctl verify") {
            // Otherwise Prophet may move the replica that the command is about, or still replace the removed one.
            done(&nodes[0], &["settled"]);
        }
        if text.contains(" STORE") {
            text = text.replace("STORE", &store_for(command, &nodes).to_string());
        }
        text = text.replace("SHARD", &id(&shard_at(&nodes[0], "")).to_string());
        println!("{text}");
        let mut shell = Command::new("sh");
        let program = concat!("PATH=$(dirname ", env!("CARGO_BIN_EXE_matrixkv"), "):$PATH; ");
        shell
            .current_dir(&folder.0)
            .args(["-c", &format!("{program}{text}")])
            .env("MATRIXKV_NODES", nodes[0].plan.address());
        if command.starts_with("matrixkv ctl status") {
            within("the cluster is healthy", || shell.output().unwrap().status.success());
        }
        let output = shell.output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{text}: {}: {stderr}", output.status);
        run.insert(command);
    }
    assert!(run.len() > 30, "{run:?}");
    assert_eq!(silent(&nodes[0]), 0);
    let stores = asked(&nodes[0], "/stores");
    assert!(
        stores["stores"]
            .as_array()
            .unwrap()
            .iter()
            .any(|store| store["store-id"] == removed && store["state"] == "removed")
    );
    // Its node ends, since the store may not return.
    nodes.pop().unwrap().exit_status();
    nodes.into_iter().for_each(|node| drop(node.stop()));
}
