//! A directed graph of dependencies. The first nodes are the transactions, by index, and the rest are auxiliary nodes.

/// The reason why an edge's source transaction precedes its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The source wrote an earlier version of a key than the target.
    WriteWrite,
    /// The target read the source's write.
    WriteRead,
    /// The source read a key before the target wrote to it.
    ReadWrite,
    /// The source ended before the target began.
    RealTime,
    /// The same client finished the source before it began the target.
    Process,
    /// The continuation of an edge through an auxiliary node. Such nodes avoid the need for one edge per pair of
    /// transactions.
    Rest,
}

/// A dependency between two nodes.
#[derive(Clone, Copy, Debug)]
pub struct Edge {
    /// The node that came first.
    pub from: usize,
    /// The node that came later.
    pub to: usize,
    /// The kind of dependency.
    pub kind: Kind,
    /// The index, in each of the two transactions, of the operation that causes the dependency. Unused for real-time
    /// and process edges.
    pub operations: [usize; 2],
}

/// A directed graph, stored as adjacency lists in one array.
#[derive(Debug)]
pub struct Graph {
    /// Sorted by `from`.
    edges: Vec<Edge>,
    /// The index in `edges` of each node's first edge, followed by the total number of edges.
    starts: Vec<usize>,
}

impl Graph {
    /// Builds a graph with `nodes` nodes from `edges`.
    pub fn new(nodes: usize, edges: &[Edge]) -> Self {
        let mut starts = vec![0; nodes + 1];
        edges.iter().for_each(|edge| starts[edge.from] += 1);
        for node in 0..nodes {
            starts[node + 1] += starts[node];
        }
        // A counting sort, which moves each entry of `starts` from the end of its edges to their beginning.
        let mut sorted = edges.to_vec();
        for edge in edges.iter().rev() {
            starts[edge.from] -= 1;
            sorted[starts[edge.from]] = *edge;
        }
        Self { edges: sorted, starts }
    }

    /// Returns the number of nodes.
    pub fn nodes(&self) -> usize {
        self.starts.len() - 1
    }

    /// Returns the edges that leave `node`.
    pub fn leaving(&self, node: usize) -> &[Edge] {
        &self.edges[self.starts[node]..self.starts[node + 1]]
    }
}
