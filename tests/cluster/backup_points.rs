//! `ctl backup --follow` and `ctl restore --at`, in a folder and in S3.

use std::{
    fs,
    path::PathBuf,
    process::{Child, Command},
    time::{Duration, SystemTime},
};

use serde_json::Value;

use crate::{
    backup_series::{IN_S3, Series},
    restored_ttls::{ShiftedClock, ttl_of},
    restored_versions::next_version,
    s3::server::{Fault, Server},
    support::{Folder, Node, asked, done, signal, single, wait, within},
};

/// A running `ctl backup --follow`. Dropping it kills it.
pub struct Continuous {
    child: Child,
    log: PathBuf,
}

impl Continuous {
    pub fn start(series: &Series, options: &[&str]) -> Continuous {
        Continuous::of(
            series,
            series.s3.command(series.node, &[&["backup", series.root, "--follow"], options].concat()),
        )
    }

    pub fn of(series: &Series, mut command: Command) -> Continuous {
        let logs = (0..).map(|number| series.node.plan.folder.join(format!("follow-{number}.log")));
        let log = logs.into_iter().find(|log| !log.exists()).unwrap();
        let file = fs::File::create(&log).unwrap();
        Continuous { child: command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap(), log }
    }

    pub fn says(&self, words: &str) {
        within(words, || fs::read_to_string(&self.log).unwrap().contains(words));
    }

    pub fn has_not_said(&self, words: &str) {
        assert!(!fs::read_to_string(&self.log).unwrap().contains(words), "{words}");
    }

    pub fn exit_code(&mut self) -> Option<i32> {
        wait(&mut self.child).code()
    }
}

impl Drop for Continuous {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        println!("{}", fs::read_to_string(&self.log).unwrap());
    }
}

fn periods(series: &Series) -> Vec<Value> {
    let output = series.s3.command(series.node, &["-o", "json", "backups", series.root]).output().unwrap();
    let listed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    listed["periods"].as_array().cloned().unwrap_or_default()
}

/// Waits for a point that has all writes so far, and gives its time.
fn next_point(series: &Series) -> String {
    // The time of a point is rounded up, and read a moment after its cut.
    let certain = SystemTime::now() + Duration::from_millis(1500);
    let last = || Some(periods(series).last()?["to"].as_str()?.to_owned());
    within("a later point", || last().is_some_and(|time| humantime::parse_rfc3339(&time).unwrap() > certain));
    last().unwrap()
}

/// The lines of all keys, without the comments that have their TTLs.
fn rows(node: &Node) -> String {
    done(node, &["scan", "--all"]).split_inclusive('\n').filter(|line| !line.starts_with('#')).collect()
}

/// The names and the stored bytes of the points in S3.
fn points(s3: &Server) -> Vec<(String, Vec<u8>)> {
    let bucket = s3.bucket();
    let points = bucket.objects.iter().filter(|(key, _)| key.ends_with(".point"));
    points.map(|(key, (bytes, _))| (key.clone(), bytes.clone())).collect()
}

#[test]
fn a_step_of_the_command_s_clock_ages_no_key() {
    needs_linux!();
    let folder = Folder::new();
    let s3 = Server::start();
    let (node, spare) = (single(&folder, ""), single(&folder, ""));
    let root = folder.0.join("series").display().to_string();
    let series = Series { s3: &s3, node: &node, root: &root };
    within("it serves", || node.request("PUT", "/kv/session?ttl=30m", b"v").status == 200);
    let clock = ShiftedClock::new(&folder.0);
    let mut command = s3.command(&node, &["backup", &root, "--follow"]);
    command.envs(clock.variables());
    let mut continuous = Continuous::of(&series, command);
    continuous.says("the points can be restored");
    clock.set_ahead(1);
    let before = ttl_of(&node, "session").unwrap();
    signal("-TERM", continuous.child.id());
    wait(&mut continuous.child);
    continuous.says("the last point is stored");

    done(&spare, &["restore", &root, "--at", "latest"]);
    let restored = ttl_of(&spare, "session").expect("the key is there, with a TTL");
    assert!((ttl_of(&node, "session").unwrap()..before + 2000).contains(&restored), "{restored} ms after {before} ms");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_mistake_and_a_disaster_are_undone_up_to_a_point() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let root = folder.0.join("series").display().to_string();
    let series = Series { s3: &s3, node: &node, root: &root };
    assert!(node.writes("jobs/1", "old") && node.writes("jobs/2", "old") && node.writes("other", "old"));
    assert_eq!(node.request("PUT", "/kv/lease?ttl=1000s", b"held").status, 200);
    let first = Continuous::start(&series, &["--keep", "1"]);
    first.says("the points can be restored");
    let second = Continuous::start(&series, &[]);
    second.says("waits for its end");

    assert!(node.writes("jobs/2", "new") && node.writes("jobs/3", "new"));
    done(&node, &["split", "k"]);
    done(&node, &["config", "set", "max-snapshot-count", "7"]);
    let before_mistake = next_point(&series);
    assert_eq!(node.request("POST", "/backups", br#"{"command":"point","age-ms":99999999999999}"#).status, 400);
    assert!(asked(&node, "/status")["last-point"].is_u64());
    assert!(node.request("GET", "/metrics", b"").body.contains("matrixkv_last_point_timestamp_seconds 1"));
    drop(first);
    second.says("the backup goes on after the point");
    done(&node, &["delete", "--prefix", "jobs/"]);
    assert!(node.writes("jobs/4", "later"));
    // Only the points know of these versions, and the full backup does not.
    assert_eq!(node.request("POST", "/backups", br#"{"command":"restore","generation":100}"#).status, 200);
    let last_version = next_version(&node, "other");
    next_point(&series);
    assert_eq!((series.summary(), periods(&series).len()), ("1".into(), 1), "the second command makes no full backup");

    // The disks are lost, and the command goes on with a new cluster at the same address.
    let expected = rows(&node);
    let plan = node.kill();
    fs::remove_dir_all(plan.data()).unwrap();
    let mut node = plan.start();
    node.wait_until_ready();
    let series = Series { s3: &s3, node: &node, root: &root };
    within("the new cluster has points", || periods(&series).len() == 2);
    let restore = |options: &[&str], code| s3.ctl(&node, &[&["restore", &root, "--at"], options].concat(), code);
    for options in [&["latest", "--overwrite"][..], &["latest", "--prefix", "jobs/"]] {
        assert!(restore(options, 1).contains("name one of these times"));
    }
    let third = single(&folder, "");
    assert!(s3.ctl(&third, &["restore", &root, "--at", "latest"], 1).contains("name one of these times"));
    assert!(restore(&["latest"], 0).contains("the setting max-snapshot-count is 7 now"));
    assert_eq!(rows(&node), expected);
    assert!(next_version(&node, "other") > last_version);
    let exported = asked(&node, "/export?from=lease&bytes=1");
    assert!((800_000..997_000).contains(&exported["ttls"][0][1].as_u64().unwrap()), "the TTL has aged: {exported}");

    assert!(restore(&[&before_mistake, "--prefix", "jobs/", "--dry-run"], 0).contains("3 are missing"));
    assert!(restore(&[&before_mistake, "--prefix", "jobs/"], 0).contains(&format!("the moment {before_mistake}")));
    assert_eq!(done(&node, &["scan", "--prefix", "jobs/"]), "jobs/1\told\njobs/2\tnew\njobs/3\tnew\njobs/4\tlater\n");
    let start = periods(&series)[0]["from"].as_str().unwrap().to_owned();
    assert!(restore(&["2020-01-01T00:00:00+01:00"], 1).contains(&format!("the nearest period is from {start}")));
    assert!(restore(&[before_mistake.trim_end_matches('Z')], 2).contains("has no zone"));
    let typed = before_mistake.replace('T', " ").replace('Z', " UTC");
    assert!(restore(&[&typed, "--prefix", "jobs/", "--dry-run"], 0).contains(&format!("the moment {before_mistake}")));
    assert!(restore(&["-5h"], 1).contains(&format!("the nearest period is from {start}")));

    signal("-TERM", second.child.id());
    within("its files are gone", || fs::read_dir(folder.0.join("series/following")).unwrap().count() == 0);
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn points_count_only_behind_a_full_backup() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let series = Series { s3: &s3, node: &node, root: IN_S3 };
    // Neither a compressed point nor a compressed backup is shorter than these values.
    for number in 0..100_u32 {
        let noise = Vec::from_iter(
            (0..1000_u32).map(|place| xxhash_rust::xxh3::xxh3_64(&(number << 16 | place).to_le_bytes()) as u8),
        );
        assert_eq!(node.request("PUT", &format!("/kv/{number}"), &noise).status, 200);
    }
    s3.set_faults(|request| match request.method == "PUT" && request.key.ends_with(".rows") {
        true => Fault::Refuse(403, "AccessDenied"),
        false => Fault::None,
    });
    let continuous = Continuous::start(&series, &[]);
    continuous.says("the full backup has failed");
    within("a second point", || points(&s3).len() > 1);
    assert!(periods(&series).is_empty() && asked(&node, "/status")["last-point"].is_null());
    assert!(s3.ctl(&node, &["restore", IN_S3, "--at", "latest"], 1).contains("none has a complete full backup"));
    s3.set_faults(|_| Fault::None);
    continuous.says("the points can be restored");

    assert!(node.writes("7", "changed"));
    let sound = next_point(&series);
    next_point(&series);
    drop(continuous);
    assert!(points(&s3).iter().all(|(_, bytes)| bytes.len() < 5000), "a point has only the changes");
    let verify = |moment: &str, code| s3.ctl(&node, &["backup", IN_S3, "--verify", "--at", moment], code);
    assert!(verify("latest", 0).contains("has 100 keys"));
    let (last, bytes) = points(&s3).pop().unwrap();
    s3.bucket().objects.get_mut(&last).unwrap().0[bytes.len() / 2] ^= 1;
    assert!(verify("latest", 1).contains("is damaged"));
    verify(&sound, 0);
    assert!(series.add(&["--keep", "1"]).contains("nothing is pruned"), "the killed command still seems to run");
    s3.bucket().objects.retain(|key, _| !key.ends_with("/running"));
    assert!(series.add(&["--keep", "1"]).contains("only `backup --follow` prunes"));
    verify(&sound, 0);
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn an_encrypted_backup_goes_on_without_its_private_key() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let series = Series { s3: &s3, node: &node, root: IN_S3 };
    let (_, key, public) = crate::backup_formats::encrypted::keys(&folder, "key");
    let start = |public: &str| {
        let mut command = s3.command(&node, &["backup", IN_S3, "--follow", "--encrypt-to", public]);
        command.env("HOME", &folder.0);
        Continuous::of(&series, command)
    };
    let unchanged = String::from_iter((0..20_000).map(|number| format!("{number} ")));
    assert!(node.writes("unchanged", &unchanged));
    let mut first = start(&public);
    first.says("the points can be restored");
    next_point(&series);
    signal("-TERM", first.child.id());
    first.child.wait().unwrap();
    assert!(node.writes("changed", "while no command ran"));
    let mut second = start(&public);
    next_point(&series);
    assert!(points(&s3).iter().all(|(_, bytes)| bytes.starts_with(b"age-encryption") && bytes.len() < 5000));

    let new = single(&folder, "");
    assert!(s3.ctl(&new, &["restore", IN_S3, "--at", "latest"], 1).contains("--identity"));
    s3.ctl(&new, &["restore", IN_S3, "--at", "latest", "--identity", &key], 0);
    assert!(rows(&new) == rows(&node));

    signal("-TERM", second.child.id());
    second.child.wait().unwrap();
    let (_, other_key, other_public) = crate::backup_formats::encrypted::keys(&folder, "other");
    start(&other_public).says("the points can be restored");
    s3.ctl(&new, &["backup", IN_S3, "--verify", "--at", "latest", "--identity", &other_key], 0);
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_lost_chain_begins_anew_and_a_refused_token_ends_the_command() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let series = Series { s3: &s3, node: &node, root: "series" };
    let mut continuous = Continuous::start(&series, &[]);
    continuous.says("the points can be restored");
    fs::remove_file(format!("{}/000001.rows", node.plan.folder.join(series.path(0)).display())).unwrap();
    continuous.says("files of the backup are missing");
    within("a second full backup", || series.summary() == "1:damaged 2");
    done(&node, &["user", "add", "root", "--role", "admin"]);
    continuous.says("matrixkv: the backup is refused");
    assert_eq!(continuous.child.wait().unwrap().code(), Some(1));
}

#[test]
fn a_stopped_command_stores_the_last_writes_or_fails() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let series = Series { s3: &s3, node: &node, root: IN_S3 };
    let mut first = Continuous::start(&series, &[]);
    first.says("the points can be restored");
    // The next regular point is then five seconds away.
    within("a second point", || points(&s3).len() > 1);
    assert!(node.writes("last", "write"));
    signal("-TERM", first.child.id());
    first.child.wait().unwrap();
    assert!(s3.ctl(&node, &["backup", IN_S3, "--verify", "--at", "latest"], 0).contains("has 1 keys"));

    let known = points(&s3).len();
    let mut second = Continuous::start(&series, &[]);
    within("the second command makes points", || points(&s3).len() > known);
    node.kill();
    signal("-TERM", second.child.id());
    assert_eq!(second.child.wait().unwrap().code(), Some(1));
    second.says("the backup ends without the last writes");
}

#[test]
fn latest_is_refused_if_a_later_point_cannot_be_read() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let series = Series { s3: &s3, node: &node, root: IN_S3 };
    let follow = || {
        let mut continuous = Continuous::start(&series, &[]);
        continuous.says("the backup is sound");
        signal("-TERM", continuous.child.id());
        continuous.child.wait().unwrap();
    };
    assert!(node.writes("yesterday", "1"));
    follow();
    // After another backup the command begins a new folder, as it does every day.
    series.add(&["--keep", "9"]);
    assert!(node.writes("today", "1"));
    follow();
    let newest = series.path(2).strip_prefix("s3://bucket/").unwrap().to_owned();
    let spare = single(&folder, "");
    let restore = |code| s3.ctl(&spare, &["restore", IN_S3, "--at", "latest"], code);

    for unreadable in [format!("{newest}/points/"), format!("{newest}/"), format!("{newest}/begun.json")] {
        s3.set_faults(move |request| {
            let path = request.query.get("prefix").unwrap_or(&request.key);
            if *path == unreadable { Fault::Refuse(403, "AccessDenied") } else { Fault::None }
        });
        assert!(restore(1).contains("the latest point is not known"));
    }
    s3.set_faults(|_| Fault::None);

    let (first, _) = points(&s3).into_iter().find(|(key, _)| key.starts_with(&newest)).unwrap();
    let removed = s3.bucket().objects.remove(&first).unwrap();
    let refusal = restore(1);
    let earlier = refusal.split_once("`--at ").and_then(|(_, rest)| rest.split_once('`')).expect(&refusal).0;
    assert!(s3.ctl(&node, &["backup", IN_S3, "--verify", "--at", earlier], 0).contains("has 1 keys"));
    s3.bucket().objects.insert(first, removed);
    restore(0);
    assert_eq!(rows(&spare), rows(&node));

    // The times have whole seconds, so the first backup may not be known to be newer.
    within("a later backup by hand is not passed over", || {
        series.add(&["--keep", "999"]);
        let output = s3.command(&node, &["backup", IN_S3, "--verify", "--at", "latest"]).output().unwrap();
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains("is newer than the last point")
    });
}

#[test]
fn options_that_would_be_ignored_are_refused() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    for options in [
        &["--follow", "--per-shard"][..],
        &["--follow", "--keep", "1", "--increments", "1"],
        &["--follow", "--keep", "1", "--at", "02:30"],
        &["--keep", "1", "--at", "latest"],
        &["--verify", "--at", "02:30"],
    ] {
        s3.ctl(&node, &[&["backup", "series"], options].concat(), 2);
    }
    s3.ctl(&node, &["restore", "one", "other", "--at", "latest"], 2);
    s3.ctl(&node, &["backup", "single"], 0);
    assert!(s3.ctl(&node, &["backup", "single", "--follow"], 1).contains("has a single backup"));
    assert!(s3.ctl(&node, &["restore", "single", "--at", "latest"], 1).contains("has no points"));
}
