//! The checks that every read applies to stored rows. `src/core/shard/README.md` lists each read path against each
//! guard.
//!
//! A [`ShardView`] returns rows only if the shard serves them, and only wrapped in a [`ReadCheckedRow`]. That type's
//! fields are private to this file, so a read must get the value through one of three methods, each of which handles
//! locks and TTLs: [`ReadCheckedRow::into_linearizable_state`], [`ReadCheckedRow::into_point_in_time_value`] and
//! [`ReadCheckedRow::for_txn_read`]. The `tidy` test forbids reading the data table directly.
//!
//! Invariants:
//! - the view and the descriptor come from the same commit, so a read never returns a key that the shard did not own;
//! - no read sees a row of a replica while a raft snapshot is replacing its rows (story
//!   `no_read_sees_a_half_installed_snapshot`);
//! - no read sees a value under a range tombstone, and no page lists a private row or ends at one.

use std::cell::{Cell, OnceCell};

use bytes::Bytes;

use super::{KvMachine, Row, RowHeader, RowLock, VersionedValue};
use crate::{
    engine::{EngineError, Table, View, group_key_array},
    planted,
    probe::probe,
    raft::ApplyState,
    read_trace::{self, ObservedKeyState, ReadTraceEvent, ShardHistoryPosition},
    types::{KeyRange, Order, ShardId},
    wire::{LockOwner, ObservedKey, ScanDetail, TxnId, WriteId},
};

/// The grace period in milliseconds for which reads may still return an expired key. After that, the key is *overdue*.
/// Without this margin, every read in a shard with constantly expiring keys would wait for a commit.
pub(crate) const EXPIRY_GRACE_MILLIS: u64 = 10;

/// The error for a read of a key that the shard does not own in the engine snapshot being read, or of a replica that
/// does not exist there.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyNotOwned;

/// A page of keys, and the start of the next page.
type KeyPage = (Vec<Bytes>, Option<Bytes>);

impl KvMachine {
    /// Returns whether this shard's rows are current, so that reads and consistent snapshots may use them. A shard that
    /// is frozen for a merge is not, because its left neighbour may already have taken over and changed its keys.
    #[inline]
    pub(crate) fn is_serving(&self) -> bool {
        !self.is_frozen()
    }
}

/// Read access to one shard in a [`View`], a snapshot of the storage engine. The shard descriptor is loaded once, and
/// shared by all reads of a ready cycle.
pub struct ShardView<'a> {
    /// The underlying engine view.
    pub view: &'a View,
    shard: ShardId,
    /// The applied index and the state machine, loaded from the view on first use.
    machine: OnceCell<Result<Option<(u64, KvMachine)>, EngineError>>,
    /// The applied index and the replica's in-memory state machine, if the caller supplied them. They are then used
    /// instead of `machine`, which saves loading them from the view.
    preloaded_index_and_machine: Option<(u64, &'a KvMachine)>,
    /// Whether a raft snapshot is replacing the replica's rows in this view. Loaded on first use.
    pub(crate) is_installing_snapshot: OnceCell<bool>,
}

impl<'a> ShardView<'a> {
    /// Creates a reader for `shard` in `view`.
    pub fn new(view: &View, shard: ShardId) -> ShardView<'_> {
        ShardView {
            view,
            shard,
            machine: OnceCell::new(),
            preloaded_index_and_machine: None,
            is_installing_snapshot: OnceCell::new(),
        }
    }

    /// Returns a copy of this view that uses the caller's `machine` instead of loading it. `applied` is the machine's
    /// applied index, and must equal the one stored in the view.
    pub(crate) fn with_preloaded_machine(
        &self,
        applied: u64,
        machine: &'a KvMachine,
    ) -> Result<ShardView<'a>, EngineError> {
        let is_installing = self.is_installing_snapshot()?.into();
        Ok(ShardView {
            preloaded_index_and_machine: Some((applied, machine)),
            is_installing_snapshot: is_installing,
            ..ShardView::new(self.view, self.shard)
        })
    }

    /// Returns the state machine if the shard serves `key` in this view. Every row read goes through this check. A
    /// shard that is frozen for a merge serves no keys, and neither does a replica with a partly installed raft
    /// snapshot.
    #[inline]
    pub(super) fn machine_if_serving(&self, key: &[u8]) -> Result<Option<&KvMachine>, EngineError> {
        if self.is_installing_snapshot()? {
            probe!(Snapshots, "a read is refused since a snapshot replaces its rows");
            return Ok(None);
        }
        let machine = self.applied_index_and_machine()?.map(|(_, machine)| machine);
        Ok(machine.filter(|machine| machine.is_serving() && machine.shard().range.contains(key)))
    }

    /// Returns whether a raft snapshot is being installed. The record of the installation is committed together with
    /// the snapshot's rows, so any view that contains some of those rows contains the record too.
    #[inline]
    fn is_installing_snapshot(&self) -> Result<bool, EngineError> {
        if let Some(is_installing) = self.is_installing_snapshot.get() {
            return Ok(*is_installing);
        }
        let has_record = self.view.get(Table::Install, &group_key_array(self.shard))?.is_some();
        Ok(*self.is_installing_snapshot.get_or_init(|| has_record))
    }

    pub(crate) fn is_frozen(&self) -> bool {
        matches!(self.applied_index_and_machine(), Ok(Some((_, machine))) if machine.is_frozen())
    }

    /// Returns the replica's applied index in this view, or zero if it has no data there.
    pub fn applied_index(&self) -> Result<u64, EngineError> {
        Ok(self.applied_index_and_machine()?.map_or(0, |(applied, _)| applied))
    }

    /// Returns the shard time (the clock by which TTLs expire) in this view, see [`KvMachine::shard_time_millis`].
    pub fn shard_time_millis(&self) -> Result<u64, EngineError> {
        Ok(self.applied_index_and_machine()?.map_or(0, |(_, machine)| machine.shard_time_millis()))
    }

    fn applied_index_and_machine(&self) -> Result<Option<(u64, &KvMachine)>, EngineError> {
        if self.preloaded_index_and_machine.is_some() {
            return Ok(self.preloaded_index_and_machine);
        }
        let machine = self.machine.get_or_init(|| {
            let row = ApplyState::read(self.view, self.shard)?.filter(ApplyState::is_initialised);
            row.map(|row| Ok((row.applied, KvMachine::decode(&row.machine_metadata)?))).transpose()
        });
        Ok(machine.as_ref().map_err(Clone::clone)?.as_ref().map(|(applied, machine)| (*applied, machine)))
    }

    /// Reads the row of `key`, if the shard serves that key in this view.
    #[inline]
    pub(crate) fn row(&self, key: &[u8]) -> Result<Result<ReadCheckedRow, KeyNotOwned>, EngineError> {
        let Some(machine) = self.machine_if_serving(key)? else {
            probe!(Ttls, "a split takes a key away while its read waits");
            return Ok(Err(KeyNotOwned));
        };
        let row = self.view.get(Table::Data, key)?.map(|row| Row::decode(&row)).transpose()?;
        let row = ReadCheckedRow::new(machine, key, row.unwrap_or_default());
        read_trace::report_read_trace(|| {
            ReadTraceEvent::Read(
                self.read_position(machine),
                KeyRange::of_key(key),
                vec![(Bytes::copy_from_slice(key), row.state())],
            )
        });
        Ok(Ok(row))
    }

    /// Returns the shard, epoch and applied index for a read trace. `machine` must come from
    /// [`Self::machine_if_serving`].
    fn read_position(&self, machine: &KvMachine) -> ShardHistoryPosition {
        let applied = self.applied_index().expect("the state machine is already loaded");
        ShardHistoryPosition { shard: self.shard, epoch: machine.shard().epoch, applied_index: applied }
    }

    /// Passes the rows of `range` to `take`, until it returns false or the rows total about `bytes_max` bytes. Returns
    /// the key at which the scan resumes, if any, and this shard's end key. The scan may resume in the next shard.
    ///
    /// The shard must own `range.start`. A descending scan yields no rows if the range extends beyond the shard.
    pub(crate) fn scan(
        &self,
        range: &KeyRange,
        order: Order,
        bytes_max: usize,
        take: impl FnMut(&Bytes, ReadCheckedRow) -> bool,
    ) -> Result<Result<(Option<Bytes>, Bytes), KeyNotOwned>, EngineError> {
        self.scan_with_detail(ScanDetail::Values, range, order, bytes_max, take)
    }

    /// Scans like [`Self::scan`], but reads values only if `detail` includes them. Otherwise the rows have empty
    /// values.
    pub(crate) fn scan_with_detail(
        &self,
        detail: ScanDetail,
        range: &KeyRange,
        order: Order,
        bytes_max: usize,
        take: impl FnMut(&Bytes, ReadCheckedRow) -> bool,
    ) -> Result<Result<(Option<Bytes>, Bytes), KeyNotOwned>, EngineError> {
        if detail.has_values() {
            let decode = |(key, stored): (_, Bytes)| Ok((key, Row::decode(&stored)?, stored.len()));
            let rows = |start: &[u8], end: &[u8]| {
                Ok(self.view.scan_in_order(order, Table::Data, start, end)?.map(|row| row.and_then(decode)))
            };
            return self.scan_rows(range, order, bytes_max, rows, take);
        }
        let without_value = |(key, header): (_, RowHeader)| (key, header.row_without_value, header.encoded_row_bytes);
        let rows = |start: &[u8], end: &[u8]| {
            Ok(RowHeader::scan_in(order, self.view, start, end)?.map(|header| header.map(without_value)))
        };
        self.scan_rows(range, order, bytes_max, rows, take)
    }

    /// Returns the stored size in bytes of the first rows of `range`, and the start of the next page. Exposes no keys
    /// or values.
    pub(crate) fn stored_bytes_of_page(
        &self,
        range: &KeyRange,
        (rows_max, bytes_max): (usize, usize),
    ) -> Result<Result<(u64, Option<Bytes>), KeyNotOwned>, EngineError> {
        let mut count = 0;
        let mut bytes = 0;
        let last_bytes = Cell::new(0);
        let without_value = |(key, header): (_, RowHeader)| {
            last_bytes.set(header.encoded_row_bytes);
            (key, header.row_without_value, header.encoded_row_bytes)
        };
        let rows = |start: &[u8], end: &[u8]| {
            Ok(RowHeader::scan(self.view, start, end)?.map(|header| header.map(without_value)))
        };
        let scanned = self.scan_rows(range, Order::Ascending, bytes_max, rows, |key, _| {
            if count == rows_max {
                return false;
            }
            (count, bytes) = (count + 1, bytes + (key.len() + last_bytes.get()) as u64);
            true
        })?;
        Ok(scanned.map(|(next, _)| (bytes, next)))
    }

    /// Returns the first keys in `range` that are locked for writing, and the start of the next page. Examines about
    /// `rows_max` rows, and exposes no values.
    pub(crate) fn locked_keys(
        &self,
        range: &KeyRange,
        rows_max: usize,
    ) -> Result<Result<KeyPage, KeyNotOwned>, EngineError> {
        if !self.machine_if_serving(&range.start)?.is_some_and(|machine| machine.shard().range.covers(range)) {
            return Ok(Err(KeyNotOwned));
        }
        let flagged = self.view.keys_with_row_metadata(&range.start, &range.end, rows_max)?;
        let mut keys = Vec::new();
        for key in flagged.keys {
            if RowHeader::read(self.view, &key)?.is_some_and(|header| {
                header.row_without_value.write_lock().is_some()
                    && !header.row_without_value.is_hidden_from_clients(&key)
            }) {
                keys.push(key.into());
            }
        }
        Ok(Ok((keys, flagged.search_resume_key.map(Bytes::from))))
    }

    /// Implements all scans. `rows_in` yields the key, row and stored length of each row between a start and an end
    /// key, in `order`.
    fn scan_rows<I: Iterator<Item = Result<(Vec<u8>, Row, usize), EngineError>>>(
        &self,
        range: &KeyRange,
        order: Order,
        bytes_max: usize,
        rows_in: impl Fn(&[u8], &[u8]) -> Result<I, EngineError>,
        mut take: impl FnMut(&Bytes, ReadCheckedRow) -> bool,
    ) -> Result<Result<(Option<Bytes>, Bytes), KeyNotOwned>, EngineError> {
        planted!(PanicOverScan, panic!("a scan panics on purpose"));
        let Some(machine) = self.machine_if_serving(&range.start)? else { return Ok(Err(KeyNotOwned)) };
        let own = &machine.shard().range;
        let ends_here = !range.end.is_empty() && (own.end.is_empty() || range.end <= own.end);
        let end = if ends_here { &range.end } else { &own.end };
        let shard_end = Bytes::from(own.end.clone());
        let is_last_shard = ends_here || own.end.is_empty();
        if order == Order::Descending && !is_last_shard {
            return Ok(Ok((None, shard_end)));
        }
        let mut last = None::<Bytes>;
        let mut stop = None;
        let mut bytes = 0;
        let mut traced = read_trace::has_trace_listener().then(Vec::new);
        let mut gaps = self.view.gap_finder(order, [&range.start, end]);
        let mut parts = self.view.ranges_skipping_deleted_keys(order, [&range.start, end]);
        let mut rows = None::<I>;
        loop {
            let Some(row) = rows.as_mut().and_then(Iterator::next) else {
                let Some([start, end]) = parts.next() else { break };
                rows = Some(rows_in(start, end)?);
                continue;
            };
            let (key, row, stored_bytes) = match row {
                // End the page before a corrupt value instead of failing, since the caller may not need that row.
                Err(EngineError::CorruptValue(key)) if last.is_some() => {
                    stop = Some(order.scan_position_of(key));
                    break;
                }
                row => row?,
            };
            let key = Bytes::from(key);
            let is_in_order =
                last.as_ref().map_or_else(|| range.contains(&key), |last| order.compare(last, &key).is_lt());
            assert!(
                is_in_order && own.contains(&key),
                "{}: scan returned a key out of order or outside the shard's range",
                self.shard
            );
            gaps.record_scanned_row(&key, row.content.is_none() && row.lock.is_none());
            let checked = ReadCheckedRow::new(machine, &key, row);
            let row = &checked.row;
            // Rows without a value also count towards the page's byte limit, so that a page ends even within a long
            // sequence of such rows.
            let length = key.len() + row.content.as_ref().map_or(stored_bytes, |content| content.value.len());
            let is_deleted = row.content.is_none() && !row.recent_writes.is_empty();
            if let Some(traced) = &mut traced {
                traced.push((key.clone(), checked.state()));
            }
            if !row.is_hidden_from_clients(&key) && (bytes > 0 && bytes + length > bytes_max || !take(&key, checked)) {
                stop = Some(order.scan_position_of(key));
                break;
            }
            probe!(Ttls, is_deleted, "a scan passes a deleted key that remembers write ids");
            (last, bytes) = (Some(key), bytes + length);
        }
        gaps.finish();
        read_trace::report_read_trace(|| {
            let mut read = KeyRange { start: range.start.clone(), end: end.clone() };
            match (&stop, order) {
                (Some(stop), Order::Ascending) => read.end = stop.to_vec(),
                (Some(stop), Order::Descending) => read.start = stop.to_vec(),
                (None, _) => {}
            }
            ReadTraceEvent::Read(self.read_position(machine), read, traced.unwrap_or_default())
        });
        Ok(Ok((stop.or_else(|| (!is_last_shard).then(|| shard_end.clone())), shard_end)))
    }
}

impl Row {
    /// Returns whether this row of `key` is internal and must be hidden from clients: it holds only a transaction's
    /// primary lock, or only write ids that overflowed from another key's row.
    ///
    /// The key alone does not decide this, because a client may write the same key. The row then has a value, or the
    /// lock of a transaction that may write one, and is not hidden.
    #[inline]
    pub(crate) fn is_hidden_from_clients(&self, key: &[u8]) -> bool {
        self.content.is_none()
            && self.lock.as_ref().map_or_else(|| WriteId::is_overflow_bucket_key(key), |lock| lock.owner.primary == key)
    }
}

/// The parameters that determine which locks and expired values a linearizable read must wait for.
#[derive(Clone, Copy)]
pub(crate) struct LinearizableReadBounds {
    /// The read must not return a value that expires before this time on the shard's TTL clock.
    pub expiry_cutoff: u64,
    /// The transaction whose lock this read has already waited for, if any. A lock that another transaction now holds
    /// on the same key must have been taken after the read began.
    pub waited_for_txn: Option<TxnId>,
}

/// The state of a key, as seen by a linearizable read.
pub(crate) enum LinearizableReadOutcome {
    /// The key's current content. No lock blocks the read.
    NotLocked(Option<VersionedValue>),
    /// The key's content as it was before a transaction locked it for writing, where the lock was taken after the read
    /// began. The read need not wait for that lock, but the transaction may already have committed a newer value.
    ValueBeforeLock(Option<VersionedValue>),
    /// The read has to wait until this transaction releases the key.
    Locked(LockOwner),
    /// The value's TTL expired at the given shard time. The read has to wait until the key's removal has been applied.
    ExpiredAt(u64),
}

/// The state of a key in a point-in-time snapshot. A snapshot never changes, so its reader cannot wait for a lock to be
/// released or an expired value to be removed.
pub(crate) struct PointInTimeValue {
    pub content: Option<VersionedValue>,
    /// The transaction that holds a write lock on the key, and so may have committed a newer value, with the version
    /// that it has reserved for that value.
    pub pending_writer: Option<(LockOwner, u64)>,
}

/// A row that has passed the checks for all reads: the shard serves its key, and its value is omitted if a range
/// tombstone hides it. The value is accessible only through methods that also check locks and TTLs.
pub(crate) struct ReadCheckedRow {
    row: Row,
    /// The revision of the range tombstone that hides the value, or zero if there is none.
    tombstone_revision: u64,
    /// The latest timestamp in the shard's applied log.
    last_applied_timestamp: u64,
}

impl ReadCheckedRow {
    #[inline]
    fn new(machine: &KvMachine, key: &[u8], mut row: Row) -> ReadCheckedRow {
        let deleted_at = machine.range_deletion_revision(key, &row);
        if deleted_at.is_some() {
            row.content = None;
        }
        ReadCheckedRow {
            row,
            tombstone_revision: deleted_at.unwrap_or(0),
            last_applied_timestamp: machine.shard_time_millis(),
        }
    }

    fn state(&self) -> ObservedKeyState {
        ObservedKeyState {
            version: self.row.content.as_ref().map(|content| content.version),
            is_locked: self.txn_lock().is_some(),
        }
    }

    /// Returns the lock on the key, if any.
    pub fn txn_lock(&self) -> Option<&RowLock> {
        self.row.lock.as_deref()
    }

    pub fn value_bytes(&self) -> usize {
        self.row.content.as_ref().map_or(0, |content| content.value.len())
    }

    #[inline]
    fn expiry_if_before(&self, time: u64) -> Option<u64> {
        self.row.content.as_ref()?.expiry.filter(|expiry| *expiry < time)
    }

    /// Returns the key's state for a linearizable read: a get, a scan or a watch's list.
    #[inline]
    pub fn into_linearizable_state(self, bounds: LinearizableReadBounds) -> LinearizableReadOutcome {
        let expired = self.expiry_if_before(bounds.expiry_cutoff);
        let Row { content, lock, .. } = self.row;
        let Some(lock) = lock else {
            return match expired {
                Some(expiry) => LinearizableReadOutcome::ExpiredAt(expiry),
                None => LinearizableReadOutcome::NotLocked(content),
            };
        };
        let may_write = lock.reserved_version.is_some();
        // A lock that was taken before the read began blocks the read, since its transaction may already have been
        // acknowledged. A later lock does not. The lock must be a later one if the read has already waited for another
        // transaction's lock on this key.
        let is_later = bounds.waited_for_txn.is_some_and(|id| id != lock.owner.id);
        probe!(Ttls, is_later && may_write, "a read passes a hold that began during it");
        // An expired key cannot be reported as missing until its removal is applied, and any lock, even a read lock,
        // blocks that removal. A read of an expired key must therefore wait until the lock is released.
        if may_write && !is_later || expired.is_some() {
            LinearizableReadOutcome::Locked(lock.owner)
        } else if may_write {
            LinearizableReadOutcome::ValueBeforeLock(content)
        } else {
            LinearizableReadOutcome::NotLocked(content)
        }
    }

    /// Returns the key's state for a consistent snapshot or an export. The value is omitted if it expired more than a
    /// short grace period before the latest timestamp applied from the raft log. That is safe because every later
    /// leader's clock is at or past that timestamp, so no later read can return the value either. The value of a locked
    /// key is kept, since the transaction that holds the lock may renew the TTL.
    pub fn into_point_in_time_value(self) -> PointInTimeValue {
        let overdue = self.last_applied_timestamp.saturating_sub(EXPIRY_GRACE_MILLIS);
        let is_overdue = self.row.lock.is_none() && self.expiry_if_before(overdue).is_some();
        let pending_writer = self.row.write_lock().map(|(owner, version)| (owner.clone(), version));
        PointInTimeValue { content: self.row.content.filter(|_| !is_overdue), pending_writer }
    }

    /// Returns the key's state for a transaction that reads without taking locks. If the key is write-locked or
    /// expired, the transaction has to fall back to locking.
    ///
    /// `revision` is the shard's revision at the time of the read, and `last_removal_revision` is an upper bound on the
    /// revision at which the key was last deleted. `time` and `expiry_cutoff` are on the shard's TTL clock: the
    /// remaining TTL counts from `time`, and a value is expired if its expiry is before `expiry_cutoff`.
    pub(super) fn for_txn_read(
        &self,
        needs_value: bool,
        (time, expiry_cutoff): (u64, u64),
        revision: u64,
        last_removal_revision: u64,
    ) -> ObservedKey {
        let is_overdue = self.expiry_if_before(expiry_cutoff).is_some();
        let may_be_stale = is_overdue || self.row.write_lock().is_some();
        ObservedKey {
            found_value: self.row.content.as_ref().map(|content| content.to_read_result(time, needs_value)),
            expires_at_ms: self.row.absolute_expiry_unix_millis(),
            revision,
            last_removal_revision: last_removal_revision.max(self.tombstone_revision),
            may_be_stale,
            unix_time_millis: None,
        }
    }
}
