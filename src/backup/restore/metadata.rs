//! Restores the users and settings of a backup, and raises the cluster's versions above those of the backup's cluster.
//!
//! Prophet has no client sessions. If a command were sent twice, the first request could arrive after the restore, and
//! bring back a user that an administrator has since removed. After an unknown outcome the restore therefore does not
//! retry: it waits for the effect of its single request, and fails if none appears.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use matrixkv_base::types::ClusterVersion;
use matrixkv_client::{
    Failure,
    api::{
        Outcome,
        cluster::Stores,
        export::{BackupCommand, ExportedUser},
        keyspaces::Keyspace,
        settings::{self, Setting, Settings},
        users::{Change, Role, User, Users, is_shared_keyspace},
    },
    http::{Answer, host_of},
    token_hash_hex,
    tool::{Request, ToolClient, parse_json_response},
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{Error, Result};

/// The temporary user with whose token a restore writes into a cluster that it has protected. The backup's own users
/// cannot serve, because the backup has only the hashes of their tokens.
pub(super) const RESTORER: &str = matrixkv_base::types::User::RESTORE_ADMIN;

/// A node that can reach Prophet learns of a new user within this time.
const USERS_SPREAD_WITHIN: Duration = Duration::from_secs(7);

/// The interval at which the restore polls for the effect of a command with an unknown outcome.
const POLL: Duration = Duration::from_millis(200);

/// Sends administrative commands to the target cluster of a restore.
pub(super) struct Administrator {
    pub tool: Arc<ToolClient>,
    /// How long a request is retried, or its effect awaited.
    pub timeout: Duration,
    /// Messages about the changes, and about users and settings that were left unchanged.
    pub notes: Vec<String>,
    /// Messages about users and settings that the cluster has rejected.
    pub refused: Vec<String>,
}

impl Administrator {
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        Ok(self.tool.get(path).await?)
    }

    /// Sends a command at most once. The inner error is the cluster's reason for rejecting it. After an unknown
    /// outcome, `shows_effect` checks the responses to `GET path`; it must return false before the command takes
    /// effect.
    async fn command(
        &self,
        path: &str,
        body: impl Serialize,
        shows_effect: impl Fn(&Answer) -> bool,
    ) -> Result<Result<()>, Failure> {
        let body = serde_json::to_vec(&body).expect("a command is JSON");
        // Find a responsive node with a read first, because a command sent to a paused node could not be retried.
        self.tool.send_read_with_retries(Request::get("/health")).await?;
        let reason = match self.tool.command(path, &body).await {
            Ok(response) => {
                return Ok(parse_json_response::<Outcome>(&response).map(drop).map_err(Error::refused));
            }
            Err(Failure::Unknown(reason)) => reason,
            Err(failure) => return Err(failure),
        };
        let env = self.tool.env();
        let began = env.now();
        while !self.tool.send_read_with_retries(Request::get(path)).await.is_ok_and(|response| shows_effect(&response))
        {
            if env.now().since(began) >= self.timeout {
                return Err(Failure::Unknown(format!(
                    "the outcome is unknown, and it may still take effect: {reason}"
                )));
            }
            env.sleep(POLL).await;
        }
        Ok(Ok(()))
    }

    /// Makes the cluster issue only versions above those of the backup's cluster, which had reached `generation`.
    pub async fn skip_versions(&mut self, generation: u64) -> Result<()> {
        let failed = |error: Error| error.context("raising the versions above those of the backup's cluster");
        let body = serde_json::to_vec(&BackupCommand::Restore { generation }).expect("a command is JSON");
        // The command is idempotent, even if it arrives late, so it is retried like a read.
        let request = Request { method: "POST", body: &body, ..Request::get("/backups") };
        let response = self.tool.send_read_with_retries(request).await.map_err(|failure| failed(failure.into()))?;
        let Err(error) = parse_json_response::<Outcome>(&response) else { return Ok(()) };
        let version = self.tool.cluster_version().await.map_err(|failure| failed(failure.into()))?;
        if version >= ClusterVersion::RELEASE_0_2_0 {
            return Err(failed(error.into()));
        }
        self.notes.push(
            "versions and fencing tokens of the backup's cluster may repeat, since some nodes run an older build or \
             hold the upgrade open"
                .into(),
        );
        Ok(())
    }

    /// Adds a user that the cluster lacks.
    async fn add_user(&self, user: &ExportedUser) -> Result<Result<()>, Failure> {
        let ExportedUser { name, token_hash, role, read, write, keyspace, limited_keyspace, backup } = user.clone();
        let is_limited = limited_keyspace.is_some();
        let keyspace = limited_keyspace.or(keyspace);
        // A user from before cluster version 18 keeps its whole keyspace, which is not the default of `put`.
        let prefixes_apply = is_shared_keyspace(&name, keyspace.as_deref()).then_some(is_limited);
        let put = Change::Put { name, token_hash, role, read, write, keyspace, prefixes_apply, backup };
        self.command("/users", put, |response| lists_user(response, &user.name) == Some(true)).await
    }

    /// Adds [`RESTORER`] with `token` as the first user of the cluster at `nodes`, which accepts any token until then.
    pub async fn protect(&mut self, nodes: &[String], token: &str) -> Result<()> {
        let nodes: Vec<_> = nodes.iter().map(|node| format!("{token}@{}", host_of(node))).collect();
        self.tool = Arc::new(ToolClient::for_restore(self.tool.env(), &nodes, self.timeout));
        let token_hash = token_hash_hex(token.as_bytes());
        let user = ExportedUser {
            name: RESTORER.into(),
            token_hash,
            role: Role::Admin,
            read: vec![],
            write: vec![],
            keyspace: None,
            limited_keyspace: None,
            backup: false,
        };
        self.add_user(&user).await.map_err(|failure| match failure {
            // Report the token, because a command that takes effect late would otherwise lock everybody out.
            Failure::Unknown(reason) => Error::unavailable(format_args!(
                "adding the user {RESTORER}: {reason}. If the cluster then demands a token, it is {token}"
            )),
            refusal => refusal.into(),
        })?
    }

    /// Removes the user that [`Self::protect`] has added, in this restore or in an earlier one. A rejection means that
    /// the user is already gone.
    pub async fn remove_restorer(&self) -> Result<()> {
        // Removing the user invalidates the token of this restore, so a 401 also shows success.
        let is_gone = |response: &Answer| response.status == 401 || lists_user(response, RESTORER) == Some(false);
        let removed = self.command("/users", Change::Remove { name: RESTORER.into() }, is_gone).await;
        removed.map(drop).map_err(|failure| Error::from(failure).context(format_args!("removing the user {RESTORER}")))
    }

    /// Adds the `users` whose names are not in `present`, and waits until all nodes know them.
    pub async fn add_users(&mut self, users: &[ExportedUser], present: &[User]) -> Result<()> {
        let is_present = |name: &str| present.iter().any(|user| user.name == name);
        // If the temporary user is the only one, it still protects the cluster, and is removed at the end of the
        // restore.
        if is_present(RESTORER) && present.len() > 1 {
            self.remove_restorer().await?;
        }
        // If other users share a user's keyspace, that user must name it explicitly too.
        let is_shared = |name: &str| {
            let mut named = users.iter().flat_map(|user| user.keyspace.iter().chain(&user.limited_keyspace));
            named.any(|it| it == name || it == Keyspace::DEFAULT)
        };
        let with_keyspace = |user: &ExportedUser| {
            let keyspace = user.keyspace.clone().or_else(|| is_shared(&user.name).then(|| user.name.clone()));
            ExportedUser { keyspace, ..user.clone() }
        };
        let users = users.iter().filter(|user| user.name != RESTORER).map(with_keyspace);
        let (kept, mut missing): (Vec<_>, Vec<_>) = users.partition(|user| is_present(&user.name));
        let kept = kept.iter().map(|user| format!("the cluster keeps its own user {}, with its token", user.name));
        self.notes.extend(kept);
        // Add administrators first, so that an interrupted restore can be repeated with one of their tokens.
        missing.sort_by_key(|user| user.role != Role::Admin);
        let mut added = 0;
        for user in missing {
            let outcome = self.add_user(&user).await;
            let outcome = outcome
                .map_err(|failure| Error::from(failure).context(format_args!("adding the user {}", user.name)))?;
            added += usize::from(outcome.is_ok());
            self.refused.extend(outcome.err().map(|error| format!("the user {} is not restored: {error}", user.name)));
        }
        if added > 0 {
            self.notes.push(format!("users restored: {added}. Clients need the tokens that they had before"));
            if self.get::<Stores>("/stores").await?.stores.len() > 1 {
                self.tool.env().sleep(USERS_SPREAD_WITHIN).await;
            }
        }
        Ok(())
    }

    /// Changes each setting whose value differs from the one in `wanted`.
    pub async fn set_settings(&mut self, wanted: &BTreeMap<String, String>) -> Result<()> {
        let Settings { settings, .. } = self.get("/config").await?;
        let present: BTreeMap<_, _> = settings.into_iter().map(|Setting { key, value, .. }| (key, value)).collect();
        let mut left: Vec<_> = wanted.iter().filter(|(key, value)| present.get(*key) != Some(value)).collect();
        // Some settings constrain others, so a value may become valid only in the second round.
        for is_last_round in [false, true] {
            for (key, value) in std::mem::take(&mut left) {
                let old = present.get(key).map_or("", String::as_str);
                let change = settings::Change { key: key.clone(), value: value.clone() };
                let outcome = self.command("/config", change, |response| lists_setting(response, key, value)).await;
                match outcome
                    .map_err(|failure| Error::from(failure).context(format_args!("changing the setting {key}")))?
                {
                    Ok(()) => self.notes.push(format!("the setting {key} is {value} now, and was {old}")),
                    Err(error) if is_last_round => {
                        self.refused.push(format!("the setting {key} is not restored: {error}"))
                    }
                    Err(_) => left.push((key, value)),
                }
            }
        }
        Ok(())
    }
}

/// Returns whether a response to `GET /users` lists the user, or `None` for an error response.
fn lists_user(response: &Answer, name: &str) -> Option<bool> {
    Some(parse_json_response::<Users>(response).ok()?.users.iter().any(|user| user.name == name))
}

/// Returns whether a response to `GET /config` has `value` for the setting `key`.
fn lists_setting(response: &Answer, key: &str, value: &str) -> bool {
    let is_wanted = |setting: &Setting| setting.key == key && setting.value == value;
    parse_json_response::<Settings>(response).is_ok_and(|shown| shown.settings.iter().any(is_wanted))
}
