//! Keeps the users of the cluster on this node, and with them all other decisions of administrators: a member of
//! Prophet that goes on alone gets them back from here.
//!
//! Invariant: the users never go back. Prophet's leader asks a majority before it sends them, this node has one
//! question under way at a time, and no request is served by a list that a restart would forget.

use std::{sync::Arc, time::Duration};

use super::{
    NodeError,
    folder::{save_policy, save_users},
    parts::Parts,
};
use crate::{
    env::{Env, within},
    probe::probe,
    types::{ClusterVersion, Fact, User},
    wire::{Policy, ProphetReply, ProphetRequest},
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

/// Gets the users of a cluster of this version, if there may be some. False if Prophet does not answer.
pub(super) async fn learn<E: Env>(parts: &Parts<E>, version: ClusterVersion) -> Result<bool, NodeError> {
    let known = parts.access.users().map(|users| User::hash_all(&users));
    if version < ClusterVersion::USERS {
        if known.is_none() {
            parts.access.learn(Vec::new());
        }
        return Ok(true);
    }
    let request = match version < ClusterVersion::REPORTS {
        true => ProphetRequest::Users { known },
        false => ProphetRequest::Policy { known: parts.policy().map_or(0, |policy| policy.stamp) },
    };
    let users = match parts.prophet.ask(request).await {
        Ok(ProphetReply::Users(Some(users))) => {
            save_users(&parts.env, &parts.engine, &users).await?;
            users
        }
        Ok(ProphetReply::Policy(Some(policy))) => keep_policy(parts, *policy).await?,
        Ok(ProphetReply::Users(None) | ProphetReply::Policy(None)) => return Ok(true),
        _ => return Ok(false),
    };
    let hash = User::hash_all(&users);
    if known != Some(hash) {
        probe!(known.is_some(), "a node learns that the users have changed");
        parts.env.observe(&Fact::UsersKnown { hash });
        parts.access.learn(users);
    }
    Ok(true)
}

/// Makes the policy durable, and gives its users.
async fn keep_policy<E: Env>(parts: &Parts<E>, policy: Policy) -> Result<Vec<User>, NodeError> {
    // A census during the write must get it too, since this node is about to go by it.
    *parts.policy.lock().expect("no holder panics") = Some(policy.clone());
    save_policy(&parts.env, &parts.engine, &policy).await?;
    parts.env.observe(&Fact::PolicyKnown { stamp: policy.stamp });
    Ok(policy.users)
}
