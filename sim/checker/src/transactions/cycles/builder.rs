//! Collects the edges of a graph.

use super::graph::{Edge, Graph, Kind};
use crate::transactions::versions::{Read, Write};

/// A dependency graph under construction.
pub struct Builder {
    edges: Vec<Edge>,
    nodes: usize,
}

/// The reads of one version of a key.
#[derive(Default)]
pub struct Readers {
    /// The transactions that read the version.
    pub transactions: Vec<usize>,
    /// An auxiliary node, with an edge from each reader that did not write the key.
    node: Option<usize>,
    /// The read of the one reader that also wrote the key. It bypasses `node`, through which it would appear to precede
    /// itself. A second such reader would be a lost update, which is detected before any graph with read-write edges is
    /// built.
    update: Option<[usize; 2]>,
}

/// A version of a key whose position among the other versions is not revealed by any read.
pub struct Version {
    /// The index of the key.
    pub key: usize,
    /// The write that created the version.
    pub write: Write,
    /// The reads of the version by other transactions.
    pub readers: Readers,
}

impl Builder {
    /// Creates a builder with one node per transaction.
    pub fn new(transactions: usize) -> Self {
        Self { edges: Vec::new(), nodes: transactions }
    }

    /// Builds a graph from the edges added so far.
    pub fn graph(&self) -> Graph {
        Graph::new(self.nodes, &self.edges)
    }

    /// Adds an edge between two operations, each given as `[transaction, operation]`. Does nothing if both are in the
    /// same transaction.
    pub fn add(&mut self, kind: Kind, before: [usize; 2], after: [usize; 2]) {
        if before[0] != after[0] {
            self.edges.push(Edge { from: before[0], to: after[0], kind, operations: [before[1], after[1]] });
        }
    }

    /// Adds an auxiliary node, which is not a transaction, and returns its index.
    pub fn add_node(&mut self) -> usize {
        self.nodes += 1;
        self.nodes - 1
    }

    /// Adds `read` to `readers`.
    pub fn add_reader(&mut self, readers: &mut Readers, read: &Read<'_>) {
        readers.transactions.push(read.transaction);
        if read.is_update {
            readers.update = Some(read.place());
        } else {
            let node = *readers.node.get_or_insert_with(|| self.add_node());
            self.add(Kind::ReadWrite, read.place(), [node, 0]);
        }
    }

    /// Records that `readers` precede `write`, which created a later version than the one that they read.
    pub fn add_overwrite(&mut self, readers: &Readers, write: &Write) {
        readers.node.into_iter().for_each(|node| self.add(Kind::Rest, [node, 0], write.place()));
        readers.update.into_iter().for_each(|read| self.add(Kind::ReadWrite, read, write.place()));
    }

    /// Adds the edges implied by `pairs`. Each pair holds two indexes into `versions`, the older version first.
    pub fn add_orders(&mut self, versions: &[Version], mut pairs: Vec<[usize; 2]>) {
        pairs.sort_unstable();
        pairs.dedup();
        for [older, newer] in pairs.into_iter().map(|pair| pair.map(|place| &versions[place])) {
            self.add(Kind::WriteWrite, older.write.place(), newer.write.place());
            self.add_overwrite(&older.readers, &newer.write);
        }
    }
}
