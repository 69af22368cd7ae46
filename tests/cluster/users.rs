//! Users, their tokens, and the keys that each may use.

use std::{
    fs,
    io::Read as _,
    path::Path,
    time::{Duration, Instant},
};

use crate::{
    redis,
    support::{Folder, Line, Node, Plan, ctl, done, next_host, single, within},
};

/// The section with which several nodes without TLS may have users.
pub const TRUSTED: &str = "[security]\ntrusted-networks = [\"127.0.0.0/8\"]";

/// `ctl` as the user with this token: whether it was done, and its output.
fn by(token: &str, node: &Node, arguments: &[&str]) -> (bool, String) {
    let (code, out, error) = ctl(node, &[&["--token", token], arguments].concat());
    // A test that fails shows this.
    eprint!("{error}");
    (code == 0, format!("{out}{error}"))
}

/// Adds a user as an administrator. Returns its token.
pub fn add(admin: Option<&str>, node: &Node, arguments: &[&str]) -> String {
    let (is_done, output) = by(admin.unwrap_or("no-token"), node, &[&["user", "add"], arguments].concat());
    assert!(is_done, "{output}");
    output.lines().rfind(|line| !line.starts_with("matrixkv:")).unwrap().to_owned()
}

fn status(node: &Node, path: &str, header: &str) -> (u16, String) {
    let mut line = Line::open(&node.plan.address());
    line.send(format!("GET {path} HTTP/1.1\r\nhost: x\r\n{header}\r\n").as_bytes());
    let answer = line.answer();
    (answer.status, answer.head)
}

#[test]
fn a_user_reaches_its_own_keys_alone() {
    let folder = Folder::new();
    let node = redis::start(&folder);
    for key in ["app/1", "app/own/1", "other"] {
        assert!(node.writes(key, "v"), "without users any client may write");
    }
    // One token in 64 begins with a hyphen.
    let (is_done, output) = by("-no-token", &node, &["user", "add", "alice", "--read", "app/"]);
    assert!(!is_done && output.contains("no administrator would be left"), "{output}");
    let admin = add(None, &node, &["root", "--role", "admin"]);
    let alice = add(Some(&admin), &node, &["alice", "--read", "app/", "--write", "app/own/"]);

    assert_eq!(node.get("app/1").status, 401, "without a token");
    for command in [&["get", "app/1"][..], &["status"]] {
        let (_, _, error) = crate::support::ctl(&node, command);
        assert!(error.contains("MATRIXKV_TOKEN"), "{command:?}: {error}");
    }
    assert!(status(&node, "/ui/", "").1.contains("www-authenticate: Basic"), "a browser asks for the token");
    for path in ["/health", "/ready"] {
        assert_eq!(status(&node, path, "").0, 200, "a load balancer has no token");
    }
    assert_eq!(status(&node, "/get?key=app/1", &format!("authorization: Bearer {alice}\r\n")).0, 200);
    assert_eq!(status(&node, "/metrics", &format!("authorization: Bearer {alice}\r\n")).0, 403);
    assert_eq!(status(&node, "/metrics", &format!("authorization: Bearer {admin}\r\n")).0, 200);

    for (arguments, is_allowed) in [
        (&["get", "app/1"][..], true),
        (&["get", "other"], false),
        (&["set", "app/1", "w"], false),
        (&["set", "app/own/2", "w"], true),
        (&["delete", "other"], false),
        (&["split", "m"], false),
        (&["user", "add", "mallory", "--role", "admin"], false),
        (&["config", "set", "max-replicas", "1"], false),
    ] {
        assert_eq!(by(&alice, &node, arguments).0, is_allowed, "{arguments:?}");
        assert!(!by("wrong", &node, arguments).0, "{arguments:?}");
    }
    let (_, rows) = by(&alice, &node, &["scan"]);
    assert!(rows.contains("app/own/1") && !rows.contains("other"), "{rows}");
    assert!(by(&admin, &node, &["scan"]).1.contains("other"));
    assert!(node.log().contains("user=\"root\""), "commands of administrators are logged");

    let mut line = redis::connect(&node);
    assert!(line.ask("GET app/1").starts_with("-NOAUTH"));
    assert!(line.ask("AUTH wrong").starts_with("-WRONGPASS"));
    assert!(line.ask(&format!("AUTH root {alice}")).starts_with("-WRONGPASS"), "another user's name");
    assert_eq!(line.ask(&format!("AUTH alice {alice}")), "+OK\r\n");
    assert_eq!(line.ask("GET app/1"), "$1\r\nv\r\n");
    assert!(line.ask("GET other").starts_with("-NOPERM"));
    assert!(line.ask("MGET app/1 other").starts_with("-NOPERM"));
    assert!(line.ask("INCR app/1").starts_with("-NOPERM"));
    assert_eq!(line.ask("DBSIZE"), ":3\r\n", "keys that it may not read are not there for it");
    for command in ["SCAN 0 COUNT 100", "KEYS *"] {
        let keys = line.ask(command);
        assert!(keys.contains("app/1") && !keys.contains("other"), "{command}: {keys}");
    }
    line.ask("FLUSHDB");
    let (_, rows) = by(&admin, &node, &["scan"]);
    assert!(rows.contains("other") && rows.contains("app/1"), "{rows}");
    assert_eq!(status(&node, "/export", &format!("authorization: Bearer {alice}\r\n")).0, 403);
    assert!(line.ask("WATCH other").starts_with("-NOPERM"));
    assert_eq!([line.ask("MULTI"), line.ask("SET other x")], ["+OK\r\n", "+QUEUED\r\n"]);
    assert!(line.ask("EXEC").starts_with("-NOPERM"));

    assert!(by(&admin, &node, &["user", "remove", "alice"]).0);
    assert!(line.ask("GET app/1").starts_with("-NOAUTH"), "an open connection ends too");
    let (is_done, output) = by(&admin, &node, &["user", "remove", "bob"]);
    assert!(!is_done && output.contains("there is no user"), "{output}");
    assert!(by(&admin, &node, &["user", "list"]).1.contains("root"));
}

/// A browser adds certificate and token of its user to what any page sends.
#[test]
fn a_user_that_may_write_nothing_takes_no_script_from_a_writer() {
    let folder = Folder::new();
    let node = redis::start(&folder);
    let admin = add(None, &node, &["root", "--role", "admin"]);
    let login = |arguments: &[&str]| {
        let mut line = redis::connect(&node);
        assert_eq!(line.ask(&format!("AUTH {}", add(Some(&admin), &node, arguments))), "+OK\r\n");
        line
    };
    let mut shop = login(&["shop", "--write", "shop/"]);
    let loaded = shop.ask("SCRIPT LOAD return(7)");
    let call = format!("EVALSHA_RO {} 0", loaded.lines().nth(1).unwrap());
    for mut reader in [login(&["nightly", "--backup"]), login(&["report", "--read", "shop/"])] {
        // Together they are longer than a cache.
        let mut load = |number| reader.ask(&format!("SCRIPT LOAD return({number})--{}", "x".repeat(60_000)));
        let last = (0..72).map(&mut load).collect::<Vec<_>>().pop().unwrap();
        assert_eq!(reader.ask(&format!("EVALSHA_RO {} 0", last.lines().nth(1).unwrap())), ":71\r\n");
        assert_eq!(shop.ask(&call), ":7\r\n", "after the loads of a reader");

        assert!(reader.ask("SCRIPT FLUSH").starts_with("-NOPERM"));
        assert_eq!([reader.ask("MULTI"), reader.ask("SCRIPT FLUSH ASYNC")], ["+OK\r\n", "+QUEUED\r\n"]);
        assert!(reader.ask("EXEC").starts_with("-NOPERM"));
        assert_eq!([shop.ask(&call), reader.ask(&call)], [":7\r\n"; 2]);
    }
    assert_eq!(shop.ask("SCRIPT FLUSH"), "+OK\r\n");
    assert!(shop.ask(&call).starts_with("-NOSCRIPT"));
}

#[test]
fn a_page_of_another_site_changes_nothing() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let host = node.plan.address();
    let set = |headers: &str| {
        let mut line = Line::open(&host);
        let body = "{\"key\":\"k\",\"value\":\"v\"}";
        let length = body.len();
        line.send(
            format!("POST /set HTTP/1.1\r\nhost: {host}\r\n{headers}content-length: {length}\r\n\r\n{body}").as_bytes(),
        );
        line.answer().status
    };
    assert_eq!(set("sec-fetch-site: cross-site\r\n"), 403);
    assert_eq!(set("origin: http://elsewhere\r\n"), 403);
    assert!(node.has_nothing_at("k"));
    assert_eq!(set("sec-fetch-site: same-origin\r\n"), 200);
    assert_eq!(set(&format!("origin: http://{host}\r\n")), 200);
}

#[test]
fn the_console_of_a_removed_user_ends() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let admin = add(None, &node, &["root", "--role", "admin"]);
    let viewer = add(Some(&admin), &node, &["eve", "--role", "viewer"]);
    let mut line = Line::open(&node.plan.address());
    line.send(format!("GET /ui/events HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {viewer}\r\n\r\n").as_bytes());
    let mut begun = [0; 15];
    line.0.read_exact(&mut begun).unwrap();
    assert_eq!(&begun, b"HTTP/1.1 200 OK");
    assert!(by(&admin, &node, &["user", "remove", "eve"]).0);
    // The last chunk is empty. Without it an event or a comment would come each second.
    let mut rest = Vec::new();
    within("the events end", || {
        let mut bytes = [0; 1 << 16];
        let read = line.0.read(&mut bytes).unwrap();
        rest.extend(&bytes[..read]);
        rest.ends_with(b"0\r\n\r\n")
    });
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn every_node_knows_the_users_and_remembers_them() {
    let folder = Folder::new();
    let first = single(&folder, TRUSTED);
    let mut second = Plan::store(&folder.0, &next_host(), &[&first.plan.host]).start();
    second.wait_until_ready();
    assert!(first.writes("k", "v") && second.reads("k", "v"));
    let admin = add(None, &first, &["root", "--role", "admin"]);
    within("the other node knows it", || second.get("k").status == 401);
    assert!(by(&admin, &second, &["get", "k"]).0);
    let plan = second.kill();
    let first_plan = first.kill();

    // A restarted node refuses unknown clients even while Prophet is down.
    let second = plan.start();
    within("it is there", || std::net::TcpStream::connect(second.plan.address()).is_ok());
    assert_eq!(second.get("k").status, 401);
    let lost = Plan { config: first_plan.config.replace("[security]", "[security]\ntoken-auth = false"), ..first_plan };
    let mut first = lost.start();
    first.wait_until_ready();
    within("an administrator without a token gets in where the configuration says so", || first.reads("k", "v"));
    let another = add(None, &first, &["root", "--role", "admin"]);
    within("the old token is replaced", || second.is_refusing(&admin) && by(&another, &second, &["get", "k"]).0);
    assert_token_is_not_stored(&second.plan.data(), &another);
}

/// Adds the user of a restore as a restore does, since `ctl user add` refuses its name. Returns its token.
fn add_restorer(admin: &str, node: &Node) -> String {
    let token = "token-of-the-restore";
    let hash = matrixkv_client::token_hash_hex(token.as_bytes());
    let put =
        serde_json::json!({ "command": "put", "name": "matrixkv-restore", "role": "admin", "token-sha256": hash });
    let head = format!("authorization: Bearer {admin}\r\n");
    assert_eq!(crate::watch_http::send(node, "POST /users", &head, &put.to_string()).answer().status, 200);
    token.into()
}

fn assert_names_remedies(output: &str) {
    assert!(output.contains("--secret") && output.contains("security.trusted-networks"), "{output}");
}

#[test]
fn a_new_node_cannot_bypass_the_users_of_a_single_node() {
    let folder = Folder::new();
    let node = single(&folder, "");
    assert!(node.writes("k", "private"));
    let admin = add(None, &node, &["root", "--role", "admin"]);
    let store = Plan::store(&folder.0, &next_host(), &[&node.plan.host]);
    let member = Plan::member(&folder.0, &next_host(), &format!("http://{}:2380", node.plan.host), TRUSTED);
    for newcomer in [&store, &member] {
        assert_names_remedies(&newcomer.start_expecting_failure());
    }

    // The advice of the refusal helps.
    let plan = node.stop();
    let mut node = Plan { config: format!("{}\n{TRUSTED}", plan.config), ..plan }.start();
    node.wait_until_ready();
    let mut store = store.start();
    store.wait_until_ready();
    assert!(store.get("k").status == 401 && by(&admin, &store, &["get", "k"]).1.contains("private"));
}

#[test]
fn several_nodes_on_an_untrusted_network_get_users_only_by_a_restore() {
    let folder = Folder::new();
    let (old, first) = (single(&folder, ""), single(&folder, ""));
    let mut second = Plan::store(&folder.0, &next_host(), &[&first.plan.host]).start();
    second.wait_until_ready();
    let (code, _, error) = ctl(&second, &["user", "add", "root", "--role", "admin"]);
    assert_eq!(code, 1, "{error}");
    assert_names_remedies(&error);
    let (code, _, error) = ctl(&second, &["user", "add", "matrixkv-restore", "--role", "admin"]);
    assert!(code == 2 && error.contains("reserved"), "{error}");

    assert!(old.writes("k", "private"));
    let (admin, backup) =
        (add(None, &old, &["root", "--role", "admin"]), folder.0.join("backup").display().to_string());
    done(&old, &["--token", &admin, "backup", &backup]);
    // An earlier restore has ended before it could remove its user, and has printed the token.
    let restorer = add_restorer("none", &first);
    done(&first, &["--token", &restorer, "restore", &backup]);
    assert!(second.get("k").status == 401 && by(&admin, &second, &["get", "k"]).1.contains("private"));
    assert!(!by(&admin, &first, &["user", "list"]).1.contains("matrixkv-restore"));
    within("status has the advice", || by(&admin, &first, &["status"]).1.contains("Before you add a node"));
}

#[test]
fn the_last_user_stays() {
    let folder = Folder::new();
    let (node, other) = (single(&folder, ""), single(&folder, ""));
    let admin = add(None, &node, &["root", "--role", "admin"]);
    let (is_done, output) = by(&admin, &node, &["user", "remove", "root"]);
    assert!(!is_done && output.contains("last user"), "{output}");
    assert_eq!(node.get("k").status, 401);

    // A restore removes the user of that name, so it must not be the only one that protects the keys.
    let restorer = add_restorer(&admin, &node);
    let backup = folder.0.join("backup").display().to_string();
    for command in [&["user", "remove", "root"][..], &["set", "k", "private"], &["backup", &backup]] {
        assert!(by(&restorer, &node, command).0, "{command:?}");
    }
    let (code, _, error) = ctl(&other, &["restore", &backup]);
    assert!(code == 1 && error.contains("open to every client") && other.has_nothing_at("k"), "{error}");
}

impl Node {
    fn is_refusing(&self, token: &str) -> bool {
        !by(token, self, &["get", "k"]).0
    }
}

/// No file of a node has the token itself.
fn assert_token_is_not_stored(folder: &Path, token: &str) {
    for file in fs::read_dir(folder).unwrap() {
        let bytes = fs::read(file.unwrap().path()).unwrap_or_default();
        assert!(!bytes.windows(token.len()).any(|part| part == token.as_bytes()));
    }
}

#[test]
fn wrong_tokens_at_a_high_rate_are_slowed_and_lock_no_user_out() {
    let folder = Folder::new();
    let mut node = redis::start(&folder);
    let admin = add(None, &node, &["root", "--role", "admin"]);
    let http = || assert_eq!(status(&node, "/get?key=k", "authorization: Bearer wrong\r\n").0, 401);
    let resp = || assert!(redis::connect(&node).ask("AUTH wrong").starts_with("-WRONGPASS"));
    for guess in [&http as &(dyn Fn() + Sync), &resp] {
        let until = Instant::now() + Duration::from_secs(2);
        let flood = || (0..10_000).take_while(|_| Instant::now() < until).inspect(|_| guess()).count();
        let guesses: usize = std::thread::scope(|scope| {
            let floods = [(); 8].map(|()| scope.spawn(flood));
            assert!(by(&admin, &node, &["set", "k", "v"]).0);
            floods.into_iter().map(|flood| flood.join().unwrap()).sum()
        });
        // Three periods at most, each with ten quick answers and a slow one for each thread.
        assert!(guesses <= 3 * (10 + 8), "{guesses} tokens were tried");
    }
    node.wait_for_log("too many wrong tokens");
    assert!(node.log().matches("too many wrong tokens").count() <= 8, "{}", node.log());
}
