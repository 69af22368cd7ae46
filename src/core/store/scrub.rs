//! Reads all rows of a store, so that damage is found while the other copies are sound. The engine lists the damaged
//! values that it meets, and fails at a damaged page. Each replica's rows are also compared with its sums.
//!
//! A scrub works on views and never sees the store, so its node runs it beside the driver.

use std::collections::VecDeque;

use super::{keyspace::garbage::Garbage, lifecycle::replica::Installing};
use crate::{
    engine::{EngineError, Table, View, group_key, shard_of},
    planted,
    probe::probe,
    raft::GroupRow,
    shard::{KvMachine, Sums},
    types::{KeyRange, Shard, ShardId},
    wire::decode,
};

/// Bytes that a row costs beside its key and value, so that a step over tiny rows is short too.
const ROW_BYTES: u64 = 64;

/// A replica with data, as a view has it.
#[derive(Clone, Debug)]
pub struct StoredReplica {
    /// Its descriptor.
    pub shard: Shard,
    /// The index that it has applied.
    pub applied: u64,
    /// The last index that its log has dropped.
    pub truncated: u64,
    sums: Sums,
}

impl StoredReplica {
    /// The replica of `shard`, if it has data and its own row can be decoded.
    pub fn read(view: &View, shard: ShardId) -> Result<Option<StoredReplica>, EngineError> {
        let row = view.get(Table::Group, &group_key(shard))?;
        let row = row.and_then(|row| decode::<GroupRow>(&row).ok()).filter(GroupRow::is_initialised);
        let machine = row.as_ref().and_then(|row| KvMachine::decode(&row.machine).ok());
        Ok(row.zip(machine).map(|(row, machine)| StoredReplica {
            shard: machine.shard().clone(),
            applied: row.applied,
            truncated: row.truncated,
            sums: machine.sums(),
        }))
    }

    /// How far this store has followed the log of `shard`, for the row of `key`. A replica that was merged into the
    /// present owner of that key is past every index. Without any replica it is zero.
    pub fn progress(view: &View, shard: ShardId, key: &[u8]) -> Result<u64, EngineError> {
        if let Some(replica) = StoredReplica::read(view, shard)? {
            return Ok(replica.applied);
        }
        let is_merged = view.get(Table::Tombstone, &group_key(shard))?.is_some() && Self::owner(view, key)?.is_some();
        Ok(if is_merged { u64::MAX } else { 0 })
    }

    /// The shard whose log leads this store to the row of `key` in `shard`. That is its parent while the store has
    /// neither a replica nor a tombstone of `shard`, since the parent has yet to apply the split.
    pub fn shard_to_follow(view: &View, shard: ShardId, key: &[u8]) -> Result<ShardId, EngineError> {
        let is_known = |table| view.get(table, &group_key(shard)).map(|row| row.is_some());
        if is_known(Table::Group)? || is_known(Table::Tombstone)? {
            return Ok(shard);
        }
        // A shard has a higher id than the one that it was split off.
        Ok(Self::owner(view, key)?.map_or(shard, |owner| owner.min(shard)))
    }

    fn owner(view: &View, key: &[u8]) -> Result<Option<ShardId>, EngineError> {
        let mut replicas = stored_replicas(view)?.into_iter();
        Ok(replicas.find(|replica| replica.shard.range.contains(key)).map(|replica| replica.shard.id))
    }
}

/// All replicas with data, by their first keys.
pub fn stored_replicas(view: &View) -> Result<Vec<StoredReplica>, EngineError> {
    let mut replicas = Vec::new();
    for row in view.scan(Table::Group, &[], &[])? {
        replicas.extend(StoredReplica::read(view, shard_of(&row?.0)?)?);
    }
    replicas.sort_by(|a, b| a.shard.range.start.cmp(&b.shard.range.start));
    Ok(replicas)
}

/// The ranges of the snapshots that arrive or are being installed. No replica owns their rows yet, but one will serve
/// them without having read them.
pub fn arriving_ranges(view: &View) -> Result<Vec<KeyRange>, EngineError> {
    let mut ranges = Garbage::unfinished(view)?;
    for row in view.scan(Table::Install, &[], &[])? {
        // The replica of a row that cannot be decoded is quarantined.
        ranges.extend(decode::<Installing>(&row?.1).ok().and_then(|installing| installing.head.range));
    }
    Ok(ranges)
}

/// One pass over a store.
pub struct Scrub {
    /// The replicas before this key are read. `None` after the last one.
    from: Option<Vec<u8>>,
    /// The replicas from there on, as they were when they were listed.
    listed: VecDeque<Shard>,
    reading: Option<Reading>,
    /// What is left to read of the snapshots that were under way when it began.
    arriving: Vec<KeyRange>,
    /// The other tables, with the next key of the first one.
    tables: (VecDeque<Table>, Vec<u8>),
    /// Bytes of the keys and values of all replicas when it began.
    pub bytes_total: u64,
    /// Their number.
    pub replicas: usize,
}

/// A replica whose rows are being read, all from one view.
struct Reading {
    view: View,
    replica: StoredReplica,
    rest: KeyRange,
    /// `None` if they cannot be compared: a value is damaged, or a snapshot replaces the rows.
    sums: Option<Sums>,
}

/// The result of a step of a [`Scrub`].
#[derive(Debug, Default)]
pub struct Scrubbed {
    /// Bytes of the users' keys and values that were read.
    pub bytes: u64,
    /// A shard whose rows do not add up to its sums.
    pub miscounted: Option<ShardId>,
}

impl Scrub {
    /// A pass over the replicas of `view` from the key `from` on, and over all other tables.
    pub fn of_store(view: &View, from: Vec<u8>) -> Result<Scrub, EngineError> {
        let tables = Table::ALL.iter().copied().filter(|table| *table != Table::Data).collect();
        let all = stored_replicas(view)?;
        let (bytes_total, replicas) = (all.iter().map(|replica| replica.sums.bytes).sum(), all.len());
        Ok(Scrub { from: Some(from), tables: (tables, Vec::new()), bytes_total, replicas, ..Scrub::of_tables() })
    }

    /// Adds the [`arriving_ranges`] of `view`. A snapshot that ends after the pass has left its keys would be missed
    /// otherwise. Those that begin later write their rows anew.
    pub fn with_arriving(self, view: &View) -> Result<Scrub, EngineError> {
        Ok(Scrub { arriving: arriving_ranges(view)?, ..self })
    }

    /// A pass over a file without shards.
    pub fn of_tables() -> Scrub {
        Scrub {
            from: None,
            listed: VecDeque::new(),
            reading: None,
            arriving: Vec::new(),
            tables: (Table::ALL.iter().copied().collect(), Vec::new()),
            bytes_total: 0,
            replicas: 0,
        }
    }

    /// Whether all is read.
    pub fn is_done(&self) -> bool {
        self.from.is_none() && self.tables.0.is_empty()
    }

    /// Between two replicas it holds no view, and can wait for long. Then this is the key at which it goes on.
    pub fn resting_at(&self) -> Option<&[u8]> {
        self.from.as_deref().filter(|_| self.reading.is_none())
    }

    /// Reads about `bytes_max` bytes. `view` is the present state.
    pub fn step(&mut self, view: View, bytes_max: u64) -> Result<Scrubbed, EngineError> {
        if self.reading.is_none() {
            self.reading = self.next_replica(&view)?;
        }
        let Some(mut reading) = self.reading.take() else {
            return self.read_other_rows(&view, bytes_max).map(|()| Scrubbed::default());
        };
        let (bytes, is_done) = read_rows(&reading.view, &mut reading.rest, &mut reading.sums, bytes_max)?;
        if !is_done {
            self.reading = Some(reading);
            return Ok(Scrubbed { bytes, miscounted: None });
        }
        let StoredReplica { shard, sums, .. } = reading.replica;
        // The other tables follow the last replica at once.
        self.from = Some(shard.range.end).filter(|end| !end.is_empty());
        Ok(Scrubbed { bytes, miscounted: reading.sums.is_some_and(|found| found != sums).then_some(shard.id) })
    }

    fn next_replica(&mut self, view: &View) -> Result<Option<Reading>, EngineError> {
        let Some(from) = self.from.clone() else { return Ok(None) };
        // Shards split, merge and move during a pass. The list is used only while it is right about the next key.
        let listed = self.listed.pop_front().map(|shard| StoredReplica::read(view, shard.id)).transpose()?.flatten();
        let mut replica = listed.filter(|replica| replica.shard.range.contains(&from));
        if replica.is_none() {
            let is_ahead = |shard: &Shard| shard.range.end.is_empty() || shard.range.end > from;
            let mut ahead = stored_replicas(view)?.into_iter().filter(|replica| is_ahead(&replica.shard));
            replica = ahead.next();
            self.listed = ahead.map(|replica| replica.shard).collect();
        }
        planted!(ScrubSkipsLastShard, let replica = replica.filter(|replica| !replica.shard.range.end.is_empty()));
        let Some(replica) = replica else {
            self.from = None;
            return Ok(None);
        };
        let is_installing = view.get(Table::Install, &group_key(replica.shard.id))?.is_some();
        let (rest, sums) = (replica.shard.range.clone(), (!is_installing).then(Sums::default));
        Ok(Some(Reading { view: view.clone(), replica, rest, sums }))
    }

    fn read_other_rows(&mut self, view: &View, mut bytes_left: u64) -> Result<(), EngineError> {
        if let Some(mut rest) = self.arriving.pop() {
            probe!(Damage, "a scrub reads the rows of an arriving snapshot");
            let (_, is_done) = read_rows(view, &mut rest, &mut None, bytes_left)?;
            self.arriving.extend((!is_done).then_some(rest));
            return Ok(());
        }
        while let Some(&table) = self.tables.0.front() {
            // The receiver of a snapshot reads its staged values soon.
            for row in view.scan_glimpses(table, &self.tables.1, &[])? {
                let (key, row) = row?;
                if bytes_left == 0 {
                    self.tables.1 = key;
                    return Ok(());
                }
                bytes_left = bytes_left.saturating_sub(ROW_BYTES + (key.len() + row.bytes()) as u64);
            }
            self.tables.0.pop_front();
            self.tables.1.clear();
        }
        Ok(())
    }
}

/// Reads about `bytes_left` bytes off the start of `rest`, and adds them to `found`. Gives the bytes of these rows, and
/// whether they were the last ones.
fn read_rows(
    view: &View,
    rest: &mut KeyRange,
    found: &mut Option<Sums>,
    mut bytes_left: u64,
) -> Result<(u64, bool), EngineError> {
    let mut bytes = 0;
    for row in view.scrub(Table::Data, &rest.start, &rest.end)? {
        let (key, sums) = match row {
            Ok((key, row)) => {
                let sums = Sums::of(&key, &row);
                (key, Some(sums))
            }
            Err(EngineError::DamagedValue(key)) => (key.into(), None),
            Err(error) => return Err(error),
        };
        let length = sums.map_or(0, |sums| sums.bytes);
        *found = found.zip(sums).map(|(before, sums)| before.plus(sums));
        bytes += length;
        bytes_left = bytes_left.saturating_sub(ROW_BYTES + length);
        if bytes_left == 0 {
            rest.start = [&key[..], &[0]].concat();
            return Ok((bytes, false));
        }
    }
    Ok((bytes, true))
}
