//! Stores the ids of the writes to a key that carry an `Idempotency-Key`. The key's own row holds the first few. A busy
//! key spills the rest into 4,096 *buckets*: private rows that sort just after the key. The idempotency key selects the
//! bucket (before cluster version 18, the request's hash does). A write therefore touches two short rows, however many
//! ids there are, and splits, merges, snapshots and expiry treat buckets like any other row.
//!
//! Invariant: while a bucket holds a write id, the key's row has a spill marker. The marker makes a retry search its
//! bucket for an earlier attempt, even if the retry is not allowed to spill. If a shard boundary has separated that
//! bucket from the key, the search is impossible and the write is rejected (tests below).

use bytes::Bytes;

use super::{
    KvMachine, Reply, Row, ShardStats,
    kv::RowSummary,
    recent_writes::{OverflowBucketSelector, RecentWrites},
};
use crate::{
    engine::{Batch, EngineError},
    probe::probe,
    threshold::{Threshold, threshold},
    types::RowChangeCause,
    wire::{BusyKey, ConditionalWriteResult, WriteId},
};

/// The number of write ids that a key's own row holds before further ids spill into buckets. The limit is small because
/// every write to the key rewrites the ids in its row.
const INLINE_WRITE_IDS_MAX: Threshold<usize> = threshold!("row-write-ids", 16);

/// The retry delay in milliseconds for a write from a node that has not learned of cluster version 18 yet. Until it
/// has, its write ids lack the idempotency key, which the shard needs to search the written key's buckets for an
/// earlier attempt.
const LEGACY_WRITE_ID_RETRY_MILLIS: u64 = 1000;

/// A decoded bucket: an internal overflow row that holds write ids which do not fit into the row of a frequently
/// written key.
pub(super) struct OverflowBucket {
    key: Bytes,
    row: Row,
    stats: ShardStats,
}

impl OverflowBucket {
    /// Returns how many milliseconds after shard time `time` this overflow row can store another write id, or `None` if
    /// it already can.
    fn millis_until_free_slot(&self, time: u64) -> Option<u64> {
        // A client may happen to use the bucket's row key as its own key, and lock it in a transaction. While the row
        // is locked, report a wait of one millisecond, so that the write is retried.
        self.row.recent_writes.millis_until_free_slot(time).or(self.row.lock.as_ref().map(|_| 1))
    }
}

impl KvMachine {
    /// Looks up an earlier attempt of the write `id`: first in `writes`, the write ids stored in the row of `key`, and
    /// then in the key's buckets (overflow rows for write ids). Returns that attempt's id and result, if any. Rejects
    /// the write if an earlier attempt cannot be ruled out, if a different request has used its idempotency key, or if
    /// there is no room to store its id.
    pub(super) fn find_write(
        &mut self,
        key: &[u8],
        id: WriteId,
        writes: &RecentWrites,
        batch: &mut Batch,
    ) -> Result<Result<Option<(WriteId, ConditionalWriteResult)>, Reply>, EngineError> {
        let time = self.time_excluding_outages();
        if let Some(found) = writes.find_earlier_attempt(id, time) {
            return Ok(Ok(Some(found)));
        }
        let mut has_conflict = writes.has_idempotency_key_conflict(id, time);
        let mut wait = writes.millis_until_free_slot(time);
        let mut wait_for_lookup = None;
        let own_selector = OverflowBucketSelector::for_write_id(id);
        // Search two buckets: the one selected by the idempotency key, and the one selected by the request hash. An
        // attempt from before the upgrade to cluster version 18 is in the latter, since its id did not include the
        // idempotency key.
        for (selector, lookup_id) in [
            (OverflowBucketSelector::IdempotencyKey, id),
            (OverflowBucketSelector::RequestHash, id.without_idempotency_key()),
        ] {
            let spilled_for = writes.overflow_retention_millis_left(selector, time);
            let spills = selector == own_selector && self.should_use_overflow_bucket(id, writes);
            if spilled_for.is_none() && !spills {
                continue;
            }
            if OverflowBucketSelector::for_write_id(lookup_id) != selector {
                // The earlier attempt may be recorded in an overflow bucket (a row for write ids that do not fit into
                // the key's own row), but this write id lacks the idempotency key that selects the bucket. The sending
                // node omits that key until it learns of the upgrade to cluster version 18, which it soon will, so tell
                // it to retry.
                wait_for_lookup = Some(LEGACY_WRITE_ID_RETRY_MILLIS);
                continue;
            }
            let Some(bucket) = self.read_overflow_bucket(key, lookup_id, batch)? else {
                probe!(Retries, spilled_for.is_some(), "a boundary has parted a key from a bucket");
                wait_for_lookup = wait_for_lookup.max(spilled_for);
                continue;
            };
            if let Some(found) = bucket.row.recent_writes.find_earlier_attempt(id, time) {
                probe!(Retries, "a retry finds its first try in a bucket");
                return Ok(Ok(Some(found)));
            }
            has_conflict |= bucket.row.recent_writes.has_idempotency_key_conflict(id, time);
            if spills {
                // The write may be retried as soon as either the key's own row or this bucket has room for its id, so
                // take the shorter wait. `None` means that there is room now, and `min` prefers it to any `Some`.
                wait = wait.min(bucket.millis_until_free_slot(time));
            }
        }
        if has_conflict {
            return Ok(Err(Reply::IdempotencyKeyReused));
        }
        Ok(wait_for_lookup.or(wait).map_or(Ok(None), |millis| Err(key_busy_reply(millis))))
    }

    /// Returns the overflow bucket in which to record `id`, the id of a new write to `key`. Returns `None` if the id
    /// belongs in `writes`, the list in the key's own row.
    pub(super) fn overflow_bucket_for(
        &mut self,
        key: &[u8],
        id: WriteId,
        writes: &RecentWrites,
        batch: &mut Batch,
    ) -> Result<Option<OverflowBucket>, EngineError> {
        let bucket =
            if self.should_use_overflow_bucket(id, writes) { self.read_overflow_bucket(key, id, batch)? } else { None };
        Ok(bucket.filter(|bucket| bucket.millis_until_free_slot(self.time_excluding_outages()).is_none()))
    }

    /// Writes a bucket that [`record_write_id`] has updated. Returns the bucket's key and its next expiry time on the
    /// shard's TTL clock.
    pub(super) fn write_overflow_bucket(
        &mut self,
        OverflowBucket { key, row, stats }: OverflowBucket,
        batch: &mut Batch,
    ) -> (Bytes, u64) {
        probe!(Retries, "a busy key spills an id into a bucket");
        let stored = RowSummary::from_known_stats(stats, row.content.as_ref());
        self.replace_row(key.clone(), stored, &row, RowChangeCause::Write { id: None, is_done: false }, batch);
        (key, row.next_expiry(self.outage_millis()).expect("the bucket holds a write id, which expires"))
    }

    fn should_use_overflow_bucket(&self, id: WriteId, writes: &RecentWrites) -> bool {
        id.may_use_overflow_bucket()
            && writes.count_unexpired(self.time_excluding_outages()) >= INLINE_WRITE_IDS_MAX.get()
    }

    /// Reads the overflow bucket (an extra row for the write ids of `key`) to which `id` maps. Returns `None` if the
    /// bucket is in another shard.
    fn read_overflow_bucket(
        &mut self,
        key: &[u8],
        id: WriteId,
        batch: &mut Batch,
    ) -> Result<Option<OverflowBucket>, EngineError> {
        let key = id.overflow_bucket_key(key);
        if !self.shard.range.contains(&key) {
            return Ok(None);
        }
        let (row, stats) = self.load_row(&key, true, batch)?;
        Ok(Some(OverflowBucket { key, row, stats }))
    }
}

/// Records the id and result of a write that is applied at `time`, for deduplicating retries. They go into `bucket` if
/// there is one, and otherwise into the key's own `writes`.
pub(super) fn record_write_id(
    writes: &mut RecentWrites,
    bucket: Option<&mut OverflowBucket>,
    id: WriteId,
    result: ConditionalWriteResult,
    time: u64,
) {
    let Some(OverflowBucket { row, .. }) = bucket else { return writes.add(id, result, time) };
    row.recent_writes.remove_expired(time);
    row.recent_writes.add(id, result, time);
    writes.mark_stored_in_overflow_bucket(id, result, time);
}

fn key_busy_reply(retry_after_millis: u64) -> Reply {
    Reply::KeyIsBusy(BusyKey { retry_after_seconds: retry_after_millis.div_ceil(1000) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        engine::Engine,
        env::MemoryDisk,
        shard::ProposalContext,
        types::{Epoch, KeyRange, Shard, ShardId},
        wire::{Edit, Write, WriteReplyDetail},
    };

    struct Fixture {
        machine: KvMachine,
        batch: Batch,
        _engine: Engine,
    }

    impl Fixture {
        /// Creates a shard whose key `k` has received `count` writes, with the ids `0..count`.
        fn with_writes(count: u64, may_spill: bool) -> Fixture {
            let engine = Engine::open(&MemoryDisk::default(), "/store.redb".as_ref()).unwrap();
            let shard = Shard { id: ShardId(1), range: KeyRange::all(), epoch: Epoch::FIRST, peers: Vec::new() };
            let mut fixture =
                Fixture { machine: KvMachine::empty(shard), batch: Batch::new(engine.view()), _engine: engine };
            (0..count).for_each(|number| assert_eq!(fixture.write(number, may_spill), Ok(number + 1)));
            fixture
        }

        /// Writes the key `k` with a write id derived from `number`. Returns the key's new version, or the reason why
        /// the write was rejected.
        fn write(&mut self, number: u64, may_spill: bool) -> Result<u64, BusyKey> {
            let put = Write {
                reply_detail: WriteReplyDetail::Version,
                ..Write::unconditional("k".into(), Edit::Put("v".into()))
            };
            let mut write = put.with_deduplication_id(&number.to_be_bytes());
            write.id = write.id.map(|id| id.with_overflow_bucket_allowed(may_spill));
            match self
                .machine
                .write(write, ProposalContext::without_time_or_size_limit(Epoch::FIRST.version), &mut self.batch)
                .unwrap()
            {
                Reply::Written(written, ..) => Ok(written.condition_result.version.unwrap()),
                Reply::KeyIsBusy(reason) => Err(reason),
                other => panic!("{other:?}"),
            }
        }
    }

    impl Fixture {
        /// Writes `k` with the idempotency key `number`, as a node at cluster version 18 does. Returns the write's
        /// version, or `None` if the idempotency key is rejected as reused.
        fn write_with_idempotency_key(&mut self, number: u64, value: &'static str) -> Option<u64> {
            let put = Write {
                reply_detail: WriteReplyDetail::Version,
                ..Write::unconditional("k".into(), Edit::Put(value.into()))
            };
            let mut write = put.with_idempotency_key(&number.to_be_bytes());
            write.id = write.id.map(|id| id.with_overflow_bucket_allowed(true));
            match self
                .machine
                .write(write, ProposalContext::without_time_or_size_limit(Epoch::FIRST.version), &mut self.batch)
                .unwrap()
            {
                Reply::Written(written, ..) => written.condition_result.version,
                Reply::IdempotencyKeyReused => None,
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn reused_idempotency_key_is_rejected_for_ten_minutes_on_a_busy_key() {
        let mut fixture = Fixture::with_writes(0, true);
        (0..1000).for_each(|number| assert_eq!(fixture.write_with_idempotency_key(number, "v"), Some(number + 1)));
        for number in 0..1000 {
            fixture.machine.bytes_read = 0;
            assert_eq!(fixture.write_with_idempotency_key(number, "changed"), None);
            assert!(fixture.machine.bytes_read < 2000, "{} bytes", fixture.machine.bytes_read);
            assert_eq!(fixture.write_with_idempotency_key(number, "v"), Some(number + 1));
        }
        fixture.machine.shard_time_millis += 600_001;
        assert_eq!(fixture.write_with_idempotency_key(500, "changed"), Some(1001));
    }

    #[test]
    fn retries_apply_once_across_upgrade_to_cluster_version_18() {
        let mut fixture = Fixture::with_writes(100, true);
        (0..200).for_each(|number| assert_eq!(fixture.write_with_idempotency_key(number, "v"), Some(number + 1)));
        (0..200).for_each(|number| assert_eq!(fixture.write_with_idempotency_key(number, "v"), Some(number + 1)));
        // Retry without the hash of the idempotency key, like a node that has not learned of the upgrade to cluster
        // version 18.
        (0..100).for_each(|number| assert_eq!(fixture.write(number, true), Ok(number + 1)));
        for number in 100..200 {
            let retried = fixture.write(number, true);
            assert!(retried == Ok(number + 1) || retried == Err(BusyKey { retry_after_seconds: 1 }), "{retried:?}");
        }
        assert_eq!(fixture.machine.revision, 200);
    }

    #[test]
    fn write_id_lookup_on_a_busy_key_reads_only_two_short_rows() {
        let mut fixture = Fixture::with_writes(10_000, true);
        for number in 0..10_000 {
            fixture.machine.bytes_read = 0;
            assert_eq!(fixture.write(number, number % 2 == 0), Ok(number + 1));
            assert!(fixture.machine.bytes_read < 2000, "{} bytes", fixture.machine.bytes_read);
        }
        fixture.machine.shard_time_millis += 600_001;
        assert_eq!(fixture.write(9_999, true), Ok(10_001));
    }

    #[test]
    fn row_full_of_write_ids_keeps_them_and_spills_new_ones_after_upgrade() {
        let mut fixture = Fixture::with_writes(256, false);
        fixture.machine.shard_time_millis += 100_500;
        assert_eq!(fixture.write(256, false), Err(BusyKey { retry_after_seconds: 500 }));
        assert_eq!([256, 3, 256].map(|number| fixture.write(number, true)), [257, 4, 257].map(Ok));
    }

    #[test]
    fn key_split_from_its_write_id_rows_never_applies_a_retry_twice() {
        let mut fixture = Fixture::with_writes(100, true);
        fixture.machine.shard.range.end = b"k\0".to_vec();
        assert_eq!(fixture.write(3, true), Ok(4));
        assert!(fixture.write(99, true).is_err());
        fixture.machine.shard_time_millis += 600_001;
        assert_eq!(fixture.write(100, true), Ok(101));
    }
}
