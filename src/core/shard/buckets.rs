//! The places of a key's `Idempotency-Key`s. Its row remembers the first few. A busy key spills the others into 4,096
//! *buckets*: private rows just after its own, chosen by the id's name, or by its hash before cluster version 18. So a
//! write reads and writes two short rows, however many ids there are, and splits, merges, snapshots and expiry treat
//! buckets as any row.
//!
//! Invariant: while a bucket remembers a write, the row of its key has a mark. So a try finds an earlier one also
//! without the leave to spill, and a key that a boundary has parted from its buckets refuses what it cannot look up
//! (tests below).

use bytes::Bytes;

use super::{
    KvMachine, Reply, Row, Sums,
    kv::Stored,
    writes::{RecentWrites, SpilledBy},
};
use crate::{
    engine::{Batch, EngineError},
    probe::probe,
    threshold::{Threshold, threshold},
    types::Cause,
    wire::{BusyKey, Judged, WriteId},
};

/// A row with so many ids spills further ones. Each write of the key copies them.
const ROW_IDS: Threshold<usize> = threshold!("row-write-ids", 16);

/// The wait of a write without a name, at a key whose buckets can only be searched by name.
const NAME_WAIT_MILLIS: u64 = 1000;

/// A bucket that a command has read.
pub(super) struct Bucket {
    key: Bytes,
    row: Row,
    sums: Sums,
}

impl Bucket {
    /// The milliseconds until it takes another id; `None` if it does at `time`.
    fn wait_for_room(&self, time: u64) -> Option<u64> {
        // A client's key may have its name, and be locked for a moment.
        self.row.writes.wait_for_room(time).or(self.row.lock.as_ref().map(|_| 1))
    }
}

impl KvMachine {
    /// The id and the result of an earlier try of the write `id` of `key`, whose row has `writes`. It is refused if
    /// there may be such a try, if another request has used its name, or if it could not be remembered.
    pub(super) fn find_write(
        &mut self,
        key: &[u8],
        id: WriteId,
        writes: &RecentWrites,
        batch: &mut Batch,
    ) -> Result<Result<Option<(WriteId, Judged)>, Reply>, EngineError> {
        let time = self.service_time();
        if let Some(found) = writes.find(id, time) {
            return Ok(Ok(Some(found)));
        }
        let mut has_conflict = writes.has_conflict(id, time);
        let mut wait = writes.wait_for_room(time);
        let mut wait_for_lookup = None;
        let own = SpilledBy::of(id);
        // An earlier try may have come without its name, before the upgrade.
        for (by, form) in [(SpilledBy::Name, id), (SpilledBy::Hash, id.without_name())] {
            let spilled_for = writes.spilled_for(by, time);
            let spills = by == own && self.spills(id, writes);
            if spilled_for.is_none() && !spills {
                continue;
            }
            if SpilledBy::of(form) != by {
                // The node that sent this try has not heard of the upgrade yet, and will soon send names too.
                wait_for_lookup = Some(NAME_WAIT_MILLIS);
                continue;
            }
            let Some(bucket) = self.bucket(key, form, batch)? else {
                probe!(Retries, spilled_for.is_some(), "a boundary has parted a key from a bucket");
                wait_for_lookup = wait_for_lookup.max(spilled_for);
                continue;
            };
            if let Some(found) = bucket.row.writes.find(id, time) {
                probe!(Retries, "a retry finds its first try in a bucket");
                return Ok(Ok(Some(found)));
            }
            has_conflict |= bucket.row.writes.has_conflict(id, time);
            if spills {
                // `None`, for room at once, is the least.
                wait = wait.min(bucket.wait_for_room(time));
            }
        }
        if has_conflict {
            return Ok(Err(Reply::ReusedName));
        }
        Ok(wait_for_lookup.or(wait).map_or(Ok(None), |millis| Err(busy(millis))))
    }

    /// The bucket that is to remember the new write `id` of `key`; `None` if the row, which has `writes`, is to.
    pub(super) fn bucket_to_spill(
        &mut self,
        key: &[u8],
        id: WriteId,
        writes: &RecentWrites,
        batch: &mut Batch,
    ) -> Result<Option<Bucket>, EngineError> {
        let bucket = if self.spills(id, writes) { self.bucket(key, id, batch)? } else { None };
        Ok(bucket.filter(|bucket| bucket.wait_for_room(self.service_time()).is_none()))
    }

    /// Writes a bucket from [`remember`]. Gives its key, and the time at which it is due.
    pub(super) fn write_bucket(&mut self, Bucket { key, row, sums }: Bucket, batch: &mut Batch) -> (Bytes, u64) {
        probe!(Retries, "a busy key spills an id into a bucket");
        let stored = Stored::with_sums(sums, row.content.as_ref());
        self.replace(key.clone(), stored, &row, Cause::Write { id: None, is_done: false }, batch);
        (key, row.due(self.outage_millis()).expect("it remembers a write"))
    }

    fn spills(&self, id: WriteId, writes: &RecentWrites) -> bool {
        id.may_spill() && writes.count(self.service_time()) >= ROW_IDS.get()
    }

    /// The bucket of the write `id` of `key`; `None` if it is in another shard.
    fn bucket(&mut self, key: &[u8], id: WriteId, batch: &mut Batch) -> Result<Option<Bucket>, EngineError> {
        let key = id.bucket(key);
        if !self.shard.range.contains(&key) {
            return Ok(None);
        }
        let (row, sums) = self.old_row(&key, true, batch)?;
        Ok(Some(Bucket { key, row, sums }))
    }
}

/// Remembers a write at `time` in `bucket`, or else among the `writes` of its key.
pub(super) fn remember(writes: &mut RecentWrites, bucket: Option<&mut Bucket>, id: WriteId, judged: Judged, time: u64) {
    let Some(Bucket { row, .. }) = bucket else { return writes.add(id, judged, time) };
    row.writes.forget(time);
    row.writes.add(id, judged, time);
    writes.mark_spill(id, judged, time);
}

fn busy(millis: u64) -> Reply {
    Reply::KeyIsBusy(BusyKey { seconds: millis.div_ceil(1000) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        engine::Engine,
        env::MemoryDisk,
        shard::Proposal,
        types::{Epoch, KeyRange, Shard, ShardId},
        wire::{Edit, Write, WriteDetail},
    };

    struct Rig {
        machine: KvMachine,
        batch: Batch,
        _engine: Engine,
    }

    impl Rig {
        /// A key that has taken the writes with the ids below `count`.
        fn with(count: u64, may_spill: bool) -> Rig {
            let engine = Engine::open(&MemoryDisk::default(), "/store.redb".as_ref()).unwrap();
            let shard = Shard { id: ShardId(1), range: KeyRange::all(), epoch: Epoch::FIRST, peers: Vec::new() };
            let mut rig = Rig { machine: KvMachine::empty(shard), batch: Batch::new(engine.view()), _engine: engine };
            (0..count).for_each(|number| assert_eq!(rig.write(number, may_spill), Ok(number + 1)));
            rig
        }

        /// The version of the write with the id `number`, or its refusal.
        fn write(&mut self, number: u64, may_spill: bool) -> Result<u64, BusyKey> {
            let put = Write { detail: WriteDetail::Version, ..Write::plain("k".into(), Edit::Put("v".into())) };
            let mut write = put.once(&number.to_be_bytes());
            write.id = write.id.map(|id| id.spilling(may_spill));
            match self.machine.write(write, Proposal::plain(Epoch::FIRST.version), &mut self.batch).unwrap() {
                Reply::Written(written, ..) => Ok(written.judged.version.unwrap()),
                Reply::KeyIsBusy(why) => Err(why),
                other => panic!("{other:?}"),
            }
        }
    }

    impl Rig {
        /// As [`Rig::write`], through a node that knows cluster version 18. `None` if the name is refused as reused.
        fn write_named(&mut self, number: u64, value: &'static str) -> Option<u64> {
            let put = Write { detail: WriteDetail::Version, ..Write::plain("k".into(), Edit::Put(value.into())) };
            let mut write = put.with_idempotency_key(&number.to_be_bytes());
            write.id = write.id.map(|id| id.spilling(true));
            match self.machine.write(write, Proposal::plain(Epoch::FIRST.version), &mut self.batch).unwrap() {
                Reply::Written(written, ..) => written.judged.version,
                Reply::ReusedName => None,
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn a_busy_key_refuses_a_changed_request_for_ten_minutes() {
        let mut rig = Rig::with(0, true);
        (0..1000).for_each(|number| assert_eq!(rig.write_named(number, "v"), Some(number + 1)));
        for number in 0..1000 {
            rig.machine.bytes_read = 0;
            assert_eq!(rig.write_named(number, "changed"), None);
            assert!(rig.machine.bytes_read < 2000, "{} bytes", rig.machine.bytes_read);
            assert_eq!(rig.write_named(number, "v"), Some(number + 1));
        }
        rig.machine.time += 600_001;
        assert_eq!(rig.write_named(500, "changed"), Some(1001));
    }

    #[test]
    fn no_retry_is_applied_twice_across_the_upgrade_to_names() {
        let mut rig = Rig::with(100, true);
        (0..200).for_each(|number| assert_eq!(rig.write_named(number, "v"), Some(number + 1)));
        (0..200).for_each(|number| assert_eq!(rig.write_named(number, "v"), Some(number + 1)));
        // These come through a node that has not heard of the upgrade.
        (0..100).for_each(|number| assert_eq!(rig.write(number, true), Ok(number + 1)));
        for number in 100..200 {
            let retried = rig.write(number, true);
            assert!(retried == Ok(number + 1) || retried == Err(BusyKey { seconds: 1 }), "{retried:?}");
        }
        assert_eq!(rig.machine.revision, 200);
    }

    #[test]
    fn a_busy_key_finds_each_id_by_reading_two_short_rows() {
        let mut rig = Rig::with(10_000, true);
        for number in 0..10_000 {
            rig.machine.bytes_read = 0;
            assert_eq!(rig.write(number, number % 2 == 0), Ok(number + 1));
            assert!(rig.machine.bytes_read < 2000, "{} bytes", rig.machine.bytes_read);
        }
        rig.machine.time += 600_001;
        assert_eq!(rig.write(9_999, true), Ok(10_001));
    }

    #[test]
    fn a_full_row_from_before_the_upgrade_keeps_its_ids_and_spills() {
        let mut rig = Rig::with(256, false);
        rig.machine.time += 100_500;
        assert_eq!(rig.write(256, false), Err(BusyKey { seconds: 500 }));
        assert_eq!([256, 3, 256].map(|number| rig.write(number, true)), [257, 4, 257].map(Ok));
    }

    #[test]
    fn a_key_that_is_parted_from_its_buckets_repeats_no_write() {
        let mut rig = Rig::with(100, true);
        rig.machine.shard.range.end = b"k\0".to_vec();
        assert_eq!(rig.write(3, true), Ok(4));
        assert!(rig.write(99, true).is_err());
        rig.machine.time += 600_001;
        assert_eq!(rig.write(100, true), Ok(101));
    }
}
