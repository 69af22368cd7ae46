//! The committed state: redb's tables as of the last flush, with the later batches on top.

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

/// Tables and layers. Views take both at one moment.
pub struct Memtable {
    tables: Arc<Tables>,
    /// The oldest first.
    layers: Vec<Arc<Layer>>,
    /// The layers that a flush writes, if there are any.
    frozen: Option<Frozen>,
    /// Of the changes in the other layers.
    bytes: usize,
    /// The factor by which a segment takes more of the users' keys, see [`growth`](crate::engine::reclaim::growth).
    growth: usize,
    gaps: Gaps,
}

/// Layers that never change again.
#[derive(Clone, Copy)]
struct Frozen {
    /// How many, the oldest ones.
    layers: usize,
    /// The mark of their last batch.
    mark: Mark,
    /// The share of their flush that is done.
    done: f64,
}

/// The rows that have not reached the B-tree.
#[derive(Clone, Copy)]
pub struct Backlog {
    /// Those of the segment in use and the deferred ones, about.
    pub rows: u64,
    /// Bytes of those of the segment in use.
    pub bytes: usize,
    /// Whether a full segment waits as well.
    pub has_frozen: bool,
}

impl Memtable {
    /// The state of a file that has all batches.
    pub fn new(tables: Arc<Tables>) -> Memtable {
        Memtable { tables, layers: Vec::new(), frozen: None, bytes: 0, growth: 1, gaps: Gaps::default() }
    }

    pub fn view(&mut self) -> View {
        self.gaps.adopt(&self.tables, &self.layers);
        View::new(self.tables.clone(), self.layers.clone(), self.gaps.clone())
    }

    /// The tables and layers of one moment.
    pub fn parts(&self) -> (Arc<Tables>, Vec<Arc<Layer>>) {
        (self.tables(), self.layers())
    }

    /// All changes that the tables may lack, the oldest first.
    pub fn layers(&self) -> Vec<Arc<Layer>> {
        self.layers.clone()
    }

    /// A batch is committed.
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

    /// Joins the newest layers that no view holds any more, since each read looks into every layer.
    fn join_layers(&mut self) {
        let frozen = self.frozen.map_or(0, |frozen| frozen.layers);
        while let [.., older, newer] = &mut self.layers[frozen..]
            && let Some((older, newer)) = Arc::get_mut(older).zip(Arc::get_mut(newer))
        {
            self.bytes -= layers::join(older, std::mem::take(newer));
            self.layers.pop();
        }
    }

    /// The layers with the batches of the segment in use.
    fn unfrozen(&self) -> &[Arc<Layer>] {
        &self.layers[self.frozen.map_or(0, |frozen| frozen.layers)..]
    }

    /// Rows that the flush after the present one writes, about.
    pub fn rows(&self) -> usize {
        self.unfrozen().iter().map(|layer| self.rows_of(layer)).sum()
    }

    /// The part of [`Self::rows`] that these changes would be.
    pub fn rows_of(&self, changes: &AllChanges) -> usize {
        layers::rows(changes, self.growth * layers::keys_per_row(self.tables.values.is_some()))
    }

    /// The same for the frozen layers.
    pub fn frozen_rows(&self) -> usize {
        self.layers[..self.frozen.map_or(0, |frozen| frozen.layers)].iter().map(|layer| self.rows_of(layer)).sum()
    }

    /// It holds only in format 12, where a flush can leave keys in its run.
    pub fn set_growth(&mut self, growth: usize) {
        self.growth = if self.tables.values.is_some() { growth } else { 1 };
    }

    /// The bytes of the rows of that flush. With references they may be more than the segment has.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The references for the next batch of the segment in use.
    pub fn references(&self, hints: References, changes: &AllChanges) -> References {
        let layers = self.unfrozen();
        planted!(QuoteOtherSegment, let layers = &self.layers);
        references::find(hints, changes, |key| layers::find(layers, Table::Log, key))
    }

    /// The next flush writes all layers. `mark` is that of the last batch, and all batches are synced.
    pub fn freeze(&mut self, mark: Mark) {
        assert!(self.frozen.is_none(), "the last flush is not done");
        self.frozen = Some(Frozen { layers: self.layers.len(), mark, done: 0.0 });
        self.bytes = 0;
    }

    pub fn backlog(&self) -> Backlog {
        let rows = (self.growth * self.rows() + self.tables.deferred.len()) as u64;
        Backlog { rows, bytes: self.bytes, has_frozen: self.is_frozen() }
    }

    /// Whether there is something to flush.
    pub fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    /// The share of the flush of the frozen layers that is done, if there are any.
    pub fn share_flushed(&self) -> Option<f64> {
        self.frozen.map(|frozen| frozen.done)
    }

    pub fn set_share_flushed(&mut self, done: f64) {
        self.frozen.iter_mut().for_each(|frozen| frozen.done = done);
    }

    /// The frozen layers and their mark.
    pub fn frozen(&self) -> Option<(Vec<Arc<Layer>>, Mark)> {
        self.frozen.map(|Frozen { layers, mark, .. }| (self.layers[..layers].to_vec(), mark))
    }

    /// The flushed rows.
    pub fn tables(&self) -> Arc<Tables> {
        self.tables.clone()
    }

    /// The flushed rows are `tables` now. With `has_frozen` these have all frozen layers, durably.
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
