//! Admin requests that are invalid or are no-ops. Each must get the status documented in docs/api.md, with a reason if
//! it is an error. None may change anything, so all other checks proceed as if it had not been sent.

use matrixkv::client::token_hash_hex;
use serde_json::{Value, json};

use crate::{cluster::call::Call, world::World};

/// No shard, store or member has this id. It is above the ids that a recovery of Prophet skips.
const UNKNOWN: u64 = 999_999_999_999_999;

/// Sends the request selected by `number` to `node`, and checks the response.
pub async fn make(world: &World, node: usize, number: u64) -> Result<(), String> {
    let mut all = all(world);
    let (call, status) = all.swap_remove(number as usize % all.len());
    let began = world.now();
    let called = call.to(world, node).await;
    let has_reason = status < 400 || called.json()["error"].as_str().is_some_and(|why| !why.is_empty());
    let may_refuse = called.is_undecided() && !world.model().is_calm_since(began);
    if called.status() == Some(status) && has_reason || may_refuse {
        return Ok(());
    }
    Err(format!("node{node} answers {call} with {called}, instead of {status} and a reason"))
}

fn all(world: &World) -> Vec<(Call, u16)> {
    let invalid = malformed().into_iter().chain(commands(world)).chain(users());
    let harmless = || Call::post("/prophet", json!({ "lost": [] }));
    let others = [
        (harmless(), 200),
        (Call::post("/prophet?_=123", json!({ "lost": ["node99"] })), 200),
        (harmless().with("sec-fetch-site", "same-origin"), 200),
        (harmless().with("sec-fetch-site", "cross-site"), 403),
        (harmless().with("origin", "http://elsewhere.example"), 403),
        (harmless().with("idempotency-key", "1"), 400),
        (Call::get("/"), 307),
        (Call::get("/ui"), 308),
        (Call::get("/nothing"), 404),
    ];
    let methods = [
        ("GET", "/split"),
        ("GET", "/set"),
        ("POST", "/get"),
        ("POST", "/status"),
        ("PATCH", "/kv/a"),
        ("PATCH", "/kv/a?ttl=1s"),
        ("PUT", "/config"),
        ("PUT", "/users"),
        ("DELETE", "/operators"),
        ("DELETE", "/prophet"),
    ];
    let methods = methods.map(|(method, path)| (Call::new(method, path, ""), 405));
    invalid.map(|call| (call, 400)).chain(others).chain(methods).collect()
}

fn malformed() -> Vec<Call> {
    let paths = [
        "/shards?local=yes",
        "/shards?all",
        "/ready?verbose=1",
        "/explain",
        "/explain?shard=x",
        "/explain?store=1",
        "/explain?shard=999999999",
        "/explain?shard=%zz",
        "/recovery?store=1",
        "/scan?limit=0",
        "/scan?start=b&end=a",
        "/scan?start-base64=*",
        "/scan?from=a",
        "/export?bytes=0",
        "/export?view=1.2",
        "/export?start=a",
        "/get",
        "/get?key=a&key=b",
        "/get?name=a",
        "/get?key=%ff",
        "/kv/a%2",
        "/kv/a?ttl=1s",
        "/watch?token=AQID",
        "/watch?key=a&prefix=a",
        "/watch?start=b&end=a",
        "/watch?list=yes",
        "/watch?from=a",
    ];
    let bodies = [
        ("/operators", "{"),
        ("/operators", r#"{"command":"promote","store":1}"#),
        ("/operators", r#"{"command":"drain"}"#),
        ("/prophet", r#"{"lost":"node1"}"#),
        ("/config", r#"{"key":"max-replicas"}"#),
        ("/users", r#"{"command":"put","name":"a"}"#),
        ("/import?key-bytes=2", "a"),
        ("/import?key=a", "a"),
        ("/split", ""),
        ("/split", "[]"),
        ("/split", r#"{"key":""}"#),
        ("/split", r#"{"key":1}"#),
        ("/split", r#"{"at":"a"}"#),
        ("/set", r#"{"key":"a"}"#),
        ("/watch", r#"{"token":"*"}"#),
        ("/delete-range", "{}"),
        ("/delete-range", r#"{"prefix":""}"#),
        ("/delete-range", r#"{"start":"a"}"#),
        ("/delete-range", r#"{"start":"z","end":"a"}"#),
        ("/delete-range", r#"{"all":false}"#),
        ("/delete-range", r#"{"all":true,"prefix":"k"}"#),
        ("/merge", "{}"),
        ("/merge", r#"{"key":""}"#),
        ("/merge", r#"{"key":"no shard begins here"}"#),
    ];
    let labels = json!({ "key": "location-labels", "value": json!(["z".repeat(1024)]).to_string() });
    let posts = bodies.map(|(path, body)| Call::new("POST", path, body));
    paths.map(Call::get).into_iter().chain(posts).chain([Call::post("/config", labels)]).collect()
}

/// Returns each `/operators` command, aimed at a shard, store or member that does not exist.
fn commands(world: &World) -> Vec<Call> {
    let shards = world.model().shards.descriptors();
    let (shard, store) = shards.first().map_or((UNKNOWN, UNKNOWN), |shard| (shard.id.0, shard.peers[0].store.0));
    let mut bodies = vec![json!({ "command": "remove-member", "member": UNKNOWN })];
    for command in ["transfer-leader", "add-replica", "remove-replica"] {
        bodies.push(json!({ "command": command, "shard": UNKNOWN, "store": store }));
        bodies.push(json!({ "command": command, "shard": shard, "store": UNKNOWN }));
    }
    bodies.extend(
        ["drain", "undrain", "remove-store", "give-up"].map(|command| json!({ "command": command, "store": UNKNOWN })),
    );
    bodies.into_iter().map(|body| Call::post("/operators", body)).collect()
}

fn users() -> Vec<Call> {
    let put = |name: &str, hash: &str, read: Value| json!({ "command": "put", "name": name, "role": "admin", "token-sha256": hash, "read": read });
    let hash = token_hash_hex(b"the token of no user");
    let bodies = [
        json!({ "command": "remove", "name": "no-such-user" }),
        put("default", &hash, json!([])),
        put("a b", &hash, json!([])),
        put("", &hash, json!([])),
        put(&"n".repeat(65), &hash, json!([])),
        put("short", &hash[2..], json!([])),
        put("odd", &format!("{hash}0"), json!([])),
        put("signed", &format!("+{}", &hash[1..]), json!([])),
        put("many", &hash, json!(vec!["p"; 101])),
        put("long", &hash, json!(["p".repeat(4097)])),
    ];
    bodies.map(|body| Call::post("/users", body)).into()
}
