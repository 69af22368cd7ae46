//! Injects the faults of a plan into real processes. Faults that only the simulator can inject are counted as skipped.

use tokio::task::JoinHandle;

use super::cluster::ProcessCluster;
use crate::{
    cluster::Cluster,
    fault::{Breakable, Drained, Network, Site, skip},
    nemesis::Nemesis,
    plan::Timed,
    show,
};

/// The running tasks that inject a plan's faults.
#[derive(Default)]
pub struct Tasks {
    tasks: Vec<JoinHandle<()>>,
    network: Network,
    drained: Drained,
}

/// Aborts the tasks, because a fault that outlived its run could restart a node.
impl Drop for Tasks {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Nemesis for Tasks {
    type Cluster = ProcessCluster;

    fn add(&mut self, cluster: &ProcessCluster, number: usize, timed: Timed) {
        let (network, drained, name) = (self.network.clone(), self.drained.clone(), timed.fault.name());
        self.tasks.push(cluster.run(inject(Site { cluster: cluster.clone(), network, drained, number, name }, timed)));
    }

    async fn heal(mut self, cluster: &ProcessCluster) {
        for task in std::mem::take(&mut self.tasks) {
            task.abort();
            // It does not matter whether the task finished or was cancelled.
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
        cluster.record().observer.reporter().healed(cluster.now());
        cluster.record().announce(&format!("all faults are healed after {}", show::time(cluster.now())));
    }
}

async fn inject(site: Site<ProcessCluster>, timed: Timed) {
    site.cluster.sleep_until(timed.at).await;
    let injected = match timed.aimed(&site.cluster).await {
        Some(fault) => fault.inject(&site).await,
        None => Err(skip::NO_AIM),
    };
    if let Err(why) = injected {
        site.cluster.record().skip(site.name, why);
    }
}
