//! Takes consistent snapshots and reads their pages. The coordinating node holds no essential state: any node can query
//! the stores for their shard views, which are the snapshot's parts for the individual shards.
//!
//! Invariants:
//! - a snapshot uses only stores whose write pauses all began before the first of them ended
//!   (simulator check `Transactions`);
//! - a locked key shows its transaction's write if the primary lock is committed in the snapshot. So a snapshot never
//!   shows part of a transaction, and never waits for one (simulator check `Transactions`).

mod changes;
mod pause;
mod shard_views;
mod shared;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
pub(crate) use changes::ConsistentSnapshotRevisions;
use futures_util::future::{BoxFuture, join_all};
use matrixkv_base::{
    buggify::buggify,
    config::Limits,
    mutex::lock,
    probe::probe,
    types::{ClusterVersion, Instant, KeyRange, Order},
    wire::{
        Change, CommittedKeyChange, ConsistentSnapshotId, ConsistentSnapshotPage, ConsistentSnapshotReply,
        ConsistentSnapshotRow, ConsistentSnapshotStep, Request, Response, ScanDetail, Ttl,
    },
};
use matrixkv_env::Backoff;
use pause::{PauseRefusal, WritePauseHistory};
use shard_views::{ConsistentSnapshotCache, ShardViewLocations};
use shared::SnapshotSharingState;

use crate::{
    error::{Cause, Error, unavailable},
    router::Router,
};

/// Timeout for a store's response to a quick request about a consistent snapshot, such as which of its shards the store
/// holds.
const STORE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Initial delay before retrying a consistent snapshot, doubled up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_MIN: Duration = Duration::from_millis(30);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Takes and reads consistent snapshots for a node's clients. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ConsistentSnapshotCoordinator {
    router: Router,
    cache: Arc<Mutex<ConsistentSnapshotCache>>,
    /// How long the stores needed to pause their writes for earlier consistent snapshots. Determines the length of the
    /// write pause for the next one.
    write_pause_history: Arc<Mutex<WritePauseHistory>>,
    snapshot_sharing_state: Arc<Mutex<SnapshotSharingState>>,
    /// The initial limit on how long the stores pause their writes for a snapshot: this node's `limits.cut-pause-max`.
    /// It may grow up to `write_pause_max` if the stores are slow to pause.
    base_write_pause: Duration,
    /// The upper limit to which the write pause may grow in a slow cluster.
    write_pause_max: Duration,
}

impl ConsistentSnapshotCoordinator {
    pub fn new(router: Router, limits: &Limits) -> ConsistentSnapshotCoordinator {
        ConsistentSnapshotCoordinator {
            router,
            cache: Arc::default(),
            write_pause_history: Arc::default(),
            snapshot_sharing_state: Arc::default(),
            base_write_pause: limits.cut_pause_max,
            write_pause_max: limits.write_pause_max(),
        }
    }

    async fn call_store(
        &self,
        address: &str,
        snapshot: ConsistentSnapshotId,
        step: ConsistentSnapshotStep,
        timeout: Duration,
    ) -> Option<ConsistentSnapshotReply> {
        buggify!(ConsistentSnapshots, "cut-step-refused", return None);
        buggify!(ConsistentSnapshots, "cut-step-late");
        match self.router.call_while_responsive(address, Request::ConsistentSnapshot(snapshot, step), timeout).await {
            Ok(Response::ConsistentSnapshot(reply)) => Some(reply),
            _ => None,
        }
    }

    async fn call_stores(
        &self,
        addresses: &[String],
        snapshot: ConsistentSnapshotId,
        step: ConsistentSnapshotStep,
        timeout: Duration,
    ) -> Vec<Option<ConsistentSnapshotReply>> {
        join_all(addresses.iter().map(|address| self.call_store(address, snapshot, step.clone(), timeout))).await
    }

    /// Sends `step` to the stores at `addresses` in the background, and ignores the responses.
    fn send_in_background(&self, addresses: Vec<String>, snapshot: ConsistentSnapshotId, step: ConsistentSnapshotStep) {
        let coordinator = self.clone();
        let send =
            async move { drop(coordinator.call_stores(&addresses, snapshot, step, STORE_RESPONSE_TIMEOUT).await) };
        self.router.env().spawn("step of a cut", send);
    }

    /// Sends `step` to the stores at `addresses`. Returns which store holds each shard of the snapshot, and whether all
    /// stores responded.
    async fn gather_shard_views(
        &self,
        addresses: &[String],
        snapshot: ConsistentSnapshotId,
        step: ConsistentSnapshotStep,
    ) -> (ShardViewLocations, bool) {
        let replies = self
            .call_stores(
                addresses,
                snapshot,
                step,
                self.router.rpc().add_round_trip_margin(STORE_RESPONSE_TIMEOUT + self.base_write_pause),
            )
            .await;
        let have_all_responded = replies.iter().all(Option::is_some);
        (ShardViewLocations::new(addresses, replies), have_all_responded)
    }

    /// Takes a consistent snapshot owned by `user` that covers at least the `needed` keys, retrying until the request
    /// deadline. An administrator's snapshot has priority.
    pub fn begin<'a>(
        &'a self,
        needed: &'a KeyRange,
        user: &'a str,
        is_admin: bool,
    ) -> BoxFuture<'a, Result<ConsistentSnapshotId, Error>> {
        Box::pin(async move {
            self.router.require_registered()?;
            let deadline = self.router.env().now() + self.router.request_deadline();
            let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
            loop {
                let reason = match self.try_create_snapshot(needed, user, is_admin, deadline).await {
                    Ok(snapshot) => return Ok(snapshot),
                    Err(reason) => reason,
                };
                probe!(ConsistentSnapshots, "a cut lacks a piece and begins again");
                self.back_off(&mut backoff, deadline, &reason).await?;
            }
        })
    }

    /// Sleeps before the next snapshot attempt. Fails with `reason`, the last attempt's error, if the next one could
    /// not finish before `deadline`.
    async fn back_off(&self, backoff: &mut Backoff, deadline: Instant, reason: &Error) -> Result<(), Error> {
        let wait = self.router.rng().jitter(backoff.next_delay());
        if self.router.env().now() + wait + self.shortest_write_pause() >= deadline {
            let reason = format!("the consistent snapshot of all shards has timed out: {reason}");
            return Err(unavailable(reason));
        }
        self.router.env().sleep(wait).await;
        Ok(())
    }

    /// Makes one attempt at a consistent snapshot that covers `needed`. The error explains why the attempt failed.
    async fn try_create_snapshot(
        &self,
        needed: &KeyRange,
        user: &str,
        is_admin: bool,
        deadline: Instant,
    ) -> Result<ConsistentSnapshotId, Error> {
        let snapshot = ConsistentSnapshotId::new(self.router.rng().nonzero_id(), user);
        let attempt = match self
            .snapshot_during_write_pause(snapshot, |length| ConsistentSnapshotStep::PauseWrites(length, is_admin))
            .await
        {
            Ok(attempt) => attempt,
            Err(PauseRefusal::RetryLater(reason)) => return Err(unavailable(reason)),
            Err(PauseRefusal::MustUseSharedSnapshot) => {
                return self.copy_next_shared_snapshot(needed, user, is_admin, deadline).await;
            }
        };
        let is_complete = attempt.shard_views.covers(needed);
        self.adjust_write_pause_duration(&attempt, is_complete);
        if !is_complete {
            let reason = attempt.missing_shards_reason();
            self.send_in_background(attempt.paused_store_addresses, snapshot, ConsistentSnapshotStep::Release);
            return Err(unavailable(reason));
        }
        lock(&self.cache).insert(snapshot, attempt.shard_views, self.router.env().now());
        Ok(snapshot)
    }

    /// Returns whether the consistent snapshot has expired or was released on every store that responds.
    pub async fn is_expired(&self, snapshot: ConsistentSnapshotId) -> bool {
        let replies = self
            .call_stores(
                &self.router.store_addresses(),
                snapshot,
                ConsistentSnapshotStep::ListShardViews,
                self.router.rpc().add_round_trip_margin(STORE_RESPONSE_TIMEOUT),
            )
            .await;
        replies.iter().flatten().all(|reply| matches!(reply, ConsistentSnapshotReply::NotFound))
    }

    /// Releases a consistent snapshot, so that the stores free the point-in-time views of their data that back it.
    pub fn release_snapshot(&self, snapshot: ConsistentSnapshotId) {
        lock(&self.cache).remove(snapshot);
        self.send_in_background(self.router.store_addresses(), snapshot, ConsistentSnapshotStep::Release);
    }

    /// Returns the address of the store that holds `key` in the consistent snapshot. Also sends a keep-alive to all
    /// stores if one is due, so that the snapshot does not expire while it is being read.
    async fn locate_key(&self, snapshot: ConsistentSnapshotId, key: &[u8]) -> Result<String, Error> {
        let cached = lock(&self.cache).record_key_read(snapshot, key, self.router.env().now());
        if let Some((address, needs_keep_alive)) = cached {
            if needs_keep_alive {
                self.send_in_background(
                    self.router.store_addresses(),
                    snapshot,
                    ConsistentSnapshotStep::ListShardViews,
                );
            }
            return Ok(address);
        }
        probe!(ConsistentSnapshots, "a node asks the stores for the pieces of a cut");
        let (shard_views, have_all_responded) = self
            .gather_shard_views(&self.router.store_addresses(), snapshot, ConsistentSnapshotStep::ListShardViews)
            .await;
        let shard_views = lock(&self.cache).insert(snapshot, shard_views, self.router.env().now());
        match shard_views.find(key) {
            Some((_, address)) => Ok(address.clone()),
            None if have_all_responded => Err(snapshot_expired_error()),
            None => Err(unavailable("a store that may hold this part of the snapshot does not respond")),
        }
    }

    async fn call_store_for_key(
        &self,
        snapshot: ConsistentSnapshotId,
        key: &[u8],
        step: ConsistentSnapshotStep,
    ) -> Result<ConsistentSnapshotReply, Error> {
        let address = self.locate_key(snapshot, key).await?;
        match self.call_store(&address, snapshot, step, self.router.request_deadline()).await {
            None => Err(unavailable("the store that holds this part of the snapshot does not respond")),
            Some(ConsistentSnapshotReply::RetryLater(reason)) => Err(unavailable(reason)),
            Some(ConsistentSnapshotReply::ValueLost(reason)) => Err(Error::new(Cause::ValueLost, reason)),
            Some(ConsistentSnapshotReply::NotFound) => Err(snapshot_expired_error()),
            Some(ConsistentSnapshotReply::PageWithTimestamp(page, unix_millis)) => {
                Ok(ConsistentSnapshotReply::Page(ConsistentSnapshotPage {
                    ttl_base_unix_millis: Some(unix_millis),
                    ..page
                }))
            }
            Some(reply) => Ok(reply),
        }
    }

    /// Reads the first page of `range` from one shard of a consistent snapshot, as stored and without resolving locks.
    async fn read_page_without_resolving_locks(
        &self,
        snapshot: ConsistentSnapshotId,
        detail: ScanDetail,
        range: KeyRange,
        order: Order,
        rows_max: u32,
        bytes_max: u32,
    ) -> Result<ConsistentSnapshotPage, Error> {
        let mut part = range.clone();
        loop {
            if order == Order::Descending {
                part.start = lock(&self.cache).last_shard_boundary_in(snapshot, &part);
            }
            let step = if !detail.has_values() && self.router.supports_version(ClusterVersion::RELEASE_0_2_0) {
                ConsistentSnapshotStep::ReadKeysPage {
                    range: part.clone(),
                    rows_max,
                    bytes_max,
                    is_reverse: order == Order::Descending,
                }
            } else {
                ConsistentSnapshotStep::page(part.clone(), rows_max, bytes_max, order)
            };
            let ConsistentSnapshotReply::Page(mut page) = self.call_store_for_key(snapshot, &part.start, step).await?
            else {
                return Err(Error::unexpected_reply("a snapshot request"));
            };
            if order == Order::Descending && *part.start < *page.end && part.extends_past(&page.end) {
                // A descending scan must begin in the last shard of the range, but the range extends past the queried
                // shard, into one that this node did not know about. Retry from where the queried shard ends. This node
                // now knows more shards: the request above has cached the locations of all shards of the snapshot,
                // except those whose stores did not respond.
                part.start = page.end.into();
                continue;
            }
            if range.start < part.start {
                probe!(
                    ConsistentSnapshots,
                    page.next_page_cursor.is_none(),
                    "a reverse scan in a cut reaches the shard before"
                );
                page.next_page_cursor.get_or_insert(part.start.into());
            }
            return Ok(page);
        }
    }

    /// Reads the first rows of `range` in `order` from one shard of a consistent snapshot. Transaction locks on these
    /// rows are already resolved, so each returned row has its `value_and_ttl_millis` set and its `write_lock` unset.
    pub fn read_page(
        &self,
        snapshot: ConsistentSnapshotId,
        range: KeyRange,
        order: Order,
        rows_max: u32,
        bytes_max: u32,
    ) -> BoxFuture<'_, Result<ConsistentSnapshotPage, Error>> {
        self.read_page_with_detail(snapshot, ScanDetail::Values, range, order, rows_max, bytes_max)
    }

    /// Reads a page like [`Self::read_page`]. If `detail` does not ask for values, the rows may have empty values.
    pub fn read_page_with_detail(
        &self,
        snapshot: ConsistentSnapshotId,
        detail: ScanDetail,
        range: KeyRange,
        order: Order,
        rows_max: u32,
        bytes_max: u32,
    ) -> BoxFuture<'_, Result<ConsistentSnapshotPage, Error>> {
        Box::pin(async move {
            self.router.require_registered()?;
            let page =
                self.read_page_without_resolving_locks(snapshot, detail, range, order, rows_max, bytes_max).await?;
            self.resolve_locks(snapshot, page, order, bytes_max).await
        })
    }

    /// Resolves each locked row in `page` according to its transaction's primary lock, and drops the rows without a
    /// value.
    async fn resolve_locks(
        &self,
        snapshot: ConsistentSnapshotId,
        mut page: ConsistentSnapshotPage,
        order: Order,
        bytes_max: u32,
    ) -> Result<ConsistentSnapshotPage, Error> {
        let mut committed = BTreeMap::new();
        let mut bytes = 0;
        for ConsistentSnapshotRow { key, mut value_and_ttl_millis, write_lock } in std::mem::take(&mut page.rows) {
            if let Some((owner, version)) = write_lock {
                let effects: &BTreeMap<Bytes, Option<CommittedKeyChange>> = match committed.entry(owner.id) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => {
                        match self
                            .call_store_for_key(
                                snapshot,
                                &owner.primary,
                                ConsistentSnapshotStep::ReadCommittedWrites(owner.clone()),
                            )
                            .await?
                        {
                            ConsistentSnapshotReply::CommittedWrites(effects) => {
                                new.insert(effects.into_iter().collect())
                            }
                            _ => return Err(Error::unexpected_reply("a snapshot request")),
                        }
                    }
                };
                let effect =
                    effects.get(&key).and_then(Option::as_ref).filter(|effect| effect.reserved_version == version);
                if let Some(change) = effect.and_then(|effect| effect.change.as_ref()) {
                    probe!(ConsistentSnapshots, "a cut has a write that only its anchor knows");
                    value_and_ttl_millis = apply_change(value_and_ttl_millis, change);
                }
            }
            // The store has already applied the byte limit, but enforce it again. Locked keys may have been replaced
            // above with the values that their transactions committed, and those may be larger.
            let length = key.len() + value_and_ttl_millis.as_ref().map_or(0, |(value, _)| value.len());
            if bytes > 0 && bytes + length > bytes_max as usize {
                page.next_page_cursor = Some(order.scan_position_of(key));
                break;
            }
            bytes += length;
            if value_and_ttl_millis.is_some() {
                page.rows.push(ConsistentSnapshotRow { key, value_and_ttl_millis, write_lock: None });
            }
        }
        Ok(page)
    }
}

/// Applies `change` to an `old` value and its remaining TTL. Returns `None` if the key does not exist afterwards.
fn apply_change(old: Option<(Bytes, Option<u64>)>, change: &Change) -> Option<(Bytes, Option<u64>)> {
    let remaining_ttl =
        |ttl: &Ttl| ttl.expiry_after_write(old.as_ref().and_then(|(_, remaining_ttl)| *remaining_ttl), 0);
    match change {
        Change::Put(value, ttl) => Some((value.clone(), remaining_ttl(ttl))),
        Change::KeepValue(ttl) => old.as_ref().map(|(value, _)| (value.clone(), remaining_ttl(ttl))),
        Change::Remove => None,
    }
}

fn snapshot_expired_error() -> Error {
    Error::invalid("this cut has expired, was released, or does not cover these keys; start again with a new one")
}
