//! Checks a user's permissions on ranges, in a fault-free cluster. A watch shows only the keys that the user may read,
//! and ends when that permission changes. A range is deleted only if the user may write all of it.

use std::time::Duration;

use futures_util::future::join;
use matrixkv::{
    api::watch::{Code, Event, EventWithResumeToken, Parser, Position},
    types::Role,
};
use serde_json::json;

use super::{
    accounts::Account,
    changes::{Users, put, remove},
};
use crate::cluster::{
    Cluster, TIMEOUT,
    call::{Call, elements, encoded},
    login::TOKEN,
};

/// The name and the token of the user.
const NAME: &str = "follower";

/// The prefix that the user may read and write at first.
const OWN: &str = "follow/own/";

/// Another prefix, to which the user gains and loses access.
const MORE: &str = "follow/more/";

/// The keys of both prefixes after the first watch.
const READABLE: [&str; 4] = ["follow/more/listed", "follow/own/after", "follow/own/before", "follow/own/listed"];

/// A watch starts, or delivers a change, within this time.
const STEP: Duration = Duration::from_millis(700);

fn account(prefix: &'static str) -> Account {
    Account { write: vec![prefix], ..Account::new(NAME, Role::Client) }
}

impl Users {
    /// Adds the user through `node`, and checks its requests on that node while its permissions change.
    pub(super) async fn audit_ranges(&self, node: usize) {
        let world = &self.world;
        let set = |key| self.require(TOKEN, node, Call::post("/set", json!({ "key": key, "value": "" })), 200);
        self.require(TOKEN, node, put(NAME, &account(OWN)), 200).await;
        set("follow/own/listed").await;
        for (prefix, status) in [("follow/", 403), ("follow/own/none/", 200)] {
            self.require(NAME, node, Call::post("/delete-range", json!({ "prefix": prefix })), status).await;
        }
        let call = Call::get("/watch?prefix=follow%2F&list=true");
        let changes = async {
            world.sleep(STEP).await;
            set("follow/other").await;
            set("follow/own/before").await;
            world.sleep(STEP).await;
            let loss =
                if world.knobs().seed.is_multiple_of(2) { put(NAME, &account("follow/else/")) } else { remove(NAME) };
            self.require(TOKEN, node, loss, 200).await;
            set("follow/own/after").await;
        };
        let (called, ()) = join(self.send(NAME, node, &call, TIMEOUT * 2), changes).await;
        world.record().count("watches that lost their rights", 1);
        if !is_right(&called.text()) {
            self.violation(format!("a watch must show {OWN} alone, and end with its right: node{node} sends {called}"));
        }
        set("follow/more/listed").await;
        self.scan_two_prefixes(node).await;
        if let Err(why) = self.resume_with_other_rights(node).await {
            self.violation(format!("a watch through node{node} {why}"));
        }
    }

    /// Scans the user's two prefixes with one row per page. A page then ends where a prefix does, and the scan must
    /// continue in the next prefix.
    async fn scan_two_prefixes(&self, node: usize) {
        self.require(TOKEN, node, put(NAME, &Account { read: vec![MORE], ..account(OWN) }), 200).await;
        let is_reverse = node % 2 == 1;
        let position = if is_reverse { "reverse=true&end" } else { "start" };
        let (mut keys, mut start) = (Vec::new(), Some(String::new()));
        while let Some(from) = start.take().filter(|_| keys.len() <= READABLE.len()) {
            let call = Call::get(format!("/scan?prefix=follow%2F&limit=1&{position}={}", encoded(&from)));
            let page = self.send(NAME, node, &call, TIMEOUT).await.json();
            keys.extend(elements(&page["rows"]).iter().map(|row| row["key"].clone()));
            start = page["next"].as_str().map(String::from);
        }
        if is_reverse {
            keys.reverse();
        }
        if keys != READABLE {
            self.violation(format!("a scan through node{node} by a user of {MORE} and {OWN} finds {keys:?}"));
        }
    }

    /// Grants the user a prefix and revokes it again. Each change must end the user's watch, which is then resumed.
    async fn resume_with_other_rights(&self, node: usize) -> Result<(), String> {
        let (world, both) = (&self.world, Account { write: vec![OWN, MORE], ..account(OWN) });
        self.require(TOKEN, node, put(NAME, &account(OWN)), 200).await;
        let (mut position, mut call) = (Position::default(), Call::get("/watch?prefix=follow%2F&list=true"));
        for (may_read_more, next) in [(false, both), (true, account(OWN))] {
            let change = async {
                world.sleep(STEP).await;
                self.require(TOKEN, node, put(NAME, &next), 200).await;
                self.require(TOKEN, node, Call::post("/set", json!({ "key": "follow/own/next", "value": "" })), 200)
                    .await;
            };
            let (called, ()) = join(self.send(NAME, node, &call, TIMEOUT * 2), change).await;
            let messages = messages(&called.text());
            messages.iter().try_for_each(|message| position.apply(message)).map_err(|why| why.to_string())?;
            let is_more = |one: &EventWithResumeToken| matches!(&one.event, Event::Put { key, .. } if key.starts_with(MORE.as_bytes()));
            let has_ended = messages.last().is_some_and(|last| matches!(last.event, Event::Error { .. }));
            if !has_ended || messages.iter().any(is_more) != may_read_more {
                return Err(format!("does not follow the right to read {MORE}: {called}"));
            }
            call = Call::post("/watch", json!({ "token": position.token() }));
        }
        // The resume token still covers the prefix that the user has lost.
        self.require(NAME, node, call, 403).await;
        Ok(())
    }
}

fn messages(body: &str) -> Vec<EventWithResumeToken> {
    let mut parser = Parser::default();
    parser.push(body.as_bytes());
    std::iter::from_fn(|| parser.next_message().ok()?).collect()
}

fn is_right(body: &str) -> bool {
    let events: Vec<_> = messages(body).into_iter().map(|message| message.event).collect();
    let mut keys: Vec<_> =
        events.iter().filter_map(|event| if let Event::Put { key, .. } = event { Some(key) } else { None }).collect();
    // A key is listed twice if its shard was merged.
    keys.sort();
    keys.dedup();
    keys == ["follow/own/before", "follow/own/listed"]
        && matches!(events.last(), Some(Event::Error { code: Code::Forbidden, .. }))
}
