//! Reads. View and descriptor are of the same commit, so that a read never returns a key that the shard did not own.

use std::cell::OnceCell;

use bytes::Bytes;

use super::{Content, KvMachine, Row, txn::ROW_BYTES_MAX};
use crate::{
    engine::{EngineError, Table, View},
    planted::{Bug, planted},
    probe::probe,
    raft::GroupRow,
    types::{KeyRange, ShardId},
    wire::{Holder, RangeAnswer, Seen, TxnId, decode},
};

/// The shard does not own the key in this view, or there is no such replica.
#[derive(Debug, PartialEq, Eq)]
pub struct NotOwned;

/// A page of rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// Ascending by key.
    pub rows: Vec<(Bytes, Bytes)>,
    /// The start of the next page; `None` at the end of the range.
    pub next: Option<Bytes>,
    /// The end of the shard's keys; empty if no other shard follows.
    pub end: Bytes,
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
}

impl<'a> ShardView<'a> {
    /// The shard of `machine` in `view`, which has the same applied index.
    pub(crate) fn known(view: &'a View, applied: u64, machine: &'a KvMachine) -> ShardView<'a> {
        ShardView { known: Some((applied, machine)), ..ShardView::new(view, machine.shard().id) }
    }

    /// `shard` in `view`.
    pub fn new(view: &View, shard: ShardId) -> ShardView<'_> {
        ShardView { view, shard, machine: OnceCell::new(), known: None }
    }

    /// `None` if the view has no replica with data, or a frozen one: its keys may have changed in another shard.
    fn serving(&self) -> Result<Option<&KvMachine>, EngineError> {
        let machine = self.machine()?.map(|(_, machine)| machine);
        if planted(Bug::FrozenReads) {
            return Ok(machine);
        }
        Ok(machine.filter(|machine| !machine.is_frozen()))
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
            row.map(|row| Ok((row.applied, decode(&row.machine)?))).transpose()
        });
        Ok(machine.as_ref().map_err(Clone::clone)?.as_ref().map(|(applied, machine)| (*applied, machine)))
    }
}

/// The content of `key`, whether a transaction holds it or not.
pub fn read(shard: &ShardView, key: &[u8]) -> Result<Result<Option<Content>, NotOwned>, EngineError> {
    Ok(read_row(shard, key)?.map(|row| row.content))
}

/// The row of `key`.
#[inline]
pub(crate) fn read_row(shard: &ShardView, key: &[u8]) -> Result<Result<Row, NotOwned>, EngineError> {
    let machine = shard.serving()?;
    Ok(read_unswept(shard.view, machine, key)?.map(|row| without_deleted(machine, key, row)))
}

/// The row of `key`, whose value may lie in a deleted range.
#[inline]
fn read_unswept(view: &View, machine: Option<&KvMachine>, key: &[u8]) -> Result<Result<Row, NotOwned>, EngineError> {
    let owned = machine.is_some_and(|machine| machine.shard().range.contains(key));
    let owned = if planted(Bug::DropRangeCheck) { true } else { owned };
    let owned = if planted(Bug::ReadAcrossSplit) { true } else { owned };
    if !owned {
        probe!("a split takes a key away while its read waits");
        return Ok(Err(NotOwned));
    }
    let row = view.get(Table::Data, key)?;
    Ok(Ok(row.map(|row| Row::decode(&row)).transpose()?.unwrap_or_default()))
}

/// The row as requests find it.
#[inline]
fn without_deleted(machine: Option<&KvMachine>, key: &[u8], row: Row) -> Row {
    let is_deleted = machine.is_some_and(|machine| machine.is_deleted(key, &row));
    let is_deleted = if planted(Bug::ReadDeleted) { false } else { is_deleted };
    if is_deleted { Row { content: None, ..row } } else { row }
}

/// The first of these keys, each with whether its value is needed. `newest` is the replica's machine, which may be
/// ahead of the view. A value that expires before `overdue` is in doubt.
pub(crate) fn look(
    shard: &ShardView,
    keys: &[(Bytes, bool)],
    newest: &KvMachine,
    (time, overdue): (u64, u64),
) -> Result<Result<Vec<Seen>, NotOwned>, EngineError> {
    let Some((_, machine)) = shard.machine()? else { return Ok(Err(NotOwned)) };
    let (mut seen, mut bytes) = (Vec::with_capacity(keys.len()), 0);
    for (key, needs_value) in keys.iter().take_while(|(key, _)| machine.shard().range.contains(key)) {
        let Ok(row) = read_unswept(shard.view, shard.serving()?, key)? else { break };
        let removed = newest.last_removal(key).max(machine.deleted_at(key, &row).unwrap_or(0));
        let row = without_deleted(Some(machine), key, row);
        let is_over = row.content.as_ref().and_then(|content| content.expiry).is_some_and(|expiry| expiry < overdue);
        let is_in_doubt = is_over || row.writer().is_some();
        let is_in_doubt = if planted(Bug::LookPastHold) { is_over } else { is_in_doubt };
        seen.push(Seen {
            found: row.content.as_ref().map(|content| content.found(time, *needs_value)),
            unix_end: row.unix_end(),
            revision: machine.revision,
            removed,
            is_in_doubt,
        });
        bytes += row.content.map_or(0, |content| content.value.len() as u64);
        if bytes >= ROW_BYTES_MAX {
            break;
        }
    }
    Ok(if seen.is_empty() { Err(NotOwned) } else { Ok(seen) })
}

/// The rows from `range.start` on: at most `rows_max` of them and about `bytes_max` bytes, none beyond `range.end` or
/// the shard's own end. The page says where the next one begins, which may be in the next shard. It ignores holds.
pub fn scan(
    shard: &ShardView,
    range: &KeyRange,
    rows_max: usize,
    bytes_max: usize,
) -> Result<Result<Page, NotOwned>, EngineError> {
    scan_with_expiries(shard, range, rows_max, bytes_max, |_, _| {})
}

/// As [`scan`]. `on_expiry` gets the place in the page and the expiry of each row that has one.
pub fn scan_with_expiries(
    shard: &ShardView,
    range: &KeyRange,
    rows_max: usize,
    bytes_max: usize,
    mut on_expiry: impl FnMut(usize, u64),
) -> Result<Result<Page, NotOwned>, EngineError> {
    let mut rows = Vec::new();
    let scanned = scan_rows(shard, range, bytes_max, |key, row| {
        let is_taken = rows.len() < rows_max;
        if let Some(content) = row.content.filter(|_| is_taken) {
            content.expiry.into_iter().for_each(|expiry| on_expiry(rows.len(), expiry));
            rows.push((key.clone(), content.value));
        }
        is_taken
    })?;
    Ok(scanned.map(|(next, end)| page((rows, next, end))))
}

/// The key of a read, and the transaction that may have written it already.
pub(crate) struct Blocked(pub Bytes, pub Holder);

/// As [`scan`], but the page ends before a key that a transaction may write. If that is the start of the range and the
/// scan has `waited` for another transaction, this one began during the scan. Then the page has only that key.
pub(crate) fn scan_to_writer(
    shard: &ShardView,
    range: &KeyRange,
    limits: (usize, usize),
    waited: Option<TxnId>,
) -> Result<Result<Result<Page, Blocked>, NotOwned>, EngineError> {
    Ok(rows_to_writer(shard, range, limits, waited, |content| content.value)?.map(|rows| rows.map(page)))
}

/// As [`scan_to_writer`], with versions and the lifetimes at this `time`, and with the revision of the view.
/// A page of no rows reaches to the end of the shard.
pub(crate) fn list(
    shard: &ShardView,
    range: &KeyRange,
    limits: (usize, usize),
    waited: Option<TxnId>,
    time: u64,
) -> Result<Result<Result<RangeAnswer, Blocked>, NotOwned>, EngineError> {
    let Some(machine) = shard.serving()?.filter(|own| own.shard().range.contains(&range.start)) else {
        return Ok(Err(NotOwned));
    };
    let revision = machine.revision;
    let revision = if planted(Bug::ListAhead) { revision + 1 } else { revision };
    let listed = |rows, next: Option<Bytes>| RangeAnswer::Listed {
        rows,
        next: next.filter(|next| range.contains(next)),
        revision,
    };
    if limits.0 == 0 {
        let end = &machine.shard().range.end;
        return Ok(Ok(Ok(listed(Vec::new(), (!end.is_empty()).then(|| end.clone().into())))));
    }
    let rows = rows_to_writer(shard, range, limits, waited, |content| content.found(time, true))?;
    Ok(rows.map(|rows| rows.map(|(rows, next, _)| listed(rows, next))))
}

/// The rows of a page, the start of the next one, and the end of the shard.
type Rows<T> = (Vec<(Bytes, T)>, Option<Bytes>, Bytes);

fn rows_to_writer<T>(
    shard: &ShardView,
    range: &KeyRange,
    (rows_max, bytes_max): (usize, usize),
    waited: Option<TxnId>,
    shown: impl Fn(Content) -> T,
) -> Result<Result<Result<Rows<T>, Blocked>, NotOwned>, EngineError> {
    let (mut rows, mut blocked, mut has_passed) = (Vec::new(), None, false);
    let scanned = scan_rows(shard, range, bytes_max, |key, row| {
        if has_passed || rows.len() >= rows_max {
            return false;
        }
        let writer = row.writer();
        let writer = if planted(Bug::ReadPastHold) { None } else { writer };
        if let Some((holder, _)) = writer {
            let is_first = **key == *range.start;
            has_passed = is_first && waited.is_some_and(|id| id != holder.id);
            if !has_passed {
                probe!(!is_first, "a page of a scan ends before a held key");
                blocked = is_first.then(|| Blocked(key.clone(), holder.clone()));
                return false;
            }
        }
        rows.extend(row.content.map(|content| (key.clone(), shown(content))));
        true
    })?;
    // The value under a later hold is older than the view. A page without a `next` would pass for one moment, although
    // it lacks the keys that were removed after that transaction.
    let scanned = scanned.map(|(next, end)| (next.or_else(|| has_passed.then(|| behind_start(range))), end));
    Ok(scanned.map(|(next, end)| blocked.map_or(Ok((rows, next, end)), Err)))
}

/// A short key behind the start of a range that has no other row.
fn behind_start(KeyRange { start, end }: &KeyRange) -> Bytes {
    match start.iter().position(|byte| *byte < u8::MAX) {
        _ if !end.is_empty() => end.clone().into(),
        Some(place) => [&start[..place], &[start[place] + 1]].concat().into(),
        None => [start, &[0][..]].concat().into(),
    }
}

fn page((rows, next, end): Rows<Bytes>) -> Page {
    let next = if planted(Bug::EndAtEmptyPage) { next.filter(|next| !rows.is_empty() || *next != end) } else { next };
    Page { rows, next, end }
}

/// Gives the rows from `range.start` on to `take` until it refuses one, or they have about `bytes_max` bytes. Gives the
/// start of the next page, and the end of the shard.
pub(crate) fn scan_rows(
    shard: &ShardView,
    range: &KeyRange,
    bytes_max: usize,
    mut take: impl FnMut(&Bytes, Row) -> bool,
) -> Result<Result<(Option<Bytes>, Bytes), NotOwned>, EngineError> {
    if planted(Bug::PanicOverScan) {
        panic!("a scan panics on purpose");
    }
    let Some(machine) = shard.serving()?.filter(|own| own.shard().range.contains(&range.start)) else {
        return Ok(Err(NotOwned));
    };
    let own = &machine.shard().range;
    let ends_here = !range.end.is_empty() && (own.end.is_empty() || range.end <= own.end);
    let end = if ends_here { &range.end } else { &own.end };
    let shard_end = Bytes::from(own.end.clone());
    let (mut last, mut bytes) = (None, 0);
    for row in shard.view.scan(Table::Data, &range.start, end)? {
        let (key, stored) = row?;
        let key = Bytes::from(key);
        let is_in_order = last.as_ref().map_or(range.start <= key, |last| *last < key);
        assert!(is_in_order && own.contains(&key), "{}: a scan finds a key out of its order or range", shard.shard);
        let row = without_deleted(Some(machine), &key, Row::decode(&stored)?);
        // Rows of missing keys count, so that a page ends among many of them.
        let length = key.len() + row.content.as_ref().map_or(stored.len(), |content| content.value.len());
        let is_deleted = row.content.is_none() && !row.writes.is_empty();
        if bytes > 0 && bytes + length > bytes_max || !take(&key, row) {
            return Ok(Ok((Some(key), shard_end)));
        }
        probe!(is_deleted, "a scan passes a deleted key that remembers write ids");
        (last, bytes) = (Some(key), bytes + length);
    }
    let is_over = ends_here || own.end.is_empty();
    Ok(Ok(((!is_over).then(|| shard_end.clone()), shard_end)))
}
