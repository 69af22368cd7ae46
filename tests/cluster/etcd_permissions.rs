//! The prefixes of a user limit its keys in a shared keyspace, as the permissions of a role do in etcd.

use std::fs;

use bytes::Bytes;
use matrixkv_client::token_hash_hex;
use matrixkv_etcd::{Message, Status, proto::*};
use serde_json::json;

use crate::{
    etcd::{Client, everything},
    keyspaces::{call, etcd_address, with_etcd},
    support::{Folder, Node, done},
    users::add,
    watch_http::send,
};

/// A node on which the user `dns` may write `dns/` and read `conf/` in the keyspace of `shop`.
struct Shared {
    node: Node,
    root: String,
    dns_token: String,
    shop: Client,
    dns: Client,
}

impl Shared {
    fn start(folder: &Folder) -> Shared {
        let node = with_etcd(folder, "");
        let root = add(None, &node, &["root", "--role", "admin"]);
        let shop = add(Some(&root), &node, &["shop", "--write", "unrelated/", "--keyspace", "shop"]);
        let shop = Client::login(&node, "shop", &shop).unwrap();
        for key in ["conf/a", "dns/a", "secrets/db"] {
            shop.put(key, "v").unwrap();
        }
        let dns_token = add(Some(&root), &node, &["dns", "--write", "dns/", "--read", "conf/", "--keyspace", "shop"]);
        let dns = Client::login(&node, "dns", &dns_token).unwrap();
        Shared { node, root, dns_token, shop, dns }
    }

    fn ctl(&self, arguments: &[&str]) -> String {
        done(&self.node, &[&["--token", &self.root], arguments].concat())
    }
}

/// Whether the call is allowed. Any other failure than a denial fails the test.
fn may(client: &Client, method: &str, request: &impl Message) -> bool {
    match client.call::<HeaderResponse>(method, request) {
        Ok(_) => true,
        Err(why) if why == Status::PERMISSION_DENIED => false,
        Err(why) => panic!("{method}: {why:?}"),
    }
}

fn range(key: &'static str, range_end: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
}

fn put(key: &'static str, lease: i64) -> PutRequest {
    PutRequest { key: key.into(), lease, prev_kv: true, ..Default::default() }
}

fn delete(key: &'static str, range_end: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: true }
}

fn watch(key: &'static str, range_end: &'static str) -> WatchRequest {
    let create = WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
    WatchRequest { create_request: Some(create), ..Default::default() }
}

#[test]
fn reads_and_writes_stay_within_the_prefixes() {
    let folder = Folder::new();
    let shared = Shared::start(&folder);
    let Shared { dns, shop, node, .. } = &shared;
    for (key, end, may_read, may_write) in [
        ("secrets/db", "", false, false),
        ("\0", "\0", false, false),
        ("dns/", "\0", false, false),
        ("dns/", "dns1", false, false),
        ("conf/", "dns0", false, false),
        ("dns", "", false, false),
        ("conf/a", "", true, false),
        ("conf/", "conf0", true, false),
        ("dns/a", "", true, true),
        ("dns/", "dns0", true, true),
    ] {
        assert_eq!(may(dns, "KV/Range", &range(key, end)), may_read, "{key:?} to {end:?}");
        assert_eq!(may(dns, "KV/Range", &RangeRequest { count_only: true, revision: 4, ..range(key, end) }), may_read);
        assert_eq!(may(dns, "KV/DeleteRange", &delete(key, end)), may_write, "{key:?} to {end:?}");
        assert!(!end.is_empty() || may(dns, "KV/Put", &put(key, 0)) == may_write, "{key:?}");

        // A transaction is judged as a whole, also by the branch that does not run.
        let compare = vec![Compare { key: key.into(), range_end: end.into(), ..Default::default() }];
        let failing = |op| TxnRequest { failure: vec![op], ..Default::default() };
        for (txn, is_allowed) in [
            (TxnRequest { compare, ..Default::default() }, may_read),
            (failing(RequestOp { request_range: Some(range(key, end)), ..Default::default() }), may_read),
            (failing(RequestOp { request_delete_range: Some(delete(key, end)), ..Default::default() }), may_write),
        ] {
            assert_eq!(may(dns, "KV/Txn", &txn), is_allowed, "{txn:?}");
            let nested = failing(RequestOp { request_txn: Some(txn), ..Default::default() });
            assert_eq!(may(dns, "KV/Txn", &nested), is_allowed, "{nested:?}");
        }
    }
    let compaction = CompactionRequest { revision: 2, physical: false };
    assert!(!may(dns, "KV/Compact", &compaction) && may(shop, "KV/Compact", &compaction));
    assert_eq!(shop.keys().unwrap().1, "conf/a secrets/db", "the owner has the whole keyspace");

    let address = etcd_address(node);
    let login = call(&address, "auth/authenticate", json!({ "name": "dns", "password": shared.dns_token })).unwrap();
    for (key, status) in [("Y29uZi9h", 200), ("c2VjcmV0cy9kYg==", 403)] {
        let (mut line, body) = (crate::support::Line::open(&address), json!({ "key": key }).to_string());
        let head = format!("authorization: {}\r\ncontent-length: {}", login["token"].as_str().unwrap(), body.len());
        line.send(format!("POST /v3/kv/range HTTP/1.1\r\nhost: x\r\n{head}\r\n\r\n{body}").as_bytes());
        assert_eq!(line.answer().status, status);
    }
}

#[test]
fn leases_and_locks_give_no_other_keys() {
    let folder = Folder::new();
    let Shared { dns, shop, node: _node, .. } = &Shared::start(&folder);
    let (own, foreign) = (1, 2);
    for (client, id, key) in [(dns, own, "dns/leased"), (shop, foreign, "secrets/leased")] {
        assert!(may(client, "Lease/LeaseGrant", &LeaseGrantRequest { id, ttl: 600 }));
        assert!(may(client, "KV/Put", &put(key, id)));
    }
    for (id, is_allowed) in [(foreign, false), (own, true)] {
        assert!(may(dns, "Lease/LeaseTimeToLive", &LeaseTimeToLiveRequest { id, keys: false }));
        assert_eq!(may(dns, "Lease/LeaseTimeToLive", &LeaseTimeToLiveRequest { id, keys: true }), is_allowed);
        assert_eq!(may(dns, "KV/Put", &put("dns/b", id)), is_allowed);
        assert_eq!(may(dns, "Lease/LeaseKeepAlive", &LeaseId { id }), is_allowed);
        assert_eq!(may(dns, "Lease/LeaseRevoke", &LeaseId { id }), is_allowed);
    }
    assert_eq!(shop.keys().unwrap().1, "conf/a dns/a secrets/db secrets/leased");
    // A key that has left the lease counts no more.
    shop.put("secrets/leased", "").unwrap();
    assert!(may(dns, "Lease/LeaseRevoke", &LeaseId { id: foreign }));

    let named = |name: &'static str| LockRequest { name: name.into(), ..Default::default() };
    let CampaignResponse { leader, .. } = shop.call("v3electionpb.Election/Campaign", &named("jobs")).unwrap();
    let key = leader.clone().unwrap().key;
    assert!(!may(dns, "v3lockpb.Lock/Unlock", &UnlockRequest { key }));
    for method in ["Proclaim", "Resign"] {
        let request = ProclaimRequest { leader: leader.clone(), value: Bytes::new() };
        assert!(!may(dns, &format!("v3electionpb.Election/{method}"), &request), "{method}");
    }
    for method in ["v3lockpb.Lock/Lock", "v3electionpb.Election/Campaign", "v3electionpb.Election/Leader"] {
        assert!(!may(dns, method, &named("jobs")), "{method}");
    }
    assert!(!may(dns, "v3electionpb.Election/Observe", &named("jobs")));
    let LockResponse { key, .. } = dns.call("v3lockpb.Lock/Lock", &named("dns/lock")).unwrap();
    assert!(may(dns, "v3lockpb.Lock/Unlock", &UnlockRequest { key }));
}

#[test]
fn an_open_watch_stream_follows_the_grants() {
    let folder = Folder::new();
    let shared = Shared::start(&folder);
    let Shared { dns, shop, .. } = &shared;
    let (requests, mut responses) = dns.0.block_on(dns.1.stream("Watch/Watch", &watch("dns/", "dns0"))).unwrap();
    let mut next = || dns.0.block_on(responses.next::<WatchResponse>()).map(Option::unwrap);
    assert!(!next().unwrap().canceled);
    for denied in [watch("secrets/db", ""), watch("", "\0"), watch("dns/", "\0")] {
        requests.send(&denied);
        let refusal = next().unwrap();
        assert!(refusal.canceled && refusal.cancel_reason.ends_with("etcdserver: permission denied"), "{refusal:?}");
    }

    shared.ctl(&["user", "grant", "dns", "--read", "secrets/"]);
    requests.send(&watch("secrets/db", ""));
    assert!(!next().unwrap().canceled);
    shop.put("secrets/db", "granted").unwrap();
    assert_eq!(next().unwrap().events.len(), 1);

    shared.ctl(&["user", "revoke", "dns", "--read", "secrets/"]);
    shop.put("secrets/db", "revoked").unwrap();
    assert_eq!(next(), Err(Status::INVALID_TOKEN));
    assert!(!may(dns, "KV/Range", &range("secrets/db", "")));
}

#[test]
fn a_restore_keeps_the_limit_and_its_absence() {
    let folder = Folder::new();
    let shared = Shared::start(&folder);
    // As a user from before cluster version 18 is stored, and as it is in a backup.
    let mut earlier =
        json!({ "command": "put", "name": "earlier", "role": "client", "read": ["x"], "keyspace": "shop" });
    earlier["token-sha256"] = token_hash_hex(b"earlier").into();
    earlier["prefixes-apply"] = false.into();
    let head = format!("authorization: Bearer {}\r\n", shared.root);
    assert_eq!(send(&shared.node, "POST /users", &head, &earlier.to_string()).answer().status, 200);
    let backup = folder.0.join("backup");
    shared.ctl(&["backup", backup.to_str().unwrap()]);
    let files = fs::read_dir(&backup).unwrap().filter_map(|file| fs::read_to_string(file.unwrap().path()).ok());
    // The `ctl` of 0.1.7 drops unknown fields. It must not find a `keyspace` without its limit.
    let text = String::from_iter(files);
    assert_eq!(
        [r#""keyspace":"shop""#, r#""limited-keyspace":"shop""#].map(|field| text.matches(field).count()),
        [2, 1],
        "the owner and `earlier` have the whole keyspace"
    );

    let restored = with_etcd(&folder, "");
    done(&restored, &["restore", backup.to_str().unwrap()]);
    for node in [&shared.node, &restored] {
        assert!(!may(&Client::login(node, "dns", &shared.dns_token).unwrap(), "KV/Range", &everything()));
        assert!(may(&Client::login(node, "earlier", "earlier").unwrap(), "KV/Range", &everything()));
        let list = done(node, &["--token", &shared.root, "user", "list"]);
        for (name, shown) in [("dns", "shop (prefixes only)"), ("earlier", "shop (whole)")] {
            assert!(list.lines().any(|line| line.contains(name) && line.contains(shown)), "{list}");
        }
    }
}
