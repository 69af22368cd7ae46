//! The phases of a run that simulated nodes and real processes share. Clients send requests while faults come and go.
//! Then all faults are healed, the cluster converges, and every key is read through every node.

mod liveness;

use std::time::Duration;

pub(crate) use self::liveness::FAULTY_MINORITIES;
use self::liveness::{require_service, wait_for_faulty_minority};
use crate::{
    check::Invariant,
    cluster::{Cluster, diagnosis, probe},
    nemesis::Nemesis,
    plan::Plan,
    show, workload,
};

/// Runs the clients and faults of `plan` to its end. `after_healing` runs while the clients are still active. Returns
/// its result, or an error if a client died.
pub(crate) async fn under_faults<N: Nemesis, T>(
    cluster: &N::Cluster,
    plan: &Plan,
    after_healing: impl Future<Output = T>,
) -> Result<T, String> {
    let sleep_until = |at: Duration| cluster.sleep(at.saturating_sub(cluster.now()));
    let clients = workload::clients(cluster, plan).into_iter();
    let clients: Vec<_> = clients.map(|(number, work)| cluster.spawn(number, work)).collect();
    let mut nemesis = N::start(cluster, plan.faults_of(false), Duration::ZERO);
    N::change_settings(cluster, &plan.changes);
    if let Some(liveness) = &plan.liveness {
        sleep_until(liveness.from).await;
        nemesis.heal(cluster).await;
        let faulty = wait_for_faulty_minority(cluster, plan, liveness).await;
        nemesis = N::start(cluster, plan.faults_of(true).filter(|_| faulty), cluster.now() - liveness.from);
        if faulty {
            require_service(cluster, liveness).await;
        }
    }
    sleep_until(plan.heal_at).await;
    nemesis.heal(cluster).await;
    let result = after_healing.await;
    sleep_until(plan.end_at).await;
    for client in clients {
        client.await?;
    }
    Ok(result)
}

/// Waits until every node reports that every shard has all its voters and a leader. Reports a violation and returns
/// false on timeout.
pub(crate) async fn require_full_replication(cluster: &impl Cluster) -> bool {
    let healed = cluster.now();
    let look =
        async || probe::is_fully_replicated(cluster).await.map_err(|why| format!("the cluster is not whole: {why}"));
    let is_whole = probe::eventually(cluster, look).await;
    cluster.record().count("convergence in ms", (cluster.now() - healed).as_millis() as u64);
    is_whole
}

/// Reads every key through every running node. Reports a violation and returns false if a read does not succeed in
/// time.
pub(crate) async fn read_all<G: Cluster>(cluster: &G, reader: usize, when: &str) -> bool {
    let (number, until) = (cluster.knobs().clients + reader, cluster.now() + G::SETTLES_WITHIN);
    let reads = cluster.spawn(number, workload::read_all(cluster.clone(), number, until));
    let Err(why) = reads.await.unwrap_or_else(Err) else { return true };
    let message = format!("{when}, and {} later {why}", show::time(G::SETTLES_WITHIN));
    cluster.record().violation(Invariant::Converged, cluster.now(), message);
    diagnosis::note_if_unrecovered(cluster).await;
    false
}
