//! The mark in redb, and the flush that is durable when it returns.

use redb::{ReadTransaction, TableDefinition, WriteTransaction};

use super::{
    Engine, EngineError,
    journal::{Journal, Mark},
    layers::Layer,
    memory::Memory,
};
use crate::planted;

/// The mark of the last batch in the file.
pub(super) const MARK: TableDefinition<(), (u64, u64)> = TableDefinition::new("mark");

/// The reason for a checkpoint.
pub(super) enum Occasion {
    /// See [`Flush::tree_rows_max`](super::flush::Flush::tree_rows_max).
    Start { tree_rows_max: usize },
    /// A batch does not fit the journal. That may happen again and again, so that no other flush collects garbage.
    Commit,
}

impl Engine {
    /// Makes all rows in memory and these later ones durable in the files at once, and empties the journal.
    pub(super) fn checkpoint<'a>(
        &self,
        journal: &mut Journal,
        later: impl IntoIterator<Item = &'a Layer>,
        occasion: Occasion,
    ) -> Result<(), EngineError> {
        let mut tree = self.tree();
        // The flush under way must not write its older rows over these. A copy would lack its parts.
        if self.under_way().take().is_some() {
            tree.rewrite = None;
        }
        let (layers, mark) = (self.memory().layers(), journal.next_mark());
        let layers = layers.iter().map(|layer| &**layer).chain(later.into_iter().map(|layer| -> &Layer { layer }));
        let mut flush = self.begin_flush(&mut tree, layers, Some(mark));
        if let Occasion::Start { tree_rows_max } = occasion {
            flush.tree_rows_max = tree_rows_max;
        }
        let must_collect = matches!(occasion, Occasion::Commit);
        planted!(CheckpointKeepsGarbage, let must_collect = false);
        if must_collect {
            flush.collect_garbage(&tree);
        }
        let tables = flush.at_once(&mut tree);
        let tables = tables.and_then(|tables| journal.begin(mark).map(|()| tables).map_err(EngineError::disk));
        let tables = tables.inspect_err(|error| self.fail(error))?;
        *self.memory() = Memory::new(tables);
        tree.release().inspect_err(|error| self.fail(error))
    }
}

pub(super) fn put_mark(transaction: &WriteTransaction, mark: Mark) -> Result<(), EngineError> {
    let mut marks = transaction.open_table(MARK).map_err(EngineError::disk)?;
    marks.insert((), (mark.number, mark.sum)).map(drop).map_err(EngineError::disk)
}

/// The mark in the file.
pub(super) fn mark(transaction: &ReadTransaction) -> Result<Mark, EngineError> {
    let row = transaction.open_table(MARK).map_err(EngineError::disk)?.get(()).map_err(EngineError::disk)?;
    let (number, sum) =
        row.ok_or_else(|| EngineError::Damaged("the file lacks the number of its last batch".into()))?.value();
    Ok(Mark { number, sum })
}
