//! The tenant's requests over HTTP, on connections that stay open while users change.

use std::collections::BTreeMap;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use matrixkv::{
    client::http::{Connection, RequestError},
    env::{Platform, within},
    types::Role,
};
use serde_json::json;

use super::{
    accounts::{Login, Need, Verdict},
    tenant::{Asking, Found, KEYS, Tenant},
};
use crate::{
    check::register::Fate,
    cluster::{
        PATIENCE,
        call::{Call, Called, elements, encoded},
    },
    knobs::pick,
};

/// Routes with the role that each needs. A `POST` has no body, so an administrator's changes nothing.
const ROUTES: [(&str, &str, Role); 32] = [
    ("GET", "/status", Role::Viewer),
    ("GET", "/shards?local=true", Role::Viewer),
    ("GET", "/stores", Role::Viewer),
    ("GET", "/prophet", Role::Viewer),
    ("GET", "/operators", Role::Viewer),
    ("GET", "/explain", Role::Viewer),
    ("GET", "/config", Role::Viewer),
    ("GET", "/metrics", Role::Viewer),
    ("GET", "/ui/", Role::Viewer),
    ("GET", "/keyspaces", Role::Viewer),
    ("GET", "/users", Role::Admin),
    ("GET", "/top", Role::Admin),
    ("GET", "/export?bytes=1&from=tenant/a", Role::Admin),
    ("GET", "/export?bytes=1&from=tenant/b", Role::Admin),
    ("GET", "/export/metadata", Role::Admin),
    ("POST", "/export?bytes=0", Role::Admin),
    ("POST", "/export/revisions", Role::Admin),
    ("POST", "/export/changes", Role::Admin),
    ("POST", "/export/rows", Role::Admin),
    ("POST", "/backups", Role::Admin),
    ("GET", "/time", Role::Client),
    ("POST", "/import", Role::Client),
    ("POST", "/users", Role::Admin),
    ("POST", "/config", Role::Admin),
    ("POST", "/operators", Role::Admin),
    ("POST", "/prophet", Role::Admin),
    ("POST", "/split", Role::Admin),
    ("POST", "/presplit", Role::Admin),
    ("POST", "/batch", Role::Client),
    ("POST", "/merge", Role::Admin),
    ("POST", "/set", Role::Client),
    ("GET", "/scan?limit=0", Role::Client),
];

/// The open connections, by node.
pub struct Http {
    env: Platform,
    open: BTreeMap<usize, Connection>,
}

fn verdict(called: &Called) -> Option<Verdict> {
    match called.status()? {
        401 => Some(Verdict::Stranger),
        403 => Some(Verdict::Denied),
        503 => None,
        _ => Some(Verdict::Allowed),
    }
}

fn authorization(Login { token, name, .. }: &Login) -> String {
    match name {
        Some(name) => format!("Basic {}", BASE64_STANDARD.encode(format!("{name}:{token}"))),
        None => format!("Bearer {token}"),
    }
}

impl Http {
    pub fn new(env: Platform) -> Self {
        Http { env, open: BTreeMap::new() }
    }

    /// Sends any request to `node`, and judges the answer.
    pub async fn ask(&mut self, tenant: &mut Tenant, node: usize, login: Login) {
        let asking = tenant.begin(node, login);
        match tenant.rng.below(16) {
            14.. => self.read_in_transaction(tenant, &asking).await,
            12.. => {
                // The range has no key, so a deletion that comes late removes nothing.
                let key = tenant.draw_key();
                let call = Call::post("/delete-range", json!({ "prefix": format!("{key}~") }));
                self.judged(tenant, &asking, &call, &Need::Write(vec![key])).await;
            }
            10.. => self.transact(tenant, &asking).await,
            0..2 => self.read(tenant, &asking).await,
            2..6 => self.write(tenant, &asking).await,
            6..8 => self.scan(tenant, &asking).await,
            _ => {
                let (method, path, role) = pick(&mut tenant.rng, &ROUTES);
                let need = match path {
                    // The key of these writes is in the body, which is read only for a user who may write some key.
                    "/set" | "/import" => Need::WriteSome,
                    _ if path == "/backups" || path.starts_with("/export") => Need::Backups,
                    _ => Need::Role(role),
                };
                self.judged(tenant, &asking, &Call::new(method, path, ""), &need).await;
            }
        }
    }

    async fn read(&mut self, tenant: &mut Tenant, asking: &Asking) {
        let (key, is_raw) = (tenant.draw_key(), tenant.rng.chance(0.5));
        let call = Call::get(format!("{}{}", if is_raw { "/kv/" } else { "/get?key=" }, encoded(key)));
        let called = self.judged(tenant, asking, &call, &Need::Read(vec![key])).await;
        let read = called.json();
        match called.status() {
            Some(200) if is_raw => tenant.judge_read(asking, key, Some(&called.text())),
            Some(200 | 404) => tenant.judge_read(asking, key, read["value"].as_str().filter(|_| read["found"] == true)),
            _ => {}
        }
    }

    async fn write(&mut self, tenant: &mut Tenant, asking: &Asking) {
        let (key, value) = (tenant.draw_key(), tenant.new_value());
        let path = format!("/kv/{}", encoded(key));
        let (call, value) = match tenant.rng.below(10) {
            0 => (Call::post("/delete", json!({ "key": key })), None),
            1 => (Call::new("DELETE", path, ""), None),
            2..4 => (Call::new("PUT", path, &value).with("idempotency-key", &value), Some(value)),
            4..6 => (Call::new("PUT", path + "?ttl=1000d", &value), Some(value)),
            6..8 => (Call::new("PUT", path, &value), Some(value)),
            _ => (Call::post("/set", json!({ "key": key, "value": value })), Some(value)),
        };
        let called = self.judged(tenant, asking, &call, &Need::Write(vec![key])).await;
        let fate = called.fate(tenant.world().now());
        tenant.note_write(asking, key, value, fate);
        if fate == Fate::Refused && verdict(&called).is_some() {
            tenant.verify(asking.node, key).await;
        }
    }

    /// A transaction that writes one key. Its other branch, which never runs, writes another one.
    async fn transact(&mut self, tenant: &mut Tenant, asking: &Asking) {
        let (key, other, value) = (tenant.draw_key(), tenant.draw_key(), tenant.new_value());
        let set = |key| json!([{ "op": "set", "key": key, "value": value }]);
        let call = Call::post("/txn", json!({ "then": set(key), "else": set(other) }));
        let called = self.judged(tenant, asking, &call, &Need::Write(vec![key, other])).await;
        let fate = called.fate(tenant.world().now());
        tenant.note_write(asking, key, Some(value), fate);
        if fate == Fate::Refused && verdict(&called).is_some() {
            tenant.verify(asking.node, key).await;
        }
    }

    /// Each way in which a transaction reads. A key with `~` has the rights of that without, and never a value.
    async fn read_in_transaction(&mut self, tenant: &mut Tenant, asking: &Asking) {
        let (key, other) = (tenant.draw_key(), tenant.draw_key());
        let (from, to) = (format!("{key}~"), format!("{other}~"));
        let (condition, deletion) = (json!({ "key": from, "exists": true }), json!({ "op": "delete", "key": to }));
        let (body, need) = match tenant.rng.below(3) {
            0 => (json!({ "then": [{ "op": "get", "key": from }] }), Need::Read(vec![key])),
            1 => (json!({ "if": [condition], "then": [deletion] }), Need::Copy(key, other)),
            _ => (json!({ "then": [{ "op": "copy", "from": from, "key": to }] }), Need::Copy(key, other)),
        };
        self.judged(tenant, asking, &Call::post("/txn", body), &need).await;
    }

    /// Scans page by page, from and to keys that may lie inside of a prefix. The user may change between two pages.
    /// Some scans are of one moment.
    async fn scan(&mut self, tenant: &mut Tenant, first: &Asking) {
        let mut start = if tenant.rng.chance(0.5) { "tenant" } else { tenant.draw_key() }.to_owned();
        let end = Some(tenant.draw_key()).filter(|end| **end > *start && tenant.rng.chance(0.5)).unwrap_or("tenant0");
        let limit = pick(&mut tenant.rng, &[1, 3, 100]);
        let mut moment = tenant.rng.chance(0.3).then(|| "&consistent=true".to_owned());
        for _ in 0..KEYS.len() {
            let mut asking = tenant.begin(first.node, first.login.clone());
            if moment.is_some() {
                asking.began = first.began;
            }
            let (from, to, more) = (encoded(&start), encoded(end), moment.as_deref().unwrap_or_default());
            let call = Call::get(format!("/scan?start={from}&end={to}&limit={limit}{more}"));
            let called = self.judged(tenant, &asking, &call, &Need::Role(Role::Client)).await;
            if called.status() != Some(200) {
                return;
            }
            let page = called.json();
            let text = |value: &serde_json::Value| value.as_str().map(String::from);
            let rows = elements(&page["rows"]).iter();
            let found: Found = rows.map(|row| (text(&row["key"]).unwrap_or_default(), text(&row["value"]))).collect();
            let next = text(&page["next"]);
            let covered = |key: &str| *start <= *key && key < next.as_deref().unwrap_or(end);
            if !found.keys().all(|key| covered(key))
                || next.as_ref().is_some_and(|next| *next <= start || **next >= *end)
            {
                tenant.users.violation(format!("node{} answers {call} outside of its range: {called}", asking.node));
            }
            tenant.judge_listing(&asking, &found, covered, &format!("{call} with {called}"));
            let Some(next) = next else { return };
            start = next;
            moment = text(&page["cut"]).map(|cut| format!("&cut={cut}")).or(moment);
        }
    }

    async fn judged(&mut self, tenant: &Tenant, asking: &Asking, call: &Call, need: &Need) -> Called {
        let called = self.send(tenant, asking, call).await;
        tenant.judge(asking, need, verdict(&called), &format!("{call} with {called}"));
        called
    }

    async fn send(&mut self, tenant: &Tenant, Asking { node, login, .. }: &Asking, call: &Call) -> Called {
        let address = tenant.world().http_address(*node);
        // A request has one header of its own, so the token goes with the address then.
        if call.header.is_some() && login.name.is_none() {
            return call.at(tenant.world(), format!("{}@{address}", login.token), PATIENCE).await;
        }
        let kept = self.open.remove(node).filter(|connection| !connection.is_closed());
        let exchange = async {
            let mut connection = match kept {
                Some(connection) => connection,
                None => Connection::open(&self.env, &address).await?,
            };
            let header = ("authorization", &authorization(login)[..]);
            let answer = connection.request_with(call.method, &call.path, Some(header), call.body.as_bytes()).await?;
            Ok((connection, answer))
        };
        let answered = within(&self.env, PATIENCE, exchange).await;
        let answered = answered.unwrap_or_else(|| Err(RequestError::Lost("it takes too long".into())));
        Called(answered.map(|(connection, answer)| {
            self.open.insert(*node, connection);
            answer
        }))
    }
}
