//! Injects the faults of a plan into processes. Some cannot be done to processes, and are counted as skipped.

use std::time::Duration;

use tokio::task::JoinHandle;

use super::cluster::ProcessCluster;
use crate::{
    cluster::Cluster,
    fault::{Breakable, Drained, Injected, Network, Site},
    nemesis::Nemesis,
    plan::Timed,
    show,
};

/// The faults of a plan, under way.
pub struct Tasks {
    tasks: Vec<JoinHandle<()>>,
    drained: Drained,
}

impl Nemesis for Tasks {
    type Cluster = ProcessCluster;

    fn start<'a>(cluster: &ProcessCluster, faults: impl Iterator<Item = (usize, &'a Timed)>, later: Duration) -> Tasks {
        let (network, drained) = (Network::default(), Drained::default());
        let task = |(number, timed): (usize, &Timed)| {
            let timed = timed.later(later);
            let (network, drained, name) = (network.clone(), drained.clone(), timed.fault.name());
            cluster.run(inject(Site { cluster: cluster.clone(), network, drained, number, name }, timed))
        };
        Tasks { tasks: faults.map(task).collect(), drained }
    }

    async fn heal(self, cluster: &ProcessCluster) {
        for task in self.tasks {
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
        self.drained.end(cluster).into_iter().for_each(|task| drop(cluster.run(task)));
        cluster.record().observer.healed(cluster.since());
        println!("all faults are healed after {}", show::time(cluster.since()));
    }
}

async fn inject(site: Site<ProcessCluster>, Timed { at, fault }: Timed) {
    site.cluster.sleep_until(at).await;
    if fault.inject(&site).await == Injected::Skipped {
        site.cluster.record().count(&format!("skipped {}", site.name), 1);
    }
}
