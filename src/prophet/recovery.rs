//! Recovery of shards that have lost the majority of their replicas for good.
//!
//! An administrator gives up stores whose data are lost ([`StoreState::Lost`]). Shards that keep a majority get new
//! replicas as usual. Each of the others goes on with the data of one replica: the one with the longest log, which may
//! lack the last writes. If no replica is left, the shard begins empty.
//!
//! Invariants:
//! - a shard is recovered only after a time in which no leader reported it, and every store that may have its data did
//!   report;
//! - the decision is replicated before a store hears of it, so two replicas never both go on;
//! - the new epoch is further ahead than a lost replica can have come, so whatever it says is old.

use std::collections::BTreeMap;

use super::{Command, HeardStore, Prophet, Waiting};
use crate::{
    types::{Instant, KeyRange, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId},
    wire::{Leaderless, Recovery, StoreInfo, StoreState},
};

/// The search for shards without a majority.
pub(super) struct Search {
    /// Only later reports count.
    since: Instant,
    /// Shards that may have data on a store that has not said so.
    sought: Vec<ShardId>,
}

/// A recovery that is being planned.
struct Draft<'a> {
    store: StoreId,
    /// The replica that has the data.
    source: &'a Leaderless,
    shards: Vec<&'a Shard>,
}

/// The next recoveries, and the shards that must wait, with the reasons.
#[derive(Default)]
struct Plan {
    recoveries: Vec<Recovery>,
    blocked: Vec<(ShardId, String)>,
}

/// The refusal of a store that was given up.
pub(super) fn given_up(store: &StoreInfo) -> String {
    format!(
        "{} was given up: its shards went on without it. With an empty data folder the node returns as a new store",
        store.full_name()
    )
}

impl Prophet {
    pub(super) fn is_gone(&self, store: StoreId) -> bool {
        self.meta().and_then(|meta| meta.stores().get(&store)).is_some_and(|store| store.state.is_gone())
    }

    /// Decides how the shards go on whose majority was on lost stores.
    pub(super) fn recover_shards(&mut self) {
        let Some(meta) = self.meta() else { return };
        let lost: Vec<StoreId> =
            meta.stores().values().filter(|store| store.state == StoreState::Lost).map(|store| store.id).collect();
        if lost.is_empty() {
            self.search = None;
            return;
        }
        let since = self.search.get_or_insert(Search { since: self.now, sought: Vec::new() }).since;
        // By then the stores have reported which shards they lead, and which of their replicas know no leader.
        let promised = self.view.stores.values().map(|heard| heard.info.silence_max()).max();
        if self.now.since(since) < self.patience().max(promised.unwrap_or_default()) {
            return;
        }
        let is_confirmed = self.meta().is_some_and(|meta| {
            meta.recoveries().flat_map(|recovery| &recovery.into).all(|shard| self.is_recovered(shard))
        });
        let Plan { recoveries, blocked } = self.plan(since);
        let is_done = is_confirmed && recoveries.is_empty() && blocked.is_empty();
        self.search = Some(Search { since: self.now, sought: blocked.iter().map(|(shard, _)| *shard).collect() });
        self.view.blocked.extend(blocked);
        for recovery in recoveries {
            let (shard, store) = (recovery.shard, recovery.into[0].peers[0].store);
            let how = if recovery.replica.is_none() { "empty, since no replica is left," } else { "with the data" };
            let reason = format!("{shard} goes on {how} on {}: its majority is lost", self.name_of(store));
            if !self.propose(Waiting::NoRequest, &Command::Recover(recovery)) {
                return;
            }
            self.decide(reason);
        }
        // A log that was applied for a recovery may have split off a shard that Prophet did not know of.
        for store in lost.into_iter().filter(|_| is_done) {
            if !self.holds_replicas(store) {
                self.propose(Waiting::NoRequest, &Command::SetStoreState { store, state: StoreState::Removed });
            }
        }
    }

    fn holds_replicas(&self, store: StoreId) -> bool {
        self.meta().is_some_and(|meta| meta.shards().values().any(|shard| shard.peer_on(store).is_some()))
    }

    /// Plans for all shards that have lost their majority and had no leader since `since`.
    fn plan(&mut self, since: Instant) -> Plan {
        let (Some(meta), Some(cluster)) = (self.meta(), self.look()) else { return Plan::default() };
        let has_reported = |store: &StoreId| self.view.stores.get(store).is_some_and(|heard| heard.at >= since);
        let in_use = || meta.stores().values().filter(|store| !store.state.is_gone());
        let silent: Vec<_> = in_use().filter(|store| !has_reported(&store.id)).collect();
        // The replicas of a store that is down may all have been replaced.
        let is_needed = |store: &&&StoreInfo| store.state != StoreState::Down || self.holds_replicas(store.id);
        let needed = silent.iter().find(is_needed);
        let heard: Vec<_> = in_use().filter_map(|store| Some((store.id, self.view.stores.get(&store.id)?))).collect();
        let reports: Vec<_> =
            heard.iter().flat_map(|(store, heard)| heard.leaderless.iter().map(|replica| (*store, replica))).collect();
        let shards = newest(meta.shards().values().chain(reports.iter().map(|(_, replica)| &replica.shard)));
        let (mut blocked, mut drafts, mut without_data) = (Vec::new(), Vec::<Draft>::new(), Vec::new());
        let mut unexplained = Vec::new();
        for shard in shards.into_values().filter(|shard| self.has_lost_majority(shard, since)) {
            let own = reports.iter().filter(|(_, replica)| replica.shard.id == shard.id);
            let best = own.max_by_key(|(_, replica)| (replica.shard.epoch.losses(), replica.log_end, replica.replica));
            let doubtful = heard.iter().find(|(store, heard)| may_have_data(shard, *store, heard, best.is_some()));
            // Without data even an old copy would be worth something.
            let silent = if best.is_some() { needed } else { silent.first() };
            let why = match (silent, doubtful) {
                (Some(store), _) => format!("{} was not given up, and does not answer", store.full_name()),
                (None, Some((store, _))) => format!("{} may have data of it, and is asked", self.name_of(*store)),
                (None, None) => {
                    match best {
                        Some((store, source)) => drafts.push(Draft { store: *store, source, shards: vec![shard] }),
                        None => without_data.push(shard),
                    }
                    continue;
                }
            };
            blocked.push((shard.id, format!("its majority is lost, and {why}")));
            if best.is_none() {
                unexplained.push(&shard.range);
            }
        }
        // A replica whose log lacks a split has the rows of two shards. Both must go on at once.
        drafts.retain(|draft| !unexplained.iter().any(|range| range.overlaps(&draft.source.shard.range)));
        let emptiest = cluster.usable().min_by(|a, b| cluster.score(*a).total_cmp(&cluster.score(*b)));
        let mut planned = Vec::new();
        for shard in without_data {
            let has_rows = |draft: &&mut Draft| covers(&draft.source.shard.range, &shard.range);
            match (drafts.iter_mut().find(has_rows), emptiest) {
                (Some(draft), _) => draft.shards.push(shard),
                (None, Some(store)) => planned.push((store, shard.id, ReplicaId::NONE, vec![shard.clone()])),
                (None, None) => {}
            }
        }
        planned.extend(drafts.into_iter().map(|Draft { store, source, shards }| {
            (store, source.shard.id, source.replica, shards.into_iter().cloned().collect())
        }));
        let renewed = planned.into_iter().map_while(|(store, shard, replica, into)| {
            let into = into.into_iter().map(|old| self.renewed(old, store)).collect::<Option<_>>()?;
            Some(Recovery { shard, replica, into })
        });
        Plan { recoveries: renewed.collect(), blocked }
    }

    /// The shard as it goes on, with one new replica on `store`. `None` if there are no ids now.
    fn renewed(&mut self, old: Shard, store: StoreId) -> Option<Shard> {
        let peer = Peer { replica: ReplicaId(self.ids.next()?), store, role: PeerRole::Voter };
        Some(Shard { epoch: old.epoch.after_loss(), peers: vec![peer], ..old })
    }

    /// Whether most voters are on stores that were not given up.
    pub(super) fn keeps_majority(&self, shard: &Shard) -> bool {
        let left = shard.voters().filter(|peer| !self.is_gone(peer.store) && !self.has_failed(shard.id, peer.store));
        2 * left.count() > shard.voters().count()
    }

    /// Whether the replica that the shard was to go on with is quarantined.
    fn has_failed(&self, shard: ShardId, store: StoreId) -> bool {
        let Some(heard) = self.view.stores.get(&store).filter(|heard| !heard.quarantined.is_empty()) else {
            return false;
        };
        let mut recoveries = self.meta().into_iter().flat_map(|meta| meta.recoveries());
        recoveries.any(|recovery| {
            let is_open = recovery.into.iter().any(|target| target.id == shard && !self.is_recovered(target));
            is_open && heard.quarantined.contains(&(recovery.shard, recovery.replica))
        })
    }

    fn has_lost_majority(&self, shard: &Shard, since: Instant) -> bool {
        let has_leader = self.view.shards_heard.get(&shard.id).is_some_and(|heard| *heard >= since);
        !has_leader && !self.keeps_majority(shard)
    }

    /// The shards whose data are sought.
    pub(super) fn sought(&self) -> Vec<ShardId> {
        self.search.as_ref().map_or_else(Vec::new, |search| search.sought.clone())
    }

    /// Whether a store must still recover the shard.
    pub(super) fn is_being_recovered(&self, shard: ShardId) -> bool {
        self.meta().is_some_and(|meta| {
            meta.recoveries()
                .flat_map(|recovery| &recovery.into)
                .any(|target| target.id == shard && !self.is_recovered(target))
        })
    }

    /// Whether the leader of the recovered shard has reported it.
    fn is_recovered(&self, target: &Shard) -> bool {
        let heard = self.view.shards.get(&target.id);
        heard.is_some_and(|heard| heard.route.shard.epoch.losses() >= target.epoch.losses())
    }

    /// The recoveries for `store`.
    pub(super) fn to_recover(&self, store: StoreId) -> Vec<Recovery> {
        let all = self.meta().into_iter().flat_map(|meta| meta.recoveries());
        let is_due = |shard: &Shard| shard.peer_on(store).is_some() && !self.is_recovered(shard);
        all.filter(|recovery| recovery.into.iter().any(is_due)).cloned().collect()
    }
}

/// The newest descriptor of each shard.
fn newest<'a>(all: impl Iterator<Item = &'a Shard>) -> BTreeMap<ShardId, &'a Shard> {
    let mut newest: BTreeMap<ShardId, &Shard> = BTreeMap::new();
    for shard in all {
        let known = newest.entry(shard.id).or_insert(shard);
        if known.epoch.is_older_than(shard.epoch) {
            *known = shard;
        }
    }
    newest
}

fn covers(outer: &KeyRange, inner: &KeyRange) -> bool {
    inner.without(vec![outer.clone()]).is_empty()
}

/// Whether the store may have data of the shard that it has not reported as without a leader. If other data are known,
/// only a member counts, and no quarantined one.
fn may_have_data(shard: &Shard, store: StoreId, heard: &HeardStore, is_known: bool) -> bool {
    let has_reported =
        heard.without.contains(&shard.id) || heard.leaderless.iter().any(|other| other.shard.id == shard.id);
    let is_quarantined = || heard.quarantined.iter().any(|(id, _)| *id == shard.id);
    !has_reported && (!is_known || shard.peer_on(store).is_some() && !is_quarantined())
}
