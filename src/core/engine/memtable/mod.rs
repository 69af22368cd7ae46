//! The memtable, which holds the committed state: redb's tables as of the last flush, with the later batches on top.

pub mod changes;
pub mod layers;

use std::sync::Arc;

use crate::engine::{
    Table, View,
    gaps::DeletedKeyGaps,
    memtable::layers::Layer,
    tree::flushed::FlushedTables,
    wal::{
        file::WalPosition,
        record::BatchChanges,
        references::{self, RaftEntryReferences},
    },
};

/// The flushed tables, and the layers of unflushed changes on top of them. A view captures both atomically.
pub struct Memtable {
    flushed_tables: Arc<FlushedTables>,
    /// The unflushed changes, oldest layer first.
    layers: Vec<Arc<Layer>>,
    /// Describes the frozen layers, which are the oldest of `layers` and are waiting for a flush or being flushed.
    /// `None` if no layer is frozen.
    frozen: Option<FrozenLayers>,
    /// The size in bytes of the changes in the layers that are not frozen.
    bytes: usize,
    /// The multiplier for the maximum number of user keys per WAL segment, and so per flush. It rises with the size of
    /// the data file, see [`growth`](crate::engine::reclaim::growth).
    keys_per_flush_multiplier: usize,
    deleted_key_gaps: DeletedKeyGaps,
}

/// Describes the memtable layers of a full WAL segment, which are immutable until they are flushed.
#[derive(Clone, Copy)]
struct FrozenLayers {
    /// The number of frozen layers. They are always the oldest ones.
    layer_count: usize,
    /// The WAL position of the last frozen batch.
    wal_position: WalPosition,
    /// The progress of the flush, from 0 to 1.
    flush_progress: f64,
}

/// A summary of the rows that have not yet reached the B-tree.
#[derive(Clone, Copy)]
pub struct FlushBacklog {
    /// The approximate number of rows in the active WAL segment, plus the rows that wait in sorted runs to be merged
    /// into the B-tree.
    pub rows: u64,
    /// The size in bytes of the rows in the active WAL segment.
    pub bytes: usize,
    /// Whether a full WAL segment is waiting to be flushed, in addition to the active one.
    pub has_frozen_segment: bool,
}

impl Memtable {
    /// Creates an empty memtable on top of `tables`, which must contain all committed batches.
    pub fn new(tables: Arc<FlushedTables>) -> Memtable {
        Memtable {
            flushed_tables: tables,
            layers: Vec::new(),
            frozen: None,
            bytes: 0,
            keys_per_flush_multiplier: 1,
            deleted_key_gaps: DeletedKeyGaps::default(),
        }
    }

    pub fn view(&mut self) -> View {
        self.deleted_key_gaps.merge_pending_gap_reports(&self.flushed_tables, &self.layers);
        View::new(self.flushed_tables.clone(), self.layers.clone(), self.deleted_key_gaps.clone())
    }

    /// Returns the tables that are flushed to disk, together with the memtable's layers of changes on top of them. Both
    /// reflect the same moment.
    pub fn tables_and_layers(&self) -> (Arc<FlushedTables>, Vec<Arc<Layer>>) {
        (self.flushed_tables(), self.layers())
    }

    /// Returns the memtable's layers, oldest first. Each layer is a set of committed changes that may not have been
    /// flushed to disk yet.
    pub fn layers(&self) -> Vec<Arc<Layer>> {
        self.layers.clone()
    }

    /// Adds the changes of a committed batch.
    pub fn add(&mut self, changes: BatchChanges) {
        let is_frozen = self.frozen.is_some_and(|frozen| frozen.layer_count == self.layers.len());
        self.bytes += layers::layer_bytes(&changes);
        self.deleted_key_gaps.on_commit(&changes);
        match self.layers.last_mut().filter(|_| !is_frozen).and_then(Arc::get_mut) {
            Some(newest) => self.bytes -= layers::merge(newest, changes),
            None => self.layers.push(Arc::new(changes)),
        }
        self.merge_layers();
    }

    /// Merges the newest layers that no view holds any longer, because a read has to search every layer.
    fn merge_layers(&mut self) {
        let frozen = self.frozen.map_or(0, |frozen| frozen.layer_count);
        while let [.., older, newer] = &mut self.layers[frozen..]
            && let Some((older, newer)) = Arc::get_mut(older).zip(Arc::get_mut(newer))
        {
            self.bytes -= layers::merge(older, std::mem::take(newer));
            self.layers.pop();
        }
    }

    /// Returns the memtable layers that are not frozen for a flush. They hold the write batches of the WAL segment that
    /// is currently being appended to.
    fn unfrozen_layers(&self) -> &[Arc<Layer>] {
        &self.layers[self.frozen.map_or(0, |frozen| frozen.layer_count)..]
    }

    /// Returns the number of rows in the active WAL segment, with each row weighted by the share of a B-tree page that
    /// flushing it writes. The result estimates the number of pages that the segment's flush will write.
    pub fn estimated_flush_pages(&self) -> usize {
        self.unfrozen_layers().iter().map(|layer| self.estimated_flush_pages_for(layer)).sum()
    }

    /// Returns how much `changes` would add to [`Self::estimated_flush_pages`], the estimated number of B-tree pages
    /// that flushing the memtable writes.
    pub fn estimated_flush_pages_for(&self, changes: &BatchChanges) -> usize {
        layers::estimated_flush_pages(
            changes,
            self.keys_per_flush_multiplier * layers::estimated_keys_per_page(self.flushed_tables.value_log.is_some()),
        )
    }

    /// Estimates how many B-tree pages it takes to flush the rows of the frozen memtable layers, in the same way as
    /// [`Self::estimated_flush_pages`].
    pub fn frozen_rows(&self) -> usize {
        self.layers[..self.frozen.map_or(0, |frozen| frozen.layer_count)]
            .iter()
            .map(|layer| self.estimated_flush_pages_for(layer))
            .sum()
    }

    /// Multiplies the limit on user keys per WAL segment by `multiplier`. This has no effect on a file without a value
    /// log. More keys make a flush need more disk space, and only a file with a value log lets a flush that is short of
    /// space leave keys in a sorted run instead of writing them to the B-tree.
    pub fn set_keys_per_flush_multiplier(&mut self, multiplier: usize) {
        self.keys_per_flush_multiplier = if self.flushed_tables.value_log.is_some() { multiplier } else { 1 };
    }

    /// Returns the total size in bytes of the rows that were committed to the active WAL segment. The WAL may use fewer
    /// bytes for them, because it stores some values as references to the raft entries that contain them.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Finds the rows of the next batch whose values are already stored in a raft entry, guided by `hints`. Returns
    /// references to those entries, which the WAL stores instead of a second copy of each value. Only raft entries in
    /// the active WAL segment can be referenced.
    pub fn locate_values_in_raft_entries(
        &self,
        hints: RaftEntryReferences,
        changes: &BatchChanges,
    ) -> RaftEntryReferences {
        let layers = self.unfrozen_layers();
        references::locate_values_in_raft_entries(hints, changes, |key| layers::find(layers, Table::Log, key))
    }

    /// Freezes all current layers for the next flush. `wal_position` is the WAL position of the last batch, and all
    /// batches must be synced.
    pub fn freeze(&mut self, wal_position: WalPosition) {
        assert!(self.frozen.is_none(), "cannot freeze the memtable before the previous flush has finished");
        self.frozen = Some(FrozenLayers { layer_count: self.layers.len(), wal_position, flush_progress: 0.0 });
        self.bytes = 0;
    }

    pub fn backlog(&self) -> FlushBacklog {
        let rows = (self.keys_per_flush_multiplier * self.estimated_flush_pages()
            + self.flushed_tables.deferred_rows.len()) as u64;
        FlushBacklog { rows, bytes: self.bytes, has_frozen_segment: self.is_frozen() }
    }

    /// Returns whether the memtable has frozen layers, whose flush has not finished yet.
    pub fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    /// Returns the progress of flushing the frozen layers, from 0 to 1, or `None` if there are none.
    pub fn flush_progress(&self) -> Option<f64> {
        self.frozen.map(|frozen| frozen.flush_progress)
    }

    pub fn set_flush_progress(&mut self, done: f64) {
        self.frozen.iter_mut().for_each(|frozen| frozen.flush_progress = done);
    }

    /// Returns the frozen layers and the WAL position of their last batch, if there are any.
    pub fn frozen_layers(&self) -> Option<(Vec<Arc<Layer>>, WalPosition)> {
        self.frozen
            .map(|FrozenLayers { layer_count, wal_position, .. }| (self.layers[..layer_count].to_vec(), wal_position))
    }

    /// Returns the flushed tables.
    pub fn flushed_tables(&self) -> Arc<FlushedTables> {
        self.flushed_tables.clone()
    }

    /// Makes `tables` the current flushed state beneath the memtable. `includes_frozen_layers` means that `tables`
    /// durably contains the memtable's frozen layers, which are then dropped.
    pub fn install_flushed_tables(&mut self, tables: Arc<FlushedTables>, includes_frozen_layers: bool) {
        if includes_frozen_layers {
            let frozen = self.frozen.take().expect("the flushed layers were frozen");
            self.layers.drain(..frozen.layer_count);
        }
        self.flushed_tables = tables;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::engine::{key::Key, memtable::changes::TableChanges};

    #[test]
    fn layers_are_merged_after_views_are_dropped() {
        let database = redb::Builder::new().create_with_backend(redb::backends::InMemoryBackend::new()).unwrap();
        let tables = database.begin_write().unwrap();
        Table::ALL.iter().for_each(|table| drop(tables.open_table(table.definition()).unwrap()));
        tables.commit().unwrap();
        let mut memtable = Memtable::new(FlushedTables::open(&database, Arc::default(), None).unwrap());
        let put = |value: u8| {
            [(Table::Data, TableChanges::from_iter([(Key::new(b"k"), Some(Bytes::from(vec![value])))]))].into()
        };
        let mut views = Vec::new();
        for value in 0..5 {
            memtable.add(put(value));
            views.push(memtable.view());
        }
        let value = |view: &View| view.get(Table::Data, b"k").unwrap().unwrap()[0];
        assert_eq!(views.iter().map(value).collect::<Vec<_>>(), [0, 1, 2, 3, 4]);
        drop(views);
        memtable.add(put(5));
        assert_eq!((memtable.layers.len(), value(&memtable.view())), (1, 5));
    }
}
