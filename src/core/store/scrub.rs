//! Scrubbing: reads all rows of a store, to find corruption while the other replicas still have intact copies. The
//! engine records the corrupt values that the scrub hits, and fails on a corrupt page. The rows of each replica are
//! also compared with its stats.
//!
//! A scrub only needs views and has no access to the store, so the node runs it outside the driver loop.

use std::collections::VecDeque;

use super::{keyspace::garbage::GarbageRanges, lifecycle::replica::SnapshotInstallRecord};
use crate::{
    engine::{EngineError, Table, View, group_key, shard_of},
    probe::probe,
    raft::ApplyState,
    shard::{KvMachine, ShardStats},
    types::{KeyRange, Shard, ShardId},
    wire::decode,
};

/// The bytes that each row counts for in the budget of a scrub step, in addition to its key and value. Without this
/// overhead, a step over tiny rows would read very many of them and take long.
const ROW_OVERHEAD_BYTES: u64 = 64;

/// The persisted metadata of a replica with data, read from a view.
#[derive(Clone, Debug)]
pub struct StoredReplica {
    /// The shard descriptor.
    pub shard: Shard,
    /// The index of the last applied log entry.
    pub applied_index: u64,
    /// The index of the last entry that was truncated from the log.
    pub truncated_index: u64,
    stats: ShardStats,
}

impl StoredReplica {
    /// Reads the replica of `shard` from `view`. Returns `None` if it is absent, has no data, or its metadata cannot be
    /// decoded.
    pub fn read(view: &View, shard: ShardId) -> Result<Option<StoredReplica>, EngineError> {
        let row = view.get(Table::Group, &group_key(shard))?;
        let row = row.and_then(|row| decode::<ApplyState>(&row).ok()).filter(ApplyState::is_initialised);
        let machine = row.as_ref().and_then(|row| KvMachine::decode(&row.machine_metadata).ok());
        Ok(row.zip(machine).map(|(row, machine)| StoredReplica {
            shard: machine.shard().clone(),
            applied_index: row.applied,
            truncated_index: row.truncated_index,
            stats: machine.stats(),
        }))
    }

    /// Returns the applied index of this store's replica of `shard`. If there is none, returns `u64::MAX` if the shard
    /// was merged into the local replica that now owns `key`, and zero otherwise.
    pub fn applied_index(view: &View, shard: ShardId, key: &[u8]) -> Result<u64, EngineError> {
        if let Some(replica) = StoredReplica::read(view, shard)? {
            return Ok(replica.applied_index);
        }
        let is_merged = view.get(Table::Tombstone, &group_key(shard))?.is_some()
            && Self::shard_containing_key(view, key)?.is_some();
        Ok(if is_merged { u64::MAX } else { 0 })
    }

    /// Returns the shard whose log this store must apply to obtain the row of `key`. Usually that is `shard`. If the
    /// store has neither a replica nor a tombstone of `shard`, it has not applied the split that creates it, so the
    /// parent shard is returned.
    pub fn shard_or_unsplit_parent(view: &View, shard: ShardId, key: &[u8]) -> Result<ShardId, EngineError> {
        let is_known = |table| view.get(table, &group_key(shard)).map(|row| row.is_some());
        if is_known(Table::Group)? || is_known(Table::Tombstone)? {
            return Ok(shard);
        }
        // This store does not know `shard`, but `key` may still be in a local replica of the shard that `shard` was
        // split from. A split gives the new shard a higher id than its parent, so use the local shard that contains
        // `key` only if its id is lower.
        Ok(Self::shard_containing_key(view, key)?.map_or(shard, |owner| owner.min(shard)))
    }

    fn shard_containing_key(view: &View, key: &[u8]) -> Result<Option<ShardId>, EngineError> {
        let mut replicas = stored_replicas(view)?.into_iter();
        Ok(replicas.find(|replica| replica.shard.range.contains(key)).map(|replica| replica.shard.id))
    }
}

/// Returns all replicas with data in `view`, ordered by start key.
pub fn stored_replicas(view: &View) -> Result<Vec<StoredReplica>, EngineError> {
    let mut replicas = Vec::new();
    for row in view.scan(Table::Group, &[], &[])? {
        replicas.extend(StoredReplica::read(view, shard_of(&row?.0)?)?);
    }
    replicas.sort_by(|a, b| a.shard.range.start.cmp(&b.shard.range.start));
    Ok(replicas)
}

/// Returns the key ranges of the snapshots that are being received or installed. No replica owns their rows yet, but
/// they must be scrubbed too, because the replica will serve them without verifying them again.
pub fn incoming_snapshot_ranges(view: &View) -> Result<Vec<KeyRange>, EngineError> {
    let mut ranges = GarbageRanges::unfinished_snapshot_ranges(view)?;
    for row in view.scan(Table::Install, &[], &[])? {
        // Skip a snapshot installation whose record cannot be decoded. The store quarantines such a replica, so its
        // rows are not served.
        ranges.extend(
            decode::<SnapshotInstallRecord>(&row?.1).ok().and_then(|installing| installing.snapshot_message.range),
        );
    }
    Ok(ranges)
}

/// An incremental pass over all rows of a store, which checks them for corruption.
pub struct Scrub {
    /// The key at which to resume: all replicas before it are scrubbed. `None` after the last replica.
    next_key: Option<Vec<u8>>,
    /// A cached list of the replicas that are still to be scrubbed. Splits, merges and moves may have made it stale.
    remaining_replicas: VecDeque<Shard>,
    current_replica_scan: Option<ReplicaScrubProgress>,
    /// The key ranges that the scrub still has to read of the raft snapshots that were being received or installed when
    /// it began.
    remaining_incoming_snapshot_ranges: Vec<KeyRange>,
    /// The tables, other than that of the replicas' rows, that the scrub still has to read, and the next key to read in
    /// the first of them.
    remaining_tables_and_next_key: (VecDeque<Table>, Vec<u8>),
    /// The total size of the keys and values of all replicas when the scrub began, in bytes.
    pub bytes_total: u64,
    /// The number of replicas on the store when the scrub began.
    pub replica_count: usize,
}

/// The scrub's progress through one replica, whose rows are all read from the same view.
struct ReplicaScrubProgress {
    view: View,
    replica: StoredReplica,
    unread_range: KeyRange,
    /// The stats of the rows read so far, to be compared with the shard's stored stats. `None` if no comparison is
    /// possible, because a value is corrupt or a snapshot is replacing the rows.
    scanned_row_stats: Option<ShardStats>,
}

/// The result of one step of a [`Scrub`].
#[derive(Debug, Default)]
pub struct ScrubStepResult {
    /// The bytes of user keys and values that the step read.
    pub bytes_read: u64,
    /// A shard whose rows do not match its stats, if the step found one.
    pub stats_mismatch: Option<ShardId>,
}

impl Scrub {
    /// Creates a scrub of the replicas in `view` starting at the key `from`, followed by all other tables.
    pub fn for_store(view: &View, from: Vec<u8>) -> Result<Scrub, EngineError> {
        let tables = Table::ALL.iter().copied().filter(|table| *table != Table::Data).collect();
        let all = stored_replicas(view)?;
        let bytes_total = all.iter().map(|replica| replica.stats.bytes).sum();
        let replica_count = all.len();
        Ok(Scrub {
            next_key: Some(from),
            remaining_tables_and_next_key: (tables, Vec::new()),
            bytes_total,
            replica_count,
            ..Scrub::for_engine_without_shards()
        })
    }

    /// Adds the [`incoming_snapshot_ranges`] of `view` to the scrub. Otherwise, a snapshot that finishes after the
    /// scrub has passed its keys would be missed. Snapshots that start later need no check, because their rows are
    /// freshly written.
    pub fn with_incoming_snapshots(self, view: &View) -> Result<Scrub, EngineError> {
        Ok(Scrub { remaining_incoming_snapshot_ranges: incoming_snapshot_ranges(view)?, ..self })
    }

    /// Creates a scrub of all tables of a data file that contains no shards, such as Prophet's.
    pub fn for_engine_without_shards() -> Scrub {
        Scrub {
            next_key: None,
            remaining_replicas: VecDeque::new(),
            current_replica_scan: None,
            remaining_incoming_snapshot_ranges: Vec::new(),
            remaining_tables_and_next_key: (Table::ALL.iter().copied().collect(), Vec::new()),
            bytes_total: 0,
            replica_count: 0,
        }
    }

    /// Returns whether the scrub has read everything.
    pub fn is_done(&self) -> bool {
        self.next_key.is_none() && self.remaining_tables_and_next_key.0.is_empty()
    }

    /// Returns the key at which the scrub will resume, if it is between two replicas. The scrub holds no view at that
    /// point, so it can pause for a long time.
    pub fn resume_key_between_replicas(&self) -> Option<&[u8]> {
        self.next_key.as_deref().filter(|_| self.current_replica_scan.is_none())
    }

    /// Continues the scrub by reading about `bytes_max` more bytes of rows. `view` must be a current read view of the
    /// engine.
    pub fn step(&mut self, view: View, bytes_max: u64) -> Result<ScrubStepResult, EngineError> {
        if self.current_replica_scan.is_none() {
            self.current_replica_scan = self.next_replica(&view)?;
        }
        let Some(mut scan) = self.current_replica_scan.take() else {
            return self.read_non_replica_rows(&view, bytes_max).map(|()| ScrubStepResult::default());
        };
        let (bytes_read, is_done) =
            accumulate_row_stats(&scan.view, &mut scan.unread_range, &mut scan.scanned_row_stats, bytes_max)?;
        if !is_done {
            self.current_replica_scan = Some(scan);
            return Ok(ScrubStepResult { bytes_read, stats_mismatch: None });
        }
        let StoredReplica { shard, stats, .. } = scan.replica;
        // The last shard has an empty end key. `next_key` then becomes `None`, so that the scrub moves on to the other
        // tables without looking for another replica.
        self.next_key = Some(shard.range.end).filter(|end| !end.is_empty());
        Ok(ScrubStepResult {
            bytes_read,
            stats_mismatch: scan.scanned_row_stats.is_some_and(|found| found != stats).then_some(shard.id),
        })
    }

    fn next_replica(&mut self, view: &View) -> Result<Option<ReplicaScrubProgress>, EngineError> {
        let Some(from) = self.next_key.clone() else { return Ok(None) };
        // `remaining_replicas` may be stale, because shards split, merge and move during a scrub. Use it only if its
        // first shard still contains `next_key`, and rebuild it otherwise.
        let listed =
            self.remaining_replicas.pop_front().map(|shard| StoredReplica::read(view, shard.id)).transpose()?.flatten();
        let mut replica = listed.filter(|replica| replica.shard.range.contains(&from));
        if replica.is_none() {
            let is_ahead = |shard: &Shard| shard.range.end.is_empty() || shard.range.end > from;
            let mut ahead = stored_replicas(view)?.into_iter().filter(|replica| is_ahead(&replica.shard));
            replica = ahead.next();
            self.remaining_replicas = ahead.map(|replica| replica.shard).collect();
        }
        let Some(replica) = replica else {
            self.next_key = None;
            return Ok(None);
        };
        let is_installing = view.get(Table::Install, &group_key(replica.shard.id))?.is_some();
        let unread_range = replica.shard.range.clone();
        let scanned_row_stats = (!is_installing).then(ShardStats::default);
        Ok(Some(ReplicaScrubProgress { view: view.clone(), replica, unread_range, scanned_row_stats }))
    }

    fn read_non_replica_rows(&mut self, view: &View, mut bytes_left: u64) -> Result<(), EngineError> {
        if let Some(mut rest) = self.remaining_incoming_snapshot_ranges.pop() {
            probe!(Corruption, "a scrub reads the rows of an arriving snapshot");
            let (_, is_done) = accumulate_row_stats(view, &mut rest, &mut None, bytes_left)?;
            if !is_done {
                self.remaining_incoming_snapshot_ranges.push(rest);
            }
            return Ok(());
        }
        while let Some(&table) = self.remaining_tables_and_next_key.0.front() {
            // Scan the rows without reading their long values from the value log. The long values of the staging table,
            // which holds incoming raft snapshots, need no scrub, because installing those snapshots will soon read
            // them anyway.
            for row in view.scan_previews(table, &self.remaining_tables_and_next_key.1, &[])? {
                let (key, row) = row?;
                if bytes_left == 0 {
                    self.remaining_tables_and_next_key.1 = key;
                    return Ok(());
                }
                bytes_left = bytes_left.saturating_sub(ROW_OVERHEAD_BYTES + (key.len() + row.full_row_bytes()) as u64);
            }
            self.remaining_tables_and_next_key.0.pop_front();
            self.remaining_tables_and_next_key.1.clear();
        }
        Ok(())
    }
}

/// Reads about `bytes_left` bytes from the start of `unread_range`, advances `unread_range`, and adds the rows' stats
/// to `stats`. Returns the bytes read, and whether the end of the range was reached.
fn accumulate_row_stats(
    view: &View,
    unread_range: &mut KeyRange,
    stats: &mut Option<ShardStats>,
    mut bytes_left: u64,
) -> Result<(u64, bool), EngineError> {
    let mut bytes = 0;
    for row in view.scan_verified(Table::Data, &unread_range.start, &unread_range.end)? {
        let (key, row_stats) = match row {
            Ok((key, row)) => {
                let row_stats = ShardStats::from_row(&key, &row);
                (key, Some(row_stats))
            }
            Err(EngineError::CorruptValue(key)) => (key.into(), None),
            Err(error) => return Err(error),
        };
        let length = row_stats.map_or(0, |row_stats| row_stats.bytes);
        *stats = stats.zip(row_stats).map(|(before, row_stats)| before.plus(row_stats));
        bytes += length;
        bytes_left = bytes_left.saturating_sub(ROW_OVERHEAD_BYTES + length);
        if bytes_left == 0 {
            unread_range.start = [&key[..], &[0]].concat();
            return Ok((bytes, false));
        }
    }
    Ok((bytes, true))
}
