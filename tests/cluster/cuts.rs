//! One moment across shards: scans, exports and backups.

use std::{
    fs,
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    process::Command,
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use matrixkv::client::{Client, Failure, Step, Txn};
use matrixkv_base::types::Rng;
use serde_json::{Value, json};

use crate::{
    stores::{cluster, leader, shard_at},
    support::{Folder, Line, Node, asked, ctl, done, single, within, without_volatile_warning},
    transactions::{runtime, set, two_shards, txn},
    users,
};

/// Gives a key of each shard this value.
fn write_both(node: &Node, value: &str) {
    txn(node, "", &json!({ "then": [set("a", value), set("z", value)] }));
}

fn begin_cut(node: &Node) -> String {
    let mut cut = None;
    within("a cut begins", || {
        let answer: Value = serde_json::from_str(&node.request("POST", "/cuts", b"").body).unwrap();
        cut = answer["cut"].as_str().map(String::from);
        cut.is_some()
    });
    cut.unwrap()
}

/// The values of `a` and `z` in the files of a backup.
fn saved(backup: &Path) -> [String; 2] {
    let text: String =
        (1..).map_while(|number| fs::read_to_string(backup.join(format!("{number:06}.rows"))).ok()).collect();
    ["a\t", "z\t"].map(|start| text.lines().find_map(|line| line.strip_prefix(start)).unwrap().to_owned())
}

#[test]
fn all_pages_of_a_cut_show_its_moment() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    write_both(&node, "1");
    let first = asked(&node, "/scan?consistent=true&limit=1");
    write_both(&node, "2");
    let cut = begin_cut(&node);
    write_both(&node, "3");

    let [next, of_scan] = ["next", "cut"].map(|field| first[field].as_str().unwrap());
    let second = asked(&node, &format!("/scan?start={next}&cut={of_scan}"));
    assert_eq!(first["rows"], json!([{ "key": "a", "value": "1" }]));
    assert_eq!(second, json!({ "rows": [{ "key": "z", "value": "1" }], "next": null, "error": "" }));
    assert_eq!(asked(&node, &format!("/export?from=m&cut={cut}"))["rows"], "z\t2\n");
    assert_eq!(asked(&node, &format!("/scan?end=b&cut={cut}"))["rows"][0]["value"], "2");

    for (method, path, body) in [
        ("GET", format!("/scan?consistent=false&cut={cut}"), ""),
        ("GET", format!("/export?view=1.1.1&cut={cut}"), ""),
        ("GET", "/scan?consistent=yes".into(), ""),
        ("GET", "/scan?cut=7".into(), ""),
        ("POST", "/cuts".into(), r#"{"start":"a"}"#),
        ("POST", "/cuts?start=a".into(), ""),
        ("DELETE", "/cuts".into(), ""),
    ] {
        assert_eq!(node.request(method, &path, body.as_bytes()).status, 400, "{method} {path}");
    }
    for ended in [of_scan, &cut] {
        assert_eq!(node.request("DELETE", &format!("/cuts?cut={ended}"), b"").status, 200);
        within("the cut is over", || node.request("GET", &format!("/scan?cut={ended}"), b"").status == 400);
    }
    assert_eq!(done(&node, &["scan", "--consistent", "--all"]), "a\t3\nz\t3\n");
}

#[test]
fn an_export_outlives_the_replica_that_holds_its_view() {
    let folder = Folder::new();
    let nodes = cluster(&folder, 2, 1);
    write_both(&nodes[0], "1");
    let holder = leader(&shard_at(&nodes[0], "")).unwrap();
    let [first, second] = [(); 2].map(|()| asked(&nodes[0], "/export?bytes=1"));
    let page_after = |page: &Value| {
        let [from, view] = ["from", "view"].map(|field| page["next"][field].as_str().unwrap());
        nodes[0].request("GET", &format!("/export?from={from}&view={view}"), b"")
    };
    done(&nodes[0], &["drain", &holder.to_string()]);
    write_both(&nodes[0], "2");
    let last = page_after(&first);
    assert!(last.status == 200 && last.body.contains(r#""z\t1\n""#), "{last:?}");
    assert_eq!(page_after(&first).status, 400, "the view is given up after its last page");
    assert_eq!(page_after(&second).status, 200);
}

#[test]
fn scans_that_are_not_finished_leave_a_place_for_a_backup() {
    let folder = Folder::new();
    let node = single(&folder, "limits.request-deadline = \"1s\"\nlimits.memory-max = \"256MB\"");
    write_both(&node, "1");
    let is_full = || node.request("GET", "/scan?consistent=true&limit=1", b"").body.contains("has 3 cuts already");
    within("scans fill their places", is_full);
    let (code, _, error) = ctl(&node, &["backup", folder.0.join("backup").to_str().unwrap()]);
    assert!(code == 0 && !error.contains("cuts already"), "{error}");
}

/// As in `ctl scan --consistent | head -n 0`. The store keeps three cuts, each for longer than a request waits.
#[test]
fn a_scan_releases_its_cut_when_its_reader_has_gone() {
    let folder = Folder::new();
    let node = single(&folder, "limits.memory-max = \"256MB\"");
    write_both(&node, "1");
    for options in [&[][..], &["-o", "json"]].repeat(4) {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        let mut matrixkv = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
        matrixkv.args(["ctl", "--node", &node.plan.address()]).args(options);
        let output = matrixkv.args(["scan", "--consistent", "--limit", "1"]).stdout(writer).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn only_its_user_or_an_administrator_ends_a_cut() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    write_both(&node, "1");
    let root = users::add(None, &node, &["root", "--role", "admin"]);
    let [alice, bob] = ["alice", "bob"].map(|name| users::add(Some(&root), &node, &[name, "--read", "a"]));
    let ask = |token: &str, request: &str| {
        let mut line = Line::open(&node.plan.address());
        line.send(format!("{request} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {token}\r\n\r\n").as_bytes());
        line.answer()
    };
    for (owner, ender) in [(&root, &root), (&alice, &alice), (&alice, &root)] {
        let mut begun = Value::Null;
        within("a cut begins", || {
            begun = serde_json::from_str(&ask(owner, "POST /cuts").body).unwrap();
            begun["cut"].is_string()
        });
        let [end, scan] =
            ["DELETE /cuts", "GET /scan"].map(|to| format!("{to}?cut={}", begun["cut"].as_str().unwrap()));
        assert_eq!(ask(&bob, &end).status, 403);
        let page: Value = serde_json::from_str(&ask(&bob, &scan).body).unwrap();
        assert_eq!(page["rows"], json!([{ "key": "a", "value": "1" }]), "the reader's own rights count");
        assert_eq!(ask(ender, &end).status, 200);
        within("the cut is over", || ask(owner, &scan).status == 400);
        assert_eq!(ask(ender, &end).status, 200, "a retry");
    }
}

#[test]
fn the_next_of_a_page_that_ends_with_a_longest_key_is_taken() {
    let folder = Folder::new();
    let node = single(&folder, "limits.key-bytes-max = \"4B\"");
    assert!(node.writes("aaaa", "1") && node.request("PUT", "/kv/b%FF", b"2").status == 200);
    assert_eq!(asked(&node, "/scan?limit=1")["next"], "aaaa\0");
    assert_eq!(asked(&node, "/scan?start=aaaa%00")["rows"][0]["value"], "2");
    assert_eq!(node.request("GET", "/scan?start=aaaaa", b"").status, 400);
}

#[test]
fn an_interrupted_backup_mixes_no_moments_unless_it_says_so() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    let backup = folder.0.join("backup");
    let back_up = |more: &[&str]| {
        let (code, out, error) = ctl(&node, &[&["backup", backup.to_str().unwrap()], more].concat());
        assert!(code == 0 && out.contains("2 keys of 2 shards"), "{out}{error}");
        (error.contains("begins again"), error.contains("is per shard"), saved(&backup).concat())
    };
    let interrupt = |value| {
        fs::remove_file(backup.join("000002.rows")).unwrap();
        write_both(&node, value);
    };
    write_both(&node, "1");
    assert_eq!(back_up(&[]), (false, false, "11".into()));
    interrupt("2");
    assert_eq!(back_up(&[]), (true, false, "22".into()));
    interrupt("3");
    assert_eq!(back_up(&["--per-shard"]), (false, true, "23".into()));
    let (_, _, error) = ctl(&node, &["restore", backup.to_str().unwrap()]);
    assert!(error.contains("is per shard"), "{error}");
    interrupt("4");
    assert_eq!(back_up(&["--per-shard"]), (false, true, "24".into()));
    fs::remove_file(backup.join("000001.rows")).unwrap();
    let (_, _, error) = ctl(&node, &["restore", backup.to_str().unwrap()]);
    assert!(error.contains("000001.rows is missing"), "{error}");
}

/// The address of a proxy that passes on each request as `change` returns it. Each must arrive in one piece.
fn proxy(node: &Node, change: fn(String) -> String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, node) = (listener.local_addr().unwrap().to_string(), node.plan.address());
    thread::spawn(move || {
        for mut client in listener.incoming().map(Result::unwrap) {
            let mut server = TcpStream::connect(&node).unwrap();
            let (mut answers, mut back) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut answers, &mut back));
            thread::spawn(move || {
                let mut request = [0; 4096];
                while let Ok(bytes @ 1..) = client.read(&mut request) {
                    server.write_all(change(String::from_utf8_lossy(&request[..bytes]).into()).as_bytes()).unwrap();
                }
            });
        }
    });
    address
}

/// The standard error of a backup that must be done.
fn back_up_through(address: &str, backup: &Path) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
    let output = command.args(["ctl", "--node", address, "backup"]).arg(backup).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    without_volatile_warning(str::from_utf8(&output.stderr).unwrap())
}

#[test]
fn a_backup_goes_on_in_a_cut_that_still_lasts() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    let backup = folder.0.join("backup");
    write_both(&node, "1");
    back_up_through(&proxy(&node, |request| request.replace("DELETE /cuts", "DELETE /lost")), &backup);
    fs::remove_file(backup.join("000002.rows")).unwrap();
    write_both(&node, "2");
    assert_eq!(back_up_through(&node.plan.address(), &backup), "");
    assert_eq!(saved(&backup), ["1", "1"]);
}

#[test]
fn the_files_of_a_backup_per_shard_do_not_join_those_of_a_cut() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    let backup = folder.0.join("backup");
    write_both(&node, "1");
    done(&node, &["backup", backup.to_str().unwrap(), "--per-shard"]);
    assert_eq!(saved(&backup), ["1", "1"]);

    fs::remove_file(backup.join("000002.rows")).unwrap();
    write_both(&node, "2");
    assert!(back_up_through(&node.plan.address(), &backup).contains("begins again"));
    assert_eq!(saved(&backup), ["2", "2"]);
}

/// A node with a shard for each of these letters. Each shard has so many values of 400 kB, and a page takes 1 MB.
fn shards_with_pages(folder: &Folder, config: &str, letters: &str, values: usize) -> Node {
    let node = single(folder, config);
    for letter in letters.chars().skip(1) {
        done(&node, &["split", &letter.to_string()]);
    }
    for letter in letters.chars() {
        let value = letter.to_string().repeat(400_000);
        for number in 0..values {
            within("it is written", || node.writes(&format!("{letter}{number}"), &value));
        }
    }
    let shards = || asked(&node, "/shards")["shards"].as_array().map(Vec::len);
    within("Prophet knows all shards", || shards() == Some(letters.len()));
    node
}

/// The name of each file in the folder, with the keys of its rows.
fn keys_by_file(backup: &Path) -> Vec<String> {
    let describe = |file: fs::DirEntry| {
        let text = fs::read_to_string(file.path()).unwrap();
        let rows = text.lines().filter(|line| !line.starts_with('#'));
        let keys: String = rows.map(|row| row.split_once('\t').unwrap().0).collect();
        format!("{}:{keys}", file.file_name().display())
    };
    let mut files: Vec<_> = fs::read_dir(backup).unwrap().map(|file| describe(file.unwrap())).collect();
    files.sort();
    files
}

#[test]
fn a_backup_reads_four_shards_at_once() {
    /// The requests for pages that the proxy holds now, and the most that it has held.
    static HELD: Mutex<(usize, usize)> = Mutex::new((0, 0));
    static ARRIVED: Condvar = Condvar::new();
    /// Holds each page but the very first until four are under way, and then long enough for a fifth to arrive.
    fn hold(request: String) -> String {
        if request.starts_with("GET /export?") && !request.contains("from=&") {
            let mut held = HELD.lock().unwrap();
            held.0 += 1;
            held.1 = held.1.max(held.0);
            ARRIVED.notify_all();
            drop(ARRIVED.wait_timeout_while(held, Duration::from_secs(4), |held| held.1 < 4).unwrap());
            thread::sleep(Duration::from_millis(50));
            HELD.lock().unwrap().0 -= 1;
        }
        request
    }
    let folder = Folder::new();
    let node = shards_with_pages(&folder, "", "abcdef", 1);
    let [full, increment] = ["full", "increment"].map(|name| folder.0.join(name));
    let address = proxy(&node, hold);
    let most_at_once = |backup: &Path, more: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
        let output = command.args(["ctl", "--node", &address, "backup"]).arg(backup).args(more).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        std::mem::take(&mut *HELD.lock().unwrap()).1
    };
    assert_eq!(most_at_once(&full, &[]), 4);
    let files = "000001.rows:a0 000002.rows:b0 000003.rows:c0 000004.rows:d0 000005.rows:e0 000006.rows:f0 lock:";
    assert_eq!(keys_by_file(&full).join(" "), files);

    within("it is written", || node.writes("d1", "new"));
    assert_eq!(most_at_once(&increment, &["--since", full.to_str().unwrap()]), 4);
    let files =
        "000001.changes: 000002.changes: 000003.changes: 000004.changes:d1 000005.changes: 000006.changes: lock:";
    assert_eq!(keys_by_file(&increment).join(" "), files);
}

#[test]
fn a_backup_per_shard_needs_no_more_views_than_a_small_node_allows() {
    let folder = Folder::new();
    // Such a node pins two views for exports.
    let node = shards_with_pages(&folder, "[limits]\nmemory-max = \"64MB\"", "abcde", 7);
    let backup = folder.0.join("backup");
    fs::create_dir(&backup).unwrap();
    fs::write(backup.join("unfinished-4"), "# left by an interrupted backup").unwrap();
    assert!(done(&node, &["backup", backup.to_str().unwrap(), "--per-shard"]).starts_with("35 keys of 5 shards"));
    assert_eq!(keys_by_file(&backup).len(), 6, "five files and the lock");
    done(&node, &["backup", backup.to_str().unwrap(), "--verify"]);
}

const ACCOUNTS: u64 = 40;
const BALANCE: i64 = 1000;

fn account(number: u64) -> String {
    format!("{number:02}")
}

/// The number of accounts in the output of a scan, and their sum.
fn total(rows: &str) -> (u64, i64) {
    let balances = rows.lines().map(|line| line.split_once('\t').unwrap().1.parse::<i64>().unwrap());
    balances.fold((0, 0), |(count, sum), balance| (count + 1, sum + balance))
}

/// Moves money between random accounts until `stop` is set.
async fn transfer(client: Client, mut rng: Rng, count: Arc<AtomicU64>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::Relaxed) {
        let [from, to] = [(); 2].map(|()| account(rng.below(ACCOUNTS)));
        let amount = rng.between(1, 100) as i64;
        match client.txn(&Txn::new().then(Step::add(from, -amount)).then(Step::add(to, amount))).await {
            Ok(_) => drop(count.fetch_add(1, Ordering::Relaxed)),
            // The sum stays the same whether it has happened or not.
            Err(Failure::NotNow(_) | Failure::Unknown(_)) => {}
            Err(refused) => panic!("{refused}"),
        }
    }
}

fn back_up_a_bank(rounds: usize) {
    let folder = Folder::new();
    let nodes = cluster(&folder, 3, 3);
    ["10", "20", "30"].iter().for_each(|key| drop(done(&nodes[0], &["split", key])));
    let opening: Vec<_> = (0..ACCOUNTS).map(|number| set(&account(number), &BALANCE.to_string())).collect();
    txn(&nodes[0], "", &json!({ "then": opening }));
    let runtime = runtime();
    let _inside = runtime.enter();
    let (count, stop) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
    let client = |number: u64| Client::new([nodes[number as usize % 3].plan.address()]);
    let tasks: Vec<_> = (0..8)
        .map(|number| runtime.spawn(transfer(client(number), Rng::new(number), count.clone(), stop.clone())))
        .collect();
    let exact = (ACCOUNTS, ACCOUNTS as i64 * BALANCE);
    for round in 0..rounds {
        let before = count.load(Ordering::Relaxed);
        within("money is being moved", || count.load(Ordering::Relaxed) > before + 20);
        let backup = folder.0.join(format!("backup{round}"));
        let error = back_up_through(&nodes[round % 3].plan.address(), &backup);
        assert!(!error.contains("per shard"), "{error}");
        let new = single(&folder, "");
        done(&new, &["restore", backup.to_str().unwrap()]);
        assert_eq!(total(&done(&new, &["scan", "--all"])), exact, "the backup of round {round}");
        // On a busy machine the stores may need more than the longest pause. A backup tries again by itself.
        within("a consistent scan is served", || {
            let (code, rows, error) = ctl(&nodes[round % 3], &["scan", "--all", "--consistent"]);
            assert!(if code == 0 { total(&rows) == exact } else { error.contains("status 503") }, "{rows}{error}");
            code == 0
        });
    }
    stop.store(true, Ordering::Relaxed);
    tasks.into_iter().for_each(|task| runtime.block_on(task).unwrap());
}

#[test]
fn a_backup_under_transfers_restores_the_exact_sum() {
    back_up_a_bank(1);
}

#[test]
#[ignore = "long: run by `just soak`"]
fn twenty_backups_under_transfers_restore_the_exact_sum() {
    back_up_a_bank(20);
}
