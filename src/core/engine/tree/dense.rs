//! Finds the rows of a flush that need not be [deferred](super::deferred). Those of a load, a snapshot or a deleted range
//! are neighbours already, so a run would only write them once more.
//!
//! Invariant: no run has an older change of such a row. Nothing would show that it is replaced, so a start would bring
//! it back (test `a_commit_is_atomic_and_durable`).

use crate::{
    engine::{
        EngineError, Table,
        tree::{flushed::Tables, rows::Row},
    },
    probe::probe,
    threshold::{Threshold, threshold},
    types::KeyRange,
};

/// Rows that are judged together.
const STRETCH_ROWS: Threshold<usize> = threshold!("dense-rows", 256);
/// A stretch is judged by its first rows, since a deletion would otherwise read each row once more.
const SAMPLE_ROWS: usize = 16;
/// Other rows of the tree that may lie in a stretch, beyond one for each of its own.
const STRANGERS_MAX: usize = 4;

/// For each of these ascending rows of [`Table::Data`], whether it goes straight into the tree of `before`.
pub fn find(rows: &[Row], before: &Tables) -> Result<Vec<bool>, EngineError> {
    let length = STRETCH_ROWS.get();
    let mut are_dense = vec![false; rows.len()];
    // Scattered rows are told by the first leaf of each stretch.
    before.in_tree(Table::Data).prefetch(rows.chunks_exact(length).map(|stretch| &stretch[0].1[..]).collect())?;
    let mut follows_dense = false;
    for (stretch, are_dense) in rows.chunks(length).zip(are_dense.chunks_mut(length)) {
        // The few rows at the end of a load must not wait, or they would split a full leaf later.
        follows_dense =
            (stretch.len() == length || follows_dense) && is_dense(&stretch[..stretch.len().min(SAMPLE_ROWS)], before)?;
        if !follows_dense {
            continue;
        }
        probe!(Engine, "a flush writes neighbouring rows without a run");
        are_dense.fill(true);
        for key in before.deferred.keys_of_runs(&stretch[0].1, &stretch[stretch.len() - 1].1) {
            if let Ok(nth) = stretch.binary_search_by(|(_, own, _)| own[..].cmp(key)) {
                are_dense[nth] = false;
            }
        }
    }
    Ok(are_dense)
}

/// Whether these rows change most of those that the tree has between their ends.
fn is_dense(stretch: &[Row], before: &Tables) -> Result<bool, EngineError> {
    let end = KeyRange::of_key(&stretch[stretch.len() - 1].1).end;
    let mut tree = before.in_tree(Table::Data).cursor(&stretch[0].1, &end);
    let mut own = stretch.iter().map(|(_, key, _)| &key[..]).peekable();
    let mut allowed = STRANGERS_MAX;
    while let Some((key, _)) = tree.peek()? {
        while own.next_if(|own| *own < key).is_some() {}
        if own.next_if_eq(&key).is_some() {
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
