//! Copies of data folders. In a [drill] they run beside the cluster of the run, and never call it.
//!
//! A copy that is put back makes history go back or fork, which the checks of the run cannot follow. So that happens to
//! a [side cluster](side) with a judge of its own, after the first cluster has stopped.

mod drill;
mod members;
mod old_copies;
mod side;
mod snapshots;

use std::time::Duration;

use matrixkv::{
    probe::Area,
    types::{ClusterVersion, Rng},
};
use serde::{Deserialize, Serialize};

use self::side::{Judged, SideCluster};
use super::{
    family::{Family, Workload},
    phases::{Phase, Phases},
};
use crate::{
    knobs::{KeyShape, Knobs, LONG_DOWN_TIME, PROPHET_NODES, pick, seeded_rng},
    plan::Plan,
    world::World,
};

/// The share of the seeds that have a side cluster.
const WITH_SIDE_CLUSTER: f64 = 0.2;

/// The knobs of copies.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Copies {
    /// Whether copies of all disks are started at new addresses, beside the cluster. There is no drill after a
    /// fault that takes a voter away.
    pub has_drill: bool,
    /// Which data folders come back in a side cluster, at the end of a run without a lasting fault.
    pub put_back: PutBack,
}

/// What happens to the side cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum PutBack {
    /// The run has no side cluster.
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
    const FAMILIES: &[Family] = &[Family {
        name: "copies",
        weight: 2,
        knobs: |knobs, _| {
            knobs.set(Copies { has_drill: knobs.all_know(ClusterVersion::SESSIONS), ..knobs.get() });
            knobs.starts.fill(Duration::ZERO);
        },
        faults: &["restart", "kill", "pause", "new-ports"],
        areas: &[Area::Admission],
    }];

    fn draw(rng: &mut Rng) -> Self {
        let put_back = if rng.chance(WITH_SIDE_CLUSTER) { PutBack::draw(rng) } else { PutBack::Nothing };
        Copies { has_drill: false, put_back }
    }

    fn check(&self, knobs: &Knobs) -> Result<(), String> {
        if self.has_drill && !knobs.all_know(ClusterVersion::SESSIONS) {
            Err("has-drill: builds before cluster version 12 call their originals".into())
        } else {
            Ok(())
        }
    }

    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if self.has_drill {
            drill::run(&world, &plan, &phases).await;
        }
        if self.put_back == PutBack::Nothing {
            return;
        }
        phases.wait_for(Phase::Stopped).await;
        if world.record().observer.reporter().is_violated() {
            return;
        }
        let mut rng = seeded_rng(world.knobs().seed, "side cluster");
        let cluster = SideCluster::new(&world, self.put_back.knobs(world.knobs(), &mut rng));
        cluster.run(self.put_back.happen(&cluster, &mut rng)).await;
        world.record().count(&format!("folders put back: {}", self.put_back), 1);
    }
}

impl PutBack {
    /// Snapshots of all nodes get most seeds, since their outcome depends most on timing.
    pub(crate) fn draw(rng: &mut Rng) -> PutBack {
        use PutBack::*;
        match rng.below(20) {
            0..8 => Snapshots,
            8..11 => SnapshotsWithoutKey,
            _ => pick(
                rng,
                &[DrilledCopy, RecoveredCopy, OlderCopies, QuietCopy, GivenUpFolders, LateMount, DroppedMember],
            ),
        }
    }

    /// The side cluster has the timers, logs and disks of the `first` one, and a size of its own.
    fn knobs(self, first: &Knobs, rng: &mut Rng) -> Knobs {
        let nodes = match self {
            PutBack::QuietCopy | PutBack::GivenUpFolders => 3,
            PutBack::DroppedMember => 5,
            _ => rng.between(3, 5) as usize,
        };
        let usual = Knobs::usual();
        let mut knobs = Knobs {
            nodes,
            prophet_nodes: pick(rng, &[PROPHET_NODES, PROPHET_NODES, nodes]),
            replicas: 3,
            joiners_replicas: None,
            shards: rng.between(1, 4) as usize,
            keys: 8,
            key_shape: KeyShape::Short,
            shard_capacity: usual.shard_capacity,
            split_load: 0,
            disk_stall_max: usual.disk_stall_max,
            workloads: usual.workloads,
            etcd_clients: usize::from(self == PutBack::Snapshots && rng.chance(0.3)),
            old_builds: false,
            ..first.clone()
        };
        if self == PutBack::DroppedMember {
            // Each survivor has every write, so the recovery may lose none.
            knobs.replicas = nodes;
            knobs.prophet_nodes = nodes;
        }
        if self != PutBack::Snapshots {
            // A folder must find its replicas still in use, or it could do no harm.
            knobs.peer_down_time = LONG_DOWN_TIME;
            knobs.store_down_time = LONG_DOWN_TIME;
        }
        knobs
    }

    async fn happen(self, cluster: &SideCluster, rng: &mut Rng) -> Judged {
        cluster.found(rng).await?;
        match self {
            PutBack::Nothing => Ok(()),
            PutBack::DrilledCopy => old_copies::drilled(cluster, rng).await,
            PutBack::RecoveredCopy => old_copies::recovered(cluster, rng).await,
            PutBack::OlderCopies => old_copies::from_before_restarts(cluster, rng).await,
            PutBack::QuietCopy => old_copies::in_quiet_cluster(cluster, rng).await,
            PutBack::GivenUpFolders => old_copies::given_up(cluster, rng).await,
            PutBack::Snapshots => snapshots::with_key(cluster, rng).await,
            PutBack::SnapshotsWithoutKey => snapshots::without_key(cluster, rng).await,
            PutBack::LateMount => members::late_mount(cluster, rng).await,
            PutBack::DroppedMember => members::dropped(cluster, rng).await,
        }
    }
}
