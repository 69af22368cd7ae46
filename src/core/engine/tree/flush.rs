//! The flush writes the batches of a full segment of the journal to the files, beside the commits. Each call writes a
//! part, so that no other work on the disk waits for long. The last part raises the mark, and the segment can be used
//! again. If the process ends before that, the next start reads the whole segment from the journal again.
//!
//! In format 12 a flush has four steps; in format 11 only the last one.
//! 1. It reads [extents](value_log::extents) that are mostly garbage, and adds their live values to its rows.
//! 2. It writes the long [values](value_log), and syncs them.
//! 3. It exchanges its users' keys for a slice of the [deferred](super::deferred) ones, unless they are [`dense`].
//! 4. It writes its rows to redb. The cost of a durable commit grows with the file, so most parts are none. The last one
//!    is, and the first if it frees more bytes of the pages that the flush before has replaced than it writes.

use std::sync::Arc;

use bytes::Bytes;
use redb::Durability;

use super::Tree;
use crate::{
    engine::{
        EngineError, Table,
        key::Key,
        memtable::layers::{self, Layer},
        numbers::FlushNumber,
        tree::{
            deferred::{Deferred, Run, Span},
            dense,
            flushed::Tables,
            mark::put_mark,
            rows::{ROW_BYTES, Row, write_rows_prefetched},
            runs,
        },
        value_log::{self, ValueLog},
        wal::journal::Mark,
    },
    planted,
    probe::probe,
};

/// A flush writes a segment in about so many parts.
const PARTS: usize = 8;
/// Bytes of rows in a part for redb at most.
const TREE_PART_BYTES_MAX: usize = 256 << 10;
/// Bytes of long values that are read or written at once, about. So few stay in the processor's cache.
const PIECE_BYTES_MAX: usize = 120 << 10;
/// A value is long from this many bytes on, or from this part of a small segment.
const LONG_BYTES: usize = 256;
const LONG_PER_SEGMENT: usize = 1024;
/// A flush collects extents with at most this share of live bytes. A higher one saves space, and costs writes.
const LIVE_SHARE: f64 = 0.375;
/// One in so many keys of the tree may be deferred. Then a page gets more than ten rows of a slice. More
/// deferred rows save writes, but their old values are found to be garbage later.
const KEYS_PER_DEFERRED: f64 = 6.0;
/// The rows of so many flushes may be deferred however small the tree is.
const RUNS_MIN: f64 = 3.0;
/// Deferred rows may keep extents of so many segments from being freed, and of half the live bytes more.
const KEPT_SEGMENTS: u64 = 8;
/// A durable commit saves the state of redb's allocator, which is about this part of the file.
const ALLOCATOR_PART: u64 = 8192;

/// A flush under way.
pub struct Flush {
    number: FlushNumber,
    /// The state that the flush before has left.
    before: Arc<Tables>,
    /// Ascending. Step 2 turns values into rows as redb has them.
    rows: Vec<Row>,
    /// From step 4 on, whether each of the first rows is [`dense`]. The others are not.
    are_dense: Vec<bool>,
    /// The first row of the next part.
    next: usize,
    step: Step,
    /// The mark of the last batch; `None` if it writes no batches.
    mark: Option<Mark>,
    /// Offset and bytes of the extents to collect.
    sparse: Vec<(u64, u64)>,
    /// Rows of the slice at least.
    pub(super) slice_min: usize,
    /// The slice ends where redb would get more rows than these, each of which may take a page.
    pub(super) tree_rows_max: usize,
    /// Bytes of the pages that its parts have replaced, at most about.
    replaced_bytes: usize,
    /// The parts that are done, and all of them, about.
    parts: (usize, usize),
    segment_bytes: usize,
}

enum Step {
    /// The number of extents that are collected.
    Collect(usize),
    /// The offset of the extent, and the end of its part that is written.
    Values(u64, u64),
    /// The run of this flush, its slice, and all rows that are deferred afterwards.
    Tree(Arc<Run>, Vec<Span>, Arc<Deferred>),
}

/// The bytes that a row counts for.
fn cost((_, key, value): &Row) -> usize {
    ROW_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len)
}

impl Flush {
    /// A flush of these layers, the oldest of which comes first.
    pub fn begin<'a>(tree: &mut Tree, layers: impl IntoIterator<Item = &'a Layer>, mark: Option<Mark>) -> Flush {
        let before = tree.tables.clone();
        let step = if before.values.is_some() {
            Step::Collect(0)
        } else {
            Step::Tree(Arc::default(), Vec::new(), Arc::default())
        };
        tree.last_flush = tree.last_flush.next();
        let segment_bytes = tree.sizes.segment_bytes;
        // A flush with few keys has a short slice, however long its values are.
        let kept_max = KEPT_SEGMENTS * segment_bytes as u64 + tree.extents.bytes().1 / 2;
        let must_hurry = tree.bytes_kept_for_deferred() > kept_max;
        planted!(DeferForLong, let must_hurry = false);
        let mut flush = Flush {
            number: tree.last_flush,
            before,
            rows: layers::sorted(layers),
            are_dense: Vec::new(),
            next: 0,
            step,
            mark,
            sparse: Vec::new(),
            slice_min: if must_hurry { tree.sizes.segment_rows } else { 0 },
            tree_rows_max: usize::MAX,
            replaced_bytes: 0,
            parts: (0, 0),
            segment_bytes,
        };
        let (long, short): (Vec<_>, Vec<_>) = flush.rows.iter().partition(|row| flush.is_long(row));
        let in_tree = short.into_iter().map(cost).sum::<usize>() + long.len() * 2 * ROW_BYTES;
        let apart = long.into_iter().map(cost).sum::<usize>();
        flush.parts.1 = apart.div_ceil(flush.part_bytes()) + in_tree.div_ceil(flush.tree_part_bytes());
        flush
    }

    /// Whether it writes a segment of the journal, and not only deferred rows and collected values.
    pub fn has_batches(&self) -> bool {
        self.mark.is_some()
    }

    /// From 0 to below 1.
    pub fn share_done(&self) -> f64 {
        let (done, all) = self.parts;
        done as f64 / all.max(done + 1) as f64
    }

    fn part_bytes(&self) -> usize {
        (self.segment_bytes / PARTS).max(1)
    }

    fn piece_bytes(&self) -> usize {
        self.part_bytes().div_ceil(2).min(PIECE_BYTES_MAX)
    }

    fn tree_part_bytes(&self) -> usize {
        self.part_bytes().min(TREE_PART_BYTES_MAX)
    }

    fn is_long(&self, (table, _, value): &Row) -> bool {
        let least = LONG_BYTES.min(self.segment_bytes / LONG_PER_SEGMENT);
        self.before.values.is_some()
            && table.has_long_values()
            && value.as_ref().is_some_and(|value| value.len() > least)
    }

    /// Lets it collect the extents that are mostly garbage.
    pub fn collect_garbage(&mut self, tree: &Tree) {
        self.collect_sparse(tree, LIVE_SHARE, FlushNumber::MAX);
    }

    /// Lets it collect extents of flushes before `before` with at most this share of live bytes. Whether there are any.
    pub fn collect_sparse(&mut self, tree: &Tree, share: f64, before: FlushNumber) -> bool {
        let before = self.before.deferred.oldest.unwrap_or(self.number).min(before);
        // The live bytes are those of a segment at most.
        self.sparse = tree.extents.sparse(before, share, (self.segment_bytes as f64 / share / 2.0) as u64);
        self.parts.1 += 2 * self.sparse.len();
        !self.sparse.is_empty()
    }

    /// Does all of it, in one transaction of redb.
    pub fn at_once(mut self, tree: &mut Tree) -> Result<(), EngineError> {
        while !self.part(tree, false)? {}
        Ok(())
    }

    /// Does a part. Whether that was the last one, after which the tree has its new state.
    pub fn part(&mut self, tree: &mut Tree, is_divided: bool) -> Result<bool, EngineError> {
        self.parts.0 += 1;
        if let Some(values) = self.before.values.clone() {
            if let Step::Collect(done) = self.step {
                if let Some(extent) = self.sparse.get(done) {
                    self.step = Step::Collect(done + 1);
                    return self.collect(*extent, &values, tree.health.take_has_missed()).map(|()| false);
                }
                let long = self.rows.iter().filter(|row| self.is_long(row));
                let bytes =
                    long.map(|(_, key, value)| value_log::record_bytes(key, value.as_ref().map_or(0, Bytes::len)));
                let offset = tree.extents.find_gap(bytes.sum::<u64>().max(1));
                self.step = Step::Values(offset, offset);
            }
            if let Step::Values(offset, at) = self.step {
                let end = self.write_values(at, &values).map_err(EngineError::disk)?;
                self.step = Step::Values(offset, end);
                if self.next < self.rows.len() {
                    return Ok(false);
                }
                if end > offset {
                    tree.extents.add(offset..end, self.number, tree.retired.next_state());
                }
                // A backup may hold a view for hours, and with it the runs of that time.
                let bytes_left =
                    tree.sizes.deferred_bytes.saturating_sub(tree.retired.bytes_of_deferred(&self.before.deferred));
                self.defer(bytes_left.max(tree.sizes.deferred_bytes.min(self.segment_bytes)))?;
            }
        }
        self.write_tree(tree, if is_divided { self.tree_part_bytes() } else { usize::MAX })
    }

    /// Adds the values of an extent that are live, and that this flush does not replace.
    fn collect(&mut self, (offset, bytes): (u64, u64), values: &ValueLog, is_cold: bool) -> Result<(), EngineError> {
        let mut live = Vec::new();
        values.read_records(offset..offset + bytes, self.piece_bytes(), |records| {
            // The records of an extent ascend, unless one is damaged.
            for records in records.chunk_by(|a, b| a.table == b.table && a.key < b.key).filter(|_| is_cold) {
                self.before.in_tree(records[0].table).prefetch(records.iter().map(|record| record.key).collect())?;
            }
            for record in records {
                let table = record.table;
                let key = Key::new(record.key);
                let pointer = self.before.pointer(table, &key)?;
                let Some(pointer) = pointer.filter(|pointer| pointer.offset == record.offset) else { continue };
                if !pointer.is_of(&key, record.value) {
                    probe!(Engine, "a collection passes over a damaged value");
                    // It keeps its extent until it is repaired or replaced.
                    values.damaged(table, &key, &pointer);
                    continue;
                }
                let is_replaced = self.rows.binary_search_by(|row| (row.0, &row.1).cmp(&(table, &key))).is_ok();
                planted!(CollectReplaced, let is_replaced = false);
                if !is_replaced {
                    live.push((table, key, Some(Bytes::copy_from_slice(record.value))));
                }
            }
            Ok(())
        })?;
        probe!(Engine, !live.is_empty(), "a flush writes long values again, out of an extent that is mostly garbage");
        self.rows.append(&mut live);
        self.rows.sort_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
        Ok(())
    }

    /// Writes a part of the long values at `offset`, and gives its end.
    fn write_values(&mut self, offset: u64, values: &ValueLog) -> std::io::Result<u64> {
        // The last value of a piece reaches beyond it.
        let (mut records, mut end) = (Vec::with_capacity(2 * self.piece_bytes()), offset);
        while self.next < self.rows.len() && end - offset < self.part_bytes() as u64 {
            let is_long = self.is_long(&self.rows[self.next]);
            let (table, key, value) = &mut self.rows[self.next];
            *value = match value.take() {
                Some(value) if is_long => Some(value_log::put_record(&mut records, end, *table, key, &value)),
                short if table.has_long_values() => short.map(value_log::escape),
                other => other,
            };
            self.next += 1;
            if records.len() >= self.piece_bytes() || self.next == self.rows.len() && !records.is_empty() {
                values.write(end, &records)?;
                end += records.len() as u64;
                records.clear();
            }
        }
        planted!(PlaceBeforeValue, return Ok(end));
        if end > offset {
            values.sync()?;
        }
        Ok(end)
    }

    /// Exchanges the users' keys for a slice. Its share is such that the deferred rows come to their limit: a part of
    /// the tree, and no more than `bytes_max` for their runs.
    fn defer(&mut self, bytes_max: usize) -> Result<(), EngineError> {
        let keys =
            self.rows.partition_point(|row| row.0 < Table::Data)..self.rows.partition_point(|row| row.0 <= Table::Data);
        // A flush that is short of space cannot afford a copy of each page that they change.
        let are_dense = match self.tree_rows_max {
            usize::MAX => dense::find(&self.rows[keys.clone()], &self.before)?,
            _ => vec![false; keys.len()],
        };
        let scattered = self.rows[keys.clone()].iter().zip(&are_dense).filter(|(_, is_dense)| !**is_dense);
        let rows = scattered.map(|((_, key, value), _)| (&key[..], value.as_deref()));
        let run = Arc::new(Run::new(self.number, rows));
        let by_rows = keys.len() as f64 * KEYS_PER_DEFERRED / self.before.keys_in_tree()?.max(1) as f64;
        // A run stays for a whole round, and a row waits for half of one on average.
        let mut by_bytes = 2.0 * run.encoded().len() as f64 / bytes_max as f64;
        // Where most writes replace deferred rows, a round is longer than that.
        if self.before.deferred.bytes_of_runs() > bytes_max {
            by_bytes *= 2.0;
        }
        let share = by_rows.min(1.0 / RUNS_MIN).max(by_bytes);
        let slice_max = self.tree_rows_max.saturating_sub(self.rows.len() - keys.len());
        let (left, slice) = self.before.deferred.exchange(run.clone(), share, (self.slice_min, slice_max));
        probe!(Engine, left.oldest.is_some_and(|oldest| oldest < self.number), "rows of several flushes are deferred");
        let mut moved = Vec::from_iter(self.rows.drain(keys.clone()).zip(are_dense).filter(|(_, is_dense)| *is_dense));
        moved.extend(slice.rows.into_iter().map(|(key, value)| ((Table::Data, key, value), false)));
        moved.sort_by(|(a, _), (b, _)| a.1.cmp(&b.1));
        self.are_dense = vec![false; keys.start];
        self.are_dense.extend(moved.iter().map(|(_, is_dense)| is_dense));
        self.rows.splice(keys.start..keys.start, moved.into_iter().map(|(row, _)| row));
        (self.next, self.step) = (0, Step::Tree(run, slice.spans, Arc::new(left)));
        Ok(())
    }

    /// Writes rows of about `bytes` to redb. Whether they were the last ones.
    fn write_tree(&mut self, tree: &mut Tree, mut bytes: usize) -> Result<bool, EngineError> {
        let Step::Tree(run, spans, left) = &self.step else { unreachable!("the steps before are done") };
        let fits = |row: &&Row| {
            let fits = bytes > 0;
            bytes = bytes.saturating_sub(cost(row));
            fits
        };
        let part = self.next..self.next + self.rows[self.next..].iter().take_while(fits).count();
        let (is_first, is_last) = (part.start == 0, part.end == self.rows.len());
        self.next = part.end;
        let mut transaction = tree.database.begin_write().map_err(EngineError::disk)?;
        let has_pointers = self.before.values.is_some();
        let rows = (&self.rows[part.clone()], self.are_dense.get(part.start..).unwrap_or_default());
        self.replaced_bytes +=
            write_rows_prefetched(&transaction, rows, &self.before, &mut tree.extents, &tree.health)?;
        planted!(MarkTooSoon if !is_last, self.mark.into_iter().try_for_each(|mark| put_mark(&transaction, mark))?);
        if let Some(mark) = self.mark.filter(|_| is_last) {
            put_mark(&transaction, mark)?;
        }
        let mut free = Vec::new();
        if has_pointers && is_last {
            let oldest = left.oldest.unwrap_or(FlushNumber::MAX);
            runs::save(self.number, run, (left.round, spans), &transaction).map_err(EngineError::disk)?;
            planted!(ForgetRuns, runs::remove_before(self.number, &transaction).map_err(EngineError::disk)?);
            runs::remove_before(oldest, &transaction).map_err(EngineError::disk)?;
            planted!(FreeDeferred, let oldest = FlushNumber::MAX);
            free = tree.extents.free_empty(oldest);
            self.sparse.iter().for_each(|(offset, _)| tree.extents.set_collected(*offset, self.number));
        }
        if has_pointers {
            tree.extents.save(&transaction).map_err(EngineError::disk)?;
        }
        let frees_much = is_first && tree.replaced_bytes as u64 >= tree.file_bytes / ALLOCATOR_PART;
        planted!(MarkTooSoon, let frees_much = true);
        match frees_much || is_last {
            // With quick repair the file opens at once after a crash, however large it is.
            true => transaction.set_quick_repair(true),
            false => transaction.set_durability(Durability::None).map_err(EngineError::disk)?,
        }
        transaction.commit().map_err(EngineError::disk)?;
        if !is_last {
            return Ok(false);
        }
        tree.replaced_bytes = self.replaced_bytes;
        tree.rewrite.iter().try_for_each(|rewrite| {
            planted!(RewriteWithoutFlushes, return Ok(()));
            rewrite.write(&self.rows, &self.before)
        })?;
        let tables = Tables::open(&tree.database, left.clone(), self.before.values.clone())?;
        tree.advance(tables, free);
        Ok(true)
    }
}
