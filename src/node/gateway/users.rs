//! User management for administrators. Each change waits, up to a deadline, until the running nodes have it, so that a
//! client can use its new token immediately.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use matrixkv_base::{
    probe::probe,
    types::{ClusterVersion, Instant, StoreId, User, UserEdit, reserved::default_keyspace_owner_key},
    wire::{ProphetRequest, Request, Response},
};
use matrixkv_client::api::{keyspaces::Keyspace, users::NodeKnowledge};
use matrixkv_env::{Channel, within};

use super::AdminGateway;
use crate::error::Error;

/// Interval at which a node is polled for whether it has received a user change.
const USER_CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for one poll of whether a node has received a user change.
const USER_CHANGE_POLL_TIMEOUT: Duration = Duration::from_millis(500);

impl AdminGateway {
    /// Returns all users of the cluster.
    pub async fn users(&self) -> Result<Vec<User>, Error> {
        Ok(self.router.fetch_users().await?.unwrap_or_default())
    }

    /// Creates or replaces the user `name`, or removes it if `user` is `None`. Returns, for each node, whether it has
    /// received the change.
    pub async fn change_user(&self, name: String, user: Option<User>) -> Result<Vec<NodeKnowledge>, Error> {
        let deadline = self.env.now() + self.limits.request_deadline;
        if let Some(user) = &user {
            self.check_keyspace(user).await?;
        }
        self.audit(&format!("{} the user {name}", if user.is_some() { "put" } else { "remove" }));
        let request = user.map_or(ProphetRequest::RemoveUser(name), ProphetRequest::PutUser);
        self.router.send_prophet_command(request).await?;
        Ok(self.propagate_users(deadline).await)
    }

    /// Applies `edit` to the user `name`, and waits until the request deadline for all nodes to fetch the change.
    /// Returns, for each node, whether it has done so.
    pub async fn edit_user(&self, name: String, edit: UserEdit) -> Result<Vec<NodeKnowledge>, Error> {
        let deadline = self.env.now() + self.limits.request_deadline;
        self.router.require_registered()?;
        let action = match edit {
            UserEdit::RotateToken { .. } => "rotate the token of",
            UserEdit::Grant(_) => "grant rights to",
            UserEdit::Revoke(_) => "revoke rights of",
        };
        self.audit(&format!("{action} the user {name}"));
        self.router.send_prophet_command(ProphetRequest::EditUser(name, edit)).await?;
        Ok(self.propagate_users(deadline).await)
    }

    /// Makes all nodes fetch the current user list, and waits until they have it or `deadline` passes. Returns, for
    /// each node, whether it has confirmed that it has the list.
    pub(super) async fn propagate_users(&self, deadline: Instant) -> Vec<NodeKnowledge> {
        let remaining = || deadline.since(self.env.now());
        self.access.user_refresh_needed.notify_one();
        let policy_version = async {
            // Refresh the address book, which may lack a node that has just joined.
            self.router.status().await;
            loop {
                if let Ok(policy_version) = self.router.fetch_policy_version().await {
                    return policy_version;
                }
                self.env.sleep(USER_CHANGE_POLL_INTERVAL).await;
            }
        };
        let policy_version = within(&self.env, remaining(), policy_version).await;
        // Poll each address only once. A node that restarted with a new data directory is listed as two stores with the
        // same address, and only the newer store responds.
        let mut nodes = BTreeMap::new();
        for store in self.router.address_book().stores.values().filter(|store| !store.state.is_lost_or_removed()) {
            nodes.insert(store.client_address.clone(), (store.id, store.name.clone()));
        }
        let polls = nodes.into_iter().map(async |(address, (store, name))| {
            let knows = match policy_version {
                Some(policy_version) => {
                    within(&self.env, remaining(), self.wait_for_user_change(store, &address, policy_version)).await
                        == Some(true)
                }
                None => false,
            };
            probe!(Users, !knows, "a change of the users is answered before all nodes know it");
            NodeKnowledge { name, knows }
        });
        join_all(polls).await
    }

    /// Waits until the node at `address` has the users and settings of `policy_version`. Returns false if the node is
    /// down.
    async fn wait_for_user_change(&self, store: StoreId, address: &str, policy_version: u64) -> bool {
        let rpc = self.router.rpc();
        loop {
            match rpc
                .call(
                    Channel::Client,
                    address,
                    Request::HasPolicyVersion(policy_version),
                    rpc.add_round_trip_margin(USER_CHANGE_POLL_TIMEOUT),
                )
                .await
            {
                Ok(Response::HasPolicyVersion(true)) => return true,
                Ok(Response::NoResponse) | Err(_) if self.router.is_silent(store) => return false,
                _ => self.env.sleep(USER_CHANGE_POLL_INTERVAL).await,
            }
        }
    }

    /// Rejects a change to `user` that names no etcd keyspace, if it would make the user leave a shared keyspace, or
    /// join one that another user already uses.
    async fn check_keyspace(&self, user: &User) -> Result<(), Error> {
        if user.grants_restrict_etcd_keys {
            // An older build ignores `grants_restrict_etcd_keys`, and would grant the user the whole keyspace instead
            // of only its prefixes. So require that all nodes have been upgraded.
            return self.router.require_version(ClusterVersion::RELEASE_0_2_0);
        }
        if user.keyspace.is_some() {
            return Ok(());
        }
        let name = &user.name;
        let users = self.users().await?;
        if let Some(known) = users.iter().find(|known| known.name == *name) {
            return match known.keyspace.as_deref().filter(|keyspace| keyspace != name) {
                None => Ok(()),
                Some(keyspace) => Err(Error::invalid(format!(
                    "{name} has the keyspace {keyspace}: keep it with --keyspace {keyspace}, or leave it with --keyspace {name}"
                ))),
            };
        }
        let sharer_of = |keyspace: &str| users.iter().find(|other| other.keyspace.as_deref() == Some(keyspace));
        let mut sharer = sharer_of(name);
        if let Some(of_default) = sharer_of(Keyspace::DEFAULT)
            && self.router.get(default_keyspace_owner_key()).await?.is_some_and(|owner| owner == *name)
        {
            sharer = Some(of_default);
        }
        sharer.map_or(Ok(()), |User { name: other, .. }| {
            Err(Error::invalid(format!(
                "{other} uses the keyspace of {name}: add {name} with --keyspace {name} to share it"
            )))
        })
    }
}
