//! The faults of the side cluster. Each is over before the next one begins.

use std::time::Duration;

use madsim::time::{sleep, timeout};
use matrixkv::{probe::Area, types::Rng};

use super::SideCluster;
use crate::{
    env::pause,
    fault::next_rare_probe,
    knobs::{millis, pick},
};

/// The steps of a restore or of a join take milliseconds, so faults wait for their probes.
const AREAS: [Area; 3] = [Area::Admission, Area::Founding, Area::Recovery];

#[derive(Clone, Copy, Debug)]
enum Harm {
    Kill,
    CrashInWrite,
    Outage,
    Isolation,
    CutLink,
    LateMessages,
}

/// Harms the `victims` up to `most` times. All of them run afterwards.
pub async fn harm(cluster: &SideCluster, victims: &[usize], most: u64, mut rng: Rng) {
    use Harm::*;
    for _ in 0..rng.between(0, most) {
        let wait = rng.duration(Duration::ZERO, millis(4000));
        let reached = timeout(wait, next_rare_probe(&AREAS, rng.between(1, 4))).await.ok();
        let at_probe = reached.and_then(|machine| cluster.world.truth().side_nodes.get(&machine).copied());
        let node = at_probe.filter(|node| victims.contains(node) && rng.chance(0.7));
        let node = node.unwrap_or_else(|| pick(&mut rng, victims));
        let delay_max = millis(pick(&mut rng, &[0, 5, 50]));
        pause(rng.duration(Duration::ZERO, delay_max)).await;
        let harm = pick(&mut rng, &[Kill, CrashInWrite, CrashInWrite, Outage, Isolation, CutLink, LateMessages]);
        cluster.note(format!("fault at node{node}: {harm:?}"));
        cluster.count("faults of side clusters");
        inflict(cluster, harm, node, victims, &mut rng).await;
        let longest = millis(pick(&mut rng, &[100, 1000, 6000]));
        sleep(rng.duration(Duration::ZERO, longest)).await;
        if matches!(harm, LateMessages) {
            cluster.world.net().deliver_old(node, 0.7);
        }
        cluster.world.net().mend_all();
        cluster.start(victims);
    }
}

async fn inflict(cluster: &SideCluster, harm: Harm, node: usize, victims: &[usize], rng: &mut Rng) {
    let net = cluster.world.net();
    match harm {
        Harm::Kill => cluster.kill(&[node]).await,
        Harm::CrashInWrite => {
            cluster.disk(node).arm_crash(rng.between(1, 12));
            sleep(millis(500)).await;
            cluster.lose_power(&[node]).await;
        }
        Harm::Outage => cluster.lose_power(victims).await,
        Harm::Isolation => {
            for other in cluster.others(&[node]) {
                net.cut(node, other);
                net.cut(other, node);
            }
        }
        Harm::CutLink => net.cut(node, pick(rng, &cluster.others(&[node]))),
        Harm::LateMessages => net.hold(node, 0.3),
    }
}

/// For about a second some messages to `node` are held back. Then they arrive, with copies of earlier ones.
pub async fn delay_messages(cluster: &SideCluster, node: usize, rng: &mut Rng) {
    let net = cluster.world.net();
    net.hold(node, pick(rng, &[0.0, 0.2, 0.6]));
    sleep(rng.duration(millis(200), millis(1800))).await;
    net.deliver_old(node, 0.7);
    net.mend_all();
}
