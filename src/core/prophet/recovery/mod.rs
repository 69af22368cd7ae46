//! Recovery of shards that have lost the majority of their replicas for good.
//!
//! An administrator gives up stores whose data are lost ([`StoreState::Lost`]). Shards that keep a majority get new
//! replicas as usual. Each of the others goes on with the data of one replica: the one with the longest log, which may
//! lack the last writes. If no replica is left, the shard begins empty. After a [restore](crate::restore) from
//! snapshots no replica counts for a majority, so every shard goes on in this way.
//!
//! Invariants:
//! - a shard is recovered only after a time in which no leader reported it, and every store that may have its data did
//!   report;
//! - a shard goes on with no key of a shard that was split off it, however old Prophet's descriptor is;
//! - no keys begin empty while a store reports rows of them, in a replica of any shard or in a remnant;
//! - the decision is replicated before a store hears of it, so two replicas never both go on;
//! - the new epoch is further ahead than a lost replica can have come, so whatever it says is old.

mod plan;
mod refused;
mod search;

use self::plan::Plan;
pub(super) use self::search::Search;
use super::{Command, Prophet, Waiting};
use crate::{
    types::{Instant, Peer, Shard, ShardId, StoreId},
    wire::{Recovery, StoreInfo, StoreState},
};

/// The refusal of a store that was given up.
pub(super) fn given_up(store: &StoreInfo) -> String {
    format!(
        "{} was given up: its shards went on without it. Move its folder away and keep it, since it may have \
         writes that they lack. With an empty data folder the node returns as a new store",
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
        let is_restoring = self.is_restoring();
        if meta.is_restoring() && !is_restoring {
            self.finish_restore();
        }
        if lost.is_empty() && !is_restoring {
            self.leader.get_mut().replace_search(None);
            return;
        }
        let leader = self.leader.get_mut();
        let since = leader.search().map_or(self.now, |search| search.since);
        if leader.search().is_none() {
            leader.replace_search(Some(Search { since, ..Search::default() }));
        }
        // By then the stores have reported which shards they lead, and which of their replicas know no leader.
        let promised = self.leader.view().stores.values().map(|heard| heard.info.silence_max()).max();
        if self.now.since(since) < self.patience().max(promised.unwrap_or_default()) {
            return;
        }
        let is_confirmed = self.open_recoveries().next().is_none();
        let last = self.leader.get_mut().replace_search(None).expect("it was made above");
        self.report_overdue(&last);
        let Plan { recoveries, blocked, outvoted, gaps, is_done } = self.plan(&last);
        // A store takes no vote for a sought shard that it lacks, so no leader is elected before the order arrives.
        let orders = recoveries.iter().chain(self.open_recoveries());
        let ordered: Vec<_> = orders.flat_map(|recovery| &recovery.into).cloned().collect();
        // Two shards may wait for each other, so the stores must report on both in the same round.
        let mut sought = outvoted;
        sought.extend(blocked.iter().map(|(shard, _)| *shard).chain(ordered.iter().map(|shard| shard.id)));
        let sought = sought.into_iter().collect();
        let next = Search { since: self.now, sought, gaps, ordered, withheld: self.withheld() };
        self.leader.get_mut().replace_search(Some(next));
        self.leader.view_mut().blocked.extend(blocked);
        for recovery in recoveries {
            let (shard, store) = (recovery.into[0].id, recovery.into[0].peers[0].store);
            let how = if recovery.replica.is_none() { "empty, since no replica is left," } else { "with the data" };
            let reason = format!("{shard} goes on {how} on {}: its majority is lost", self.name_of(store));
            if !self.propose(Waiting::NoRequest, &Command::Recover(recovery)) {
                return;
            }
            self.decide(reason);
        }
        // A log that was applied for a recovery may have split off a shard that Prophet did not know of.
        if is_restoring && is_confirmed && is_done {
            self.leader.get_mut().has_restored_shards = true;
            self.decide("every shard has gone on after the restore from snapshots".into());
        }
        for store in lost.into_iter().filter(|_| is_confirmed && is_done) {
            if self.check_store_removal(store).is_ok() {
                self.propose(Waiting::NoRequest, &Command::SetStoreState { store, state: StoreState::Removed });
            }
        }
    }

    /// Whether some shards may still have to go on from their snapshots.
    pub(super) fn is_restoring(&self) -> bool {
        self.meta().is_some_and(|meta| meta.is_restoring()) && !self.leader.get().has_restored_shards
    }

    /// Ends the restore once the shards have their replicas again. Until then they may
    /// [fill the disks](super::cluster::Cluster::restoring_from) as far as those were filled before.
    fn finish_restore(&mut self) {
        let Some(meta) = self.meta() else { return };
        let stores = meta.stores().values().filter(|store| matches!(store.state, StoreState::Up | StoreState::Down));
        let wanted = meta.settings().max_replicas.min(stores.count());
        let fewest = meta.shards().values().map(|shard| shard.voters().count()).min().unwrap_or(wanted);
        self.leader.view_mut().fewest_voters = fewest;
        if fewest >= wanted && self.propose(Waiting::NoRequest, &Command::FinishRestore) {
            self.decide("the restore from snapshots is finished: every shard has its replicas".into());
        }
    }

    pub(super) fn is_fenced(&self, peer: &Peer) -> bool {
        self.meta().is_some_and(|meta| meta.is_fenced(peer.replica))
    }

    fn holds_replicas(&self, store: StoreId) -> bool {
        self.meta().is_some_and(|meta| meta.shards().values().any(|shard| shard.peer_on(store).is_some()))
    }

    /// Whether most voters are on stores that were not given up.
    pub(super) fn keeps_majority(&self, shard: &Shard) -> bool {
        let is_in_use =
            |store| self.meta().is_some_and(|meta| meta.stores().contains_key(&store)) && !self.is_gone(store);
        let is_left = |peer: &&Peer| {
            !self.is_fenced(peer)
                && is_in_use(peer.store)
                && !self.has_failed(shard.id, peer.store)
                && !self.has_moved(shard.id, peer)
        };
        2 * shard.voters().filter(is_left).count() > shard.voters().count()
    }

    /// Whether the shard's descriptor may lack moves: a member of Prophet has gone on alone, and no leader of the shard
    /// has reported to this one.
    fn is_unconfirmed(&self, shard: ShardId) -> bool {
        let may_have_forgotten = self.meta().is_some_and(|meta| meta.may_have_forgotten());
        may_have_forgotten && !self.leader.view().shards.contains_key(&shard) && !self.is_being_recovered(shard)
    }

    /// Whether so many stores of the shard's voters lack its replica that the others are no majority. A merge that no
    /// leader has reported leaves a shard so.
    fn is_evicted(&self, shard: &Shard) -> bool {
        let lacks = |peer: &&Peer| {
            self.is_gone(peer.store)
                || self.leader.view().stores.get(&peer.store).is_some_and(|heard| heard.without.contains(&shard.id))
        };
        2 * shard.voters().filter(lacks).count() >= shard.voters().count()
    }

    /// Whether a store has yet to make this shard from a replica of its snapshot. A second order would outdate the first
    /// one, which may take those rows at any moment.
    fn awaits_restored_rows(&self, shard: &Shard) -> bool {
        let Some(order) = self.open_recoveries().find(|order| order.into.iter().any(|target| target.id == shard.id))
        else {
            return false;
        };
        let heard = self.leader.view().stores.get(&order.into[0].peers[0].store);
        self.meta().is_some_and(|meta| meta.is_fenced(order.replica))
            && heard.is_some_and(|heard| heard.leaderless.iter().any(|own| own.replica == order.replica))
    }

    /// Whether the store has reported that it lacks a replica of an unconfirmed descriptor.
    fn has_moved(&self, shard: ShardId, peer: &Peer) -> bool {
        self.is_unconfirmed(shard)
            && self.leader.view().stores.get(&peer.store).is_some_and(|heard| {
                let mut replicas = heard.leaderless.iter();
                heard.without.contains(&shard)
                    || replicas.any(|own| own.shard.id == shard && own.replica != peer.replica)
            })
    }

    /// Whether the replica that the shard was to go on with is quarantined.
    fn has_failed(&self, shard: ShardId, store: StoreId) -> bool {
        let Some(heard) = self.leader.view().stores.get(&store).filter(|heard| !heard.quarantined.is_empty()) else {
            return false;
        };
        let mut recoveries = self.meta().into_iter().flat_map(|meta| meta.recoveries());
        recoveries.any(|recovery| {
            let is_open = recovery.into.iter().any(|target| target.id == shard && !self.is_recovered(target));
            is_open && heard.quarantined.contains(&(recovery.shard, recovery.replica))
        })
    }

    pub(super) fn had_leader(&self, shard: ShardId, since: Instant) -> bool {
        self.leader.view().shards_heard.get(&shard).is_some_and(|heard| *heard >= since)
    }

    /// The recoveries of which some shard has not been reported yet.
    fn open_recoveries(&self) -> impl Iterator<Item = &Recovery> {
        let all = self.meta().into_iter().flat_map(|meta| meta.recoveries());
        all.filter(|recovery| recovery.into.iter().any(|target| !self.is_recovered(target)))
    }

    /// The shards whose data are sought.
    pub(super) fn sought(&self) -> Vec<ShardId> {
        self.leader.get().search().map_or_else(Vec::new, |search| {
            let is_open = |shard: &ShardId| self.is_being_recovered(*shard) || !self.had_leader(*shard, search.since);
            search.sought.iter().copied().filter(is_open).collect()
        })
    }

    /// Whether a store must still recover the shard, or another one from its rows.
    pub(super) fn is_being_recovered(&self, shard: ShardId) -> bool {
        let is_open = |target: &Shard| target.id == shard && !self.is_recovered(target);
        self.open_recoveries().any(|recovery| recovery.shard == shard || recovery.into.iter().any(is_open))
    }

    /// Whether the leader of the recovered shard has reported it.
    fn is_recovered(&self, target: &Shard) -> bool {
        let heard = self.leader.view().shards.get(&target.id);
        heard.is_some_and(|heard| heard.route.shard.epoch.losses() >= target.epoch.losses())
    }

    /// The recoveries for `store`.
    pub(super) fn to_recover(&self, store: StoreId) -> Vec<Recovery> {
        let all = self.meta().into_iter().flat_map(|meta| meta.recoveries());
        let is_due =
            |shard: &Shard| shard.peer_on(store).is_some() && !self.is_recovered(shard) && !self.is_superseded(shard);
        let withheld = || self.leader.get().search().into_iter().flat_map(|search| &search.withheld);
        let due = all.filter(|recovery| recovery.into.iter().any(is_due));
        due.filter(|recovery| withheld().all(|withheld| withheld.order != **recovery)).cloned().collect()
    }
}
