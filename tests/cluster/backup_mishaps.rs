//! A series of backups beside readers, failed runs, unreadable folders and copies of its cluster.

use std::{
    ffi::OsStr,
    fs,
    os::unix::{ffi::OsStrExt, process::ExitStatusExt},
    process::{Child, Stdio},
    sync::mpsc,
    time::Duration,
};

use crate::{
    backup_series::{IN_S3, Series},
    disasters::{copy, restore},
    members::moved,
    s3::server::{Fault, Request, Server},
    support::{Folder, Node, PATIENCE, Plan, asked, done, next_host, signal, single, wait, within},
};

const DENIED: Fault = Fault::Refuse(403, "AccessDenied");

fn refuse(s3: &Server, is_meant: impl Fn(&Request) -> bool + Send + 'static) {
    s3.set_faults(move |request| if is_meant(request) { DENIED } else { Fault::None });
}

/// Starts `ctl`, and returns when a request of it is meant. That request gets no answer.
fn stalled_at(
    s3: &Server,
    node: &Node,
    arguments: &[&str],
    is_meant: impl Fn(&Request) -> bool + Send + 'static,
) -> Child {
    let (stalls, has_stalled) = mpsc::channel();
    let mut stalls = Some(stalls);
    s3.set_faults(move |request| match stalls.take_if(|_| is_meant(request)).map(|stalls| stalls.send(())) {
        Some(_) => Fault::Delay(PATIENCE),
        None => Fault::None,
    });
    let child = s3.command(node, arguments).stdout(Stdio::null()).spawn().unwrap();
    has_stalled.recv_timeout(PATIENCE).unwrap();
    child
}

/// Kills `child`, and lets its heartbeats in S3 expire.
fn kill(s3: &Server, mut child: Child) {
    child.kill().unwrap();
    child.wait().unwrap();
    for (_, written) in s3.bucket().objects.values_mut() {
        *written -= Duration::from_secs(200);
    }
}

fn start(plan: &Plan) -> Node {
    let mut node = plan.start();
    node.wait_until_ready();
    within("it serves", || node.writes("k", "v"));
    node
}

#[test]
fn a_backup_is_not_pruned_while_it_is_read() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    for root in ["nightly", IN_S3] {
        let series = Series { s3: &s3, node: &node, root };
        series.add(&["--keep", "1"]);
        series.add(&["--keep", "1", "--increments", "1"]);
        let elsewhere = format!("s3://bucket/elsewhere-{}", root.len());
        let increment = ["backup", &elsewhere, "--since", &series.path(1)];
        let reader =
            stalled_at(&s3, &node, &increment, |request| request.method == "PUT" && request.key.starts_with("else"));
        assert!(series.add(&["--keep", "1"]).contains("is being read"));
        assert_eq!(series.summary(), "1 2 3");
        kill(&s3, reader);
        series.add(&["--keep", "1"]);
        assert_eq!(series.summary(), "4");
    }
    assert_eq!(fs::read_dir(node.plan.folder.join("nightly")).unwrap().count(), 1);

    let series = Series { s3: &s3, node: &node, root: IN_S3 };
    assert!(node.writes("k", "v"));
    series.add(&["--keep", "1"]);
    let restore = ["restore", &series.path(0), "--overwrite"];
    let reader = stalled_at(&s3, &node, &restore, |request| request.key.ends_with(".rows"));
    series.add(&["--keep", "1"]);
    assert_eq!(series.summary(), "5 6");
    kill(&s3, reader);

    let objects = s3.bucket().objects.len();
    let restore = ["restore", &series.path(1), "--overwrite"];
    assert!(!s3.ctl(&node, &restore, 0).contains("warning"));
    assert_eq!(s3.bucket().objects.len(), objects, "the mark is left behind");
    refuse(&s3, |request| request.method != "GET");
    assert!(s3.ctl(&node, &restore, 0).contains("cannot be marked"));
}

#[test]
fn a_run_makes_room_first_after_one_that_has_ended_early() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    done(&node, &["split", "m"]);
    let series = Series { s3: &s3, node: &node, root: IN_S3 };
    let nightly = ["backup", IN_S3, "--keep", "1"];
    let failing_run = || {
        refuse(&s3, |request| request.method == "PUT" && request.key.ends_with(".rows"));
        s3.ctl(&node, &nightly, 1);
    };
    series.add(&["--keep", "1"]);
    refuse(&s3, |request| request.key.ends_with("2.rows"));
    s3.ctl(&node, &nightly, 1);
    assert_eq!(series.summary(), "1 2:incomplete");
    failing_run();
    assert_eq!(series.summary(), "1");

    // This run is killed while it verifies a complete backup.
    kill(&s3, stalled_at(&s3, &node, &nightly, |request| request.method == "GET" && request.key.ends_with("2.rows")));
    assert_eq!(series.summary(), "1 2:incomplete");
    // A read error is no proof that the backup is incomplete.
    refuse(&s3, |request| {
        request.key.ends_with("2.rows") && request.method == "GET"
            || request.key.contains("/000003-") && request.key.ends_with(".rows")
    });
    s3.ctl(&node, &nightly, 1);
    assert_eq!(series.summary(), "1 2:incomplete");
    failing_run();
    assert_eq!(series.summary(), "2");
}

#[test]
fn a_run_that_is_asked_to_stop_leaves_no_upload_and_no_mark() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    for number in 0..30 {
        assert_eq!(node.request("PUT", &format!("/kv/{number}"), &[b'v'; 500_000]).status, 200);
    }
    let mut run = s3.command(&node, &["backup", IN_S3, "--keep", "1", "--rate", "2"]).spawn().unwrap();
    within("an upload has begun", || !s3.bucket().uploads.is_empty());
    signal("-TERM", run.id());
    assert_eq!(wait(&mut run).signal(), Some(15));
    let bucket = s3.bucket();
    assert!(bucket.uploads.is_empty() && bucket.objects.is_empty(), "{:?}", bucket.objects.keys());
}

#[test]
fn an_unreadable_entry_hides_no_other_and_is_not_taken_for_damage() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let series = Series { s3: &s3, node: &node, root: IN_S3 };
    s3.ctl(&node, &["backup", &format!("{IN_S3}/archived")], 0);
    s3.ctl(&node, &["backup", &format!("{IN_S3}/closed")], 0);
    refuse(&s3, |request| {
        request.key.contains("/archived/")
            || request.query.get("prefix").is_some_and(|prefix| prefix.contains("closed"))
    });
    for _ in 0..3 {
        assert!(series.add(&["--keep", "2"]).contains("archived cannot be read"));
    }
    assert_eq!(series.summary(), "archived:unreadable closed:unreadable 2 3");

    // The headers can be read, and the whole files cannot.
    refuse(&s3, |request| {
        !request.key.contains("/000004-")
            && request.headers.get("range").is_some_and(|range| range.len() > "bytes=0-99999".len())
    });
    s3.ctl(&node, &["backup", IN_S3, "--keep", "2", "--increments", "1"], 1);
    s3.set_faults(|_| Fault::None);
    assert_eq!(series.summary(), "archived:manual closed:manual 2 3 4");

    needs_linux!();
    let series = Series { root: "nightly", ..series };
    let root = node.plan.folder.join("nightly");
    fs::create_dir_all(root.join(OsStr::from_bytes(b"caf\xe9"))).unwrap();
    std::os::unix::fs::symlink("loop", root.join("loop")).unwrap();
    series.add(&["--keep", "1"]);
    series.add(&["--keep", "1"]);
    assert_eq!(series.summary(), "loop:unreadable 2");
}

/// Waits until the clock has left the second of the last backup of `node`.
fn next_second(node: &Node) {
    let last = Duration::from_secs(asked(node, "/status")["last-backup"].as_u64().unwrap());
    within("the second is over", || std::time::UNIX_EPOCH.elapsed().unwrap() > last + Duration::from_secs(1));
}

#[test]
fn a_copy_and_its_original_keep_their_own_backups_until_one_of_them_is_gone() {
    needs_linux!();
    let folder = Folder::new();
    let s3 = Server::start();
    let original = single(&folder, "");
    let night = |node: &Node| {
        let series = Series { s3: &s3, node, root: IN_S3 };
        series.add(&["--keep", "1"]);
        series.summary()
    };
    assert!(original.writes("k", "v"));
    assert_eq!(night(&original), "1");
    let plan = original.stop();
    let twin = Plan { folder: folder.0.join("twin"), ..moved(plan.clone(), &[(plan.host.clone(), next_host())]) };
    let twin =
        Plan { config: twin.config.replace(plan.folder.to_str().unwrap(), twin.folder.to_str().unwrap()), ..twin };
    fs::create_dir(&twin.folder).unwrap();
    copy(&plan.data(), &twin.data());
    let (original, twin) = (start(&plan), start(&twin));
    within("the copy has its address", || {
        asked(&twin, "/prophet")["members"].to_string().contains(&format!("{}:", twin.plan.host))
    });
    assert_eq!([night(&twin), night(&twin), night(&original)], ["1 2", "1 3", "3 4"]);
    drop(original.stop());
    night(&twin);
    assert_eq!(night(&twin), "6");
}

#[test]
fn a_copy_at_the_same_address_spares_the_backups_that_it_does_not_know_for_one_run() {
    let folder = Folder::new();
    let s3 = Server::start();
    let night = |node: &Node| {
        let series = Series { s3: &s3, node, root: IN_S3 };
        series.add(&["--keep", "1"]);
        next_second(node);
        series.summary()
    };
    let node = single(&folder, "");
    assert_eq!(night(&node), "1");
    let plan = node.stop();
    let image = &folder.0.join("image");
    copy(&plan.data(), image);
    let node = start(&plan);
    assert_eq!(night(&node), "2");
    restore(&node.stop(), image);
    let clone = start(&plan);
    assert_eq!([night(&clone), night(&clone)], ["2 3", "4"]);
}
