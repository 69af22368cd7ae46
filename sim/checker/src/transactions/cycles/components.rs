//! Strongly connected components, by Tarjan's algorithm without recursion.

/// `NEW` marks an unvisited node, and `DONE` a node whose component is known.
const NEW: usize = 0;
const DONE: usize = usize::MAX;

/// A node whose edges are being followed.
struct Visit<I> {
    node: usize,
    number: usize,
    /// The height of Tarjan's stack when this node was entered.
    waiting: usize,
    next: I,
}

/// Returns the strongly connected components of the nodes `0..count`, omitting single nodes. Each component is sorted,
/// and the components are ordered by their first node.
pub fn components<I: Iterator<Item = usize>>(count: usize, next: impl Fn(usize) -> I) -> Vec<Vec<usize>> {
    // Tarjan's lowlink: for each node, the lowest visit number among the reachable nodes that are still on the stack.
    let mut lowest = vec![NEW; count];
    let (mut found, mut waiting, mut path) = (Vec::new(), Vec::new(), Vec::new());
    let mut number = NEW;
    for root in 0..count {
        let mut entered = Some(root).filter(|root| lowest[*root] == NEW);
        loop {
            if let Some(node) = entered.take() {
                number += 1;
                lowest[node] = number;
                path.push(Visit { node, number, waiting: waiting.len(), next: next(node) });
                waiting.push(node);
            }
            let Some(visit) = path.last_mut() else { break };
            match visit.next.next() {
                Some(next) if lowest[next] == NEW => entered = Some(next),
                Some(next) => lowest[visit.node] = lowest[visit.node].min(lowest[next]),
                None => {
                    let visit = path.pop().expect("the path is not empty");
                    if let Some(before) = path.last() {
                        lowest[before.node] = lowest[before.node].min(lowest[visit.node]);
                    }
                    if lowest[visit.node] == visit.number {
                        let mut component = waiting.split_off(visit.waiting);
                        component.iter().for_each(|node| lowest[*node] = DONE);
                        component.sort_unstable();
                        found.extend((component.len() > 1).then_some(component));
                    }
                }
            }
        }
    }
    found.sort_unstable();
    found
}
