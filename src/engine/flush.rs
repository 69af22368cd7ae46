//! The flush writes the batches of a full segment of the journal to redb, beside the commits. Each call writes a part,
//! so that no other work on the disk waits for long. The last part raises the mark, and the segment can be used again.
//!
//! If the process ends before that, the next start reads the whole segment from the journal again.

use std::{
    collections::VecDeque,
    ops::Bound,
    sync::{Arc, PoisonError},
};

use redb::WriteTransaction;

use super::{
    Engine, EngineError, Table,
    batch::Tables,
    checkpoint::{change, put_mark},
    journal::Mark,
    layers::Layer,
};
use crate::planted::{Bug, planted};

/// Bytes that a row costs beside its key and its value, about.
const ROW_BYTES: usize = 64;

/// A flush under way.
pub(super) struct Flush {
    /// The layers that are not written yet, the oldest first.
    layers: VecDeque<Arc<Layer>>,
    /// The first row of the next part.
    next: Place,
    /// The mark of the last batch.
    mark: Mark,
}

/// A row of a layer.
type Place = (Table, Vec<u8>);

/// The start of a layer.
const START: Place = (Table::ALL[0], Vec::new());

impl Engine {
    /// Whether [`Self::flush`] has something to write.
    pub fn must_flush(&self) -> bool {
        self.memory().is_frozen()
    }

    /// Writes a part of a full segment. Whether there is more. It blocks: call it through
    /// [`Disk::offload`](crate::env::Disk::offload). After an error all commits fail.
    pub fn flush(&self) -> Result<bool, EngineError> {
        let mut slot = self.0.flush.lock().unwrap_or_else(PoisonError::into_inner);
        self.check()?;
        self.flush_part(&mut slot).inspect_err(|error| self.fail(error))
    }

    fn flush_part(&self, slot: &mut Option<Flush>) -> Result<bool, EngineError> {
        if slot.is_none() {
            let frozen = self.memory().frozen();
            *slot = frozen.map(|(layers, mark)| Flush { layers: layers.into(), next: START, mark });
        }
        let Some(flush) = slot else { return Ok(false) };
        let mut transaction = self.0.database.begin_write().map_err(EngineError::disk)?;
        flush.write(&transaction, self.0.flush_bytes)?;
        let is_done = flush.layers.is_empty();
        let raises_mark = is_done || planted(Bug::MarkTooSoon);
        if raises_mark {
            put_mark(&transaction, flush.mark)?;
        }
        transaction.set_quick_repair(true);
        transaction.commit().map_err(EngineError::disk)?;
        if is_done {
            let tables = Tables::open(&self.0.database)?;
            self.memory().flushed(tables);
            *slot = None;
        }
        Ok(!is_done)
    }
}

impl Flush {
    /// Writes rows of about `bytes`.
    fn write(&mut self, transaction: &WriteTransaction, mut bytes: usize) -> Result<(), EngineError> {
        while let Some(layer) = self.layers.front() {
            if let Some(next) = write_layer(transaction, layer, &self.next, &mut bytes)? {
                self.next = next;
                return Ok(());
            }
            self.layers.pop_front();
            self.next = START;
        }
        Ok(())
    }
}

/// Writes rows from `from` on, removals included: an earlier flush that ended in the middle may have written the row.
/// Gives the first row for which no bytes are left.
fn write_layer(
    transaction: &WriteTransaction,
    layer: &Layer,
    from: &Place,
    bytes: &mut usize,
) -> Result<Option<Place>, EngineError> {
    for (table, rows) in layer.range(from.0..) {
        let from = if *table == from.0 { &from.1[..] } else { &[] };
        let mut open = transaction.open_table(table.definition()).map_err(EngineError::disk)?;
        for (key, value) in rows.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)) {
            if *bytes == 0 {
                return Ok(Some((*table, key.to_vec())));
            }
            *bytes = bytes.saturating_sub(ROW_BYTES + key.len() + value.as_ref().map_or(0, |value| value.len()));
            let is_skipped = value.is_none() && planted(Bug::FlushNoRemovals);
            if !is_skipped {
                change(&mut open, key, value.as_deref())?;
            }
        }
    }
    Ok(None)
}
