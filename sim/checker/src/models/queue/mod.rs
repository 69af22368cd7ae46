//! Jepsen's queue: clients enqueue elements, dequeue one, or drain all that are left. Delivery is at least once and in
//! any order, as in Jepsen's total-queue.
//!
//! An element is *missing* at a drain if it was acknowledged before the drain began and was never delivered, not even
//! later. A dequeue without a response may have taken one missing element, and a drain without a response may have
//! taken all of them. For example, if 1 and 2 are enqueued, one dequeue times out and the drain is empty, then an
//! element was lost, although it is unknown which. If the drain returns 2 instead, the history is undecided.

mod fifo;
mod linearizable;

use std::collections::BTreeMap;

pub use self::linearizable::check as check_linearizable;
use super::{Call, Found};
use crate::{
    edn::{Edn, counted},
    history::{HistoryError, Outcome},
    timeline::Bar,
};

/// How many of a lost element's most recent enqueues a violation shows. The same limit applies to dequeues without a
/// response.
const CALLS_SHOWN: usize = 6;

/// The calls that concern one value. The value may be enqueued several times, and each time counts.
#[derive(Default)]
struct Element<'c> {
    enqueues: Vec<&'c Call<'c>>,
    /// The dequeues and drains that returned the value, with one entry per delivery.
    deliveries: Vec<&'c Call<'c>>,
}

type Elements<'c> = BTreeMap<&'c Edn<'c>, Element<'c>>;

impl<'c> Element<'c> {
    fn possible_enqueues(&self) -> impl Iterator<Item = &'c Call<'c>> {
        self.enqueues.iter().copied().filter(|enqueue| !enqueue.is_failed())
    }

    fn acknowledged_before(&self, place: usize) -> impl Iterator<Item = &'c Call<'c>> {
        self.enqueues.iter().copied().filter(move |enqueue| enqueue.is_done() && enqueue.ended() < place)
    }

    /// Counts the enqueues that were acknowledged before the event index `place` and have no matching delivery.
    fn missing(&self, place: usize) -> usize {
        self.acknowledged_before(place).count().saturating_sub(self.deliveries.len())
    }
}

/// Counts of anomalies that are not violations, summed over all queues.
#[derive(Default)]
pub struct Counts {
    /// Deliveries of a value beyond the number of its enqueues.
    pub duplicates: usize,
    /// Acknowledged elements that were never delivered, and after which no drain succeeded.
    pub undrained: usize,
}

impl Counts {
    /// Adds the counts for one queue.
    pub fn add<'c>(&mut self, calls: &'c [Call<'c>]) -> Result<(), HistoryError> {
        let drained_at = last_drain_done(calls).map_or(0, Call::began);
        for element in elements(calls)?.values() {
            let enqueues = element.possible_enqueues().count();
            if enqueues > 0 {
                self.duplicates += element.deliveries.len().saturating_sub(enqueues);
            }
            self.undrained += element.missing(usize::MAX) - element.missing(drained_at);
        }
        Ok(())
    }
}

/// Checks a queue that is initially empty.
pub fn check<'c>(calls: &'c [Call<'c>]) -> Result<Found, HistoryError> {
    let elements = elements(calls)?;
    if let Some(found) = impossible_delivery(&elements).or_else(|| lost(calls, &elements)) {
        return Ok(found);
    }
    // A test that attempts a drain intends to prove that nothing was lost, so do not pass it while elements are
    // missing. Jepsen's total-queue fails such a history.
    let last_drain = calls.iter().rfind(|call| call.f == "drain");
    if let Some(drain) = last_drain
        && let count @ 1.. = missing(&elements, drain.began())
    {
        let why = if drain.is_done() {
            "dequeues or drains without an answer may have taken as many"
        } else {
            "the last drain did not succeed"
        };
        return Ok(Found::Undecided(format!("{} never came out, but {why}", counted(count, "acknowledged element"))));
    }
    let has_delivery = elements.values().any(|element| !element.deliveries.is_empty());
    Ok(if has_delivery { Found::Valid } else { Found::Undecided("no element came out of the queue".into()) })
}

fn elements<'c>(calls: &'c [Call<'c>]) -> Result<Elements<'c>, HistoryError> {
    let mut elements = Elements::new();
    for call in calls {
        if call.f == "enqueue" {
            if call.request == Edn::Nil && !call.is_failed() {
                return Err(call.bad_request("an enqueue is invoked with its element"));
            }
            elements.entry(&call.request).or_default().enqueues.push(call);
        } else if call.is_done() {
            for value in delivered(call)? {
                elements.entry(value).or_default().deliveries.push(call);
            }
        }
    }
    Ok(elements)
}

/// Returns the elements that a dequeue or a drain delivered. An empty queue responds with `nil`.
fn delivered<'c>(call: &'c Call<'c>) -> Result<Vec<&'c Edn<'c>>, HistoryError> {
    match &call.response {
        Edn::Nil => Ok(Vec::new()),
        element if call.f == "dequeue" => Ok(vec![element]),
        Edn::Vector(all) => Ok(all.iter().collect()),
        Edn::Set(all) => Ok(all.iter().collect()),
        _ => Err(call.bad_response("a drain returns a list or a set of elements")),
    }
}

/// Returns the successful drain that began last.
fn last_drain_done<'c>(calls: &'c [Call<'c>]) -> Option<&'c Call<'c>> {
    calls.iter().rfind(|call| call.f == "drain" && call.is_done())
}

fn missing(elements: &Elements, place: usize) -> usize {
    elements.values().map(|element| element.missing(place)).sum()
}

/// Returns a violation for the first delivery of a value that cannot have been enqueued by then.
fn impossible_delivery(elements: &Elements) -> Option<Found> {
    let impossible = elements.iter().filter_map(|(value, element)| {
        let first = element.deliveries.iter().min_by_key(|call| call.ended())?;
        let is_possible = element.possible_enqueues().any(|enqueue| enqueue.began() < first.ended());
        (!is_possible).then_some((value, element, first))
    });
    let (value, element, call) = impossible.min_by_key(|(_, _, call)| call.ended())?;
    let (kind, why) = match element.enqueues.first() {
        None => ("unexpected element", "which no client enqueued"),
        Some(first) if first.began() > call.ended() => ("dequeue from the future", "before its enqueue began"),
        Some(_) => ("dequeue of a refused enqueue", "whose enqueue had failed"),
    };
    let sentence = format!("{} dequeued {}, {why}", call.client(), value.excerpt());
    let enqueues = element.enqueues.iter().map(|one| one.bar()).collect();
    Some(Found::violation(kind, sentence, delivery_bar(call, value), enqueues))
}

fn delivery_bar(call: &Call, value: &Edn) -> (usize, Bar) {
    let value = value.excerpt();
    call.labelled(if call.f == "drain" {
        format!("drain -> a list with {value}")
    } else {
        format!("dequeue -> {value}")
    })
}

/// Returns a violation if more elements are missing at the last drain than the calls without a response can have taken.
fn lost<'c>(calls: &'c [Call<'c>], elements: &Elements<'c>) -> Option<Found> {
    let drain = last_drain_done(calls)?;
    let unanswered: Vec<&Call> =
        calls.iter().filter(|call| call.f != "enqueue" && call.outcome == Outcome::Unknown).collect();
    let count = missing(elements, drain.began());
    if count <= unanswered.len() || unanswered.iter().any(|call| call.f == "drain") {
        return None;
    }
    let (value, element) = elements.iter().find(|(_, element)| element.missing(drain.began()) > 0)?;
    let enqueues: Vec<&Call> = element.acknowledged_before(drain.began()).collect();
    let (value, client) = (value.excerpt(), drain.client());
    let mut sentence = match (&enqueues[..], element.deliveries.len()) {
        ([enqueue], _) => {
            format!("{client} drained the queue, but {value}, which {} had enqueued, never came out", enqueue.client())
        }
        (_, times) => format!(
            "{client} drained the queue, but {value} had been enqueued {} times and came out {}",
            enqueues.len(),
            counted(times, "time")
        ),
    };
    if count > 1 {
        sentence += &format!("; {count} elements are missing in all");
    }
    if !unanswered.is_empty() {
        sentence += &format!(", and dequeues without an answer can have taken only {}", unanswered.len());
    }
    let shown = enqueues.iter().rev().take(CALLS_SHOWN).chain(unanswered.iter().rev().take(CALLS_SHOWN));
    let label = match element.deliveries.len() {
        0 => format!("drain -> a list without {value}"),
        _ => format!("drain -> {}", drain.response.excerpt()),
    };
    Some(Found::violation("lost element", sentence, drain.labelled(label), shown.map(|call| call.bar()).collect()))
}
