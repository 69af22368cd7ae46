//! Strongly connected components, by Tarjan's algorithm without recursion.

/// A node that was not visited yet, and one whose component is known.
const NEW: usize = 0;
const DONE: usize = usize::MAX;

/// A node whose edges are being followed.
struct Visit<I> {
    node: usize,
    number: usize,
    /// Nodes that waited for their component when this one was entered.
    waiting: usize,
    next: I,
}

/// The components with more than one of the nodes `0..count`, each ascending, in the order of their first nodes.
pub fn components<I: Iterator<Item = usize>>(count: usize, next: impl Fn(usize) -> I) -> Vec<Vec<usize>> {
    // The lowest number of a node that can be reached from here and waits for its component.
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
