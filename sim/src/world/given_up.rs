//! A node runs once more on the folder of a store that was given up. Several of them have a majority of their own and
//! break every rule, so the checks hear no fact of theirs, and no client finds their ports. The other nodes do.

use std::sync::Arc;

use madsim::runtime::Handle;
use matrixkv::{
    env::Raise,
    node::{NodeError, NodeOptions},
    types::ClusterVersion,
};

use super::{State, World, new_disk};
use crate::{
    check::Invariant,
    env::{Image, KillKind, SimDisk, SimEnv, SimEnvSetup, run_node},
};

impl World {
    /// Starts the machine of `node`, which is kept away, with an old `folder`. Its present one stays as it is.
    pub fn start_given_up(&self, node: usize, folder: &Image) {
        let disk = new_disk(&self.0.knobs, node, &self.0.trace);
        disk.put_back(folder);
        let mut nodes = self.nodes();
        let slot = &mut nodes[node];
        assert_eq!(slot.state, State::Gone, "node{node} is not kept away");
        slot.given_up_disk = Some(disk);
        let machine = slot.machine.expect("it has run before");
        drop(nodes);
        Handle::current().restart(machine);
    }

    /// Ends what [`Self::start_given_up`] has started, if it still runs.
    pub fn end_given_up(&self, node: usize) {
        let mut nodes = self.nodes();
        let slot = &mut nodes[node];
        let Some((disk, machine)) = slot.given_up_disk.take().zip(slot.machine) else { return };
        drop(nodes);
        disk.fence();
        self.0.net.kill_node(node, KillKind::Process);
        Handle::current().kill(machine);
    }

    pub(super) async fn live_given_up(self, node: usize, disk: SimDisk) {
        self.0
            .record
            .observer
            .reporter()
            .event(self.now(), format!("node{node} starts with the folder that was given up"));
        let mut config = self.config(node);
        (config.redis_addr, config.etcd_addr, config.monitor_addr) = (None, None, None);
        let options = NodeOptions { config, http_address: self.hidden_address(node), build: ClusterVersion::BUILD };
        let (seed, net, trace) = (self.0.knobs.seed, self.0.net.clone(), self.0.trace.clone());
        let setup = SimEnvSetup { node, seed, disk, net, trace, facts: Arc::new(|_: &_| {}) };
        let never = Raise::new();
        match run_node(SimEnv::of_server(setup, self.cpu(node), None), options, never.signal()).await {
            Err(NodeError::Dismissed(_)) => self.0.record.count("given-up folders that ended their node", 1),
            other => {
                let message = format!("node{node} was given up, and ends with {other:?}");
                self.0.record.violation(Invariant::Stopped, self.now(), message);
            }
        }
        // Its remaining tasks end too, from outside.
        let world = self.clone();
        self.0.watcher.spawn(async move { world.end_given_up(node) });
    }
}
