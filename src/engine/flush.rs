//! The flush writes the batches of a full segment of the journal to redb, beside the commits. Each call writes a part,
//! so that no other work on the disk waits for long. The last part raises the mark, and the segment can be used again.
//!
//! If the process ends before that, the next start reads the whole segment from the journal again.

use std::{
    collections::VecDeque,
    ops::Bound,
    sync::{Arc, PoisonError},
};

use bytes::Bytes;
use redb::WriteTransaction;

use super::{
    Engine, EngineError, Table,
    batch::Tables,
    checkpoint::{change, put_mark},
    journal::{Journal, Mark},
    key::Key,
    layers::Layer,
};
use crate::{
    planted::{Bug, planted},
    probe::probe,
};

/// Bytes that a row costs beside its key and its value, about.
const ROW_BYTES: usize = 64;

/// A paced flush is done when this share of the other segment is full.
const DONE_AT: f64 = 0.7;

/// A flush under way.
pub(super) struct Flush {
    /// The layers that are not written yet, the oldest first.
    layers: VecDeque<Arc<Layer>>,
    /// The first row of the next part.
    next: Place,
    /// The mark of the last batch.
    mark: Mark,
    /// The bytes of all its rows, and of those that are written, by [`cost`].
    bytes: usize,
    written: usize,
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

    /// Whether the flush under way may pause: a larger share of it is done than of the segment in use is full. It
    /// blocks while a commit runs.
    pub fn is_flush_ahead(&self) -> bool {
        let by_bytes =
            self.0.journal.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map_or(1.0, Journal::share_used);
        let by_rows = self.memory().rows() as f64 / self.0.segment_rows as f64;
        let flush = self.0.flush.lock().unwrap_or_else(PoisonError::into_inner);
        flush.as_ref().is_some_and(|flush| DONE_AT * flush.written as f64 > by_bytes.max(by_rows) * flush.bytes as f64)
    }

    fn flush_part(&self, slot: &mut Option<Flush>) -> Result<bool, EngineError> {
        if slot.is_none() {
            let frozen = self.memory().frozen();
            *slot = frozen.map(|(layers, mark)| Flush::new(layers, mark));
        }
        let Some(flush) = slot else { return Ok(false) };
        let mut transaction = self.0.database.begin_write().map_err(EngineError::disk)?;
        flush.write(&transaction, self.0.flush_bytes)?;
        let is_done = flush.layers.is_empty();
        probe!(!is_done, "a flush takes several parts");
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

/// The bytes that a row counts for.
fn cost((key, value): (&Key, &Option<Bytes>)) -> usize {
    ROW_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len)
}

impl Flush {
    fn new(layers: Vec<Arc<Layer>>, mark: Mark) -> Flush {
        let bytes = layers.iter().flat_map(|layer| layer.values().flatten()).map(cost).sum();
        Flush { layers: layers.into(), next: START, mark, bytes, written: 0 }
    }

    /// Writes rows of about `bytes`.
    fn write(&mut self, transaction: &WriteTransaction, mut bytes: usize) -> Result<(), EngineError> {
        self.written += bytes;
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
            *bytes = bytes.saturating_sub(cost((key, value)));
            let is_skipped = value.is_none() && planted(Bug::FlushNoRemovals);
            if !is_skipped {
                change(&mut open, key, value.as_deref())?;
            }
        }
    }
    Ok(None)
}
