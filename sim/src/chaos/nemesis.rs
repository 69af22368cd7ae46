//! Injects the faults of a plan into processes. Some cannot be done to processes, and are counted as skipped.

use std::time::Duration;

use tokio::task::JoinHandle;

use super::cluster::ProcessCluster;
use crate::{
    cluster::Cluster,
    fault::{Breakable, Drained, Injected, Network, Site},
    plan::Timed,
};

/// The faults of a plan, under way.
pub struct Nemesis {
    tasks: Vec<JoinHandle<()>>,
    drained: Drained,
}

/// Sets out to do what a plan says, so much later than it says.
pub fn unleash<'a>(
    cluster: &ProcessCluster,
    faults: impl Iterator<Item = (usize, &'a Timed)>,
    later: Duration,
) -> Nemesis {
    let (network, drained) = (Network::default(), Drained::default());
    let task = |(number, timed): (usize, &Timed)| {
        let timed = timed.later(later);
        let (network, drained, name) = (network.clone(), drained.clone(), timed.fault.name());
        cluster.run(inject(Site { cluster: cluster.clone(), network, drained, number, name }, timed))
    };
    Nemesis { tasks: faults.map(task).collect(), drained }
}

async fn inject(site: Site<ProcessCluster>, Timed { at, fault }: Timed) {
    site.cluster.sleep_until(at).await;
    if fault.inject(&site).await == Injected::Skipped {
        site.cluster.record().count(&format!("skipped {}", site.name), 1);
    }
}

/// Ends all faults for good: everybody runs and hears everybody.
pub async fn heal(cluster: &ProcessCluster, nemesis: Nemesis) {
    for task in nemesis.tasks {
        task.abort();
        // Whether it was over already is all the same.
        let _ = task.await;
    }
    cluster.mend_all();
    for node in 0..cluster.knobs().nodes {
        cluster.resume(node, 0);
        if !cluster.nodes_up().contains(&node) {
            cluster.wait_until_gone(node).await;
            cluster.restart(node);
        }
    }
    nemesis.drained.end(cluster).into_iter().for_each(|task| drop(cluster.run(task)));
    cluster.record().observer.healed(cluster.since());
}
