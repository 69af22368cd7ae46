//! The liveness phase: a minority of nodes fails permanently, and every key must still be readable and writable through
//! all other nodes.

use crate::{
    check::Invariant,
    cluster::{Cluster, diagnosis, probe},
    plan::{Liveness, Plan},
    show, workload,
};

/// Name of the counter of liveness phases that took place.
pub(crate) const FAULTY_MINORITIES: &str = "faulty minorities";

/// Waits until the cluster is fully replicated, so that each group can tolerate losing the minority. Returns false, and
/// counts the phase as skipped, if that leaves too little time to check anything.
pub async fn wait_for_faulty_minority(cluster: &impl Cluster, plan: &Plan, liveness: &Liveness) -> bool {
    let latest = plan.heal_at - Liveness::patience(cluster.knobs());
    assert!(liveness.from <= latest, "a plan is checked before it runs");
    let converged = probe::wait_until_fully_replicated(cluster, latest).await.is_ok();
    cluster.record().count(if converged { FAULTY_MINORITIES } else { "skipped liveness" }, 1);
    converged
}

/// Checks that the healthy nodes serve every key in time while the minority is faulty.
pub async fn require_service(cluster: &impl Cluster, liveness: &Liveness) {
    let (from, patience) = (cluster.now(), Liveness::patience(cluster.knobs()));
    let (number, nodes) = (cluster.knobs().prober(), liveness.healthy(cluster.knobs()));
    let asking = cluster.spawn(number, workload::keys::serve_all(cluster.clone(), number, nodes, from + patience));
    match asking.await.unwrap_or_else(Err) {
        Ok(()) => {
            let took = (cluster.now() - from).as_millis() as u64;
            cluster.record().count("service beside a faulty minority in ms", took);
        }
        Err(why) => {
            let (faulty, patience) = (show::nodes(&liveness.faulty), show::time(patience));
            let message = format!("{faulty} failed for good, and {patience} later {why}");
            cluster.record().violation(Invariant::Converged, cluster.now(), message);
            diagnosis::note_if_unrecovered(cluster).await;
        }
    }
}
