//! A directed graph. Its first nodes are the transactions, by their places.

/// Why the transaction at one end of an edge came before the one at the other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It wrote an earlier version of a key.
    WriteWrite,
    /// The other read its write.
    WriteRead,
    /// It read a key before the other wrote to it.
    ReadWrite,
    /// It had ended before the other began.
    RealTime,
    /// Its client had finished it before it began the other.
    Process,
    /// The rest of an edge that passes a node which is no transaction. Such nodes save an edge for each pair of
    /// transactions.
    Rest,
}

/// An edge.
#[derive(Clone, Copy, Debug)]
pub struct Edge {
    /// The node that came first.
    pub from: usize,
    /// The node that came later.
    pub to: usize,
    /// Why.
    pub kind: Kind,
    /// The operations that show it, by their places in the two transactions. An order in time has none.
    pub operations: [usize; 2],
}

/// A graph.
#[derive(Debug)]
pub struct Graph {
    /// Sorted by `from`.
    edges: Vec<Edge>,
    /// Where the edges of each node begin, and at last the number of edges.
    starts: Vec<usize>,
}

impl Graph {
    /// A graph with so many nodes.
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

    /// The number of nodes.
    pub fn nodes(&self) -> usize {
        self.starts.len() - 1
    }

    /// The edges that leave `node`.
    pub fn leaving(&self, node: usize) -> &[Edge] {
        &self.edges[self.starts[node]..self.starts[node + 1]]
    }
}
