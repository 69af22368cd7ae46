//! A side cluster: a few nodes on the network of the run, whose folders can be copied and put back. The checks of the
//! first cluster hear none of their facts.
//!
//! Invariants:
//! - a node exits only if it was asked to, if its disk has lost power, or if its folder is [`Trust::Stale`] or worse;
//! - no node answers that an acknowledged write is missing, see [`client`].

pub mod administrator;
pub mod audit;
pub mod client;
pub mod nemesis;
mod nodes;
mod placement;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use madsim::time::sleep;
use matrixkv::types::{KeyRange, Rng};
use tokio::sync::Notify;

pub use self::nodes::{Trust, http_address, in_drill};
use self::{client::Writes, nodes::Node, placement::Placement};
use crate::{
    check::Invariant,
    cluster::{
        Cluster, PATIENCE,
        call::{Call, Called},
        login::with_token,
    },
    knobs::Knobs,
    show,
    world::World,
};

/// Within this time each node has saved what it has heard of the others.
pub const MEMORY_SAVED: Duration = Duration::from_secs(7);

/// The shortest interval between two tries.
const RETRY: Duration = Duration::from_millis(200);

/// A violation in the side cluster.
pub struct Failure(pub Invariant, pub String);

/// The outcome of a step that is judged.
pub type Judged = Result<(), Failure>;

/// The cluster. Cheap to clone; all clones are one.
#[derive(Clone)]
pub struct SideCluster {
    pub world: World,
    pub knobs: Arc<Knobs>,
    state: Arc<Mutex<Shared>>,
    failed: Arc<Notify>,
}

#[derive(Default)]
struct Shared {
    /// By their numbers in the network.
    nodes: BTreeMap<usize, Node>,
    writes: Writes,
    placement: Placement,
    /// The first violation that a task in the background has seen.
    failure: Option<Failure>,
}

impl SideCluster {
    /// A cluster whose nodes have not started yet.
    pub fn new(world: &World, knobs: Knobs) -> Self {
        world.net().keep_old_envelopes();
        SideCluster { world: world.clone(), knobs: Arc::new(knobs), state: Arc::default(), failed: Arc::default() }
    }

    /// Follows `steps` up to the first violation, and ends all nodes.
    pub async fn run(&self, steps: impl Future<Output = Judged>) {
        let judged = tokio::select! {
            biased;
            () = self.failed.notified() => Ok(()),
            judged = steps => judged,
        };
        let at = self.now();
        let failure = self.state().failure.take().or(judged.err());
        // A violation may end the run at once, so the nodes go first.
        let nodes = Vec::from_iter(self.state().nodes.keys().copied());
        self.kill(&nodes).await;
        self.state().nodes.clear();
        if let Some(Failure(invariant, why)) = failure {
            self.world.record().observer.reporter().forget_homes();
            self.world.record().violation(invariant, at, format!("in the side cluster {why}"));
        }
    }

    /// Starts all nodes with empty folders, and writes some keys.
    pub async fn found(&self, rng: &mut Rng) -> Judged {
        self.start(&self.nodes());
        if self.knobs.has_users {
            administrator::add_user(self).await?;
        }
        audit::demand_whole(self).await?;
        client::write(self, 12, rng).await?;
        sleep(MEMORY_SAVED).await;
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, Shared> {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Ends the steps of [`Self::run`] with a violation.
    pub fn fail(&self, failure: Failure) {
        self.state().failure.get_or_insert(failure);
        self.failed.notify_one();
    }

    pub fn now(&self) -> Duration {
        self.world.now()
    }

    /// Adds a line to the story of the run, and to the log of its nodes.
    pub fn note(&self, text: String) {
        tracing::info!(target: "matrixkv", "side cluster: {text}");
        self.world.record().observer.reporter().event(self.now(), text);
    }

    /// Counts a situation for the report.
    pub fn count(&self, situation: &str) {
        self.world.record().count(situation, 1);
    }

    /// Whether some shard has gained or lost a replica since `at`.
    pub fn has_moved_since(&self, at: Duration) -> bool {
        self.state().placement.moved_at >= at
    }

    /// Whether some shard was merged into one on other stores since `at`.
    pub fn has_merged_away_since(&self, at: Duration) -> bool {
        self.state().placement.merged_away_at >= at
    }

    /// The keys that merges and raft snapshots have taken from a store since `at`.
    pub fn dropped_keys_since(&self, at: Duration) -> Vec<KeyRange> {
        let dropped = &self.state().placement.dropped_keys;
        dropped.iter().filter(|(dropped_at, _)| *dropped_at >= at).map(|(_, range)| range.clone()).collect()
    }

    /// Sends `call` to `node`.
    pub async fn ask(&self, node: usize, call: &Call) -> Called {
        let address = nodes::http_address(node);
        let address = if self.knobs.has_users { with_token(&address) } else { address };
        call.at(&self.world, address, PATIENCE * 2).await
    }

    /// The same, where any other status than 200 is an error.
    pub async fn ask_ok(&self, node: usize, call: &Call) -> Result<Called, String> {
        let called = self.ask(node, call).await;
        if called.status() == Some(200) { Ok(called) } else { Err(format!("node{node} answers {call} with {called}")) }
    }

    /// Tries `reach` until it succeeds, within the time that the first cluster has to settle.
    pub async fn eventually<T>(&self, mut reach: impl AsyncFnMut() -> Result<T, String>) -> Result<T, Failure> {
        let began = self.now();
        loop {
            let why = match reach().await {
                Ok(reached) => return Ok(reached),
                Err(why) => why,
            };
            let waited = self.now() - began;
            if waited >= World::SETTLES_WITHIN {
                return Err(Failure(Invariant::Converged, format!("for {} {why}", show::time(World::SETTLES_WITHIN))));
            }
            sleep(RETRY.max(waited / 10)).await;
        }
    }
}

/// `nodes` in a random order.
pub fn shuffled(mut nodes: Vec<usize>, rng: &mut Rng) -> Vec<usize> {
    nodes.sort_by_cached_key(|_| rng.id());
    nodes
}
