//! The cycles that each consistency model forbids (Adya, Liskov and O'Neil, 2000).

use super::graph::{Edge, Graph, Kind};
use crate::transactions::{
    consistency::{Consistency, Timing},
    violation::Level::{self, ReadCommitted, ReadUncommitted, SnapshotIsolation},
};

/// The kinds of dependency edges that a cycle may contain. Each variant also allows the edges of the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shape {
    /// Write-write edges.
    Writes,
    /// Write-read edges too.
    Reads,
    /// Read-write edges too, but not one directly after another: snapshot isolation forbids such a cycle (Cerone and
    /// Gotsman, 2018).
    Apart,
    /// All edges.
    Any,
}

/// A class of cycles.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// The dependency edges that the cycle may contain.
    pub shape: Shape,
    /// The real-time or process edges that the cycle may contain.
    pub timing: Timing,
    /// The strongest isolation level that allows such a cycle.
    pub weaker: Option<Level>,
    /// Whether a read may show a write that is rolled back later, and so does not prove that its transaction committed.
    pub allows_dirty_reads: bool,
}

impl Rule {
    /// Returns the classes of cycles that `consistency` forbids, the worst first. The last class contains all others.
    pub fn all(consistency: Consistency) -> Vec<Self> {
        let (level, timing) = consistency.parts();
        let shapes = [
            (Shape::Writes, None),
            (Shape::Reads, Some(ReadUncommitted)),
            (Shape::Apart, Some(ReadCommitted)),
            (Shape::Any, Some(SnapshotIsolation)),
        ];
        let shapes = shapes.into_iter().filter(|(_, weaker)| *weaker < Some(level));
        let allows_dirty_reads = level == ReadUncommitted;
        let free =
            shapes.clone().map(|(shape, weaker)| Self { shape, timing: Timing::Free, weaker, allows_dirty_reads });
        let timed = shapes.map(|(shape, _)| Self { shape, timing, weaker: Some(level), allows_dirty_reads });
        free.chain(timed.filter(|_| timing != Timing::Free)).collect()
    }

    /// Returns the edges that may be followed from `place`, each with the place that it leads to. Each node has two
    /// places: `2 * node + 1` if it was reached by a read-write edge under `Shape::Apart`, and otherwise `2 * node`.
    pub fn next<'g>(self, graph: &'g Graph, place: usize) -> impl Iterator<Item = (usize, &'g Edge)> + use<'g> {
        let (node, after_read_write) = (place / 2, place % 2 == 1);
        let edges = graph.leaving(node).iter();
        edges.filter_map(move |edge| Some((2 * edge.to + usize::from(self.follow(edge, after_read_write)?), edge)))
    }

    /// Like `next`, but returns only the places.
    pub fn places<'g>(self, graph: &'g Graph, place: usize) -> impl Iterator<Item = usize> + use<'g> {
        self.next(graph, place).map(|(next, _)| next)
    }

    /// Returns whether `edge` leads to the second place of its target, or `None` if the rule does not allow following
    /// it.
    fn follow(self, edge: &Edge, after_read_write: bool) -> Option<bool> {
        match (edge.kind, self.shape) {
            (Kind::WriteRead, Shape::Writes) | (Kind::ReadWrite, Shape::Writes | Shape::Reads) => None,
            (Kind::ReadWrite, Shape::Apart) => (!after_read_write).then_some(true),
            (Kind::Rest, _) => Some(after_read_write),
            _ => Some(false),
        }
    }

    /// Returns Elle's name for `cycle`, which must be of this class.
    pub fn name(self, cycle: &[Edge]) -> &'static str {
        let read_writes = cycle.iter().filter(|edge| edge.kind == Kind::ReadWrite).count();
        let [free, process, real_time] = match self.shape {
            Shape::Writes => ["G0", "G0-process", "G0-realtime"],
            Shape::Reads => ["G1c", "G1c-process", "G1c-realtime"],
            Shape::Apart if read_writes <= 1 => ["G-single", "G-single-process", "G-single-realtime"],
            Shape::Apart => ["G-nonadjacent", "G-nonadjacent-process", "G-nonadjacent-realtime"],
            Shape::Any => ["G2-item", "G2-item-process", "G2-item-realtime"],
        };
        match self.timing {
            Timing::Free => free,
            Timing::Process => process,
            Timing::RealTime => real_time,
        }
    }
}
