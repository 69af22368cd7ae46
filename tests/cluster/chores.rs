//! The chores of a running cluster: a dead machine is replaced, credentials change, and a secure cluster is watched.

use std::{fs, path::Path, process::Command, time::Duration};

use matrixkv::{
    client::Client,
    env::real::{RealEnv, Tls, TlsFiles},
};
use serde_json::Value;

use crate::{
    keyspaces::{put, with_etcd},
    members::{three, three_with},
    security::{self, cert, matrixkv, section},
    support::{
        Answer, Folder, Line, Node, Plan, asked, ctl, done, next_host, single, wait, within, without_volatile_warning,
    },
    users::{TRUSTED, add},
};

/// `ctl` as the user with this token.
fn by(token: &str, node: &Node, arguments: &[&str]) -> (i32, String, String) {
    ctl(node, &[&["--token", token], arguments].concat())
}

fn may_write(token: &str, node: &Node, key: &str) -> bool {
    by(token, node, &["set", key, "v"]).0 == 0
}

fn get(address: &str, path: &str) -> Answer {
    let mut line = Line::open(address);
    line.send(format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes());
    line.answer()
}

fn metric(text: &str, name: &str) -> Option<f64> {
    text.lines().find(|line| line.starts_with(name))?.rsplit_once(' ')?.1.parse().ok()
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn the_drain_of_a_dead_node_ends_when_its_replicas_are_rebuilt() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let dead = nodes.pop().unwrap().kill().host;
    let (code, _, error) = ctl(&nodes[0], &["drain", &dead, "--wait", "3s"]);
    assert!(code == 1 && error.contains("2 stores would be left"), "no store can take its replica: {error}");
    let (code, _, error) = ctl(&nodes[0], &["settled", "--wait", "4s"]);
    assert!(code == 1 && error.contains("waiting for"), "a long command shows its progress: {error}");
    assert!(ctl(&nodes[0], &["status"]).1.contains("add a node"));

    let _fourth = Plan::store(&folder.0, &next_host(), &[&nodes[0].plan.host]).start();
    within("it is registered", || asked(&nodes[0], "/stores")["stores"].as_array().unwrap().len() == 4);
    done(&nodes[0], &["drain", &dead, "--wait", "1m"]);
    within("the dead store shows no replica", || {
        let stores = asked(&nodes[1], "/stores");
        let store = stores["stores"].as_array().unwrap().iter().find(|store| store["name"] == *dead).unwrap();
        store["shard-count"] == 0 && store["leader-count"] == 0
    });
    done(&nodes[0], &["remove-store", &dead]);
    assert!(done(&nodes[0], &["prophet", "remove", &dead]).contains("is removed from Prophet"));
    within("the way to a third member is named", || ctl(&nodes[0], &["status"]).1.contains("with `--peers "));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn every_running_node_takes_a_new_token_at_once_and_the_old_one_for_its_time() {
    let folder = Folder::new();
    let mut nodes = three_with(&folder, TRUSTED);
    let admin = add(None, &nodes[0], &["root", "--role", "admin"]);
    let first = add(Some(&admin), &nodes[0], &["shop", "--write", "shop/"]);
    assert!(nodes.iter().all(|node| may_write(&first, node, "shop/1")));
    let rotate = |node: &Node, keep_old: &str| {
        let (code, out, error) = by(&admin, node, &["-o", "json", "user", "rotate", "shop", "--keep-old", keep_old]);
        assert_eq!(code, 0, "{error}");
        (serde_json::from_str::<Value>(&out).unwrap()["token"].as_str().unwrap().to_owned(), error)
    };

    let (second, _) = rotate(&nodes[1], "1h");
    assert!(nodes.iter().all(|node| may_write(&first, node, "shop/1") && may_write(&second, node, "shop/1")));
    assert_eq!(by(&admin, &nodes[2], &["user", "grant", "shop", "--write", "cart/"]).0, 0);
    assert!(nodes.iter().all(|node| may_write(&first, node, "cart/1")));
    assert_eq!(by(&admin, &nodes[2], &["user", "revoke", "shop", "--write", "cart"]).0, 1, "it has cart/");
    assert_eq!(by(&admin, &nodes[2], &["user", "revoke", "shop", "--write", "cart/"]).0, 0);
    assert!(nodes.iter().all(|node| !may_write(&second, node, "cart/1") && may_write(&second, node, "shop/1")));

    let (third, _) = rotate(&nodes[0], "1s");
    within("both old tokens end", || {
        !may_write(&first, &nodes[1], "shop/1") && !may_write(&second, &nodes[1], "shop/1")
    });

    let stopped = nodes.pop().unwrap().stop();
    let (fourth, warning) = rotate(&nodes[0], "1h");
    assert!(warning.contains(&stopped.host), "{warning}");
    let (code, _, warning) = by(&admin, &nodes[0], &["user", "add", "shop", "--read", "shop/"]);
    assert!(code == 0 && warning.contains("loses --write \"shop/\""), "{warning}");
    for token in [third, fourth] {
        assert!(by(&token, &nodes[1], &["get", "shop/1"]).2.contains("401"), "`user add` ends all tokens");
    }
}

#[test]
fn a_backup_user_backs_up_and_changes_nothing() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    within("it serves", || node.writes("k", "v"));
    put(&node, "of etcd", b"v", 0);
    let admin = add(None, &node, &["root", "--role", "admin"]);
    let nightly = add(Some(&admin), &node, &["nightly", "--backup"]);
    let last_backup = || {
        serde_json::from_str::<Value>(&by(&admin, &node, &["-o", "json", "status"]).1).unwrap()["last-backup"].take()
    };
    assert!(last_backup().is_null());
    let place = folder.0.join("backup").display().to_string();
    let (code, out, error) = by(&nightly, &node, &["-o", "json", "backup", &place]);
    let error = without_volatile_warning(&error);
    assert!(code == 0 && error.is_empty() && out.contains("\"keys\":1") && out.contains("keyspaces"), "{out}{error}");
    assert!(last_backup().is_u64());
    for command in [
        &["set", "k", "w"][..],
        &["delete", "--prefix", "k"],
        &["split", "m"],
        &["config", "set", "max-replicas", "1"],
        &["user", "grant", "nightly", "--role", "admin"],
        &["restore", &place, "--overwrite"],
        &["verify"],
    ] {
        let (code, _, error) = by(&nightly, &node, command);
        assert!(code == 1 && error.contains("403"), "{command:?}: {error}");
    }

    let other = Folder::new();
    let restored = single(&other, "");
    within("it serves", || restored.has_nothing_at("k"));
    done(&restored, &["restore", &place]);
    assert_eq!(by(&nightly, &restored, &["backup", &other.0.join("again").display().to_string()]).0, 0);
}

/// A command that tried again would report that it waits.
#[test]
fn no_command_waits_after_a_refusal_that_cannot_change() {
    needs_linux!();
    let (folder, host) = (Folder::new(), next_host());
    let (dir, elsewhere) = (folder.0.join("certs"), folder.0.join("elsewhere"));
    for dir in [&dir, &elsewhere] {
        cert(dir, &["ca"]);
        cert(dir, &["client", "alice"]);
    }
    cert(&dir, &["node", &host]);
    let node = Plan::member(&folder.0, &host, "", &section(&dir, &host, "")).start();
    within("it has a user", || security::ctl(&node, &dir, "alice", &["user", "add", "root", "--role", "admin"]).0);
    let place = folder.0.join("backup").display().to_string();
    for command in [&["settled"][..], &["backup", &place], &["restored"], &["drain", &host], &["upgrade", "--finish"]] {
        // These wait for a node to learn of a new token, which the next test shows.
        if !["settled", "backup"].contains(&command[0]) {
            let (is_done, printed) = security::ctl(&node, &dir, "alice", &[&["--token", "wrong"], command].concat());
            assert!(!is_done && printed.contains("401") && !printed.contains("waiting"), "{command:?}: {printed}");
        }
        let (is_done, printed) = security::ctl(&node, &elsewhere, "alice", command);
        assert!(
            !is_done && printed.contains("unknown authority") && !printed.contains("waiting"),
            "{command:?}: {printed}"
        );
        let plain = matrixkv(&[&["ctl", "--node", &node.plan.address()], command].concat());
        assert!(String::from_utf8_lossy(&plain.stderr).contains("speaks TLS"), "{command:?}: {plain:?}");
    }
}

#[test]
fn commands_wait_for_a_node_that_lacks_a_new_user_and_give_up_on_a_wrong_token() {
    needs_linux!();
    let folder = Folder::new();
    let mut nodes = three_with(&folder, TRUSTED);
    let admin = add(None, &nodes[0], &["root", "--role", "admin"]);
    within("the last node has users", || nodes[2].get("k").status == 401);
    let behind = nodes.pop().unwrap().stop();
    let token = add(Some(&admin), &nodes[0], &["deploy", "--role", "admin"]);
    let others: Vec<_> = nodes.into_iter().map(Node::kill).collect();
    let behind = behind.start();
    within("it goes by its old users", || by(&token, &behind, &["status"]).2.contains("401"));

    let begin = |token: &str, name: &str, command: &[&str]| {
        let mut ctl = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
        ctl.args(["ctl", "--node", &behind.plan.address(), "--token", token]).args(command).current_dir(&folder.0);
        ctl.stderr(fs::File::create(folder.0.join(name)).unwrap()).spawn().unwrap()
    };
    let said = |name: &str| fs::read_to_string(folder.0.join(name)).unwrap();
    let settled = ["settled", "--calm", "0", "--even", "100", "--wait", "50"];
    let mut new = [begin(&token, "new backup", &["backup", "made"]), begin(&token, "new", &settled)];
    let mut wrong = [begin("wrong", "wrong backup", &["backup", "refused"]), begin("wrong", "wrong", &settled)];
    within("it names the refusal", || said("new").contains("401"));
    let _others: Vec<_> = others.iter().map(Plan::start).collect();
    assert_eq!(new.each_mut().map(|ctl| wait(ctl).code()), [Some(0); 2], "{}{}", said("new backup"), said("new"));
    assert_eq!(wrong.each_mut().map(|ctl| wait(ctl).code()), [Some(1); 2]);
    assert!(said("wrong").contains("401") && !said("wrong").contains("not settled after"), "{}", said("wrong"));
    assert!(said("wrong backup").contains("the backup is refused"), "{}", said("wrong backup"));
}

#[test]
fn a_client_dials_with_its_renewed_certificate() {
    needs_linux!();
    let (folder, host) = (Folder::new(), next_host());
    let (dir, refused) = (folder.0.join("certs"), folder.0.join("refused"));
    for dir in [&dir, &refused] {
        cert(dir, &["ca"]);
        cert(dir, &["client", "job"]);
    }
    cert(&dir, &["node", &host]);
    let node = Plan::member(&folder.0, &host, "", &section(&dir, &host, "")).start();
    within("it serves", || security::ctl(&node, &dir, "job", &["set", "k", "v"]).0);
    let own = |dir: &Path| (dir.join("job.crt"), dir.join("job.key"));
    let tls = Tls::read(TlsFiles { ca: dir.join("ca.crt"), own: Some(own(&refused)) }, true).unwrap();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let client = Client::with_env(RealEnv::connected(None, Some(tls)), [node.plan.address()]);
        assert!(client.clone().with_timeout(Duration::from_millis(200)).get("k").await.is_err());
        for (new, old) in [(own(&dir).0, own(&refused).0), (own(&dir).1, own(&refused).1)] {
            // The builders of images give all files one time.
            let modified = fs::metadata(&old).unwrap().modified().unwrap();
            fs::copy(new, &old).unwrap();
            fs::File::open(old).unwrap().set_modified(modified).unwrap();
        }
        assert!(client.get("k").await.unwrap().is_some());
    });
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_secure_cluster_is_watched_through_a_plain_port_without_names() {
    let (folder, first, second) = (Folder::new(), next_host(), next_host());
    let dir = folder.0.join("certs");
    for arguments in [&["ca"][..], &["node", &first], &["node", &second], &["client", "alice"]] {
        cert(&dir, arguments);
    }
    let monitor = format!("{first}:9464");
    let keys = format!("monitor.addr = {monitor:?}\netcd.addr = \"{first}:2479\"\n{}", section(&dir, &first, ""));
    let node = Plan::member(&folder.0, &first, "", &keys).start();
    let mut store = Plan::store(&folder.0, &second, &[&first]);
    store.config = format!("{}\n{}", store.config, section(&dir, &second, ""));
    let _store = store.start();
    let as_alice = |arguments: &[&str]| security::ctl(&node, &dir, "alice", arguments);
    within("it serves", || as_alice(&["set", "secret-key", "v"]).0);
    assert!(as_alice(&["backup", &folder.0.join("backup").display().to_string()]).0);
    assert!(as_alice(&["user", "add", "secret-user", "--role", "admin"]).0);

    for (path, status) in
        [("/health", 200), ("/ready", 200), ("/status", 404), ("/get?key=secret-key", 404), ("/ui/", 404)]
    {
        assert_eq!(get(&monitor, path).status, status, "{path}");
    }
    let peer = format!("matrixkv_peer_round_trip_seconds{{peer=\"{second}\"}}");
    for name in [
        "process_cpu_seconds_total",
        "matrixkv_build_info{",
        "matrixkv_stored_bytes",
        "matrixkv_last_backup_timestamp_seconds",
        &peer,
    ] {
        within(name, || metric(&get(&monitor, "/metrics").body, name).is_some_and(|value| value > 0.0));
    }
    let text = get(&monitor, "/metrics").body;
    assert!(!text.contains("secret") && !text.contains("matrixkv_etcd_") && text.ends_with("# EOF\n"), "{text}");
}
