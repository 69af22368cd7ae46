//! Gives a cluster the users and settings of a backup.

use std::{collections::BTreeMap, time::Duration};

use serde::{Serialize, de::DeserializeOwned};

use super::nodes::{Nodes, parse};
use crate::{
    api::{
        Outcome,
        cluster::Stores,
        export::ExportedUser,
        settings::{self, Setting, Settings},
        users::{Change, Role, User},
    },
    env::Env,
    front::hash_digits,
};

/// The user with whose token a restore writes into a cluster that it has protected. The backup has only hashes of the
/// tokens of its own users.
const RESTORER: &str = "matrixkv-restore";

/// A node that reaches Prophet knows of a new user within this time.
const USERS_SPREAD_WITHIN: Duration = Duration::from_secs(7);

/// An administrator of the cluster into which a backup is restored.
pub(super) struct Administrator<E: Env> {
    pub nodes: Nodes<E>,
    /// The time for which a request is repeated.
    pub patience: Duration,
    /// Sentences about the changes, and about users and settings that stay as they are.
    pub notes: Vec<String>,
    /// Sentences about users and settings that the cluster has refused.
    pub refused: Vec<String>,
}

impl<E: Env> Administrator<E> {
    /// The answer to `GET path`.
    pub async fn get<T: DeserializeOwned>(&mut self, path: &str) -> Result<T, String> {
        self.nodes.get(path, self.patience).await
    }

    /// The inner error is the reason for which the cluster refuses the command.
    async fn command(&mut self, path: &str, body: impl Serialize) -> Result<Result<(), String>, String> {
        let body = serde_json::to_vec(&body).expect("a command is JSON");
        let answer = self.nodes.insist("POST", path, &body, self.patience).await?;
        Ok(parse::<Outcome>(&answer).map(drop))
    }

    /// Makes this administrator the first user of the cluster. A cluster without users takes any token, so the command
    /// can be repeated whether or not it was done.
    pub async fn protect(&mut self, token: &str) -> Result<(), String> {
        self.nodes = self.nodes.with_token(Some(token));
        let token_hash = hash_digits(token.as_bytes());
        let put = Change::Put { name: RESTORER.into(), token_hash, role: Role::Admin, read: vec![], write: vec![] };
        self.command("/users", put).await?
    }

    /// Removes the user that [`Self::protect`] has added, in this restore or in an earlier one. A refusal means that
    /// the user is gone.
    pub async fn remove_restorer(&mut self) -> Result<(), String> {
        self.command("/users", Change::Remove { name: RESTORER.into() }).await.map(drop)
    }

    /// Adds the `users` whose names are not among those that the cluster has, and waits until all nodes know them.
    pub async fn add_users(&mut self, users: &[ExportedUser], present: &[User]) -> Result<(), String> {
        let is_present = |name: &str| present.iter().any(|user| user.name == name);
        if is_present(RESTORER) {
            self.remove_restorer().await?;
        }
        let users = users.iter().filter(|user| user.name != RESTORER);
        let (kept, mut missing): (Vec<_>, Vec<_>) = users.partition(|user| is_present(&user.name));
        let kept = kept.iter().map(|user| format!("the cluster keeps its own user {}, with its token", user.name));
        self.notes.extend(kept);
        // With an administrator's token a restore that ends early can be repeated.
        missing.sort_by_key(|user| user.role != Role::Admin);
        let mut added = 0;
        for user in missing {
            let ExportedUser { name, token_hash, role, read, write } = user.clone();
            let outcome = self.command("/users", Change::Put { name, token_hash, role, read, write }).await?;
            added += usize::from(outcome.is_ok());
            self.refused.extend(outcome.err().map(|why| format!("the user {} is not restored: {why}", user.name)));
        }
        if added > 0 {
            self.notes.push(format!("users restored: {added}. Clients need the tokens that they had before"));
            if self.get::<Stores>("/stores").await?.stores.len() > 1 {
                self.nodes.env.sleep(USERS_SPREAD_WITHIN).await;
            }
        }
        Ok(())
    }

    /// Changes each setting that has another value than in `wanted`.
    pub async fn set_settings(&mut self, wanted: &BTreeMap<String, String>) -> Result<(), String> {
        let Settings { settings, .. } = self.get("/config").await?;
        let present: BTreeMap<_, _> = settings.into_iter().map(|Setting { key, value, .. }| (key, value)).collect();
        let mut left: Vec<_> = wanted.iter().filter(|(key, value)| present.get(*key) != Some(value)).collect();
        // One setting limits another one, so a value may be valid only in the second round.
        for is_last_round in [false, true] {
            for (key, value) in std::mem::take(&mut left) {
                let old = present.get(key).map_or("", String::as_str);
                match self.command("/config", settings::Change { key: key.clone(), value: value.clone() }).await? {
                    Ok(()) => self.notes.push(format!("the setting {key} is {value} now, and was {old}")),
                    Err(why) if is_last_round => self.refused.push(format!("the setting {key} is not restored: {why}")),
                    Err(_) => left.push((key, value)),
                }
            }
        }
        Ok(())
    }
}
