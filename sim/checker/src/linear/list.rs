//! The invocations and returns that a search has not yet placed in its linearization, in history order.
//!
//! The search lifts an operation out of the list when it places it, and restores operations in reverse order when it
//! backtracks. Only operations invoked before the first remaining return may be placed next, because that return
//! belongs to an operation that precedes all later invocations in real time.
//!
//! An operation without a response stays available forever, so in a long history each step would have to examine
//! thousands of them. Identical ones therefore form a queue, and only its head is in the list.
//!
//! Invariants:
//! - Node 0 is the sentinel at both ends. From the first return onwards, the other nodes are in history order.
//! - Operations are restored in the reverse order of their lifting, so a lifted node's links are still valid.

use std::collections::BTreeMap;

/// The index of an operation's invocation and, if its outcome is known, of its response.
pub(crate) type Span = (usize, Option<usize>);

#[derive(Clone, Copy)]
struct Node {
    operation: usize,
    is_return: bool,
    is_linked: bool,
    before: usize,
    after: usize,
}

/// A doubly linked list inside one vector.
pub(crate) struct List {
    nodes: Vec<Node>,
    places: Vec<(usize, Option<usize>)>,
    /// For each operation, the node of the next one in its queue.
    successors: BTreeMap<usize, usize>,
}

impl List {
    /// Creates a list of all `spans`. An operation is identified by its index in the slice.
    pub(crate) fn new(spans: &[Span]) -> Self {
        let mut events = Vec::with_capacity(2 * spans.len());
        for (operation, (invoke, answer)) in spans.iter().enumerate() {
            events.push((*invoke, operation, false));
            events.extend(answer.map(|answer| (answer, operation, true)));
        }
        events.sort_unstable();
        let count = events.len() + 1;
        let mut places = vec![(0, None); spans.len()];
        let node = |operation, is_return, place| {
            let (before, after) = ((place + count - 1) % count, (place + 1) % count);
            Node { operation, is_return, is_linked: true, before, after }
        };
        let mut nodes = vec![node(usize::MAX, true, 0)];
        for (_, operation, is_return) in events {
            let place = nodes.len();
            match is_return {
                true => places[operation].1 = Some(place),
                false => places[operation].0 = place,
            }
            nodes.push(node(operation, is_return, place));
        }
        Self { nodes, places, successors: BTreeMap::new() }
    }

    /// Keeps `later` out of the list until `earlier` is lifted. Neither may have a response, and nothing may have been
    /// lifted yet.
    pub(crate) fn queue(&mut self, earlier: usize, later: usize) {
        let (place, _) = self.places[later];
        self.unlink(place);
        self.successors.insert(earlier, place);
    }

    /// Removes an operation from the list.
    pub(crate) fn lift(&mut self, operation: usize) {
        let (invoke, answer) = self.places[operation];
        self.unlink(invoke);
        if let Some(answer) = answer {
            self.unlink(answer);
        } else if let Some(successor) = self.successors.get(&operation) {
            self.insert(*successor);
        }
    }

    /// Puts the most recently lifted operation back.
    pub(crate) fn restore(&mut self, operation: usize) {
        let (invoke, answer) = self.places[operation];
        if let Some(answer) = answer {
            self.link(answer);
        } else if let Some(successor) = self.successors.get(&operation) {
            self.unlink(*successor);
        }
        self.link(invoke);
    }

    /// Returns the operations that may be placed next. Those with a response are in invocation order.
    pub(crate) fn available(&self) -> impl Iterator<Item = usize> + '_ {
        self.events().take_while(|(_, is_return)| !is_return).map(|(operation, _)| operation)
    }

    /// Returns all remaining events, each as its operation and whether the event is the return.
    pub(crate) fn events(&self) -> impl Iterator<Item = (usize, bool)> + '_ {
        let mut place = 0;
        std::iter::from_fn(move || {
            place = self.nodes[place].after;
            (place != 0).then(|| (self.nodes[place].operation, self.nodes[place].is_return))
        })
    }

    /// Links an invocation that has waited in a queue. It goes to its position in the history, or after the available
    /// operations if that position has been passed.
    fn insert(&mut self, place: usize) {
        let first_return = self.events().find(|(_, is_return)| *is_return);
        let first_return = first_return.and_then(|(operation, _)| self.places[operation].1).unwrap_or(usize::MAX);
        let after = (place.max(first_return)..self.nodes.len()).find(|next| self.nodes[*next].is_linked).unwrap_or(0);
        self.nodes[place] = Node { before: self.nodes[after].before, after, ..self.nodes[place] };
        self.link(place);
    }

    fn unlink(&mut self, place: usize) {
        let Node { before, after, .. } = self.nodes[place];
        self.nodes[place].is_linked = false;
        self.nodes[before].after = after;
        self.nodes[after].before = before;
    }

    fn link(&mut self, place: usize) {
        let Node { before, after, .. } = self.nodes[place];
        assert!(self.nodes[before].after == after && self.nodes[after].before == before, "restored out of order");
        self.nodes[place].is_linked = true;
        self.nodes[before].after = place;
        self.nodes[after].before = place;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_overlaps_the_first_return_is_available() {
        let mut list = List::new(&[(0, None), (1, Some(3)), (2, Some(5)), (4, Some(6))]);
        assert_eq!(list.available().collect::<Vec<_>>(), [0, 1, 2]);
        list.lift(1);
        assert_eq!(list.available().collect::<Vec<_>>(), [0, 2, 3]);
        list.lift(0);
        list.restore(0);
        list.restore(1);
        assert_eq!(list.available().collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!(list.events().count(), 7);
    }

    #[test]
    fn a_queue_shows_one_operation_at_a_time_and_none_before_its_invocation() {
        let mut list = List::new(&[(0, None), (1, None), (2, Some(3)), (4, None), (5, Some(6))]);
        list.queue(0, 1);
        list.queue(1, 3);
        let available = |list: &List| list.available().collect::<Vec<_>>();
        assert_eq!(available(&list), [0, 2]);
        for (lifted, left) in [(0, &[2, 1][..]), (1, &[2]), (2, &[3, 4])] {
            list.lift(lifted);
            assert_eq!(available(&list), left);
        }
        [2, 1, 0].into_iter().for_each(|operation| list.restore(operation));
        assert_eq!(list.events().map(|(operation, _)| operation).collect::<Vec<_>>(), [0, 2, 2, 4, 4]);
    }
}
