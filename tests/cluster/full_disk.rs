//! A real disk that is full: one in memory or in an image, which root may mount.

use std::{
    fs,
    io::Write,
    os::unix::fs::{FileExt, MetadataExt},
    path::PathBuf,
    process::Command,
};

use matrixkv::client::{Client, Step, Txn};
use matrixkv_etcd::Status;
use serde_json::{Value, json};

use crate::{
    damage::{SMALL_JOURNAL, fill, key},
    etcd,
    keyspaces::{call, etcd_address, open_etcd_port},
    skipped::skipped,
    support::{Folder, Node, PATIENCE, Plan, ctl, done, next_host, single, within},
};

const MB: usize = 1 << 20;

/// Unmounted when it is dropped.
struct Mounted(PathBuf);

impl Mounted {
    /// `None` where that is not allowed.
    fn new(place: PathBuf, bytes: usize) -> Option<Mounted> {
        fs::create_dir_all(&place).unwrap();
        let size = format!("size={bytes}");
        let status = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&place).status();
        status.is_ok_and(|status| status.success()).then_some(Mounted(place))
    }

    /// As [`Self::new`], with a btrfs. `None` also where the kernel or the machine lacks that.
    fn btrfs(place: PathBuf, bytes: usize) -> Option<Mounted> {
        fs::create_dir_all(&place).unwrap();
        let image = place.with_extension("img");
        fs::File::create(&image).unwrap().set_len(bytes as u64).unwrap();
        let succeeds = |command: &mut Command| command.output().is_ok_and(|output| output.status.success());
        let is_mounted = succeeds(Command::new("mkfs.btrfs").arg(&image))
            && succeeds(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&place));
        is_mounted.then(|| Mounted(place))
    }

    /// Another program takes every byte that is left.
    fn fill(&self) {
        let mut file = fs::File::options().create(true).append(true).open(self.0.join("filler")).unwrap();
        for piece in [MB, 4096] {
            while file.write_all(&vec![1; piece]).is_ok() {}
            // btrfs has reserved more than the writes need.
            let _ = file.sync_all();
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_full_disk_takes_writes_after_deletes_and_a_start() {
    let folder = Folder::new();
    let plan = Plan::member(&folder.0, &next_host(), "", "[limits]\ndisk-reserve = \"64MB\"\n");
    let Some(disk) = Mounted::new(plan.data(), 192 * MB) else {
        return skipped("this user may not mount a disk");
    };
    let mut node = plan.start();
    node.wait_until_ready();
    let (value, key) = ("v".repeat(MB / 2), |number: usize| format!("k{number:03}"));
    let written = (0..400).take_while(|number| node.set(&key(*number), &value).status == 200).count();
    assert!((40..400).contains(&written), "{written} values went onto the disk");
    assert_eq!(node.set("small", "1").status, 503);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = Client::new([node.plan.address()]).with_retries(PATIENCE);
        assert_eq!(client.delete(key(0)).await, Ok(()));
        assert!(client.txn(&Txn::new().then(Step::delete(key(1)))).await.unwrap().is_then);
    });
    // The last ones stay, so that the file does not get shorter.
    for number in 0..written / 2 {
        let body = format!("{{\"key\":{:?}}}", key(number));
        within("a key is deleted", || node.request("POST", "/delete", body.as_bytes()).status == 200);
    }
    within("writes are taken again", || node.writes("small", "2"));
    let again = (0..written / 4).take_while(|number| node.set(&key(*number), &value).status == 200).count();
    assert!(again > 8, "{again} values took the place of {}", written / 2);

    disk.fill();
    node.kill();
    let mut node = plan.start();
    node.wait_until_ready();
    assert!(node.reads("small", "2") && node.reads(&key(written - 1), &value));
    assert_eq!(node.set("small", "3").status, 503);
    node.stop();
}

/// Without a reserve the node refuses no write, so each one reaches the journal on the full disk.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn the_journal_needs_no_space_on_btrfs_also_in_a_copied_folder() {
    let folder = Folder::new();
    let limits = "[limits]\ndisk-reserve = \"0B\"\njournal-bytes-max = \"2MB\"\n";
    let plan = Plan::member(&folder.0, &next_host(), "", limits);
    let Some(disk) = Mounted::btrfs(plan.data(), 256 * MB) else {
        return skipped("this user cannot mount a btrfs");
    };
    let write_on_full_disk = |value: &str| {
        let mut node = plan.start();
        node.wait_until_ready();
        within("the data have their last format", || plan.data().join("store.values").exists());
        within("a key is written", || node.writes("before", value));
        for number in 0..20 {
            disk.fill();
            assert!(node.writes(&key(number), value), "{}", node.log());
        }
        node.kill();
        fs::remove_file(disk.0.join("filler")).unwrap();
    };
    write_on_full_disk("first");
    // A copy has no attributes.
    for name in ["store.journal", "prophet.journal"] {
        let bytes = fs::read(disk.0.join(name)).unwrap();
        fs::remove_file(disk.0.join(name)).unwrap();
        fs::write(disk.0.join(name), bytes).unwrap();
    }
    write_on_full_disk("second");
    let mut node = plan.start();
    node.wait_until_ready();
    assert!((0..20).all(|number| node.reads(&key(number), "second")));
    node.stop();
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn the_space_of_deleted_values_returns_without_a_restart() {
    let folder = Folder::new();
    let node = single(&folder, "[limits]\nfile-slack-max = \"4MB\"\njournal-bytes-max = \"2MB\"\n");
    let file = node.plan.data().join("store.values");
    within("the data have format 12", || file.exists());
    let occupied = || fs::metadata(&file).unwrap().blocks() as usize * 512;
    let (value, key) = ("v".repeat(MB / 8), |number: usize| format!("k{number:03}"));
    (0..320).for_each(|number| assert!(node.writes(&key(number), &value)));
    within("the values are flushed", || occupied() > 35 * MB);
    for number in (0..320).filter(|number| number % 4 != 0) {
        assert_eq!(node.request("POST", "/delete", format!(r#"{{"key":"{}"}}"#, key(number)).as_bytes()).status, 200);
    }
    within("three quarters of the space are back", || occupied() < 14 * MB);
    assert!((0..320).step_by(4).all(|number| node.reads(&key(number), &value)));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn verify_fails_while_a_wrong_block_waits_for_space() {
    let folder = Folder::new();
    let plan = Plan::member(&folder.0, &next_host(), "", &format!("{SMALL_JOURNAL}disk-reserve = \"16MB\"\n"));
    let Some(disk) = Mounted::new(plan.data(), 64 * MB) else {
        return skipped("this user may not mount a disk");
    };
    let mut node = plan.start();
    node.wait_until_ready();
    fill(&node, 100);
    // The first one moves the rows into the tree, and the second one reads them into the cache.
    (0..2).for_each(|_| assert_eq!(ctl(&node, &["verify"]).0, 0));
    let filler = fs::File::create(disk.0.join("filler")).unwrap();
    let space = rustix::fs::statvfs(&disk.0).unwrap();
    filler.write_all_at(&vec![1; (space.f_bavail * space.f_frsize) as usize - 6 * MB], 0).unwrap();
    let path = plan.data().join("store.redb");
    let (bytes, file) = (fs::read(&path).unwrap(), fs::OpenOptions::new().write(true).open(&path).unwrap());
    let needle = key(50);
    for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(needle.as_bytes())) {
        file.write_all_at(b"?", at as u64).unwrap();
    }
    for command in ["verify", "verify", "status"] {
        let (code, printed, _) = ctl(&node, &[command]);
        assert!(code != 0 && printed.contains("store.redb has a wrong block"), "{command}: {printed}");
    }
    filler.set_len(0).unwrap();
    within("the file is rewritten", || ctl(&node, &["verify"]).0 == 0);
    node.stop().start().wait_until_ready();
}

/// A node with etcd's port, whose disk is full of the history of one key. It has the lease 7.
fn full_of_history(folder: &Folder) -> Option<(Node, Mounted)> {
    let plan = Plan::member(&folder.0, &next_host(), "", "[limits]\ndisk-reserve = \"64MB\"\n");
    let disk = Mounted::new(plan.data(), 192 * MB)?;
    let node = open_etcd_port(plan);
    within("a lease is granted", || call(&etcd_address(&node), "lease/grant", json!({ "ID": 7, "TTL": 600 })).is_ok());
    fill_with_history(&node);
    Some((node, disk))
}

fn fill_with_history(node: &Node) {
    let client = etcd::Client::at(&etcd_address(node), None);
    // The first refusals pass, when the raft log is compacted.
    let mut refusals = 0;
    within("the disk stays full", || {
        let refusal = (0..1000).find_map(|_| client.put("one", vec![7; MB / 2]).err());
        refusals = if client.put("small", "1").is_err() { refusals + 1 } else { 0 };
        refusal == Some(Status::NO_SPACE) && refusals > 60
    });
}

fn revision(node: &Node) -> Value {
    call(&etcd_address(node), "kv/range", json!({ "key": "AA==" })).unwrap()["header"]["revision"].take()
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_compaction_cures_a_disk_that_is_full_of_history_also_after_a_restart() {
    let folder = Folder::new();
    let Some((node, _disk)) = full_of_history(&folder) else { return skipped("this user may not mount a disk") };
    let mut node = node.stop().start();
    node.wait_until_ready();
    let address = etcd_address(&node);
    within("the lease is kept", || {
        call(&address, "lease/timetolive", json!({ "ID": 7 })).is_ok_and(|lease| lease["grantedTTL"] == "600")
    });
    // A start gives a little space back, after which the node rightly takes writes and has no alarm.
    fill_with_history(&node);
    let client = etcd::Client::at(&address, None);
    within("a heartbeat raises the alarm", || {
        // A flush may still free some space before the next heartbeat, so keep writing.
        let _ = client.put("one", vec![7; MB / 2]);
        call(&address, "maintenance/status", json!({})).unwrap()["errors"].to_string().contains("alarm:NOSPACE")
    });
    assert_eq!(call(&address, "kv/deleterange", json!({ "key": "b25l" })).unwrap()["deleted"], "1");
    call(&address, "kv/compaction", json!({ "revision": revision(&node) })).unwrap();
    within("writes are taken again", || (0..20).all(|_| client.put("one", vec![8; MB / 2]).is_ok()));
    within("the alarm ends", || call(&address, "maintenance/alarm", json!({})).unwrap()["alarms"].is_null());
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_keyspace_is_deleted_from_a_full_disk() {
    let folder = Folder::new();
    let Some((node, _disk)) = full_of_history(&folder) else { return skipped("this user may not mount a disk") };
    done(&node, &["etcd", "delete", "default", "--yes"]);
    within("writes are taken again", || node.writes("small", "2"));
}
