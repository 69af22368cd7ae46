//! Infers the order of writes that no read shows: where one order of two versions would close a cycle, the other holds.
//!
//! The general question is NP-complete, and even a table of which transaction leads to which
//! grows with the square of the history. So the transactions are sorted along the edges, and overlapping windows of
//! that order are solved one by one. A path between two members of a window never leaves it. A history that fits into
//! one window is also searched, which makes the verdict exact.

use std::{cmp::Reverse, collections::BinaryHeap};

use super::{
    builder::Version,
    graph::Graph,
    rule::{Rule, Shape},
    solver::{Candidate, EVENTS_MAX, Solver},
};

/// The result of [`infer`].
pub struct Inferred {
    /// Versions by their places, the older first. If they make a cycle, every order of the versions does.
    pub pairs: Vec<[usize; 2]>,
    /// Whether, unless they make a cycle, some order of all versions is known to make none.
    pub is_complete: bool,
}

/// Infers orders of `versions`, which are sorted by key, that `graph` does not have yet.
pub fn infer(graph: &Graph, rule: Rule, happened: &[bool], versions: &[Version]) -> Inferred {
    let is_open = versions.windows(2).any(|pair| pair[0].key == pair[1].key);
    let Some(events) = is_open.then(|| Events::new(graph, rule, happened)).flatten() else {
        return Inferred { pairs: Vec::new(), is_complete: true };
    };
    let mut written = vec![Vec::new(); happened.len()];
    versions.iter().enumerate().for_each(|(place, version)| written[version.write.transaction].push(place));
    let count = events.positions.len();
    if count <= EVENTS_MAX {
        let (pairs, is_complete) = events.window(0, versions, &written).search();
        return Inferred { pairs, is_complete };
    }
    let mut pairs = Vec::new();
    for first in (0..count - EVENTS_MAX / 2).step_by(EVENTS_MAX / 2) {
        let (found, has_cycle) = events.window(first, versions, &written).deduce();
        pairs.extend(found);
        if has_cycle {
            break;
        }
    }
    Inferred { pairs, is_complete: false }
}

/// The places of a graph in an order that follows its edges, and otherwise the history.
///
/// An event is a place of a transaction that happened. Under snapshot isolation the first place is its snapshot and the
/// second its commit; under serializability the first is both.
struct Events<'g> {
    graph: &'g Graph,
    rule: Rule,
    happened: &'g [bool],
    /// All places, sorted.
    order: Vec<usize>,
    /// The position of each place in `order`.
    position: Vec<usize>,
    /// The positions of the events, ascending.
    positions: Vec<usize>,
}

impl<'g> Events<'g> {
    /// `None` if the graph has a cycle.
    fn new(graph: &'g Graph, rule: Rule, happened: &'g [bool]) -> Option<Self> {
        let places = 2 * graph.nodes();
        let mut events =
            Self { graph, rule, happened, order: Vec::new(), position: vec![0; places], positions: Vec::new() };
        let mut waiting = vec![0_usize; places];
        (0..places).flat_map(|place| events.next(place)).for_each(|next| waiting[next] += 1);
        // The other places go first, so that they hold no event back.
        let (ready, mut others): (Vec<_>, Vec<_>) =
            (0..places).filter(|place| waiting[*place] == 0).partition(|place| events.is_event(*place));
        let mut ready: BinaryHeap<_> = ready.into_iter().map(Reverse).collect();
        while let Some(place) = others.pop().or_else(|| ready.pop().map(|first| first.0)) {
            events.position[place] = events.order.len();
            if events.is_event(place) {
                events.positions.push(events.order.len());
            }
            events.order.push(place);
            for next in events.next(place) {
                waiting[next] -= 1;
                match waiting[next] {
                    0 if events.is_event(next) => ready.push(Reverse(next)),
                    0 => others.push(next),
                    _ => {}
                }
            }
        }
        (events.order.len() == places).then_some(events)
    }

    fn commit(&self, transaction: usize) -> usize {
        2 * transaction + usize::from(self.rule.shape == Shape::Apart)
    }

    fn is_event(&self, place: usize) -> bool {
        self.happened.get(place / 2) == Some(&true) && place <= self.commit(place / 2)
    }

    fn next(&self, place: usize) -> impl Iterator<Item = usize> + use<'g> {
        let commit = Some(self.commit(place / 2)).filter(|commit| *commit > place && self.is_event(place));
        self.rule.places(self.graph, place).chain(commit)
    }

    /// The window that begins with the event number `first`. `written` has the versions of each transaction.
    fn window(&self, first: usize, versions: &[Version], written: &[Vec<usize>]) -> Solver {
        let members = &self.positions[first..self.positions.len().min(first + EVENTS_MAX)];
        let number = |place: usize| members.binary_search(&self.position[place]).ok();
        let mut candidates = Vec::new();
        for (commit, place) in members.iter().map(|position| self.order[*position]).enumerate() {
            let Some(snapshot) = number(place / 2 * 2).filter(|_| place == self.commit(place / 2)) else { continue };
            candidates.extend(written[place / 2].iter().map(|version| {
                let Version { key, readers, .. } = &versions[*version];
                // Versions that no read shows fit any serial order.
                let is_binding = commit != snapshot || !readers.transactions.is_empty();
                let readers = readers.transactions.iter().filter_map(|reader| number(2 * reader));
                let readers = readers.fold(0, |set, reader| set | 1 << reader);
                Candidate { version: *version, key: *key, snapshot, commit, readers, is_binding, older: 0, newer: 0 }
            }));
        }
        Solver::new(self.later_events(members), candidates)
    }

    /// For each of the events at these positions, the set of those among them to which it leads.
    fn later_events(&self, members: &[usize]) -> Vec<u128> {
        let start = members[0];
        let places = &self.order[start..=members[members.len() - 1]];
        // Here the set of an event has the event itself.
        let mut sets = vec![0; places.len()];
        members.iter().enumerate().for_each(|(number, position)| sets[position - start] = 1 << number);
        for (offset, place) in places.iter().enumerate().rev() {
            let next = self.next(*place).filter_map(|next| sets.get(self.position[next] - start));
            sets[offset] = next.fold(sets[offset], |set, next| set | next);
        }
        members.iter().enumerate().map(|(number, position)| sets[position - start] & !(1 << number)).collect()
    }
}
