//! Keeps a local copy of the cluster's *policy*: its users and all other decisions of administrators. A Prophet member
//! that continues alone after a recovery restores the policy from these copies.
//!
//! Invariant: users and settings never revert to an older state. Prophet's leader checks with a quorum before it sends
//! them, this node has only one fetch in flight and accepts no older version, and no request is authorized by a user
//! list that a restart would lose (asserted, simulator check `Access`).

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use matrixkv_base::{
    buggify::buggify,
    invariant::invariant,
    log, planted,
    probe::probe,
    types::{TraceEvent, User},
    wire::{ClusterPolicy, ProphetReply, ProphetRequest, StoreHeartbeatResponse},
};
use matrixkv_env::within;
use tokio::sync::Mutex as AsyncMutex;

use crate::{
    NodeError, access::AccessControl, context::Context, data::data_dir::save_cluster_policy, join::setup_checks,
};

/// The interval at which Prophet is polled for changes to the users and settings.
const POLICY_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The polling interval while the node serves no clients because the first administrator does not exist yet.
const FIRST_ADMIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

const UNTRUSTED_NETWORK_WARNING: &str = "the cluster has users and several nodes, but neither TLS nor security.trusted-networks, so it \
    refuses new nodes and new data directories. Before you add a node or replace a disk, start all nodes with --secret, \
    or set that key on all nodes";

/// Fetches the cluster's users and settings from Prophet, persists them and puts them into effect.
pub(crate) struct ClusterPolicySyncer {
    context: Arc<Context>,
    access: Arc<AccessControl>,
    /// The policy (users and settings) that Prophet sent last.
    policy: Mutex<Option<ClusterPolicy>>,
    /// The version of the cluster policy (users and settings) against which this node currently authorizes requests. It
    /// lags behind the version of the field `policy` until that policy has been persisted.
    enforced_policy_version: AtomicU64,
    /// Held from the start of a policy fetch until the result is in effect, so that older users never overwrite newer
    /// ones.
    fetch_lock: AsyncMutex<()>,
}

impl ClusterPolicySyncer {
    /// Creates the state that keeps this node's copy of the cluster policy (users and settings) up to date. `policy` is
    /// the copy that is stored in the data directory, if any.
    pub fn new(context: Arc<Context>, access: Arc<AccessControl>, policy: Option<ClusterPolicy>) -> Arc<Self> {
        let enforced_policy_version = AtomicU64::new(policy.as_ref().map_or(0, |policy| policy.version));
        Arc::new(ClusterPolicySyncer {
            context,
            access,
            policy: Mutex::new(policy),
            enforced_policy_version,
            fetch_lock: AsyncMutex::new(()),
        })
    }

    /// Returns whether the users and settings with this `version`, or later ones, are in effect on this node. If not,
    /// triggers an immediate fetch from Prophet.
    pub fn is_enforced_or_trigger_fetch(&self, version: u64) -> bool {
        let is_enforced = self.enforced_policy_version.load(Ordering::Acquire) >= version;
        if !is_enforced {
            self.access.user_refresh_needed.notify_one();
        }
        is_enforced
    }

    /// Returns the cluster's policy (users and settings), if this node has received one.
    pub fn policy(&self) -> Option<ClusterPolicy> {
        self.policy.lock().expect("lock poisoned").clone()
    }

    /// Polls Prophet for changes to the cluster's policy (its users, settings and drains) until the node stops.
    pub async fn run(self: Arc<Self>) -> Result<(), NodeError> {
        loop {
            self.refresh().await?;
            self.report_untrusted_network();
            let interval = if self.access.missing_admin_reason().is_some() {
                FIRST_ADMIN_POLL_INTERVAL
            } else {
                POLICY_POLL_INTERVAL
            };
            within(&self.context.env, interval, self.access.user_refresh_needed.notified()).await;
        }
    }

    /// Sets a warning for `ctl status` if Prophet would reject new nodes because the cluster has users, but neither TLS
    /// nor `security.trusted-networks`. An upgrade or a restore can leave a cluster in that state.
    fn report_untrusted_network(&self) {
        let stores =
            self.context.address_book().stores.values().filter(|store| !store.state.is_lost_or_removed()).count();
        let is_untrusted = stores > 1 && self.access.has_users() && !self.context.config.security.trusts_peers();
        setup_checks::set_warning(&self.context, "trusted networks", is_untrusted.then_some(UNTRUSTED_NETWORK_WARNING));
    }

    /// Replaces the cluster settings in a heartbeat `response` with those of this node's policy, which Prophet's leader
    /// confirmed with a quorum. A heartbeat response may come from a deposed leader, so different settings in it only
    /// trigger a fetch of the policy.
    pub async fn overwrite_with_confirmed_settings(
        &self,
        response: &mut StoreHeartbeatResponse,
    ) -> Result<(), NodeError> {
        if self.policy().is_none_or(|policy| policy.settings != *response.settings) {
            self.refresh().await?;
        }
        if let Some(policy) = self.policy() {
            *response.settings = policy.settings;
        }
        Ok(())
    }

    /// Fetches the policy (the users and the cluster settings) from Prophet, and puts its users into effect. Returns
    /// `false` if Prophet does not respond, or sends an older policy than this node has.
    pub async fn refresh(&self) -> Result<bool, NodeError> {
        let _guard = self.fetch_lock.lock().await;
        let known = self.access.users().map(|users| User::hash_all(&users));
        let known_version = self.policy().map_or(0, |policy| policy.version);
        let request = ProphetRequest::Policy { known: known_version };
        planted!(AcceptRemovedStore, let known_version = 0);
        let users = match self.context.router.prophet().call(request).await {
            // Ignore users and settings that are older than this node's. Prophet members that a disaster recovery has
            // excluded may still form their own quorum, and a node that is unaware of the recovery may relay the
            // request to them.
            Ok(ProphetReply::Policy(Some(policy))) if policy.version < known_version => {
                log::warn!(
                    sent = policy.version,
                    known = known_version,
                    "ignoring users and settings from Prophet that are older than this node's"
                );
                return Ok(false);
            }
            Ok(ProphetReply::Policy(Some(policy))) => self.persist_policy(*policy).await?,
            Ok(ProphetReply::Policy(None)) => return Ok(true),
            _ => return Ok(false),
        };
        buggify!(Users, "users-late");
        let hash = User::hash_all(&users);
        if known != Some(hash) {
            probe!(Users, known.is_some(), "a node learns that the users have changed");
            self.context.env.observe(&TraceEvent::UserListApplied { hash });
            self.access.set_users(users);
        }
        if self.policy().is_some_and(|policy| !policy.settings.is_closed) {
            self.access.open_to_clients();
        }
        self.enforced_policy_version.store(self.policy().map_or(0, |policy| policy.version), Ordering::Release);
        Ok(true)
    }

    /// Persists `policy`, and returns its users.
    async fn persist_policy(&self, policy: ClusterPolicy) -> Result<Vec<User>, NodeError> {
        invariant!(
            self.policy().is_none_or(|known| known.version <= policy.version),
            "users and settings reverted to an older version"
        );
        // Update the in-memory policy before writing it to disk. This node is about to enforce it, so if Prophet
        // recovers its state from the nodes during the write, it must get this version.
        *self.policy.lock().expect("lock poisoned") = Some(policy.clone());
        save_cluster_policy(&self.context.env, &self.context.engine, &policy).await?;
        self.context.env.observe(&TraceEvent::PolicyPersisted { stamp: policy.version });
        Ok(policy.users)
    }
}
