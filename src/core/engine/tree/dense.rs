//! Finds the *dense* rows of a flush, those that are adjacent in the B-tree. They go directly into the B-tree instead
//! of being [deferred](super::deferred) in a sorted run. The rows of a bulk load, a raft snapshot or a range deletion
//! are already adjacent, so a run would only write them one more time.
//!
//! Invariant: no sorted run contains an older change to a dense row. Nothing would mark that change as superseded, so a
//! restart would bring it back (test `a_commit_is_atomic_and_durable`).

use crate::{
    engine::{
        EngineError, Table,
        tree::{flushed::FlushedTables, rows::Row},
    },
    probe::probe,
    threshold::{Threshold, threshold},
    types::KeyRange,
};

/// The number of consecutive rows of a flush that are classified together as dense (adjacent in the B-tree, and so
/// written directly) or scattered (kept in a sorted run).
const ROWS_PER_DENSITY_CHECK: Threshold<usize> = threshold!("dense-rows", 256);
/// A flush divides its changed rows into groups, and writes a group directly into the B-tree if its rows are adjacent
/// there. This many rows at the start of each group are checked to decide that. Checking all of them would make a bulk
/// deletion read every row one more time.
const DENSITY_CHECK_SAMPLE_ROWS: usize = 16;
/// The number of unchanged B-tree rows that may lie between the changed rows of a group that still counts as dense, and
/// that a flush therefore writes directly into the B-tree. Each changed row that already exists in the B-tree allows
/// one more unchanged row after it.
const DENSE_GROUP_UNCHANGED_ROWS_MAX: usize = 4;

/// Returns, for each of these sorted rows of [`Table::Data`], whether it is dense: adjacent to other changed rows, so
/// that it should go directly into the B-tree instead of a sorted run. `before` is the state before the flush.
pub fn classify_rows_by_density(rows: &[Row], before: &FlushedTables) -> Result<Vec<bool>, EngineError> {
    let length = ROWS_PER_DENSITY_CHECK.get();
    let mut are_dense = vec![false; rows.len()];
    // Prefetch only the B-tree leaf of each group's first row. If the group is not dense, that leaf usually has enough
    // unchanged rows to show it, and the check below reads no further.
    before.btree_table(Table::Data).prefetch(rows.chunks_exact(length).map(|group| &group[0].1[..]).collect())?;
    let mut follows_dense = false;
    for (group, are_dense) in rows.chunks(length).zip(are_dense.chunks_mut(length)) {
        // A group is dense if it rewrites most of the B-tree rows in its key range. It then goes directly into the
        // B-tree instead of a sorted run. A short final group can be dense too, but only if the previous group was.
        // This covers the last few rows of a bulk load, which would split a full leaf later if they went into a sorted
        // run.
        follows_dense = (group.len() == length || follows_dense)
            && changes_most_rows_in_range(&group[..group.len().min(DENSITY_CHECK_SAMPLE_ROWS)], before)?;
        if !follows_dense {
            continue;
        }
        probe!(Engine, "a flush writes neighbouring rows without a run");
        are_dense.fill(true);
        for key in before.deferred_rows.sorted_run_keys_between(&group[0].1, &group[group.len() - 1].1) {
            if let Ok(nth) = group.binary_search_by(|(_, changed, _)| changed[..].cmp(key)) {
                are_dense[nth] = false;
            }
        }
    }
    Ok(are_dense)
}

/// Returns whether the sorted rows in `group` are dense: whether they change most of the B-tree rows that lie between
/// their first and last key.
fn changes_most_rows_in_range(group: &[Row], before: &FlushedTables) -> Result<bool, EngineError> {
    let end = KeyRange::of_key(&group[group.len() - 1].1).end;
    let mut tree = before.btree_table(Table::Data).cursor(&group[0].1, &end);
    let mut changed = group.iter().map(|(_, key, _)| &key[..]).peekable();
    let mut allowed = DENSE_GROUP_UNCHANGED_ROWS_MAX;
    while let Some((key, _)) = tree.peek()? {
        while changed.next_if(|changed| *changed < key).is_some() {}
        if changed.next_if_eq(&key).is_some() {
            allowed += 1;
        } else if allowed == 0 {
            return Ok(false);
        } else {
            allowed -= 1;
        }
        tree.advance();
    }
    Ok(true)
}
