//! Repairs a store's corrupt values by fetching copies from other replicas. A copy is identified by its hash, so the
//! repair does not involve raft, and works even if every replica has some corruption.
//!
//! A value is *lost* only if every replica of its shard has responded that it has no copy, and no node finds one in its
//! [quarantined files](super::value_search). A value is not lost while a copy is merely unreachable or unreadable. Nor
//! is it lost if a replica may still compute it from the log, after catching up or after another of its values is
//! repaired.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use matrixkv_base::{
    buggify::buggify,
    log, planted,
    probe::probe,
    types::{DiskEvent, Epoch, Instant, KeyRange, ShardId, StoreId, TraceEvent, abbreviate_key},
    wire::{DiskReply, DiskRequest, Edit, Op, RepairState, Request, Response, StoreState, When, Write, decode, encode},
};
use matrixkv_core::{
    engine::{CorruptValue, Engine, EngineError, Table, View},
    shard::version_of_corrupt_value,
    store::{self, CorruptionStatus, StoredReplica, incoming_snapshot_ranges, stored_replicas},
};
use matrixkv_env::{BlockingPool, Channel, within};

use super::disk_state::{DiskState, NoIntactCopyReason};
use crate::{NodeError, context::Context, data::data_dir::put_meta, driver::mailbox::StoreMailbox};

/// The `Table::Meta` key of the row that lists the keys whose corrupt values are not repaired yet, so that a restart
/// finds them without a scrub.
const CORRUPT_KEYS_ROW_KEY: &[u8] = b"damage";
/// The maximum number of unrepaired keys that are persisted.
const PERSISTED_CORRUPT_KEYS_MAX: usize = 1024;
/// The maximum number of unrepaired keys that a disk report lists.
const REPORTED_CORRUPT_KEYS_MAX: usize = 100;

/// The maximum number of values that are repaired concurrently. Each response may carry a value of the maximum size.
const CONCURRENT_REPAIRS_MAX: usize = 8;
/// The timeout for a peer's response.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before the repair of a value is retried.
const REPAIR_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The minimum delay between two rounds of repairing corrupt values, which limits the load on the peers.
const REPAIR_ROUND_DELAY: Duration = Duration::from_millis(5);
/// The interval at which the store is told about progress while many values are being repaired.
const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// A corrupt value that has not been repaired yet.
struct PendingRepair {
    value: CorruptValue,
    repair_state: RepairState,
    retry_at: Instant,
    /// The shard of the corrupt value, and the local replica's applied index when the repair was first attempted. The
    /// raft entry that wrote the value is at or before that index.
    applied_index_at_detection: Option<(ShardId, u64)>,
}

/// The replicas and incoming raft snapshots that own a store's rows. Both lists are read at the same point in time,
/// because installing a raft snapshot moves its range from `incoming_ranges` to `replicas`.
struct StoredRowOwners {
    replicas: Vec<StoredReplica>,
    incoming_ranges: Vec<KeyRange>,
}

impl StoredRowOwners {
    fn read(view: &View) -> Result<StoredRowOwners, EngineError> {
        Ok(StoredRowOwners { replicas: stored_replicas(view)?, incoming_ranges: incoming_snapshot_ranges(view)? })
    }

    fn owner_of(&self, key: &[u8]) -> Option<&StoredReplica> {
        self.replicas.iter().find(|replica| replica.shard.range.contains(key))
    }
}

/// The state of the task that repairs corrupt values.
struct Repairer {
    context: Arc<Context>,
    disk_state: Arc<DiskState>,
    store_mailbox: StoreMailbox,
    /// The corrupt values that await repair, by their offset in the value log.
    pending_repairs_by_offset: BTreeMap<u64, PendingRepair>,
    /// The list of corrupt values that was last sent to the store, or `None` if it must be sent again even without a
    /// change.
    last_reported_corruption: Option<BTreeMap<Bytes, CorruptionStatus>>,
    published_at: Instant,
    persisted_corrupt_keys: BTreeSet<Bytes>,
}

/// Runs the repair task, which repairs every value that the engine lists as corrupt.
pub(crate) async fn run_repair_task(
    context: Arc<Context>,
    disk_state: Arc<DiskState>,
    store_mailbox: StoreMailbox,
) -> Result<(), NodeError> {
    let engine = context.engine.clone();
    let persisted_corrupt_keys = context.env.offload(move || recheck_known_corrupt_keys(&engine)).await?;
    let pending_repairs_by_offset = BTreeMap::new();
    let last_reported_corruption = Some(BTreeMap::new());
    let published_at = Instant::default();
    let mut repairer = Repairer {
        context: context.clone(),
        disk_state: disk_state.clone(),
        store_mailbox,
        pending_repairs_by_offset,
        last_reported_corruption,
        published_at,
        persisted_corrupt_keys,
    };
    loop {
        let due = repairer.next_values_to_repair();
        let is_busy = due.len() == CONCURRENT_REPAIRS_MAX;
        // Send the list of corrupt values to the store before asking the peers for intact copies. The peers may take
        // seconds to respond, and meanwhile the store must not split a shard at a newly corrupt value.
        if !is_busy {
            repairer.publish_corrupt_values().await?;
        }
        repairer.attempt_repairs(due).await?;
        if !is_busy || context.env.now().since(repairer.published_at) >= PROGRESS_REPORT_INTERVAL {
            repairer.publish_corrupt_values().await?;
        }
        context.env.sleep(REPAIR_ROUND_DELAY).await;
        let woken = disk_state.wake_repair.notified();
        if repairer.pending_repairs_by_offset.is_empty()
            && repairer.last_reported_corruption.is_some()
            && context.engine.corrupt_value_count() == 0
        {
            woken.await;
        } else if !is_busy {
            within(&context.env, REPAIR_RETRY_DELAY / 2, woken).await;
        }
    }
}

/// Rereads the keys that were corrupt before the node's last restart, so that the engine lists those that still are.
/// Returns the saved keys.
fn recheck_known_corrupt_keys(engine: &Engine) -> Result<BTreeSet<Bytes>, EngineError> {
    let view = engine.view();
    let saved: BTreeSet<Bytes> =
        view.get(Table::Meta, CORRUPT_KEYS_ROW_KEY)?.and_then(|row| decode(&row).ok()).unwrap_or_default();
    for key in &saved {
        if let Err(error @ (EngineError::Disk(_) | EngineError::CorruptFile(..))) = view.get(Table::Data, key) {
            return Err(error);
        }
    }
    Ok(saved)
}

impl Repairer {
    /// Synchronizes the pending repairs with the engine's list of corrupt values. Returns the value log offsets of the
    /// values to attempt next, which are those whose retry is most overdue.
    fn next_values_to_repair(&mut self) -> Vec<u64> {
        let now = self.context.env.now();
        let mut before = std::mem::take(&mut self.pending_repairs_by_offset);
        let must_discard = self.disk_state.must_discard_unrepairable_values.swap(false, Ordering::AcqRel);
        for value in self.context.engine.corrupt_values() {
            let known = before.remove(&value.offset()).filter(|known| known.value.hash() == value.hash());
            let mut pending_repair = known.unwrap_or(PendingRepair {
                value,
                repair_state: RepairState::SearchingForIntactCopy,
                retry_at: Instant::default(),
                applied_index_at_detection: None,
            });
            if must_discard && pending_repair.repair_state == RepairState::Lost {
                (pending_repair.repair_state, pending_repair.retry_at) = (RepairState::Discarded, now);
            }
            self.pending_repairs_by_offset.insert(pending_repair.value.offset(), pending_repair);
        }
        for finished in before.values() {
            self.disk_state.no_intact_copy_reasons().remove(&finished.value.key);
        }
        let due = self.pending_repairs_by_offset.iter().filter(|(_, pending_repair)| pending_repair.retry_at <= now);
        let mut due: Vec<_> = due.map(|(offset, pending_repair)| (pending_repair.retry_at, *offset)).collect();
        due.sort_unstable();
        due.into_iter().take(CONCURRENT_REPAIRS_MAX).map(|(_, offset)| offset).collect()
    }

    async fn attempt_repairs(&mut self, offsets: Vec<u64>) -> Result<(), EngineError> {
        if offsets.is_empty() {
            return Ok(());
        }
        let engine = self.context.engine.clone();
        let owners = self.context.env.offload(move || StoredRowOwners::read(&engine.view())).await?;
        buggify!(Corruption, "repair-late");
        for offset in &offsets {
            let pending_repair = self.pending_repairs_by_offset.get_mut(offset).expect("the repair is pending");
            let current = owners.owner_of(&pending_repair.value.key).map(|owner| (owner.shard.id, owner.applied_index));
            // Reset the recorded applied index if a split or merge has moved the key, because that index refers to the
            // log of the key's previous shard.
            if pending_repair.applied_index_at_detection.map(|(shard, _)| shard) != current.map(|(shard, _)| shard) {
                pending_repair.applied_index_at_detection = current;
            }
        }
        let results = join_all(
            offsets.iter().map(|offset| self.attempt_repair(&self.pending_repairs_by_offset[offset], &owners)),
        )
        .await;
        for (offset, repair_state) in offsets.into_iter().zip(results) {
            let Some(repair_state) = repair_state? else {
                let finished = self.pending_repairs_by_offset.remove(&offset).expect("the repair is pending");
                self.disk_state.no_intact_copy_reasons().remove(&finished.value.key);
                self.last_reported_corruption = None;
                continue;
            };
            let pending_repair = self.pending_repairs_by_offset.get_mut(&offset).expect("the repair is pending");
            pending_repair.retry_at = self.context.env.now() + REPAIR_RETRY_DELAY;
            if repair_state == RepairState::Lost && pending_repair.repair_state == RepairState::Discarded {
                delete_lost_key(&self.context, &pending_repair.value);
                continue;
            }
            if repair_state == RepairState::Lost && pending_repair.repair_state != RepairState::Lost {
                let key = abbreviate_key(&pending_repair.value.key);
                log::error!(key, "a value is damaged on all its replicas: `matrixkv ctl status` says what to do");
                self.context.env.observe(&TraceEvent::Disk(DiskEvent::ValueLost(key)));
            }
            pending_repair.repair_state = repair_state;
        }
        Ok(())
    }

    /// Makes one attempt to repair the value. Returns its repair state, or `None` if it is repaired or no replica needs
    /// it.
    async fn attempt_repair(
        &self,
        pending_repair: &PendingRepair,
        owners: &StoredRowOwners,
    ) -> Result<Option<RepairState>, EngineError> {
        let value = &pending_repair.value;
        if self.repair(value, None).await? {
            return Ok(None);
        }
        let owner = owners.owner_of(&value.key);
        let mut repair_state = RepairState::SearchingForIntactCopy;
        if let Some(owner) = owner {
            let own = self.context.identity.get().store;
            let others: Vec<_> =
                owner.shard.peers.iter().map(|peer| peer.store).filter(|store| *store != own).collect();
            let replies = join_all(others.iter().map(|store| self.request_copy(*store, owner, value))).await;
            buggify!(Corruption, "repair-answers-late", replies);
            if self.repair_from(&replies, value).await? {
                return Ok(None);
            }
            // Count a peer as having responded even if it cannot tell yet whether it has a copy. Otherwise two replicas
            // that are both stalled at a corrupt value would wait for each other forever.
            let mut search = (!replies.contains(&None)).then_some(NoIntactCopyReason::NoReplicaHasCopy);
            let applied_at_detection =
                pending_repair.applied_index_at_detection.map_or(owner.applied_index, |(_, index)| index);
            let mut replies = replies;
            for (store, reply) in others.iter().zip(&mut replies) {
                // Wait for a lagging replica, which may still receive an intact copy of the value, only if it can catch
                // up from the raft log. A replica that is further behind needs a raft snapshot, which cannot be sent
                // while the shard contains a corrupt value.
                let lacks_entries = |applied| (owner.truncated_index..applied_at_detection).contains(&applied);
                let is_behind = matches!(reply, Some(DiskReply::NoRowCopy { applied, .. }) if lacks_entries(*applied));
                planted!(LoseValueOfLaggard, let is_behind = false);
                if is_behind && !self.is_replica_stalled(*store, owner.shard.id).await {
                    probe!(Corruption, "a damaged value waits for a replica that is behind");
                    *reply = None;
                    search = Some(NoIntactCopyReason::AwaitsLaggingReplica);
                }
            }
            match search {
                Some(search) => self.disk_state.no_intact_copy_reasons().insert(value.key.clone(), search),
                None => self.disk_state.no_intact_copy_reasons().remove(&value.key),
            };
            repair_state = repair_state_from_replies(&replies, owner.applied_index);
            if repair_state == RepairState::Lost {
                let other_replies = self.request_copies_from_non_replicas(owner, value).await;
                if self.repair_from(&other_replies, value).await? {
                    return Ok(None);
                }
                // Check the route cache for a newer epoch, which may mean that this replica's value is obsolete. The
                // replies alone may not show that, because the shard may have moved to stores that this replica does
                // not know about.
                let routed = self.context.router.routes().find(&value.key).map(|route| route.shard.epoch);
                let is_superseded = repair_state_from_replies(&other_replies, owner.applied_index)
                    == RepairState::Superseded
                    || has_newer_shard(routed, owner.shard.epoch, replies.iter().chain(&other_replies).flatten());
                // The value cannot be declared lost while another node is still searching for it or has not responded,
                // because that node may have the last intact copy.
                let is_undecided = other_replies.iter().any(|reply| matches!(reply, None | Some(DiskReply::Report(_))));
                // Reread the local value to confirm its corruption before declaring it lost. If the disk only failed to
                // read it, this node may still have the last intact copy.
                let engine = self.context.engine.clone();
                let corrupt = value.clone();
                if is_superseded {
                    repair_state = RepairState::Superseded;
                } else if is_undecided
                    || !self
                        .context
                        .env
                        .offload_to(BlockingPool::Reads, move || engine.is_corruption_confirmed(&corrupt))
                        .await
                {
                    repair_state = RepairState::SearchingForIntactCopy;
                }
            }
        }
        // If the corrupt value belongs to a raft snapshot that is still arriving, keep it listed until the snapshot is
        // installed and the repair can query the shard's peers. Otherwise `ctl verify` would report the node as intact
        // in the meantime.
        let is_arriving = owners.incoming_ranges.iter().any(|range| range.contains(&value.key));
        probe!(Corruption, is_arriving, "a damaged value waits for the rest of its snapshot");
        let engine = self.context.engine.clone();
        let corrupt = value.clone();
        let is_needed = owner.is_some() || is_arriving;
        if is_needed && self.context.env.offload(move || engine.is_current_value(&corrupt)).await? {
            return Ok(Some(repair_state));
        }
        self.context.engine.forget_corrupt_value(value);
        Ok(None)
    }

    /// Requests an intact copy of `value` from this store and from the stores that have no replica of its shard. A node
    /// that has quarantined its data files rejoins as a new store, so even a store without a replica may find the value
    /// in those old files.
    async fn request_copies_from_non_replicas(
        &self,
        owner: &StoredReplica,
        value: &CorruptValue,
    ) -> Vec<Option<DiskReply>> {
        let own = self.context.identity.get().store;
        let stores = self.context.address_book().stores.clone();
        let is_unqueried = |id: StoreId| id == own || owner.shard.peer_on(id).is_none();
        // Skip stores that are down, which would make every round wait for a timeout.
        let candidates = stores.values().filter(|store| is_unqueried(store.id) && store.state != StoreState::Down);
        join_all(candidates.map(|store| self.request_copy(store.id, owner, value))).await
    }

    async fn repair_from(&self, replies: &[Option<DiskReply>], value: &CorruptValue) -> Result<bool, EngineError> {
        for reply in replies {
            if let Some(DiskReply::RowCopy(copy)) = reply
                && self.repair(value, Some(copy.clone())).await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn request_copy(&self, store: StoreId, owner: &StoredReplica, value: &CorruptValue) -> Option<DiskReply> {
        if self.context.address_book().stores.get(&store)?.state.is_lost_or_removed() {
            return Some(DiskReply::NoRowCopy { applied: 0, has_other_row: false });
        }
        let key = value.key.clone();
        let hash = value.hash();
        let start = value.intact_value_prefix();
        self.call(store, DiskRequest::FetchRowCopy { shard: owner.shard.id, key, hash, start }).await
    }

    /// Returns whether the replica of `shard` on `store` can apply no further entries, because it is stalled at a
    /// corrupt value or its node has a corrupt page. A repair does not wait for such a replica to catch up: if its log
    /// held an intact copy of the value, it would already have returned that copy.
    async fn is_replica_stalled(&self, store: StoreId, shard: ShardId) -> bool {
        let Some(DiskReply::Report(report)) = self.call(store, DiskRequest::GetDiskReport).await else { return false };
        report.corrupt_file.is_some() || report.stalled_shards.iter().any(|(stalled, _)| *stalled == shard)
    }

    async fn call(&self, store: StoreId, request: DiskRequest) -> Option<DiskReply> {
        let address = self.context.address_book().stores.get(&store)?.client_address.clone();
        match self.context.router.rpc().call(Channel::Client, &address, Request::Disk(request), PEER_TIMEOUT).await {
            Ok(Response::Disk(reply)) => Some(reply),
            _ => None,
        }
    }

    async fn repair(&self, value: &CorruptValue, copy: Option<Bytes>) -> Result<bool, EngineError> {
        let engine = self.context.engine.clone();
        let corrupt = value.clone();
        let is_repaired = self.context.env.offload(move || engine.repair(&corrupt, copy)).await?;
        if is_repaired {
            self.disk_state.no_intact_copy_reasons().remove(&value.key);
            log::warn!(key = abbreviate_key(&value.key), "repaired a damaged value in store.values");
            self.disk_state.lock_report().repaired_value_count += 1;
            self.context.metrics.record_value_repair();
        }
        Ok(is_repaired)
    }

    /// Reports the corrupt values that are not repaired yet to the store and in the node's disk report, and persists
    /// their keys.
    async fn publish_corrupt_values(&mut self) -> Result<(), EngineError> {
        self.published_at = self.context.env.now();
        let corrupt = |PendingRepair { value, repair_state, .. }: &PendingRepair| {
            (
                value.key.clone(),
                CorruptionStatus {
                    repair_state: *repair_state,
                    can_overwrite_value: version_of_corrupt_value(value).is_some(),
                },
            )
        };
        let all: BTreeMap<_, _> = self.pending_repairs_by_offset.values().map(corrupt).collect();
        if self.last_reported_corruption.as_ref() == Some(&all) {
            return Ok(());
        }
        let mut keys: Vec<_> = all.iter().map(|(key, corrupt)| (key.clone(), corrupt.repair_state)).collect();
        keys.sort_by_key(|(_, repair_state)| *repair_state < RepairState::Lost);
        let saved: BTreeSet<_> = keys.iter().take(PERSISTED_CORRUPT_KEYS_MAX).map(|(key, _)| key.clone()).collect();
        keys.truncate(REPORTED_CORRUPT_KEYS_MAX);
        self.context.metrics.set_corrupt_value_count(all.len() as u64);
        {
            let mut report = self.disk_state.lock_report();
            (report.corrupt_value_count, report.corrupt_keys) = (all.len() as u64, keys);
        }
        self.last_reported_corruption =
            self.store_mailbox.send(store::Input::CorruptValues(all.clone())).then_some(all);
        if saved != self.persisted_corrupt_keys {
            put_meta(&self.context.env, &self.context.engine, CORRUPT_KEYS_ROW_KEY, encode(&saved)).await?;
            self.persisted_corrupt_keys = saved;
        }
        Ok(())
    }
}

/// Derives a value's repair state from the peers' `replies`, none of which contains a copy. `own` is the local
/// replica's applied index.
fn repair_state_from_replies(replies: &[Option<DiskReply>], own: u64) -> RepairState {
    let is_ahead = |reply: &DiskReply| matches!(*reply, DiskReply::NoRowCopy { applied, has_other_row } if applied > own || applied == own && has_other_row);
    let has_none =
        |reply: &Option<DiskReply>| matches!(reply, Some(DiskReply::CopyIsCorrupt | DiskReply::NoRowCopy { .. }));
    if replies.iter().flatten().any(is_ahead) {
        RepairState::Superseded
    } else if replies.iter().all(has_none) {
        RepairState::Lost
    } else {
        RepairState::SearchingForIntactCopy
    }
}

/// Returns whether the corrupt value is obsolete: its key belongs to a shard that split or merged after this replica's
/// epoch `own`, and none of the stores' `replies` reports a corrupt copy too. `routed` is the epoch of the key's cached
/// route.
///
/// Comparing the replicas' applied indexes cannot detect this case: once a shard has been merged and then moved, no
/// store has a replica of the old shard.
fn has_newer_shard<'a>(routed: Option<Epoch>, own: Epoch, mut replies: impl Iterator<Item = &'a DiskReply>) -> bool {
    // Compare only the epochs' range versions, and ignore `conf_ver`. The route may belong to a neighbouring shard that
    // owned the key earlier, but has a higher `conf_ver` because it had more membership changes.
    let is_later = routed.is_some_and(|routed| routed.version > own.version);
    // A later epoch alone does not make the value obsolete. It may come from a split, which hands values to the new
    // shard without reading them, so that shard may have inherited the corrupt value. Also require that no store has
    // reported its own copy as corrupt.
    is_later && replies.all(|reply| *reply != DiskReply::CopyIsCorrupt)
}

/// Deletes a key whose value is corrupt on all replicas, at an administrator's request. The delete is conditional on
/// the row's version, so it spares a key that a client has overwritten since.
///
/// If the version is unreadable too, the delete uses one that cannot match, and removes the key indirectly: applying it
/// stalls on the corrupt value, and the leader resolves that stall by removing the row.
fn delete_lost_key(context: &Context, value: &CorruptValue) {
    let when = When::Version(version_of_corrupt_value(value).unwrap_or(u64::MAX));
    let router = context.router.clone();
    let write = Write { precondition: when, ..Write::unconditional(value.key.clone(), Edit::Remove) };
    // Ignore the result: the deletion is retried for as long as the value stays in the list of corrupt values.
    context.env.spawn("delete a lost key", async move { drop(router.send(Op::Write(write)).await) });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_lost_only_if_no_replica_can_have_it() {
        let at = |applied, has_other_row| Some(DiskReply::NoRowCopy { applied, has_other_row });
        let also = || Some(DiskReply::CopyIsCorrupt);
        assert_eq!(repair_state_from_replies(&[], 7), RepairState::Lost);
        assert_eq!(repair_state_from_replies(&[also(), at(6, true)], 7), RepairState::Lost);
        assert_eq!(repair_state_from_replies(&[also(), None], 7), RepairState::SearchingForIntactCopy);
        assert_eq!(
            repair_state_from_replies(&[also(), Some(DiskReply::Report(Box::default()))], 7),
            RepairState::SearchingForIntactCopy
        );
        assert_eq!(repair_state_from_replies(&[None, at(8, false)], 7), RepairState::Superseded);
        assert_eq!(repair_state_from_replies(&[also(), at(7, true)], 7), RepairState::Superseded);
    }

    #[test]
    fn only_a_later_split_or_merge_supersedes_a_corrupt_value() {
        let own = Epoch { conf_ver: 3, version: 5 };
        let later = Some(Epoch { conf_ver: 3, version: 6 });
        let replies = [DiskReply::NoRowCopy { applied: 0, has_other_row: true }, DiskReply::CopyIsCorrupt];
        assert!(has_newer_shard(later, own, replies[..1].iter()));
        assert!(!has_newer_shard(later, own, replies.iter()));
        for routed in [None, Some(own), Some(Epoch { conf_ver: 9, version: 4 })] {
            assert!(!has_newer_shard(routed, own, replies[..1].iter()), "{routed:?}");
        }
    }
}
