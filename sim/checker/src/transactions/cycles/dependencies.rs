//! Builds the dependency graph, whose edges say which transaction must precede which.

use super::{
    builder::{Builder, Readers, Version},
    graph::{Graph, Kind},
    registers,
    rule::{Rule, Shape},
    uncommitted, windows,
};
use crate::hash::HashMap;
use crate::{
    history::Outcome,
    transactions::{
        consistency::Timing,
        transaction::Workload,
        versions::{Key, Versions, Write},
    },
};

/// The dependency graph of all transactions that took effect.
pub struct Dependencies {
    /// If this graph has a cycle that its rule forbids, then every possible order of the writes has one.
    pub graph: Graph,
    /// Whether the converse holds too: if it has no such cycle, some order of the writes has none.
    pub is_complete: bool,
}

/// Builds the graph of the edges that are relevant to `rule`. If the rule has read-write edges, `reads` must have found
/// no anomaly in the history.
pub fn dependencies(versions: &Versions<'_>, rule: Rule) -> Dependencies {
    let mut builder = Builder::new(versions.happened.len());
    if rule.allows_dirty_reads {
        let is_complete = uncommitted::add(&mut builder, versions);
        return Dependencies { graph: builder.graph(), is_complete };
    }
    let unordered = match versions.workload {
        Workload::ListAppend => add_lists(&mut builder, versions, rule),
        Workload::RwRegister => registers::add(&mut builder, versions, rule),
    };
    match rule.timing {
        Timing::Free => {}
        Timing::Process => add_processes(&mut builder, versions),
        Timing::RealTime => add_real_time(&mut builder, versions),
    }
    let graph = builder.graph();
    let inferred = windows::infer(&graph, rule, &versions.happened, &unordered);
    if inferred.pairs.is_empty() {
        return Dependencies { graph, is_complete: inferred.is_complete };
    }
    drop(graph);
    builder.add_orders(&unordered, inferred.pairs);
    Dependencies { graph: builder.graph(), is_complete: inferred.is_complete }
}

/// Adds the edges for all lists, and returns the appends whose order is unknown but matters. Appends that no read
/// observed fit any serial order, but snapshot isolation does not allow two of them to overlap.
fn add_lists(builder: &mut Builder, versions: &Versions<'_>, rule: Rule) -> Vec<Version> {
    let mut unordered = Vec::new();
    for (place, key) in versions.keys.iter().enumerate() {
        let is_unread = |append: &&Write| versions.happened[append.transaction] && !append.is_read;
        let unread: Vec<Write> = key.writes.iter().filter(is_unread).copied().collect();
        add_list(builder, key, &unread, &versions.happened);
        let last = unread.into_iter().filter(|append| rule.shape == Shape::Apart && append.next.is_none());
        unordered.extend(last.map(|write| Version { key: place, write, readers: Readers::default() }));
    }
    unordered
}

/// Adds the edges for one list. The `unread` appends are not in the longest read, so they follow all appends that are.
fn add_list(builder: &mut Builder, key: &Key<'_>, unread: &[Write], happened: &[bool]) {
    let order: Vec<_> = key.order.iter().map(|one| one.filter(|append| happened[append.transaction])).collect();
    let appends: Vec<&Write> = order.iter().flatten().collect();
    for pair in appends.windows(2) {
        builder.add(Kind::WriteWrite, pair[0].place(), pair[1].place());
    }
    if let Some(last) = appends.last() {
        unread.iter().for_each(|append| builder.add(Kind::WriteWrite, last.place(), append.place()));
    }
    // Only a transaction's first read of a key gets read-write edges. A later read ends with the transaction's own
    // append or repeats the first read, unless the level is so weak that only its write-read edge matters.
    let mut last_readers = Readers::default();
    for read in &key.reads {
        let (seen, later) = order.split_at(read.elements.len());
        if let Some(Some(append)) = seen.last() {
            builder.add(Kind::WriteRead, append.place(), read.place());
        }
        match later.first() {
            _ if !read.is_first => {}
            Some(next) => next.iter().for_each(|next| builder.add(Kind::ReadWrite, read.place(), next.place())),
            None => builder.add_reader(&mut last_readers, read),
        }
    }
    unread.iter().for_each(|append| builder.add_overwrite(&last_readers, append));
}

/// Adds the real-time edges. Each transaction's end gets an auxiliary node, with edges to the next end and to the
/// transactions that begin before that end.
fn add_real_time(builder: &mut Builder, versions: &Versions<'_>) {
    let transactions = versions.history.transactions.iter().enumerate().filter(|(place, _)| versions.happened[*place]);
    let mut moments: Vec<(usize, usize, bool)> = Vec::new();
    for (place, transaction) in transactions {
        moments.push((transaction.began, place, false));
        moments.extend(transaction.ended.map(|end| (end, place, true)));
    }
    moments.sort_unstable();
    let mut latest = None;
    for (_, transaction, is_end) in moments {
        add_moment(builder, &mut latest, transaction, is_end.then_some(Kind::RealTime));
    }
}

/// Adds the edges for each client's own order, in the same way as `add_real_time`. A transaction with an unknown
/// outcome gets no outgoing edge, because it may take effect after its client's later transactions.
fn add_processes(builder: &mut Builder, versions: &Versions<'_>) {
    let transactions = versions.history.transactions.iter().enumerate().filter(|(place, _)| versions.happened[*place]);
    let mut processes = HashMap::default();
    for (place, transaction) in transactions {
        let latest = processes.entry(transaction.process).or_default();
        add_moment(builder, latest, place, None);
        if transaction.outcome == Outcome::Done {
            add_moment(builder, latest, place, Some(Kind::Process));
        }
    }
}

/// Links a transaction's start after the node of the `latest` end. If `end` is given, links the transaction's end
/// instead, using an edge of that kind.
fn add_moment(builder: &mut Builder, latest: &mut Option<usize>, transaction: usize, end: Option<Kind>) {
    let node = if end.is_some() { builder.add_node() } else { transaction };
    if let Some(latest) = *latest {
        builder.add(Kind::Rest, [latest, 0], [node, 0]);
    }
    if let Some(kind) = end {
        builder.add(kind, [transaction, 0], [node, 0]);
        *latest = Some(node);
    }
}
