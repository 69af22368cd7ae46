//! Infers write orders that no read reveals: if one order of two versions would close a cycle, the other order must
//! hold.
//!
//! The general problem is NP-complete, and even a reachability table grows quadratically with the history. So the
//! transactions are sorted topologically, and overlapping windows of that order are solved one at a time. A path
//! between two members of a window never leaves the window. If the whole history fits into one window, it is also
//! searched exhaustively, which makes the verdict exact.

use std::{cmp::Reverse, collections::BinaryHeap};

use super::{
    builder::Version,
    graph::Graph,
    rule::{Rule, Shape},
    solver::{Candidate, EVENTS_MAX, Solver},
};

/// The result of [`infer`].
pub struct Inferred {
    /// Pairs of version indexes, the older first. If they form a cycle, then every order of the versions has one.
    pub pairs: Vec<[usize; 2]>,
    /// Whether an acyclic order of all versions is known to exist, provided that `pairs` form no cycle.
    pub is_complete: bool,
}

/// Infers orders among `versions` that `graph` does not contain yet. `versions` must be sorted by key.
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

/// The places of a graph (see `Rule::next`) in topological order, with ties broken by history order.
///
/// An event is a place of a transaction that took effect. Under snapshot isolation, a transaction's first place is its
/// snapshot and the second is its commit. Under serializability, the first place is both.
struct Events<'g> {
    graph: &'g Graph,
    rule: Rule,
    happened: &'g [bool],
    /// All places in topological order.
    order: Vec<usize>,
    /// The position of each place in `order`.
    position: Vec<usize>,
    /// The positions of the events, ascending.
    positions: Vec<usize>,
}

impl<'g> Events<'g> {
    /// Sorts the places topologically. Returns `None` if the graph has a cycle.
    fn new(graph: &'g Graph, rule: Rule, happened: &'g [bool]) -> Option<Self> {
        let places = 2 * graph.nodes();
        let mut events =
            Self { graph, rule, happened, order: Vec::new(), position: vec![0; places], positions: Vec::new() };
        let mut waiting = vec![0_usize; places];
        (0..places).flat_map(|place| events.next(place)).for_each(|next| waiting[next] += 1);
        // Process the places that are not events first, so that they never delay an event.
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

    /// Builds the solver for the window that starts at event number `first`. `written` lists the versions that each
    /// transaction wrote.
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

    /// Returns, for each event at the positions `members`, the set of those events that are reachable from it.
    fn later_events(&self, members: &[usize]) -> Vec<u128> {
        let start = members[0];
        let places = &self.order[start..=members[members.len() - 1]];
        // During the computation, each event's set includes the event itself.
        let mut sets = vec![0; places.len()];
        members.iter().enumerate().for_each(|(number, position)| sets[position - start] = 1 << number);
        for (offset, place) in places.iter().enumerate().rev() {
            let next = self.next(*place).filter_map(|next| sets.get(self.position[next] - start));
            sets[offset] = next.fold(sets[offset], |set, next| set | next);
        }
        members.iter().enumerate().map(|(number, position)| sets[position - start] & !(1 << number)).collect()
    }
}
