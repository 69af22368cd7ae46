//! The guard between stored rows and all reads. src/core/shard/README.md has the table of paths and guards.
//!
//! A [`ShardView`] gives rows only of a shard that serves them, and only as [`Guarded`] rows. Their fields are private
//! to this file, so a read gets a value in one of three ways, each of which deals with locks and TTLs:
//! [`Guarded::current`], [`Guarded::pinned`] and [`Guarded::seen`]. The `tidy` test keeps reads from the table itself.
//!
//! Invariants:
//! - view and descriptor are of the same commit, so a read never returns a key that the shard did not own;
//! - no read finds a row of a replica whose rows a snapshot is replacing (story
//!   `no_read_sees_a_half_installed_snapshot`);
//! - no read finds a value in a deleted range, and no page lists a private row or ends at one.

use std::cell::{Cell, OnceCell};

use bytes::Bytes;

use super::{Content, Head, KvMachine, Row, RowLock};
use crate::{
    claim::{self, AsOf, Claim, KeyState},
    engine::{EngineError, Table, View, shard_key},
    planted,
    probe::probe,
    raft::GroupRow,
    types::{KeyRange, Order, ShardId},
    wire::{LockOwner, ScanDetail, Seen, TxnId, WriteId},
};

/// No read finds a key that expired more than so many milliseconds ago. Without this margin each read of a shard in
/// which keys expire all the time would wait for a commit.
pub(crate) const OVERDUE_MILLIS: u64 = 10;

/// The shard does not own the key in this view, or there is no such replica.
#[derive(Debug, PartialEq, Eq)]
pub struct NotOwned;

/// Some keys, and the start of the next page.
type KeyPage = (Vec<Bytes>, Option<Bytes>);

impl KvMachine {
    /// Whether reads and cuts may take this shard's keys for current. Those of a frozen shard may have changed
    /// in its left neighbour.
    #[inline]
    pub(crate) fn is_serving(&self) -> bool {
        planted!(FrozenReads, return true);
        !self.is_frozen()
    }
}

/// A shard in a view. Its descriptor is read once, for all reads of a turn.
pub struct ShardView<'a> {
    /// The view.
    pub view: &'a View,
    shard: ShardId,
    /// The applied index, and the machine.
    machine: OnceCell<Result<Option<(u64, KvMachine)>, EngineError>>,
    /// The same, if the caller has them.
    known: Option<(u64, &'a KvMachine)>,
    /// Whether a snapshot is replacing the replica's rows in this view.
    pub(crate) is_installing: OnceCell<bool>,
}

impl<'a> ShardView<'a> {
    /// `shard` in `view`.
    pub fn new(view: &View, shard: ShardId) -> ShardView<'_> {
        ShardView { view, shard, machine: OnceCell::new(), known: None, is_installing: OnceCell::new() }
    }

    /// The same view, for a caller that has the replica's `machine` at the view's `applied` index.
    pub(crate) fn with_machine(&self, applied: u64, machine: &'a KvMachine) -> Result<ShardView<'a>, EngineError> {
        let is_installing = self.is_installing()?.into();
        Ok(ShardView { known: Some((applied, machine)), is_installing, ..ShardView::new(self.view, self.shard) })
    }

    /// The machine, if the shard serves `key` in this view. Each read of rows passes this. A frozen shard serves no
    /// key, and neither does a replica that has lost some old rows to a snapshot, or lacks some new ones.
    #[inline]
    pub(super) fn owner_of(&self, key: &[u8]) -> Result<Option<&KvMachine>, EngineError> {
        if self.is_installing()? {
            probe!(Snapshots, "a read is refused since a snapshot replaces its rows");
            return Ok(None);
        }
        let machine = self.machine()?.map(|(_, machine)| machine);
        Ok(machine.filter(|machine| machine.is_serving() && machine.shard().range.contains(key)))
    }

    /// The record of an installation is in the same commits as its rows, so the view itself shows it.
    #[inline]
    fn is_installing(&self) -> Result<bool, EngineError> {
        planted!(ReadDuringInstall, return Ok(false));
        if let Some(is_installing) = self.is_installing.get() {
            return Ok(*is_installing);
        }
        let has_record = self.view.get(Table::Install, &shard_key(self.shard))?.is_some();
        Ok(*self.is_installing.get_or_init(|| has_record))
    }

    pub(crate) fn is_frozen(&self) -> bool {
        matches!(self.machine(), Ok(Some((_, machine))) if machine.is_frozen())
    }

    /// The applied index of the replica in this view; zero if it has no data there.
    pub fn applied(&self) -> Result<u64, EngineError> {
        Ok(self.machine()?.map_or(0, |(applied, _)| applied))
    }

    /// The time of the shard in this view, see [`KvMachine::time`].
    pub fn time(&self) -> Result<u64, EngineError> {
        Ok(self.machine()?.map_or(0, |(_, machine)| machine.time()))
    }

    fn machine(&self) -> Result<Option<(u64, &KvMachine)>, EngineError> {
        if self.known.is_some() {
            return Ok(self.known);
        }
        let machine = self.machine.get_or_init(|| {
            let row = GroupRow::read(self.view, self.shard)?.filter(GroupRow::is_initialised);
            row.map(|row| Ok((row.applied, KvMachine::decode(&row.machine)?))).transpose()
        });
        Ok(machine.as_ref().map_err(Clone::clone)?.as_ref().map(|(applied, machine)| (*applied, machine)))
    }

    /// The row of `key`.
    #[inline]
    pub(crate) fn row(&self, key: &[u8]) -> Result<Result<Guarded, NotOwned>, EngineError> {
        planted!(DropRangeCheck | ReadAcrossSplit, {
            let row = self.view.get(Table::Data, key)?.map(|row| Row::decode(&row)).transpose()?.unwrap_or_default();
            return Ok(Ok(match self.machine()? {
                Some((_, machine)) if machine.is_serving() => Guarded::new(machine, key, row),
                _ => Guarded { row, deleted_at: 0, logged_time: 0 },
            }));
        });
        let Some(machine) = self.owner_of(key)? else {
            probe!(Ttls, "a split takes a key away while its read waits");
            return Ok(Err(NotOwned));
        };
        let row = self.view.get(Table::Data, key)?.map(|row| Row::decode(&row)).transpose()?;
        let row = Guarded::new(machine, key, row.unwrap_or_default());
        claim::report(|| {
            Claim::Read(self.as_of(machine), KeyRange::of_key(key), vec![(Bytes::copy_from_slice(key), row.state())])
        });
        Ok(Ok(row))
    }

    /// `machine` is that of [`Self::owner_of`].
    fn as_of(&self, machine: &KvMachine) -> AsOf {
        let applied = self.applied().expect("the machine was read with this index");
        AsOf { shard: self.shard, epoch: machine.shard().epoch, applied }
    }

    /// Gives the rows of `range` to `take` until it refuses one, or they have about `bytes_max` bytes. Gives the position
    /// of the next page, which may be in the next shard, and the end of this shard. The shard must own `range.start`. A
    /// descending scan gives no rows if the range reaches beyond the shard.
    pub(crate) fn scan(
        &self,
        range: &KeyRange,
        order: Order,
        bytes_max: usize,
        take: impl FnMut(&Bytes, Guarded) -> bool,
    ) -> Result<Result<(Option<Bytes>, Bytes), NotOwned>, EngineError> {
        self.scan_for(ScanDetail::Values, range, order, bytes_max, take)
    }

    /// As [`Self::scan`]. Unless `detail` has values, these are not read, and are empty in the rows.
    pub(crate) fn scan_for(
        &self,
        detail: ScanDetail,
        range: &KeyRange,
        order: Order,
        bytes_max: usize,
        take: impl FnMut(&Bytes, Guarded) -> bool,
    ) -> Result<Result<(Option<Bytes>, Bytes), NotOwned>, EngineError> {
        if detail.has_values() {
            let decode = |(key, stored): (_, Bytes)| Ok((key, Row::decode(&stored)?, stored.len()));
            let rows = |start: &[u8], end: &[u8]| {
                Ok(self.view.scan_in(order, Table::Data, start, end)?.map(|row| row.and_then(decode)))
            };
            return self.scan_rows(range, order, bytes_max, rows, take);
        }
        let without_value = |(key, head): (_, Head)| (key, head.row, head.bytes);
        let rows = |start: &[u8], end: &[u8]| {
            Ok(Head::scan_in(order, self.view, start, end)?.map(|head| head.map(without_value)))
        };
        self.scan_rows(range, order, bytes_max, rows, take)
    }

    /// The stored bytes of the first rows of `range`, and the start of the next page. It shows no key and no value.
    pub(crate) fn size(
        &self,
        range: &KeyRange,
        (rows_max, bytes_max): (usize, usize),
    ) -> Result<Result<(u64, Option<Bytes>), NotOwned>, EngineError> {
        let (mut count, mut bytes, last_bytes) = (0, 0, Cell::new(0));
        let without_value = |(key, head): (_, Head)| {
            last_bytes.set(head.bytes);
            (key, head.row, head.bytes)
        };
        let rows =
            |start: &[u8], end: &[u8]| Ok(Head::scan(self.view, start, end)?.map(|head| head.map(without_value)));
        let scanned = self.scan_rows(range, Order::Ascending, bytes_max, rows, |key, _| {
            if count == rows_max {
                return false;
            }
            (count, bytes) = (count + 1, bytes + (key.len() + last_bytes.get()) as u64);
            true
        })?;
        Ok(scanned.map(|(next, _)| (bytes, next)))
    }

    /// The first keys of `range` that a transaction may write. It looks at about `rows_max` rows, and shows no value.
    pub(crate) fn locked_keys(
        &self,
        range: &KeyRange,
        rows_max: usize,
    ) -> Result<Result<KeyPage, NotOwned>, EngineError> {
        if !self.owner_of(&range.start)?.is_some_and(|machine| machine.shard().range.covers(range)) {
            return Ok(Err(NotOwned));
        }
        let flagged = self.view.flagged_keys(&range.start, &range.end, rows_max)?;
        let mut keys = Vec::new();
        for key in flagged.keys {
            if Head::read(self.view, &key)?
                .is_some_and(|head| head.row.writer().is_some() && !head.row.is_private(&key))
            {
                keys.push(key.into());
            }
        }
        Ok(Ok((keys, flagged.next.map(Bytes::from))))
    }

    /// `rows_in` gives key, row and stored length of the rows between a start and an end, in `order`.
    fn scan_rows<I: Iterator<Item = Result<(Vec<u8>, Row, usize), EngineError>>>(
        &self,
        range: &KeyRange,
        order: Order,
        bytes_max: usize,
        rows_in: impl Fn(&[u8], &[u8]) -> Result<I, EngineError>,
        mut take: impl FnMut(&Bytes, Guarded) -> bool,
    ) -> Result<Result<(Option<Bytes>, Bytes), NotOwned>, EngineError> {
        planted!(PanicOverScan, panic!("a scan panics on purpose"));
        let Some(machine) = self.owner_of(&range.start)? else { return Ok(Err(NotOwned)) };
        let own = &machine.shard().range;
        let ends_here = !range.end.is_empty() && (own.end.is_empty() || range.end <= own.end);
        let end = if ends_here { &range.end } else { &own.end };
        let shard_end = Bytes::from(own.end.clone());
        let is_over = ends_here || own.end.is_empty();
        if order == Order::Descending && !is_over {
            return Ok(Ok((None, shard_end)));
        }
        let (mut last, mut stop) = (None::<Bytes>, None);
        let mut bytes = 0;
        let mut claimed = claim::is_heard().then(Vec::new);
        let mut gaps = self.view.gap_finder(order, [&range.start, end]);
        let mut parts = self.view.around_gaps(order, [&range.start, end]);
        let mut rows = None::<I>;
        loop {
            let Some(row) = rows.as_mut().and_then(Iterator::next) else {
                let Some([start, end]) = parts.next() else { break };
                rows = Some(rows_in(start, end)?);
                continue;
            };
            let (key, row, stored_bytes) = match row {
                // The page may be full without that row.
                Err(EngineError::DamagedValue(key)) if last.is_some() => {
                    stop = Some(order.position_of(key));
                    break;
                }
                row => row?,
            };
            let key = Bytes::from(key);
            let is_in_order =
                last.as_ref().map_or_else(|| range.contains(&key), |last| order.compare(last, &key).is_lt());
            assert!(is_in_order && own.contains(&key), "{}: a scan finds a key out of its order or range", self.shard);
            gaps.meet(&key, row.content.is_none() && row.lock.is_none());
            let guarded = Guarded::new(machine, &key, row);
            let row = &guarded.row;
            // Rows of missing keys count, so that a page ends among many of them.
            let length = key.len() + row.content.as_ref().map_or(stored_bytes, |content| content.value.len());
            let is_deleted = row.content.is_none() && !row.writes.is_empty();
            if let Some(claimed) = &mut claimed {
                claimed.push((key.clone(), guarded.state()));
            }
            if !row.is_private(&key) && (bytes > 0 && bytes + length > bytes_max || !take(&key, guarded)) {
                stop = Some(order.position_of(key));
                break;
            }
            probe!(Ttls, is_deleted, "a scan passes a deleted key that remembers write ids");
            (last, bytes) = (Some(key), bytes + length);
        }
        gaps.finish();
        claim::report(|| {
            let mut read = KeyRange { start: range.start.clone(), end: end.clone() };
            match (&stop, order) {
                (Some(stop), Order::Ascending) => read.end = stop.to_vec(),
                (Some(stop), Order::Descending) => read.start = stop.to_vec(),
                (None, _) => {}
            }
            Claim::Read(self.as_of(machine), read, claimed.unwrap_or_default())
        });
        Ok(Ok((stop.or_else(|| (!is_over).then(|| shard_end.clone())), shard_end)))
    }
}

impl Row {
    /// Whether this row of `key` is only a primary lock or a bucket of write ids. A client's key may happen to have
    /// such a name, and then has a value, or the lock of a transaction that may give it one.
    #[inline]
    pub(crate) fn is_private(&self, key: &[u8]) -> bool {
        self.content.is_none()
            && self.lock.as_ref().map_or_else(|| WriteId::is_bucket(key), |lock| lock.owner.primary == key)
    }
}

/// The start of a linearizable read, as locks and TTLs see it.
#[derive(Clone, Copy)]
pub(crate) struct Since {
    /// The read must not answer with a value that expires before this time of the shard.
    pub overdue: u64,
    /// The transaction that the read has waited for at its key. Any other has locked that key during the read.
    pub waited: Option<TxnId>,
}

/// A key as a linearizable read finds it.
pub(crate) enum Current {
    /// The content at the moment of the view.
    Free(Option<Content>),
    /// The content under a lock that was taken during the read. It may be older than the view.
    BeforeLock(Option<Content>),
    /// The read has to wait until this transaction releases the key.
    Locked(LockOwner),
    /// The value expired at this time of the shard. The read has to wait for its removal.
    Expired(u64),
}

/// A key in a pinned view, whose reader can wait for nothing.
pub(crate) struct Pinned {
    pub content: Option<Content>,
    /// The transaction that may have committed another content, and the version that it has reserved.
    pub writer: Option<(LockOwner, u64)>,
}

/// A row of a shard that serves it, without the value if that lies in a deleted range.
pub(crate) struct Guarded {
    row: Row,
    /// The revision of the range deletion that has removed the value, or zero.
    deleted_at: u64,
    /// The latest time in the shard's log.
    logged_time: u64,
}

impl Guarded {
    #[inline]
    fn new(machine: &KvMachine, key: &[u8], mut row: Row) -> Guarded {
        let deleted_at = machine.deleted_at(key, &row);
        planted!(ReadDeleted, let deleted_at = None);
        if deleted_at.is_some() {
            row.content = None;
        }
        Guarded { row, deleted_at: deleted_at.unwrap_or(0), logged_time: machine.time() }
    }

    fn state(&self) -> KeyState {
        KeyState { version: self.row.content.as_ref().map(|content| content.version), is_locked: self.lock().is_some() }
    }

    /// The lock on the key.
    pub fn lock(&self) -> Option<&RowLock> {
        self.row.lock.as_deref()
    }

    pub fn value_bytes(&self) -> usize {
        self.row.content.as_ref().map_or(0, |content| content.value.len())
    }

    #[inline]
    fn expiry_before(&self, time: u64) -> Option<u64> {
        self.row.content.as_ref()?.expiry.filter(|expiry| *expiry < time)
    }

    /// For gets, scans and lists.
    #[inline]
    pub fn current(self, since: Since) -> Current {
        let expired = self.expiry_before(since.overdue);
        let Row { content, lock, .. } = self.row;
        let Some(lock) = lock else {
            return match expired {
                Some(expiry) => Current::Expired(expiry),
                None => Current::Free(content),
            };
        };
        let may_write = lock.reserved.is_some();
        planted!(ReadPastHold, let may_write = false);
        // The write of a lock that was there when the read began may be acknowledged already.
        let is_later = since.waited.is_some_and(|id| id != lock.owner.id);
        probe!(Ttls, is_later && may_write, "a read passes a hold that began during it");
        // No lock lets its key be removed, not even one that only reads.
        if may_write && !is_later || expired.is_some() {
            Current::Locked(lock.owner)
        } else if may_write {
            Current::BeforeLock(content)
        } else {
            Current::Free(content)
        }
    }

    /// For cuts and exports. A value is left out if it is overdue by the time in the log: no later leader's clock is
    /// behind that time, so no later read finds the value. A locked value stays, since its transaction may renew it.
    pub fn pinned(self) -> Pinned {
        let overdue = self.logged_time.saturating_sub(OVERDUE_MILLIS);
        let is_gone = self.row.lock.is_none() && self.expiry_before(overdue).is_some();
        let writer = self.row.writer().map(|(owner, version)| (owner.clone(), version));
        Pinned { content: self.row.content.filter(|_| !is_gone), writer }
    }

    /// For a transaction that reads without locks, and takes them if a key is in doubt. `revision` is that of the view,
    /// and `removed` that of the last known removal of the key.
    pub(super) fn seen(&self, needs_value: bool, (time, overdue): (u64, u64), revision: u64, removed: u64) -> Seen {
        let is_over = self.expiry_before(overdue).is_some();
        let is_in_doubt = is_over || self.row.writer().is_some();
        planted!(LookPastHold, let is_in_doubt = is_over);
        Seen {
            found: self.row.content.as_ref().map(|content| content.found(time, needs_value)),
            unix_end: self.row.unix_end(),
            revision,
            removed: removed.max(self.deleted_at),
            is_in_doubt,
            unix_time: None,
        }
    }
}
