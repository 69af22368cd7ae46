//! No default loses data: data directories and backups in a container, and the first writes of a cluster.

use std::{
    fs,
    path::Path,
    process::{Command, Output},
    thread,
    time::{Duration, Instant},
};

use crate::{
    namespace::is_in_namespace,
    security::matrixkv,
    skipped::skipped,
    support::{Folder, Line, Plan, done, next_host, single, within},
};

const ANONYMOUS: &str = "3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f3f/_data";

/// A shell script that runs the program `$0` as a new container of our image would. Its root is an overlay, and `mounts`
/// are directories of `folder` with their places in the container.
fn container(folder: &Folder, mounts: &[(&str, &str)]) -> String {
    let mut script = format!(
        "set -e; cd {:?}; mkdir -p layers; mount -t tmpfs tmpfs layers; cd layers; mkdir lower upper work root
         mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work root; mkdir root/tmp
         for place in /bin /lib /lib64 /usr /proc /dev {:?} \"$(dirname \"$0\")\"; do
             if [ -e \"$place\" ]; then mkdir -p \"root$place\"; mount --rbind \"$place\" \"root$place\"; fi
         done\n",
        folder.0, folder.0
    );
    for (source, place) in mounts {
        script += &format!("mkdir -p ../{source} root{place}; mount --bind ../{source} root{place}\n");
    }
    script + "PATH=$PATH:/usr/sbin MATRIXKV_IN_IMAGE=true exec chroot root \"$0\" \"$@\""
}

const UNSHARE: [&str; 5] = ["unshare", "--map-root-user", "--mount", "sh", "-c"];

fn run_in(script: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new(UNSHARE[0]);
    command.args(&UNSHARE[1..]).args([script, env!("CARGO_BIN_EXE_matrixkv")]).args(arguments).output().unwrap()
}

/// A folder on a disk, since a volume in memory is volatile for another reason. `None` if this user cannot make a container.
fn folder_for_containers(name: &str) -> Option<Folder> {
    let folder = Folder(Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id())));
    fs::create_dir_all(&folder.0).unwrap();
    if !cfg!(target_os = "linux") || !run_in(&container(&folder, &[]), &["--version"]).status.success() {
        skipped("this user cannot mount an overlay");
        return None;
    }
    Some(folder)
}

fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into()
}

#[test]
fn node_needs_an_explicit_data_directory() {
    let refused = matrixkv(&["--host", &next_host()]);
    assert!(refused.status.code() == Some(1) && errors(&refused).contains("--data"), "{refused:?}");
    assert!(!String::from_utf8(matrixkv(&["config", "default"]).stdout).unwrap().contains("/tmp"));
}

#[test]
fn container_keeps_its_data_on_the_volume() {
    let Some(folder) = folder_for_containers("volume") else { return };
    let mut plan = Plan::member(&folder.0, &next_host(), "", "");
    plan.config = plan.config.replace(plan.data().to_str().unwrap(), "/tmp/matrixkv");
    plan.launcher = [&UNSHARE[..], &[container(&folder, &[("named", "/data/matrixkv")]).leak()]].concat();
    let mut node = plan.start();
    node.wait_until_ready();
    assert!(node.writes("k", "v"));
    node.stop();
    let mut node = plan.start();
    node.wait_until_ready();
    assert!(node.reads("k", "v"), "a new container has lost the key");
    node.stop();

    // A file without `dir-data` must not start empty beside a volume at the former default.
    let file = plan.folder.join("role.toml");
    fs::write(&file, "prophet.prophet-node = true").unwrap();
    let script = container(&folder, &[("named", "/tmp/matrixkv"), ("empty", "/data/matrixkv")]);
    let refused = run_in(&script, &["config", "check", file.to_str().unwrap()]);
    assert!(!refused.status.success() && errors(&refused).contains("former default /tmp/matrixkv"), "{refused:?}");

    let both = container(&folder, &[("named", "/data/matrixkv")]).replace("PATH=", "cp -r ../named root/own; PATH=");
    let refused = run_in(&both, &["config", "check", "--data", "/own"]);
    assert!(!refused.status.success() && errors(&refused).contains("both it and the volume"), "{refused:?}");
}

#[test]
fn anonymous_volume_may_not_hide_a_named_one() {
    let Some(folder) = folder_for_containers("hidden") else { return };
    let check = |mounts: &[(&str, &str)]| run_in(&container(&folder, mounts), &["config", "check"]);
    assert!(check(&[(ANONYMOUS, "/data/matrixkv")]).status.success());
    let refused = check(&[("named", "/data"), (ANONYMOUS, "/data/matrixkv")]);
    assert!(!refused.status.success() && errors(&refused).contains("Mount it at /data/matrixkv"), "{refused:?}");
}

#[test]
fn backup_that_would_vanish_with_its_container_is_refused() {
    let Some(folder) = folder_for_containers("backup") else { return };
    let node = single(&folder, "");
    let script = container(&folder, &[("named", "/backups"), (ANONYMOUS, "/data/matrixkv")]);
    let backup = |more: &[&str]| run_in(&script, &[&["ctl", "--node", &node.plan.address(), "backup"], more].concat());
    for arguments in [&["/tmp/backup"][..], &["/data/matrixkv/backup"], &["/tmp/series", "--keep", "2"]] {
        let refused = backup(arguments);
        assert!(!refused.status.success() && errors(&refused).contains("--copy-out"), "{refused:?}");
    }
    for arguments in [&["/backups/first"][..], &["/tmp/backup", "--copy-out"]] {
        let made = backup(arguments);
        assert!(made.status.success() && !errors(&made).contains("outlive"), "{made:?}");
    }
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn founder_with_a_role_file_serves_no_key_on_one_disk() {
    if !is_in_namespace("for host in 1 2 3 4 5; do ip address add 10.1.2.$host dev lo || exit; done") {
        return;
    }
    let folder = Folder::new();
    let trusting = |mut plan: Plan| {
        plan.launcher = vec!["env", "MATRIXKV_SECURITY_TRUSTED_NETWORKS=10.1.2.0/24"];
        plan.start()
    };
    let mut founder = trusting(Plan::member(&folder.0, "10.1.2.1", "", "etcd.addr = \"10.1.2.1:2479\""));
    founder.wait_until_ready();
    within("strict readiness", || founder.request("GET", "/ready?strict=true", b"").status == 200);
    for refused in [founder.set("k", "v"), founder.get("k"), founder.request("GET", "/scan", b"")] {
        assert!(refused.status == 503 && refused.body.contains("ctl config set max-replicas 1"), "{refused:?}");
    }
    let mut etcd = Line::open(&founder.plan.address_at(2479));
    etcd.send(b"POST /v3/kv/range HTTP/1.1\r\nhost: x\r\ncontent-length: 14\r\n\r\n{\"key\":\"aw==\"}");
    assert_eq!(etcd.answer().status, 503, "{}", founder.log());
    done(&founder, &["config", "set", "max-replicas", "1"]);
    within("the founder serves", || founder.writes("k", "v"));

    // A cluster that has served once never waits again, not even on a new node.
    done(&founder, &["config", "set", "max-replicas", "3"]);
    let mut founder = trusting(founder.stop());
    founder.wait_until_ready();
    let mut store = trusting(Plan::store(&folder.0, "10.1.2.2", &["10.1.2.1"]));
    store.wait_until_ready();
    within("the new node serves", || store.reads("k", "v"));
    drop((founder, store));

    // The first request waits while the other nodes start. A slow machine may need longer than it can wait.
    let began = Instant::now();
    let mut founder =
        trusting(Plan::member(&folder.0, "10.1.2.3", "", "replication.store-heartbeat-duration = \"1s\""));
    founder.wait_until_ready();
    thread::scope(|scope| {
        let first = scope.spawn(|| founder.writes("k", "v"));
        let _stores = ["10.1.2.4", "10.1.2.5"].map(|host| trusting(Plan::store(&folder.0, host, &["10.1.2.3"])));
        assert!(first.join().unwrap() || began.elapsed() >= Duration::from_secs(15));
    });
}
