//! Derives the dependencies between transactions on registers.
//!
//! A read of a register identifies its writer, but not the order of the writes. This module infers the orders that
//! follow from a few transactions, however far apart they are in the history. `windows` infers more among nearby
//! transactions. Each inference holds under snapshot isolation, and therefore also under serializability.

use super::{
    builder::{Builder, Readers, Version},
    graph::Kind,
    rule::{Rule, Shape},
};
use crate::hash::{HashMap, HashSet};
use crate::{
    history::Outcome,
    transactions::{
        consistency::Timing,
        transaction::Transaction,
        versions::{Key, Versions},
    },
};

/// The indexes of two versions of a key, the older first.
type Pair = [usize; 2];

/// Adds the edges that matter to `rule`, and returns the versions whose order matters to it, sorted by key.
pub fn add(builder: &mut Builder, versions: &Versions<'_>, rule: Rule) -> Vec<Version> {
    for (key, read) in versions.reads() {
        let write = key.source(read).filter(|write| versions.happened[write.transaction]);
        write.iter().for_each(|write| builder.add(Kind::WriteRead, write.place(), read.place()));
    }
    // Without read-write edges, the writes may have any order that the other edges allow, so there is nothing to infer.
    if rule.shape < Shape::Apart {
        return Vec::new();
    }
    let mut all = Vec::new();
    for (place, key) in versions.keys.iter().enumerate() {
        add_versions(builder, &mut all, place, key, &versions.happened);
    }
    let transactions = &versions.history.transactions;
    let uses = uses(&all, transactions.len());
    let mut pairs = by_reads(&all, &uses);
    match rule.timing {
        Timing::Free => {}
        Timing::Process => pairs.extend(by_process(transactions, &uses)),
        Timing::RealTime => pairs.extend(by_real_time(transactions, &all)),
    }
    builder.add_orders(&all, pairs);
    all
}

/// Adds the versions of a key to `all`. The initial value is older than each of them.
fn add_versions(builder: &mut Builder, all: &mut Vec<Version>, place: usize, key: &Key<'_>, happened: &[bool]) {
    let start = all.len();
    let writes = key.writes.iter().filter(|write| write.next.is_none() && happened[write.transaction]);
    all.extend(writes.map(|write| Version { key: place, write: *write, readers: Readers::default() }));
    let own = &mut all[start..];
    let mut initial = Readers::default();
    for read in key.reads.iter().filter(|read| read.is_first) {
        let version = key.source(read).map(|write| {
            let version = own.binary_search_by_key(&write.transaction, |version| version.write.transaction);
            version.expect("a read of a failed transaction is found before")
        });
        builder.add_reader(version.map_or(&mut initial, |version| &mut own[version].readers), read);
    }
    own.iter().for_each(|version| builder.add_overwrite(&initial, &version.write));
}

/// The versions of one key that a transaction read and wrote. A read of the initial value does not count.
#[derive(Clone, Copy)]
struct Use {
    key: usize,
    read: Option<usize>,
    written: Option<usize>,
}

/// Returns the `Use` entries of each transaction, sorted by key.
fn uses(all: &[Version], transactions: usize) -> Vec<Vec<Use>> {
    let mut uses: Vec<Vec<Use>> = vec![Vec::new(); transactions];
    for (place, Version { key, write, readers }) in all.iter().enumerate() {
        for transaction in readers.transactions.iter().chain([&write.transaction]) {
            let own = &mut uses[*transaction];
            if own.last().is_none_or(|last| last.key != *key) {
                own.push(Use { key: *key, read: None, written: None });
            }
            let last = own.last_mut().expect("it was just added");
            *(if *transaction == write.transaction { &mut last.written } else { &mut last.read }) = Some(place);
        }
    }
    uses
}

/// Infers version orders from reads. A transaction that read one write of another saw all of that transaction's writes.
/// So for each key that the other wrote, it reads that version or a newer one, and writes a newer one.
fn by_reads(all: &[Version], uses: &[Vec<Use>]) -> Vec<Pair> {
    let mut pairs = Vec::new();
    for own in uses {
        let mut writers: Vec<usize> = own.iter().filter_map(|one| Some(all[one.read?].write.transaction)).collect();
        writers.sort_unstable();
        writers.dedup();
        for (own, other) in writers.iter().flat_map(|writer| common_keys(own, &uses[*writer])) {
            let Some(older) = other.written else { continue };
            pairs.extend(own.read.filter(|read| *read != older).or(own.written).map(|newer| [older, newer]));
        }
    }
    pairs
}

/// Returns the uses of the keys that are in both lists. Iterates over the shorter list, so that one huge transaction
/// does not slow down every comparison with it.
fn common_keys<'u>(one: &'u [Use], other: &'u [Use]) -> impl Iterator<Item = (Use, Use)> + 'u {
    let find = |uses: &[Use], key| uses.binary_search_by_key(&key, |one| one.key).ok().map(|place| uses[place]);
    let shorter = if one.len() < other.len() { one } else { other };
    shorter.iter().filter_map(move |Use { key, .. }| find(one, *key).zip(find(other, *key)))
}

/// Infers version orders from each client's own order: a client sees the versions of a key from older to newer. If it
/// returns to a version that it has already seen, the earlier pairs already form a cycle.
fn by_process(transactions: &[Transaction], uses: &[Vec<Use>]) -> Vec<Pair> {
    let mut pairs = Vec::new();
    let mut latest = HashMap::default();
    let mut met = HashSet::default();
    for (Transaction { process, outcome, .. }, uses) in transactions.iter().zip(uses) {
        for (key, version) in
            uses.iter().flat_map(|one| one.read.into_iter().chain(one.written).map(|at| (one.key, at)))
        {
            if met.contains(&(process, version)) {
                continue;
            }
            pairs.extend(latest.get(&(process, key)).map(|older| [*older, version]));
            if *outcome == Outcome::Done {
                met.insert((process, version));
                latest.insert((process, key), version);
            }
        }
    }
    pairs
}

/// Real-time bounds on when a version was current.
struct Zone {
    version: usize,
    /// The earliest end of the version's writer or of a reader. The version had been written by then.
    written_by: usize,
    /// The latest start of the version's writer or of a reader. The version was not overwritten before then.
    current_at: usize,
}

/// Infers version orders from real time: version A is older than B if B was still current after A had been written.
/// The number of such pairs is quadratic, so each version is compared only with the nearest ones that were
/// current for a whole interval. This is enough to find every stale read.
fn by_real_time(transactions: &[Transaction], all: &[Version]) -> Vec<Pair> {
    let zone = |(version, Version { write, readers, .. }): (usize, &Version)| {
        let users = readers.transactions.iter().chain([&write.transaction]).map(|place| &transactions[*place]);
        let written_by = users.clone().filter_map(|one| one.ended).min().unwrap_or(usize::MAX);
        Zone { version, written_by, current_at: users.map(|one| one.began).max().unwrap_or(0) }
    };
    let mut zones: Vec<Zone> = all.iter().enumerate().map(zone).collect();
    let mut pairs = Vec::new();
    for zones in zones.chunk_by_mut(|one, other| all[one.version].key == all[other.version].key) {
        zones.sort_by_key(|zone| zone.written_by);
        let mut spans: Vec<&Zone> = Vec::new();
        let mut since_span = 0;
        for (place, zone) in zones.iter().enumerate() {
            let earlier = &spans[..spans.partition_point(|span| span.written_by < zone.current_at)];
            pairs.extend(earlier.last().map(|span| [span.version, zone.version]));
            if zone.written_by < zone.current_at {
                pairs.extend(zones[since_span..place].iter().map(|older| [older.version, zone.version]));
                spans.push(zone);
                since_span = place + 1;
            }
        }
    }
    pairs
}
