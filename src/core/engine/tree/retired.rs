//! Tracks the old versions of the B-tree that read views may still hold, and the value log extents and redb files that
//! only those versions need.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Weak},
};

use redb::Database;

use crate::engine::{
    numbers::TreeVersion,
    tree::{deferred::DeferredRows, flushed::FlushedTables},
};

/// The value log extents and redb files that are no longer in use, but cannot be released until older views are
/// dropped.
#[derive(Default)]
pub struct StoragePendingRelease {
    /// The current version of the tree. Each flush creates a new one.
    current_version: TreeVersion,
    tables_by_tree_version: BTreeMap<TreeVersion, Weak<FlushedTables>>,
    /// The file offset of each freed extent of the value log, with the versions of the B-tree that may still point into
    /// it.
    extents: BTreeMap<u64, Range<TreeVersion>>,
    replaced_files: Vec<ReplacedFile>,
    /// The first version of the tree that uses the current redb file. Older versions use files that a rewrite has
    /// replaced.
    first_version_of_current_file: TreeVersion,
}

/// A redb file that a rewrite has replaced. It occupies disk space until it is closed.
struct ReplacedFile {
    _database: Database,
    file_bytes: u64,
    tree_versions: Range<TreeVersion>,
}

impl StoragePendingRelease {
    /// Returns the version number that the engine's B-tree will have once the flush in progress has finished.
    pub fn next_tree_version(&self) -> TreeVersion {
        self.current_version.next()
    }

    /// Records that a flush has replaced `tables`, the current version of the B-tree, and advances the version number.
    /// `extents` lists the regions of the value log that the new version no longer needs, each with its file offset and
    /// the first version that could read it.
    pub fn retire_tree_version(&mut self, tables: &Arc<FlushedTables>, extents: Vec<(u64, TreeVersion)>) {
        self.tables_by_tree_version.insert(self.current_version, Arc::downgrade(tables));
        self.current_version = self.current_version.next();
        self.extents.extend(extents.into_iter().map(|(offset, first)| (offset, first..self.current_version)));
    }

    /// Keeps `database`, a redb file that a rewrite has replaced, open for the older versions of the tree that still
    /// read it. The current version and all later ones use the new file. `file_bytes` is the size of the old file on
    /// disk.
    pub fn retire_file(&mut self, database: Database, file_bytes: u64) {
        let tree_versions =
            std::mem::replace(&mut self.first_version_of_current_file, self.current_version)..self.current_version;
        self.replaced_files.push(ReplacedFile { _database: database, file_bytes, tree_versions });
    }

    /// Registers the unused extents of the value log that start at `offsets`. No version of the tree refers to them, so
    /// they can be released immediately.
    pub fn add_unused_extents(&mut self, offsets: Vec<u64>) {
        self.extents.extend(offsets.into_iter().map(|offset| (offset, TreeVersion(0)..TreeVersion(0))));
    }

    pub fn replaced_file_bytes(&self) -> u64 {
        self.replaced_files.iter().map(|file| file.file_bytes).sum()
    }

    /// Returns the bytes of memory used by the sorted runs and run indexes that only old read views still refer to.
    /// Runs that are also in `current`, the latest state, are not counted.
    pub fn retained_sorted_run_bytes(&self, current: &DeferredRows) -> usize {
        let mut runs = BTreeMap::new();
        let mut index_bytes = 0;
        for tables in self.tables_by_tree_version.values().filter_map(Weak::upgrade) {
            runs.extend(
                tables
                    .deferred_rows
                    .sorted_run_sizes()
                    .filter(|(flush, _)| current.oldest_flush.is_none_or(|oldest| *flush < oldest)),
            );
            index_bytes += tables.deferred_rows.index_bytes();
        }
        runs.values().sum::<usize>() + index_bytes
    }

    /// Returns whether there is an obsolete value log extent or a replaced data file that no open read view can reach
    /// any more. [`Self::take_unreferenced_extents`] would release it.
    pub fn has_unreferenced_storage(&self) -> bool {
        let mut versions = self.extents.values().chain(self.replaced_files.iter().map(|file| &file.tree_versions));
        versions.any(|versions| !is_any_version_in_use(&self.tables_by_tree_version, versions))
    }

    /// Closes the replaced redb files that no open view can read any more. Also removes the retired value log extents
    /// that no open view can read, and returns their offsets in ascending order.
    pub fn take_unreferenced_extents(&mut self) -> Vec<u64> {
        self.tables_by_tree_version.retain(|_, tables| tables.strong_count() > 0);
        self.replaced_files.retain(|file| is_any_version_in_use(&self.tables_by_tree_version, &file.tree_versions));
        self.extents
            .extract_if(.., |_, versions| !is_any_version_in_use(&self.tables_by_tree_version, versions))
            .map(|(offset, _)| offset)
            .collect()
    }
}

/// Returns whether any open read view still uses one of the B-tree versions in `wanted`.
fn is_any_version_in_use(versions: &BTreeMap<TreeVersion, Weak<FlushedTables>>, wanted: &Range<TreeVersion>) -> bool {
    versions.range(wanted.clone()).any(|(_, tables)| tables.strong_count() > 0)
}
