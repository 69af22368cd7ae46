//! The tenant's requests over HTTP, on connections that stay open while users change.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use matrixkv::types::{KeyRange, Order, Role};
use serde_json::json;

use super::{
    accounts::{Login, Permission, Verdict},
    tenant::{Attempt, Found, KEYS, Tenant},
};
use crate::{
    client::{
        Error, Outcome, effect,
        http::{Request, Response},
        register::found_value,
        scan::{CONSISTENT, Scan},
    },
    cluster::call::encoded,
    knobs::pick,
};

/// Endpoints with the permission that each needs. Each `POST` is sent without a body, so it changes nothing even for
/// an administrator. The key of `/set` and `/import` is in the body, which is read only for a user who may write
/// some key.
const ROUTES: [(&str, &str, Permission); 34] = [
    ("GET", "/status", Permission::Role(Role::Viewer)),
    ("GET", "/shards?local=true", Permission::Role(Role::Viewer)),
    ("GET", "/stores", Permission::Role(Role::Viewer)),
    ("GET", "/prophet", Permission::Role(Role::Viewer)),
    ("GET", "/operators", Permission::Role(Role::Viewer)),
    ("GET", "/explain", Permission::Role(Role::Viewer)),
    ("GET", "/config", Permission::Role(Role::Viewer)),
    ("GET", "/metrics", Permission::Role(Role::Viewer)),
    ("GET", "/ui/", Permission::Role(Role::Viewer)),
    ("GET", "/keyspaces", Permission::Role(Role::Viewer)),
    ("GET", "/users", Permission::Role(Role::Admin)),
    ("GET", "/top", Permission::Role(Role::Admin)),
    ("GET", "/export?bytes=1&from=tenant/a", Permission::Backups),
    ("GET", "/export?bytes=1&from=tenant/b", Permission::Backups),
    ("GET", "/export/metadata", Permission::Backups),
    ("POST", "/export?bytes=0", Permission::Backups),
    ("POST", "/export/revisions", Permission::Backups),
    ("POST", "/export/changes", Permission::Backups),
    ("POST", "/export/rows", Permission::Backups),
    ("POST", "/backups", Permission::Backups),
    ("GET", "/time", Permission::Role(Role::Client)),
    ("POST", "/import", Permission::WriteSome),
    ("POST", "/users", Permission::Role(Role::Admin)),
    ("POST", "/config", Permission::Role(Role::Admin)),
    ("POST", "/operators", Permission::Role(Role::Admin)),
    ("POST", "/prophet", Permission::Role(Role::Admin)),
    ("POST", "/split", Permission::Role(Role::Admin)),
    ("POST", "/presplit", Permission::Role(Role::Admin)),
    ("POST", "/keyspaces/read", Permission::Role(Role::Admin)),
    ("POST", "/keyspaces/write", Permission::Role(Role::Admin)),
    ("POST", "/batch", Permission::Role(Role::Client)),
    ("POST", "/merge", Permission::Role(Role::Admin)),
    ("POST", "/set", Permission::WriteSome),
    ("GET", "/scan?limit=0", Permission::Role(Role::Client)),
];

fn authorization(Login { token, name, .. }: &Login) -> String {
    match name {
        Some(name) => format!("Basic {}", BASE64_STANDARD.encode(format!("{name}:{token}"))),
        None => format!("Bearer {token}"),
    }
}

impl Tenant {
    /// Sends a random request to `node`, and checks the response.
    pub async fn use_http(&mut self, node: usize, login: Login) {
        let (attempt, key, other) = (self.begin(node, login), self.draw_key(), self.draw_key());
        // A key with `~` appended needs the same permissions, but never has a value. So a delayed request for it
        // changes nothing.
        let (from, to) = (format!("{key}~"), format!("{other}~"));
        let txn = |body| Request::post("/txn", body);
        let (request, need) = match self.rng.below(24) {
            0..3 => return self.read(&attempt, key).await,
            3..12 => return self.write(&attempt, key, other).await,
            12..15 => return self.scan(&attempt).await,
            15 | 16 => (Request::post("/delete-range", json!({ "prefix": from })), Permission::Write(vec![key])),
            17 => (txn(json!({ "then": [{ "op": "get", "key": from }] })), Permission::Read(vec![key])),
            18 => {
                let (condition, deletion) =
                    (json!({ "key": from, "exists": true }), json!({ "op": "delete", "key": to }));
                (txn(json!({ "if": [condition], "then": [deletion] })), Permission::Copy(key, other))
            }
            19 => (txn(json!({ "then": [{ "op": "copy", "from": from, "key": to }] })), Permission::Copy(key, other)),
            _ => {
                let (method, path, need) = ROUTES[self.rng.below(ROUTES.len() as u64) as usize].clone();
                (Request::new(method, path, ""), need)
            }
        };
        let _ = self.send(&attempt, request, &need).await;
    }

    async fn read(&mut self, attempt: &Attempt, key: &'static str) {
        let is_raw = self.rng.chance(0.5);
        let request = Request::get(format!("{}{}", if is_raw { "/kv/" } else { "/get?key=" }, encoded(key)));
        let Ok(response) = self.send(attempt, request, &Permission::Read(vec![key])).await else { return };
        match response.status {
            200 if is_raw => self.check_value(attempt.began, key, Some(&response.text())),
            200 | 404 => self.check_value(attempt.began, key, found_value(&response).ok().flatten().as_deref()),
            _ => {}
        }
    }

    /// Writes `key`. A transaction also names `other`, in a branch that never runs.
    async fn write(&mut self, attempt: &Attempt, key: &'static str, other: &'static str) {
        let (value, kind) = (self.client.new_value(0), self.rng.below(14));
        let path = format!("/kv/{}", encoded(key));
        let set = |key| json!([{ "op": "set", "key": key, "value": value }]);
        let request = match kind {
            0 => Request::post("/delete", json!({ "key": key })),
            1 => Request::new("DELETE", path, ""),
            2..4 => Request::new("PUT", path, value.clone()).with("idempotency-key", &value),
            4..6 => Request::new("PUT", path + "?ttl=1000d", value.clone()),
            6..8 => Request::new("PUT", path, value.clone()),
            8..10 => Request::post("/set", json!({ "key": key, "value": value })),
            _ => Request::post("/txn", json!({ "then": set(key), "else": set(other) })),
        };
        let need = Permission::Write(if kind >= 10 { vec![key, other] } else { vec![key] });
        let outcome = self.send(attempt, request, &need).await.and_then(Response::success);
        self.end_write(attempt, key, (kind >= 2).then_some(&value[..]), effect(&outcome)).await;
    }

    /// Scans page by page, between bounds that may lie inside a prefix. The user may change between two pages.
    async fn scan(&mut self, first: &Attempt) {
        let start = if self.rng.chance(0.5) { "tenant" } else { self.draw_key() };
        let end = Some(self.draw_key()).filter(|end| *end > start && self.rng.chance(0.5)).unwrap_or("tenant0");
        let (range, is_consistent) = (KeyRange { start: start.into(), end: end.into() }, self.rng.chance(0.3));
        let mut scan = Scan::new(range, Order::Ascending, pick(&mut self.rng, &[1, 3, 100]));
        scan.options.extend(is_consistent.then_some(CONSISTENT));
        for _ in 0..KEYS.len() {
            let mut attempt = self.begin(first.node, first.login.clone());
            if is_consistent {
                attempt.began = first.began;
            }
            let outcome = self.send(&attempt, scan.request(), &Permission::Role(Role::Client)).await;
            let Ok(response) = outcome.and_then(Response::success) else { return };
            let what = format!("{} with {response}", scan.request());
            let Some(page) = scan.parse(&response) else {
                return self.users.violation(format!("node{} answers {what}, which is no valid page", attempt.node));
            };
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let found: Found = page.rows.iter().map(|(key, value)| (text(key), Some(text(value)))).collect();
            self.check_listing(&attempt, &found, |key| page.covered.contains(key.as_bytes()), &what);
            let Some(next) = page.next else { return };
            scan = next;
        }
    }

    /// Sends a request with the token of `attempt`, and checks the node's access decision.
    async fn send(&mut self, attempt: &Attempt, request: Request, need: &Permission) -> Outcome<Response> {
        let authorized = request.clone().with("authorization", authorization(&attempt.login));
        let response = self.client.exchange(attempt.node, &authorized).await?;
        let verdict = match response.status {
            401 => Verdict::Unauthenticated,
            403 => Verdict::Denied,
            503 => return Err(Error::Refused(response.to_string())),
            _ => Verdict::Allowed,
        };
        self.check(attempt, need, verdict, &format!("{request} with {response}"));
        request.classify(response)
    }
}
