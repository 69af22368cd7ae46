//! `ctl settled`: waits until the cluster is healthy, fully replicated, balanced and calm, and reports how long that
//! took.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::de::DeserializeOwned;

use super::{End, ask};
use crate::{
    api::{
        cluster::{ReplicaRole, Shard, Shards, StoreState, Stores},
        operators::Operators,
        status::{Severity, Status},
    },
    cli::out::print_line,
    client::http::Answer,
    env::Env,
    health::REDUNDANT,
    types::Instant,
};

/// The interval at which the cluster is looked at.
const PAUSE: Duration = Duration::from_millis(500);

/// The conditions for a settled cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    /// Voters of each shard, if the cluster's own setting is not meant.
    pub replicas: Option<usize>,
    /// The number of stores in use, if it matters.
    pub stores: Option<u64>,
    /// The difference from an even share that a store may have, in percent.
    pub even: f64,
    /// The time during which nothing may move.
    pub calm: Duration,
    /// The time within which the calm must begin.
    pub patience: Duration,
}

/// The state of the cluster at one moment.
struct Look {
    shards: usize,
    stores: usize,
    /// The number of operators that Prophet's leader has started.
    begun: u64,
    /// The first condition that is not met.
    wrong: Option<String>,
}

pub(super) async fn settled<E: Env>(env: &E, nodes: &[String], demand: Demand) -> End {
    let began = env.now();
    let mut since: Option<(Instant, u64, usize)> = None;
    loop {
        let now = env.now();
        let wrong = match look(env, nodes, demand).await {
            Ok(Look { wrong: Some(why), .. }) | Err(why) => Some(why),
            Ok(Look { shards, stores, begun, .. }) => {
                let (from, before, shards_before) = *since.get_or_insert((now, begun, shards));
                // A merge is no operator.
                match begun == before && shards >= shards_before {
                    true if now.since(from) >= demand.calm => {
                        let took = from.since(began);
                        print_line!(
                            "{shards} shards on {stores} stores, fully replicated and balanced after {took:.1?} and {begun} operators; \
                             then nothing moved for {:.0?}",
                            now.since(from)
                        );
                        return End::Done;
                    }
                    true => None,
                    false => Some("something moved".into()),
                }
            }
        };
        if let Some(why) = wrong {
            since = None;
            if now.since(began) > demand.patience {
                eprintln!("matrixkv: not settled after {:?}: {why}", demand.patience);
                return End::NotDone;
            }
        }
        env.sleep(PAUSE).await;
    }
}

async fn look<E: Env>(env: &E, nodes: &[String], demand: Demand) -> Result<Look, String> {
    let shards: Shards = get(env, nodes, "/shards").await?;
    let stores: Stores = get(env, nodes, "/stores").await?;
    let operators: Operators = get(env, nodes, "/operators").await?;
    let shards = shards.shards.unwrap_or_default();
    let up: BTreeSet<u64> =
        stores.stores.iter().filter(|store| store.state == StoreState::Up).map(|store| store.store_id).collect();
    let health: Status = get(env, nodes, "/status").await?;
    let replicas = demand.replicas.unwrap_or_else(|| attainable(health.replicas, up.len()));
    let replicated = judge_shards(&shards, &up, replicas);
    let running = operators.running.len();
    let busy = (running > 0).then(|| format!("{running} operators are under way"));
    let others = demand.stores.filter(|wanted| *wanted != up.len() as u64);
    let others = others.map(|wanted| format!("{} stores are in use, not {wanted}", up.len()));
    // The diagnosis names the cause of most other findings, so it comes before them.
    let wrong = others.or_else(|| judge_health(health, replicas)).or(replicated).or(busy);
    let wrong = wrong.or_else(|| judge_shares(&shards, &up, demand.even));
    Ok(Look { shards: shards.len(), stores: up.len(), begun: operators.total, wrong })
}

/// The replicas that a cluster wants, or one on each of its stores if those are fewer and can still lose one.
fn attainable(wanted: usize, stores: usize) -> usize {
    wanted.min(stores.max(REDUNDANT))
}

async fn get<E: Env, T: DeserializeOwned>(env: &E, nodes: &[String], path: &str) -> Result<T, String> {
    match ask(env, nodes, "GET", path, &[]).await {
        Ok(Answer { status: 200, body, .. }) => {
            serde_json::from_slice(&body).map_err(|error| format!("{path}: {error}"))
        }
        Ok(Answer { status, .. }) => Err(format!("{path} is answered with {status}")),
        Err(error) => Err(error.to_string()),
    }
}

/// An administrator who waits for fewer replicas than the cluster wants knows of that risk.
fn judge_health(health: Status, replicas: usize) -> Option<String> {
    let is_known = |what: &str| replicas < health.replicas && what.ends_with("replicas in service");
    let mut problems = health.problems.iter().filter(|problem| problem.severity != Severity::Notice);
    problems.find(|problem| !is_known(&problem.what)).map(|problem| problem.what.clone())
}

fn judge_shards(shards: &[Shard], up: &BTreeSet<u64>, replicas: usize) -> Option<String> {
    // A new cluster has its first shard soon after its first store.
    let none = shards.is_empty().then(|| "no shard is known yet".into());
    none.or_else(|| shards.iter().find_map(|shard| judge_shard(shard, up, replicas)))
}

fn judge_shard(shard: &Shard, up: &BTreeSet<u64>, replicas: usize) -> Option<String> {
    let id = shard.shard_id;
    let leaders = shard.replicas.iter().filter(|replica| replica.role == ReplicaRole::Leader).count();
    let stores: BTreeSet<u64> = shard.replicas.iter().map(|replica| replica.store_id).collect();
    if shard.replicas.iter().any(|replica| replica.learner) {
        return Some(format!("shard {id} has a learner"));
    }
    if stores.len() != replicas || shard.replicas.len() != replicas || !stores.is_subset(up) {
        return Some(format!("shard {id} has replicas on {stores:?}; in use are {up:?}"));
    }
    (leaders != 1).then(|| format!("shard {id} has {leaders} leaders"))
}

fn judge_shares(shards: &[Shard], up: &BTreeSet<u64>, even: f64) -> Option<String> {
    let mut counts: BTreeMap<u64, (f64, f64)> = up.iter().map(|store| (*store, (0.0, 0.0))).collect();
    for replica in shards.iter().flat_map(|shard| &shard.replicas) {
        let (held, led) = counts.get_mut(&replica.store_id)?;
        *held += 1.0;
        *led += f64::from(u8::from(replica.role == ReplicaRole::Leader));
    }
    let stores = counts.len().max(1) as f64;
    let (held, led) = counts.values().fold((0.0, 0.0), |sum, count| (sum.0 + count.0, sum.1 + count.1));
    // A difference of one counts as even.
    let is_off = |count: f64, all: f64| (count - all / stores).abs() > (all / stores * even / 100.0).max(1.0);
    let off = counts.iter().find(|(_, count)| is_off(count.0, held) || is_off(count.1, led))?;
    Some(format!(
        "store {} has {} replicas and leads {}; the averages are {:.0} and {:.0}",
        off.0,
        off.1.0,
        off.1.1,
        held / stores,
        led / stores
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::cluster::Replica;

    #[test]
    fn fewer_replicas_than_wanted_excuse_no_other_risk() {
        let judge = |what: &str, replicas| {
            let problem = serde_json::json!({ "severity": "risk", "what": what, "under-way": "", "remedy": "" });
            let health = serde_json::json!({
                "healthy": false, "stores": 3, "stores-silent": 0, "shards": 1, "shards-unavailable": 0, "shards-leaderless": 0,
                "shards-short": 1, "replicas": 5, "problems": [problem],
            });
            judge_health(serde_json::from_value(health).unwrap(), replicas).is_some()
        };
        let short = "1 of 1 shards have fewer than 5 replicas in service";
        assert_eq!([judge(short, 3), judge(short, 5), judge("node2 does not answer", 3)], [false, true, true]);
    }

    #[test]
    fn a_cluster_without_shards_is_not_whole() {
        let role = |store| if store == 1 { ReplicaRole::Leader } else { ReplicaRole::Follower };
        let replica = |store_id| Replica { store_id, role: role(store_id), ..Replica::default() };
        let shard = Shard { shard_id: 1, replicas: [1, 2, 3].map(replica).into(), ..Shard::default() };
        let up = BTreeSet::from([1, 2, 3]);
        assert_eq!(judge_shards(&[shard], &up, 3), None);
        assert_eq!(judge_shards(&[], &up, 3), Some("no shard is known yet".into()));
    }
}
