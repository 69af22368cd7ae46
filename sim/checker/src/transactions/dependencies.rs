//! Which transaction came before which, as a graph.

use std::collections::BTreeSet;

use super::{
    graph::{Edge, Graph, Kind},
    transaction::History,
    versions::{Append, Key, Read, Versions},
};

/// The graph of all transactions that happened.
pub fn dependencies(history: &History, versions: &Versions<'_>) -> Graph {
    let mut builder = Builder { edges: Vec::new(), nodes: history.transactions.len() };
    for key in versions.keys.values() {
        builder.add_key(key, &versions.happened);
    }
    builder.add_real_time(history, &versions.happened);
    Graph::new(builder.nodes, builder.edges)
}

struct Builder {
    edges: Vec<Edge>,
    nodes: usize,
}

impl Builder {
    /// Adds an edge between two operations, each given as transaction and place, unless they are of one transaction.
    fn add(&mut self, kind: Kind, before: [usize; 2], after: [usize; 2]) {
        if before[0] != after[0] {
            self.edges.push(Edge { from: before[0], to: after[0], kind, operations: [before[1], after[1]] });
        }
    }

    fn add_node(&mut self) -> usize {
        self.nodes += 1;
        self.nodes - 1
    }

    fn add_key(&mut self, key: &Key<'_>, happened: &[bool]) {
        let order: Vec<_> = key.order.iter().map(|one| one.filter(|append| happened[append.transaction])).collect();
        self.add_appends(&order, &key.unread);
        let last_reads: Vec<Read<'_>> = key.reads.iter().filter(|read| !self.add_read(read, &order)).copied().collect();
        self.add_unread(&last_reads, &key.unread);
    }

    /// Each append came after the one before it, and those that no read shows after the last that one shows.
    fn add_appends(&mut self, order: &[Option<Append>], unread: &[Append]) {
        let appends: Vec<Append> = order.iter().flatten().copied().collect();
        for pair in appends.windows(2) {
            self.add(Kind::WriteWrite, pair[0].place(), pair[1].place());
        }
        if let Some(last) = appends.last() {
            unread.iter().for_each(|append| self.add(Kind::WriteWrite, last.place(), append.place()));
        }
    }

    /// A read came after the last append that it shows, and before the next one. Returns whether there is a next one,
    /// or none is needed.
    fn add_read(&mut self, read: &Read<'_>, order: &[Option<Append>]) -> bool {
        let (seen, later) = order.split_at(read.elements.len());
        match seen.last().copied().flatten() {
            // Its own append leads to the next one already.
            Some(append) if append.transaction == read.transaction => return true,
            Some(append) => self.add(Kind::WriteRead, append.place(), read.place()),
            None => {}
        }
        let next = later.iter().flatten().next();
        next.iter().for_each(|next| self.add(Kind::ReadWrite, read.place(), next.place()));
        next.is_some()
    }

    /// The reads of the last version that is known came before all appends that no read shows.
    fn add_unread(&mut self, reads: &[Read<'_>], unread: &[Append]) {
        let writers: BTreeSet<usize> = unread.iter().map(|append| append.transaction).collect();
        let (both, readers): (Vec<&Read<'_>>, Vec<&Read<'_>>) =
            reads.iter().partition(|read| writers.contains(&read.transaction));
        if !readers.is_empty() && !unread.is_empty() {
            let middle = self.add_node();
            readers.iter().for_each(|read| self.add(Kind::ReadWrite, read.place(), [middle, 0]));
            unread.iter().for_each(|append| self.add(Kind::Rest, [middle, 0], append.place()));
        }
        // A transaction that did both would come before itself by way of that node. Two of them are a cycle already,
        // so the edges of others are not needed.
        let second = both.iter().find(|read| read.transaction != both[0].transaction);
        for read in both.first().into_iter().chain(second) {
            unread.iter().for_each(|append| self.add(Kind::ReadWrite, read.place(), append.place()));
        }
    }

    /// Each end of a transaction has a node. It leads to the next end, and to the transactions that begin before that.
    fn add_real_time(&mut self, history: &History, happened: &[bool]) {
        let transactions = history.transactions.iter().enumerate().filter(|(place, _)| happened[*place]);
        let mut moments: Vec<(usize, usize, bool)> = Vec::new();
        for (place, transaction) in transactions {
            moments.push((transaction.began, place, false));
            moments.extend(transaction.ended.map(|end| (end, place, true)));
        }
        moments.sort_unstable();
        let mut latest = None;
        for (_, transaction, is_end) in moments {
            let node = if is_end { self.add_node() } else { transaction };
            if let Some(latest) = latest {
                self.add(Kind::Rest, [latest, 0], [node, 0]);
            }
            if is_end {
                self.add(Kind::RealTime, [transaction, 0], [node, 0]);
                latest = Some(node);
            }
        }
    }
}

impl Append {
    fn place(&self) -> [usize; 2] {
        [self.transaction, self.operation]
    }
}

impl Read<'_> {
    fn place(&self) -> [usize; 2] {
        [self.transaction, self.operation]
    }
}
