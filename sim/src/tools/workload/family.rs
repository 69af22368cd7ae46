//! The interface of a workload.

use std::time::Duration;

use matrixkv::{probe::Subsystem, types::Rng};
use serde::{Serialize, de::DeserializeOwned};

use super::phases::Phases;
use crate::{
    client::{Client, asker::Job},
    cluster::Cluster,
    knobs::Knobs,
    plan::Plan,
    world::World,
};

/// A workload. Its fields are its knobs, which are keys of `[knobs]` in a plan. Each run has every workload, so the
/// default must ask for nothing.
pub trait Workload: Default + Serialize + DeserializeOwned {
    /// The seeds that begin in its rare situations.
    const FAMILIES: &[Family];

    /// Its knobs in a seed of any family.
    fn draw(_rng: &mut Rng) -> Self {
        Self::default()
    }

    /// Whether its knobs fit a run. The error begins with the name of a knob.
    fn check(&self, _knobs: &Knobs) -> Result<(), String> {
        Ok(())
    }

    /// Its clients that write into the history. They run against real processes too.
    fn clients<G: Cluster>(&self, _cluster: &G, _plan: &Plan) -> Vec<Job> {
        Vec::new()
    }

    /// Reads the keys of those clients through each node, trying again until `until`.
    fn read_all<G: Cluster>(
        _reader: &mut Client<G>,
        _until: Duration,
    ) -> impl Future<Output = Result<(), String>> + Send {
        async { Ok(()) }
    }

    /// All else that it does in a simulated run: its work under faults, and its audits in the `phases` after them.
    fn simulate(self, _world: World, _plan: Plan, _phases: Phases) -> impl Future<Output = ()> + 'static {
        async {}
    }
}

/// Seeds that begin in a rare situation.
pub struct Family {
    /// Its name.
    pub name: &'static str,
    /// Its share of the seeds, relative to the other families.
    pub weight: usize,
    /// Shapes the cluster and the load. The seed's other families change the knobs too.
    pub knobs: fn(&mut Knobs, &mut Rng),
    /// The kinds of faults that each of its seeds has.
    pub faults: &'static [&'static str],
    /// The areas whose probes it exists to reach. `at-probe` waits for those.
    pub areas: &'static [Subsystem],
}
