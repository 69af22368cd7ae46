//! Keeps the users of the cluster on this node, and with them all other decisions of administrators: a member of
//! Prophet that goes on alone gets them back from here.
//!
//! Invariant: users and settings never go back. Prophet's leader asks a majority before it sends them, this node has one
//! question under way at a time and takes no older stamp, and no request is served by a list that a restart would forget.

use std::{sync::Arc, time::Duration};

use super::{
    NodeError,
    folder::{save_policy, save_users},
    parts::Parts,
};
use crate::{
    env::{Env, within},
    log,
    planted::{Bug, planted},
    probe::probe,
    types::{ClusterVersion, Fact, User},
    wire::{Policy, ProphetReply, ProphetRequest, StoreOrders},
};

/// The interval at which Prophet is asked whether the users have changed.
const INTERVAL: Duration = Duration::from_secs(5);

/// Asks for the users again and again.
pub(super) async fn keep<E: Env>(parts: Arc<Parts<E>>) -> Result<(), NodeError> {
    // A node of an older cluster knows without asking that there are none.
    if let Some(users) = parts.access.users() {
        save_users(&parts.env, &parts.engine, &users).await?;
    }
    loop {
        let version = parts.address_book.lock().expect("no holder panics").version;
        learn(&parts, version).await?;
        within(&parts.env, INTERVAL, parts.access.stale.notified()).await;
    }
}

/// Puts the settings of this node's policy into `orders`. The answer to a heartbeat may come from a deposed leader, so
/// other settings in it are only a reason to ask for the policy.
pub(super) async fn confirm_settings<E: Env>(parts: &Parts<E>, orders: &mut StoreOrders) -> Result<(), NodeError> {
    if orders.version < ClusterVersion::REPORTS {
        return Ok(());
    }
    if parts.policy().is_none_or(|policy| policy.settings != *orders.settings) {
        learn(parts, orders.version).await?;
    }
    if let Some(policy) = parts.policy() {
        *orders.settings = policy.settings;
    }
    Ok(())
}

/// Gets the users of a cluster of this version, if there may be some. False if Prophet does not answer.
pub(super) async fn learn<E: Env>(parts: &Parts<E>, version: ClusterVersion) -> Result<bool, NodeError> {
    let _question = parts.policy_question.lock().await;
    let known = parts.access.users().map(|users| User::hash_all(&users));
    let stamp = parts.policy().map_or(0, |policy| policy.stamp);
    if version < ClusterVersion::USERS {
        if known.is_none() {
            parts.access.learn(Vec::new());
        }
        return Ok(true);
    }
    let request = match version < ClusterVersion::REPORTS {
        true => ProphetRequest::Users { known },
        false => ProphetRequest::Policy { known: stamp },
    };
    let users = match parts.prophet.ask(request).await {
        Ok(ProphetReply::Users(Some(users))) => {
            save_users(&parts.env, &parts.engine, &users).await?;
            users
        }
        // Members that were given up have a majority of their own, and a node that does not know it may forward to them.
        Ok(ProphetReply::Policy(Some(policy))) if is_older(&policy, stamp) => {
            log::warn!(
                sent = policy.stamp,
                known = stamp,
                "Prophet sends older users and settings than this node has: ignored"
            );
            return Ok(false);
        }
        Ok(ProphetReply::Policy(Some(policy))) => keep_policy(parts, *policy).await?,
        Ok(ProphetReply::Users(None) | ProphetReply::Policy(None)) => return Ok(true),
        _ => return Ok(false),
    };
    let hash = User::hash_all(&users);
    if known != Some(hash) {
        probe!(Users, known.is_some(), "a node learns that the users have changed");
        parts.env.observe(&Fact::UsersKnown { hash });
        parts.access.learn(users);
    }
    Ok(true)
}

fn is_older(policy: &Policy, stamp: u64) -> bool {
    if planted(Bug::ListenToGivenUp) {
        return false;
    }
    policy.stamp < stamp
}

/// Makes the policy durable, and gives its users.
async fn keep_policy<E: Env>(parts: &Parts<E>, policy: Policy) -> Result<Vec<User>, NodeError> {
    // A census during the write must get it too, since this node is about to go by it.
    *parts.policy.lock().expect("no holder panics") = Some(policy.clone());
    save_policy(&parts.env, &parts.engine, &policy).await?;
    parts.env.observe(&Fact::PolicyKnown { stamp: policy.stamp });
    Ok(policy.users)
}
