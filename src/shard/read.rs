//! Reads. View and descriptor are of the same commit, so that a read never returns a key that the shard did not own.

use std::cell::OnceCell;

use bytes::Bytes;

use super::{Content, KvMachine, Row};
use crate::{
    engine::{EngineError, Table, View},
    planted::{Bug, planted},
    probe::probe,
    raft::GroupRow,
    types::{KeyRange, ShardId},
    wire::decode,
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
}

impl ShardView<'_> {
    /// `shard` in `view`.
    pub fn new(view: &View, shard: ShardId) -> ShardView<'_> {
        ShardView { view, shard, machine: OnceCell::new() }
    }

    /// `None` if the view has no replica with data.
    fn range(&self) -> Result<Option<&KeyRange>, EngineError> {
        Ok(self.machine()?.map(|(_, machine)| &machine.shard().range))
    }

    /// The applied index of the replica in this view; zero if it has no data there.
    pub fn applied(&self) -> Result<u64, EngineError> {
        Ok(self.machine()?.map_or(0, |(applied, _)| *applied))
    }

    /// The time of the shard in this view, see [`KvMachine::time`].
    pub fn time(&self) -> Result<u64, EngineError> {
        Ok(self.machine()?.map_or(0, |(_, machine)| machine.time()))
    }

    fn machine(&self) -> Result<Option<&(u64, KvMachine)>, EngineError> {
        let machine = self.machine.get_or_init(|| {
            let row = GroupRow::read(self.view, self.shard)?.filter(GroupRow::is_initialised);
            row.map(|row| Ok((row.applied, decode(&row.machine)?))).transpose()
        });
        Ok(machine.as_ref().map_err(Clone::clone)?.as_ref())
    }
}

/// The content of `key`.
pub fn read(shard: &ShardView, key: &[u8]) -> Result<Result<Option<Content>, NotOwned>, EngineError> {
    let owned = shard.range()?.is_some_and(|range| range.contains(key));
    let owned = owned || planted(Bug::DropRangeCheck) || planted(Bug::ReadAcrossSplit);
    if !owned {
        probe!("a split takes a key away while its read waits");
        return Ok(Err(NotOwned));
    }
    let row = shard.view.get(Table::Data, key)?;
    Ok(Ok(row.map(|row| Row::decode(&row)).transpose()?.and_then(|row| row.content)))
}

/// The rows from `range.start` on: at most `rows_max` of them and about `bytes_max` bytes, none beyond `range.end` or
/// the shard's own end. The page says where the next one begins, which may be in the next shard.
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
    assert!(!planted(Bug::PanicOverScan), "a scan panics on purpose");
    let Some(own) = shard.range()? else { return Ok(Err(NotOwned)) };
    if !own.contains(&range.start) {
        return Ok(Err(NotOwned));
    }
    let ends_here = !range.end.is_empty() && (own.end.is_empty() || range.end <= own.end);
    let end = if ends_here { &range.end } else { &own.end };
    let shard_end = Bytes::from(own.end.clone());
    let (mut rows, mut bytes) = (Vec::<(Bytes, Bytes)>::new(), 0);
    for row in shard.view.scan(Table::Data, &range.start, end)? {
        let (key, row) = row?;
        let is_in_order = rows.last().map_or(range.start <= key, |(last, _)| *last < key);
        assert!(is_in_order && own.contains(&key), "{}: a scan finds a key out of its order or range", shard.shard);
        let content = Row::decode(&row)?.content;
        // Rows of missing keys count, so that a page ends among many of them.
        let length = key.len() + content.as_ref().map_or(row.len(), |content| content.value.len());
        if rows.len() >= rows_max || bytes > 0 && bytes + length > bytes_max {
            return Ok(Ok(Page { rows, next: Some(key.into()), end: shard_end }));
        }
        bytes += length;
        probe!(content.is_none(), "a scan passes a deleted key that remembers write ids");
        if let Some(Content { expiry: Some(expiry), .. }) = content {
            on_expiry(rows.len(), expiry);
        }
        rows.extend(content.map(|content| (key.into(), content.value)));
    }
    let is_over = ends_here || own.end.is_empty();
    let is_over = is_over || planted(Bug::EndAtEmptyPage) && rows.is_empty();
    Ok(Ok(Page { rows, next: (!is_over).then(|| shard_end.clone()), end: shard_end }))
}
