//! Commands that change part of a user: `rotate`, `grant` and `revoke`. Each is drawn with the state that it must
//! produce.

use std::time::Duration;

use matrixkv::{
    client::token_hash_hex,
    types::{Rng, Role},
};
use serde_json::json;

use super::{
    accounts::Account,
    changes::{PREFIXES, Users, put, remove},
};
use crate::{
    cluster::{
        Cluster,
        call::{Call, elements},
        login::TOKEN,
    },
    knobs::pick,
};

/// A period that never ends in a run. The wall clocks of simulated nodes start up to 34 years apart, and a fault can
/// step one by 68 years in either direction.
const FOREVER: &str = "100000d";
/// The limit documented in docs/security.md.
const OLD_TOKENS_MAX: usize = 8;
/// In the audit, the old token stays valid for this time, and must have expired after twice as long.
const OVERLAP: Duration = Duration::from_secs(1);

pub(super) fn rotate(name: &str, token: &str, keep_old: &str) -> Call {
    let hash = token_hash_hex(token.as_bytes());
    Call::post("/users", json!({ "command": "rotate", "name": name, "token-sha256": hash, "keep-old": keep_old }))
}

/// Draws a command for the user `name`, whose state is `before`, and returns it with the resulting state. No command
/// creates an administrator, because the clients of non-admin tokens send `FLUSHDB`.
pub(super) fn draw(name: &str, before: &Account, new_token: String, rng: &mut Rng) -> (Call, Account) {
    let mut after = before.clone();
    let change =
        |command: &str, rights| Call::post("/users", json!({ "command": command, "name": name, "rights": rights }));
    let call = match rng.below(8) {
        0 if before.backs_up => {
            after.backs_up = false;
            change("revoke", json!({ "backup": true }))
        }
        1 if before.role != Role::Client => {
            after.role = Role::Client;
            change("revoke", json!({ "role": before.role }))
        }
        0..3 if !before.write.is_empty() => {
            let prefix = pick(rng, &before.write);
            after.write.retain(|kept| *kept != prefix);
            change("revoke", json!({ "write": [prefix] }))
        }
        0..5 => {
            let (prefix, backs_up) = (pick(rng, &PREFIXES), rng.chance(0.3));
            if !after.read.contains(&prefix) {
                after.read.push(prefix);
            }
            after.backs_up |= backs_up;
            change("grant", json!({ "read": [prefix], "backup": backs_up }))
        }
        _ => {
            let keeps_old = before.old_tokens.len() < OLD_TOKENS_MAX && rng.chance(0.7);
            after.old_tokens.push(std::mem::replace(&mut after.token, new_token));
            if !keeps_old {
                after.old_tokens.clear();
            }
            rotate(name, &after.token, if keeps_old { FOREVER } else { "0s" })
        }
    };
    (call, after)
}

impl Users {
    /// Checks, in a fault-free cluster, that all running nodes accept a new token at once, and that the old one
    /// expires. Also checks that a user with the backup permission can record a backup, which `/status` then shows.
    pub(super) async fn audit_edits(&self, node: usize) {
        let world = &self.world;
        self.require(
            TOKEN,
            node,
            put("nightly", &Account { backs_up: true, ..Account::new("old", Role::Client) }),
            200,
        )
        .await;
        let rotation = rotate("nightly", "new", &format!("{}ms", OVERLAP.as_millis()));
        let rotated = rotation.to(world, node).await;
        let knowing = elements(&rotated.json()["nodes"]).iter().filter(|node| node["knows"] == true).count();
        let nodes: Vec<_> = world.nodes_up().into_iter().filter(|node| !world.may_have_forgotten(*node)).collect();
        if knowing < nodes.len() {
            self.violation(format!("{} nodes run, and node{node} answers {rotation} with {rotated}", nodes.len()));
        }
        for other in nodes {
            self.require("new", other, Call::get("/metrics"), 200).await;
        }
        self.require("new", node, Call::post("/backups", json!({ "command": "done" })), 200).await;
        let status = Call::get("/status").to(world, node).await;
        if !status.json()["last-backup"].is_u64() {
            self.violation(format!("a backup was noted, and node{node} answers GET /status with {status}"));
        }
        world.sleep(2 * OVERLAP).await;
        self.require("old", node, Call::get("/metrics"), 401).await;
        self.require(TOKEN, node, remove("nightly"), 200).await;
    }
}
