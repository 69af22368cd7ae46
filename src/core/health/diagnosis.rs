//! Derives a diagnosis from a health poll: the health of the cluster, and which nodes can be stopped safely.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Answer, Contact, Leader, MemberAnswer, Observed, ObservedStore, RollCall, ShardCounts, Unserved, list, shards::Seen,
};
use crate::{
    config::ClusterSettings,
    planted,
    types::{KeyRange, ShardId, ShardRoute, StoreId, brief},
    wire::{DiskReport, Health, HotKey, Leaderless, LongLock, Note, Problem, ProblemCode, Severity, StoreInfo},
};

/// Keys longer than this many bytes are abbreviated to their start and end in messages.
const KEY_BYTES_SHOWN: usize = 72;

/// The diagnosis of a cluster, derived from a [`RollCall`].
pub struct Diagnosis {
    pub(super) call: RollCall,
    pub(super) shards: BTreeMap<ShardId, Seen>,
    long_locks: Vec<LongLock>,
    /// Keys that receive most of the requests to a busy shard, hottest first.
    pub hot_keys: Vec<HotKey>,
    /// When the last backup completed, in Unix seconds, if Prophet reported one.
    pub last_backup: Option<u64>,
    /// The latest restore point of a continuous backup, in Unix seconds, if Prophet reported one.
    pub last_point: Option<u64>,
    /// The orphaned ranges that each store has kept from former replicas.
    pub remnants: Vec<(StoreInfo, Vec<Leaderless>)>,
}

impl RollCall {
    /// Evaluates the responses and returns the diagnosis.
    pub fn diagnose(self) -> Diagnosis {
        Diagnosis {
            shards: self.shards(),
            call: self,
            long_locks: Vec::new(),
            hot_keys: Vec::new(),
            last_backup: None,
            last_point: None,
            remnants: Vec::new(),
        }
    }
}

impl Diagnosis {
    /// Returns the stores to poll again, if some shard's problem may be transient. The shard may have been in the
    /// middle of a leader transfer, a split or a merge.
    pub fn to_ask_again(&self) -> Vec<StoreInfo> {
        let has_checkup = |store: &StoreId| self.call.checkup(*store).is_some();
        let may_pass = |seen: &Seen| !seen.has_leader || seen.missing.iter().any(has_checkup);
        let stores = self.call.stores.values().map(|(info, _)| info).filter(|info| has_checkup(&info.id));
        if self.shards.values().any(may_pass) { stores.cloned().collect() } else { Vec::new() }
    }

    /// Merges in the responses of a later poll. A key range counts as unhealthy only if it was unhealthy in every poll.
    /// Ranges are compared rather than shard ids, because a split or a merge may have moved the keys in between.
    pub fn look_again(&mut self, answers: impl IntoIterator<Item = (StoreInfo, Answer)>) {
        self.call.stores.extend(answers.into_iter().map(|(info, answer)| (info.id, (info, answer))));
        let is_sound = |seen: &Seen| seen.has_leader && seen.missing.is_empty();
        let troubled = self.shards.values().filter(|seen| !is_sound(seen)).map(|seen| seen.shard.range.clone());
        let sound = KeyRange::all().without(troubled.collect());
        // Use binary search: the healthy ranges are sorted, and there may be as many as there are shards.
        let was_sound = |range: &KeyRange| {
            let before = sound.partition_point(|sound| sound.start <= range.start);
            sound[..before].last().is_some_and(|sound| sound.covers(range))
        };
        let shards = self.call.shards();
        planted!(LoseTroubleOnSplit, let shards = {
            shards.into_iter().filter(|(shard, _)| self.shards.contains_key(shard)).collect()
        });
        self.shards.retain(|_, seen| is_sound(seen));
        self.shards.extend(shards.into_iter().filter(|(_, later)| !was_sound(&later.shard.range)));
    }

    /// Records the locks that transactions have held for too long.
    pub fn add_long_locks(&mut self, locks: Vec<LongLock>) {
        self.long_locks = locks;
    }

    /// Returns the cluster's health summary and its problems.
    pub fn health(&self) -> Health {
        let mut health = self.observed().health_with(self.call.findings(&self.shards));
        // A node that is waiting for a restore talks to no other node. All other problems are symptoms of that, and
        // their advice would mislead.
        if let Some(why) = self.call.nodes().iter().find_map(|node| node.note(Note::RestoreWaits)) {
            health.problems = vec![Problem {
                code: ProblemCode::RestoreWaits,
                severity: Severity::Outage,
                what: why.into(),
                since_ms: None,
                under_way: String::new(),
                remedy: "see docs/snapshots.md".into(),
            }];
            return health;
        }
        if self.is_alone_on_purpose() {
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
        health.problems.splice(last..last, self.problem_of_locks().into_iter().chain(self.problems_of_remnants()));
        health.problems.extend(self.hot_keys.iter().map(notice_of_hot_key));
        health
    }

    fn is_alone_on_purpose(&self) -> bool {
        self.call.stores.len() == 1 && self.call.nodes().iter().any(|node| node.note(Note::Alone).is_some())
    }

    fn problem_of_locks(&self) -> Option<Problem> {
        let oldest = self.long_locks.iter().max_by_key(|lock| lock.age)?;
        let shards: BTreeSet<ShardId> = self.long_locks.iter().map(|lock| lock.shard).collect();
        let shards: Vec<_> = shards.iter().map(ShardId::to_string).collect();
        let (shards, store) = (list(&shards), oldest.id.store);
        Some(Problem {
            code: ProblemCode::LongLocks,
            severity: Severity::Outage,
            what: format!("transactions have locked keys of {shards} for too long; {store} began the oldest"),
            since_ms: Some(oldest.age.as_millis() as u64),
            under_way: "the keys are released when the shard of each transaction's first key answers".into(),
            remedy: String::new(),
        })
    }

    /// Reports the orphaned ranges whose keys no shard serves. Other orphaned ranges are omitted, since most are
    /// deleted within seconds.
    fn problems_of_remnants(&self) -> Vec<Problem> {
        let unserved = self.unserved_shards();
        let served = self.shards.values().filter(|seen| !unserved.contains(&seen.shard.id));
        let unserved = KeyRange::all().without(served.map(|seen| seen.shard.range.clone()).collect());
        let mut problems = Vec::new();
        for (store, remnants) in &self.remnants {
            let kept = remnants.iter().map(|remnant| &remnant.shard.range);
            let last_copies = kept.flat_map(|kept| unserved.iter().filter_map(|range| range.shared_with(kept)));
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
                    list(&ranges)
                ),
                since_ms: None,
                under_way: "they stay until their shard serves again, or a recovery goes on with them".into(),
                remedy: "keep the data folder of that node, and keep it running; see docs/disasters.md".into(),
            });
        }
        problems
    }

    /// Returns the stores that did not respond.
    pub fn silent_stores(&self) -> impl Iterator<Item = StoreId> {
        self.call.stores.keys().copied().filter(|store| !self.call.answers(*store))
    }

    /// Returns the shards that have no leader or no quorum.
    pub fn unserved_shards(&self) -> BTreeSet<ShardId> {
        self.shards.values().filter(|seen| seen.why_unserved().is_some()).map(|seen| seen.shard.id).collect()
    }

    /// Returns the reason why `shard` is unavailable, or `None` if it is available or unknown.
    pub fn why_unserved(&self, shard: ShardId) -> Option<Unserved> {
        self.shards.get(&shard)?.why_unserved()
    }

    /// Corrects the leader in a route from Prophet or from a node's cache, using the poll's results. Both sources can
    /// be stale, because they learn only of a new leader, not that the old one has stepped down.
    pub fn correct_leader(&self, route: &mut ShardRoute) {
        let Some(seen) = self.shards.get(&route.shard.id) else { return };
        let is_stale =
            self.call.prophet_cause.is_some() || route.leader.is_some_and(|leader| !self.call.answers(leader.store));
        if seen.why_unserved().is_some() {
            route.leader = None;
        } else if let Some((leader, term)) = seen.leader.filter(|_| is_stale) {
            (route.leader, route.term) = (Some(leader), term);
        }
    }

    /// Returns the name and console HTTP address of each responding node, except the node with the store `own`.
    pub fn other_consoles(&self, own: StoreId) -> Vec<(&str, &str)> {
        let others =
            self.call.nodes().into_iter().filter(|node| node.store.as_ref().is_none_or(|store| store.id != own));
        others.filter_map(|node| Some((node.name.as_str(), node.note(Note::Console)?))).collect()
    }

    /// Returns the disk reports of the stores.
    pub fn disks(&self) -> impl Iterator<Item = &DiskReport> {
        self.call.disks.values()
    }

    /// Returns the stores that responded to the poll but sent no disk report.
    pub fn stores_without_disk_report(&self) -> impl Iterator<Item = StoreId> {
        let is_unknown = |store: &StoreId| self.call.answers(*store) && !self.call.disks.contains_key(store);
        self.call.stores.keys().copied().filter(is_unknown)
    }

    /// Returns an error with the cause if Prophet's leader did not respond. The diagnosis may then be missing shards.
    pub fn has_prophet(&self) -> Result<(), String> {
        self.call.prophet_cause.as_ref().map_or(Ok(()), |why| Err(format!("Prophet does not answer: {why}")))
    }

    /// Whether `ctl recover` has ever recreated a shard that had lost its quorum.
    pub fn was_recovered(&self) -> bool {
        self.shards.values().any(|seen| seen.shard.epoch.follows_loss())
    }

    /// Returns the size in bytes of the keys and values of each shard whose leader responded.
    pub fn sizes(&self) -> impl Iterator<Item = (ShardId, u64)> {
        self.shards.iter().filter_map(|(shard, seen)| Some((*shard, seen.size?)))
    }

    /// Returns the reasons why `node`, given by name or store id, must not be stopped now. The list is empty if
    /// stopping is safe. Returns `None` if there is no such node.
    pub fn obstacles(&self, node: &str) -> Option<Vec<String>> {
        let number = node.strip_prefix("store-").unwrap_or(node).parse().ok().map(StoreId);
        let stores = || self.call.stores.values().map(|(info, _)| info);
        let numbered = stores().find(|info| Some(info.id) == number).map(|info| info.name.as_str());
        let name = if stores().any(|info| info.name == node) { node } else { numbered.unwrap_or(node) };
        let own: Vec<StoreId> = stores().filter(|info| info.name == name).map(|info| info.id).collect();
        let is_member = self.call.members.iter().any(|(member, ..)| member.name == name);
        if own.is_empty() && !is_member {
            return None;
        }
        let mut obstacles = Vec::new();
        let needy = self.shards.values().filter(|seen| !seen.can_spare(&own, &self.call));
        let needy: Vec<_> = needy.map(|seen| seen.shard.id.to_string()).collect();
        if !needy.is_empty() {
            obstacles
                .push(format!("without {name}, too few replicas are in service and connected of {}", list(&needy)));
        }
        let short = self.shards.values().filter(|seen| seen.may_come_to_need(&own, &self.call));
        let short: Vec<_> = short.map(|seen| seen.shard.id.to_string()).collect();
        if needy.is_empty() && !short.is_empty() {
            obstacles.push(format!("{name} may get a replica that is missing, and is needed then by {}", list(&short)));
        }
        let others = self.call.members.iter();
        let others = others.filter(|(member, answer, _)| member.name != name && *answer == MemberAnswer::TakesPart);
        // Prophet's followers send each other no messages, so use the connectivity between their stores instead.
        let others =
            others.filter_map(|(member, ..)| stores().find(|info| info.node == member.node)).map(|info| info.id);
        let (left, all) = (self.call.most_connected(&others.collect::<Vec<_>>(), false), self.call.members.len());
        if is_member && 2 * left <= all {
            obstacles.push(format!("without {name}, Prophet has {left} of its {all} members, and needs most of them"));
        }
        // A node that is shutting down still responds, so the counts above treat it as available. Report it separately.
        let leaving = self.call.nodes().into_iter().filter(|other| other.note(Note::ShuttingDown).is_some());
        obstacles
            .extend(leaving.filter(|other| other.name != name).map(|other| format!("{} is shutting down", other.name)));
        Some(obstacles)
    }

    fn observed(&self) -> Observed {
        let RollCall { leader, settings, .. } = &self.call;
        let mut shards = ShardCounts::new(settings.as_ref().map_or(0, |settings| settings.max_replicas));
        let mut replicas: BTreeMap<StoreId, u64> = BTreeMap::new();
        for Seen { shard, has_leader, missing, lost, .. } in self.shards.values() {
            let (runs, follows) = (|store| !lost.contains(&store), |store| !missing.contains(&store));
            shards.add_with_laggards(shard, *has_leader, |peer| runs(peer.store), |peer| follows(peer.store));
            shard.peers.iter().for_each(|peer| *replicas.entry(peer.store).or_default() += 1);
        }
        let stores = self.call.stores.iter().map(|(id, (info, _))| {
            let (checkup, silence) = (self.call.checkup(*id), info.heard_ms_ago.map(Duration::from_millis));
            let available = checkup.and_then(|checkup| checkup.available).unwrap_or(info.available.max(1));
            let store = ObservedStore {
                info: StoreInfo { available, ..info.clone() },
                contact: if self.call.answers(*id) { Contact::Answers } else { Contact::Silent(silence) },
                replicas: replicas.get(id).copied().unwrap_or_default(),
                quarantined: checkup.map_or(0, |checkup| checkup.quarantined.len()),
            };
            (*id, store)
        });
        let members = self.call.members.iter().map(|(member, answer, silence)| {
            // A node with an empty data directory responds at its former member's address, but is not that member.
            let is_successor = |(_, answer): &(_, Answer)| {
                matches!(answer, Answer::Checkup(node) if node.name == member.name && node.node != member.node)
            };
            let is_lost = matches!(leader, Leader::Silent(_)) && self.call.stores.values().any(is_successor);
            let is_silent = *answer == MemberAnswer::Missing || is_lost;
            (member.name.clone(), if is_silent { Contact::Silent(*silence) } else { Contact::Answers })
        });
        let down_time = settings.as_ref().map(ClusterSettings::down_time).unwrap_or_default();
        Observed { leader: leader.clone(), stores: stores.collect(), members: members.collect(), shards, down_time }
    }
}

fn notice_of_hot_key(HotKey { key, shard, per_second }: &HotKey) -> Problem {
    // Escape the key, so that it cannot inject control sequences into a terminal.
    let name = match str::from_utf8(key) {
        Ok(text) if text.len() <= KEY_BYTES_SHOWN => format!("{text:?}"),
        _ => format!("\"{}\"", brief(key)),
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
