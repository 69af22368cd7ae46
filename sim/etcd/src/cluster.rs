//! Three nodes, and the faults that a test or a search can give them.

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

/// The nodes of each cluster.
pub const NODES: usize = 3;

/// A run that takes longer hangs.
const TIME_MAX: Duration = Duration::from_secs(1200);

/// Runs `test` on a new cluster whose shards node 0 leads. The error is the first failure of the oracle or of an
/// invariant.
pub fn simulate<T>(setup: Setup, test: impl AsyncFnOnce(&Cluster) -> T) -> Result<T, String> {
    threshold::set_overrides(setup.thresholds.iter().map(|(name, value)| (name.to_string(), *value)).collect());
    let mut runtime = Runtime::with_seed_and_config(setup.seed, madsim::Config::default());
    runtime.set_time_limit(TIME_MAX);
    let run = async {
        let cluster = Cluster { world: Arc::new(World::new(setup, Handle::current().create_node().build())) };
        cluster.world.state().nodes.resize_with(NODES, NodeState::default);
        (0..NODES).for_each(|node| cluster.start(node));
        let output = test(&cluster).await;
        // The layers and the world hold each other.
        (0..NODES).for_each(|node| cluster.kill(node));
        let failure = cluster.world.state().oracle.failures.first().cloned();
        failure.map_or(Ok(output), Err)
    };
    let (outcome, broken) = invariant::run_with_invariant_checks(|_| {}, || runtime.block_on(run));
    broken.into_iter().next().map_or(outcome, Err)
}

/// The nodes are numbered from zero.
pub struct Cluster {
    world: Arc<World>,
}

impl Cluster {
    /// The time since its start.
    pub fn now(&self) -> Duration {
        self.world.now()
    }

    /// A client of the keyspace without users.
    pub fn client(&self, node: usize) -> Client {
        self.user(node, "")
    }

    /// A client of a user's keyspace.
    pub fn user(&self, node: usize, keyspace: &'static str) -> Client {
        Client::new(self.world.clone(), node, keyspace)
    }

    /// Looks at the rows, or splits their shards.
    pub fn rows<T>(&self, work: impl FnOnce(&mut Rows) -> T) -> T {
        work(&mut self.world.state().rows)
    }

    /// Changes rows behind the back of the layer, as a tool does. The oracle judges nothing from now on.
    pub fn tamper(&self, work: impl FnOnce(&mut Rows)) {
        self.world.state().oracle.is_blind = true;
        self.rows(work);
    }

    /// The head of the keyspace without users.
    pub fn head(&self) -> Head {
        Head::decode_row(self.rows(|stored| stored.get(&rows::RowKeyBuilder::for_keyspace("").head_row_key())).as_ref())
            .expect("it is sound")
    }

    /// The node of that keyspace's sequencer.
    pub fn sequencer(&self) -> Option<usize> {
        (self.head().node as usize).checked_sub(1)
    }

    /// Lets `fates` decide about each access from now on.
    pub fn decide(&self, fates: impl FnMut(&Access) -> Fate + Send + 'static) {
        self.world.state().fates = Box::new(fates);
    }

    /// Gives `fate` to the next access that `is_meant`, and lets all others pass.
    pub fn once(&self, fate: Fate, is_meant: impl Fn(&Access) -> bool + Send + 'static) {
        let mut fate = Some(fate);
        self.decide(move |access| fate.take_if(|_| is_meant(access)).unwrap_or(Fate::Pass));
    }

    /// Makes `leader` lead all shards. The nodes in `unaware` do not hear of it.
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

    /// Cuts a node off from the others and from the rows, or ends that. Its clients still reach it.
    pub fn isolate(&self, node: usize, is_isolated: bool) {
        self.world.state().nodes[node].is_isolated = is_isolated;
    }

    /// While the disks are full, only removals and writes in the reserve work.
    pub fn fill_disks(&self, is_full: bool) {
        self.world.state().is_disk_full = is_full;
    }

    /// No access that begins within `time` happens before that is over.
    pub fn stall_disks(&self, time: Duration) {
        self.world.state().stalled_until = Some(self.now() + time);
    }

    fn process(&self, node: usize) -> Option<NodeHandle> {
        self.world.state().nodes[node].process.as_ref().map(|(process, _)| process.clone())
    }

    /// Stops a node and its clock for `time`, as the suspension of its machine does.
    pub async fn suspend(&self, node: usize, time: Duration) {
        let Some(process) = self.process(node) else { return };
        Handle::current().pause(process.id());
        sleep(time).await;
        self.world.state().nodes[node].clock_lag += time;
        Handle::current().resume(process.id());
    }

    /// Ends a node at once.
    pub fn kill(&self, node: usize) {
        let process = self.world.state().nodes[node].process.take();
        if let Some((process, _)) = process {
            Handle::current().kill(process.id());
        }
    }

    /// Starts a node that is dead.
    pub fn start(&self, place: usize) {
        let node = Box::new(Node { world: self.world.clone(), place });
        let layer = Arc::new(EtcdLayer::new(node.clone(), node, &self.world.config, None));
        let process = Handle::current().create_node().build();
        self.world.state().nodes[place].replicas.clear();
        self.world.state().nodes[place].process = Some((process.clone(), layer.clone()));
        process.spawn(async move { layer.supervise().await });
    }

    /// As [`Self::restore`], for a recovery from a lost majority.
    pub fn recover(&self, work: impl FnOnce(&mut Rows)) {
        self.restore(work);
        let mut state = self.world.state();
        state.restored -= 1;
        state.recoveries += 1;
    }

    /// Restarts all nodes as after a restore from snapshots, on the rows that `work` leaves.
    pub fn restore(&self, work: impl FnOnce(&mut Rows)) {
        (0..NODES).for_each(|node| self.kill(node));
        self.tamper(work);
        self.world.state().restored += 1;
        (0..NODES).for_each(|node| self.start(node));
    }
}
