//! Diagnoses a cluster for administrators. Lists the problems, most urgent first, each with its duration, what the
//! cluster is doing about it, and what the administrator must do.
//!
//! The node that receives the request polls all other nodes ([`HealthPoll`]), because heartbeats are too stale to
//! decide whether a node can be stopped safely. `ctl status`, `ctl settled`, the shard list, the console and the
//! metrics all show this diagnosis.

mod diagnosis;
mod disks;
mod nodes;
mod outage_log;
mod placement;
mod poll;
mod rejoin;
mod shards;
mod upgrade;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use self::{
    diagnosis::Diagnosis,
    outage_log::OutageLog,
    poll::{HealthPoll, MemberPollStatus, PollResponse},
    shards::UnavailableReason,
};
use crate::{
    types::{Peer, Shard, ShardId, StoreId},
    wire::{Health, Problem, ProblemCode, Severity, StoreInfo, StoreState},
};

/// Maximum number of names that a message lists before it summarises the rest.
const LISTED_NAMES_MAX: usize = 5;

/// Minimum number of voters that a raft group needs to tolerate the loss of one.
pub const REDUNDANT_VOTERS_MIN: usize = 3;

/// Advice shown when several nodes have each bootstrapped their own cluster.
pub const MULTIPLE_CLUSTERS_HELP: &str = "clusters never merge. Choose the one that stays, and `matrixkv ctl backup` each other \
    one. Then stop its nodes, move their data folders away and start them again, so that they join. `matrixkv ctl \
    restore` brings their keys over, see docs/reference/configuration.md";

/// The reason that a cluster gives for serving no client, if it was founded with `await-restore`.
pub const CLOSED_CLUSTER_PROBLEM: &str =
    "the cluster is closed to clients until it is restored, since it was started with await-restore";

/// Advice shown with [`CLOSED_CLUSTER_PROBLEM`].
pub const CLOSED_CLUSTER_HELP: &str =
    "complete a `matrixkv ctl restore`, or run `matrixkv ctl open` to serve the keys that the cluster has now";

/// Advice shown when nodes ignore each other's messages.
pub const IGNORED_NODE_HELP: &str =
    "if it lasts, stop the node that runs on a copy or was given up, and keep its folder; see docs/reference/copies.md";

/// The text that health reports show while Prophet has no leader that could start repairs.
const NO_REPAIRS_MESSAGE: &str = "nothing is repaired until Prophet has a leader that knows the cluster";

/// Whether a node is responding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeResponsiveness {
    /// The node responds.
    Responsive,
    /// The node does not respond. Holds the time since its last response, if known.
    Unresponsive(Option<Duration>),
}

/// The observed state of a store that has not been removed.
pub struct ObservedStore {
    /// The store's last report, with the state that Prophet has assigned to it.
    pub info: StoreInfo,
    /// Whether the store is responding.
    pub responsiveness: NodeResponsiveness,
    /// The number of replicas assigned to the store.
    pub replica_count: u64,
    /// The number of quarantined replicas on the store.
    pub quarantined_replica_count: usize,
}

/// The observed status of Prophet's leader.
#[derive(Clone)]
pub enum ProphetLeaderStatus {
    /// The leader is active and repairs shards.
    Active {
        /// The number of replica repairs that Prophet is currently running.
        repairs: u64,
        /// The first shard that cannot be repaired now, with the reason.
        blocked: Option<(ShardId, String)>,
    },
    /// The leader is newly elected, and is waiting for heartbeats.
    WarmingUp,
    /// No Prophet leader responds. Holds the time since one last responded, if known.
    Unresponsive(Option<Duration>),
}

/// The state of a cluster as observed by one of its nodes.
pub struct ObservedCluster {
    /// The status of Prophet's leader.
    pub prophet_leader: ProphetLeaderStatus,
    /// All stores that have not been removed.
    pub stores: BTreeMap<StoreId, ObservedStore>,
    /// The name of each voter in Prophet's group, and whether it is responding.
    pub members: Vec<(String, NodeResponsiveness)>,
    /// The number of shards with each kind of problem.
    pub shards: ShardCounts,
    /// How long a store may be unresponsive before its replicas are replaced (`max-container-down-time`).
    pub store_down_time_max: Duration,
}

/// The connection errors and other problems found by a [`HealthPoll`], which queries all nodes directly. Prophet cannot
/// detect these from heartbeats.
#[derive(Default)]
struct HealthPollFindings {
    /// The connection error for each store that does not respond.
    connection_errors: BTreeMap<StoreId, String>,
    /// Stores whose node now runs with a new data directory that has not registered as a store yet.
    stores_with_new_data_dir: BTreeSet<StoreId>,
    /// The reason why Prophet does not respond.
    prophet_error: Option<String>,
    /// The problems that only the nodes' own health reports reveal, such as broken links, corrupt files and expiring
    /// certificates.
    problems: Vec<Problem>,
}

/// A summary of the shards that have the same kind of problem.
#[derive(Default)]
struct AffectedShards {
    count: usize,
    /// The first affected shard, which messages give as an example.
    example_shard: Option<ShardId>,
    /// The stores on which any of the affected shards has a voter that is down or unhealthy.
    stores_with_unhealthy_voters: BTreeSet<StoreId>,
}

/// Counts of shards by kind of problem.
#[derive(Default)]
pub struct ShardCounts {
    /// The desired number of replicas per shard, or zero if unknown.
    wanted_replicas: usize,
    total: usize,
    /// Shards without a quorum of running voters.
    unavailable: AffectedShards,
    leaderless: AffectedShards,
    /// Available shards that have fewer healthy replicas than desired, or cannot tolerate another failure.
    under_replicated: AffectedShards,
}

impl ShardCounts {
    /// Creates empty counts for a cluster whose shards should each have `wanted_replicas` replicas.
    pub fn new(wanted_replicas: usize) -> ShardCounts {
        ShardCounts { wanted_replicas, ..ShardCounts::default() }
    }

    /// Counts one shard. `serves` returns whether a replica is healthy.
    pub fn count_shard(&mut self, shard: &Shard, has_leader: bool, serves: impl Fn(&Peer) -> bool) {
        self.count_shard_by_replica_health(shard, has_leader, serves, |_| true);
    }

    /// Counts one shard, distinguishing lagging replicas from failed ones. A replica for which `runs` is true counts
    /// towards the quorum, but is healthy only if `follows` is also true, meaning that it is known to follow its
    /// leader.
    pub fn count_shard_by_replica_health(
        &mut self,
        shard: &Shard,
        has_leader: bool,
        runs: impl Fn(&Peer) -> bool,
        follows: impl Fn(&Peer) -> bool,
    ) {
        self.total += 1;
        let voters = shard.voters().count();
        let is_unavailable = 2 * shard.voters().filter(|peer| runs(peer)).count() <= voters;
        let missing = shard.voters().filter(|peer| !(runs(peer) && (is_unavailable || follows(peer))));
        let missing: Vec<StoreId> = missing.map(|peer| peer.store).collect();
        let serving = voters - missing.len();
        // A shard can have enough healthy voters and still not tolerate a failure: with three healthy voters out of
        // four, one more failure leaves no majority.
        let is_fragile = self.wanted_replicas >= REDUNDANT_VOTERS_MIN && 2 * serving <= voters + 2;
        let affected = if is_unavailable {
            &mut self.unavailable
        } else if !has_leader {
            &mut self.leaderless
        } else if serving < self.wanted_replicas || is_fragile {
            &mut self.under_replicated
        } else {
            return;
        };
        affected.count += 1;
        affected.example_shard.get_or_insert(shard.id);
        affected.stores_with_unhealthy_voters.extend(missing);
    }
}

impl ObservedCluster {
    /// Returns the cluster's health summary and its problems, most urgent first.
    pub fn health(&self) -> Health {
        self.health_with_findings(HealthPollFindings::default())
    }

    fn health_with_findings(
        &self,
        HealthPollFindings {
            connection_errors,
            stores_with_new_data_dir,
            prophet_error,
            problems: poll_problems,
        }: HealthPollFindings,
    ) -> Health {
        let shards = [
            self.unavailable_shards_problem(&stores_with_new_data_dir),
            self.leaderless_problem(),
            self.prophet_problem(prophet_error),
            self.under_replicated_problem(),
        ];
        let shards = shards.into_iter().flatten();
        let members =
            self.members.iter().filter_map(|(name, responsiveness)| self.member_problem(name, *responsiveness));
        let stores = self.stores.values().flat_map(|store| {
            [
                self.unresponsive_store_problem(store, connection_errors.get(&store.info.id)),
                self.disk_full_problem(store),
                quarantined_replicas_problem(store),
                draining_problem(store),
            ]
            .into_iter()
            .flatten()
        });
        let upgrade = self.mixed_builds_problem().into_iter().chain(self.upgrade_on_hold_problem());
        let mut problems: Vec<Problem> =
            shards.chain(stores).chain(members).chain(poll_problems).chain(upgrade).collect();
        problems.sort_by_key(|problem| problem.severity);
        let ShardCounts { wanted_replicas, total, unavailable, leaderless, under_replicated } = &self.shards;
        Health {
            stores: self.usable_stores().count(),
            stores_silent: self
                .stores
                .values()
                .filter(|store| store.responsiveness != NodeResponsiveness::Responsive)
                .count(),
            shards: *total,
            shards_unavailable: unavailable.count,
            shards_leaderless: leaderless.count,
            shards_short: under_replicated.count,
            replicas: *wanted_replicas,
            problems,
        }
    }

    /// Returns the stores that are Up and responding.
    fn usable_stores(&self) -> impl Iterator<Item = &ObservedStore> {
        self.stores.values().filter(|store| {
            store.responsiveness == NodeResponsiveness::Responsive && store.info.state == StoreState::Up
        })
    }

    /// Returns the store that has replaced the unresponsive `store`, if its node now runs with another data directory.
    fn replacement_store(&self, store: StoreId) -> Option<&ObservedStore> {
        let old = self.stores.get(&store).filter(|old| old.responsiveness != NodeResponsiveness::Responsive)?;
        self.usable_stores().find(|new| new.info.name_and_address() == old.info.name_and_address())
    }

    /// Returns the section of the manual to follow if the unresponsive nodes have lost their disks.
    fn recovery_docs_section(&self) -> &'static str {
        let is_silent =
            |(_, responsiveness): &(String, NodeResponsiveness)| *responsiveness != NodeResponsiveness::Responsive;
        if matches!(self.prophet_leader, ProphetLeaderStatus::Unresponsive(_))
            && !self.members.is_empty()
            && self.members.iter().all(is_silent)
        {
            "\"Most disks are lost\" in docs/disasters.md"
        } else {
            "\"Shards have lost their majority\" in docs/disasters.md"
        }
    }

    fn unavailable_shards_problem(&self, stores_with_new_data_dir: &BTreeSet<StoreId>) -> Option<Problem> {
        let AffectedShards { count, stores_with_unhealthy_voters: missing_stores, .. } = &self.shards.unavailable;
        let what = format!(
            "{count} of {} shards can be neither read nor written: too few replicas are in service. Missing are those \
             on {}",
            self.shards.total,
            self.store_names(missing_stores)
        );
        // A store that is missing from `self.stores` was declared lost, provided that the list came from Prophet.
        // Without Prophet, it may just be a new store that this node does not know yet.
        let is_declared_lost = |store| {
            !matches!(self.prophet_leader, ProphetLeaderStatus::Unresponsive(_)) && !self.stores.contains_key(store)
        };
        // A node with a new data directory normally registers as a new store, and `replacement_store` then returns that
        // store. The node cannot register while Prophet is unavailable, so check `stores_with_new_data_dir` too.
        let has_new_data_dir =
            |store: &StoreId| self.replacement_store(*store).is_some() || stores_with_new_data_dir.contains(store);
        let procedure = self.recovery_docs_section();
        let recover;
        let (under_way, remedy) = if missing_stores.iter().any(is_declared_lost) {
            (
                "Prophet lets them go on without the stores that were given up, once it has heard from all others",
                "never start a store that was given up; start each other node, and if it lasts, `matrixkv ctl operators` \
                 names the shards that wait",
            )
        } else if missing_stores.iter().all(has_new_data_dir) {
            let store_ids = missing_stores.iter().map(|store| store.0.to_string()).collect::<Vec<_>>().join(" ");
            // Without Prophet, this node's cached routes may be stale, so any other unresponsive store may have newer
            // replicas. Advise starting those stores before a recovery.
            let is_stale = matches!(self.prophet_leader, ProphetLeaderStatus::Unresponsive(_));
            let others = self.stores.iter().filter(|(id, store)| {
                store.responsiveness != NodeResponsiveness::Responsive && !missing_stores.contains(id)
            });
            let others: BTreeSet<_> = others.map(|(id, _)| *id).filter(|_| is_stale).collect();
            let first = match others.is_empty() {
                true => String::new(),
                false => format!("first start {}, which may have newer replicas. Then ", self.store_names(&others)),
            };
            let take_back = match missing_stores.iter().any(|store| self.replacement_store(*store).is_none()) {
                true => ". First try `matrixkv take-back` on files that were set aside, which loses no write",
                false => "",
            };
            recover = format!(
                "{first}start these nodes with their old data folders; if those are lost, or were set aside as damaged, \
                 `matrixkv ctl recover {store_ids}`, as in {procedure}{take_back}"
            );
            ("nothing, since their nodes run with other data folders", recover.as_str())
        } else {
            recover = format!(
                "start these nodes again, or repair their connections; if they run, ask one of them, since this node may \
                 be cut off. If their disks are lost, follow {procedure}"
            );
            ("they are served again as soon as most of their replicas are back", recover.as_str())
        };
        (*count > 0).then(|| Problem {
            code: ProblemCode::ShardsUnavailable,
            severity: Severity::Outage,
            what,
            // The quorum was lost when the last of the missing stores failed, so use the shortest downtime.
            since_ms: self.store_downtimes_ms(missing_stores).min(),
            under_way: under_way.into(),
            remedy: remedy.into(),
        })
    }

    fn leaderless_problem(&self) -> Option<Problem> {
        let AffectedShards { count, example_shard, .. } = &self.shards.leaderless;
        example_shard.map(|example_shard| Problem {
            code: ProblemCode::ShardsLeaderless,
            severity: Severity::Outage,
            what: format!("{count} of {} shards have no leader", self.shards.total),
            since_ms: None,
            under_way: "their replicas elect one, which takes seconds".into(),
            remedy: format!("if it lasts, `matrixkv ctl shard {} --explain` says more", example_shard.0),
        })
    }

    fn prophet_problem(&self, cause: Option<String>) -> Option<Problem> {
        let silence = match self.prophet_leader {
            ProphetLeaderStatus::Active { .. } => return None,
            ProphetLeaderStatus::WarmingUp => {
                return Some(Problem {
                    code: ProblemCode::ProphetNew,
                    severity: Severity::Notice,
                    what: "Prophet's leader is new, and still lacks heartbeats of some stores and shards".into(),
                    since_ms: None,
                    under_way: "until then it repairs and moves nothing".into(),
                    remedy: String::new(),
                });
            }
            ProphetLeaderStatus::Unresponsive(silence) => silence,
        };
        let silent =
            self.members.iter().filter(|(_, responsiveness)| *responsiveness != NodeResponsiveness::Responsive);
        let silent: Vec<&str> = silent.map(|(name, _)| name.as_str()).collect();
        let (what, remedy) = if self.members.is_empty() {
            (cause.map_or_else(String::new, |reason| format!(": {reason}")), "look into the log of this node".into())
        } else if 2 * silent.len() >= self.members.len() {
            let lost = silent.len();
            let all = self.members.len();
            let remedy =
                format!("start these nodes again; if their disks are lost, follow {}", self.recovery_docs_section());
            (format!(": {lost} of its {all} members do not answer: {}", format_list(&silent)), remedy)
        } else {
            (", although most of its members do".into(), "if it lasts, look into the logs of its members".into())
        };
        Some(Problem {
            code: ProblemCode::NoProphet,
            severity: Severity::Risk,
            what: format!("Prophet does not answer{what}"),
            since_ms: silence.map(duration_to_millis),
            under_way: "shards that have their majority are served, but none is repaired, moved or split".into(),
            remedy,
        })
    }

    fn under_replicated_problem(&self) -> Option<Problem> {
        let AffectedShards { count, stores_with_unhealthy_voters: missing_stores, .. } = &self.shards.under_replicated;
        let wanted = self.shards.wanted_replicas;
        let usable = self.usable_stores().count();
        let is_responsive = |store: &StoreId| {
            self.stores.get(store).is_some_and(|store| store.responsiveness == NodeResponsiveness::Responsive)
        };
        let is_awaited =
            |store: &StoreId| self.stores.get(store).is_some_and(|store| store.info.state == StoreState::Up);
        let under_way = match &self.prophet_leader {
            ProphetLeaderStatus::Active { repairs: 1.., .. } => "Prophet is making new ones".into(),
            ProphetLeaderStatus::Active { blocked: Some((shard, reason)), .. } => {
                format!("Prophet cannot repair {shard}: {reason}")
            }
            ProphetLeaderStatus::Active { .. }
                if !missing_stores.is_empty() && missing_stores.iter().all(is_responsive) =>
            {
                "they catch up with their leaders, if they hear them".into()
            }
            ProphetLeaderStatus::Active { .. } if usable < wanted => "too few stores are in use for new ones".into(),
            ProphetLeaderStatus::Active { .. } if missing_stores.iter().any(is_awaited) => {
                format!("Prophet makes new ones once a store has been silent for {:.0?}", self.store_down_time_max)
            }
            ProphetLeaderStatus::Active { .. } => "Prophet is making new ones".into(),
            ProphetLeaderStatus::WarmingUp | ProphetLeaderStatus::Unresponsive(_) => NO_REPAIRS_MESSAGE.into(),
        };
        let remedy = if usable < wanted && !missing_stores.is_empty() {
            format!("start or add {} nodes", wanted - usable)
        } else if usable < wanted {
            format!("start or add {} nodes, or `matrixkv ctl config set max-replicas {usable}`", wanted - usable)
        } else {
            String::new()
        };
        let code = if missing_stores.is_empty() { ProblemCode::FewReplicas } else { ProblemCode::ReplicasMissing };
        let on = if missing_stores.is_empty() {
            String::new()
        } else {
            format!(": missing are those on {}", self.store_names(missing_stores))
        };
        (*count > 0).then(|| Problem {
            code,
            severity: Severity::Risk,
            what: format!("{count} of {} shards have fewer than {wanted} replicas in service{on}", self.shards.total),
            since_ms: self.store_downtimes_ms(missing_stores).max(),
            under_way,
            remedy,
        })
    }

    fn unresponsive_store_problem(&self, store: &ObservedStore, cause: Option<&String>) -> Option<Problem> {
        let NodeResponsiveness::Unresponsive(silence) = store.responsiveness else { return None };
        let replicas = store.replica_count;
        let name = store.info.full_name();
        let replaced = match self.prophet_leader {
            ProphetLeaderStatus::WarmingUp | ProphetLeaderStatus::Unresponsive(_) => NO_REPAIRS_MESSAGE.into(),
            _ if self.shards.unavailable.stores_with_unhealthy_voters.contains(&store.info.id) => {
                format!("its replicas are replaced only in shards that have a majority, with {replicas} left")
            }
            _ => format!("its replicas are being replaced, with {replicas} left"),
        };
        if let Some(new) = self.replacement_store(store.info.id) {
            return (replicas > 0).then(|| Problem {
                code: ProblemCode::NodeReplaced,
                severity: Severity::Risk,
                what: format!("{name} is gone: its node runs with another data folder, as {}", new.info.id),
                since_ms: None,
                under_way: replaced,
                remedy: String::new(),
            });
        }
        let (severity, under_way) = match (&self.prophet_leader, store.info.state) {
            (ProphetLeaderStatus::Unresponsive(_), _) if replicas == 0 => {
                (Severity::Notice, "this node knows of no replica there, but only Prophet would know of all".into())
            }
            _ if replicas == 0 => (Severity::Notice, "no shard has a replica there".into()),
            (ProphetLeaderStatus::WarmingUp | ProphetLeaderStatus::Unresponsive(_), _)
            | (_, StoreState::Down | StoreState::Draining) => (Severity::Risk, replaced),
            _ => (
                Severity::Risk,
                format!("its replicas ({replicas}) are replaced after {:.0?}", self.store_down_time_max),
            ),
        };
        // Do not suggest a drain while one of the store's shards has no quorum, since it could never finish.
        let removal_advice = if self.shards.unavailable.stores_with_unhealthy_voters.contains(&store.info.id) {
            format!("follow {}", self.recovery_docs_section())
        } else {
            format!("{}, as in \"A node is lost\" in docs/disasters.md", self.store_removal_instructions(store))
        };
        Some(Problem {
            code: ProblemCode::NodeSilent,
            severity,
            what: format!("{name} does not answer{}", cause.map_or_else(String::new, |reason| format!(" at {reason}"))),
            since_ms: silence.map(duration_to_millis),
            under_way,
            remedy: format!("start it again, or repair its connections; if it is not to come back, {removal_advice}"),
        })
    }

    /// Returns the remaining steps for removing a dead store from the cluster, as text for the administrator.
    fn store_removal_instructions(&self, store: &ObservedStore) -> String {
        let id = store.info.id.0;
        let remove = format!("`matrixkv ctl remove-store {id}`");
        if store.replica_count == 0 {
            return remove;
        }
        // A drain waits until the store's replicas are replaced, and each replacement needs a store that has no replica
        // of that shard yet. With too few stores, a node must be added first.
        let add = if self.usable_stores().count() < self.shards.wanted_replicas {
            "add a node as in docs/operations.md, "
        } else {
            ""
        };
        format!("{add}`matrixkv ctl drain {id}`, and then {remove}")
    }

    fn member_problem(&self, name: &str, responsiveness: NodeResponsiveness) -> Option<Problem> {
        let NodeResponsiveness::Unresponsive(silence) = responsiveness else { return None };
        // If Prophet has no leader, `prophet_problem` already lists the unresponsive members.
        if matches!(self.prophet_leader, ProphetLeaderStatus::Unresponsive(_)) {
            return None;
        }
        let responsive =
            self.members.iter().filter(|(_, responsiveness)| *responsiveness == NodeResponsiveness::Responsive).count();
        let all = self.members.len();
        let needed = self.members.len() / 2 + 1;
        if responsive < needed {
            return Some(Problem {
                code: ProblemCode::MemberSilent,
                severity: Severity::Risk,
                what: format!("{name}, a member of Prophet, does not answer this node"),
                since_ms: None,
                under_way: "Prophet still has a leader".into(),
                remedy: "ask another node, since this one may be cut off".into(),
            });
        }
        Some(Problem {
            code: ProblemCode::MemberSilent,
            severity: Severity::Risk,
            what: format!("{name}, a member of Prophet, does not answer"),
            since_ms: silence.map(duration_to_millis),
            under_way: format!("Prophet works with {responsive} of its {all} members, and needs {needed}"),
            remedy: format!(
                "start it again, or repair its connections. Give it an empty folder only if its disk is lost and all \
                 shards serve without it; if it is not to come back, `matrixkv ctl prophet remove {name}`, as in \
                 \"A member of Prophet is lost\" in docs/disasters.md"
            ),
        })
    }

    fn disk_full_problem(&self, ObservedStore { info, responsiveness, .. }: &ObservedStore) -> Option<Problem> {
        let is_full = |info: &StoreInfo| info.disk_capacity_bytes > 0 && info.available_disk_bytes == 0;
        (*responsiveness == NodeResponsiveness::Responsive && is_full(info)).then(|| {
            let with_space = self.usable_stores().filter(|store| !is_full(&store.info)).count();
let wanted = self.shards.wanted_replicas;
            let leaders = match with_space {
                0 => "no store has space, so all writes are refused",
                _ if 2 * with_space <= wanted => "no majority has space, so writes are refused",
                _ => "stores with free space lead its shards",
            };
            // Suggest a drain only if enough other stores have space to hold all replicas of a shard.
            let drain =
                if with_space >= wanted { format!("`matrixkv ctl drain {}`", info.id.0) } else { "add nodes".into() };
            Problem {
                code: ProblemCode::DiskFull,
                severity: Severity::Risk,
                what: format!("{} takes no writes: only the reserve of its disk is left", info.full_name()),
                since_ms: None,
                under_way: format!("{leaders}; it serves reads, and deletions until half of that reserve is used"),
                remedy: format!("give its disk more space, delete keys (long values free it soonest), compact the history of etcd's API \
                     (`etcdctl compact`), or {drain}. A small disk needs a lower limits.disk-reserve; see \"A disk is full\" \
                     in docs/disasters.md"),
            }
        })
    }

    fn store_names(&self, stores: &BTreeSet<StoreId>) -> String {
        let name = |id: &StoreId| self.stores.get(id).map_or_else(|| id.to_string(), |store| store.info.full_name());
        format_list(&stores.iter().map(name).collect::<Vec<_>>())
    }

    fn store_downtimes_ms(&self, stores: &BTreeSet<StoreId>) -> impl Iterator<Item = u64> {
        stores.iter().filter_map(|id| match self.stores.get(id)?.responsiveness {
            NodeResponsiveness::Unresponsive(silence) => silence.map(duration_to_millis),
            NodeResponsiveness::Responsive => None,
        })
    }
}

fn quarantined_replicas_problem(
    ObservedStore { info, quarantined_replica_count: quarantined, .. }: &ObservedStore,
) -> Option<Problem> {
    (*quarantined > 0).then(|| Problem {
        code: ProblemCode::Quarantined,
        severity: Severity::Risk,
        what: format!("replicas on {} are quarantined: {quarantined}", info.full_name()),
        since_ms: None,
        under_way: "Prophet replaces them".into(),
        remedy: "the log of that node has the reason; its disk may be failing".into(),
    })
}

fn draining_problem(ObservedStore { info, replica_count, responsiveness, .. }: &ObservedStore) -> Option<Problem> {
    let (under_way, remedy) = match replica_count {
        0 if *responsiveness != NodeResponsiveness::Responsive => {
            ("it is empty".into(), format!("`matrixkv ctl remove-store {}`", info.id.0))
        }
        0 => {
            ("it is empty".into(), format!("`matrixkv ctl remove-store {0}`, or `matrixkv ctl undrain {0}`", info.id.0))
        }
        left => (format!("replicas left: {left}"), String::new()),
    };
    (info.state == StoreState::Draining).then(|| Problem {
        code: ProblemCode::Draining,
        severity: Severity::Notice,
        what: format!("{} is being drained", info.full_name()),
        since_ms: None,
        under_way,
        remedy,
    })
}

fn duration_to_millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

/// Formats names as "a, b and c". A long list is truncated, as in "a, b, c, d, e and 2 others".
fn format_list<T: AsRef<str>>(names: &[T]) -> String {
    let shown: Vec<&str> = names.iter().take(LISTED_NAMES_MAX).map(AsRef::as_ref).collect();
    match (shown.split_last(), names.len() - shown.len()) {
        (None, _) => "none".into(),
        (Some(_), others @ 1..) => format!("{} and {others} others", shown.join(", ")),
        (Some((last, [])), _) => (*last).into(),
        (Some((last, first)), _) => format!("{} and {last}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{ClusterVersion, Epoch, Incarnation, KeyRange, NodeToken, PeerRole, ReplicaId};

    const UNRESPONSIVE: fn(u64) -> NodeResponsiveness =
        |seconds| NodeResponsiveness::Unresponsive(Some(Duration::from_secs(seconds)));

    /// Builds a cluster of four stores, in which node0 to node2 are Prophet members and host the replicas of two
    /// shards.
    fn observed_cluster(
        responsiveness: [NodeResponsiveness; 4],
        prophet_leader: ProphetLeaderStatus,
    ) -> ObservedCluster {
        let stores: BTreeMap<_, _> =
            (0..4).map(|node| (StoreId(node + 1), store(node, responsiveness[node as usize]))).collect();
        let members = (0..3).map(|node| (format!("node{node}"), responsiveness[node])).collect();
        let mut shards = ShardCounts::new(3);
        for id in [5, 6] {
            let peers = (1..4).map(|id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter });
            let shard = Shard {
                id: ShardId(id),
                range: KeyRange::all(),
                epoch: Epoch { conf_ver: 1, version: 1 },
                peers: peers.collect(),
            };
            shards
                .count_shard(&shard, true, |peer| stores[&peer.store].responsiveness == NodeResponsiveness::Responsive);
        }
        ObservedCluster { prophet_leader, stores, members, shards, store_down_time_max: Duration::from_secs(60) }
    }

    pub(super) fn store(node: u64, responsiveness: NodeResponsiveness) -> ObservedStore {
        let info = StoreInfo {
            id: StoreId(node + 1),
            node: NodeToken(node),
            incarnation: Incarnation(1),
            name: format!("node{node}"),
            raft_address: String::new(),
            client_address: String::new(),
            supported_cluster_version: ClusterVersion::NEWEST_SUPPORTED,
            data_dir_version: ClusterVersion::NEWEST_SUPPORTED,
            labels: Vec::new(),
            disk_capacity_bytes: 100,
            available_disk_bytes: 50,
            shard_count: 2,
            leader_count: 0,
            heartbeat_interval_ms: 1000,
            state: StoreState::Up,
            heartbeat_age_ms: None,
            ..StoreInfo::default()
        };
        ObservedStore {
            info,
            responsiveness,
            replica_count: if node < 3 { 2 } else { 0 },
            quarantined_replica_count: 0,
        }
    }

    fn active_leader() -> ProphetLeaderStatus {
        ProphetLeaderStatus::Active { repairs: 0, blocked: None }
    }

    fn findings(health: &Health) -> Vec<(Severity, &str)> {
        health.problems.iter().map(|problem| (problem.severity, problem.what.as_str())).collect()
    }

    #[test]
    fn cluster_without_problems_is_healthy() {
        let health = observed_cluster([NodeResponsiveness::Responsive; 4], active_leader()).health();
        assert_eq!((health.stores, health.shards, health.replicas, findings(&health)), (4, 2, 3, vec![]));
    }

    #[test]
    fn one_unresponsive_node_is_a_risk() {
        let health = observed_cluster(
            [
                NodeResponsiveness::Responsive,
                UNRESPONSIVE(9),
                NodeResponsiveness::Responsive,
                NodeResponsiveness::Responsive,
            ],
            active_leader(),
        )
        .health();
        let expected = [
            "2 of 2 shards have fewer than 3 replicas in service: missing are those on node1 (store-2)",
            "node1 (store-2) does not answer",
            "node1, a member of Prophet, does not answer",
        ];
        assert_eq!(findings(&health), expected.map(|what| (Severity::Risk, what)));
        assert!(health.problems.iter().all(|problem| problem.since_ms == Some(9000)), "{health:?}");
        assert!(!health.is_healthy());
    }

    #[test]
    fn quorum_loss_is_listed_first() {
        let leader = ProphetLeaderStatus::Unresponsive(Some(Duration::from_secs(3)));
        let health = observed_cluster(
            [UNRESPONSIVE(9), UNRESPONSIVE(3), NodeResponsiveness::Responsive, NodeResponsiveness::Responsive],
            leader,
        )
        .health();
        let what = "2 of 2 shards can be neither read nor written: too few replicas are in service. Missing are those on \
                    node0 (store-1) and node1 (store-2)";
        assert_eq!(findings(&health)[0], (Severity::Outage, what));
        assert_eq!(health.problems[0].since_ms, Some(3000));
        let what = "Prophet does not answer: 2 of its 3 members do not answer: node0 and node1";
        assert_eq!(findings(&health)[1], (Severity::Risk, what));
    }

    #[test]
    fn advises_against_starting_lost_stores() {
        let mut cluster = observed_cluster(
            [UNRESPONSIVE(9), UNRESPONSIVE(9), NodeResponsiveness::Responsive, NodeResponsiveness::Responsive],
            active_leader(),
        );
        assert!(cluster.health().problems[0].remedy.starts_with("start these nodes again"));
        cluster.stores.retain(|_, store| store.responsiveness == NodeResponsiveness::Responsive);
        assert!(cluster.health().problems[0].remedy.starts_with("never start a store that was given up"));
    }

    #[test]
    fn a_majority_on_replaced_disks_needs_a_recovery() {
        let mut cluster = observed_cluster(
            [UNRESPONSIVE(9), UNRESPONSIVE(9), NodeResponsiveness::Responsive, NodeResponsiveness::Responsive],
            active_leader(),
        );
        for node in [0, 1] {
            let mut new = store(node, NodeResponsiveness::Responsive);
            new.info.id = StoreId(node + 11);
            cluster.stores.insert(new.info.id, new);
        }
        let problems = cluster.health().problems;
        assert!(problems[0].remedy.contains("`matrixkv ctl recover 1 2`"), "{problems:?}");
        assert!(problems.iter().all(|problem| !problem.under_way.contains("being replaced")), "{problems:?}");
    }

    #[test]
    fn new_data_dirs_need_recovery_even_without_prophet() {
        let cluster = observed_cluster(
            [UNRESPONSIVE(9), UNRESPONSIVE(9), NodeResponsiveness::Responsive, NodeResponsiveness::Responsive],
            ProphetLeaderStatus::Unresponsive(None),
        );
        let stores_with_new_data_dir = [1, 2].map(StoreId).into();
        let problems = cluster
            .health_with_findings(HealthPollFindings { stores_with_new_data_dir, ..HealthPollFindings::default() })
            .problems;
        assert!(problems[0].remedy.contains("as damaged, `matrixkv ctl recover 1 2`"), "{problems:?}");
    }

    #[test]
    fn no_drain_is_advised_while_all_disks_are_full() {
        let mut cluster = observed_cluster([NodeResponsiveness::Responsive; 4], active_leader());
        cluster.stores.values_mut().for_each(|store| store.info.available_disk_bytes = 0);
        let Problem { under_way, remedy, .. } = &cluster.health().problems[0];
        assert!(under_way.starts_with("no store has space") && !remedy.contains("drain"));
    }

    #[test]
    fn a_drain_is_advised_only_if_other_stores_can_take_all_replicas() {
        for (full, is_advised) in [(1, true), (2, false)] {
            let mut cluster = observed_cluster([NodeResponsiveness::Responsive; 4], active_leader());
            cluster.stores.values_mut().take(full).for_each(|store| store.info.available_disk_bytes = 0);
            assert_eq!(cluster.health().problems[0].remedy.contains("drain"), is_advised);
        }
    }

    #[test]
    fn unresponsive_empty_store_is_only_a_notice() {
        let health = observed_cluster(
            [
                NodeResponsiveness::Responsive,
                NodeResponsiveness::Responsive,
                NodeResponsiveness::Responsive,
                UNRESPONSIVE(99),
            ],
            active_leader(),
        )
        .health();
        assert_eq!(findings(&health), [(Severity::Notice, "node3 (store-4) does not answer")]);
        assert!(health.is_healthy());
    }

    #[test]
    fn dead_store_remedy_lists_remaining_steps() {
        let remedy = |cluster: &ObservedCluster| {
            let problems = cluster.health().problems;
            let silent = problems.iter().find(|problem| problem.code == ProblemCode::NodeSilent).unwrap();
            let steps = silent.remedy.split_once("come back, ").unwrap().1;
            steps.strip_suffix(r#", as in "A node is lost" in docs/disasters.md"#).unwrap().to_owned()
        };
        let mut cluster = observed_cluster(
            [
                UNRESPONSIVE(9),
                NodeResponsiveness::Responsive,
                NodeResponsiveness::Responsive,
                NodeResponsiveness::Responsive,
            ],
            active_leader(),
        );
        assert_eq!(remedy(&cluster), "`matrixkv ctl drain 1`, and then `matrixkv ctl remove-store 1`");
        cluster.stores.remove(&StoreId(4));
        assert!(remedy(&cluster).starts_with("add a node"));
        cluster.stores.get_mut(&StoreId(1)).unwrap().replica_count = 0;
        assert_eq!(remedy(&cluster), "`matrixkv ctl remove-store 1`");
    }

    #[test]
    fn lost_disk_remedies_cite_the_matching_procedure() {
        for (responsiveness, procedure) in [
            (
                [UNRESPONSIVE(9), UNRESPONSIVE(9), NodeResponsiveness::Responsive, NodeResponsiveness::Responsive],
                "Shards have lost their majority",
            ),
            (
                [UNRESPONSIVE(9), UNRESPONSIVE(9), UNRESPONSIVE(9), NodeResponsiveness::Responsive],
                "Most disks are lost",
            ),
        ] {
            let problems = observed_cluster(responsiveness, ProphetLeaderStatus::Unresponsive(None)).health().problems;
            for code in [ProblemCode::ShardsUnavailable, ProblemCode::NoProphet, ProblemCode::NodeSilent] {
                let Problem { remedy, .. } = problems.iter().find(|problem| problem.code == code).unwrap();
                assert!(remedy.contains(procedure) && !remedy.contains("drain"), "{remedy}");
            }
        }
    }

    #[test]
    fn full_disk_is_reported() {
        let mut cluster = observed_cluster([NodeResponsiveness::Responsive; 4], active_leader());
        cluster.stores.get_mut(&StoreId(2)).unwrap().info.available_disk_bytes = 0;
        let what = "node1 (store-2) takes no writes: only the reserve of its disk is left";
        assert_eq!(findings(&cluster.health()), [(Severity::Risk, what)]);
    }

    #[test]
    fn nodes_with_an_older_build_are_reported() {
        let mut cluster = observed_cluster([NodeResponsiveness::Responsive; 4], active_leader());
        cluster.stores.get_mut(&StoreId(2)).unwrap().info.supported_cluster_version =
            ClusterVersion(ClusterVersion::NEWEST_SUPPORTED.0 + 1);
        let what = "the upgrade to a newer build waits for node0 (store-1), node2 (store-3) and node3 (store-4)";
        assert_eq!(findings(&cluster.health()), [(Severity::Notice, what)]);
    }

    #[test]
    fn long_lists_are_truncated() {
        let names = ["a", "b", "c", "d", "e", "f", "g"];
        assert_eq!(
            ["none", "a", "a and b", "a, b and c"],
            [0, 1, 2, 3].map(|count| format_list(&names[..count])).each_ref().map(String::as_str)
        );
        assert_eq!(format_list(&names), "a, b, c, d, e and 2 others");
    }
}
