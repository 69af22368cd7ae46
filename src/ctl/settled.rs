//! `ctl settled`: waits until the cluster is healthy, fully replicated, balanced and free of moves, and reports how
//! long that took.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use matrixkv_base::{config::ZONE_LABEL, types::Instant, wire::ProblemCode};
use matrixkv_client::{
    api::{
        cluster::{ReplicaRole, Shard, Shards, Store, StoreState, Stores},
        operators::Operators,
        settings::Settings,
        status::{Problem, Severity, Status},
    },
    denials::AuthFailureTracker,
};
use matrixkv_core::health::REDUNDANT_VOTERS_MIN;
use matrixkv_env::Platform;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{
    CommandStatus,
    operate::report_error,
    waiting::{FetchError, ProgressReporter, fetch_json as get},
};
use crate::out;

const CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Two disks count as equal in size if their capacities differ by at most the smaller one divided by this value.
const CAPACITY_TOLERANCE_DIVISOR: u64 = 50;

/// The conditions that `ctl settled` waits for: the cluster is fully replicated and balanced, and no replica is moving.
#[derive(Clone, Copy, Debug)]
pub(super) struct SettledClusterCriteria {
    /// The required number of voters per shard, or `None` to use the cluster's setting.
    pub replicas_per_shard: Option<usize>,
    /// The exact number of stores that must be up, or `None` to accept any number.
    pub required_up_stores: Option<u64>,
    /// How far a store's replica or leader count may deviate from the average, in percent.
    pub tolerance_percent: f64,
    /// How long no replica may move before the cluster counts as settled.
    pub quiet_period: Duration,
    /// How long to wait for the cluster to settle. The `quiet_period`, in which no replica may move, has to begin
    /// within this time.
    pub timeout: Duration,
}

/// The result of one poll of the cluster.
struct ClusterSample {
    shard_count: usize,
    up_store_count: usize,
    /// The number of operators that Prophet's leader has started.
    operators_started: u64,
    /// A description of the first unmet condition, or `None` if all are met.
    unmet_condition: Option<String>,
}

/// The start of the current period in which no replica has moved, with the operator and shard counts at that time.
struct PeriodWithoutReplicaMoves {
    since: Instant,
    operators_started: u64,
    shard_count: usize,
}

pub(super) async fn wait_until_settled(
    env: &Platform,
    nodes: &[String],
    criteria: SettledClusterCriteria,
) -> CommandStatus {
    let began = env.now();
    let mut progress = ProgressReporter::new(began);
    let mut quiet = None;
    let mut denials = AuthFailureTracker::default();
    loop {
        let now = env.now();
        let sampled = sample_cluster(env, nodes, criteria).await;
        let is_final = denials.is_permanent(env, nodes, sampled.as_ref().is_err_and(|error| error.is_denied)).await;
        let problem = match sampled {
            Err(FetchError { message, .. }) if is_final => return report_error(&message),
            Ok(ClusterSample { unmet_condition: Some(message), .. }) | Err(FetchError { message, .. }) => Some(message),
            Ok(sample) => {
                let quiet = quiet.get_or_insert(PeriodWithoutReplicaMoves {
                    since: now,
                    operators_started: sample.operators_started,
                    shard_count: sample.shard_count,
                });
                // A new operator or a merge ends the quiet period. Merges do not run as operators, so detect them by a
                // drop in the shard count.
                if sample.operators_started != quiet.operators_started || sample.shard_count < quiet.shard_count {
                    Some("something moved".into())
                } else if now.since(quiet.since) >= criteria.quiet_period {
                    print_settled_summary(&sample, quiet.since.since(began), now.since(quiet.since));
                    return CommandStatus::Done;
                } else {
                    progress.report(now, &format!("all is well, and nothing may move for {:?}", criteria.quiet_period));
                    None
                }
            }
        };
        if let Some(reason) = problem {
            quiet = None;
            if now.since(began) > criteria.timeout {
                return report_error(&format!("not settled after {:?}: {reason}", criteria.timeout));
            }
            progress.report(now, &reason);
        }
        env.sleep(CLUSTER_POLL_INTERVAL).await;
    }
}

fn print_settled_summary(
    ClusterSample { shard_count: shards, up_store_count: stores, operators_started, .. }: &ClusterSample,
    elapsed: Duration,
    quiet: Duration,
) {
    let count = |count: &usize, noun: &str| format!("{count} {noun}{}", if *count == 1 { "" } else { "s" });
    let quiet = if quiet.is_zero() { String::new() } else { format!("; then nothing moved for {quiet:.0?}") };
    let message = format!(
        "{} on {}, fully replicated and balanced after {:.1}s{quiet}",
        count(shards, "shard"),
        count(stores, "store"),
        elapsed.as_secs_f64()
    );
    out::print_result(
        &message,
        json!({ "shards": shards, "stores": stores, "operators": operators_started, "seconds": elapsed.as_secs_f64() }),
    );
}

async fn sample_cluster(
    env: &Platform,
    nodes: &[String],
    criteria: SettledClusterCriteria,
) -> Result<ClusterSample, FetchError> {
    let shards: Shards = get(env, nodes, "/shards").await?;
    let stores: Stores = get(env, nodes, "/stores").await?;
    let operators: Operators = get(env, nodes, "/operators").await?;
    let shards = shards.shards.unwrap_or_default();
    let up: BTreeSet<u64> =
        stores.stores.iter().filter(|store| store.state == StoreState::Up).map(|store| store.store_id).collect();
    let health: Status = get(env, nodes, "/status").await?;
    let replicas = criteria.replicas_per_shard.unwrap_or_else(|| attainable_replicas(health.replicas, up.len()));
    let replicated = why_shards_unsettled(&shards, &up, replicas);
    let running = operators.running.len();
    let busy = (running > 0).then(|| format!("{running} operators are under way"));
    let wrong_store_count = criteria.required_up_stores.filter(|wanted| *wanted != up.len() as u64);
    let wrong_store_count = wrong_store_count.map(|wanted| format!("{} stores are in use, not {wanted}", up.len()));
    // Report health problems first, since they explain most of the other unmet conditions.
    let problem = wrong_store_count.or_else(|| why_unhealthy(health, replicas)).or(replicated).or(busy);
    let placement = PlacementSettings::from_settings(&get(env, nodes, "/config").await?);
    let in_use: Vec<&Store> = stores.stores.iter().filter(|store| up.contains(&store.store_id)).collect();
    let unmet_condition = problem.or_else(|| why_unbalanced(&shards, &in_use, &placement, criteria.tolerance_percent));
    Ok(ClusterSample {
        shard_count: shards.len(),
        up_store_count: up.len(),
        operators_started: operators.total,
        unmet_condition,
    })
}

/// Returns the number of replicas to wait for: `wanted`, reduced to the number of stores, but not below the number
/// needed to survive a failure.
fn attainable_replicas(wanted: usize, stores: usize) -> usize {
    wanted.min(stores.max(REDUNDANT_VOTERS_MIN))
}

/// Returns the first health problem that is more than a notice. Under-replication is ignored if the administrator asked
/// for fewer `replicas` than the cluster wants, and has thus accepted that risk.
fn why_unhealthy(health: Status, replicas: usize) -> Option<String> {
    let is_known = |problem: &Problem| replicas < health.replicas && problem.is(ProblemCode::FewReplicas);
    let mut problems = health.problems.iter().filter(|problem| problem.severity != Severity::Notice);
    problems.find(|problem| !is_known(problem)).map(|problem| problem.what.clone())
}

fn why_shards_unsettled(shards: &[Shard], up: &BTreeSet<u64>, replicas: usize) -> Option<String> {
    // A new cluster creates its first shard shortly after its first store, so an empty list is not settled.
    let none = shards.is_empty().then(|| "no shard is known yet".into());
    none.or_else(|| shards.iter().find_map(|shard| why_shard_unsettled(shard, up, replicas)))
}

fn why_shard_unsettled(shard: &Shard, up: &BTreeSet<u64>, replicas: usize) -> Option<String> {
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
struct PlacementSettings {
    location_labels: Vec<String>,
    avoid_leaders: Vec<String>,
    prefer_leaders: Vec<(String, String)>,
    /// The settings `high-space-ratio` and `low-space-ratio`, which affect where replicas are placed.
    disk_usage_thresholds: Vec<f64>,
}

impl PlacementSettings {
    fn from_settings(settings: &Settings) -> PlacementSettings {
        fn parse_setting<T: DeserializeOwned>(settings: &Settings, name: &str) -> Option<T> {
            serde_json::from_str(&settings.settings.iter().find(|setting| setting.key.ends_with(name))?.value).ok()
        }
        PlacementSettings {
            location_labels: parse_setting(settings, "location-labels").unwrap_or_default(),
            avoid_leaders: parse_setting(settings, "avoid-leaders").unwrap_or_default(),
            prefer_leaders: parse_setting(settings, "prefer-leaders").unwrap_or_default(),
            disk_usage_thresholds: ["high-space-ratio", "low-space-ratio"]
                .iter()
                .filter_map(|name| parse_setting(settings, name))
                .collect(),
        }
    }

    /// Returns how many of the thresholds `high-space-ratio` and `low-space-ratio` the store's disk usage exceeds.
    fn count_disk_thresholds_exceeded(&self, store: &Store) -> usize {
        let used = store.capacity.saturating_sub(store.available) as f64;
        self.disk_usage_thresholds.iter().filter(|ratio| used > **ratio * store.capacity as f64).count()
    }

    /// Groups `stores` by similar disk capacity, since Prophet fills stores in proportion to capacity. Omits each store
    /// whose disk usage exceeds `high-space-ratio` or `low-space-ratio` while some store in `all` is still below that
    /// ratio. What such a store holds is limited by its free space rather than by its capacity.
    fn group_by_capacity<'a>(&self, stores: &[&'a Store], all: &[&Store]) -> Vec<Vec<&'a Store>> {
        let least = all.iter().map(|store| self.count_disk_thresholds_exceeded(store)).min();
        let mut stores = Vec::from_iter(
            stores.iter().copied().filter(|store| Some(self.count_disk_thresholds_exceeded(store)) == least),
        );
        stores.sort_by_key(|store| store.capacity);
        let groups =
            stores.chunk_by(|one, next| next.capacity - one.capacity <= one.capacity / CAPACITY_TOLERANCE_DIVISOR);
        groups.map(<[_]>::to_vec).collect()
    }

    /// Returns the groups of stores that should hold equal numbers of replicas. Each zone gets its share of replicas
    /// regardless of its number of stores and their disks. So unless all zones are alike in both, stores are compared
    /// only within their zone.
    fn replica_balance_groups<'a>(&self, stores: &[&'a Store]) -> Vec<Vec<&'a Store>> {
        let mut zones: BTreeMap<_, Vec<&Store>> = BTreeMap::new();
        let by_default = stores.iter().all(|store| store.labels.iter().any(|(name, _)| name == ZONE_LABEL));
        let label = self.location_labels.first().map(String::as_str).or(by_default.then_some(ZONE_LABEL));
        for store in stores {
            let zone = store.labels.iter().find(|(name, _)| label == Some(name));
            zones.entry(zone).or_default().push(store);
        }
        let sizes: BTreeSet<usize> = zones.values().map(Vec::len).collect();
        if sizes.len() == 1
            && self.group_by_capacity(stores, stores).first().is_some_and(|alike| alike.len() == stores.len())
        {
            return vec![stores.to_vec()];
        }
        zones.values().flat_map(|zone| self.group_by_capacity(zone, stores)).collect()
    }

    /// Returns the stores that should have equal numbers of leaders: those that the settings `avoid-leaders` and
    /// `prefer-leaders` rank highest.
    fn preferred_leader_stores<'a>(&self, stores: &[&'a Store]) -> Vec<&'a Store> {
        let dislike = |store: &Store| {
            let is_preferred = self.prefer_leaders.iter().all(|label| store.labels.contains(label));
            (self.avoid_leaders.contains(&store.name), !is_preferred)
        };
        let least = stores.iter().map(|store| dislike(store)).min();
        stores.iter().copied().filter(|store| Some(dislike(store)) == least).collect()
    }
}

/// Describes the first store whose replica or leader count is more than `tolerance_percent` percent off the average of
/// comparable stores, such as those with similar disks.
fn why_unbalanced(
    shards: &[Shard],
    stores: &[&Store],
    placement: &PlacementSettings,
    tolerance_percent: f64,
) -> Option<String> {
    let mut held = BTreeMap::new();
    let mut led = BTreeMap::new();
    for replica in shards.iter().flat_map(|shard| &shard.replicas) {
        *held.entry(replica.store_id).or_default() += 1.0;
        *led.entry(replica.store_id).or_default() += f64::from(u8::from(replica.role == ReplicaRole::Leader));
    }
    let check = |group: &[&Store], counts: &BTreeMap<u64, f64>, what: &str| {
        let count = |store: &&Store| counts.get(&store.store_id).copied().unwrap_or_default();
        let average = group.iter().map(count).sum::<f64>() / group.len() as f64;
        // Tolerate a store's count differing from the average by one, even if that is more than `tolerance_percent` of
        // the average.
        let off = group
            .iter()
            .find(|store| (count(store) - average).abs() > (average * tolerance_percent / 100.0).max(1.0))?;
        Some(format!("store {} has {} {what}; the average of its peers is {average:.0}", off.store_id, count(off)))
    };
    let replicas = placement.replica_balance_groups(stores).iter().find_map(|group| check(group, &held, "replicas"));
    // Compare leader counts only among stores with similar disks, since a store with a small or full disk has fewer
    // replicas that could lead.
    replicas.or_else(|| {
        placement
            .group_by_capacity(&placement.preferred_leader_stores(stores), stores)
            .iter()
            .find_map(|group| check(group, &led, "leaders"))
    })
}

#[cfg(test)]
mod tests {
    use matrixkv_client::api::cluster::Replica;

    use super::*;

    #[test]
    fn a_lower_replica_target_ignores_only_under_replication() {
        let check = |code: &str, replicas| {
            let problem =
                serde_json::json!({ "code": code, "severity": "risk", "what": "", "under-way": "", "remedy": "" });
            let health = serde_json::json!({
                "healthy": false, "stores": 3, "stores-silent": 0, "shards": 1, "shards-unavailable": 0, "shards-leaderless": 0,
                "shards-short": 1, "replicas": 5, "problems": [problem],
            });
            why_unhealthy(serde_json::from_value(health).unwrap(), replicas).is_some()
        };
        let short = ProblemCode::FewReplicas.into();
        assert_eq!([check(short, 3), check(short, 5), check("another-risk", 3)], [false, true, true]);
    }

    #[test]
    fn balance_is_checked_only_among_comparable_stores() {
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
        let spacious = PlacementSettings { disk_usage_thresholds: vec![0.7, 0.8], ..PlacementSettings::default() };
        for (capacity, available) in [(2, 2), (1, 0)] {
            let mut stores = stores.clone();
            stores[..2].iter_mut().for_each(|store| (store.capacity, store.available) = (capacity, available));
            assert_eq!(why_unbalanced(&shards, &stores.each_ref(), &spacious, 10.0), None);
        }
        let check = |placement: &PlacementSettings| {
            why_unbalanced(&shards, &stores.each_ref(), placement, 10.0).unwrap_or_default()
        };
        let mut placement = PlacementSettings { location_labels: vec!["rack".into()], ..PlacementSettings::default() };
        assert!(check(&placement).starts_with("store 1 has 12 replicas"));
        placement.location_labels.clear();
        assert!(check(&placement).starts_with("store 1 has 6 leaders"));
        placement.location_labels = vec!["zone".into()];
        assert!(check(&placement).starts_with("store 1 has 6 leaders"));
        placement.avoid_leaders = vec!["node3".into(), "node4".into()];
        assert_eq!(check(&placement), "");
        (placement.avoid_leaders, placement.prefer_leaders) = (Vec::new(), vec![("zone".into(), "a".into())]);
        assert_eq!(check(&placement), "");
    }

    #[test]
    fn a_cluster_without_shards_is_not_settled() {
        let role = |store| if store == 1 { ReplicaRole::Leader } else { ReplicaRole::Follower };
        let replica = |store_id| Replica { store_id, role: role(store_id), ..Replica::default() };
        let shard = Shard { shard_id: 1, replicas: [1, 2, 3].map(replica).into(), ..Shard::default() };
        let up = BTreeSet::from([1, 2, 3]);
        assert_eq!(why_shards_unsettled(&[shard], &up, 3), None);
        assert_eq!(why_shards_unsettled(&[], &up, 3), Some("no shard is known yet".into()));
    }
}
