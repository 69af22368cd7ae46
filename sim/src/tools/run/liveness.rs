//! The second phase: a minority fails for good, and every key must be read and written through all others.

use crate::{
    check::Invariant,
    cluster::{Cluster, diagnosis, probe},
    plan::{Liveness, Plan},
    show, workload,
};

/// The counter of phases that took place.
pub(crate) const FAULTY_MINORITIES: &str = "faulty minorities";

/// Waits until the cluster is fully replicated, so that each group can spare the minority. False, and counted as
/// skipped, if that takes so long that nothing can be demanded any more.
pub async fn wait_for_faulty_minority(cluster: &impl Cluster, plan: &Plan, liveness: &Liveness) -> bool {
    let latest = plan.heal_at - Liveness::patience(cluster.knobs());
    assert!(liveness.from <= latest, "a plan is checked before it runs");
    let converged = probe::wait_until_fully_replicated(cluster, latest).await.is_ok();
    cluster.record().count(if converged { FAULTY_MINORITIES } else { "skipped liveness" }, 1);
    converged
}

/// The cluster serves while its minority is faulty.
pub async fn demand_service(cluster: &impl Cluster, liveness: &Liveness) {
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
