//! The course of a run, for simulated nodes and for real processes: clients work while faults come and go, then all
//! faults are healed, the cluster converges, and every key is read through every node.

use std::time::Duration;

use super::liveness::{demand_service, wait_for_faulty_minority};
use crate::{
    check::Invariant,
    cluster::{Cluster, probe},
    knobs::Workload,
    nemesis::Nemesis,
    plan::Plan,
    show, workload,
};

/// Runs the clients and faults of `plan` to its end. `after_healing` runs while the clients still work; this gives its
/// result, or how a client died.
pub(crate) async fn under_faults<N: Nemesis, T>(
    cluster: &N::Cluster,
    plan: &Plan,
    after_healing: impl Future<Output = T>,
) -> Result<T, String> {
    let sleep_until = |at: Duration| cluster.sleep(at.saturating_sub(cluster.now()));
    let clients = start_all(cluster, workload::clients(cluster, plan));
    let mut nemesis = N::start(cluster, plan.faults_of(false), Duration::ZERO);
    N::change_settings(cluster, &plan.changes);
    let beside = start_all(cluster, workload::clients_beside(cluster, plan));
    if let Some(liveness) = &plan.liveness {
        sleep_until(liveness.from).await;
        nemesis.heal(cluster).await;
        let faulty = wait_for_faulty_minority(cluster, plan, liveness).await;
        nemesis = N::start(cluster, plan.faults_of(true).filter(|_| faulty), cluster.now() - liveness.from);
        if faulty {
            demand_service(cluster, liveness).await;
        }
    }
    sleep_until(plan.heal_at).await;
    nemesis.heal(cluster).await;
    let result = after_healing.await;
    sleep_until(plan.end_at).await;
    for client in clients {
        client.await?;
    }
    for client in beside {
        client.await?;
    }
    Ok(result)
}

fn start_all<G: Cluster>(
    cluster: &G,
    clients: Vec<(usize, impl Future<Output = ()> + Send + 'static)>,
) -> Vec<impl Future<Output = Result<(), String>> + Send + 'static> {
    clients.into_iter().map(|(number, work)| cluster.spawn(number, work)).collect()
}

/// V, first part: every node reports, within `bound`, that every shard has its voters and a leader.
pub(crate) async fn demand_full_replication(cluster: &impl Cluster, bound: Duration) -> bool {
    let healed = cluster.now();
    match probe::wait_until_fully_replicated(cluster, healed + bound).await {
        Ok(converged) => {
            cluster.record().count("convergence in ms", (converged - healed).as_millis() as u64);
            true
        }
        Err(why) => {
            let message = format!("not fully replicated {} after all faults were healed: {why}", show::time(bound));
            cluster.record().violation(Invariant::Converged, cluster.now(), message);
            false
        }
    }
}

/// V, second part: every key answers from every node that is up. When the reads began, if all were answered.
pub(crate) async fn read_all(cluster: &impl Cluster, reader: usize, when: &str) -> Option<Duration> {
    let from = cluster.now();
    // Each read may find its shard without a leader, once; they come one after the other.
    let bound =
        cluster.knobs().election_timeout() * 10 + cluster.knobs().request_deadline * 2 + Duration::from_secs(10);
    let number = cluster.knobs().clients + reader;
    let reads = cluster.spawn(number, workload::read_all(cluster.clone(), number, from + bound));
    match reads.await.unwrap_or_else(Err) {
        Ok(()) => Some(from),
        Err(why) => {
            let message = format!("{when}, and {} later {why}", show::time(bound));
            cluster.record().violation(Invariant::Converged, cluster.now(), message);
            None
        }
    }
}

/// The commands on all keys, where clients use every command. They may remove all keys, so nothing is read afterwards.
pub(crate) async fn list_all_keys(cluster: &impl Cluster) {
    if !cluster.knobs().workloads.contains(&Workload::Commands) {
        return;
    }
    let (number, bound) = (cluster.knobs().clients, Duration::from_secs(20));
    let judged = cluster.spawn(number, workload::judge_all_keys(cluster.clone(), number, cluster.now() + bound));
    if let Err(why) = judged.await.unwrap_or_else(Err) {
        cluster.record().violation(Invariant::Converged, cluster.now(), format!("for {} {why}", show::time(bound)));
    }
}

/// V: lifetimes end on time, in the calm cluster of a run with leases.
pub(crate) async fn watch_locks(cluster: &impl Cluster) {
    if !cluster.knobs().workloads.contains(&Workload::Leases) || !cluster.record().observer.is_calm_since(cluster.now())
    {
        return;
    }
    let number = cluster.knobs().clients;
    match cluster.spawn(number, workload::watch_locks(cluster.clone(), number)).await.unwrap_or_else(Err) {
        Ok(()) => cluster.record().count("runs whose locks ended on time", 1),
        Err(why) => cluster.record().violation(Invariant::Converged, cluster.now(), why),
    }
}

/// The promises that take minutes, in the calm cluster of a run that asks for them.
pub(crate) async fn age(cluster: &impl Cluster, plan: &Plan) {
    if !cluster.knobs().ages || plan.end_at < super::LENGTH {
        return;
    }
    let number = cluster.knobs().clients;
    match cluster.spawn(number, workload::age(cluster.clone(), number)).await.unwrap_or_else(Err) {
        Ok(()) => cluster.record().count("runs of twelve minutes", 1),
        Err(why) => cluster.record().violation(Invariant::Answer, cluster.now(), why),
    }
}
