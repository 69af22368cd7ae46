//! The final phase of a run with a [`LastingFault`], which the cluster must cope with under a steady load. Only a slow
//! node is healed afterwards, and must then stop being reported as slow. Times and byte counts come from the simulated
//! clock, network and disks. Only the progress of replicas is taken from the nodes' own reports.

mod administrator;
mod arriving;
mod damage;
mod greed;
mod last_copy;
mod load;
mod loss;
mod recovery;
mod service;

use std::time::Duration;

use madsim::{task::spawn, time::sleep};
use matrixkv::types::ShardId;

use self::load::Load;
use crate::{check::Invariant, cluster::Cluster, knobs::LastingFault, world::World};

/// Ratio of a starved node's waiting time to its running time.
const WAITS_PER_RUN: u32 = 9;

/// Round-trip time from which the status must name a distant node.
const NOTICED_ROUND_TRIP: Duration = Duration::from_millis(100);

/// A violated invariant and its description.
type Failure = (Invariant, String);

/// Injects `fault` into a calm cluster in which each node has every shard, and checks how the cluster copes.
pub(crate) async fn endure(world: &World, fault: LastingFault) {
    // Skip corruption if earlier faults have removed a replica or a member, because a node that the cluster needs keeps
    // its corrupt data.
    let knobs = world.knobs();
    if fault.is_corruption() && (world.fewest_replicas() < knobs.nodes || world.members().len() < knobs.prophet_nodes) {
        return world.record().skip("lasting", "the faults before have taken a replica or a member away");
    }
    let leaders = world.model().leaders();
    let Some((_, leader)) = leaders.iter().find(|(shard, _)| *shard != ShardId::METADATA) else {
        return world.record().violation(Invariant::Converged, world.now(), "no shard has a leader".into());
    };
    let (node, load) = (leader.node, Load::new(world, leader.node));
    world.record().fault("lasting", world.now(), Duration::ZERO, &format!("node{node}: {fault}"));
    let lost_before = world.lost_leaders();
    let set_distance = |distance| {
        for other in (0..knobs.nodes).filter(|other| *other != node) {
            world.net().set_distance(node, other, distance);
        }
    };
    let judged = match fault {
        LastingFault::DistantNode { round_trip } => {
            match service::require(&load, || set_distance(round_trip / 2)).await {
                Ok(()) if round_trip >= NOTICED_ROUND_TRIP => service::require_named(&load, node).await,
                served => served,
            }
        }
        LastingFault::NarrowDisk { bytes_per_second } => {
            service::require(&load, || world.disk(node).set_bandwidth(Some(bytes_per_second))).await
        }
        LastingFault::StarvedNode { waits } => {
            service::require(&load, || drop(spawn(starve(world.clone(), node, waits)))).await
        }
        LastingFault::SlowCpu { slowdown } => service::require(&load, || world.cpu(node).set_slowdown(slowdown)).await,
        LastingFault::AllDistant { round_trip } => service::require_steady_leaders(&load, round_trip).await,
        LastingFault::FrozenNode {} => service::require_quick_failover(&load, node).await,
        LastingFault::GreedyScans { clients } => greed::require_fairness(&load, clients).await,
        LastingFault::NarrowLink { bytes_per_second, missed_bytes } => {
            recovery::catch_up(&load, node, bytes_per_second, missed_bytes).await
        }
        LastingFault::SmallDisk { holes, majority } => recovery::free_space(&load, node, holes, majority).await,
        LastingFault::DamagedValues { nodes } => match damage::repair_values(&load, node, nodes).await {
            Ok(()) => arriving::verify(&load, node).await,
            broken => broken,
        },
        LastingFault::DamagedFiles { nodes } => last_copy::refill_and_rebuild(&load, node, nodes).await,
        LastingFault::WrongBlock {} => damage::rewrite(&load, node).await,
        LastingFault::LostValues { stalls } => loss::give_up(&load, node, stalls).await,
        LastingFault::LastCopy { keeper } => last_copy::keep(&load, node, keeper).await,
        LastingFault::ColdDamage {} => last_copy::scrub(&load, node).await,
    };
    // These faults kill other nodes too, one after another, so those may lose their leaderships.
    let harms_others =
        matches!(fault, LastingFault::DamagedValues { nodes: 2.. } | LastingFault::DamagedFiles { nodes: 2.. });
    let harms_others = harms_others || matches!(fault, LastingFault::LostValues { .. } | LastingFault::LastCopy { .. });
    let is_sound = |other| other != node && !harms_others;
    let lost = world.lost_leaders();
    world.record().count("leaders lost beside a lasting fault", lost.difference(&lost_before).count() as u64);
    let judged = judged.and_then(|()| match lost.difference(&lost_before).find(|(.., leader)| is_sound(*leader)) {
        Some((shard, term, leader)) => Err((
            Invariant::Service,
            format!("the sound node{leader} loses {shard} in term {term} without a hand-over"),
        )),
        None => Ok(()),
    });
    if let Err((invariant, why)) = judged {
        return world.record().violation(invariant, world.now(), format!("node{node}: {fault}, and {why}"));
    }
    match fault {
        LastingFault::DistantNode { .. } => set_distance(Duration::ZERO),
        LastingFault::NarrowDisk { .. } => world.disk(node).set_bandwidth(None),
        LastingFault::SlowCpu { .. } => world.cpu(node).set_slowdown(1),
        _ => return,
    }
    service::require_leaders_return(&load).await;
}

/// Repeatedly pauses `node` for `waits`, until its process exits.
async fn starve(world: World, node: usize, waits: Duration) {
    while let Some(incarnation) = world.pause(node) {
        sleep(waits).await;
        world.resume(node, incarnation);
        sleep(waits / WAITS_PER_RUN).await;
    }
}
