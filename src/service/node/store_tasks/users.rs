//! Keeps the users of the cluster on this node, and with them all other decisions of administrators: a member of
//! Prophet that goes on alone gets them back from here.
//!
//! Invariant: users and settings never go back. Prophet's leader asks a majority before it sends them, this node has one
//! question under way at a time and takes no older stamp, and no request is served by a list that a restart would
//! forget (asserted, check `access`).

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::sync::Mutex as AsyncMutex;

use crate::{
    access::Access,
    buggify::buggify,
    env::{Env, within},
    invariant::invariant,
    log,
    node::{NodeError, context::Context, data::folder::save_policy, join::mistakes},
    planted,
    probe::probe,
    types::{Fact, User},
    wire::{Policy, ProphetReply, ProphetRequest, StoreOrders},
};

/// The interval at which Prophet is asked whether the users have changed.
const INTERVAL: Duration = Duration::from_secs(5);
/// The same while the node serves no client because the first administrator is missing.
const FIRST_ADMIN_INTERVAL: Duration = Duration::from_millis(100);

const UNTRUSTED: &str = "the cluster has users and several nodes, but neither TLS nor security.trusted-networks, so it \
    refuses new nodes and new data directories. Before you add a node or replace a disk, start all nodes with --secret, \
    or set that key on all nodes";

pub(in crate::node) struct Users<E: Env> {
    context: Arc<Context<E>>,
    access: Arc<Access>,
    /// The decisions of administrators, as Prophet sent them last.
    policy: Mutex<Option<Policy>>,
    /// The stamp of the policy whose users serve requests. It follows that of `policy` when the disk has the policy.
    stamp_in_use: AtomicU64,
    /// Held from a question for the policy until its answer is in use, so that older users never
    /// overwrite newer ones.
    question: AsyncMutex<()>,
}

impl<E: Env> Users<E> {
    /// `policy` is that of the data folder.
    pub fn new(context: Arc<Context<E>>, access: Arc<Access>, policy: Option<Policy>) -> Arc<Self> {
        let stamp_in_use = AtomicU64::new(policy.as_ref().map_or(0, |policy| policy.stamp));
        Arc::new(Users { context, access, policy: Mutex::new(policy), stamp_in_use, question: AsyncMutex::new(()) })
    }

    /// Whether requests are served by the users of the policy with this stamp, or by later ones. If not, Prophet is
    /// asked at once.
    pub fn knows_policy(&self, stamp: u64) -> bool {
        let knows = self.stamp_in_use.load(Ordering::Acquire) >= stamp;
        if !knows {
            self.access.stale.notify_one();
        }
        knows
    }

    /// The decisions of administrators, if this node has them.
    pub fn policy(&self) -> Option<Policy> {
        self.policy.lock().expect("no holder panics").clone()
    }

    /// Asks for the users again and again.
    pub async fn keep(self: Arc<Self>) -> Result<(), NodeError> {
        loop {
            self.learn().await?;
            self.report_untrusted_network();
            let interval = if self.access.missing_admin().is_some() { FIRST_ADMIN_INTERVAL } else { INTERVAL };
            within(&self.context.env, interval, self.access.stale.notified()).await;
        }
    }

    /// Tells `ctl status` if Prophet would refuse a new node. A cluster gets there by an upgrade or by a restore.
    fn report_untrusted_network(&self) {
        let stores = self.context.address_book().stores.values().filter(|store| !store.state.is_gone()).count();
        let is_untrusted = stores > 1 && self.access.has_users() && !self.context.config.security.trusts_peers();
        mistakes::doubt(&self.context, "trusted networks", is_untrusted.then_some(UNTRUSTED));
    }

    /// Puts the settings of this node's policy into `orders`. The answer to a heartbeat may come from a deposed leader, so
    /// other settings in it are only a reason to ask for the policy.
    pub async fn confirm_settings(&self, orders: &mut StoreOrders) -> Result<(), NodeError> {
        if self.policy().is_none_or(|policy| policy.settings != *orders.settings) {
            self.learn().await?;
        }
        if let Some(policy) = self.policy() {
            *orders.settings = policy.settings;
        }
        Ok(())
    }

    /// Gets the users. False if Prophet does not answer.
    pub async fn learn(&self) -> Result<bool, NodeError> {
        let _question = self.question.lock().await;
        let known = self.access.users().map(|users| User::hash_all(&users));
        let stamp = self.policy().map_or(0, |policy| policy.stamp);
        let request = ProphetRequest::Policy { known: stamp };
        planted!(ListenToGivenUp, let stamp = 0);
        let users = match self.context.router.prophet().ask(request).await {
            // Members that were given up have a majority of their own, and a node that does not know it may forward to them.
            Ok(ProphetReply::Policy(Some(policy))) if policy.stamp < stamp => {
                log::warn!(
                    sent = policy.stamp,
                    known = stamp,
                    "Prophet sends older users and settings than this node has: ignored"
                );
                return Ok(false);
            }
            Ok(ProphetReply::Policy(Some(policy))) => self.keep_policy(*policy).await?,
            Ok(ProphetReply::Policy(None)) => return Ok(true),
            _ => return Ok(false),
        };
        buggify!(E, Users, "users-late");
        let hash = User::hash_all(&users);
        if known != Some(hash) {
            probe!(Users, known.is_some(), "a node learns that the users have changed");
            self.context.env.observe(&Fact::UsersKnown { hash });
            self.access.learn(users);
        }
        self.stamp_in_use.store(self.policy().map_or(0, |policy| policy.stamp), Ordering::Release);
        Ok(true)
    }

    /// Makes the policy durable, and gives its users.
    async fn keep_policy(&self, policy: Policy) -> Result<Vec<User>, NodeError> {
        invariant!(self.policy().is_none_or(|known| known.stamp <= policy.stamp), "users and settings go back");
        // A census during the write must get it too, since this node is about to go by it.
        *self.policy.lock().expect("no holder panics") = Some(policy.clone());
        save_policy(&self.context.env, &self.context.engine, &policy).await?;
        self.context.env.observe(&Fact::PolicyKnown { stamp: policy.stamp });
        Ok(policy.users)
    }
}
