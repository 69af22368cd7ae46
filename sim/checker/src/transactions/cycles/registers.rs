//! The dependencies of transactions on registers.
//!
//! A read of a register shows its writer, but not the order of the writes. This module infers the orders that follow
//! from a few transactions, however far apart those are; `windows` finds more among neighbours. Each inference holds
//! under snapshot isolation, and so under serializability.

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

/// Two versions of a key by their places, the older first.
type Pair = [usize; 2];

/// Adds the edges that matter to `rule`, and returns the versions whose order matters to it, sorted by key.
pub fn add(builder: &mut Builder, versions: &Versions<'_>, rule: Rule) -> Vec<Version> {
    for (key, read) in versions.reads() {
        let write = key.source(read).filter(|write| versions.happened[write.transaction]);
        write.iter().for_each(|write| builder.add(Kind::WriteRead, write.place(), read.place()));
    }
    // Without read-write edges, the writes may have happened in any order that the other edges allow.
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

/// The uses of each transaction, sorted by key.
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

/// A transaction that read one write of another saw all its writes. So in each key that the other wrote, it reads that
/// version or a newer one, and writes a newer one.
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

/// The uses of the keys that both have. The work follows the shorter list, so a huge transaction costs its partners
/// nothing.
fn common_keys<'u>(one: &'u [Use], other: &'u [Use]) -> impl Iterator<Item = (Use, Use)> + 'u {
    let find = |uses: &[Use], key| uses.binary_search_by_key(&key, |one| one.key).ok().map(|place| uses[place]);
    let shorter = if one.len() < other.len() { one } else { other };
    shorter.iter().filter_map(move |Use { key, .. }| find(one, *key).zip(find(other, *key)))
}

/// A client meets the versions of a key from the older to the newer. Where it goes back to one, the pairs so far make a
/// cycle already.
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

/// The moments that bound the life of a version.
struct Zone {
    version: usize,
    /// The first end of its writer or a reader: it had been written by then.
    written_by: usize,
    /// The last beginning of its writer or a reader: it was not overwritten before then.
    current_at: usize,
}

/// A version is older than one that was current after it had been written. That would be a pair for most two versions,
/// so each is compared only with the nearest that were current for a span of time. This finds every stale read.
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
