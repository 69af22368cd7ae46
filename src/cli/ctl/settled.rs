//! `ctl settled`: waits until the cluster is healthy, fully replicated, balanced and free of moves, and reports how
//! long that took.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::de::DeserializeOwned;
use serde_json::json;

use super::{
    End,
    operate::refused,
    waiting::{Progress, Unseen, look as get},
};
use crate::{
    api::{
        cluster::{ReplicaRole, Shard, Shards, Store, StoreState, Stores},
        operators::Operators,
        settings::Settings,
        status::{Problem, Severity, Status},
    },
    cli::out,
    client::denials::Denials,
    config::ZONE_LABEL,
    env::Env,
    health::REDUNDANT,
    types::Instant,
    wire::ProblemCode,
};

/// The interval at which the cluster's state is polled.
const PAUSE: Duration = Duration::from_millis(500);
/// Two disks count as equal if their capacities differ by at most the capacity divided by this value.
const LIKE_CAPACITY_PART: u64 = 50;

/// The conditions that a cluster must meet to count as settled.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    /// The required number of voters per shard, or `None` to use the cluster's setting.
    pub replicas: Option<usize>,
    /// The required number of stores that are up, if any.
    pub stores: Option<u64>,
    /// How far a store's replica or leader count may deviate from the average, in percent.
    pub even: f64,
    /// The length of the quiet period, during which nothing may move.
    pub calm: Duration,
    /// How long to wait for the quiet period to begin.
    pub patience: Duration,
}

/// The result of one poll of the cluster.
struct Look {
    shards: usize,
    stores: usize,
    /// The number of operators that Prophet's leader has started.
    begun: u64,
    /// A description of the first unmet condition, or `None` if all are met.
    wrong: Option<String>,
}

/// The start of the current quiet period, with the operator and shard counts at that time.
struct Calm {
    since: Instant,
    begun: u64,
    shards: usize,
}

pub(super) async fn settled<E: Env>(env: &E, nodes: &[String], demand: Demand) -> End {
    let began = env.now();
    let mut progress = Progress::new(began);
    let mut calm = None;
    let mut denials = Denials::default();
    loop {
        let now = env.now();
        let looked = look(env, nodes, demand).await;
        let is_final = denials.are_final(env, nodes, looked.as_ref().is_err_and(|unseen| unseen.is_denied)).await;
        let wrong = match looked {
            Err(Unseen { why, .. }) if is_final => return refused(&why),
            Ok(Look { wrong: Some(why), .. }) | Err(Unseen { why, .. }) => Some(why),
            Ok(look) => {
                let calm = calm.get_or_insert(Calm { since: now, begun: look.begun, shards: look.shards });
                // Merges do not run as operators, so detect them by a drop in the shard count.
                if look.begun != calm.begun || look.shards < calm.shards {
                    Some("something moved".into())
                } else if now.since(calm.since) >= demand.calm {
                    report(&look, calm.since.since(began), now.since(calm.since));
                    return End::Done;
                } else {
                    progress.report(now, &format!("all is well, and nothing may move for {:?}", demand.calm));
                    None
                }
            }
        };
        if let Some(why) = wrong {
            calm = None;
            if now.since(began) > demand.patience {
                return refused(&format!("not settled after {:?}: {why}", demand.patience));
            }
            progress.report(now, &why);
        }
        env.sleep(PAUSE).await;
    }
}

fn report(Look { shards, stores, begun, .. }: &Look, took: Duration, calm: Duration) {
    let count = |count: &usize, noun: &str| format!("{count} {noun}{}", if *count == 1 { "" } else { "s" });
    let calm = if calm.is_zero() { String::new() } else { format!("; then nothing moved for {calm:.0?}") };
    let message = format!(
        "{} on {}, fully replicated and balanced after {:.1}s{calm}",
        count(shards, "shard"),
        count(stores, "store"),
        took.as_secs_f64()
    );
    out::result(
        &message,
        json!({ "shards": shards, "stores": stores, "operators": begun, "seconds": took.as_secs_f64() }),
    );
}

async fn look<E: Env>(env: &E, nodes: &[String], demand: Demand) -> Result<Look, Unseen> {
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
    // Report health problems first, since they explain most of the other unmet conditions.
    let wrong = others.or_else(|| judge_health(health, replicas)).or(replicated).or(busy);
    let wishes = Wishes::of(&get(env, nodes, "/config").await?);
    let in_use: Vec<&Store> = stores.stores.iter().filter(|store| up.contains(&store.store_id)).collect();
    let wrong = wrong.or_else(|| judge_shares(&shards, &in_use, &wishes, demand.even));
    Ok(Look { shards: shards.len(), stores: up.len(), begun: operators.total, wrong })
}

/// Returns the number of replicas to wait for: `wanted`, reduced to the number of stores, but not below the number
/// needed to survive a failure.
fn attainable(wanted: usize, stores: usize) -> usize {
    wanted.min(stores.max(REDUNDANT))
}

/// Returns the first health problem that is more than a notice. Under-replication is ignored if the administrator asked
/// for fewer `replicas` than the cluster wants, and has thus accepted that risk.
fn judge_health(health: Status, replicas: usize) -> Option<String> {
    let is_known = |problem: &Problem| replicas < health.replicas && problem.is(ProblemCode::FewReplicas);
    let mut problems = health.problems.iter().filter(|problem| problem.severity != Severity::Notice);
    problems.find(|problem| !is_known(problem)).map(|problem| problem.what.clone())
}

fn judge_shards(shards: &[Shard], up: &BTreeSet<u64>, replicas: usize) -> Option<String> {
    // A new cluster creates its first shard shortly after its first store, so an empty list is not settled.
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
        return Some(format!("shard {id} has replicas on the stores {stores:?}, and needs {replicas} among {up:?}"));
    }
    (leaders != 1).then(|| format!("shard {id} has {leaders} leaders"))
}

/// The cluster settings that deliberately make the distribution of replicas or leaders uneven.
#[derive(Default)]
struct Wishes {
    location_labels: Vec<String>,
    avoid_leaders: Vec<String>,
    prefer_leaders: Vec<(String, String)>,
    /// The values of `high-space-ratio` and `low-space-ratio`.
    space_ratios: Vec<f64>,
}

impl Wishes {
    fn of(settings: &Settings) -> Wishes {
        fn value<T: DeserializeOwned>(settings: &Settings, name: &str) -> Option<T> {
            serde_json::from_str(&settings.settings.iter().find(|setting| setting.key.ends_with(name))?.value).ok()
        }
        Wishes {
            location_labels: value(settings, "location-labels").unwrap_or_default(),
            avoid_leaders: value(settings, "avoid-leaders").unwrap_or_default(),
            prefer_leaders: value(settings, "prefer-leaders").unwrap_or_default(),
            space_ratios: ["high-space-ratio", "low-space-ratio"]
                .iter()
                .filter_map(|name| value(settings, name))
                .collect(),
        }
    }

    /// Returns how many of the space ratios the store's disk usage exceeds.
    fn fullness(&self, store: &Store) -> usize {
        let used = store.capacity.saturating_sub(store.available) as f64;
        self.space_ratios.iter().filter(|ratio| used > **ratio * store.capacity as f64).count()
    }

    /// Groups `stores` by similar disk capacity, since Prophet fills stores in proportion to capacity. A store that
    /// exceeds more space ratios than the emptiest of `all` holds only what fits, and is left out.
    fn by_disk<'a>(&self, stores: &[&'a Store], all: &[&Store]) -> Vec<Vec<&'a Store>> {
        let least = all.iter().map(|store| self.fullness(store)).min();
        let mut stores = Vec::from_iter(stores.iter().copied().filter(|store| Some(self.fullness(store)) == least));
        stores.sort_by_key(|store| store.capacity);
        let groups = stores.chunk_by(|one, next| next.capacity - one.capacity <= one.capacity / LIKE_CAPACITY_PART);
        groups.map(<[_]>::to_vec).collect()
    }

    /// Returns the groups of stores that should hold equal numbers of replicas. Each zone gets its share of replicas
    /// regardless of its number of stores and their disks, so unequal zones are compared separately.
    fn holders<'a>(&self, stores: &[&'a Store]) -> Vec<Vec<&'a Store>> {
        let mut zones: BTreeMap<_, Vec<&Store>> = BTreeMap::new();
        let by_default = stores.iter().all(|store| store.labels.iter().any(|(name, _)| name == ZONE_LABEL));
        let label = self.location_labels.first().map(String::as_str).or(by_default.then_some(ZONE_LABEL));
        for store in stores {
            let zone = store.labels.iter().find(|(name, _)| label == Some(name));
            zones.entry(zone).or_default().push(store);
        }
        let sizes: BTreeSet<usize> = zones.values().map(Vec::len).collect();
        if sizes.len() == 1 && self.by_disk(stores, stores).first().is_some_and(|alike| alike.len() == stores.len()) {
            return vec![stores.to_vec()];
        }
        zones.values().flat_map(|zone| self.by_disk(zone, stores)).collect()
    }

    /// Returns the stores that should have equal numbers of leaders: those that the leader settings rank highest.
    fn leaders<'a>(&self, stores: &[&'a Store]) -> Vec<&'a Store> {
        let dislike = |store: &Store| {
            let is_preferred = self.prefer_leaders.iter().all(|label| store.labels.contains(label));
            (self.avoid_leaders.contains(&store.name), !is_preferred)
        };
        let least = stores.iter().map(|store| dislike(store)).min();
        stores.iter().copied().filter(|store| Some(dislike(store)) == least).collect()
    }
}

/// Describes the first store whose replica or leader count is more than `even` percent off the average of its group.
fn judge_shares(shards: &[Shard], stores: &[&Store], wishes: &Wishes, even: f64) -> Option<String> {
    let (mut held, mut led) = (BTreeMap::new(), BTreeMap::new());
    for replica in shards.iter().flat_map(|shard| &shard.replicas) {
        *held.entry(replica.store_id).or_default() += 1.0;
        *led.entry(replica.store_id).or_default() += f64::from(u8::from(replica.role == ReplicaRole::Leader));
    }
    let judge = |group: &[&Store], counts: &BTreeMap<u64, f64>, what: &str| {
        let count = |store: &&Store| counts.get(&store.store_id).copied().unwrap_or_default();
        let average = group.iter().map(count).sum::<f64>() / group.len() as f64;
        // Always tolerate a difference of one.
        let off = group.iter().find(|store| (count(store) - average).abs() > (average * even / 100.0).max(1.0))?;
        Some(format!("store {} has {} {what}; the average of its peers is {average:.0}", off.store_id, count(off)))
    };
    let replicas = wishes.holders(stores).iter().find_map(|group| judge(group, &held, "replicas"));
    // Compare leader counts by disk too, since a store with a small or full disk has fewer replicas that could lead.
    replicas.or_else(|| {
        wishes.by_disk(&wishes.leaders(stores), stores).iter().find_map(|group| judge(group, &led, "leaders"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::cluster::Replica;

    #[test]
    fn fewer_replicas_than_wanted_excuse_no_other_risk() {
        let judge = |code: &str, replicas| {
            let problem =
                serde_json::json!({ "code": code, "severity": "risk", "what": "", "under-way": "", "remedy": "" });
            let health = serde_json::json!({
                "healthy": false, "stores": 3, "stores-silent": 0, "shards": 1, "shards-unavailable": 0, "shards-leaderless": 0,
                "shards-short": 1, "replicas": 5, "problems": [problem],
            });
            judge_health(serde_json::from_value(health).unwrap(), replicas).is_some()
        };
        let short = ProblemCode::FewReplicas.into();
        assert_eq!([judge(short, 3), judge(short, 5), judge("another-risk", 3)], [false, true, true]);
    }

    #[test]
    fn shares_are_even_only_among_equals() {
        let stores = [(1, "a"), (2, "b"), (3, "c"), (4, "c")].map(|(id, zone)| {
            let store = serde_json::json!({
                "store-id": id, "name": format!("node{id}"), "raft-address": "", "client-address": "",
                "labels": [["zone", zone]], "capacity": 1, "available": 1, "shard-count": 0, "leader-count": 0,
                "state": "up", "last-heartbeat-ms-ago": 0,
            });
            serde_json::from_value::<Store>(store).unwrap()
        });
        let shards = Vec::from_iter((0..12).map(|nth| {
            let role = |store| if store == 1 + nth % 2 { ReplicaRole::Leader } else { ReplicaRole::Follower };
            let replica = |store_id| Replica { store_id, role: role(store_id), ..Replica::default() };
            Shard { replicas: [1, 2, 3 + nth % 2].map(replica).into(), ..Shard::default() }
        }));
        let spacious = Wishes { space_ratios: vec![0.7, 0.8], ..Wishes::default() };
        for (capacity, available) in [(2, 2), (1, 0)] {
            let mut stores = stores.clone();
            stores[..2].iter_mut().for_each(|store| (store.capacity, store.available) = (capacity, available));
            assert_eq!(judge_shares(&shards, &stores.each_ref(), &spacious, 10.0), None);
        }
        let judge = |wishes: &Wishes| judge_shares(&shards, &stores.each_ref(), wishes, 10.0).unwrap_or_default();
        let mut wishes = Wishes { location_labels: vec!["rack".into()], ..Wishes::default() };
        assert!(judge(&wishes).starts_with("store 1 has 12 replicas"));
        wishes.location_labels.clear();
        assert!(judge(&wishes).starts_with("store 1 has 6 leaders"));
        wishes.location_labels = vec!["zone".into()];
        assert!(judge(&wishes).starts_with("store 1 has 6 leaders"));
        wishes.avoid_leaders = vec!["node3".into(), "node4".into()];
        assert_eq!(judge(&wishes), "");
        (wishes.avoid_leaders, wishes.prefer_leaders) = (Vec::new(), vec![("zone".into(), "a".into())]);
        assert_eq!(judge(&wishes), "");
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
