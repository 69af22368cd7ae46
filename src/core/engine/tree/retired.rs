//! The states of the tree that views may still have, and the extents and files that only those states need.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Weak},
};

use redb::Database;

use crate::{
    engine::{
        numbers::StateNumber,
        tree::{deferred::Deferred, flushed::Tables},
    },
    planted,
};

#[derive(Default)]
pub struct Retired {
    /// The present state. Each flush makes a new one.
    present: StateNumber,
    states: BTreeMap<StateNumber, Weak<Tables>>,
    /// The offsets of free extents, each with the states that can see it.
    extents: BTreeMap<u64, Range<StateNumber>>,
    files: Vec<OldFile>,
    /// The first state of the present file.
    file_since: StateNumber,
}

/// A file that a rewrite has replaced. It keeps its space until it is closed.
struct OldFile {
    _database: Database,
    bytes: u64,
    states: Range<StateNumber>,
}

impl Retired {
    /// The state that the flush under way will leave.
    pub fn next_state(&self) -> StateNumber {
        self.present.next()
    }

    /// `tables`, the present state, are replaced. The next state does not need these `extents`, which come with their
    /// first states.
    pub fn add_state(&mut self, tables: &Arc<Tables>, extents: Vec<(u64, StateNumber)>) {
        let tables = Arc::downgrade(tables);
        planted!(ReleaseUnderView, let tables = Weak::new());
        self.states.insert(self.present, tables);
        self.present = self.present.next();
        self.extents.extend(extents.into_iter().map(|(offset, first)| (offset, first..self.present)));
    }

    /// The present state is the first one that does not need `database`, a file of so many `bytes`.
    pub fn add_file(&mut self, database: Database, bytes: u64) {
        let states = std::mem::replace(&mut self.file_since, self.present)..self.present;
        self.files.push(OldFile { _database: database, bytes, states });
    }

    /// No state has seen the free extents at these offsets.
    pub fn add_gaps(&mut self, offsets: Vec<u64>) {
        self.extents.extend(offsets.into_iter().map(|offset| (offset, StateNumber(0)..StateNumber(0))));
    }

    pub fn bytes_of_files(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Bytes of memory that views keep for deferred rows, beside those of the `present` state.
    pub fn bytes_of_deferred(&self, present: &Deferred) -> usize {
        let (mut runs, mut slots) = (BTreeMap::new(), 0);
        for tables in self.states.values().filter_map(Weak::upgrade) {
            runs.extend(
                tables.deferred.runs().filter(|(flush, _)| present.oldest.is_none_or(|oldest| *flush < oldest)),
            );
            slots += tables.deferred.bytes_of_slots();
        }
        runs.values().sum::<usize>() + slots
    }

    /// Whether [`Self::take_unseen`] would find something.
    pub fn has_unseen(&self) -> bool {
        let mut states = self.extents.values().chain(self.files.iter().map(|file| &file.states));
        states.any(|states| !is_viewed(&self.states, states))
    }

    /// Closes the files that no view can see, and gives the offsets of such extents, ascending.
    pub fn take_unseen(&mut self) -> Vec<u64> {
        self.states.retain(|_, tables| tables.strong_count() > 0);
        self.files.retain(|file| is_viewed(&self.states, &file.states));
        self.extents.extract_if(.., |_, states| !is_viewed(&self.states, states)).map(|(offset, _)| offset).collect()
    }
}

/// Whether a view has one of the `wanted` states.
fn is_viewed(states: &BTreeMap<StateNumber, Weak<Tables>>, wanted: &Range<StateNumber>) -> bool {
    states.range(wanted.clone()).any(|(_, tables)| tables.strong_count() > 0)
}
