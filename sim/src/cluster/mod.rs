//! The cluster under test: either a simulated world or real processes on this machine. Clients, administrators and
//! checks use both through the same interface.

pub mod call;
pub(crate) mod diagnosis;
pub mod health;
pub mod login;
mod poll;
pub mod probe;
pub mod verification;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use matrixkv::{client::http::RequestError, env::Platform};

use self::call::{Call, Called};
pub use self::poll::{retry, wait_until};
use crate::{
    knobs::{Knobs, redis_address},
    record::Record,
    world::{FIRST_CLIENT, State, World, client_machine},
};

/// Timeout for a node's response.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

/// A simulated or real cluster, and the record of its run.
pub trait Cluster: Clone + Send + Sync + 'static {
    /// The time that a healed cluster has to meet each condition of its settled state. The limit is generous so that
    /// checks do not depend on how the product converges.
    const SETTLES_WITHIN: Duration = Duration::from_secs(90);

    /// Returns the platform on which client `number` runs.
    fn client_env(&self, number: usize) -> Platform;

    /// Returns the knobs of the run.
    fn knobs(&self) -> &Knobs;

    /// Returns the record of the run.
    fn record(&self) -> &Record;

    /// Returns the time since the start of the run.
    fn now(&self) -> Duration;

    /// Returns the running nodes.
    fn nodes_up(&self) -> Vec<usize>;

    /// Returns the HTTP address of `node`.
    fn http_address(&self, node: usize) -> String;

    /// Returns the name by which the cluster knows `node`.
    fn name(&self, node: usize) -> String {
        Knobs::host(node)
    }

    /// Returns the Redis address of `node`.
    fn redis_address(&self, node: usize) -> String {
        redis_address(&self.http_address(node))
    }

    /// Returns the store under test if it is not MatrixKV.
    #[cfg(feature = "tools")]
    fn foreign(&self) -> Option<Arc<crate::foreign::ForeignStore>> {
        None
    }

    /// Returns whether a node may join the pages of a plain scan without checking their consistency, as release 0.1.7
    /// does.
    fn may_tear_scans(&self) -> bool {
        false
    }

    /// Sleeps for `duration`.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send;

    /// Waits out a client's think time. Ends early if all clients are woken to send requests at once.
    fn think(&self, duration: Duration) -> impl Future<Output = ()> + Send;

    /// Starts `task` immediately as client `number`. The returned future yields its result, or why it died.
    fn spawn<T: Send + 'static>(
        &self,
        number: usize,
        task: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = Result<T, String>> + Send + 'static;

    /// Returns the HTTP address of `node`, including the clients' token if the cluster has users.
    fn client_address(&self, node: usize) -> String {
        let address = self.http_address(node);
        if self.knobs().has_users { login::with_token(&address) } else { address }
    }

    /// Sends one of the simulator's own requests, with `patience` as the timeout. The history does not record it.
    fn send(&self, call: &Call, address: String, timeout: Duration) -> impl Future<Output = Called> + Send;

    /// Returns whether any node has permanently lost its data directory.
    fn lost_a_data_dir(&self) -> bool;

    /// Returns whether `node` has permanently lost its data directory.
    fn lost_its_data_dir(&self, _node: usize) -> bool {
        self.lost_a_data_dir()
    }

    /// Returns whether the cluster is known to have been fully replicated and free of faults since `at`.
    fn is_healed_since(&self, _at: Duration) -> bool {
        false
    }

    /// Returns whether the cluster's settings may differ from those in the knobs.
    fn has_changed_settings(&self) -> bool {
        false
    }

    /// Returns the nodes that should be members of Prophet.
    fn members(&self) -> BTreeSet<usize> {
        (0..self.knobs().prophet_nodes).collect()
    }

    /// Returns the current step of an administrator's procedure, if one is in progress.
    fn procedure(&self) -> Option<String> {
        None
    }
}

impl Cluster for World {
    const SETTLES_WITHIN: Duration = Duration::from_secs(300);

    fn client_env(&self, number: usize) -> Platform {
        self.env(FIRST_CLIENT + number)
    }

    fn knobs(&self) -> &Knobs {
        self.knobs()
    }

    fn record(&self) -> &Record {
        self.record()
    }

    fn now(&self) -> Duration {
        self.now()
    }

    fn nodes_up(&self) -> Vec<usize> {
        self.nodes_in(State::Up)
    }

    fn http_address(&self, node: usize) -> String {
        self.http_address(node)
    }

    fn name(&self, node: usize) -> String {
        self.name(node)
    }

    async fn sleep(&self, duration: Duration) {
        madsim::time::sleep(duration).await;
    }

    async fn think(&self, duration: Duration) {
        self.think(duration).await;
    }
    fn spawn<T: Send + 'static>(
        &self,
        number: usize,
        task: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = Result<T, String>> + Send + 'static {
        let running = client_machine(number).spawn(task);
        async move { running.await.map_err(|error| format!("it died: {error}")) }
    }

    async fn send(&self, call: &Call, address: String, timeout: Duration) -> Called {
        let (env, call) = (self.watcher_env(), call.clone());
        let sending = self.watcher().spawn(async move { call.exchange(&env, &address, timeout).await });
        sending.await.unwrap_or_else(|error| Called(Err(RequestError::Lost(error.to_string()))))
    }

    fn lost_a_data_dir(&self) -> bool {
        self.lost_a_data_dir()
    }

    fn lost_its_data_dir(&self, node: usize) -> bool {
        self.lost_its_data_dir(node)
    }

    fn is_healed_since(&self, at: Duration) -> bool {
        self.model().is_settled_since(at)
    }

    fn has_changed_settings(&self) -> bool {
        self.model().intents.settings.were_changed()
    }

    fn members(&self) -> BTreeSet<usize> {
        self.model().intents.members.clone()
    }

    fn procedure(&self) -> Option<String> {
        self.agenda().procedure.clone()
    }
}
