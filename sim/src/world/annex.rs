//! The world of a second cluster at the end of a run. The checks of the first cluster hear nothing of it.

use std::sync::Arc;

use madsim::{runtime::Handle, task::NodeId};

use crate::env::{KillKind, Net, SimDisk, SimEnv, SimEnvSetup, Trace};

/// A network without faults, and its trace.
#[derive(Clone)]
pub(crate) struct Annex {
    seed: u64,
    net: Net,
    trace: Trace,
}

impl Annex {
    pub fn new(seed: u64) -> Annex {
        let trace = Trace::new();
        Annex { seed, net: Net::new(seed, trace.clone()), trace }
    }

    /// An empty disk.
    pub fn disk(&self, node: usize) -> SimDisk {
        SimDisk::new(self.seed, node, self.trace.clone())
    }

    /// To be made on the machine of `node`.
    pub fn env(&self, node: usize, disk: SimDisk) -> SimEnv {
        let (seed, net, trace) = (self.seed, self.net.clone(), self.trace.clone());
        SimEnv::new(SimEnvSetup { node, seed, disk, net, trace, facts: Arc::new(|_| {}) })
    }

    /// Ends the process of `node`. Its destructors run during the next sleep.
    pub fn end(&self, node: usize, machine: NodeId, disk: &SimDisk, kind: KillKind) {
        disk.fence();
        self.net.kill_node(node, kind);
        Handle::current().kill(machine);
    }
}
