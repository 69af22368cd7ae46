//! Derives a diagnosis from a health poll: the health of the cluster, and which nodes can be stopped safely.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    CLOSED_CLUSTER_HELP, CLOSED_CLUSTER_PROBLEM, HealthPoll, MemberPollStatus, NodeResponsiveness, ObservedCluster,
    ObservedStore, PollResponse, ProphetLeaderStatus, ShardCounts, UnavailableReason, format_list,
    shards::ObservedShard,
};
use crate::{
    Rejection,
    config::ClusterSettings,
    types::{KeyRange, ShardId, ShardRoute, StoreId, abbreviate_key},
    wire::{
        DiskReport, Health, HotKey, LeaderlessReplica, LongHeldLock, Problem, ProblemCode, SelfReportedCondition,
        Severity, StoreInfo,
    },
};

/// Keys longer than this many bytes are abbreviated to their start and end in messages.
const UNABBREVIATED_KEY_BYTES_MAX: usize = 72;

/// The health of a cluster's nodes and shards, derived from the responses to a [`HealthPoll`].
pub struct Diagnosis {
    pub(super) poll: HealthPoll,
    pub(super) shards: BTreeMap<ShardId, ObservedShard>,
    long_held_locks: Vec<LongHeldLock>,
    /// Keys that receive most of the requests to a busy shard, hottest first.
    pub hot_keys: Vec<HotKey>,
    /// When the last backup completed, in Unix seconds, if Prophet reported one.
    pub last_backup_unix_secs: Option<u64>,
    /// The latest restore point of a continuous backup, in Unix seconds, if Prophet reported one.
    pub last_restore_point_unix_secs: Option<u64>,
    /// The orphaned ranges (rows kept from former replicas) of each store.
    pub orphaned_replicas: Vec<(StoreInfo, Vec<LeaderlessReplica>)>,
}

impl HealthPoll {
    /// Derives the health of the cluster from the nodes' responses to this health poll.
    pub fn diagnose(self) -> Diagnosis {
        Diagnosis {
            shards: self.shards(),
            poll: self,
            long_held_locks: Vec::new(),
            hot_keys: Vec::new(),
            last_backup_unix_secs: None,
            last_restore_point_unix_secs: None,
            orphaned_replicas: Vec::new(),
        }
    }
}

impl Diagnosis {
    /// Returns the stores to poll again, or none if no shard has a problem that may be transient. A healthy shard can
    /// look unhealthy to a poll that catches it in the middle of a leader transfer, a split or a merge.
    pub fn stores_to_repoll(&self) -> Vec<StoreInfo> {
        let has_report = |store: &StoreId| self.poll.store_report(*store).is_some();
        let may_be_transient =
            |observed: &ObservedShard| !observed.has_leader || observed.unhealthy_stores.iter().any(has_report);
        let stores = self.poll.stores.values().map(|(info, _)| info).filter(|info| has_report(&info.id));
        if self.shards.values().any(may_be_transient) { stores.cloned().collect() } else { Vec::new() }
    }

    /// Merges in the responses of a repeated health poll. A key range counts as unhealthy only if it was unhealthy in
    /// every poll. Ranges are compared rather than shard ids, because a split or a merge may have moved the keys in
    /// between.
    pub fn merge_repeated_poll(&mut self, responses: impl IntoIterator<Item = (StoreInfo, PollResponse)>) {
        self.poll.stores.extend(responses.into_iter().map(|(info, response)| (info.id, (info, response))));
        let is_healthy = |observed: &ObservedShard| observed.has_leader && observed.unhealthy_stores.is_empty();
        let unhealthy =
            self.shards.values().filter(|observed| !is_healthy(observed)).map(|observed| observed.shard.range.clone());
        let healthy = KeyRange::all().subtract(unhealthy.collect());
        // Use binary search: the healthy ranges are sorted, and there may be as many as there are shards.
        let was_healthy = |range: &KeyRange| {
            let before = healthy.partition_point(|healthy| healthy.start <= range.start);
            healthy[..before].last().is_some_and(|healthy| healthy.covers(range))
        };
        let shards = self.poll.shards();
        self.shards.retain(|_, observed| is_healthy(observed));
        self.shards.extend(shards.into_iter().filter(|(_, later)| !was_healthy(&later.shard.range)));
    }

    /// Records the locks that transactions have held for too long.
    pub fn add_long_held_locks(&mut self, locks: Vec<LongHeldLock>) {
        self.long_held_locks = locks;
    }

    /// Returns the cluster's health summary and its problems.
    pub fn health(&self) -> Health {
        let mut health = self.summarize_cluster().health_with_findings(self.poll.findings(&self.shards));
        // A node that is waiting for a restore talks to no other node. All other problems are symptoms of that
        // isolation and their advice would mislead, so report only the pending restore.
        if let Some(reason) = self
            .poll
            .node_reports()
            .iter()
            .find_map(|node| node.condition_message(SelfReportedCondition::RestorePending))
        {
            health.problems = vec![Problem {
                code: ProblemCode::RestoreWaits,
                severity: Severity::Outage,
                what: reason.into(),
                since_ms: None,
                under_way: String::new(),
                remedy: "see docs/snapshots.md".into(),
            }];
            return health;
        }
        if self.poll.settings.as_ref().is_some_and(|settings| settings.is_closed) {
            // Report only a notice, because setup scripts wait for a healthy cluster before they restore it.
            let first_notice = health.problems.partition_point(|problem| problem.severity != Severity::Notice);
            let closed = Problem {
                code: ProblemCode::Closed,
                severity: Severity::Notice,
                what: CLOSED_CLUSTER_PROBLEM.into(),
                since_ms: None,
                under_way: String::new(),
                remedy: CLOSED_CLUSTER_HELP.into(),
            };
            health.problems.insert(first_notice, closed);
        }
        if self.is_standalone() {
            health.problems.retain(|problem| problem.code != ProblemCode::FewReplicas);
            health.problems.push(Problem {
                code: ProblemCode::SinglePoint,
                severity: Severity::Notice,
                what: "this cluster is a single node, so its data have no second copy".into(),
                since_ms: None,
                under_way: String::new(),
                remedy: "make backups, or start three nodes with --host and --peers, see docs/deployment.md".into(),
            });
        }
        let last = health.problems.partition_point(|problem| problem.severity == Severity::Outage);
        health
            .problems
            .splice(last..last, self.long_held_locks_problem().into_iter().chain(self.orphaned_range_problems()));
        health.problems.extend(self.hot_keys.iter().map(hot_key_notice));
        health
    }

    fn is_standalone(&self) -> bool {
        self.poll.stores.len() == 1
            && self
                .poll
                .node_reports()
                .iter()
                .any(|node| node.condition_message(SelfReportedCondition::Standalone).is_some())
    }

    fn long_held_locks_problem(&self) -> Option<Problem> {
        let oldest = self.long_held_locks.iter().max_by_key(|lock| lock.age)?;
        let shards: BTreeSet<ShardId> = self.long_held_locks.iter().map(|lock| lock.shard).collect();
        let shards: Vec<_> = shards.iter().map(ShardId::to_string).collect();
        let shards = format_list(&shards);
        let store = oldest.txn_id.store;
        Some(Problem {
            code: ProblemCode::LongLocks,
            severity: Severity::Outage,
            what: format!("transactions have locked keys of {shards} for too long; {store} began the oldest"),
            since_ms: Some(oldest.age.as_millis() as u64),
            under_way: "the keys are released when the shard of each transaction's first key answers".into(),
            remedy: String::new(),
        })
    }

    /// Reports the orphaned ranges (rows kept from former replicas) whose keys no shard serves, since they may be the
    /// last copy. Other orphaned ranges are omitted, because most are deleted within seconds.
    fn orphaned_range_problems(&self) -> Vec<Problem> {
        let unserved = self.unavailable_shards();
        let served = self.shards.values().filter(|observed| !unserved.contains(&observed.shard.id));
        let unserved = KeyRange::all().subtract(served.map(|observed| observed.shard.range.clone()).collect());
        let mut problems = Vec::new();
        for (store, orphaned_ranges) in &self.orphaned_replicas {
            let kept = orphaned_ranges.iter().map(|orphaned_range| &orphaned_range.shard.range);
            let last_copies = kept.flat_map(|kept| unserved.iter().filter_map(|range| range.intersection(kept)));
            let ranges: Vec<_> = last_copies.map(|range| format!("{range:?}")).collect();
            if ranges.is_empty() {
                continue;
            }
            problems.push(Problem {
                code: ProblemCode::RowsKept,
                severity: Severity::Risk,
                what: format!(
                    "{} keeps rows of a former replica that may be the last copy of the keys {}",
                    store.full_name(),
                    format_list(&ranges)
                ),
                since_ms: None,
                under_way: "they stay until their shard serves again, or a recovery goes on with them".into(),
                remedy: "keep the data folder of that node, and keep it running; see docs/disasters.md".into(),
            });
        }
        problems
    }

    /// Returns the stores that did not respond to the health poll.
    pub fn unresponsive_stores(&self) -> impl Iterator<Item = StoreId> {
        self.poll.stores.keys().copied().filter(|store| !self.poll.has_responded(*store))
    }

    /// Returns the shards that have no leader or no quorum.
    pub fn unavailable_shards(&self) -> BTreeSet<ShardId> {
        self.shards
            .values()
            .filter(|observed| observed.unavailable_reason().is_some())
            .map(|observed| observed.shard.id)
            .collect()
    }

    /// Returns the reason why `shard` is unavailable, or `None` if it is available or unknown.
    pub fn unavailable_reason(&self, shard: ShardId) -> Option<UnavailableReason> {
        self.shards.get(&shard)?.unavailable_reason()
    }

    /// Corrects the leader in a route from Prophet or from a node's cache, using the results of the health poll. Such a
    /// route can be stale, because Prophet and the cache learn when a new leader is elected, but not when the old one
    /// steps down.
    pub fn fix_stale_leader(&self, route: &mut ShardRoute) {
        let Some(observed) = self.shards.get(&route.shard.id) else { return };
        let is_stale = self.poll.prophet_error.is_some()
            || route.leader.is_some_and(|leader| !self.poll.has_responded(leader.store));
        if observed.unavailable_reason().is_some() {
            route.leader = None;
        } else if let Some((leader, term)) = observed.leader_and_term.filter(|_| is_stale) {
            (route.leader, route.term) = (Some(leader), term);
        }
    }

    /// Returns the name and console HTTP address of each responding node, except the node with the store `own`.
    pub fn other_console_addresses(&self, own: StoreId) -> Vec<(&str, &str)> {
        let others =
            self.poll.node_reports().into_iter().filter(|node| node.store.as_ref().is_none_or(|store| store.id != own));
        others
            .filter_map(|node| {
                Some((node.name.as_str(), node.condition_message(SelfReportedCondition::ConsoleAddress)?))
            })
            .collect()
    }

    /// Returns the disk reports of the stores.
    pub fn disks(&self) -> impl Iterator<Item = &DiskReport> {
        self.poll.disk_reports.values()
    }

    /// Returns the stores that responded to the health poll but sent no disk report.
    pub fn stores_without_disk_report(&self) -> impl Iterator<Item = StoreId> {
        let is_unknown =
            |store: &StoreId| self.poll.has_responded(*store) && !self.poll.disk_reports.contains_key(store);
        self.poll.stores.keys().copied().filter(is_unknown)
    }

    /// Returns an error with the cause if Prophet's leader did not respond. The diagnosis may then be missing shards.
    pub fn require_prophet(&self) -> Result<(), Rejection> {
        self.poll
            .prophet_error
            .as_ref()
            .map_or(Ok(()), |reason| Err(Rejection(format!("Prophet does not answer: {reason}"))))
    }

    /// Whether `ctl recover` has ever recreated a shard that had lost its quorum.
    pub fn was_recovered_from_quorum_loss(&self) -> bool {
        self.shards.values().any(|observed| observed.shard.epoch.was_recovered_from_quorum_loss())
    }

    /// Returns the size in bytes of the keys and values of each shard whose leader responded.
    pub fn shard_sizes(&self) -> impl Iterator<Item = (ShardId, u64)> {
        self.shards.iter().filter_map(|(shard, observed)| Some((*shard, observed.size_bytes?)))
    }

    /// Returns the reasons why `node`, given by name or store id, must not be stopped now. The list is empty if
    /// stopping is safe. Returns `None` if there is no such node.
    pub fn stop_blockers(&self, node: &str) -> Option<Vec<String>> {
        let store_id = node.trim_prefix("store-").parse().ok().map(StoreId);
        let stores = || self.poll.stores.values().map(|(info, _)| info);
        let name_by_id = stores().find(|info| Some(info.id) == store_id).map(|info| info.name.as_str());
        let name = if stores().any(|info| info.name == node) { node } else { name_by_id.unwrap_or(node) };
        let own_stores: Vec<StoreId> = stores().filter(|info| info.name == name).map(|info| info.id).collect();
        let is_member = self.poll.prophet_members.iter().any(|(member, ..)| member.name == name);
        if own_stores.is_empty() && !is_member {
            return None;
        }
        let mut blockers = Vec::new();
        let dependent_shards =
            self.shards.values().filter(|observed| !observed.keeps_quorum_without(&own_stores, &self.poll));
        let dependent_shards: Vec<_> = dependent_shards.map(|observed| observed.shard.id.to_string()).collect();
        if !dependent_shards.is_empty() {
            blockers.push(format!(
                "without {name}, too few replicas are in service and connected of {}",
                format_list(&dependent_shards)
            ));
        }
        let degraded_shards =
            self.shards.values().filter(|observed| observed.may_need_stores_for_repair(&own_stores, &self.poll));
        let degraded_shards: Vec<_> = degraded_shards.map(|observed| observed.shard.id.to_string()).collect();
        if dependent_shards.is_empty() && !degraded_shards.is_empty() {
            blockers.push(format!(
                "{name} may get a replica that is missing, and is needed then by {}",
                format_list(&degraded_shards)
            ));
        }
        let others = self.poll.prophet_members.iter();
        let others =
            others.filter(|(member, status, _)| member.name != name && *status == MemberPollStatus::Participating);
        // The remaining members must reach each other to elect a leader. Prophet's followers exchange no messages that
        // would show this, so use the connectivity between the stores on their nodes instead.
        let others =
            others.filter_map(|(member, ..)| stores().find(|info| info.node == member.node)).map(|info| info.id);
        let remaining = self.poll.best_candidate_vote_count(&others.collect::<Vec<_>>(), false);
        let member_count = self.poll.prophet_members.len();
        if is_member && 2 * remaining <= member_count {
            blockers.push(format!(
                "without {name}, Prophet has {remaining} of its {member_count} members, and needs most of them"
            ));
        }
        // A node that is shutting down still responds, so the quorum checks above count it as available. List its
        // shutdown as a separate reason not to stop another node.
        let leaving = self
            .poll
            .node_reports()
            .into_iter()
            .filter(|other| other.condition_message(SelfReportedCondition::ShuttingDown).is_some());
        blockers
            .extend(leaving.filter(|other| other.name != name).map(|other| format!("{} is shutting down", other.name)));
        Some(blockers)
    }

    /// Summarises the health poll: the state of each store and Prophet member, and the number of shards with each kind
    /// of problem.
    fn summarize_cluster(&self) -> ObservedCluster {
        let HealthPoll { prophet_leader: leader, settings, .. } = &self.poll;
        let mut shards = ShardCounts::new(settings.as_ref().map_or(0, |settings| settings.max_replicas));
        let mut replicas: BTreeMap<StoreId, u64> = BTreeMap::new();
        for ObservedShard { shard, has_leader, unhealthy_stores, failed_stores, .. } in self.shards.values() {
            let runs = |store| !failed_stores.contains(&store);
            let follows = |store| !unhealthy_stores.contains(&store);
            shards.count_shard_by_replica_health(
                shard,
                *has_leader,
                |peer| runs(peer.store),
                |peer| follows(peer.store),
            );
            shard.peers.iter().for_each(|peer| *replicas.entry(peer.store).or_default() += 1);
        }
        let stores = self.poll.stores.iter().map(|(id, (info, _))| {
            let health_report = self.poll.store_report(*id);
            let silence = info.heartbeat_age_ms.map(Duration::from_millis);
            let available = health_report
                .and_then(|health_report| health_report.available_disk_bytes)
                .unwrap_or(info.available_disk_bytes.max(1));
            let store = ObservedStore {
                info: StoreInfo { available_disk_bytes: available, ..info.clone() },
                responsiveness: if self.poll.has_responded(*id) {
                    NodeResponsiveness::Responsive
                } else {
                    NodeResponsiveness::Unresponsive(silence)
                },
                replica_count: replicas.get(id).copied().unwrap_or_default(),
                quarantined_replica_count: health_report
                    .map_or(0, |health_report| health_report.quarantined_shards.len()),
            };
            (*id, store)
        });
        let members = self.poll.prophet_members.iter().map(|(member, status, silence)| {
            // A node that restarted with an empty data directory responds under the name of its former Prophet member.
            // That member is lost, so the response must not count for it.
            let is_successor = |(_, response): &(_, PollResponse)| {
                matches!(response, PollResponse::Report(node) if node.name == member.name && node.node != member.node)
            };
            let is_replaced = matches!(leader, ProphetLeaderStatus::Unresponsive(_)) && self.poll.stores.values().any(is_successor);
            let is_unresponsive = *status == MemberPollStatus::NoResponse || is_replaced;
            (member.name.clone(), if is_unresponsive { NodeResponsiveness::Unresponsive(*silence) } else { NodeResponsiveness::Responsive })
        });
        let store_down_time_max =
            settings.as_ref().map(ClusterSettings::down_time_before_replacement).unwrap_or_default();
        ObservedCluster {
            prophet_leader: leader.clone(),
            stores: stores.collect(),
            members: members.collect(),
            shards,
            store_down_time_max,
        }
    }
}

fn hot_key_notice(HotKey { key, shard, per_second }: &HotKey) -> Problem {
    // Escape the key, so that it cannot inject control sequences into a terminal.
    let name = match str::from_utf8(key) {
        Ok(text) if text.len() <= UNABBREVIATED_KEY_BYTES_MAX => format!("{text:?}"),
        _ => format!("\"{}\"", abbreviate_key(key)),
    };
    Problem {
        code: ProblemCode::HotKey,
        severity: Severity::Notice,
        what: format!("the key {name} is hot: it gets about {per_second} requests a second, most of those to {shard}"),
        since_ms: None,
        under_way: "nothing, since no split can spread the requests for one key".into(),
        remedy: "if it is slow, let clients spread its value over several keys, or watch it instead of polling".into(),
    }
}
