//! A cluster that is founded with `await-restore` serves no client until it is restored or opened.

use matrixkv_etcd::Code;
use serde_json::json;

use crate::{
    etcd::Client,
    keyspaces::{call, contents, etcd_address, fails, open_etcd_port, put, with_etcd},
    redis,
    support::{Folder, Node, Plan, asked, done, next_host, within},
    users::{TRUSTED, add},
    watch_http::{bearer, send},
};

const FLAG: &str = "--await-restore";
const REASON: &str = "closed to clients until it is restored";

/// Starts a node with the ports of all three protocols, and waits until it is ready.
fn start(plan: Plan, arguments: &[&'static str]) -> Node {
    let config = format!("{}\n[redis]\naddr = \"{}:6379\"\n{TRUSTED}\n", plan.config, plan.host);
    open_etcd_port(Plan { config, arguments: arguments.to_vec(), ..plan })
}

fn found(folder: &Folder, sections: &str, arguments: &[&'static str]) -> Node {
    let sections = format!("{sections}\n[prophet.replication]\nmax-replicas = 1\n");
    start(Plan::member(&folder.0, &next_host(), "", &sections), arguments)
}

fn restart(node: Node, arguments: &[&'static str]) -> Node {
    let mut node = Plan { arguments: arguments.to_vec(), ..node.kill() }.start();
    node.wait_until_ready();
    node
}

/// Asserts that all protocols give a retryable error that names the reason and the remedy, with and without `token`.
fn assert_closed(node: &Node, token: &str) {
    let explains = |text: &str| text.contains(REASON) && text.contains("ctl open");
    within("the node has heard from Prophet", || {
        let answer = node.get("plain");
        assert_eq!(answer.status, 503, "{answer:?}");
        explains(&answer.body)
    });
    for head in [String::new(), bearer(token)] {
        for (route, body) in [
            ("GET /kv/plain", ""),
            ("PUT /kv/intruder", "1"),
            ("POST /batch", r#"{"op":"set","key":"intruder","value":"1"}"#),
            ("GET /scan", ""),
            ("GET /watch", ""),
            ("POST /cuts", ""),
            ("GET /export", ""),
            ("GET /export/metadata", ""),
        ] {
            let answer = send(node, route, &head, body).answer();
            assert!(answer.status == 503 && explains(&answer.body), "{route}: {answer:?}");
        }
    }
    let export = send(node, "GET /export", &format!("{}restoring: true\r\n", bearer(token)), "").answer();
    assert_eq!(export.status, 503, "the header of a restore must not allow a backup");

    let mut line = redis::connect(node);
    for command in ["GET plain", "SET intruder 1", "DBSIZE", &format!("AUTH {token}"), "SET intruder 1"] {
        let reply = line.ask(command);
        assert!(reply.starts_with("-LOADING") && explains(&reply), "{command}: {reply}");
    }

    let client = Client::connect(node, None);
    let login = Client::login(node, "kubernetes", token);
    for status in [client.keys().err(), client.put("intruder", "1").err(), login.err()] {
        assert!(status.as_ref().is_some_and(|it| it.code == Code::UNAVAILABLE && explains(&it.message)), "{status:?}");
    }
    let watch = call(&etcd_address(node), "watch", json!({ "create_request": { "key": "AA==" } }));
    assert!(watch.as_ref().is_err_and(|why| explains(why)), "{watch:?}");
}

#[test]
fn a_closed_cluster_serves_no_client_until_it_is_restored() {
    let folder = Folder::new();
    let backup = &folder.0.join("backup").display().to_string();
    let old = found(&folder, "", &[]);
    within("it is written", || old.writes("plain", "1"));
    let admin = &add(None, &old, &["root", "--role", "admin"]);
    let password = &add(Some(admin), &old, &["kubernetes", "--write", "kubernetes/"]);
    Client::login(&old, "kubernetes", password).unwrap().put("pod", "1").unwrap();
    done(&old, &["--token", admin, "backup", backup]);
    old.stop();

    let founder = found(&folder, "", &[FLAG]);
    assert_closed(&founder, admin);
    // Neither a node that joins without the flag nor a restart without it opens the cluster.
    let founder = restart(founder, &[]);
    let store = start(Plan::store(&folder.0, &next_host(), &[&founder.plan.host]), &[]);
    let nodes = [founder, store];
    nodes.iter().for_each(|node| assert_closed(node, password));
    assert!(done(&nodes[1], &["status"]).contains(REASON));
    done(&nodes[1], &["config", "set", "split-load", "7"]);

    // The cluster has no users, so the restore adds its own for the time being.
    done(&nodes[1], &["restore", backup]);
    let assert_serves = |node: &Node| {
        assert_eq!(done(node, &["--token", admin, "scan"]), "plain\t1\n");
        assert_eq!(send(node, "GET /kv/plain", "", "").answer().status, 401);
        let mut line = redis::connect(node);
        assert_eq!([line.ask(&format!("AUTH {admin}")), line.ask("GET plain")], ["+OK\r\n", "$1\r\n1\r\n"]);
        assert_eq!(Client::login(node, "kubernetes", password).unwrap().keys().unwrap().1, "pod");
    };
    nodes.iter().for_each(assert_serves);
    assert!(!done(&nodes[0], &["--token", admin, "status"]).contains(REASON));

    let [founder, _store] = nodes;
    let founder = restart(founder, &[FLAG]);
    within("it serves", || send(&founder, "GET /kv/plain", &bearer(admin), "").answer().status == 200);
}

#[test]
fn a_failed_restore_leaves_the_cluster_closed_and_can_be_repeated() {
    let folder = Folder::new();
    let backup = &folder.0.join("backup").display().to_string();
    let old = with_etcd(&folder, "");
    assert!(old.writes("plain", "1") && old.writes("long", &"x".repeat(100_000)));
    put(&old, "pod", b"1", 0);
    let (_, pods) = contents(&old).unwrap();
    done(&old, &["backup", backup]);
    let later = &folder.0.join("later").display().to_string();
    assert!(old.writes("later", "1"));
    done(&old, &["backup", later]);

    const LIMIT: &str = "limits.value-bytes-max = 65536";
    let new = found(&folder, LIMIT, &[FLAG]);
    done(&new, &["settled", "--calm", "0"]);
    let admin = &add(None, &new, &["root", "--role", "admin"]);
    let app = add(Some(admin), &new, &["app", "--write", "plain"]);
    fails(&new, &["--token", admin, "restore", later], 1, "stays closed");
    assert_closed(&new, admin);
    let restoring = format!("{}restoring: true\r\n", bearer(&app));
    assert_eq!(send(&new, "GET /kv/plain", &restoring, "").answer().status, 503, "only administrators restore");
    fails(&new, &["--token", &app, "open"], 1, "needs the role admin");

    // The first attempt has restored the keyspace, which must not keep the second from completing.
    let plan = new.stop();
    let config = plan.config.replace(LIMIT, "").replace("[security]", "[security]\ntoken-auth = false");
    let mut new = Plan { config, ..plan }.start();
    new.wait_until_ready();
    assert_closed(&new, admin);
    done(&new, &["restore", backup, "--overwrite"]);
    assert_eq!(new.request("GET", "/kv/later", b"").status, 404, "the two backups are mixed");
    assert!(new.reads("plain", "1") && new.reads("long", &"x".repeat(100_000)));
    assert_eq!(contents(&new).unwrap().1, pods);
}

#[test]
fn an_administrator_opens_the_cluster_and_the_flag_never_closes_it() {
    let folder = Folder::new();
    let node = found(&folder, "", &[FLAG]);
    assert_closed(&node, "any");
    assert_eq!(asked(&node, "/config")["closed"], true);
    for _ in 0..2 {
        done(&node, &["open"]);
        assert!(node.writes("plain", "1"));
    }
    let node = restart(node, &[FLAG]);
    within("it serves", || node.reads("plain", "1"));

    let existing = restart(found(&folder, "", &[]), &[FLAG]);
    within("it serves", || existing.writes("plain", "1"));
}

#[test]
fn a_node_that_has_not_heard_from_prophet_serves_no_client() {
    let folder = Folder::new();
    let founder = found(&folder, "", &[FLAG]).stop();
    let plan = Plan::store(&folder.0, &next_host(), &[&founder.host]);
    let mut store = Plan { config: format!("{}\n[security]\ntoken-auth = false", plan.config), ..plan }.start();
    within("it listens", || std::net::TcpStream::connect(store.plan.address()).is_ok());
    assert_eq!(store.get("plain").status, 503);
    let _founder = founder.start();
    within("the store has heard from Prophet", || {
        assert!(store.is_running(), "{}", store.log());
        let answer = store.get("plain");
        assert_eq!(answer.status, 503, "{answer:?}");
        answer.body.contains(REASON)
    });
}

#[test]
fn a_refused_restore_names_the_keyspace_that_a_client_has_written() {
    let folder = Folder::new();
    let backup = &folder.0.join("backup").display().to_string();
    let [old, new] = [(); 2].map(|()| with_etcd(&folder, ""));
    put(&old, "pod", b"1", 0);
    done(&old, &["backup", backup]);
    put(&new, "lease", b"1", 0);
    fails(&new, &["restore", backup], 1, "`ctl etcd delete default --yes`");
    fails(&new, &["restore", backup], 1, FLAG);
    done(&new, &["etcd", "delete", "default", "--yes"]);
    done(&new, &["restore", backup]);
    let (_, pods) = contents(&old).unwrap();
    within("it serves the backup", || contents(&new).is_ok_and(|(_, keys)| keys == pods));
}
