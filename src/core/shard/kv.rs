//! The state of a shard. Writes, changes of its members and splits have files of their own.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Content, Head, Reply, Row, Sums,
    commits::Commits,
    offsets::ClockState,
    removals::Removals,
    replays::{ReplayTable, Replays},
    row::value_of,
    sessions::{SessionTable, Sessions},
    tail::Tail,
};
use crate::{
    engine::{Batch, EngineError, LASTING_VALUE_BYTES_MIN, Table, View},
    planted,
    probe::{self, probe},
    tagged::Tagged,
    threshold::{Threshold, threshold},
    types::{Cause, KeyRange, Peer, RowChange, RowState, Shard, ShardId},
    wire::{Changed, Happened, RangeAnswer},
};

/// The bits of a version from this one on are its *generation*. After a recovery from a lost majority, the generation is
/// the number of losses. That is above all earlier versions, because no shard makes 2^44 writes between two losses. A
/// restore from a backup raises the generation too.
const GENERATION_BIT: u32 = 44;

/// The revision and the time of a cluster's first shards are multiples of this. Years of use cannot be simulated, so
/// some seeds begin with high revisions, and with clocks that lie far apart.
const FIRST_AGE: Threshold<u64> = threshold!("first-shard-age", 0);

/// The state of one replica: its descriptor, and sums over its rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvMachine {
    pub(super) shard: Shard,
    /// Of all rows in the range.
    pub(super) sums: Sums,
    pub(super) preparation: Option<Preparation>,
    /// Grows with each write. A value's version is the revision of its write.
    pub(crate) revision: u64,
    /// The time of the shard in milliseconds: the latest that an applied entry had. Zero until a key gets a TTL.
    pub(super) time: u64,
    /// A transaction with a number up to this one gets no new primary lock here.
    pub(super) fence: u64,
    /// The state of merges and of deleted ranges, absent until a shard has had either or a pinned boundary.
    pub(super) tail: Option<Box<Tail>>,
    /// The summary of the client sessions, whose entries have rows of their own.
    pub(super) sessions: Sessions,
    /// The entries of `sessions`, only while the machine travels in a snapshot, a split or a merge.
    pub(super) packed_sessions: SessionTable,
    /// The summary of the results that retries of transactions get, which have rows of their own.
    pub(super) replays: Replays,
    /// The entries of `replays`, only while the machine travels.
    pub(super) packed_replays: ReplayTable,
    /// Relates `time` to wall clocks and outages. Absent until a leader has logged it, from cluster version 18 on.
    pub(super) clock: Option<ClockState>,

    // The fields from here on are not in the row.
    pub(super) removals: Removals,
    pub(super) commits: Commits,
    /// Whether a command had a time since the last call of `take_is_timed`.
    pub(super) is_timed: bool,
    /// Bytes of the rows that were read since the last call of `take_bytes_read`.
    pub(super) bytes_read: u64,
    /// Bytes of the rows that transactions may have copied since that call, which ends each entry.
    pub(super) entry_bytes: u64,
    /// Events since the last call of `take_events`.
    pub(super) events: Vec<Event>,
    /// Changes of rows since the last call of `take_changes`.
    pub(super) changes: Vec<RowChange>,
    /// The range that a command has deleted since the last call of `take_deleted_range`.
    pub(super) deleted_range: Option<KeyRange>,
    /// Changes of values since the last call of `take_news`.
    pub(super) news: Vec<Changed>,
}

crate::tagged_fields!(KvMachine {
    untagged: [
        shard,
        sums,
        preparation,
        revision,
        time,
        fence,
        tail,
        sessions,
        packed_sessions,
        replays,
        packed_replays,
        removals,
        commits,
        is_timed,
        bytes_read,
        entry_bytes,
        events,
        changes,
        deleted_range,
        news,
    ],
    2 => clock,
});

/// The part of a row that is counted and reported.
pub(super) struct Stored {
    sums: Sums,
    state: RowState,
    /// Its value, if that was read, and is too long to be written again for a new head.
    long_value: Option<Bytes>,
}

impl Stored {
    /// The row of `key` with these bytes and this content.
    pub fn new(key: &[u8], row: Option<&[u8]>, content: Option<&Content>) -> Stored {
        Stored::with_sums(row.map_or_else(Sums::default, |row| Sums::of(key, row)), content)
    }

    /// The row with these sums and this content.
    pub fn with_sums(sums: Sums, content: Option<&Content>) -> Stored {
        let version = content.map(|content| content.version);
        let expiry = content.and_then(|content| content.expiry);
        let value = content.map(|content| &content.value);
        let long_value = value.filter(|value| value.len() >= LASTING_VALUE_BYTES_MIN.get()).cloned();
        Stored { sums, state: RowState { hash: sums.content, bytes: sums.bytes, version, expiry }, long_value }
    }
}

/// A split that was prepared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preparation {
    /// The first key of the right half.
    pub key: Bytes,
    /// The new shard.
    pub shard: ShardId,
    /// Changes left of the key since the preparation.
    pub changed: Sums,
}

/// The effect of a command on the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A membership change or a snapshot gave the replica another descriptor.
    DescriptorChanged {
        /// The new descriptor.
        shard: Shard,
        /// The replica that left, if one did.
        removed: Option<Peer>,
    },
    /// The right half became a shard of its own.
    Split {
        /// The old shard.
        left: Shard,
        /// The new shard's machine, from which its replicas start.
        right: Box<KvMachine>,
    },
    /// The shard serves nothing more.
    Frozen(Shard),
    /// The shard has taken over the keys of its right neighbour.
    Absorbed {
        /// The grown shard.
        left: Shard,
        /// The shard that has ended.
        right: Shard,
        /// The last revision of that one.
        revision: u64,
    },
}

impl KvMachine {
    /// A shard whose rows add up to `sums`, where no write is known.
    pub fn new(shard: Shard, sums: Sums) -> KvMachine {
        // Writes may be lost, but none of their versions comes again.
        let revision = shard.epoch.losses() << GENERATION_BIT;
        KvMachine { shard, sums, revision, ..KvMachine::blank() }.opened()
    }

    /// This machine, which has seen none of the commands that made it.
    pub(super) fn opened(self) -> KvMachine {
        KvMachine { removals: Removals::since(self.revision), commits: Commits::since(self.revision), ..self }
    }

    /// Applies [`super::Command::RaiseGeneration`].
    pub(super) fn raise_generation(&mut self, epoch_version: u64, generation: u64) -> Reply {
        if epoch_version != self.shard.epoch.version || self.is_frozen() {
            return Reply::StaleEpoch(self.shard.clone());
        }
        planted!(RestoreRepeatsVersions, let generation = 0);
        self.revision = self.revision.max(generation << GENERATION_BIT);
        let end = &self.shard.range.end;
        Reply::Range(if end.is_empty() { RangeAnswer::Done } else { RangeAnswer::Next(end.clone().into()) })
    }

    /// `key` was not removed after this revision.
    pub(super) fn last_removal(&self, key: &[u8]) -> u64 {
        planted!(IgnoreRemovals, return 0);
        self.removals.latest(key)
    }

    /// Returns this machine, which now also refuses the primary locks that `other` refuses.
    pub(crate) fn with_fence_of(self, other: &KvMachine) -> KvMachine {
        KvMachine { fence: other.fence, ..self }
    }

    /// A shard without keys.
    pub fn empty(shard: Shard) -> KvMachine {
        KvMachine::new(shard, Sums::default())
    }

    /// One of a cluster's first shards.
    pub(crate) fn first(shard: Shard) -> KvMachine {
        let age = FIRST_AGE.get() * (shard.id.0 % 7);
        let machine = KvMachine::empty(shard);
        KvMachine { revision: machine.revision + age, time: age, ..machine }.opened()
    }

    /// The descriptor.
    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    /// Bytes of keys and values.
    pub fn bytes(&self) -> u64 {
        self.sums.bytes
    }

    /// Size and content.
    pub fn sums(&self) -> Sums {
        self.sums
    }

    /// The revision of the last write.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Takes out the changes of values since the last call, for watches.
    pub(crate) fn take_news(&mut self) -> std::vec::Drain<'_, Changed> {
        self.news.drain(..)
    }

    /// The split that was prepared last and not done.
    pub fn preparation(&self) -> Option<&Preparation> {
        self.preparation.as_ref()
    }

    /// The time of the shard in milliseconds, as the last entry with a time had it. Zero if no key ever had a TTL.
    pub fn time(&self) -> u64 {
        self.time
    }

    /// A command has this time; zero if it has none.
    pub(super) fn learn_time(&mut self, time: u64) {
        self.time = self.time.max(time);
        self.is_timed |= time > 0;
    }

    /// Whether the counters are what the rows say.
    pub fn is_counted_right(&self, view: &View) -> Result<bool, EngineError> {
        let range = &self.shard.range;
        Ok(Sums::count(view.scan(Table::Data, &range.start, &range.end)?)? == self.sums)
    }

    /// Whether the proposer knew the present range, the key is in it, and the shard still takes writes.
    pub(super) fn is_current(&self, epoch_version: u64, key: &[u8]) -> bool {
        let is_current = epoch_version == self.shard.epoch.version && self.shard.range.contains(key);
        planted!(DropEpochCheck, let is_current = true);
        planted!(FrozenWrites, return is_current);
        is_current && !self.is_frozen()
    }

    /// The bytes of the row of `key`, for a command.
    #[inline]
    pub(super) fn read_row(&mut self, key: &[u8], batch: &mut Batch) -> Result<Option<Bytes>, EngineError> {
        self.sweep_key(key, batch)?;
        let row = batch.get(Table::Data, key)?;
        self.bytes_read += row.as_ref().map_or(0, |row| row.len() as u64);
        Ok(row)
    }

    /// The row of `key` and its sums. Without `needs_value` its value may be empty, which saves the read of a long one.
    pub(super) fn old_row(
        &mut self,
        key: &[u8],
        needs_value: bool,
        batch: &mut Batch,
    ) -> Result<(Row, Sums), EngineError> {
        if !needs_value {
            self.sweep_key(key, batch)?;
            let Some(glimpse) = batch.glimpse(Table::Data, key)? else { return Ok(Default::default()) };
            let Head { row, sums, bytes } = Head::new(key, glimpse, || batch.get(Table::Data, key))?;
            self.bytes_read += bytes as u64;
            return Ok((row, sums));
        }
        let Some(bytes) = self.read_row(key, batch)? else { return Ok(Default::default()) };
        let row = Row::decode(&bytes)?;
        let sums = Sums::of_decoded(key, &bytes, &row);
        Ok((row, sums))
    }

    /// Writes the row of a key, or removes it, and counts the difference. Gives the sums of the new row.
    pub(super) fn replace(&mut self, key: Bytes, old: Stored, new: &Row, cause: Cause, batch: &mut Batch) -> Sums {
        let (bytes, is_locked) = (new.encode(), new.lock.is_some());
        if new.content.as_ref().map(|content| content.version) != old.state.version && cause != Cause::Sweep {
            self.announce(&key, new.content.as_ref().zip(bytes.as_ref()), cause);
        }
        let sums = bytes.as_ref().map_or_else(Sums::default, |bytes| Sums::of_decoded(&key, bytes, new));
        let value_bytes = new.content.as_ref().map_or(0, |content| content.value.len());
        let written = new.content.as_ref().filter(|content| Some(content.version) != old.state.version);
        let value_hash = written.filter(|_| probe::is_listening()).map(|content| xxh3_64(&content.value));
        let new = Stored::with_sums(sums, new.content.as_ref());
        self.count(&key, |sums| sums.minus(old.sums).plus(new.sums));
        match bytes {
            // A primary lock is gone again before the next flush, and then costs that flush nothing.
            Some(bytes) if cause == Cause::Lock && old.sums == Sums::default() => {
                batch.put_new(Table::Data, &key, bytes)
            }
            Some(bytes) if cause == Cause::Lock && is_locked => batch.put_head(&key, bytes, value_bytes),
            Some(bytes) if old.long_value.is_some() && old.long_value == new.long_value => {
                batch.put_lasting_head(&key, bytes, value_bytes)
            }
            Some(bytes) if cause == Cause::Lock => batch.put_back(&key, bytes),
            bytes => batch.write(Table::Data, &key, bytes),
        }
        let (epoch, time) = (self.shard.epoch, self.time);
        let (before, after) = (old.state, new.state);
        self.changes.push(RowChange { key, epoch, time, cause, before, after, is_locked, value_hash });
        new.sums
    }

    /// `key` has another content, which is the end of this row.
    fn announce(&mut self, key: &[u8], content: Option<(&Content, &Bytes)>, cause: Cause) {
        if content.is_none() {
            self.removals.add(key, self.revision);
        }
        let happened = match content {
            // The history shares the bytes of most rows with the engine.
            Some((Content { version, expiry, value }, row)) => Happened::Put {
                value: value_of(row, row.len() - value.len()),
                version: *version,
                millis_left: expiry.map(|expiry| expiry.saturating_sub(self.time).max(1)),
            },
            None if cause == Cause::Expiry => Happened::Expire,
            None => Happened::Delete,
        };
        self.news.push(Changed { revision: self.revision, key: Bytes::copy_from_slice(key), happened });
        planted!(SilentExpiry, self.news.pop_if(|changed| matches!(changed.happened, Happened::Expire)));
    }

    fn count(&mut self, key: &[u8], change: impl Fn(Sums) -> Sums) {
        self.sums = change(self.sums);
        let Some(preparation) = &mut self.preparation else { return };
        let is_left = key < &preparation.key[..];
        planted!(CountSplitKey, let is_left = key <= &preparation.key[..]);
        probe!(SplitsAndMerges, is_left, "a key left of a prepared split is written");
        probe!(SplitsAndMerges, key == &preparation.key[..], "the key of a prepared split is written");
        if is_left {
            preparation.changed = change(preparation.changed);
        }
    }
}
