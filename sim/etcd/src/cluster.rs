//! A cluster of three nodes, and the faults that a test or a search can inject into it.

use std::{sync::Arc, time::Duration};

use madsim::{
    runtime::{Handle, NodeHandle, Runtime},
    time::sleep,
};
use matrixkv_base::{invariant, threshold};
use matrixkv_etcd::{
    EtcdLayer,
    rows::{self, Head},
};

use crate::{
    client::Client,
    node::Node,
    rows::Rows,
    world::{Access, Fate, NodeState, Setup, World},
};

/// The number of nodes in a cluster.
pub const NODES: usize = 3;

/// A run that takes more simulated time than this counts as hung.
const TIME_MAX: Duration = Duration::from_secs(1200);

/// Runs `test` on a new cluster in which node 0 leads all shards. The error is the first violation found by the oracle
/// or by an invariant check.
pub fn simulate<T>(setup: Setup, test: impl AsyncFnOnce(&Cluster) -> T) -> Result<T, String> {
    threshold::set_overrides(setup.thresholds.iter().map(|(name, value)| (name.to_string(), *value)).collect());
    let mut runtime = Runtime::with_seed_and_config(setup.seed, madsim::Config::default());
    runtime.set_time_limit(TIME_MAX);
    let run = async {
        let cluster = Cluster { world: Arc::new(World::new(setup, Handle::current().create_node().build())) };
        cluster.world.state().nodes.resize_with(NODES, NodeState::default);
        (0..NODES).for_each(|node| cluster.start(node));
        let output = test(&cluster).await;
        // Kill the nodes to break the reference cycle between the layers and the world.
        (0..NODES).for_each(|node| cluster.kill(node));
        let failure = cluster.world.state().oracle.failures.first().cloned();
        failure.map_or(Ok(output), Err)
    };
    let (outcome, broken) = invariant::run_with_invariant_checks(|_| {}, || runtime.block_on(run));
    broken.into_iter().next().map_or(outcome, Err)
}

/// A simulated cluster of etcd layers. Its nodes are numbered from zero.
pub struct Cluster {
    pub(crate) world: Arc<World>,
}

impl Cluster {
    /// Returns the time since the cluster started.
    pub fn now(&self) -> Duration {
        self.world.now()
    }

    /// Returns a client of the default keyspace, which is used when there are no users.
    pub fn client(&self, node: usize) -> Client {
        self.user(node, "")
    }

    /// Returns a client of a user's keyspace.
    pub fn user(&self, node: usize, keyspace: &'static str) -> Client {
        Client::new(self.world.clone(), node, keyspace)
    }

    /// Gives `work` access to the rows, to inspect them or to split shards.
    pub fn rows<T>(&self, work: impl FnOnce(&mut Rows) -> T) -> T {
        work(&mut self.world.state().rows)
    }

    /// Modifies rows without going through the layer, as an external tool would. Disables the oracle from then on.
    pub fn tamper(&self, work: impl FnOnce(&mut Rows)) {
        self.world.state().oracle.is_disabled = true;
        self.rows(work);
    }

    /// Returns the head row of the default keyspace.
    pub fn head(&self) -> Head {
        Head::decode_row(self.rows(|stored| stored.get(&rows::RowKeyBuilder::for_keyspace("").head_row_key())).as_ref())
            .expect("it is sound")
    }

    /// Returns the node that runs the default keyspace's sequencer.
    pub fn sequencer(&self) -> Option<usize> {
        (self.head().node as usize).checked_sub(1)
    }

    /// Lets `fates` decide the fate of every access from now on.
    pub fn decide(&self, fates: impl FnMut(&Access) -> Fate + Send + 'static) {
        self.world.state().fates = Box::new(fates);
    }

    /// Applies `fate` to the next access that matches `is_meant`, and lets all others pass.
    pub fn once(&self, fate: Fate, is_meant: impl Fn(&Access) -> bool + Send + 'static) {
        let mut fate = Some(fate);
        self.decide(move |access| fate.take_if(|_| is_meant(access)).unwrap_or(Fate::Pass));
    }

    /// Makes `leader` the leader of all shards. The nodes in `unaware` do not learn of the change.
    pub fn elect(&self, leader: usize, unaware: &[usize]) {
        let mut state = self.world.state();
        for (place, node) in state.nodes.iter_mut().enumerate() {
            if !unaware.contains(&place) {
                node.leader = leader;
            }
        }
        state.leader = leader;
        state.term += 1;
    }

    /// Isolates a node from its peers and from the rows, or reconnects it. Its clients can still reach it.
    pub fn isolate(&self, node: usize, is_isolated: bool) {
        self.world.state().nodes[node].is_isolated = is_isolated;
    }

    /// Sets whether the disks are full. While they are, only deletions and writes that may use the reserve succeed.
    pub fn fill_disks(&self, is_full: bool) {
        self.world.state().is_disk_full = is_full;
    }

    /// Stalls all disks for `time`. Accesses that begin during the stall wait for its end.
    pub fn stall_disks(&self, time: Duration) {
        self.world.state().stalled_until = Some(self.now() + time);
    }

    fn process(&self, node: usize) -> Option<NodeHandle> {
        self.world.state().nodes[node].process.as_ref().map(|(process, _)| process.clone())
    }

    /// Pauses a node and its clock for `time`, as if its machine were suspended.
    pub async fn suspend(&self, node: usize, time: Duration) {
        let Some(process) = self.process(node) else { return };
        Handle::current().pause(process.id());
        sleep(time).await;
        self.world.state().nodes[node].clock_lag += time;
        Handle::current().resume(process.id());
    }

    /// Kills a node immediately.
    pub fn kill(&self, node: usize) {
        let process = self.world.state().nodes[node].process.take();
        if let Some((process, _)) = process {
            Handle::current().kill(process.id());
        }
    }

    /// Starts a node that is not running.
    pub fn start(&self, place: usize) {
        let node = Box::new(Node { world: self.world.clone(), place });
        let layer = Arc::new(EtcdLayer::new(node.clone(), node, &self.world.config, None));
        let process = Handle::current().create_node().build();
        self.world.state().nodes[place].replicas.clear();
        self.world.state().nodes[place].process = Some((process.clone(), layer.clone()));
        process.spawn(async move { layer.supervise().await });
    }

    /// Restarts all nodes like [`Self::restore`], but as a recovery from quorum loss.
    pub fn recover(&self, work: impl FnOnce(&mut Rows)) {
        self.restore(work);
        let mut state = self.world.state();
        state.restored -= 1;
        state.recoveries += 1;
    }

    /// Simulates a restore from snapshots: stops all nodes, lets `work` modify the rows, and restarts the nodes.
    pub fn restore(&self, work: impl FnOnce(&mut Rows)) {
        (0..NODES).for_each(|node| self.kill(node));
        self.tamper(work);
        self.world.state().restored += 1;
        (0..NODES).for_each(|node| self.start(node));
    }
}
