//! Deduplicates writes to one key by their write ids. A retry of a recent write gets the result of the first attempt,
//! and changes nothing.

use serde::{Deserialize, Serialize};

use crate::{
    planted,
    wire::{ConditionalWriteResult, RecentWrite, WriteId},
};

/// How long a write id is retained, in milliseconds of the shard's service time, which excludes outages (see
/// [`super::clock`]). All times in this module are service times.
const WRITE_ID_RETENTION_MILLIS: u64 = 10 * 60_000;
/// The maximum number of write ids in a row. Further writes are rejected, since evicting an id could let its write be
/// applied twice.
const WRITE_IDS_PER_ROW_MAX: usize = 256;

/// The ids and results of the recent writes to a key, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentWrites(Vec<ExpiringWriteRecord>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ExpiringWriteRecord {
    write: RecentWrite,
    /// The time after which this record expires, in milliseconds on the shard's clock, not counting outages
    /// (`time_excluding_outages`).
    expires_at_millis: u64,
}

/// The part of a write id, its request hash or its idempotency key, that determines which
/// [bucket](WriteId::overflow_bucket_key) stores the id when the key's own row is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OverflowBucketSelector {
    RequestHash,
    IdempotencyKey,
}

impl OverflowBucketSelector {
    pub fn for_write_id(id: WriteId) -> OverflowBucketSelector {
        if id.has_idempotency_key_hash() {
            OverflowBucketSelector::IdempotencyKey
        } else {
            OverflowBucketSelector::RequestHash
        }
    }
}

impl ExpiringWriteRecord {
    /// Returns which part of a write id selects its bucket, or `None` if this entry is not an overflow marker. When a
    /// key's own row is full, further write ids go into [buckets](super::buckets), and a marker entry in the row says
    /// so. There are two kinds of marker:
    /// - `IdInOverflowBucket`: the request's hash selects the bucket.
    /// - A copy of the last id that was stored in a bucket: the idempotency key selects the bucket. This is the only
    ///   stored id whose `may_use_overflow_bucket` flag is not cleared.
    fn overflow_bucket_selector(&self) -> Option<OverflowBucketSelector> {
        match self.write {
            RecentWrite::IdInOverflowBucket => Some(OverflowBucketSelector::RequestHash),
            RecentWrite::IdAndResult(id, _) if id.has_idempotency_key_hash() && id.may_use_overflow_bucket() => {
                Some(OverflowBucketSelector::IdempotencyKey)
            }
            RecentWrite::IdAndResult(..) => None,
        }
    }
}

impl RecentWrites {
    /// Returns whether no write is stored.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the service time (shard time minus outages) after which all entries have expired, or `None` if there are
    /// none.
    pub fn last_expiry(&self) -> Option<u64> {
        self.0.last().map(|write| write.expires_at_millis)
    }

    pub(super) fn map_expiries(&mut self, convert: impl Fn(u64) -> u64) {
        self.0.iter_mut().for_each(|write| write.expires_at_millis = convert(write.expires_at_millis));
    }

    /// Drops the entries that have expired at `time`.
    pub fn remove_expired(&mut self, time: u64) {
        self.0.retain(|write| write.expires_at_millis >= time);
    }

    /// Looks up an earlier attempt of the write `id` that has not expired at `time`, and returns its id and result. The
    /// returned id differs from `id` if one attempt was authenticated and the other anonymous.
    pub fn find_earlier_attempt(&self, id: WriteId, time: u64) -> Option<(WriteId, ConditionalWriteResult)> {
        // Search the newest entries first. An anonymous `id` may match the writes of several users, and is most likely
        // a retry of the latest one.
        planted!(ForgetWriteIds, return None);
        self.unexpired(time).rev().find_map(|entry| match entry.write {
            RecentWrite::IdAndResult(known, result) if known.is_same_write(id) => Some((known, result)),
            _ => None,
        })
    }

    /// Returns whether a different request with the same `Idempotency-Key` as `id` is still retained at `time`.
    pub fn has_idempotency_key_conflict(&self, id: WriteId, time: u64) -> bool {
        self.unexpired(time)
            .any(|entry| matches!(entry.write, RecentWrite::IdAndResult(known, _) if known.conflicts_with(id)))
    }

    /// Returns the number of entries that have not expired at `time`.
    pub fn count_unexpired(&self, time: u64) -> usize {
        self.unexpired(time).count()
    }

    /// Returns the milliseconds until there is room for another write id, or `None` if there is room at `time`.
    pub fn millis_until_free_slot(&self, time: u64) -> Option<u64> {
        self.unexpired(time).nth_back(WRITE_IDS_PER_ROW_MAX - 1).map(|write| write.expires_at_millis - time + 1)
    }

    /// Returns the milliseconds from `time` until the last write id in the key's buckets expires. Considers only the
    /// buckets chosen by `selector`, and returns `None` if they hold no unexpired id.
    pub(super) fn overflow_retention_millis_left(&self, selector: OverflowBucketSelector, time: u64) -> Option<u64> {
        self.unexpired(time)
            .rfind(|entry| entry.overflow_bucket_selector() == Some(selector))
            .map(|marker| marker.expires_at_millis - time + 1)
    }

    /// Returns whether ids of recent writes to this key may be stored in [buckets](super::buckets), in addition to
    /// those in the key's own row.
    pub fn uses_overflow_buckets(&self) -> bool {
        self.0.iter().any(|entry| entry.overflow_bucket_selector().is_some())
    }

    /// Records that the write `id` was stored in one of the key's buckets at `time`, so that retries search there too.
    pub fn mark_stored_in_overflow_bucket(&mut self, id: WriteId, result: ConditionalWriteResult, time: u64) {
        let selector = OverflowBucketSelector::for_write_id(id);
        self.0.retain(|entry| entry.overflow_bucket_selector() != Some(selector));
        let marker = match selector {
            OverflowBucketSelector::RequestHash => RecentWrite::IdInOverflowBucket,
            OverflowBucketSelector::IdempotencyKey => {
                RecentWrite::IdAndResult(id.with_overflow_bucket_allowed(true), result)
            }
        };
        self.push(marker, time);
    }

    fn unexpired(&self, time: u64) -> impl DoubleEndedIterator<Item = &ExpiringWriteRecord> {
        self.0.iter().filter(move |write| write.expires_at_millis >= time)
    }

    /// Records the id and result of a write that is applied at `time`.
    pub fn add(&mut self, id: WriteId, result: ConditionalWriteResult, time: u64) {
        self.push(RecentWrite::IdAndResult(id.with_overflow_bucket_allowed(false), result), time);
    }

    fn push(&mut self, write: RecentWrite, time: u64) {
        self.0.push(ExpiringWriteRecord { write, expires_at_millis: time.saturating_add(WRITE_ID_RETENTION_MILLIS) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Edit, Write};

    #[test]
    fn write_id_is_kept_for_ten_minutes_and_never_evicted() {
        let mut writes = RecentWrites::default();
        let id = |number: usize| {
            Write::unconditional("key".into(), Edit::Remove).with_deduplication_id(&number.to_be_bytes()).id.unwrap()
        };
        let result = |version| ConditionalWriteResult { is_applied: true, version: Some(version) };
        (0..WRITE_IDS_PER_ROW_MAX).for_each(|number| writes.add(id(number), result(number as u64), number as u64));
        assert_eq!(writes.millis_until_free_slot(300), Some(WRITE_ID_RETENTION_MILLIS - 299));
        assert_eq!(writes.find_earlier_attempt(id(7), 0), Some((id(7), result(7))));
        assert_eq!(
            (
                writes.find_earlier_attempt(id(6), WRITE_ID_RETENTION_MILLIS + 7),
                writes.millis_until_free_slot(WRITE_ID_RETENTION_MILLIS + 1)
            ),
            (None, None)
        );
        writes.remove_expired(WRITE_ID_RETENTION_MILLIS + 7);
        assert_eq!(
            (writes.find_earlier_attempt(id(6), 0), writes.find_earlier_attempt(id(7), 0)),
            (None, Some((id(7), result(7))))
        );
        writes.remove_expired(writes.last_expiry().unwrap() + 1);
        assert!(writes.is_empty());
    }
}
