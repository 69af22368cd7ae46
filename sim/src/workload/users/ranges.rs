//! The rights of a user on ranges, in a calm cluster. A watch shows only the keys that the user may read, and ends with
//! that right. A range is deleted only if the user may write all of it.

use std::time::Duration;

use futures_util::future::join;
use matrixkv::{
    api::watch::{Code, Event, Parser},
    types::Role,
};
use serde_json::json;

use super::{
    accounts::Account,
    changes::{Users, put, remove},
};
use crate::cluster::{Cluster, PATIENCE, call::Call};

/// The name and the token of the user.
const NAME: &str = "follower";

/// The prefix that it may read and write at first.
const OWN: &str = "follow/own/";

/// A watch has begun, and has sent a change, within this time.
const STEP: Duration = Duration::from_millis(700);

fn account(prefix: &'static str) -> Account {
    Account { token: NAME.into(), role: Role::Client, read: Vec::new(), write: vec![prefix] }
}

impl Users {
    /// Adds the user through `node`, judges its requests there, and removes it.
    pub(super) async fn audit_ranges(&self, node: usize) {
        let (world, address) = (&self.world, format!("{NAME}@{}", self.world.http_address(node)));
        let set =
            async |key: &str| self.demand(node, Call::post("/set", json!({ "key": key, "value": "" })), 200).await;
        self.demand(node, put(NAME, &account(OWN)), 200).await;
        set("follow/own/listed").await;
        for (prefix, status) in [("follow/", 403), ("follow/own/none/", 200)] {
            let call = Call::post("/delete-range", json!({ "prefix": prefix }));
            let called = call.at(world, address.clone(), PATIENCE).await;
            if called.status() != Some(status) {
                self.violation(format!("node{node} answers {call} with {called} for a user who may write {OWN}"));
            }
        }
        let call = Call::get("/watch?prefix=follow%2F&list=true");
        let changes = async {
            world.sleep(STEP).await;
            set("follow/other").await;
            set("follow/own/before").await;
            world.sleep(STEP).await;
            let loss =
                if world.knobs().seed.is_multiple_of(2) { put(NAME, &account("follow/else/")) } else { remove(NAME) };
            self.demand(node, loss, 200).await;
            set("follow/own/after").await;
        };
        let (called, ()) = join(call.at(world, address, PATIENCE * 2), changes).await;
        world.record().count("watches that lost their rights", 1);
        if !is_right(&called.text()) {
            self.violation(format!("a watch must show {OWN} alone, and end with its right: node{node} sends {called}"));
        }
    }
}

fn is_right(body: &str) -> bool {
    let mut parser = Parser::default();
    parser.push(body.as_bytes());
    let events: Vec<_> = std::iter::from_fn(|| Some(parser.next_message().ok()??.event)).collect();
    let mut keys: Vec<_> =
        events.iter().filter_map(|event| if let Event::Put { key, .. } = event { Some(key) } else { None }).collect();
    // A key is listed twice if its shard was merged.
    keys.sort();
    keys.dedup();
    keys == ["follow/own/before", "follow/own/listed"]
        && matches!(events.last(), Some(Event::Error { code: Code::Forbidden, .. }))
}
