//! The leader's rules that keep users from being bypassed.
//!
//! Without TLS, whoever reaches the ports between nodes can act as a node, and a node decides alone whether it checks
//! tokens. So unless [`ProphetConfig::trusts_peers`](super::ProphetConfig::trusts_peers) is set, a cluster may get users
//! or further nodes, but not both. Removing the last user would open all keys, so that is refused too. A restore is
//! exempt from both rules, through [`User::RESTORER`].
//!
//! The rules are checked before a command is proposed, because released commands must keep their effect. A check is only
//! valid if no conflicting command is in the log and not yet applied, so the leader postpones a request until then.
//!
//! Invariants:
//! - of a first user and an unknown node that are requested together, at most one is accepted (workload `users`);
//! - the first administrator never replaces a user (test `the_first_administrator_is_added_once_and_replaces_nobody`).

use std::collections::BTreeSet;

use super::{Command, MetaMachine, Prophet, Ticket, Waiting};
use crate::{
    log, planted,
    probe::probe,
    types::{ClusterVersion, NodeToken, Role, User},
    wire::ProphetReply,
};

const REMEDIES: &str = "Start all nodes with --secret, or set security.trusted-networks on all nodes if only they can \
                        reach the ports between nodes";

/// The leader's decision about a node that asks to join or to register.
pub(super) enum Entry {
    Allowed,
    /// The cluster may be getting its first user.
    Later,
    Refused(String),
}

/// The data directories of all stores in use, and of all members.
fn nodes(meta: &MetaMachine) -> BTreeSet<NodeToken> {
    let stores = meta.stores().values().filter(|store| !store.state.is_gone()).map(|store| store.node);
    stores.chain(meta.members().into_iter().map(|member| member.node)).collect()
}

impl Prophet {
    /// Decides whether the data directory `node` may become a member or a store.
    pub(super) fn check_entry(&self, meta: &MetaMachine, node: NodeToken) -> Entry {
        planted!(AdmitAnyNode, return Entry::Allowed);
        if self.config.trusts_peers || nodes(meta).contains(&node) {
            return Entry::Allowed;
        }
        if !meta.users().is_empty() {
            probe!(Users, "a cluster with users refuses a node from a network that it does not trust");
            return Entry::Refused(format!(
                "the cluster has users and no TLS, so it takes no new node or data directory, which could bypass the \
                 users. {REMEDIES}"
            ));
        }
        if !self.group.has_applied_own_term() || self.pending_user_changes() > 0 {
            return Entry::Later;
        }
        Entry::Allowed
    }

    /// `None` if the answer follows when the change is decided.
    pub(super) fn put_user(&mut self, ticket: Ticket, user: User) -> Option<ProphetReply> {
        let meta = self.meta()?;
        if user.prefixes_apply && meta.version() < ClusterVersion::SAFE_DEFAULTS {
            return Some(ProphetReply::Refused(format!("this command needs {}", ClusterVersion::SAFE_DEFAULTS)));
        }
        if meta.users().is_empty() && !self.config.trusts_peers && user.name != User::RESTORER {
            if nodes(meta).len() > 1 {
                probe!(Users, "several nodes on a network that they do not trust refuse the first user");
                return Some(ProphetReply::Refused(format!(
                    "the cluster has several nodes and no TLS, so anyone who can reach them could act as a node and \
                     bypass the users. {REMEDIES}"
                )));
            }
            let has_newcomer =
                self.waiting.values().any(|waiting| matches!(waiting, Waiting::Register(_) | Waiting::Join(..)));
            if has_newcomer || !self.group.has_applied_own_term() {
                return Some(ProphetReply::Later("a node may be joining the cluster".into()));
            }
        }
        self.change_users(ticket, &Command::PutUser(user))
    }

    /// `None` if the answer follows when the change is decided.
    pub(super) fn remove_user(&mut self, ticket: Ticket, name: String) -> Option<ProphetReply> {
        let users = self.meta()?.users();
        // A restore that fails early must remove its user, whose token nobody has. With a first administrator it needs
        // no such user, and an empty list would bring the token of the secret back after its rotation.
        if name != User::RESTORER || self.config.first_admin.is_some() {
            let pending = self.pending_user_changes();
            if !self.group.has_applied_own_term() || pending > 0 && users.len() <= pending + 1 {
                return Some(ProphetReply::Later("another change of the users may be under way".into()));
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

    /// Proposes the first administrator if this member leads a cluster without users.
    pub(super) fn add_first_admin(&mut self) {
        let Some(token_hash) = self.config.first_admin else { return };
        let lacks_users = self.meta().is_some_and(|meta| meta.users().is_empty()) && !self.is_migrating();
        if !lacks_users || !self.group.has_applied_own_term() || self.pending_user_changes() > 0 {
            return;
        }
        let admin = User::new(User::FIRST_ADMIN.into(), token_hash, Role::Admin, Vec::new());
        if self.propose(Waiting::UserChange(None), &Command::PutUser(admin)) {
            probe!(Users, "Prophet adds the first administrator");
            log::info!(user = User::FIRST_ADMIN, "the cluster has no user: adding the administrator of the secret");
        }
    }

    fn change_users(&mut self, ticket: Ticket, command: &Command) -> Option<ProphetReply> {
        self.propose_or_postpone(Waiting::UserChange(Some(ticket)), command)
    }

    fn pending_user_changes(&self) -> usize {
        self.waiting.values().filter(|waiting| matches!(waiting, Waiting::UserChange(_))).count()
    }
}
