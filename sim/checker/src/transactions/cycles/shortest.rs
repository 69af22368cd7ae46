//! Finds the shortest cycle in a strongly connected component.

use std::collections::VecDeque;

use super::graph::{Edge, Kind};

/// The maximum number of start nodes to search from. The limit keeps the work linear in the number of edges.
const STARTS_MAX: usize = 100;
/// How many times the search is repeated from the nodes of the best cycle so far, to find a shorter one.
const ROUNDS_MAX: usize = 4;

/// A strongly connected component, with its nodes numbered from 0.
pub struct Component<'g> {
    /// The edges that leave each node, and the nodes to which they lead.
    pub next: Vec<Vec<(usize, &'g Edge)>>,
    /// The nodes that are transactions.
    pub transactions: Vec<usize>,
}

/// The edges of a cycle between transactions, each with the node at which it starts.
type Cycle = Vec<(usize, Edge)>;

impl Component<'_> {
    /// Returns the shortest cycle found. In a component with more than [`STARTS_MAX`] transactions, a shorter one may
    /// exist.
    pub fn shortest_cycle(&self) -> Vec<Edge> {
        let mut best = self.shortest_through(&self.transactions);
        for _ in 0..ROUNDS_MAX {
            let better = self.shortest_through(&best.iter().map(|(node, _)| *node).collect::<Vec<_>>());
            if better.len() >= best.len() {
                break;
            }
            best = better;
        }
        best.into_iter().map(|(_, edge)| edge).collect()
    }

    fn shortest_through(&self, nodes: &[usize]) -> Cycle {
        let starts = nodes.iter().step_by(nodes.len().div_ceil(STARTS_MAX));
        let cycles = starts.map(|start| self.cycle_through(*start));
        cycles.min_by_key(Vec::len).expect("a cycle has a transaction, since other nodes lead only forward")
    }

    /// Returns the shortest cycle through `start`, using a breadth-first search in which `Kind::Rest` edges cost
    /// nothing.
    fn cycle_through(&self, start: usize) -> Cycle {
        let mut came_from: Vec<Option<(usize, &Edge)>> = vec![None; self.next.len()];
        let mut lengths = vec![usize::MAX; self.next.len()];
        let mut queue = VecDeque::from([(start, 0)]);
        while let Some((node, length)) = queue.pop_front() {
            if node == start && length > 0 {
                break;
            }
            for (next, edge) in &self.next[node] {
                let is_rest = edge.kind == Kind::Rest;
                let length = length + usize::from(!is_rest);
                if length < lengths[*next] {
                    lengths[*next] = length;
                    came_from[*next] = Some((node, edge));
                    if is_rest { queue.push_front((*next, length)) } else { queue.push_back((*next, length)) }
                }
            }
        }
        let mut steps = Vec::new();
        let mut node = start;
        while steps.is_empty() || node != start {
            let (before, edge) = came_from[node].expect("a node of a component has a way back to itself");
            steps.push((before, *edge));
            node = before;
        }
        steps.reverse();
        joined(steps)
    }
}

/// Merges each `Kind::Rest` edge into the edge before it, so that every edge connects two transactions.
fn joined(steps: Cycle) -> Cycle {
    let mut cycle: Cycle = Vec::new();
    for (node, step) in steps {
        match cycle.last_mut() {
            Some((_, edge)) if step.kind == Kind::Rest => {
                edge.to = step.to;
                edge.operations[1] = step.operations[1];
            }
            _ => cycle.push((node, step)),
        }
    }
    cycle
}
