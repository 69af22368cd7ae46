//! Jepsen's sets: clients add elements and read the whole set. `set` checks the last read, and `set-full` checks every
//! read.
//!
//! An element is *known* once its add is acknowledged, or a read that contains it ends. It is *lost* if the last read
//! began after that and lacks it, and *stale* if an earlier read did. Eventual consistency allows stale elements, but a
//! read that the test marked as final must contain every acknowledged element.

use std::collections::{BTreeMap, BTreeSet};

use super::{Call, Found};
use crate::{edn::Edn, history::HistoryError, timeline::Bar};

/// Which reads are checked, and how strictly.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reads {
    /// Only the [`final_reads`].
    Last,
    /// All reads, but only the last one and those marked as final must be complete.
    All,
    /// All reads, and a linearization of the adds and reads must explain them.
    Linearizable,
}

/// The history of one element.
struct Element<'c> {
    adds: Vec<&'c Call<'c>>,
    /// The earliest invocation of an add that did not fail.
    possible: usize,
    /// The call whose completion first made the element known.
    known: Option<&'c Call<'c>>,
}

impl<'c> Element<'c> {
    fn learn(&mut self, call: &'c Call<'c>) {
        if self.known.is_none_or(|known| call.ended() < known.ended()) {
            self.known = Some(call);
        }
    }

    /// Returns whether `count` occurrences of the element in `read` are more than its adds can explain. Broadcasts are
    /// exempt, because they may deliver a message twice.
    fn is_duplicated(&self, count: usize, read: &Call) -> bool {
        let possible = self.adds.iter().filter(|add| !add.is_failed() && add.began() < read.ended());
        count > 1 && self.adds[0].f == "add" && possible.take(count).count() < count
    }

    fn is_known_before(&self, read: &Call) -> bool {
        self.known.is_some_and(|known| known.ended() < read.began())
    }
}

type Elements<'c> = BTreeMap<&'c Edn<'c>, Element<'c>>;

/// Checks a set. Adds to `stale` the number of reads that lack a known element but are allowed to.
pub fn check<'c>(calls: &'c [Call<'c>], which: Reads, stale: &mut usize) -> Result<Found, HistoryError> {
    if let Some(add) = calls.iter().find(|call| !call.is_read() && !call.is_failed() && call.request == Edn::Nil) {
        return Err(add.bad_request("an add to a set is invoked with its element"));
    }
    let mut elements = added(calls);
    let reads = match which {
        Reads::Last => final_reads(calls),
        _ => calls.iter().filter(|call| call.is_read() && call.is_done()).collect(),
    };
    let Some(last) = reads.last() else { return Ok(Found::Undecided("no read of the set succeeded".into())) };
    for read in &reads {
        if let Some(found) = observe(read, &mut elements, which)? {
            return Ok(found);
        }
    }
    if let Some(found) = missing(last, &elements, "lost element")? {
        return Ok(found);
    }
    let acknowledged = added(calls);
    for read in reads.iter().filter(|read| read.is_final) {
        if let Some(found) = missing(read, &acknowledged, "lost element")? {
            return Ok(found);
        }
    }
    let mut known: Vec<usize> = elements.values().filter_map(|element| Some(element.known?.ended())).collect();
    known.sort_unstable();
    for read in &reads {
        let had = BTreeSet::from_iter(members(read)?).into_iter().filter(|one| elements[one].is_known_before(read));
        if had.count() == known.partition_point(|since| *since < read.began()) {
            continue;
        }
        if which == Reads::Linearizable {
            return Ok(missing(read, &elements, "stale read")?.expect("the read lacks an element"));
        }
        *stale += usize::from(which == Reads::All);
    }
    if which == Reads::Linearizable
        && let Some(found) = disorder(&reads, &acknowledged)?
    {
        return Ok(found);
    }
    let shows_nothing = members(last)?.is_empty();
    Ok(if shows_nothing { Found::Undecided("no read came after an add that succeeded".into()) } else { Found::Valid })
}

/// Returns the reads marked as final, the read that began last and the read that ended last, in invocation order.
pub fn final_reads<'c>(calls: &'c [Call<'c>]) -> Vec<&'c Call<'c>> {
    let mut reads: Vec<&Call> = calls.iter().filter(|call| call.is_read() && call.is_done()).collect();
    let began_last = reads.last().map(|read| read.began());
    let ended_last = reads.iter().map(|read| read.ended()).max();
    reads.retain(|read| read.is_final || Some(read.began()) == began_last || Some(read.ended()) == ended_last);
    reads
}

/// Returns a violation if the reads are not linearizable even though none is stale.
///
/// The set only grows, so of any two reads one must be a superset of the other. Also, a read that contains an element
/// must contain every element acknowledged before that element's add began. Together with the other checks, these two
/// conditions guarantee that a linearization exists.
fn disorder<'c>(reads: &[&'c Call<'c>], acknowledged: &Elements<'c>) -> Result<Option<Found>, HistoryError> {
    let mut by_size = Vec::new();
    for read in reads {
        by_size.push((*read, BTreeSet::from_iter(members(read)?)));
    }
    by_size.sort_by_key(|(_, had)| had.len());
    for [(smaller, few), (larger, many)] in by_size.array_windows() {
        if let (Some(one), Some(other)) = (few.difference(many).next(), many.difference(few).next()) {
            let (reader, rival) = (smaller.client(), larger.client());
            let sentence = format!(
                "{reader} read the set with {} and without {}, and {rival} read the opposite",
                one.excerpt(),
                other.excerpt()
            );
            let shown = vec![bar(larger, "with", other)];
            return Ok(Some(Found::violation("reads that disagree", sentence, bar(smaller, "with", one), shown)));
        }
    }
    let mut by_end: Vec<_> = acknowledged.iter().filter_map(|(one, element)| Some((*one, element.known?))).collect();
    by_end.sort_unstable_by_key(|(_, add)| add.ended());
    let mut by_end = by_end.into_iter().peekable();
    for (read, had) in &by_size {
        // Each read is a superset of the previous one, so elements that were already found need no second check.
        while by_end.next_if(|(one, _)| had.contains(one)).is_some() {}
        let Some((lacking, add)) = by_end.peek() else { break };
        if let Some(later) = had.iter().find(|one| acknowledged[*one].possible > add.ended()) {
            let sentence = format!(
                "{} read the set with {} and without {}, which {} had added first",
                read.client(),
                later.excerpt(),
                lacking.excerpt(),
                add.client()
            );
            let shown = acknowledged[later].adds.iter().chain([add]).map(|add| add.bar()).collect();
            return Ok(Some(Found::violation("adds out of order", sentence, bar(read, "without", lacking), shown)));
        }
    }
    Ok(None)
}

fn added<'c>(calls: &'c [Call<'c>]) -> Elements<'c> {
    let mut elements = Elements::new();
    for add in calls.iter().filter(|call| !call.is_read()) {
        let element =
            elements.entry(&add.request).or_insert(Element { adds: vec![], possible: usize::MAX, known: None });
        element.adds.push(add);
        if !add.is_failed() {
            element.possible = element.possible.min(add.began());
        }
        if add.is_done() {
            element.learn(add);
        }
    }
    elements
}

/// Parses the elements that a read returned. A missing set reads as `nil`.
fn members<'c>(read: &'c Call<'c>) -> Result<Vec<&'c Edn<'c>>, HistoryError> {
    match &read.response {
        Edn::Nil => Ok(Vec::new()),
        Edn::Vector(all) => Ok(all.iter().collect()),
        Edn::Set(all) => Ok(all.iter().collect()),
        _ => Err(read.bad_response("the read of a set returns a set or a list")),
    }
}

/// Marks the elements of `read` as known. Returns a violation if one of them cannot be in the set.
fn observe<'c>(read: &'c Call<'c>, elements: &mut Elements<'c>, which: Reads) -> Result<Option<Found>, HistoryError> {
    let mut counts = BTreeMap::new();
    members(read)?.into_iter().for_each(|member| *counts.entry(member).or_insert(0) += 1);
    for (member, count) in counts {
        let (kind, why) = match elements.get_mut(member) {
            None => ("unexpected element", "which no client added"),
            Some(Element { adds, .. }) if adds[0].began() > read.ended() => {
                ("read from the future", "before its add began")
            }
            Some(element) if element.possible > read.ended() => ("read of a refused add", "whose add had failed"),
            Some(element) if which != Reads::Last && element.is_duplicated(count, read) => {
                ("duplicate element", "more often than it had been added")
            }
            Some(element) => {
                element.learn(read);
                continue;
            }
        };
        let sentence = format!("{} read {}, {why}", read.client(), member.excerpt());
        let adds = elements.get(member).into_iter().flat_map(|element| &element.adds).map(|add| add.bar());
        return Ok(Some(Found::violation(kind, sentence, bar(read, "with", member), adds.collect())));
    }
    Ok(None)
}

/// Returns a violation if `read` lacks an element that was known before it began.
fn missing<'c>(read: &'c Call<'c>, elements: &Elements<'c>, kind: &'static str) -> Result<Option<Found>, HistoryError> {
    let had = BTreeSet::from_iter(members(read)?);
    let mut missing = elements.iter().filter(|(one, element)| element.is_known_before(read) && !had.contains(*one));
    let Some((member, Element { known: Some(known), adds, .. })) = missing.next() else { return Ok(None) };
    let (verb, shown) = if known.is_read() { ("read", bar(known, "with", member)) } else { ("added", known.bar()) };
    let more = match missing.count() {
        0 => String::new(),
        1 => "; 1 more is missing".into(),
        more => format!("; {more} more are missing"),
    };
    let (reader, member_text) = (read.client(), member.excerpt());
    let sentence = format!("{reader} read the set without {member_text}, which {} had {verb}{more}", known.client());
    Ok(Some(Found::violation(kind, sentence, bar(read, "without", member), vec![adds[0].bar(), shown])))
}

fn bar(read: &Call, with: &str, member: &Edn) -> (usize, Bar) {
    read.labelled(format!("read -> a set {with} {}", member.excerpt()))
}
