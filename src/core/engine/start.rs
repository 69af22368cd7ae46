//! A start with batches that are in the journal only. Their rows return to memory, and a flush writes them later: with
//! more data than memory, each row costs redb a read from the disk, and a node would wait seconds for them.
//!
//! Invariants:
//! - a start shows only what it has synced itself, or what the journal's head calls durable;
//! - each start continues the chain of checksums in a way of its own, so that no record of an earlier one follows its
//!   records.

use redb::{Database, ReadableTable, TableDefinition};

use super::{
    Engine, EngineError, Sizes,
    checkpoint::Occasion,
    flushed::Tables,
    journal::{Found, Journal},
    layers,
    memory::Memory,
    record::{self, first_batch},
};
use crate::{planted, probe::probe};

/// If the second segment is fuller than this, commits would soon wait for the flush of the first, under the watchdog.
const SHARE_MAX: f64 = 0.75;

/// The number of starts that went on in the journal.
pub(super) const STARTS: TableDefinition<(), u64> = TableDefinition::new("starts");

impl Engine {
    /// Adds the batches that were `found`, and makes them durable.
    pub(super) fn recover(&self, journal: &mut Journal, found: Vec<Found>) -> Result<(), EngineError> {
        let sizes = &self.0.sizes;
        if !may_resume(journal, &found, sizes, self.is_format_raised()) {
            let tree_rows_max = if sizes.must_checkpoint { sizes.segment_rows.saturating_mul(2) } else { usize::MAX };
            self.checkpoint(journal, found.iter().map(|found| &found.rows), Occasion::Start { tree_rows_max })?;
            // The view before the checkpoint has kept its pages in use. The next commit frees them.
            return if sizes.must_checkpoint { self.count_start().map(drop) } else { Ok(()) };
        }
        journal.resume(&found, &first_batch(self.count_start()?)).map_err(EngineError::disk)?;
        let mut memory = self.memory();
        let mut segments = found.into_iter().peekable();
        while let Some(Found { rows, mark, .. }) = segments.next() {
            memory.add(rows);
            if segments.peek().is_some() {
                probe!(Engine, "a start goes on with an interrupted flush");
                planted!(ResumeWithLastMark, let mark = journal.mark());
                memory.freeze(mark);
            }
        }
        Ok(())
    }

    /// See [`count_start`]. Later views hold no pages from before it.
    fn count_start(&self) -> Result<u64, EngineError> {
        let (tree, mut memory) = (self.tree(), self.memory());
        let (start, before) = (count_start(&tree.database).map_err(EngineError::disk)?, memory.tables());
        *memory = Memory::new(Tables::open(&tree.database, before.deferred.clone(), before.values.clone())?);
        Ok(start)
    }
}

/// Whether the batches may stay in the journal. Otherwise a checkpoint writes them to redb at once.
fn may_resume(journal: &Journal, found: &[Found], sizes: &Sizes, is_format_raised: bool) -> bool {
    let share = |found: &Found| layers::rows(&found.rows, is_format_raised) as f64 / sizes.segment_rows as f64;
    // The limits may have been lowered since.
    let fits = |found: &Found| share(found) <= 1.0 && record::length(&found.rows) <= journal.limit();
    let has_time = match found {
        [] => return false,
        [_] => true,
        [.., last] => share(last).max(journal.share_used()) < SHARE_MAX,
    };
    has_time && !sizes.must_checkpoint && found.iter().all(fits) && journal.has_space(record::length(&first_batch(0)))
}

/// The number of this start. It is durable, and so is the mark that was read from redb.
fn count_start(database: &Database) -> Result<u64, redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true);
    let mut starts = transaction.open_table(STARTS)?;
    let start = starts.get(())?.map_or(0, |last| last.value()) + 1;
    starts.insert((), start)?;
    drop(starts);
    transaction.commit()?;
    Ok(start)
}
