//! Checks what a linearizable queue guarantees beyond at-least-once delivery: each element is delivered once, and the
//! queue appears empty only when it is.

use super::{CALLS_SHOWN, Elements, fifo};
use crate::{
    edn::{Edn, counted},
    history::{HistoryError, Outcome},
    linear::Budget,
    models::{Call, Found, order::Order},
};

/// Like [`super::check`], but passes the history only if a FIFO queue with exactly-once delivery could have produced
/// it.
pub fn check<'c>(calls: &'c [Call<'c>], budget: Budget) -> Result<Found, HistoryError> {
    let at_least_once = super::check(calls)?;
    if matches!(at_least_once, Found::Violation(_)) {
        return Ok(at_least_once);
    }
    let elements = &super::elements(calls)?;
    if let Some(found) = duplicate(elements).or_else(|| missed(calls, elements)) {
        return Ok(found);
    }
    if !matches!(at_least_once, Found::Valid) {
        return Ok(at_least_once);
    }
    Ok(match fifo::order(calls, elements, budget)? {
        Order::Found => Found::Valid,
        Order::Impossible(_) => Found::Undecided(
            "no FIFO queue gives these answers, and the history does not say which order the queue promises".into(),
        ),
        Order::Spent(spent) => Found::Undecided(format!("the search for an order ran out of {spent}")),
    })
}

/// Returns a violation for the first delivery that has no enqueue left to match it.
fn duplicate(elements: &Elements) -> Option<Found> {
    let duplicates = elements.iter().filter_map(|(value, element)| {
        let enqueues: Vec<&Call> = element.possible_enqueues().collect();
        let mut deliveries = element.deliveries.clone();
        deliveries.sort_unstable_by_key(|call| call.ended());
        let lacks_enqueue =
            |index: &usize| enqueues.get(*index).is_none_or(|it| it.began() > deliveries[*index].ended());
        let index = (0..deliveries.len()).find(lacks_enqueue)?;
        deliveries.truncate(index + 1);
        Some((value, enqueues, deliveries))
    });
    let (value, mut enqueues, deliveries) = duplicates.min_by_key(|(_, _, all)| all.last().map(|call| call.ended()))?;
    let wrong = deliveries.last()?;
    enqueues.retain(|enqueue| enqueue.began() < wrong.ended());
    let sentence = format!(
        "{} dequeued {}, so it came out {}, but had been enqueued only {}",
        wrong.client(),
        value.excerpt(),
        counted(deliveries.len(), "time"),
        counted(enqueues.len(), "time")
    );
    let enqueues = enqueues.iter().rev().take(CALLS_SHOWN).map(|call| call.bar());
    let shown = enqueues.chain(deliveries.iter().rev().take(CALLS_SHOWN).map(|call| super::delivery_bar(call, value)));
    Some(Found::violation("duplicate delivery", sentence, super::delivery_bar(wrong, value), shown.collect()))
}

/// Returns a violation for the first drain or empty dequeue that missed an element that was in the queue for the whole
/// call.
fn missed<'c>(calls: &'c [Call<'c>], elements: &Elements<'c>) -> Option<Found> {
    let unanswered = calls.iter().find(|call| call.f != "enqueue" && call.outcome == Outcome::Unknown);
    let unanswered = unanswered.map_or(usize::MAX, Call::began);
    // Each element is in the queue from the end of its first enqueue until a call begins that may have taken it.
    let mut stays: Vec<(&Call, usize, &Edn)> = Vec::new();
    for (value, element) in elements {
        let Some(enqueue) = element.acknowledged_before(usize::MAX).min_by_key(|call| call.ended()) else { continue };
        let until = match element.deliveries.iter().map(|call| call.began()).min() {
            Some(delivery) if element.enqueues.len() == 1 => delivery,
            delivery => delivery.unwrap_or(usize::MAX).min(unanswered),
        };
        stays.push((enqueue, until, value));
    }
    stays.sort_unstable_by_key(|(enqueue, ..)| enqueue.ended());
    let mut stays = stays.into_iter().peekable();
    let mut longest = None;
    let finds_end = |call: &&Call| call.f == "drain" || call.f == "dequeue" && call.response == Edn::Nil;
    for call in calls.iter().filter(|call| call.is_done()).filter(finds_end) {
        while let Some(stay) = stays.next_if(|(enqueue, ..)| enqueue.ended() < call.began()) {
            longest = longest.into_iter().chain([stay]).max_by_key(|(_, until, _)| *until);
        }
        if let Some((enqueue, until, value)) = longest
            && until > call.ended()
        {
            let (what, label) = match &call.f[..] {
                "drain" => ("drained the queue", format!("drain -> a list without {}", value.excerpt())),
                _ => ("found the queue empty", "dequeue -> nil".into()),
            };
            let (client, text, owner) = (call.client(), value.excerpt(), enqueue.client());
            let sentence = format!("{client} {what}, but {text}, which {owner} had enqueued, had not come out");
            let later = elements[value].deliveries.iter().take(1).map(|call| super::delivery_bar(call, value));
            let shown = later.chain([enqueue.bar()]).collect();
            return Some(Found::violation("missed element", sentence, call.labelled(label), shown));
        }
    }
    None
}
