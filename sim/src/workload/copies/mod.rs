//! Workloads with copies of data directories. In a [drill], the copies run alongside the run's cluster, and must never
//! contact it.
//!
//! Putting a copy back happens in a [second cluster](second), because a plan can neither roll back history nor require
//! a node to exit.

mod drill;
mod folders;
mod marks;
mod members;
mod old_copies;
mod snapshots;

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use self::marks::Marks;
use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{
    knobs::{Clients, Knobs, LONG_DOWN_TIME, PROPHET_NODES, millis, pick, seeded_rng},
    plan::Plan,
    workload::{Transactions, second},
    world::World,
};

/// The knobs of copies.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Copies {
    /// Whether copies of all disks are started at new addresses, beside the cluster. There is no drill after a
    /// fault that takes a voter away.
    pub has_drill: bool,
    /// Which data folders come back in a second cluster, at the end of a run without a lasting fault.
    pub put_back: PutBack,
}

/// What happens to the second cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum PutBack {
    /// The run has no second cluster.
    #[default]
    Nothing,
    /// A copy that has run in a drill replaces its node.
    DrilledCopy,
    /// The same for a copy that has given the other nodes up in its drill.
    RecoveredCopy,
    /// Some nodes, or most, return with copies from before their last restarts.
    OlderCopies,
    /// A copy returns to a cluster that has had few writes, and has stopped gracefully.
    QuietCopy,
    /// Nodes that were given up return, and an administrator overrules their refusal.
    GivenUpFolders,
    /// All nodes return from skewed snapshots of their volumes, with the key `restored`.
    Snapshots,
    /// The same without that key. The newest snapshot starts last.
    SnapshotsWithoutKey,
    /// A member of Prophet runs with an empty folder, and then with its own again.
    LateMount,
    /// Two of five members of Prophet survive, so that the recovery drops one.
    DroppedMember,
}

impl Workload for Copies {
    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if self.has_drill {
            drill::run(&world, &plan, &phases).await;
        }
        if self.put_back == PutBack::Nothing {
            return;
        }
        phases.wait_for(Phase::Stopped).await;
        let mut rng = seeded_rng(world.knobs().seed, "folders put back");
        let knobs = self.put_back.knobs(world.knobs(), &mut rng);
        let story = async |world| self.put_back.happen(world, &mut rng).await;
        if second::run(&world, "the cluster whose folders are put back", knobs, story).await {
            world.record().count(&format!("folders put back: {}", self.put_back), 1);
        }
    }
}

impl PutBack {
    fn knobs(self, first: &Knobs, rng: &mut Rng) -> Knobs {
        let nodes = match self {
            PutBack::QuietCopy | PutBack::GivenUpFolders => 3,
            PutBack::DroppedMember => 5,
            _ => rng.between(3, 5) as usize,
        };
        let mut knobs = Knobs {
            prophet_nodes: pick(rng, &[PROPHET_NODES, PROPHET_NODES, nodes]),
            etcd_clients: usize::from(self == PutBack::Snapshots && rng.chance(0.3)),
            ..second::knobs(first, nodes)
        };
        knobs.workloads.insert(pick(rng, &[Clients::Counter, Clients::Leases, Clients::Set]));
        if rng.chance(0.3) {
            Transactions::add_to(&mut knobs, millis(500));
        }
        if self == PutBack::DroppedMember {
            // Replicate to all nodes: each survivor then has every write, so the recovery must lose none.
            knobs.replicas = nodes;
            knobs.prophet_nodes = nodes;
        }
        if self != PutBack::Snapshots {
            // Keep Prophet from replacing replicas: a returning data directory can only do harm while its replicas are
            // still in use.
            knobs.peer_down_time = LONG_DOWN_TIME;
            knobs.store_down_time = LONG_DOWN_TIME;
        }
        knobs.with_enough_time()
    }

    async fn happen(self, mut world: World, rng: &mut Rng) -> Option<()> {
        let marks = &Marks::default();
        folders::bootstrap(&world, marks, rng).await?;
        match self {
            PutBack::Nothing => {}
            PutBack::DrilledCopy => old_copies::drilled(&world, marks, rng).await?,
            PutBack::RecoveredCopy => old_copies::recovered(&world, marks, rng).await?,
            PutBack::OlderCopies => old_copies::from_before_restarts(&world, marks, rng).await?,
            PutBack::QuietCopy => old_copies::in_quiet_cluster(&world, marks, rng).await?,
            PutBack::GivenUpFolders => old_copies::given_up(&world, marks, rng).await?,
            PutBack::Snapshots => world = snapshots::with_key(world, marks, rng).await?,
            // Nodes may have exited for good, so no ordinary run follows.
            PutBack::SnapshotsWithoutKey => return snapshots::without_key(&world, marks, rng).await,
            PutBack::LateMount => members::late_mount(&world, marks, rng).await?,
            PutBack::DroppedMember => members::dropped(&world, rng).await?,
        }
        second::require_recovery(&world).await?;
        marks.read_all(&world).await?;
        second::exercise(&world, second::ORDINARY, rng).await
    }
}
