//! The workloads. Each guarantee of the product has a directory with its knobs, its clients and its audit. To add a
//! workload, create a directory with a type that implements [`Workload`], and add it to the list below.

mod phases;
pub(crate) mod second;

use std::time::Duration;

use serde::{Serialize, de::DeserializeOwned};
use toml::Table;

pub use self::phases::{Phase, Phases, Running};
use crate::{
    client::{Client, Job},
    cluster::Cluster,
    knobs::Knobs,
    plan::Plan,
    world::World,
};

/// A workload. Its fields are its knobs, which are keys of `[knobs]` in a plan. Every run includes every workload, so
/// the default value must enable nothing.
pub trait Workload: Default + Serialize + DeserializeOwned {
    /// Validates the workload's knobs for a run. An error starts with the name of the knob.
    fn check(&self, _knobs: &Knobs) -> Result<(), String> {
        Ok(())
    }

    /// Returns the workload's clients that record into the history. They also run against real processes.
    fn clients<G: Cluster>(&self, _cluster: &G, _plan: &Plan) -> Vec<Job> {
        Vec::new()
    }

    /// Reads the keys of those clients through each node, retrying until `until`.
    fn read_all<G: Cluster>(
        _reader: &mut Client<G>,
        _until: Duration,
    ) -> impl Future<Output = Result<(), String>> + Send {
        async { Ok(()) }
    }

    /// Runs the parts that need a simulated cluster: the work under faults, and the audits in the `phases` that follow.
    fn simulate(self, _world: World, _plan: Plan, _phases: Phases) -> impl Future<Output = ()> + 'static {
        async {}
    }
}

macro_rules! workloads {
    ($($folder:ident::$name:ident,)*) => {
        $(pub mod $folder;)*
        $(pub use self::$folder::$name;)*

        /// Returns the name of each workload's type, with the defaults of its knobs.
        pub fn defaults() -> Vec<(&'static str, Table)> {
            vec![$((stringify!($name), table($name::default()))),*]
        }

        fn check_each(knobs: &Knobs) -> Result<(), String> {
            $(read::<$name>(knobs)?.check(knobs).map_err(|why| format!("knobs.{why}"))?;)*
            Ok(())
        }

        /// Returns the numbered clients of all workloads.
        pub fn clients<G: Cluster>(cluster: &G, plan: &Plan) -> Vec<Job> {
            [$(cluster.knobs().get::<$name>().clients(cluster, plan)),*].into_iter().flatten().collect()
        }

        /// Reads the keys of those clients as client `number`, retrying until `until`. Fails with a key that is not
        /// served.
        pub async fn read_all<G: Cluster>(cluster: G, number: usize, until: Duration) -> Result<(), String> {
            let mut reader = Client::new(cluster, number);
            $($name::read_all(&mut reader, until).await?;)*
            Ok(())
        }

        /// Starts the simulated part of each workload.
        pub fn start(world: &World, plan: &Plan) -> Running {
            let mut running = Running::default();
            $(running.add(stringify!($folder), |phases| {
                Box::pin(world.knobs().get::<$name>().simulate(world.clone(), plan.clone(), phases))
            });)*
            running
        }
    };
}

// The audits of one phase run in this order.
workloads! {
    upgrades::Upgrades,
    keys::Keys,
    transactions::Transactions,
    ttls::Ttls,
    watches::Watches,
    locks::Locks,
    bulk::Bulk,
    commands::Commands,
    users::Rights,
    backups::Backups,
    tools::Tools,
    copies::Copies,
    merges::Merges,
    administration::Administration,
    damage::Damage,
    etcd::Etcd,
    restarts::Restarts,
    placement::Placement,
}

fn table(knobs: impl Serialize) -> Table {
    Table::try_from(knobs).expect("knobs fit into TOML")
}

fn read<K: DeserializeOwned>(knobs: &Knobs) -> Result<K, String> {
    let one_line = |error: toml::de::Error| error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
    knobs.of_workloads.clone().try_into().map_err(|error| format!("knobs: {}", one_line(error)))
}

/// Checks that each key of [`Knobs::of_workloads`] is a workload's knob, with a value that is valid for the run.
pub fn check(knobs: &Knobs) -> Result<(), String> {
    let defaults = defaults();
    let is_known = |key: &&String| defaults.iter().any(|(_, own)| own.contains_key(*key));
    match knobs.of_workloads.keys().find(|key| !is_known(key)) {
        Some(key) => {
            Err(format!("knobs: unknown field `{}`; `explain knobs` lists all", matrixkv::text::printable(key)))
        }
        None => check_each(knobs),
    }
}
