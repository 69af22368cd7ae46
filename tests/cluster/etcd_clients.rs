//! What programs expect of an etcd beside keys, watches and leases: locks, elections, shared keys, and the answers that
//! tools check.

use std::thread;

use matrixkv_etcd::{Status, proto::*};
use serde_json::json;

use crate::{
    etcd::{Client, everything},
    keyspaces::{call, contents, etcd_address, fails, grant, with_etcd},
    support::{Folder, Line, ctl, done, within},
    users::add,
};

fn candidate(lease: i64, value: &'static str) -> LockRequest {
    LockRequest { name: "job".into(), lease, value: value.into() }
}

#[test]
fn a_lock_goes_to_the_next_waiter_and_one_that_gives_up_leaves() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    (26..30).for_each(|lease| grant(&etcd_address(&node), lease));
    let lock = |lease| Client::connect(&node, None).call::<LockResponse>("v3lockpb.Lock/Lock", &candidate(lease, ""));
    let client = Client::connect(&node, None);
    let queue_is = |keys: &str| within(keys, || client.keys().unwrap().1 == keys);
    let key = lock(26).unwrap().key;
    assert_eq!(lock(26).unwrap().key, "job/1a");

    let mut impatient = Client::connect(&node, None);
    impatient.1.metadata.insert("grpc-timeout", "500m".parse().unwrap());
    assert_eq!(impatient.call::<LockResponse>("v3lockpb.Lock/Lock", &candidate(27, "")), Err(Status::TIMED_OUT));
    queue_is("job/1a");
    let (mut line, body) = (Line::open(&etcd_address(&node)), r#"{"name":"am9i","lease":27}"#);
    line.send(
        format!("POST /v3/lock/lock HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes(),
    );
    queue_is("job/1a job/1b");
    drop(line);
    queue_is("job/1a");

    thread::scope(|scope| {
        let second = scope.spawn(|| lock(28));
        queue_is("job/1a job/1c");
        let third = scope.spawn(|| lock(29));
        queue_is("job/1a job/1c job/1d");
        client.call::<HeaderResponse>("Lease/LeaseRevoke", &LeaseId { id: 28 }).unwrap();
        assert_eq!(second.join().unwrap(), Err(Status::SESSION_EXPIRED));
        let released: HeaderResponse = client.call("v3lockpb.Lock/Unlock", &UnlockRequest { key }).unwrap();
        assert_eq!(third.join().unwrap().unwrap(), LockResponse { header: released.header, key: "job/1d".into() });
    });
}

#[test]
fn an_observer_follows_an_election() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    let client = Client::connect(&node, None);
    let leader = || client.call::<LeaderResponse>("v3electionpb.Election/Leader", &candidate(0, ""));
    assert_eq!(leader(), Err(Status::NO_ELECTED_LEADER));
    let elected: CampaignResponse = client.call("v3electionpb.Election/Campaign", &candidate(0, "one")).unwrap();
    let observing = async { client.1.call_server_streaming("v3electionpb.Election/Observe", &candidate(0, "")).await };
    let mut observed = client.0.block_on(observing).unwrap();
    let mut next_value = || client.0.block_on(observed.next::<LeaderResponse>()).unwrap().unwrap().kv.unwrap().value;
    assert_eq!(next_value(), "one");
    let proclaim = ProclaimRequest { leader: elected.leader, value: "two".into() };
    client.call::<HeaderResponse>("v3electionpb.Election/Proclaim", &proclaim).unwrap();
    assert_eq!([next_value(), leader().unwrap().kv.unwrap().value], ["two"; 2]);
    client.call::<HeaderResponse>("v3electionpb.Election/Resign", &proclaim).unwrap();
    assert_eq!(client.call::<HeaderResponse>("v3electionpb.Election/Proclaim", &proclaim), Err(Status::NOT_ELECTED));
    call(&etcd_address(&node), "election/campaign", json!({ "name": "am9i", "value": "dGhyZWU=" })).unwrap();
    assert_eq!(next_value(), "three");
}

#[test]
fn users_share_a_keyspace_only_on_purpose_and_also_after_a_restore() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    let root = add(None, &node, &["root", "--role", "admin"]);
    let as_root = |arguments: &[&'static str]| [&["--token", root.as_str(), "user"], arguments].concat();
    let writer = add(Some(&root), &node, &["writer", "--write", "x"]);
    Client::login(&node, "writer", &writer).unwrap().put("shared", "").unwrap();
    assert!(ctl(&node, &as_root(&["add", "lone", "--read", "x"])).2.contains("read one of these: writer"));
    let reader = add(Some(&root), &node, &["reader", "--read", "", "--keyspace", "writer"]);
    let only_reads = |node| {
        let client = Client::login(node, "reader", &reader).unwrap();
        assert_eq!((client.keys().unwrap().1, client.put("a", "")), ("shared".into(), Err(Status::PERMISSION_DENIED)));
    };
    only_reads(&node);

    let (backup, restored) = (folder.0.join("backup").display().to_string(), with_etcd(&folder, ""));
    done(&node, &["--token", &root, "backup", &backup]);
    done(&restored, &["restore", &backup]);
    only_reads(&restored);

    fails(&node, &as_root(&["add", "reader", "--read", "x"]), 1, "--keyspace writer");
    done(&node, &as_root(&["remove", "writer"]));
    fails(&node, &as_root(&["add", "writer", "--write", "x"]), 1, "reader uses the keyspace of writer");
    done(&node, &as_root(&["add", "writer", "--write", "x", "--keyspace", "writer"]));
    fails(&node, &as_root(&["add", "other", "--keyspace", "no name"]), 1, "letters, digits");
}

#[test]
fn tools_get_the_answers_that_they_check() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    let (address, client) = (etcd_address(&node), Client::connect(&node, None));
    let ask = |path: &str| call(&address, path, json!({ "unknown": 1 })).unwrap();
    assert_eq!(ask("maintenance/status")["version"], "3.5.30");
    assert!(ask("cluster/member/list")["members"][0]["peerURLs"][0].is_string());
    assert!(ask("maintenance/defragment")["header"].is_object() && ask("auth/status")["enabled"].is_null());
    let health = client.call("grpc.health.v1.Health/Check", &HealthCheckRequest::default());
    assert_eq!(health, Ok(HealthCheckResponse { status: 1 }));

    assert_eq!(call(&address, "lease/grant", json!({ "TTL": 10.0 })).unwrap()["TTL"], "10");
    call(&address, "kv/put", json!({ "key": "YW\r\nJj\n" })).unwrap();
    assert_eq!(contents(&node).unwrap().1[0]["key"], "YWJj");
    assert_eq!(client.range(everything()).unwrap().count, 1);

    let root = add(None, &node, &["root", "--role", "admin"]);
    assert_eq!(ask("auth/status")["enabled"], true);
    done(&node, &["--token", &root, "etcd", "give", "root"]);
    let token =
        call(&address, "auth/authenticate", json!({ "name": "root", "password": root })).unwrap()["token"].take();
    let (mut line, head) = (Line::open(&address), format!("grpc-metadata-token: {}", token.as_str().unwrap()));
    line.send(format!("POST /v3/lease/leases HTTP/1.1\r\nhost: x\r\n{head}\r\n\r\n").as_bytes());
    assert_eq!(line.answer().status, 200);
}

#[test]
fn a_removed_user_gets_no_further_event() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    let root = add(None, &node, &["root", "--role", "admin"]);
    let writer = Client::login(&node, "root", &root).unwrap();
    for name in ["one", "two", "three"] {
        let token = add(Some(&root), &node, &[name, "--read", "k", "--keyspace", "root"]);
        let reader = Client::login(&node, name, &token).unwrap();
        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let watch = WatchRequest { create_request: Some(create), ..Default::default() };
        let (_requests, mut responses) = reader.0.block_on(reader.1.stream("Watch/Watch", &watch)).unwrap();
        assert!(reader.0.block_on(responses.next::<WatchResponse>()).unwrap().unwrap().created);
        // Neither a further right nor a new token ends its watch.
        done(&node, &["--token", &root, "user", "grant", name, "--read", "y"]);
        done(&node, &["--token", &root, "user", "rotate", name]);
        writer.put("k", "open").unwrap();
        assert_eq!(reader.0.block_on(responses.next::<WatchResponse>()).unwrap().unwrap().events.len(), 1);
        done(&node, &["--token", &root, "user", "remove", name]);
        writer.put("k", "secret").unwrap();
        assert_eq!(reader.0.block_on(responses.next::<WatchResponse>()), Err(Status::INVALID_TOKEN));
    }
}
