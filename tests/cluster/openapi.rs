//! The description at `/openapi.json` is true: it has the routes that a node serves, with their roles and answers.

mod schema;

use std::{collections::BTreeSet, fs};

use matrixkv_base::probe;
use serde_json::{Value, json};

use self::schema::{entries, fit, list, resolve};
use crate::support::{Answer, Folder, Line, Node, asked, done, single, within};

/// Ascending by their rights.
const ROLES: [&str; 3] = ["client", "viewer", "admin"];

fn description() -> Value {
    serde_json::from_slice(&fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/src/client/api/openapi.json")).unwrap())
        .unwrap()
}

/// The method, the path and the description of each route.
fn routes(api: &Value) -> impl Iterator<Item = (String, &str, &Value)> {
    entries(&api["paths"]).flat_map(|(path, methods)| {
        entries(methods).map(move |(method, operation)| (method.to_uppercase(), path.as_str(), operation))
    })
}

/// The tables that requests are dispatched on declare a probe for each route.
#[test]
fn the_described_routes_are_the_served_ones() {
    let route = |probe: probe::Probe| {
        let route = probe.description.strip_prefix("HTTP serves ")?;
        Some(route.strip_prefix("a key with ").map_or(route.into(), |method| format!("{method} /kv/{{key}}")))
    };
    let served: BTreeSet<String> = probe::all_probes().into_iter().filter_map(route).collect();
    let described: BTreeSet<_> = routes(&description()).map(|(method, path, _)| format!("{method} {path}")).collect();
    let different: Vec<_> = served.symmetric_difference(&described).collect();
    assert!(different.is_empty(), "the node and src/client/api/reference/routes.rs differ in {different:?}");
}

/// `tests/soak/generated-client.sh` tries a real generator.
#[test]
fn the_description_has_no_form_that_generated_clients_misread() {
    fn check(part: &Value) {
        assert!(list(&part["oneOf"]).iter().all(|choice| choice["const"].is_null()), "it needs an enum: {part}");
        assert!(part["format"].as_str().is_none_or(|format| matches!(format, "int64" | "binary")), "{part}");
        if part["name"] == "consistent" || part["name"] == "list" {
            assert!(part["schema"]["default"].is_null(), "a client would send it beside a cut or a token: {part}");
        }
        list(part).iter().chain(entries(part).map(|(_, inner)| inner)).for_each(check);
    }
    check(&description());
}

/// A node, and its description.
struct Described {
    node: Node,
    api: Value,
}

/// A request. Its `target` is the path with the parameters, and `head` has whole lines.
struct Request {
    method: String,
    target: String,
    head: String,
    body: Vec<u8>,
}

impl Request {
    fn new(method: &str, target: &str, head: &str, body: &[u8]) -> Request {
        Request { method: method.into(), target: target.into(), head: head.into(), body: body.into() }
    }
}

impl Described {
    fn new(folder: &Folder) -> Described {
        let node = single(folder, "");
        within("it serves", || node.writes("greeting", "hello"));
        within("Prophet has the heartbeats", || {
            let shard = &asked(&node, "/shards")["shards"][0]["shard-id"];
            node.request("GET", &format!("/explain?shard={shard}"), b"").status == 200
        });
        Described { node, api: description() }
    }

    /// The request that the examples of a route make, with the numbers of this cluster's shard and store.
    fn example(&self, method: &str, path: &str, operation: &Value, ids: &Value) -> Request {
        let mut request = Request::new(method, path, "", b"");
        for parameter in list(&operation["parameters"]).iter().filter(|parameter| parameter["required"] == true) {
            let name = parameter["name"].as_str().unwrap();
            let value = ids.get(name).unwrap_or(&parameter["example"]).to_string().replace('"', "");
            request.target = match parameter["in"].as_str() {
                Some("path") => path.replace(&format!("{{{name}}}"), &value),
                _ => format!("{path}?{name}={value}"),
            };
        }
        for (_, media) in entries(&operation["requestBody"]["content"]) {
            let mut body = media["example"].clone();
            assert_eq!(fit(&self.api, &media["schema"], &body), Ok(()), "{method} {path}");
            entries(ids).for_each(|(name, id)| body.get_mut(name).into_iter().for_each(|field| *field = id.clone()));
            request.body = body.as_str().map_or_else(|| body.to_string(), String::from).into();
        }
        request
    }

    /// Sends a request, and demands that the description of its route has the answer.
    fn ask(&self, request: &Request) -> Answer {
        let Request { method, target, head, body } = request;
        let mut line = Line::open(&self.node.plan.address());
        let head = format!("{method} {target} HTTP/1.1\r\nhost: x\r\n{head}content-length: {}\r\n\r\n", body.len());
        line.send(&[head.as_bytes(), body].concat());
        let answer = if method == "HEAD" { line.head() } else { line.answer() };
        if let Err(why) = self.judge(request, &answer) {
            panic!("{method} {target}: {why}: {answer:?}");
        }
        answer
    }

    fn judge(&self, Request { method, target, .. }: &Request, answer: &Answer) -> Result<(), String> {
        let path = if target.starts_with("/kv/") { "/kv/{key}" } else { target.split('?').next().unwrap() };
        let responses = &self.api["paths"][path][method.to_lowercase()]["responses"];
        let response = responses.get(answer.status.to_string()).ok_or("the status is not described")?;
        let Some(content) = resolve(&self.api, response).get("content") else {
            return if answer.body.is_empty() { Ok(()) } else { Err("no body is described".into()) };
        };
        let media_type = answer.head.lines().find_map(|line| line.strip_prefix("content-type: ")?.split(';').next());
        let media = content.get(media_type.unwrap_or_default()).ok_or("the media type is not described")?;
        let schema = media.get("schema").ok_or("the body has no schema, so a generated client drops it")?;
        if schema["type"] == "string" {
            return Ok(());
        }
        fit(&self.api, schema, &serde_json::from_str(&answer.body).map_err(|error| error.to_string())?)
    }

    /// The numbers that stand in for those of the examples.
    fn ids(&self) -> Value {
        let shards = asked(&self.node, "/shards");
        json!({ "shard": shards["shards"][0]["shard-id"], "store": shards["store-id"] })
    }
}

#[test]
fn each_example_is_served_to_the_described_role() {
    let folder = Folder::new();
    let described = Described::new(&folder);
    let mut ids = described.ids();
    let added = done(&described.node, &["-o", "json", "user", "add", "root", "--role", "admin"]);
    let root = serde_json::from_str::<Value>(&added).unwrap()["token"].as_str().unwrap().to_owned();
    let header = |token: &str| format!("authorization: Bearer {token}\r\n");
    for role in ROLES {
        let hash = matrixkv_client::token_hash_hex(role.as_bytes());
        let put = json!({ "command": "put", "name": role, "role": role, "token-sha256": hash, "write": [""] });
        let put = Request::new("POST", "/users", &header(&root), put.to_string().as_bytes());
        assert_eq!(described.ask(&put).status, 200);
    }
    let restore = Request::new("PUT", "/kv/greeting", &header(&root), b"hello");
    for (method, path, operation) in routes(&described.api) {
        if operation["requestBody"]["content"]["application/json"]["example"]["cut"].is_string() {
            let cut = described.ask(&Request::new("POST", "/cuts", &header(&root), b""));
            ids["cut"] = serde_json::from_str::<Value>(&cut.body).unwrap()["cut"].take();
        }
        let example = |head: String| Request { head, ..described.example(&method, path, operation, &ids) };
        let mut head = String::new();
        if let Some(needed) = operation["security"][0]["token"][0].as_str() {
            assert_eq!(described.ask(&example(head)).status, 401, "{method} {path}");
            for lower in ROLES.iter().take_while(|role| **role != needed) {
                assert_eq!(described.ask(&example(header(lower))).status, 403, "{method} {path} by a {lower}");
            }
            head = header(needed);
        }
        if path == "/merge" {
            assert_eq!(described.ask(&Request { target: "/split".into(), ..example(head.clone()) }).status, 200);
            within("Prophet allows the merge", || described.ask(&example(head.clone())).status == 200);
            continue;
        }
        let answer = described.ask(&example(head));
        // Only a node that serves nothing else takes this one, see `snapshots.rs`.
        if method == "POST" && path == "/restored" {
            assert!(answer.status == 400 && answer.body.contains("does not wait for a restore"), "{answer:?}");
            continue;
        }
        assert!(answer.status < 400, "{method} {path}: {answer:?}");
        if method == "DELETE" {
            within("the key is back", || described.ask(&restore).status == 200);
        }
    }
}

/// These requests bring out the fields and statuses that the examples do not.
#[test]
fn optional_fields_and_errors_fit_their_schemas() {
    let folder = Folder::new();
    let described = Described::new(&folder);
    let signed = json!({ "command": "put", "name": "a", "role": "admin", "token-sha256": "+a".repeat(32) });
    let once = "idempotency-key: 1\r\n";
    let unmet = br#"{"if":[{"key":"none","exists":true}],"then":[{"op":"delete","key":"none"}]}"#;
    let long =
        json!({ "then": [{ "op": "set", "key": "z", "value": "v".repeat(17_000) }, { "op": "get", "key": "z" }] });
    let name = &described.node.plan.host;
    for (method, target, head, body, status, part) in [
        ("PUT", "/kv/%FE?ttl=1h", "", &b"\xff"[..], 200, ""),
        ("PUT", "/kv/%FF", "", b"", 200, ""),
        ("PUT", "/kv/raw?ttl=1h", "", b"\xff", 200, ""),
        ("GET", "/get?key=raw", "", b"", 200, "value-base64"),
        ("GET", "/get?key=none", "", b"", 200, "false"),
        ("GET", "/scan?limit=3", "", b"", 200, "next-base64"),
        ("GET", "/export?from=raw&bytes=1", "", b"", 200, "[[0,"),
        ("GET", "/export?bytes=1", "", b"", 200, "view"),
        ("GET", "/scan?consistent=true&limit=1", "", b"", 200, "next"),
        ("POST", "/txn", "", br#"{"then":[{"op":"get","key":"raw"}]}"#, 200, "ttl"),
        ("POST", "/txn", once, unmet, 200, "[]"),
        ("DELETE", "/kv/none", once, b"", 422, "idempotency-key-reused"),
        ("POST", "/txn", once, long.to_string().as_bytes(), 200, "vvv"),
        ("POST", "/txn", once, long.to_string().as_bytes(), 200, "results-missing"),
        ("POST", "/txn", "client-session: a 2\r\n", unmet, 200, "[]"),
        ("POST", "/txn", "client-session: a 1\r\n", unmet, 409, "next-number"),
        ("POST", "/txn", "", b"[]", 400, "JSON object"),
        ("GET", "/shards?local=true", "", b"", 200, "replica-id"),
        ("GET", &format!("/status?can-stop={name}"), "", b"", 200, "obstacles"),
        ("GET", &format!("/recovery?lost={name}"), "", b"", 200, "fate"),
        ("GET", "/ready?verbose", "", b"", 200, "needed"),
        ("GET", "/kv/greeting", "range: bytes=1-2\r\n", b"", 206, "el"),
        ("GET", "/kv/greeting", "if-none-match: *\r\n", b"", 304, ""),
        ("GET", "/get", "", b"", 400, "missing"),
        ("POST", "/operators", "", b"{}", 400, "command"),
        ("POST", "/users", "", signed.to_string().as_bytes(), 400, "hexadecimal"),
        ("GET", "/kv/none", "", b"", 404, "found"),
        ("HEAD", "/kv/none", "", b"", 404, ""),
        ("GET", "/status?can-stop=none", "", b"", 404, "no node"),
        ("GET", "/get?key=greeting", "if-match: \"0\"\r\n", b"", 412, "found"),
        ("PUT", "/kv/greeting", "if-none-match: *\r\n", b"", 412, "condition"),
        ("GET", "/kv/greeting", "range: bytes=9-\r\n", b"", 416, "range"),
    ] {
        let answer = described.ask(&Request::new(method, target, head, body));
        assert!(answer.status == status && answer.body.contains(part), "{method} {target}: {answer:?}");
    }
}

#[test]
fn a_node_serves_the_description_and_leads_to_the_console() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let answer = node.request("GET", "/", b"");
    assert!(answer.status == 307 && answer.head.contains("location: /ui/\r\n"), "{answer:?}");
    assert!(asked(&node, "/openapi.json") == description(), "the node serves another description");
}
