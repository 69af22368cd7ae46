//! `ctl backup --keep` and `ctl backups`, in a folder and in S3.

use std::{
    fs,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use serde_json::Value;

use crate::{
    s3::server::{Fault, Server},
    support::{Folder, Node, done, signal, single, within},
};

pub const IN_S3: &str = "s3://bucket/nightly";

/// The backups under `root`.
pub struct Series<'a> {
    pub s3: &'a Server,
    pub node: &'a Node,
    pub root: &'a str,
}

impl Series<'_> {
    pub fn add(&self, options: &[&str]) -> String {
        self.s3.ctl(self.node, &[&["backup", self.root], options].concat(), 0)
    }

    fn listed(&self) -> Vec<Value> {
        // Warnings follow the first line.
        let output = self.s3.ctl(self.node, &["-o", "json", "backups", self.root], 0);
        let listed: Value = serde_json::from_str(output.lines().next().unwrap()).unwrap();
        listed["backups"].as_array().unwrap().clone()
    }

    /// The sequence number or the name of each backup, with its state unless that is `verified`.
    pub fn summary(&self) -> String {
        let describe = |backup: &Value| {
            let name = backup["name"].as_str().unwrap().split('-').next().unwrap().trim_start_matches('0');
            format!("{name}:{}", backup["state"].as_str().unwrap()).replace(":verified", "")
        };
        Vec::from_iter(self.listed().iter().map(describe)).join(" ")
    }

    pub fn path(&self, place: usize) -> String {
        self.listed()[place]["path"].as_str().unwrap().into()
    }

    /// A run that is stopped in the middle of its backup.
    fn stopped_run(&self) -> Child {
        let known = self.listed().len();
        let mut command = self.s3.command(self.node, &["backup", self.root, "--keep", "1", "--rate", "1"]);
        let child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        within("the run has begun", || self.listed().get(known).is_some_and(|run| run["state"] == "incomplete"));
        signal("-STOP", child.id());
        assert_eq!(self.listed()[known]["state"], "incomplete");
        child
    }
}

#[test]
fn a_series_keeps_its_last_backups_and_what_their_increments_need() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    for root in ["nightly", IN_S3] {
        let series = Series { s3: &s3, node: &node, root };
        let mut summaries = Vec::new();
        for night in 1..=5 {
            assert!(node.writes("night", &night.to_string()));
            series.add(&["--keep", "2", "--increments", "2"]);
            summaries.push(series.summary());
        }
        assert_eq!(summaries, ["1", "1 2", "1 2 3", "1 2 3 4", "4 5"]);
        let last = &series.listed()[1];
        assert!(last["kind"] == "increment" && last["keys"] == 1, "{last}");
        let age = humantime::parse_rfc3339(last["time"].as_str().unwrap()).unwrap().elapsed().unwrap();
        assert!(age < Duration::from_secs(600), "{last}");
        assert!(s3.ctl(&node, &["backups", root], 0).contains(last["time"].as_str().unwrap()));
        done(&node, &["delete", "night"]);
        s3.ctl(&node, &["restore", &series.path(1)], 0);
        assert!(node.reads("night", "5"));

        s3.ctl(&node, &["backup", &format!("{root}/mine"), "--since", &series.path(0)], 0);
        series.add(&["--keep", "1"]);
        assert_eq!(series.summary(), "mine:manual 4 6");
        s3.ctl(&node, &["backup", &format!("{root}/mine"), "--verify"], 0);
        s3.ctl(&node, &["backup", root, "--keep", "0"], 2);
    }
    assert_eq!(fs::read_dir(node.plan.folder.join("nightly")).unwrap().count(), 3);
    assert_eq!(s3.bucket().objects.len(), 1 + 2 * 3);
}

#[test]
fn a_run_prunes_only_backups_of_its_cluster_that_runs_have_made() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let other = single(&folder, "");
    let root = folder.0.join("nightly").display().to_string();
    let series = Series { s3: &s3, node: &node, root: &root };
    Series { node: &other, ..series }.add(&["--keep", "1"]);
    series.add(&["--keep", "1", "--increments", "1"]);
    let second = series.path(1);
    let copy = second.replace("/000002-", "/000000-");
    assert!(Command::new("cp").args(["-R", &second, &copy]).status().unwrap().success());
    fs::write(Path::new(&second).join("notes"), "mine").unwrap();
    series.add(&["--keep", "1"]);
    assert_eq!(series.summary(), ":manual 1 3");
    assert_eq!(Vec::from_iter(fs::read_dir(&second).unwrap().map(|file| file.unwrap().file_name())), ["notes"]);

    // The sequence decides, and not the time.
    let third = series.path(2);
    let begun = Path::new(&third).join("begun.json");
    let mut note: Value = serde_json::from_slice(&fs::read(&begun).unwrap()).unwrap();
    note["time"] = 99_999_999_999_u64.into();
    fs::write(&begun, note.to_string()).unwrap();
    series.add(&["--keep", "1"]);
    assert_eq!(series.summary(), ":manual 1 4");
}

#[test]
fn a_run_without_a_verified_and_consistent_backup_prunes_nothing() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let series = Series { s3: &s3, node: &node, root: IN_S3 };
    series.add(&["--keep", "2"]);
    series.add(&["--keep", "2"]);
    assert!(series.add(&["--keep", "1", "--per-shard"]).contains("nothing is pruned"));
    let refuse = |method: &'static str, sequence: &'static str| {
        s3.set_faults(move |request| {
            let is_meant = request.method == method && request.key.contains(sequence) && request.key.ends_with(".rows");
            if is_meant { Fault::Refuse(403, "AccessDenied") } else { Fault::None }
        });
        s3.ctl(&node, &["backup", IN_S3, "--keep", "1"], 1);
        s3.set_faults(|_| Fault::None);
    };
    refuse("PUT", "/000004-");
    assert_eq!(series.summary(), "1 2 3:per-shard");
    refuse("GET", "/000004-");
    s3.bucket().objects.retain(|key, _| !(key.contains("/000002-") && key.ends_with(".rows")));
    assert_eq!(series.summary(), "1 2:damaged 3:per-shard 4:incomplete");
    series.add(&["--keep", "2"]);
    assert_eq!(series.summary(), "4 5", "the complete backup 4 is verified now");
    series.add(&["--keep", "2"]);
    assert_eq!(series.summary(), "5 6");

    // Its size does not show this damage, but the run that wants to build on it reads it.
    let mut bucket = s3.bucket();
    let (_, (rows, _)) = bucket.objects.iter_mut().rfind(|(key, _)| key.ends_with(".rows")).unwrap();
    let middle = rows.len() / 2;
    rows[middle] ^= 1;
    drop(bucket);
    assert!(s3.ctl(&node, &["backup", IN_S3, "--keep", "2", "--increments", "1"], 1).contains("is damaged"));
    assert_eq!(series.summary(), "5 6:damaged 7");
    assert_eq!(series.listed()[2]["kind"], "full");
    series.add(&["--keep", "3"]);
    assert_eq!(series.summary(), "5 6:damaged 7 8");
}

#[test]
fn a_series_follows_no_link_and_shares_no_folder_with_a_single_backup() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let [root, archive] = ["nightly", "archive"].map(|name| folder.0.join(name).display().to_string());
    let series = Series { s3: &s3, node: &node, root: &root };
    series.add(&["--keep", "1"]);
    let first = series.path(0);
    fs::rename(&first, &archive).unwrap();
    std::os::unix::fs::symlink(&archive, &first).unwrap();
    series.add(&["--keep", "1"]);
    assert_eq!(series.summary(), "1:manual 2");
    s3.ctl(&node, &["backup", &archive, "--verify"], 0);

    for command in ["backup", "restore"] {
        assert!(s3.ctl(&node, &[command, &root], 1).contains("has a series"));
    }
    // A job that waits for the night fails before it does.
    for options in [&[][..], &["--at", "03:00"]] {
        assert!(s3.ctl(&node, &[&["backup", &archive, "--keep", "1"], options].concat(), 1).contains("single backup"));
    }
}

#[test]
fn a_run_that_stalls_before_its_first_look_prunes_nothing() {
    needs_linux!();
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let series = Series { s3: &s3, node: &node, root: "nightly" };
    series.add(&["--keep", "1"]);
    // A run asks for the id of the cluster before it looks at the series.
    signal("-STOP", node.pid());
    let slow = series.stopped_run();
    signal("-CONT", node.pid());
    series.add(&["--keep", "1"]);
    signal("-CONT", slow.id());
    let output = slow.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(series.summary(), "1 2 3");
}

#[test]
fn runs_that_overlap_prune_nothing() {
    needs_linux!();
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    // A run with --rate 1 needs seconds for these keys.
    for number in 0..6 {
        assert_eq!(node.request("PUT", &format!("/kv/{number}"), &[b'v'; 500_000]).status, 200);
    }
    for root in ["nightly", IN_S3] {
        let series = Series { s3: &s3, node: &node, root };
        series.add(&["--keep", "1"]);
        let slow = series.stopped_run();
        assert!(series.add(&["--keep", "1"]).contains("another run has overlapped"));
        signal("-CONT", slow.id());
        let output = slow.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(series.summary(), "1 2 3");

        // A run that was killed holds nothing back: at once in a folder, and in S3 when its heartbeat is old.
        let mut killed = series.stopped_run();
        killed.kill().unwrap();
        killed.wait().unwrap();
        for (_, written) in s3.bucket().objects.values_mut() {
            *written -= Duration::from_secs(200);
        }
        series.add(&["--keep", "1"]);
        assert_eq!(series.summary(), "5");
    }
}
