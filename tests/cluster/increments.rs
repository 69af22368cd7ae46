//! Incremental backups, their chains, and restores of some keys.

use std::{fs, process::Command};

use crate::{
    memory::MB,
    support::{Folder, Node, ctl, done, single, within},
};

fn put(node: &Node, path: &str, value: &str) {
    within("it is written", || node.request("PUT", &format!("/kv/{path}"), value.as_bytes()).status == 200);
}

fn assert_refused(node: &Node, arguments: &[&str], code: i32, part: &str) {
    let (found, out, error) = ctl(node, arguments);
    assert!(found == code && error.contains(part), "{arguments:?}: {found}: {out}{error}");
}

#[test]
fn a_chain_restores_exactly_and_a_broken_one_not_at_all() {
    let folder = Folder::new();
    let (old, new) = (single(&folder, ""), single(&folder, ""));
    let names = ["full", "first", "second", "other", "moved"].map(|name| folder.0.join(name).display().to_string());
    let [full, first, second, other, moved] = names.each_ref().map(String::as_str);
    for key in ["kept?ttl=1h", "changed", "deleted", "freed?ttl=1h"] {
        put(&old, key, "the first value");
    }
    done(&old, &["backup", full]);
    put(&old, "changed", "2");
    done(&old, &["delete", "deleted"]);
    done(&old, &["split", "e"]);
    assert!(done(&old, &["backup", first, "--since", full]).contains("3 keys of 2 shards"));
    let files = ["000001", "000002"].map(|name| fs::read_to_string(format!("{first}/{name}.changes")).unwrap());
    assert!(!files.concat().contains("the first value"), "{files:?}");
    put(&old, "freed", "the first value");
    put(&old, "new", "3");
    done(&old, &["backup", second, "--since", first]);
    done(&old, &["backup", other]);

    assert_refused(&new, &["load", &format!("{first}/000001.changes")], 1, "incremental backup");
    assert_refused(&new, &["backup", moved, "--since", full], 1, "another cluster");
    assert_refused(&new, &["restore", other, second], 1, "does not build on");
    assert_refused(&new, &["restore", second, full], 1, "name the oldest first");
    fs::remove_dir_all(moved).unwrap();
    fs::rename(full, moved).unwrap();
    assert_refused(&new, &["restore", second], 1, "needs the backup that was in");
    assert_eq!(done(&new, &["scan", "--all"]), "", "a refused restore has written");

    assert!(done(&new, &["restore", moved, first, second]).contains("4 of 4 keys"));
    assert_eq!(done(&new, &["-o", "json", "scan"]), done(&old, &["-o", "json", "scan"]));
    let has_ttl = |key: &str| new.request("GET", &format!("/kv/{key}"), b"").head.contains("ttl: ");
    assert!(has_ttl("kept") && !has_ttl("freed"));

    let plan = new.stop();
    fs::rename(moved, full).unwrap();
    let verify = || crate::security::matrixkv(&["ctl", "--node", &plan.address(), "backup", "--verify", second]);
    assert!(verify().status.success());
    let file = format!("{full}/000001.rows");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("first", "fyrst")).unwrap();
    let error = String::from_utf8(verify().stderr).unwrap();
    assert!(error.contains("000001.rows is damaged") && !error.contains("remove"), "{error}");
    // To complete this link would replace its files, and the second increment would fit nothing.
    fs::remove_file(format!("{first}/000002.changes")).unwrap();
    let error = String::from_utf8(verify().stderr).unwrap();
    assert!(error.contains("000002.changes is missing; put it back") && !error.contains("completes"), "{error}");
}

/// Runs `ctl`, which must succeed. Gives the most memory that it was seen to have, in bytes.
fn peak_of_ctl(node: &Node, arguments: &[&str]) -> usize {
    let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
    command.args(["ctl", "--node", &node.plan.address()]).args(arguments);
    peak_of(command)
}

/// The highest memory of a `ctl` that must succeed.
pub fn peak_of(mut command: Command) -> usize {
    let mut child = command.spawn().unwrap();
    let mut peak = 0;
    within("ctl ends", || {
        // A process that has ended has no such line.
        let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
        peak = line.map_or(peak, |kilobytes| kilobytes.parse::<usize>().unwrap() << 10);
        line.is_none()
    });
    assert!(child.wait().unwrap().success(), "{command:?}");
    peak
}

/// Each increment has one long value, so not even one row of each backup may stay in memory.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_long_chain_does_not_fill_the_memory_of_ctl() {
    const BACKUPS: usize = 50;
    let folder = Folder::new();
    let (old, new) = (single(&folder, ""), single(&folder, ""));
    let name = |number: usize| folder.0.join(format!("backup-{number}")).display().to_string();
    let value = |number: usize| format!("{number:08}").repeat(2 * MB / 8);
    done(&old, &["backup", &name(0)]);
    for number in 1..=BACKUPS {
        put(&old, "long", &value(number));
        done(&old, &["backup", &name(number), "--since", &name(number - 1)]);
    }
    let last = name(BACKUPS);
    let peaks = [
        peak_of_ctl(&old, &["backup", &name(BACKUPS + 1), "--since", &last]),
        peak_of_ctl(&old, &["backup", "--verify", &last]),
        peak_of_ctl(&new, &["restore", &last]),
    ];
    assert!(peaks.iter().all(|peak| *peak < 80 * MB), "{peaks:?} bytes for a chain of 100 MB");
    assert!(new.reads("long", &value(BACKUPS)));
}

#[test]
fn a_prefix_comes_back_and_newer_values_stay() {
    let folder = Folder::new();
    let (node, backup) = (single(&folder, ""), folder.0.join("backup").display().to_string());
    for key in ["a/gone?ttl=1h", "a/newer", "a/same", "b/newer", "b/revoked"] {
        put(&node, key, "old");
    }
    done(&node, &["backup", &backup]);
    ["a/newer", "b/newer"].iter().for_each(|key| put(&node, key, "new"));
    ["a/gone", "b/revoked"].iter().for_each(|key| drop(done(&node, &["delete", key])));
    let restore = |more: &[&str]| done(&node, &[&["restore", &backup], more].concat());

    let counted = restore(&["--prefix", "a/", "--dry-run", "-o", "json"]);
    assert_eq!(counted.trim(), r#"{"different":1,"ended":0,"equal":1,"extra":0,"keys":3,"missing":1}"#);
    assert!(node.has_nothing_at("a/gone"));
    assert!(restore(&["--prefix", "a/"]).contains("2 of 3 keys are in the cluster"));
    assert!(node.request("GET", "/kv/a/gone", b"").head.contains("ttl: ") && node.reads("a/newer", "new"));
    restore(&["--prefix", "a/", "--overwrite"]);
    assert!(node.reads("a/newer", "old") && node.reads("b/newer", "new") && node.has_nothing_at("b/revoked"));
    restore(&["--prefix", "b/", "--to-prefix", "c/"]);
    restore(&["--start", "b/r", "--end", "b/s", "--to-prefix", "d/"]);
    assert!(node.reads("c/newer", "old") && node.reads("d/b/revoked", "old") && node.has_nothing_at("d/b/newer"));

    assert_refused(&node, &["restore", &backup, "--prefix", ""], 2, "must not be empty");
    assert_refused(&node, &["restore", &backup, "--prefix", "z"], 4, "none of the 5 keys");
}
