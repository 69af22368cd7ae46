//! Collects the edges of a graph.

use super::graph::{Edge, Graph, Kind};
use crate::transactions::versions::{Read, Write};

/// The edges and nodes so far.
pub struct Builder {
    edges: Vec<Edge>,
    nodes: usize,
}

/// The reads of one version of a key.
#[derive(Default)]
pub struct Readers {
    /// The transactions that read it.
    pub transactions: Vec<usize>,
    /// The node to which those lead that did not write the key.
    node: Option<usize>,
    /// The read of the one that did, which would come before itself by way of that node. A second one would be a lost
    /// update, which is found before any graph with read-write edges is built.
    update: Option<[usize; 2]>,
}

/// A version of a key whose place among the other versions no read shows.
pub struct Version {
    /// The place of the key.
    pub key: usize,
    /// The write that made it.
    pub write: Write,
    /// Its reads by other transactions.
    pub readers: Readers,
}

impl Builder {
    /// Begins with a node for each transaction.
    pub fn new(transactions: usize) -> Self {
        Self { edges: Vec::new(), nodes: transactions }
    }

    /// The graph of the edges so far.
    pub fn graph(&self) -> Graph {
        Graph::new(self.nodes, &self.edges)
    }

    /// Adds an edge between two operations, each given as transaction and place, unless they are of one transaction.
    pub fn add(&mut self, kind: Kind, before: [usize; 2], after: [usize; 2]) {
        if before[0] != after[0] {
            self.edges.push(Edge { from: before[0], to: after[0], kind, operations: [before[1], after[1]] });
        }
    }

    /// Adds a node that is no transaction.
    pub fn add_node(&mut self) -> usize {
        self.nodes += 1;
        self.nodes - 1
    }

    /// Makes `read` one of `readers`.
    pub fn add_reader(&mut self, readers: &mut Readers, read: &Read<'_>) {
        readers.transactions.push(read.transaction);
        if read.is_update {
            readers.update = Some(read.place());
        } else {
            let node = *readers.node.get_or_insert_with(|| self.add_node());
            self.add(Kind::ReadWrite, read.place(), [node, 0]);
        }
    }

    /// `readers` came before `write`, which made a later version than they found.
    pub fn add_overwrite(&mut self, readers: &Readers, write: &Write) {
        readers.node.into_iter().for_each(|node| self.add(Kind::Rest, [node, 0], write.place()));
        readers.update.into_iter().for_each(|read| self.add(Kind::ReadWrite, read, write.place()));
    }

    /// In each of `pairs` the first of `versions` is older than the second.
    pub fn add_orders(&mut self, versions: &[Version], mut pairs: Vec<[usize; 2]>) {
        pairs.sort_unstable();
        pairs.dedup();
        for [older, newer] in pairs.into_iter().map(|pair| pair.map(|place| &versions[place])) {
            self.add(Kind::WriteWrite, older.write.place(), newer.write.place());
            self.add_overwrite(&older.readers, &newer.write);
        }
    }
}
