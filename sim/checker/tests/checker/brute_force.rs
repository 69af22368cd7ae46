//! Decides linearizability by trying every order, as the reference for the checker's searches.

use std::collections::BTreeSet;

/// Returns whether some order of `calls` respects real time and explains every response.
///
/// `span` returns the times of a call's invocation and response. A call without a response may be left out. `apply`
/// returns the states that a call may lead to, which are none if its response is impossible.
pub fn has_order<C, S: Clone + Ord, N: IntoIterator<Item = S>>(
    calls: &[C],
    span: impl Fn(&C) -> (usize, Option<usize>),
    initial: S,
    apply: impl Fn(&S, &C) -> N,
) -> bool {
    let mut stack = vec![(Vec::from_iter(0..calls.len()), initial)];
    let mut visited = BTreeSet::new();
    while let Some((left, state)) = stack.pop() {
        let Some(first_end) = left.iter().filter_map(|call| span(&calls[*call]).1).min() else { return true };
        for at in (0..left.len()).rev().filter(|at| span(&calls[left[*at]]).0 < first_end) {
            let rest = [&left[..at], &left[at + 1..]].concat();
            let successors = apply(&state, &calls[left[at]]).into_iter().map(|next| (rest.clone(), next));
            stack.extend(successors.filter(|successor| visited.insert(successor.clone())));
        }
    }
    false
}
