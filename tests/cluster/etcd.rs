//! The port for etcd's clients: bad input, limits, large revisions and users. The simulator judges its consistency, and
//! `tests/soak/etcd` compares it with a real etcd.

use std::{fs, sync::Arc, time::Duration};

use bytes::Bytes;
use matrixkv::env::{
    real::{RealEnv, Tls, TlsFiles},
    within as within_time,
};
use matrixkv_etcd::{Code, Message, Spawner, Status, client::Connection, proto::*};
use rcgen::{BasicConstraints, CertificateParams, DnType, DnValue, IsCa, Issuer, KeyPair};
use tokio::runtime::{Builder, Runtime};

use crate::{
    keyspaces::{etcd_address, open_etcd_port, with_etcd},
    security::{self, cert, section},
    support::{Folder, Line, Node, PATIENCE, Plan, asked, done, next_host, signal, within},
    users::{TRUSTED, add},
    watch_http::send,
};

/// A connection whose calls block.
pub struct Client(pub Runtime, pub Connection);

impl Client {
    pub fn connect(node: &Node, tls: Option<Tls>) -> Client {
        Client::at(&etcd_address(node), tls)
    }

    pub fn at(address: &str, tls: Option<Tls>) -> Client {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let connection = runtime.block_on(async {
            let env = RealEnv::connected(None, tls).into_platform();
            let socket = Box::new(env.connect(address).await.unwrap());
            Connection::open(socket, address, Spawner(Arc::new(move |task| env.spawn("gRPC", task)))).await.unwrap()
        });
        Client(runtime, connection)
    }

    pub fn login(node: &Node, name: &str, password: &str) -> Result<Client, Status> {
        let mut client = Client::connect(node, None);
        let request = AuthenticateRequest { name: name.into(), password: password.into() };
        let AuthenticateResponse { token, .. } = client.call("Auth/Authenticate", &request)?;
        client.1.token = Some(token.try_into().unwrap());
        Ok(client)
    }

    pub fn call<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R, Status> {
        self.0.block_on(self.1.call(method, request))
    }

    pub fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<i64, Status> {
        let request = PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() };
        self.call("KV/Put", &request).map(|response: PutResponse| response.header.unwrap().revision)
    }

    pub fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.call("KV/Range", &request)
    }

    /// The revision, and all keys with spaces between them.
    pub fn keys(&self) -> Result<(i64, String), Status> {
        let RangeResponse { header, kvs, .. } = self.range(RangeRequest { keys_only: true, ..everything() })?;
        Ok((header.unwrap().revision, Vec::from_iter(kvs.iter().map(|kv| str::from_utf8(&kv.key).unwrap())).join(" ")))
    }
}

pub fn everything() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

pub fn watch_everything() -> WatchRequest {
    let create = WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    WatchRequest { create_request: Some(create), ..Default::default() }
}

/// The head and the body of the answer to `body`. Its announced length is `missing` bytes more.
fn post(node: &Node, path: &str, head: &str, body: &[u8], missing: usize) -> String {
    let mut line = Line::open(&etcd_address(node));
    let length = body.len() + missing;
    line.send(
        &[format!("POST {path} HTTP/1.1\r\nhost: x\r\n{head}content-length: {length}\r\n\r\n").as_bytes(), body]
            .concat(),
    );
    let answer = line.answer();
    answer.head + &answer.body
}

#[test]
fn bad_input_gets_an_error_at_once_and_changes_nothing() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "[limits]\nwatchers-max = 1");
    let framed = |message: &[u8]| [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    let put = framed(&PutRequest { key: "a".into(), ..Default::default() }.encode_to_vec());
    for (method, body, missing, why) in [
        ("KV/Put", vec![0, 0xff, 0xff, 0xff, 0xff], 1 << 20, "larger than max"),
        ("KV/Put", vec![1, 0, 0, 0, 9], 9, "compressed"),
        ("KV/Put", framed(&[0x0a, 0x7f, 1]), 0, "failed to decode"),
        ("KV/Put", put[..6].to_vec(), 0, "incomplete"),
        ("KV/Put", put.repeat(2), 0, "one request"),
        ("KV/Txn", framed(&[0x12, 0].repeat(100_000)), 0, "too many operations"),
        ("Maintenance/Snapshot", framed(&[]), 0, "ctl backup"),
    ] {
        let answer =
            post(&node, &format!("/etcdserverpb.{method}"), "content-type: application/grpc\r\n", &body, missing);
        assert!(answer.contains("grpc-status") && answer.contains(why), "{why}: {answer}");
    }
    for (head, body, why) in [
        ("", r#"{"key":"not base64"}"#, "base64"),
        ("", r#"{"key":"YQ==","lease":1.5}"#, "whole number"),
        ("", r#"{"key":"YQ==""#, "incomplete"),
        ("", r#"{"key":"YQ=="}{"key":"Yg=="}"#, "one request"),
        ("", "", "key is not provided"),
        ("origin: http://example.com\r\n", r#"{"key":"YQ=="}"#, "web pages"),
    ] {
        let answer = post(&node, "/v3/kv/put", head, body.as_bytes(), 0);
        assert!(answer.contains(r#""code":"#) && answer.contains(why), "{why}: {answer}");
    }
    let client = Client::connect(&node, None);
    assert_eq!(client.put("a", vec![0; 1600 << 10]), Err(Status::TOO_LARGE));
    assert!(client.put(&"k".repeat(5000), "").unwrap_err().message.contains("limits.key-bytes-max"));
    assert_eq!(client.keys(), Ok((1, String::new())));

    client.0.block_on(async {
        let (requests, mut responses) = client.1.stream("Watch/Watch", &watch_everything()).await.unwrap();
        requests.send(&watch_everything());
        for is_refused in [false, true] {
            let response: WatchResponse = responses.next().await.unwrap().unwrap();
            assert_eq!(response.cancel_reason.contains("limits.watchers-max"), is_refused, "{response:?}");
        }
        let second = client.1.stream("Watch/Watch", &watch_everything()).await;
        assert!(second.err().unwrap().message.contains("too many streams"));
    });
    client.put("busy-key", "").unwrap();
    let metrics = node.request("GET", "/metrics", b"").body;
    assert!(
        metrics.contains(r#"kind="etcd_put",outcome="done""#) && metrics.contains(r#""etcd_put",outcome="invalid""#)
    );
    assert!(asked(&node, "/top").to_string().contains("busy-key"));
}

#[test]
fn a_deletion_beyond_all_buffers_is_one_revision_and_its_space_returns() {
    const KEYS: i64 = 12;
    let folder = Folder::new();
    let node = with_etcd(&folder, "[limits]\nmemory-max = \"64MB\"");
    let client = Client::connect(&node, None);
    let value = |number: i64| Bytes::from(vec![number as u8; 1 << 20]);
    let full = (0..KEYS).map(|number| client.put(&format!("k{number:02}"), value(number)).unwrap()).max().unwrap();
    // Only an ascending list can be sent in pieces.
    assert_eq!(
        client.range(RangeRequest { sort_order: 2, ..everything() }).unwrap_err().code,
        Code::RESOURCE_EXHAUSTED
    );

    let (_requests, mut events) = client.0.block_on(client.1.stream("Watch/Watch", &watch_everything())).unwrap();
    let mut next_response = || client.0.block_on(events.next::<WatchResponse>()).unwrap().unwrap();
    assert!(next_response().created);
    let delete = |prev_kv| {
        let request = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv };
        client.call::<DeleteRangeResponse>("KV/DeleteRange", &request)
    };
    // It fails after it has staged some parts.
    assert_eq!(delete(true).unwrap_err().code, Code::RESOURCE_EXHAUSTED);
    assert_eq!(client.keys().unwrap().0, full);
    assert_eq!(delete(false).unwrap().deleted, KEYS);
    assert_eq!(client.keys(), Ok((full + 1, String::new())));
    let revisions = Vec::from_iter(next_response().events.into_iter().map(|event| event.kv.unwrap().mod_revision));
    assert_eq!(revisions, [full + 1; KEYS as usize]);

    let mut key = Bytes::from("k");
    for first in (0..KEYS).step_by(4) {
        let page = client.range(RangeRequest { key, limit: 4, revision: full, ..everything() }).unwrap();
        assert_eq!((page.count, page.more), (KEYS - first, first + 4 < KEYS));
        assert!(page.kvs.iter().map(|kv| kv.value.clone()).eq((first..first + 4).map(value)));
        key = [&page.kvs[3].key[..], b"\0"].concat().into();
    }

    let revision = client.put("last", "").unwrap();
    client.call::<HeaderResponse>("KV/Compact", &CompactionRequest { revision, physical: true }).unwrap();
    assert_eq!(client.range(RangeRequest { revision: full, ..everything() }), Err(Status::COMPACTED));
    // The reservation, the key, its row of the log, the head, the applier, its step and its lanes.
    let rows_left = 6 + matrixkv_etcd::rows::RowKeyBuilder::for_keyspace("").fencing_token_keys().count();
    within("only the rows of an idle keyspace are left", || {
        let page = send(&node, "GET /scan?keys-only=true", "etcd-rows: true\r\n", "").answer().body;
        serde_json::from_str::<serde_json::Value>(&page).unwrap()["rows"].as_array().unwrap().len() == rows_left
    });
}

#[test]
fn a_watcher_can_resume_right_after_a_revision_that_is_too_large_for_it() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "[limits]\nmemory-max = \"64MB\"");
    let client = Client::connect(&node, None);
    for number in 0..12 {
        client.put(&format!("k{number:02}"), vec![1; 1 << 20]).unwrap();
    }
    // The long values are staged in parts. So the deletion's own row is short, and is read together with the next one.
    let start_revision = client.put("kz", "").unwrap() + 1;
    let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    client.call::<DeleteRangeResponse>("KV/DeleteRange", &delete).unwrap();
    let next = client.put("next", "").unwrap();

    let mut watch = watch_everything();
    watch.create_request = watch.create_request.map(|all| WatchCreateRequest { start_revision, prev_kv: true, ..all });
    let (_requests, mut responses) = client.0.block_on(client.1.stream("Watch/Watch", &watch)).unwrap();
    let mut next_response = || client.0.block_on(responses.next::<WatchResponse>()).unwrap().unwrap();
    assert!(next_response().created);
    let end = next_response();
    assert!(end.canceled && end.cancel_reason.contains("too many for one watcher"), "{}", end.cancel_reason);
    assert_eq!(end.compact_revision, next);
}

#[test]
fn a_watcher_gets_the_value_before_the_revision_also_from_a_later_part() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "[limits]\nmemory-max = \"64MB\"");
    let client = Client::connect(&node, None);
    for (key, bytes) in [("a", 600 << 10), ("b", 600 << 10), ("z", 1)] {
        client.put(key, vec![b'1'; bytes]).unwrap();
    }
    let create = WatchCreateRequest { key: "z".into(), prev_kv: true, ..Default::default() };
    let watch = WatchRequest { create_request: Some(create), ..Default::default() };
    let (_requests, mut responses) = client.0.block_on(client.1.stream("Watch/Watch", &watch)).unwrap();
    let mut next_response = || client.0.block_on(responses.next::<WatchResponse>()).unwrap().unwrap();
    assert!(next_response().created);
    // etcd lets a range without an end overlap a put.
    let put = PutRequest { key: "z".into(), value: "2".into(), ..Default::default() };
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), prev_kv: false };
    let success = vec![
        RequestOp { request_put: Some(put), ..Default::default() },
        RequestOp { request_delete_range: Some(delete), ..Default::default() },
    ];
    client.call::<TxnResponse>("KV/Txn", &TxnRequest { success, ..Default::default() }).unwrap();
    assert_eq!(Vec::from_iter(next_response().events.into_iter().map(|event| event.prev_kv.unwrap().value)), ["1"; 2]);
}

#[test]
fn each_user_has_a_keyspace_and_no_keys_are_orphaned() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    let anonymous = Client::connect(&node, None);
    anonymous.put("old", "").unwrap();
    assert_eq!(Client::login(&node, "a", "b").err(), Some(Status::AUTH_NOT_ENABLED));
    let (_requests, mut events) = anonymous.0.block_on(anonymous.1.stream("Watch/Watch", &watch_everything())).unwrap();

    let root = add(None, &node, &["root", "--role", "admin"]);
    let add_user = |name, grant| (name, add(Some(&root), &node, &[name, grant, "x/"]));
    let users = [add_user("first", "--write"), add_user("second", "--write"), add_user("reader", "--read")];
    let [first, second, reader] = users.each_ref().map(|(name, token)| Client::login(&node, name, token).unwrap());
    assert_eq!(anonymous.keys(), Err(Status::USER_EMPTY));
    let end = std::iter::repeat_with(|| anonymous.0.block_on(events.next::<WatchResponse>())).find_map(Result::err);
    assert_eq!(end, Some(Status::INVALID_TOKEN));
    assert_eq!(Client::login(&node, "first", &users[1].1).err(), Some(Status::AUTH_FAILED));
    assert!(first.keys().unwrap_err().message.contains("ctl etcd give"));

    done(&node, &["--token", &root, "etcd", "give", "first"]);
    assert_eq!(second.put("own", ""), Ok(2));
    assert_eq!(reader.put("any", ""), Err(Status::PERMISSION_DENIED));
    let expected = [(2, "old"), (2, "own"), (1, "")].map(|(revision, keys)| Ok((revision, keys.to_owned())));
    assert_eq!([&first, &second, &reader].map(Client::keys), expected);

    done(&node, &["--token", &root, "user", "remove", "second"]);
    assert_eq!(second.keys(), Err(Status::INVALID_TOKEN));
    let (name, token) = add_user("second", "--write");
    assert_eq!(Client::login(&node, name, &token).unwrap().keys(), expected[1]);
}

fn without_token_auth(node: Node) -> Node {
    let plan = node.kill();
    let config = plan.config.replace("[security]", "[security]\ntoken-auth = false");
    let config = if config == plan.config { config + "\n[security]\ntoken-auth = false" } else { config };
    Plan { config, ..plan }.start()
}

#[test]
fn a_login_keeps_its_keyspace_on_a_node_that_asks_for_no_tokens() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    let token = add(None, &node, &["root", "--role", "admin"]);
    let before = Client::login(&node, "root", &token).unwrap();
    before.put("own", "").unwrap();
    let mut node = without_token_auth(node);
    node.wait_until_ready();
    let mut resumed = Client::connect(&node, None);
    resumed.1.token = before.1.token.clone();
    assert_eq!(resumed.keys(), Ok((2, "own".into())));
    assert_eq!(Client::login(&node, "root", &token).unwrap().keys(), Ok((2, "own".into())));
    assert_eq!(Client::login(&node, "root", "wrong").err(), Some(Status::AUTH_FAILED));
    assert_eq!(Client::connect(&node, None).keys(), Ok((1, String::new())));

    let (_requests, mut events) = resumed.0.block_on(resumed.1.stream("Watch/Watch", &watch_everything())).unwrap();
    let mut next_response = || resumed.0.block_on(events.next::<WatchResponse>()).unwrap().unwrap();
    assert!(next_response().created);
    resumed.put("later", "").unwrap();
    assert_eq!(next_response().events.len(), 1);

    add(None, &node, &["other", "--role", "admin"]);
    done(&node, &["user", "remove", "root"]);
    assert_eq!(resumed.keys(), Err(Status::INVALID_TOKEN));
}

#[test]
fn a_login_gets_its_keyspace_from_a_node_that_has_not_heard_of_users() {
    let folder = Folder::new();
    let first = with_etcd(&folder, TRUSTED);
    let second = open_etcd_port(Plan::store(&folder.0, &next_host(), &[&first.plan.host]));
    let token = add(None, &first, &["root", "--role", "admin"]);
    Client::login(&second, "root", &token).unwrap().put("own", "").unwrap();
    assert_eq!(Client::login(&first, "root", &token).unwrap().keys(), Ok((2, "own".into())));
}

#[test]
fn a_certificate_names_its_user() {
    needs_linux!();
    let (folder, host) = (Folder::new(), next_host());
    let dir = folder.0.join("certs");
    for arguments in [&["ca"][..], &["node", &host], &["client", "alice"], &["client", "bob"]] {
        cert(&dir, arguments);
    }
    // A second authority writes names in the other types of string.
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let both = fs::read_to_string(dir.join("ca.crt")).unwrap() + &params.self_signed(&key).unwrap().pem();
    fs::write(dir.join("ca.crt"), both).unwrap();
    let issuer = Issuer::new(params, key);
    let sign = |name: DnValue| {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.distinguished_name.push(DnType::CommonName, name);
        fs::write(dir.join("other.crt"), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
        fs::write(dir.join("other.key"), key.serialize_pem()).unwrap();
        "other"
    };
    let config = format!("{}\n[etcd]\naddr = \"{host}:2479\"", section(&dir, &host, ""));
    let node = Plan::member(&folder.0, &host, "", &config).start();
    within("the node is ready", || security::ctl(&node, &dir, "alice", &["health", "--ready"]).0);
    let (is_done, output) = security::ctl(&node, &dir, "alice", &["user", "add", "alice", "--role", "admin"]);
    assert!(is_done, "{output}");
    let connect = |node: &Node, name: &str| {
        let own = Some((dir.join(format!("{name}.crt")), dir.join(format!("{name}.key"))));
        Client::connect(node, Some(Tls::read(TlsFiles { ca: dir.join("ca.crt"), own }, false).unwrap()))
    };
    assert_eq!(connect(&node, "alice").put("a", ""), Ok(2));
    assert_eq!(connect(&node, "bob").keys(), Err(Status::PERMISSION_DENIED));

    let node = without_token_auth(node);
    within("the node is ready", || security::ctl(&node, &dir, "alice", &["health", "--ready"]).0);
    assert_eq!(connect(&node, "alice").keys(), Ok((2, "a".into())));
    assert_eq!(connect(&node, "bob").keys(), Err(Status::PERMISSION_DENIED));

    for name in [
        DnValue::BmpString("alice".try_into().unwrap()),
        DnValue::Ia5String("alice".try_into().unwrap()),
        DnValue::PrintableString("alice".try_into().unwrap()),
        DnValue::TeletexString("alice".try_into().unwrap()),
        DnValue::UniversalString("alice".try_into().unwrap()),
    ] {
        assert_eq!(connect(&node, sign(name.clone())).keys(), Ok((2, "a".into())), "{name:?}");
    }
    assert!(security::ctl(&node, &dir, "alice", &["user", "add", "shop", "--write", "x/"]).0);
    let same_bytes_as_shop = DnValue::BmpString("\u{7368}\u{6f70}".try_into().unwrap());
    assert_eq!(connect(&node, sign(same_bytes_as_shop)).keys(), Err(Status::PERMISSION_DENIED));

    // Where certificates are optional, a valid one still names its user, and any other one nobody.
    let plan = node.kill();
    let node = Plan { config: plan.config.replace("token-auth = false", "client-cert-auth = false"), ..plan }.start();
    within("the node is ready", || security::ctl(&node, &dir, "alice", &["health", "--ready"]).0);
    assert_eq!(connect(&node, "alice").keys(), Ok((2, "a".into())));
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params.distinguished_name.push(DnType::CommonName, "alice");
    fs::write(dir.join("other.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(dir.join("other.key"), key.serialize_pem()).unwrap();
    assert_eq!(connect(&node, "other").keys(), Err(Status::USER_EMPTY));
}

#[test]
fn a_burst_of_keep_alives_keeps_its_connection() {
    const BURST: usize = 6000;
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    let client = Client::connect(&node, None);
    let LeaseResponse { id, .. } = client.call("Lease/LeaseGrant", &LeaseGrantRequest { id: 1, ttl: 600 }).unwrap();
    client.0.block_on(async {
        let (requests, mut responses) = client.1.stream("Lease/LeaseKeepAlive", &LeaseId { id }).await.unwrap();
        (1..BURST).for_each(|_| requests.send(&LeaseId { id }));
        for _ in 0..BURST {
            assert_eq!(responses.next::<LeaseResponse>().await.unwrap().unwrap().ttl, 600);
        }
    });
}

#[test]
fn a_lease_expires_after_a_restart_although_no_client_comes() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    let client = Client::connect(&node, None);
    client.call::<LeaseResponse>("Lease/LeaseGrant", &LeaseGrantRequest { id: 1, ttl: 3 }).unwrap();
    client.call::<PutResponse>("KV/Put", &PutRequest { key: "a".into(), lease: 1, ..Default::default() }).unwrap();
    let mut node = node.kill().start();
    node.wait_until_ready();
    // `ctl` reads the head through the HTTP port.
    within("the key is deleted", || {
        let list: serde_json::Value = serde_json::from_str(&done(&node, &["-o", "json", "etcd", "list"])).unwrap();
        list["keyspaces"][0]["revision"] == 3
    });
}

#[test]
fn watchers_that_do_not_read_hold_up_no_other_one() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "[limits]\nmemory-max = \"64MB\"");
    let (stalled, client) = (Client::connect(&node, None), Client::connect(&node, None));
    let watch = |client: &Client| {
        let (requests, mut events) = client.0.block_on(client.1.stream("Watch/Watch", &watch_everything())).unwrap();
        assert!(client.0.block_on(events.next::<WatchResponse>()).unwrap().unwrap().created);
        (requests, events)
    };
    // Their runtime does not run from here on. Together they need more than the 16 MB for events.
    let _streams = Vec::from_iter((0..30).map(|_| watch(&stalled)));
    let (_requests, mut events) = watch(&client);
    for _ in 0..3 {
        client.put("a", vec![1; 1 << 20]).unwrap();
        let next = client.0.block_on(async {
            within_time(&RealEnv::new().into_platform(), PATIENCE, events.next::<WatchResponse>()).await
        });
        assert_eq!(next.expect("the event comes").unwrap().unwrap().events.len(), 1);
    }
}

#[test]
fn a_pause_of_the_cluster_expires_no_lease() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    let client = Client::connect(&node, None);
    client.call::<LeaseResponse>("Lease/LeaseGrant", &LeaseGrantRequest { id: 1, ttl: 4 }).unwrap();
    signal("-STOP", node.pid());
    std::thread::sleep(Duration::from_millis(4500));
    signal("-CONT", node.pid());
    let request = LeaseTimeToLiveRequest { id: 1, keys: false };
    assert_eq!(client.call::<LeaseTimeToLiveResponse>("Lease/LeaseTimeToLive", &request).unwrap().granted_ttl, 4);
}

#[test]
fn a_lease_expires_although_one_pause_follows_another() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    let client = Client::connect(&node, None);
    client.call::<LeaseResponse>("Lease/LeaseGrant", &LeaseGrantRequest { id: 1, ttl: 2 }).unwrap();
    let request = LeaseTimeToLiveRequest { id: 1, keys: false };
    let has_expired = (0..12).any(|_| {
        signal("-STOP", node.pid());
        std::thread::sleep(Duration::from_millis(1600));
        signal("-CONT", node.pid());
        client.call::<LeaseTimeToLiveResponse>("Lease/LeaseTimeToLive", &request).unwrap().ttl == -1
    });
    assert!(has_expired, "each pause has renewed the lease");
}
