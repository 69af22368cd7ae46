//! Finds dependency cycles among transactions. The kinds of edges in a cycle determine the name of the anomaly.

mod builder;
mod components;
mod dependencies;
mod explain;
mod graph;
mod registers;
mod rule;
mod shortest;
mod solver;
#[cfg(test)]
mod tests;
mod uncommitted;
mod windows;

use components::components;
use dependencies::dependencies;
use graph::{Edge, Graph};
use rule::Rule;
use shortest::Component;

use super::{consistency::Consistency, versions::Versions, violation::Violation};

/// Returns the worst cycle that `consistency` forbids as an error. If there is none, returns whether that proves the
/// history valid.
pub fn worst(versions: &Versions<'_>, consistency: Consistency) -> Result<bool, Violation> {
    let rules = Rule::all(consistency);
    let widest = rules[rules.len() - 1];
    {
        let all = dependencies(versions, widest);
        if cyclic_components(&all.graph, widest).is_empty() {
            return Ok(all.is_complete);
        }
    }
    Err(rules.into_iter().find_map(|rule| violation(versions, rule)).expect("the widest rule has a cycle"))
}

/// Looks for a cycle that violates a weaker isolation level than `found`, an anomaly detected in a read.
pub fn worse_than(versions: &Versions<'_>, consistency: Consistency, found: &Violation) -> Option<Violation> {
    let rules = Rule::all(consistency).into_iter();
    rules.filter(|rule| rule.weaker < found.weaker).find_map(|rule| violation(versions, rule))
}

fn violation(versions: &Versions<'_>, rule: Rule) -> Option<Violation> {
    let graph = dependencies(versions, rule).graph;
    let cycle = shortest_cycle(&graph, rule, versions.happened.len())?;
    Some(explain::violation(versions, &graph, rule, cycle))
}

fn cyclic_components(graph: &Graph, rule: Rule) -> Vec<Vec<usize>> {
    components(2 * graph.nodes(), |place| rule.places(graph, place))
}

/// Returns the shortest cycle in the class `rule`. Ties go to the component with the lowest first node.
fn shortest_cycle(graph: &Graph, rule: Rule, transactions: usize) -> Option<Vec<Edge>> {
    let cycles = cyclic_components(graph, rule).into_iter().map(|places| {
        let number = |place| places.binary_search(&place).ok();
        let next =
            |place: &usize| rule.next(graph, *place).filter_map(|(next, edge)| Some((number(next)?, edge))).collect();
        let is_transaction = |number: &usize| places[*number] / 2 < transactions;
        let transactions = (0..places.len()).filter(is_transaction).collect();
        Component { next: places.iter().map(next).collect(), transactions }.shortest_cycle()
    });
    cycles.min_by_key(Vec::len)
}
