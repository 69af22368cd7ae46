//! The cluster of a run: a simulated world, or real processes on this machine. Clients, administrators and checks use
//! both in the same way.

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

/// How long a node may take to answer.
pub(crate) const PATIENCE: Duration = Duration::from_secs(5);

/// A cluster, whatever it is made of, and the record of what happens to it.
pub trait Cluster: Clone + Send + Sync + 'static {
    /// The time within which a healed cluster must come to each part of its settled state. It is generous, since no
    /// check is to know how the product gets there.
    const SETTLES_WITHIN: Duration = Duration::from_secs(90);

    /// The world of client `number`.
    fn client_env(&self, number: usize) -> Platform;

    /// The knobs of the run.
    fn knobs(&self) -> &Knobs;

    /// Where it is written down.
    fn record(&self) -> &Record;

    /// Since the start of the run.
    fn now(&self) -> Duration;

    /// The nodes that run.
    fn nodes_up(&self) -> Vec<usize>;

    /// Where `node` serves HTTP.
    fn http_address(&self, node: usize) -> String;

    /// The name by which the cluster knows `node`.
    fn name(&self, node: usize) -> String {
        Knobs::host(node)
    }

    /// Where `node` speaks the Redis protocol.
    fn redis_address(&self, node: usize) -> String {
        redis_address(&self.http_address(node))
    }

    /// The store, if it is not MatrixKV.
    fn foreign(&self) -> Option<Arc<crate::foreign::ForeignStore>> {
        None
    }

    /// Whether a node may join the pages of a plain scan without a check, as release 0.1.7 does.
    fn may_tear_scans(&self) -> bool {
        false
    }

    /// Waits.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send;

    /// Waits for this long, or until all clients are to ask at once.
    fn think(&self, duration: Duration) -> impl Future<Output = ()> + Send;

    /// Runs `task` from now on, as client `number`; then its result, or how it died.
    fn spawn<T: Send + 'static>(
        &self,
        number: usize,
        task: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = Result<T, String>> + Send + 'static;

    /// Where `node` serves HTTP, with the token that its clients send.
    fn client_address(&self, node: usize) -> String {
        let address = self.http_address(node);
        if self.knobs().has_users { login::with_token(&address) } else { address }
    }

    /// Sends a request of the simulator itself, which the history does not record. Waits for `patience` at most.
    fn send(&self, call: &Call, address: String, patience: Duration) -> impl Future<Output = Called> + Send;

    /// Whether the folder of a node was lost for good.
    fn lost_a_folder(&self) -> bool;

    /// Whether the folder of `node` was lost for good.
    fn lost_its_folder(&self, _node: usize) -> bool {
        self.lost_a_folder()
    }

    /// Whether the cluster has been fully replicated and without faults since `at`, as far as that is known.
    fn is_healed_since(&self, _at: Duration) -> bool {
        false
    }

    /// Whether the settings of the cluster may differ from those of the knobs.
    fn has_changed_settings(&self) -> bool {
        false
    }

    /// The nodes that are to be members of Prophet.
    fn members(&self) -> BTreeSet<usize> {
        (0..self.knobs().prophet_nodes).collect()
    }

    /// The step at which an administrator's procedure stands, if one is under way.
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

    async fn send(&self, call: &Call, address: String, patience: Duration) -> Called {
        let (env, call) = (self.watcher_env(), call.clone());
        let sending = self.watcher().spawn(async move { call.exchange(&env, &address, patience).await });
        sending.await.unwrap_or_else(|error| Called(Err(RequestError::Lost(error.to_string()))))
    }

    fn lost_a_folder(&self) -> bool {
        self.lost_a_folder()
    }

    fn lost_its_folder(&self, node: usize) -> bool {
        self.lost_its_folder(node)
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
