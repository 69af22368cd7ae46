//! Shrinks a failing run by removing parts of it: first everything, then halves, quarters and so on, down to single
//! items. This is delta debugging (Zeller and Hildebrandt 2002), except that it only tries removing a chunk: keeping
//! just one chunk follows from successive removals.

use crate::{knobs::Knobs, plan::Plan, run::Report};

/// The inputs of a run.
#[derive(Clone, Debug)]
pub struct Case {
    /// Its knobs, with the seed.
    pub knobs: Knobs,
    /// The faults and requests.
    pub plan: Plan,
}

/// A run that fails.
#[derive(Clone, Debug)]
pub struct Failing {
    /// The run.
    pub case: Case,
    /// Its report.
    pub report: Report,
}

/// Returns each list that results from removing one chunk of `size` items from `items`. The last chunk is removed
/// first, because late items often come after the failure.
fn without_chunks<T: Clone>(items: &[T], size: usize) -> Vec<Vec<T>> {
    let starts = (0..items.len()).step_by(size.max(1));
    let lists = starts.rev().map(|start| {
        let end = (start + size).min(items.len());
        items[..start].iter().chain(&items[end..]).cloned().collect()
    });
    lists.collect()
}

/// Removes as many items as possible while the run still fails. `try_all` returns the index of the first list that
/// still fails.
pub fn minimise<T: Clone>(mut items: Vec<T>, mut try_all: impl FnMut(&[Vec<T>]) -> Option<usize>) -> Vec<T> {
    let mut size = items.len();
    while size > 0 && !items.is_empty() {
        let mut lists = without_chunks(&items, size);
        match try_all(&lists) {
            Some(chosen) => items = lists.swap_remove(chosen),
            None => size /= 2,
        }
        size = size.min(items.len());
    }
    items
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a test that picks the first list that contains all of `needed`.
    fn needing(needed: &[u32]) -> impl FnMut(&[Vec<u32>]) -> Option<usize> {
        move |lists| lists.iter().position(|list| needed.iter().all(|n| list.contains(n)))
    }

    #[test]
    fn what_is_needed_is_left_alone() {
        let items: Vec<u32> = (0..1000).collect();
        for needed in [&[][..], &[0], &[999], &[3, 500, 501], &[0, 1, 2, 3, 998, 999]] {
            assert_eq!(minimise(items.clone(), needing(needed)), needed);
        }
    }

    #[test]
    fn few_lists_are_tried() {
        let mut tried = 0;
        let mut needing = needing(&[17, 700]);
        minimise((0..1000).collect(), |lists| {
            let chosen = needing(lists);
            tried += chosen.map_or(lists.len(), |chosen| chosen + 1);
            chosen
        });
        assert!(tried < 100, "{tried}");
    }
}
