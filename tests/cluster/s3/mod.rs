//! Backups in S3, against a stand-in for it.

mod credentials;
pub mod server;
mod tls;

use std::{collections::BTreeSet, fs, net::TcpListener, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use md5::{Digest as _, Md5};

use self::server::{Fault, Request, SETTINGS, Server, output_of};
use crate::{
    increments::peak_of,
    memory::MB,
    support::{Folder, Node, Plan, done, next_host, single, within},
};

const NIGHT: &str = "s3://bucket/night";

/// Writes so many `megabytes` under `prefix`.
fn fill(node: &Node, prefix: &str, megabytes: usize) {
    for number in 0..2 * megabytes {
        let path = format!("/kv/{prefix}{number}");
        within("it is written", || node.request("PUT", &path, &[b'a' + (number % 26) as u8; MB / 2]).status == 200);
    }
}

/// A cluster whose first shard is small, and whose second one needs an upload in two parts.
fn two_shards(folder: &Folder) -> Node {
    let node = single(folder, "");
    assert!(node.writes("a", "1"));
    done(&node, &["split", "m"]);
    fill(&node, "z", 6);
    node
}

fn is_end_of_upload(request: &Request) -> bool {
    request.method == "POST" && request.query.contains_key("uploadId")
}

#[test]
fn a_chain_in_s3_is_made_verified_and_restored_without_a_local_copy() {
    let folder = Folder::new();
    let s3 = Server::start();
    let old = two_shards(&folder);
    done(&old, &["split", "b"]);
    let files = || fs::read_dir(&old.plan.folder).unwrap().count();
    let files_before = files();
    let increment = "s3://bucket/a day/é%=+";
    assert!(
        s3.ctl(&old, &["backup", "s3://bucket/night/"], 0).contains("13 keys of 3 shards are in s3://bucket/night ")
    );
    assert!(s3.ctl(&old, &["backup", NIGHT], 1).contains("complete backup already"));
    assert!(old.writes("a", "2"));
    s3.ctl(&old, &["backup", increment, "--since", NIGHT], 0);
    assert!(s3.ctl(&old, &["backup", increment, "--verify"], 0).contains(&format!("in {NIGHT} + {increment}")));
    assert_eq!(files(), files_before);
    assert_eq!(s3.bucket().objects.len(), 6);

    // A chain may go on in a folder.
    let local = folder.0.join("local").display().to_string();
    done(&old, &["delete", "z0"]);
    s3.ctl(&old, &["backup", &local, "--since", increment], 0);
    let new = single(&folder, "");
    s3.ctl(&new, &["restore", &local], 0);
    assert!(done(&new, &["scan", "--all"]) == done(&old, &["scan", "--all"]));

    s3.bucket().objects.get_mut("night/000003.rows").unwrap().0[5 * MB + 1] ^= 1;
    assert!(s3.ctl(&old, &["backup", increment, "--verify"], 1).contains("s3://bucket/night/000003.rows is damaged"));
}

#[test]
fn each_request_to_s3_may_fail_once_and_lose_its_answer_once() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = two_shards(&folder);
    let mut refused = BTreeSet::new();
    let mut lost = BTreeSet::new();
    s3.set_faults(move |request| {
        let name = (
            request.method.clone(),
            request.key.clone(),
            request.query.get("partNumber").cloned(),
            is_end_of_upload(request),
        );
        match refused.insert(name.clone()) {
            true if is_end_of_upload(request) => Fault::Refuse(200, "InternalError"),
            true => Fault::Refuse(503, "SlowDown"),
            false if lost.insert(name) => Fault::LoseAnswer,
            false => Fault::None,
        }
    });
    s3.ctl(&node, &["backup", NIGHT], 0);
    assert!(s3.ctl(&node, &["backup", NIGHT, "--verify"], 0).contains("has 13 keys"));
}

#[test]
fn a_backup_reaches_a_locked_bucket_and_servers_with_other_habits() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = two_shards(&folder);
    for (place, namespace) in [("s3://bucket/google", "xmlns='http://doc.s3.amazonaws.com/2006-03-01'"), (NIGHT, "")] {
        s3.bucket().namespace = Some(namespace);
        let mut passing = vec![Fault::Refuse(307, "TemporaryRedirect"), Fault::Refuse(520, "")];
        let mut ended_upload = None;
        s3.set_faults(move |request| {
            let checksum = BASE64_STANDARD.encode(Md5::digest(&request.body));
            let upload = request.query.get("uploadId");
            if request.method == "PUT" && request.headers.get("content-md5") != Some(&checksum) {
                Fault::Refuse(400, "InvalidRequest")
            } else if is_end_of_upload(request) && Some(&*ended_upload.get_or_insert(upload.unwrap().clone())) == upload
            {
                Fault::Refuse(409, "ConditionalRequestConflict")
            } else if request.headers.contains_key("if-none-match") {
                Fault::Refuse(400, "NotImplemented")
            } else {
                passing.pop().unwrap_or(Fault::None)
            }
        });
        s3.ctl(&node, &["backup", place], 0);
        assert!(s3.ctl(&node, &["backup", place, "--verify"], 0).contains("has 13 keys"));
        assert!(s3.bucket().uploads.is_empty());
    }
}

#[test]
fn an_interrupted_backup_in_s3_never_looks_complete_and_is_continued() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = two_shards(&folder);
    s3.set_faults(|request| if is_end_of_upload(request) { Fault::Refuse(403, "AccessDenied") } else { Fault::None });
    assert!(s3.ctl(&node, &["backup", NIGHT], 1).contains("cannot write s3://bucket/night/000002.rows"));
    assert!(s3.bucket().uploads.is_empty(), "the parts are left behind");
    for arguments in [&["backup", NIGHT, "--verify"][..], &["restore", NIGHT, "--overwrite"]] {
        assert!(s3.ctl(&node, arguments, 1).contains("is not complete"));
    }
    s3.set_faults(|_| Fault::None);
    s3.ctl(&node, &["backup", NIGHT], 0);
    assert!(s3.ctl(&node, &["backup", NIGHT, "--verify"], 0).contains("has 13 keys"));
}

#[test]
fn a_backup_replaces_no_object_of_another_one() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    s3.ctl(&node, &["backup", NIGHT], 0);
    let first = s3.bucket().objects.clone();
    // The second backup has looked at the place before the first one wrote there.
    s3.set_faults(|request| if request.key.is_empty() { Fault::EmptyListing } else { Fault::None });
    assert!(node.writes("a", "1"));
    assert!(s3.ctl(&node, &["backup", NIGHT], 1).contains("another backup into the same place"));
    assert_eq!(s3.bucket().objects, first);
}

#[test]
fn a_backup_that_must_begin_again_spares_the_files_with_which_another_one_has_ended() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    done(&node, &["split", "m"]);
    s3.ctl(&node, &["backup", NIGHT], 0);
    let complete = s3.bucket().objects.clone();
    // The second backup finds only the first file. The other one then writes the last, and ends their snapshot.
    let last = s3.bucket().objects.pop_last().unwrap();
    let mut listings = 0;
    s3.set_faults(move |request| {
        listings += usize::from(request.key.is_empty());
        // The first listing looks for a series.
        if listings == 3 { Fault::Add(last.clone()) } else { Fault::None }
    });
    assert!(s3.ctl(&node, &["backup", NIGHT], 1).contains("another backup into"));
    assert_eq!(s3.bucket().objects, complete);
}

#[test]
fn a_backup_keeps_its_snapshot_while_s3_stalls() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    done(&node, &["split", "m"]);
    // A store ends a snapshot after ten seconds without a page.
    let mut stall = Some(Fault::Delay(Duration::from_secs(12)));
    s3.set_faults(move |request| stall.take_if(|_| request.method == "PUT").unwrap_or(Fault::None));
    let output = s3.ctl(&node, &["backup", NIGHT], 0);
    assert!(!output.contains("begins again"), "{output}");
}

#[test]
fn a_refusal_of_s3_is_not_repeated_and_shows_no_setting() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let mut outputs = String::new();
    for (status, code) in [(403, "InvalidAccessKeyId"), (404, "NoSuchBucket"), (301, "PermanentRedirect")] {
        s3.set_faults(move |_| Fault::Refuse(status, code));
        s3.bucket().requests = 0;
        outputs += &s3.ctl(&node, &["backup", NIGHT], 1);
        assert!(outputs.contains(code) && s3.bucket().requests == 1, "{outputs}");
    }
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    for endpoint in [format!("http://{closed}"), format!("http://the-secret-key@{closed}x"), closed.to_string()] {
        outputs += &output_of(s3.command(&node, &["backup", NIGHT]).env("AWS_ENDPOINT_URL", endpoint), 1);
    }
    for hidden in SETTINGS.map(|(_, value)| value).into_iter().chain(["127.0.0.1"]) {
        assert!(!outputs.contains(hidden), "{outputs}");
    }

    s3.bucket().requests = 0;
    let output = output_of(s3.command(&node, &["backup", NIGHT]).env_remove("AWS_SECRET_ACCESS_KEY"), 1);
    assert!(output.contains("AWS_SECRET_ACCESS_KEY") && s3.bucket().requests == 0, "{output}");
}

#[test]
fn other_urls_and_a_dash_are_refused_and_become_no_folder() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let files = || fs::read_dir(&node.plan.folder).unwrap().count();
    let files_before = files();
    for place in ["gs://bucket/night", "s3:/bucket/night", "-"] {
        for arguments in [&["backup", place][..], &["backup", "new", "--since", place], &["restore", place]] {
            assert!(s3.ctl(&node, arguments, 2).contains("s3://BUCKET/PATH"));
        }
    }
    assert_eq!(files(), files_before);
}

#[test]
#[ignore = "long: run by `just soak`"]
fn a_large_shard_in_s3_does_not_fill_the_memory_of_ctl() {
    needs_linux!();
    let folder = Folder::new();
    let s3 = Server::start();
    let plan = Plan::member(&folder.0, &next_host(), "", "");
    let mut node = Plan { arguments: vec!["--shard-capacity=1GB"], ..plan }.start();
    node.wait_until_ready();
    done(&node, &["config", "set", "split-load", "0"]);
    fill(&node, "k", 128);
    let peaks =
        [&["backup", NIGHT][..], &["backup", NIGHT, "--verify"]].map(|arguments| peak_of(s3.command(&node, arguments)));
    assert_eq!(s3.bucket().objects.len(), 1);
    assert!(peaks.iter().all(|peak| *peak < 120 * MB), "{peaks:?} bytes for a shard of 128 MB");
}
