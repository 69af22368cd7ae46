//! A flush writes the batches of a full WAL segment to the data files, concurrently with commits. Each call performs
//! one small step, so that other disk work never waits long. The last step advances the WAL position stored in redb,
//! after which the segment can be reused. If the process exits before that, the next startup replays the whole segment.
//!
//! With a value log, a flush has four phases. Without one, it has only the last.
//!
//! - Read the value log [extents](value_log::extents) that are mostly garbage, and add their live values to the rows to
//!   flush.
//! - Write the long values to the [value log](value_log), and sync it.
//! - Save the user keys of this flush in a sorted run, to be merged into the B-tree later. Keys that are adjacent in
//!   the B-tree ([`dense`]) are written directly instead. Then select a contiguous range of these
//!   [deferred](super::deferred) rows to merge into the B-tree now.
//! - Write the rows to redb. The cost of a durable commit grows with the file, so most steps commit without durability.
//!   The last step is durable. The first step is durable too if that frees more space (the pages replaced by the
//!   previous flush) than it writes.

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
            deferred::{DeferredRows, InclusiveKeyRange, SortedRun},
            dense,
            flushed::FlushedTables,
            rows::{ROW_OVERHEAD_BYTES, Row, prefetch_and_write_rows},
            runs,
            wal_position::put_wal_position,
        },
        value_log::{self, ValueLog},
        wal::file::WalPosition,
    },
    probe::probe,
};

/// The approximate number of steps into which the flush of one WAL segment is divided.
const FLUSH_STEPS_PER_SEGMENT: usize = 8;
/// Maximum bytes of rows that one step writes to redb.
const TREE_BYTES_PER_STEP_MAX: usize = 256 << 10;
/// The approximate limit in bytes on a single read or write of the value log. A buffer this small stays in the CPU
/// cache.
const VALUE_LOG_IO_BYTES_MAX: usize = 120 << 10;
/// Values longer than this many bytes go to the value log. For small WAL segments the threshold is lower: the segment
/// size divided by [`SEGMENT_TO_INLINE_VALUE_RATIO`].
const INLINE_VALUE_BYTES_MAX: usize = 256;
const SEGMENT_TO_INLINE_VALUE_RATIO: usize = 1024;
/// A flush garbage-collects the value log extents whose live fraction is at most this. A higher value saves space, but
/// costs more writes.
const GC_LIVE_RATIO_MAX: f64 = 0.375;
/// The target ratio of keys in the B-tree to [deferred](super::deferred) keys, which wait in sorted runs. At this
/// ratio, enough rows accumulate for a flush to merge more than ten into each page that it touches. Deferring more rows
/// would save writes, but the values that they replace would be recognised as garbage later.
const TREE_KEYS_PER_DEFERRED_KEY: f64 = 6.0;
/// Flushed rows wait in sorted runs until they are merged into the B-tree. However small the B-tree is, the runs may
/// hold at least this many flushes' worth of rows.
const DEFERRABLE_FLUSHES_MIN: f64 = 3.0;
/// Value log extents cannot be freed while rows in the sorted runs may point into them. Once such extents exceed the
/// size of this many WAL segments plus half of the value log's live bytes, each flush merges more of those rows into
/// the B-tree.
const PINNED_VALUE_LOG_SEGMENTS_MAX: u64 = 8;
/// The approximate ratio of the file size to the size of redb's allocator state, which every durable commit writes.
const FILE_BYTES_PER_ALLOCATOR_BYTE: u64 = 8192;

/// A flush in progress.
pub struct Flush {
    number: FlushNumber,
    /// The flushed tables as the previous flush left them.
    base_tables: Arc<FlushedTables>,
    /// The rows to write, sorted by table and key. Writing the value log replaces each value with the form that redb
    /// stores.
    rows: Vec<Row>,
    /// Whether each row is [`dense`], that is, adjacent to other changed rows so that it bypasses the sorted run. Set
    /// before the rows are written to redb. Rows beyond the end of this list are not dense.
    is_row_in_dense_range: Vec<bool>,
    /// The index in `rows` of the first row that the next step of this flush processes.
    next_row_index: usize,
    phase: FlushPhase,
    /// The WAL position of the last batch, or `None` if this flush writes no batches.
    wal_position: Option<WalPosition>,
    /// The offset and length in bytes of each value log extent that this flush garbage-collects.
    extents_to_collect: Vec<(u64, u64)>,
    /// Minimum number of rows that this flush merges from the sorted runs into the B-tree.
    pub(super) rows_to_merge_min: usize,
    /// The maximum number of rows that this flush writes to redb's B-tree, which limits its disk usage because each row
    /// may need a new page. To stay within the limit, the flush leaves more rows in the sorted runs.
    pub(super) btree_row_writes_max: usize,
    /// A rough upper bound on the bytes of redb's B-tree pages that this flush has replaced with new copies so far.
    replaced_page_bytes: usize,
    /// The number of steps that this flush has completed, and the estimated number of all its steps.
    steps_done_and_total: (usize, usize),
    wal_segment_bytes: usize,
}

enum FlushPhase {
    /// Garbage-collecting extents of the value log. Holds the number of extents processed so far.
    CollectGarbage(usize),
    /// Writing long values to a new extent of the value log. Holds the file offset at which the extent starts, and the
    /// offset up to which it has been written.
    WriteValueLog(u64, u64),
    /// Writing rows to redb. Holds three things: the new sorted run of this flush, the key ranges that this flush
    /// merges from the sorted runs into the B-tree, and the rows that will still be in sorted runs afterwards.
    WriteTree(Arc<SortedRun>, Vec<InclusiveKeyRange>, Arc<DeferredRows>),
}

/// Returns the cost of flushing a row, in bytes: its key, its value and a fixed overhead. A flush is divided into steps
/// by this cost.
fn row_flush_cost_bytes((_, key, value): &Row) -> usize {
    ROW_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len)
}

impl Flush {
    /// Prepares a flush of `layers`, which must be ordered oldest first.
    pub fn begin<'a>(
        tree: &mut Tree,
        layers: impl IntoIterator<Item = &'a Layer>,
        wal_position: Option<WalPosition>,
    ) -> Flush {
        let base_tables = tree.flushed_tables.clone();
        let phase = if base_tables.value_log.is_some() {
            FlushPhase::CollectGarbage(0)
        } else {
            FlushPhase::WriteTree(Arc::default(), Vec::new(), Arc::default())
        };
        tree.last_flush = tree.last_flush.next();
        let segment_bytes = tree.options.wal_segment_bytes;
        // Force a large merge from the sorted runs into the B-tree if the runs keep too much of the value log from
        // being freed. A flush with few keys would otherwise merge only a few rows, however long its values are.
        let pinned_bytes_max =
            PINNED_VALUE_LOG_SEGMENTS_MAX * segment_bytes as u64 + tree.value_log_extents.total_and_live_bytes().1 / 2;
        let pins_too_much = tree.bytes_pinned_by_deferred_rows() > pinned_bytes_max;
        let mut flush = Flush {
            number: tree.last_flush,
            base_tables,
            rows: layers::sorted_rows(layers),
            is_row_in_dense_range: Vec::new(),
            next_row_index: 0,
            phase,
            wal_position,
            extents_to_collect: Vec::new(),
            rows_to_merge_min: if pins_too_much { tree.options.rows_per_flush_max } else { 0 },
            btree_row_writes_max: usize::MAX,
            replaced_page_bytes: 0,
            steps_done_and_total: (0, 0),
            wal_segment_bytes: segment_bytes,
        };
        let (long, short): (Vec<_>, Vec<_>) = flush.rows.iter().partition(|row| flush.belongs_in_value_log(row));
        let in_tree = short.into_iter().map(row_flush_cost_bytes).sum::<usize>() + long.len() * 2 * ROW_OVERHEAD_BYTES;
        let in_value_log = long.into_iter().map(row_flush_cost_bytes).sum::<usize>();
        flush.steps_done_and_total.1 =
            in_value_log.div_ceil(flush.step_bytes()) + in_tree.div_ceil(flush.btree_bytes_per_step());
        flush
    }

    /// Returns whether this flush writes a WAL segment, as opposed to only merging sorted runs or relocating values.
    pub fn includes_wal_segment(&self) -> bool {
        self.wal_position.is_some()
    }

    /// Returns the estimated progress of the flush, which is at least 0 and less than 1.
    pub fn fraction_done(&self) -> f64 {
        let (done, all) = self.steps_done_and_total;
        done as f64 / all.max(done + 1) as f64
    }

    fn step_bytes(&self) -> usize {
        (self.wal_segment_bytes / FLUSH_STEPS_PER_SEGMENT).max(1)
    }

    fn value_log_chunk_bytes(&self) -> usize {
        self.step_bytes().div_ceil(2).min(VALUE_LOG_IO_BYTES_MAX)
    }

    fn btree_bytes_per_step(&self) -> usize {
        self.step_bytes().min(TREE_BYTES_PER_STEP_MAX)
    }

    fn belongs_in_value_log(&self, (table, _, value): &Row) -> bool {
        let inline_bytes_max = INLINE_VALUE_BYTES_MAX.min(self.wal_segment_bytes / SEGMENT_TO_INLINE_VALUE_RATIO);
        self.base_tables.value_log.is_some()
            && table.uses_value_log()
            && value.as_ref().is_some_and(|value| value.len() > inline_bytes_max)
    }

    /// Selects the value log extents that this flush will garbage-collect: those that consist mostly of dead values.
    pub fn select_extents_for_gc(&mut self, tree: &Tree) {
        self.select_sparse_extents(tree, GC_LIVE_RATIO_MAX, FlushNumber::MAX);
    }

    /// Selects the value log extents that this flush garbage-collects: those that were written before the flush with
    /// the number `before`, and in which at most the fraction `live_ratio_max` of the bytes is still live. Returns
    /// whether any were selected.
    pub fn select_sparse_extents(&mut self, tree: &Tree, live_ratio_max: f64, before: FlushNumber) -> bool {
        let before = self.base_tables.deferred_rows.oldest_flush.unwrap_or(self.number).min(before);
        // Limit the total size of the selected extents, so that the live values which must be moved out of them fill at
        // most half a WAL segment.
        self.extents_to_collect = tree.value_log_extents.gc_candidates(
            before,
            live_ratio_max,
            (self.wal_segment_bytes as f64 / live_ratio_max / 2.0) as u64,
        );
        self.steps_done_and_total.1 += 2 * self.extents_to_collect.len();
        !self.extents_to_collect.is_empty()
    }

    /// Runs the whole flush, using a single redb transaction.
    pub fn run_to_completion(mut self, tree: &mut Tree) -> Result<(), EngineError> {
        while !self.step(tree, false)? {}
        Ok(())
    }

    /// Performs the next step of the flush. Returns true if the flush is complete, in which case
    /// [`Tree::flushed_tables`] includes the flushed rows. If `is_divided` is set, writing the rows to redb is spread
    /// over several steps. Otherwise one step writes them all.
    pub fn step(&mut self, tree: &mut Tree, is_divided: bool) -> Result<bool, EngineError> {
        self.steps_done_and_total.0 += 1;
        if let Some(values) = self.base_tables.value_log.clone() {
            if let FlushPhase::CollectGarbage(done) = self.phase {
                if let Some(extent) = self.extents_to_collect.get(done) {
                    self.phase = FlushPhase::CollectGarbage(done + 1);
                    return self
                        .garbage_collect_extent(*extent, &values, tree.health.take_recent_cache_miss())
                        .map(|()| false);
                }
                let long = self.rows.iter().filter(|row| self.belongs_in_value_log(row));
                let bytes =
                    long.map(|(_, key, value)| value_log::record_bytes(key, value.as_ref().map_or(0, Bytes::len)));
                let offset = tree.value_log_extents.find_free_offset(bytes.sum::<u64>().max(1));
                self.phase = FlushPhase::WriteValueLog(offset, offset);
            }
            if let FlushPhase::WriteValueLog(offset, at) = self.phase {
                let end = self.write_value_log(at, &values).map_err(EngineError::from_redb)?;
                self.phase = FlushPhase::WriteValueLog(offset, end);
                if self.next_row_index < self.rows.len() {
                    return Ok(false);
                }
                if end > offset {
                    tree.value_log_extents.add(
                        offset..end,
                        self.number,
                        tree.storage_pending_release.next_tree_version(),
                    );
                }
                // Sorted runs have a memory limit. Old read views may keep runs in memory that are otherwise obsolete,
                // and a backup may hold such a view for hours. So count those runs against the limit too.
                let bytes_left = tree.options.sorted_run_bytes_max.saturating_sub(
                    tree.storage_pending_release.retained_sorted_run_bytes(&self.base_tables.deferred_rows),
                );
                self.move_user_keys_to_sorted_run(
                    bytes_left.max(tree.options.sorted_run_bytes_max.min(self.wal_segment_bytes)),
                )?;
            }
        }
        self.write_tree(tree, if is_divided { self.btree_bytes_per_step() } else { usize::MAX })
    }

    /// Reads an extent, and adds its live values to the rows to flush, unless this flush overwrites them anyway.
    fn garbage_collect_extent(
        &mut self,
        (offset, bytes): (u64, u64),
        values: &ValueLog,
        must_prefetch: bool,
    ) -> Result<(), EngineError> {
        let mut live = Vec::new();
        values.read_records(offset..offset + bytes, self.value_log_chunk_bytes(), |records| {
            // Prefetching requires sorted keys. The records of a value log extent are written in key order, but a
            // corrupt record can break that order. So prefetch each stretch of ascending keys separately.
            for records in records.chunk_by(|a, b| a.table == b.table && a.key < b.key).filter(|_| must_prefetch) {
                self.base_tables
                    .btree_table(records[0].table)
                    .prefetch(records.iter().map(|record| record.key).collect())?;
            }
            for record in records {
                let table = record.table;
                let key = Key::new(record.key);
                let pointer = self.base_tables.value_log_pointer(table, &key)?;
                let Some(pointer) = pointer.filter(|pointer| pointer.offset == record.offset) else { continue };
                if !pointer.matches_hash(&key, record.value) {
                    probe!(Engine, "a collection passes over a damaged value");
                    // Do not move a corrupt value. It stays live in its value log extent, which cannot be freed until
                    // the value is repaired or overwritten.
                    values.report_corruption(table, &key, &pointer);
                    continue;
                }
                let is_replaced = self.rows.binary_search_by(|row| (row.0, &row.1).cmp(&(table, &key))).is_ok();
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

    /// Writes the next portion of this flush's long values to the value log at the file offset `offset`, and syncs
    /// them. Returns the offset at which the next portion begins.
    fn write_value_log(&mut self, offset: u64, values: &ValueLog) -> std::io::Result<u64> {
        // Reserve extra capacity, because the last value of a chunk extends past the chunk size.
        let mut records = Vec::with_capacity(2 * self.value_log_chunk_bytes());
        let mut end = offset;
        while self.next_row_index < self.rows.len() && end - offset < self.step_bytes() as u64 {
            let is_long = self.belongs_in_value_log(&self.rows[self.next_row_index]);
            let (table, key, value) = &mut self.rows[self.next_row_index];
            *value = match value.take() {
                Some(value) if is_long => Some(value_log::put_record(&mut records, end, *table, key, &value)),
                short if table.uses_value_log() => short.map(value_log::escape_inline_value),
                other => other,
            };
            self.next_row_index += 1;
            if records.len() >= self.value_log_chunk_bytes()
                || self.next_row_index == self.rows.len() && !records.is_empty()
            {
                values.write(end, &records)?;
                end += records.len() as u64;
                records.clear();
            }
        }
        if end > offset {
            values.sync()?;
        }
        Ok(end)
    }

    /// Puts the user keys of this flush into a new sorted run instead of the B-tree. In exchange, the flush takes one
    /// contiguous key range out of all sorted runs, and writes that to the B-tree. The range is sized so that the total
    /// size of the runs converges on a limit: a fixed fraction of the keys in the B-tree, and at most `bytes_max`
    /// bytes.
    fn move_user_keys_to_sorted_run(&mut self, bytes_max: usize) -> Result<(), EngineError> {
        let keys =
            self.rows.partition_point(|row| row.0 < Table::Data)..self.rows.partition_point(|row| row.0 <= Table::Data);
        // Densely packed rows normally go straight to the B-tree. If disk space is short, put them into the sorted run
        // too, because the B-tree would copy every page that they change.
        let are_dense = match self.btree_row_writes_max {
            usize::MAX => dense::classify_rows_by_density(&self.rows[keys.clone()], &self.base_tables)?,
            _ => vec![false; keys.len()],
        };
        let scattered = self.rows[keys.clone()].iter().zip(&are_dense).filter(|(_, is_dense)| !**is_dense);
        let rows = scattered.map(|((_, key, value), _)| (&key[..], value.as_deref()));
        let run = Arc::new(SortedRun::new(self.number, rows));
        let by_rows = keys.len() as f64 * TREE_KEYS_PER_DEFERRED_KEY / self.base_tables.keys_in_tree()?.max(1) as f64;
        // A sorted run stays in memory until the flushes have swept the whole key space once, merging its rows into the
        // B-tree. Its average row is merged halfway through that sweep, so the runs take twice the memory of their
        // unmerged rows. Hence the factor of two.
        let mut by_bytes = 2.0 * run.encoded().len() as f64 / bytes_max as f64;
        // The sorted runs have exceeded their memory limit, so merge their rows into the B-tree at twice the rate
        // computed above, to catch up. This happens if most writes overwrite rows that are still in the sorted runs,
        // since merging the whole key space once then takes longer than estimated.
        if self.base_tables.deferred_rows.retained_run_bytes() > bytes_max {
            by_bytes *= 2.0;
        }
        let share = by_rows.min(1.0 / DEFERRABLE_FLUSHES_MIN).max(by_bytes);
        let slice_max = self.btree_row_writes_max.saturating_sub(self.rows.len() - keys.len());
        let (remaining, slice) = self.base_tables.deferred_rows.add_run_and_take_slice(
            run.clone(),
            share,
            (self.rows_to_merge_min, slice_max),
        );
        probe!(
            Engine,
            remaining.oldest_flush.is_some_and(|oldest| oldest < self.number),
            "rows of several flushes are deferred"
        );
        let mut moved = Vec::from_iter(self.rows.drain(keys.clone()).zip(are_dense).filter(|(_, is_dense)| *is_dense));
        moved.extend(slice.rows.into_iter().map(|(key, value)| ((Table::Data, key, value), false)));
        moved.sort_by(|(a, _), (b, _)| a.1.cmp(&b.1));
        self.is_row_in_dense_range = vec![false; keys.start];
        self.is_row_in_dense_range.extend(moved.iter().map(|(_, is_dense)| is_dense));
        self.rows.splice(keys.start..keys.start, moved.into_iter().map(|(row, _)| row));
        (self.next_row_index, self.phase) =
            (0, FlushPhase::WriteTree(run, slice.merged_key_ranges, Arc::new(remaining)));
        Ok(())
    }

    /// Writes about `bytes` of rows to redb in one transaction. Returns whether they were the last rows.
    fn write_tree(&mut self, tree: &mut Tree, mut bytes: usize) -> Result<bool, EngineError> {
        let FlushPhase::WriteTree(run, merged_key_ranges, remaining) = &self.phase else {
            unreachable!("the flush is in its last phase")
        };
        let fits = |row: &&Row| {
            let fits = bytes > 0;
            bytes = bytes.saturating_sub(row_flush_cost_bytes(row));
            fits
        };
        let part =
            self.next_row_index..self.next_row_index + self.rows[self.next_row_index..].iter().take_while(fits).count();
        let is_first = part.start == 0;
        let is_last = part.end == self.rows.len();
        self.next_row_index = part.end;
        let mut transaction = tree.database.begin_write().map_err(EngineError::from_redb)?;
        let has_pointers = self.base_tables.value_log.is_some();
        let rows = (&self.rows[part.clone()], self.is_row_in_dense_range.get(part.start..).unwrap_or_default());
        self.replaced_page_bytes +=
            prefetch_and_write_rows(&transaction, rows, &self.base_tables, &mut tree.value_log_extents, &tree.health)?;
        if let Some(position) = self.wal_position.filter(|_| is_last) {
            put_wal_position(&transaction, position)?;
        }
        let mut free = Vec::new();
        if has_pointers && is_last {
            let oldest = remaining.oldest_flush.unwrap_or(FlushNumber::MAX);
            runs::save_sorted_run(
                self.number,
                run,
                (remaining.current_sweep_first_flush, merged_key_ranges),
                &transaction,
            )
            .map_err(EngineError::from_redb)?;
            runs::remove_sorted_runs_before(oldest, &transaction).map_err(EngineError::from_redb)?;
            free = tree.value_log_extents.free_empty_extents(oldest);
            self.extents_to_collect
                .iter()
                .for_each(|(offset, _)| tree.value_log_extents.mark_garbage_collected(*offset, self.number));
        }
        if has_pointers {
            tree.value_log_extents.save(&transaction).map_err(EngineError::from_redb)?;
        }
        let frees_much =
            is_first && tree.last_flush_replaced_bytes as u64 >= tree.file_bytes / FILE_BYTES_PER_ALLOCATOR_BYTE;
        match frees_much || is_last {
            // Enable redb's quick repair, which saves the allocator state with the commit. After a crash, redb can then
            // open the file immediately, however large it is.
            true => transaction.set_quick_repair(true),
            false => transaction.set_durability(Durability::None).map_err(EngineError::from_redb)?,
        }
        transaction.commit().map_err(EngineError::from_redb)?;
        if !is_last {
            return Ok(false);
        }
        tree.last_flush_replaced_bytes = self.replaced_page_bytes;
        if let Some(rewrite) = &tree.file_rewrite {
            rewrite.write_to_new_file(&self.rows, &self.base_tables)?;
        }
        let tables = FlushedTables::open(&tree.database, remaining.clone(), self.base_tables.value_log.clone())?;
        tree.install_flushed_tables(tables, free);
        Ok(true)
    }
}
