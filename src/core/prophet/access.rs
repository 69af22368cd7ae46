//! Rules that the leader enforces so that user authentication cannot be bypassed.
//!
//! Without TLS, anyone who can reach the inter-node ports can act as a node, and each node decides for itself whether
//! to check tokens. So unless [`ProphetConfig::is_peer_network_trusted`](super::ProphetConfig::is_peer_network_trusted)
//! is set, a cluster may add users or more nodes, but not both. Removing the last user would make all keys public, so
//! that is rejected too. A restore is exempt from both rules, through [`User::RESTORE_ADMIN`].
//!
//! The rules are checked before proposing rather than on apply, because a command that an earlier release logged must
//! keep its effect when it is applied again. Such a check sees only the applied state, so the leader tells the client
//! to retry while the log may hold a conflicting unapplied command.
//!
//! Invariants:
//! - of concurrent requests for a first user and for an unknown node, at most one is accepted (workload `users`);
//! - the first administrator never replaces a user (test `the_first_administrator_is_added_once_and_replaces_nobody`).

use std::collections::BTreeSet;

use super::{Command, MetaMachine, PendingRequest, Prophet, ReplyTicket};
use crate::{
    log, planted,
    probe::probe,
    types::{ClusterVersion, NodeToken, Role, User},
    wire::ProphetReply,
};

const UNTRUSTED_NETWORK_HELP: &str = "Start all nodes with --secret, or set security.trusted-networks on all nodes if only they can \
                        reach the ports between nodes";

/// The leader's decision on a node's request to join Prophet or to register a store.
pub(super) enum JoinDecision {
    Allowed,
    /// The node must retry, because the leader cannot tell yet whether the cluster has users: a change that adds one
    /// may still be unapplied. A cluster with users refuses new nodes from an untrusted network.
    RetryLater,
    Refused(String),
}

/// Returns the ids of the data directories of all Prophet members, and of all stores that are not lost or removed.
fn member_and_store_nodes(meta: &MetaMachine) -> BTreeSet<NodeToken> {
    let stores = meta.stores().values().filter(|store| !store.state.is_lost_or_removed()).map(|store| store.node);
    stores.chain(meta.members().into_iter().map(|member| member.node)).collect()
}

impl Prophet {
    /// Decides whether the node with the data directory `node` may join Prophet or register a store.
    pub(super) fn check_node_access(&self, meta: &MetaMachine, node: NodeToken) -> JoinDecision {
        planted!(AdmitAnyNode, return JoinDecision::Allowed);
        if self.config.is_peer_network_trusted || member_and_store_nodes(meta).contains(&node) {
            return JoinDecision::Allowed;
        }
        if !meta.users().is_empty() {
            probe!(Users, "a cluster with users refuses a node from a network that it does not trust");
            return JoinDecision::Refused(format!(
                "the cluster has users and no TLS, so it takes no new node or data directory, which could bypass the \
                 users. {UNTRUSTED_NETWORK_HELP}"
            ));
        }
        if !self.group.has_applied_own_term() || self.pending_user_change_count() > 0 {
            return JoinDecision::RetryLater;
        }
        JoinDecision::Allowed
    }

    /// Adds or replaces a user. Returns `None` if the response is deferred until the proposal completes.
    pub(super) fn put_user(&mut self, ticket: ReplyTicket, user: User) -> Option<ProphetReply> {
        let meta = self.cluster_metadata()?;
        if user.grants_restrict_etcd_keys && meta.version() < ClusterVersion::RELEASE_0_2_0 {
            return Some(ProphetReply::Refused(format!("this command needs {}", ClusterVersion::RELEASE_0_2_0)));
        }
        if meta.users().is_empty() && !self.config.is_peer_network_trusted && user.name != User::RESTORE_ADMIN {
            if member_and_store_nodes(meta).len() > 1 {
                probe!(Users, "several nodes on a network that they do not trust refuse the first user");
                return Some(ProphetReply::Refused(format!(
                    "the cluster has several nodes and no TLS, so anyone who can reach them could act as a node and \
                     bypass the users. {UNTRUSTED_NETWORK_HELP}"
                )));
            }
            let is_node_joining = self
                .pending_requests
                .values()
                .any(|request| matches!(request, PendingRequest::Register(_) | PendingRequest::Join(..)));
            if is_node_joining || !self.group.has_applied_own_term() {
                return Some(ProphetReply::RetryLater("a node may be joining the cluster".into()));
            }
        }
        self.change_users(ticket, &Command::PutUser(user))
    }

    /// Removes a user. Returns `None` if the response is deferred until the proposal completes.
    pub(super) fn remove_user(&mut self, ticket: ReplyTicket, name: String) -> Option<ProphetReply> {
        let users = self.cluster_metadata()?.users();
        // Refuse to remove the last user, because a cluster without users lets every client access all keys.
        //
        // The exception is the temporary user that a restore creates. Nobody has its token, so a restore that fails
        // early must be able to remove it. The exception does not apply if a first administrator is configured: the
        // restore then needs no temporary user, and an empty user list would make Prophet recreate that administrator
        // with its original token, undoing any token rotation.
        if name != User::RESTORE_ADMIN || self.config.first_admin_token_hash.is_some() {
            let pending = self.pending_user_change_count();
            if !self.group.has_applied_own_term() || pending > 0 && users.len() <= pending + 1 {
                return Some(ProphetReply::RetryLater("another change of the users may be under way".into()));
            }
            if matches!(users, [last] if last.name == name) {
                return Some(ProphetReply::Refused(format!(
                    "{name} is the last user, and without users every client could read and write all keys. Add another \
                     administrator first"
                )));
            }
        }
        self.change_users(ticket, &Command::RemoveUser(name))
    }

    /// Proposes to create the first administrator, with the token from the secret file, if this member is Prophet's
    /// leader and the cluster has no users yet.
    pub(super) fn add_first_admin(&mut self) {
        let Some(token_hash) = self.config.first_admin_token_hash else { return };
        let lacks_users = self.cluster_metadata().is_some_and(|meta| meta.users().is_empty()) && !self.is_migrating();
        if !lacks_users || !self.group.has_applied_own_term() || self.pending_user_change_count() > 0 {
            return;
        }
        let admin = User::new(User::FIRST_ADMIN.into(), token_hash, Role::Admin, Vec::new());
        if self.propose(PendingRequest::UserChange(None), &Command::PutUser(admin)) {
            probe!(Users, "Prophet adds the first administrator");
            log::info!(user = User::FIRST_ADMIN, "the cluster has no user: adding the administrator of the secret");
        }
    }

    fn change_users(&mut self, ticket: ReplyTicket, command: &Command) -> Option<ProphetReply> {
        self.propose_or_reply_retry(PendingRequest::UserChange(Some(ticket)), command)
    }

    fn pending_user_change_count(&self) -> usize {
        self.pending_requests.values().filter(|request| matches!(request, PendingRequest::UserChange(_))).count()
    }
}
