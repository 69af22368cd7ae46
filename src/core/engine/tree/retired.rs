//! Tracks the old versions of the tree that views may still hold, and the extents and files that only those versions
//! need.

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

/// The extents and files that are no longer in use, but cannot be released until older views are dropped.
#[derive(Default)]
pub struct Retired {
    /// The current version of the tree. Each flush creates a new one.
    present: StateNumber,
    states: BTreeMap<StateNumber, Weak<Tables>>,
    /// The offset of each freed extent, with the range of versions that can read it.
    extents: BTreeMap<u64, Range<StateNumber>>,
    files: Vec<OldFile>,
    /// The first version that uses the current redb file.
    file_since: StateNumber,
}

/// A redb file that a rewrite has replaced. It occupies disk space until it is closed.
struct OldFile {
    _database: Database,
    bytes: u64,
    states: Range<StateNumber>,
}

impl Retired {
    /// Returns the version that the flush in progress will create.
    pub fn next_state(&self) -> StateNumber {
        self.present.next()
    }

    /// Retires the current version, `tables`, and advances the version number. `extents` lists the extents that the new
    /// version does not need, each with its offset and the first version that could read it.
    pub fn add_state(&mut self, tables: &Arc<Tables>, extents: Vec<(u64, StateNumber)>) {
        let tables = Arc::downgrade(tables);
        planted!(ReleaseUnderView, let tables = Weak::new());
        self.states.insert(self.present, tables);
        self.present = self.present.next();
        self.extents.extend(extents.into_iter().map(|(offset, first)| (offset, first..self.present)));
    }

    /// Retires `database`, a replaced file that occupies `bytes` on disk. The current version is the first that does
    /// not use it.
    pub fn add_file(&mut self, database: Database, bytes: u64) {
        let states = std::mem::replace(&mut self.file_since, self.present)..self.present;
        self.files.push(OldFile { _database: database, bytes, states });
    }

    /// Registers unused ranges of the value log at these offsets. No version can read them, so they can be released
    /// immediately.
    pub fn add_gaps(&mut self, offsets: Vec<u64>) {
        self.extents.extend(offsets.into_iter().map(|offset| (offset, StateNumber(0)..StateNumber(0))));
    }

    pub fn bytes_of_files(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Returns the memory in bytes that old views pin for deferred rows, in addition to what the `present` rows use.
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

    /// Returns whether any retired extent or file is no longer visible to a view, so that [`Self::take_unseen`] would
    /// release it.
    pub fn has_unseen(&self) -> bool {
        let mut states = self.extents.values().chain(self.files.iter().map(|file| &file.states));
        states.any(|states| !is_viewed(&self.states, states))
    }

    /// Closes the retired files that no view can read, and returns the offsets of the extents that none can read, in
    /// ascending order.
    pub fn take_unseen(&mut self) -> Vec<u64> {
        self.states.retain(|_, tables| tables.strong_count() > 0);
        self.files.retain(|file| is_viewed(&self.states, &file.states));
        self.extents.extract_if(.., |_, states| !is_viewed(&self.states, states)).map(|(offset, _)| offset).collect()
    }
}

/// Returns whether any view still holds a version in the range `wanted`.
fn is_viewed(states: &BTreeMap<StateNumber, Weak<Tables>>, wanted: &Range<StateNumber>) -> bool {
    states.range(wanted.clone()).any(|(_, tables)| tables.strong_count() > 0)
}
