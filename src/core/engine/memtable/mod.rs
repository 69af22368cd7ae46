//! The memtable, which holds the committed state: redb's tables as of the last flush, with the later batches on top.

pub mod changes;
pub mod layers;

use std::sync::Arc;

use crate::{
    engine::{
        Table, View,
        gaps::Gaps,
        memtable::layers::Layer,
        tree::flushed::Tables,
        wal::{
            journal::Mark,
            record::AllChanges,
            references::{self, References},
        },
    },
    planted,
};

/// The flushed tables, and the layers of unflushed changes on top of them. A view captures both atomically.
pub struct Memtable {
    tables: Arc<Tables>,
    /// The unflushed changes, oldest layer first.
    layers: Vec<Arc<Layer>>,
    /// The layers that are waiting for a flush or being flushed, if any.
    frozen: Option<Frozen>,
    /// The size in bytes of the changes in the layers that are not frozen.
    bytes: usize,
    /// The multiplier on the number of user keys that a segment may hold, see
    /// [`growth`](crate::engine::reclaim::growth).
    growth: usize,
    gaps: Gaps,
}

/// Describes the memtable layers of a full WAL segment, which are immutable until they are flushed.
#[derive(Clone, Copy)]
struct Frozen {
    /// The number of frozen layers. They are always the oldest ones.
    layers: usize,
    /// The WAL position of the last frozen batch.
    mark: Mark,
    /// The progress of the flush, from 0 to 1.
    done: f64,
}

/// A summary of the rows that have not yet reached the B-tree.
#[derive(Clone, Copy)]
pub struct Backlog {
    /// The approximate number of rows in the active WAL segment, plus the deferred rows in the sorted runs.
    pub rows: u64,
    /// The size in bytes of the rows in the active WAL segment.
    pub bytes: usize,
    /// Whether a full segment is also waiting to be flushed.
    pub has_frozen: bool,
}

impl Memtable {
    /// Creates an empty memtable on top of `tables`, which must contain all committed batches.
    pub fn new(tables: Arc<Tables>) -> Memtable {
        Memtable { tables, layers: Vec::new(), frozen: None, bytes: 0, growth: 1, gaps: Gaps::default() }
    }

    pub fn view(&mut self) -> View {
        self.gaps.adopt(&self.tables, &self.layers);
        View::new(self.tables.clone(), self.layers.clone(), self.gaps.clone())
    }

    /// Returns the flushed tables and the layers as a consistent pair.
    pub fn parts(&self) -> (Arc<Tables>, Vec<Arc<Layer>>) {
        (self.tables(), self.layers())
    }

    /// Returns the layers of changes that may not be flushed yet, oldest first.
    pub fn layers(&self) -> Vec<Arc<Layer>> {
        self.layers.clone()
    }

    /// Adds the changes of a committed batch.
    pub fn add(&mut self, changes: AllChanges) {
        let is_frozen = self.frozen.is_some_and(|frozen| frozen.layers == self.layers.len());
        self.bytes += layers::bytes(&changes);
        self.gaps.follow(&changes);
        match self.layers.last_mut().filter(|_| !is_frozen).and_then(Arc::get_mut) {
            Some(newest) => self.bytes -= layers::join(newest, changes),
            None => self.layers.push(Arc::new(changes)),
        }
        self.join_layers();
    }

    /// Merges the newest layers that no view holds any longer, because a read has to search every layer.
    fn join_layers(&mut self) {
        let frozen = self.frozen.map_or(0, |frozen| frozen.layers);
        while let [.., older, newer] = &mut self.layers[frozen..]
            && let Some((older, newer)) = Arc::get_mut(older).zip(Arc::get_mut(newer))
        {
            self.bytes -= layers::join(older, std::mem::take(newer));
            self.layers.pop();
        }
    }

    /// Returns the layers that hold the batches of the active WAL segment.
    fn unfrozen(&self) -> &[Arc<Layer>] {
        &self.layers[self.frozen.map_or(0, |frozen| frozen.layers)..]
    }

    /// Returns the weighted number of rows in the active WAL segment, which estimates the pages that its flush will
    /// write.
    pub fn rows(&self) -> usize {
        self.unfrozen().iter().map(|layer| self.rows_of(layer)).sum()
    }

    /// Returns how much `changes` would add to [`Self::rows`].
    pub fn rows_of(&self, changes: &AllChanges) -> usize {
        layers::rows(changes, self.growth * layers::keys_per_row(self.tables.values.is_some()))
    }

    /// Returns the weighted number of rows in the frozen layers, counted as in [`Self::rows`].
    pub fn frozen_rows(&self) -> usize {
        self.layers[..self.frozen.map_or(0, |frozen| frozen.layers)].iter().map(|layer| self.rows_of(layer)).sum()
    }

    /// Sets the multiplier on the user keys per segment. It applies only with a value log, where a flush that is short
    /// of space can leave keys in its sorted run.
    pub fn set_growth(&mut self, growth: usize) {
        self.growth = if self.tables.values.is_some() { growth } else { 1 };
    }

    /// Returns the size in bytes of the rows in the active WAL segment. This may exceed their size in the WAL, which
    /// stores some values as references.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Resolves `hints` into WAL references for the next batch. Only raft entries in the active segment can be
    /// referenced.
    pub fn references(&self, hints: References, changes: &AllChanges) -> References {
        let layers = self.unfrozen();
        planted!(QuoteOtherSegment, let layers = &self.layers);
        references::find(hints, changes, |key| layers::find(layers, Table::Log, key))
    }

    /// Freezes all current layers for the next flush. `mark` is the WAL position of the last batch, and all batches
    /// must be synced.
    pub fn freeze(&mut self, mark: Mark) {
        assert!(self.frozen.is_none(), "the last flush is not done");
        self.frozen = Some(Frozen { layers: self.layers.len(), mark, done: 0.0 });
        self.bytes = 0;
    }

    pub fn backlog(&self) -> Backlog {
        let rows = (self.growth * self.rows() + self.tables.deferred.len()) as u64;
        Backlog { rows, bytes: self.bytes, has_frozen: self.is_frozen() }
    }

    /// Returns whether there are frozen layers to flush.
    pub fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    /// Returns the progress of flushing the frozen layers, from 0 to 1, or `None` if there are none.
    pub fn share_flushed(&self) -> Option<f64> {
        self.frozen.map(|frozen| frozen.done)
    }

    pub fn set_share_flushed(&mut self, done: f64) {
        self.frozen.iter_mut().for_each(|frozen| frozen.done = done);
    }

    /// Returns the frozen layers and the WAL position of their last batch, if there are any.
    pub fn frozen(&self) -> Option<(Vec<Arc<Layer>>, Mark)> {
        self.frozen.map(|Frozen { layers, mark, .. }| (self.layers[..layers].to_vec(), mark))
    }

    /// Returns the flushed tables.
    pub fn tables(&self) -> Arc<Tables> {
        self.tables.clone()
    }

    /// Installs `tables` as the new flushed state. If `has_frozen` is set, they durably contain all frozen layers,
    /// which are then dropped.
    pub fn flushed(&mut self, tables: Arc<Tables>, has_frozen: bool) {
        if has_frozen {
            let frozen = self.frozen.take().expect("a flush has ended");
            self.layers.drain(..frozen.layers);
        }
        self.tables = tables;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::engine::{key::Key, memtable::changes::Changes};

    #[test]
    fn views_that_are_gone_leave_no_layers() {
        let database = redb::Builder::new().create_with_backend(redb::backends::InMemoryBackend::new()).unwrap();
        let tables = database.begin_write().unwrap();
        Table::ALL.iter().for_each(|table| drop(tables.open_table(table.definition()).unwrap()));
        tables.commit().unwrap();
        let mut memory = Memtable::new(Tables::open(&database, Arc::default(), None).unwrap());
        let put =
            |value: u8| [(Table::Data, Changes::from_iter([(Key::new(b"k"), Some(Bytes::from(vec![value])))]))].into();
        let mut views = Vec::new();
        for value in 0..5 {
            memory.add(put(value));
            views.push(memory.view());
        }
        let value = |view: &View| view.get(Table::Data, b"k").unwrap().unwrap()[0];
        assert_eq!(views.iter().map(value).collect::<Vec<_>>(), [0, 1, 2, 3, 4]);
        drop(views);
        memory.add(put(5));
        assert_eq!((memory.layers.len(), value(&memory.view())), (1, 5));
    }
}
