//! Client sessions over HTTP, and through the Rust client.

use matrixkv::client::{Client, Step, Txn, When};

use crate::{
    support::{Folder, Line, Node, PATIENCE, single, within},
    users,
};

/// The status and the body of the answer. `session` may be followed by further headers.
fn ask(node: &Node, request: &str, session: &str, body: &str) -> (u16, String) {
    let mut line = Line::open(&node.plan.address());
    let head = format!("{request} HTTP/1.1\r\nhost: x\r\nclient-session: {session}\r\ncontent-length: {}", body.len());
    line.send(format!("{head}\r\n\r\n{body}").as_bytes());
    let answer = line.answer();
    (answer.status, answer.body)
}

fn with_two_shards(folder: &Folder) -> Node {
    let node = single(folder, "");
    within("it splits", || node.request("POST", "/split", br#"{"key":"m"}"#).status == 200);
    node
}

#[test]
fn a_session_repeats_its_last_answer_and_refuses_earlier_numbers() {
    let folder = Folder::new();
    let node = with_two_shards(&folder);
    let take_lock = || ask(&node, "PUT /kv/lock", "a 5\r\nif-none-match: *", "mine");
    assert_eq!(take_lock().0, 200);
    assert!(node.writes("lock", "theirs"));
    assert_eq!(take_lock().0, 200);
    assert_eq!(ask(&node, "DELETE /kv/lock", "a 5", "").0, 409, "the number of another request");

    for (session, second) in [("a 6", "b"), ("a 7", "z")] {
        let both = format!(r#"{{"then":[{{"op":"add","key":"a","by":1}},{{"op":"add","key":"{second}","by":1}}]}}"#);
        let statuses = [session, session, "a 4"].map(|session| ask(&node, "POST /txn", session, &both).0);
        assert_eq!(statuses, [200, 200, 409]);
        assert!(node.reads(second, "1"));
    }
    // The last transaction has acknowledged lower numbers in both of its shards.
    assert_eq!(["a 6", "a 7"].map(|session| ask(&node, "PUT /kv/z", session, "late").0), [409, 409]);
    let (status, body) = take_lock();
    assert!(
        status == 409 && body.contains(r#"the next valid number is 8","code":"stale-number","next-number":8}"#),
        "{status} {body}"
    );

    let too_high = format!("a {}", u64::MAX);
    for wrong in
        ["", "a", "a 0", "a -1", "a 9 9", &too_high, "a 9\r\nclient-session: b 9", "a 9\r\nif-none-match: \"1\""]
    {
        assert_eq!(ask(&node, "DELETE /kv/lock", wrong, "").0, 400, "{wrong}");
    }
    assert_eq!(ask(&node, "POST /delete-range", "a 9", r#"{"prefix":"l"}"#).0, 400);
    assert!(node.reads("lock", "theirs") && node.reads("a", "2"));
}

#[test]
fn a_retry_gets_short_results_after_a_restart_and_is_told_of_long_ones() {
    let folder = Folder::new();
    let node = with_two_shards(&folder);
    within("it serves", || node.writes("long", &"v".repeat(17_000)));
    let body = |second, read| {
        let add = |key| format!(r#"{{"op":"add","key":"{key}","by":1}}"#);
        format!(r#"{{"then":[{},{},{{"op":"get","key":"{read}"}}]}}"#, add("a"), add(second))
    };
    let cases = [("b", "a"), ("z", "a"), ("b", "long"), ("z", "long")];
    let send_all =
        |node: &Node| cases.map(|(key, read)| ask(node, "POST /txn", &format!("{key}-{read} 1"), &body(key, read)));
    let first = send_all(&node);
    let mut node = node.kill().start();
    node.wait_until_ready();
    within("it serves", || node.reads("a", "4") && node.reads("z", "2"));
    let again = send_all(&node);
    assert!(first[..2] == again[..2] && first[1].1.contains(r#""number":2"#), "{:?} {:?}", &first[..2], &again[..2]);
    for (status, body) in &again[2..] {
        assert!(*status == 200 && body.contains(r#""results":null,"results-missing":"an earlier"#), "{body}");
    }
    assert!(node.reads("a", "4"));
}

#[test]
fn a_session_that_goes_on_displaces_no_results() {
    let folder = Folder::new();
    let node = single(&folder, "");
    within("it serves", || node.writes("long", &"v".repeat(15_000)));
    let read = r#"{"then":[{"op":"get","key":"long"},{"op":"add","key":"count","by":1}]}"#;
    let first = ask(&node, "POST /txn", "slow 1", read);
    for number in (2..100).step_by(2) {
        assert_eq!(ask(&node, "POST /txn", &format!("busy {number}"), read).0, 200);
        assert_eq!(ask(&node, "PUT /kv/other", &format!("busy {}", number + 1), "v").0, 200);
    }
    assert!(ask(&node, "POST /txn", "slow 1", read) == first);
}

#[test]
fn a_client_with_retries_writes_one_key_at_any_rate() {
    let folder = Folder::new();
    let node = with_two_shards(&folder);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _inside = runtime.enter();
    let client = Client::new([node.plan.address()]).with_retries(PATIENCE);
    let count = Txn::new().then(Step::add("a", 1)).then(Step::add("z", 1));
    let task = async |_| {
        for _ in 0..30 {
            assert_eq!(client.set("lock", "mine").await, Ok(()));
            assert_eq!(client.delete_if("lock", When::Absent).await, Ok(false));
            assert!(client.txn(&count).await.unwrap().is_then);
        }
    };
    runtime.block_on(futures_util::future::join_all((0..10).map(task)));
    assert!(node.reads("a", "300") && node.reads("z", "300"));
}

#[test]
fn two_users_may_choose_the_same_name_for_a_session() {
    let folder = Folder::new();
    let node = single(&folder, "");
    within("it serves", || node.writes("k", "v"));
    let first = users::add(None, &node, &["first", "--role", "admin"]);
    let second = users::add(Some(&first), &node, &["second", "--role", "admin"]);
    let put =
        |token: &str, number| ask(&node, "PUT /kv/k", &format!("a {number}\r\nauthorization: Bearer {token}"), "v").0;
    assert_eq!([put(&first, 9), put(&second, 5), put(&second, 4), put(&first, 8)], [200, 200, 409, 409]);
}

#[test]
fn a_transaction_is_refused_if_only_its_second_shard_knows_a_higher_number() {
    let folder = Folder::new();
    let node = with_two_shards(&folder);
    within("it serves", || node.writes("z", "0"));
    assert_eq!(ask(&node, "PUT /kv/z", "a 2", "7").0, 200);
    let both = r#"{"then":[{"op":"add","key":"a","by":1},{"op":"add","key":"z","by":1}]}"#;
    assert_eq!(ask(&node, "POST /txn", "a 1", both).0, 409);
    assert!(node.has_nothing_at("a") && node.reads("z", "7"));
}
