//! Queries the stores for the changes between two consistent snapshots, for a continuous backup.

use bytes::Bytes;
use matrixkv_base::{
    probe::probe,
    types::{Incarnation, KeyRange, Order, StoreId},
    wire::{
        ChangedKeys, ConsistentSnapshotId, ConsistentSnapshotPage, ConsistentSnapshotReply, ConsistentSnapshotStep,
        ShardTtlClockReading, ShardViewRevision,
    },
};

use super::{ConsistentSnapshotCoordinator, STORE_RESPONSE_TIMEOUT, snapshot_expired_error};
use crate::error::{Cause, Error};

/// The revisions and locked keys of all shards in a consistent snapshot.
pub struct ConsistentSnapshotRevisions {
    /// The stores that hold the snapshot.
    pub stores: Vec<(StoreId, Incarnation)>,
    /// For each shard in key order, its revision in the snapshot and all of its locked keys. Together, the shards cover
    /// the whole key space.
    pub shard_views: Vec<ShardViewRevision>,
    /// The time on each shard's TTL clock (the clock by which its keys expire) as of the snapshot. Shards without such
    /// a clock are omitted.
    pub ttl_clock_times: Vec<ShardTtlClockReading>,
}

impl ConsistentSnapshotCoordinator {
    /// Returns the revisions and locked keys of all shards in a consistent snapshot. From this call on, every queried
    /// store records which keys change, for the next continuous backup, even if it holds no part of this snapshot.
    pub async fn collect_shard_revisions(
        &self,
        snapshot: ConsistentSnapshotId,
    ) -> Result<ConsistentSnapshotRevisions, Error> {
        self.router.require_registered()?;
        let timeout = self.router.rpc().add_round_trip_margin(STORE_RESPONSE_TIMEOUT);
        let replies = self
            .call_stores(&self.router.store_addresses(), snapshot, ConsistentSnapshotStep::ListShardRevisions, timeout)
            .await;
        let have_all_responded =
            replies.iter().all(|reply| !matches!(reply, None | Some(ConsistentSnapshotReply::RetryLater(_))));
        let mut revisions =
            ConsistentSnapshotRevisions { stores: Vec::new(), shard_views: Vec::new(), ttl_clock_times: Vec::new() };
        for reply in replies {
            let (store, incarnation, shard_views, times) = match reply {
                Some(ConsistentSnapshotReply::Revisions(store, incarnation, shard_views)) => {
                    (store, incarnation, shard_views, Vec::new())
                }
                Some(ConsistentSnapshotReply::RevisionsWithTimes(store, incarnation, shard_views, times)) => {
                    (store, incarnation, shard_views, times)
                }
                _ => continue,
            };
            revisions.stores.push((store, incarnation));
            revisions.shard_views.extend(shard_views);
            revisions.ttl_clock_times.extend(times);
        }
        revisions.shard_views.sort_by(|one, other| one.range.start.cmp(&other.range.start));
        // Remove duplicates, because two addresses may lead to the same store.
        revisions.shard_views.dedup();
        if !KeyRange::all()
            .subtract(revisions.shard_views.iter().map(|shard_view| shard_view.range.clone()).collect())
            .is_empty()
        {
            let unavailable =
                Error::new(Cause::Unavailable, "a store that holds part of the snapshot does not respond");
            return Err(if have_all_responded { snapshot_expired_error() } else { unavailable });
        }
        for shard_view in &mut revisions.shard_views {
            while let Some(from) = shard_view.more_locks_from.take() {
                let step = ConsistentSnapshotStep::ListLockedKeys(KeyRange {
                    start: from.to_vec(),
                    end: shard_view.range.end.clone(),
                });
                let ConsistentSnapshotReply::Page(page) = self.call_store_for_key(snapshot, &from, step).await? else {
                    return Err(Error::unexpected_reply("a snapshot request"));
                };
                probe!(Backups, !page.rows.is_empty(), "a continuous backup finds a lock in the view of its cut");
                shard_view.locked_keys.extend(page.rows.into_iter().map(|row| row.key));
                shard_view.more_locks_from = page.next_page_cursor.filter(|next| shard_view.range.contains(next));
            }
        }
        Ok(revisions)
    }

    /// Returns the first page of the keys in `range` that changed between the revision `after` and `snapshot`. `range`
    /// must lie within one shard of the snapshot.
    pub async fn changed_keys(
        &self,
        snapshot: ConsistentSnapshotId,
        range: KeyRange,
        after: u64,
    ) -> Result<ChangedKeys, Error> {
        self.router.require_registered()?;
        match self
            .call_store_for_key(
                snapshot,
                &range.start.clone(),
                ConsistentSnapshotStep::ListChangedKeys { range, after },
            )
            .await?
        {
            ConsistentSnapshotReply::ChangedKeys(changed) => Ok(changed),
            _ => Err(Error::unexpected_reply("a snapshot request")),
        }
    }

    /// Reads the rows of `keys` from one shard of a consistent snapshot, like [`Self::read_page`]. `keys` must be
    /// ascending and not empty.
    pub async fn read_rows_by_key(
        &self,
        snapshot: ConsistentSnapshotId,
        keys: Vec<Bytes>,
        bytes_max: u32,
    ) -> Result<ConsistentSnapshotPage, Error> {
        self.router.require_registered()?;
        match self
            .call_store_for_key(snapshot, &keys[0].clone(), ConsistentSnapshotStep::ReadRows { keys, bytes_max })
            .await?
        {
            ConsistentSnapshotReply::Page(page) => {
                self.resolve_locks(snapshot, page, Order::Ascending, bytes_max).await
            }
            _ => Err(Error::unexpected_reply("a snapshot request")),
        }
    }
}
