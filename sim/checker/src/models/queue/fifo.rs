//! The sequential model of a FIFO queue, for the linearizability search. Finding a linearization proves that a correct
//! store could have produced the history. Finding none does not prove a violation, because a queue need not be FIFO,
//! and a drain need not be atomic.

use std::collections::{BTreeMap, BTreeSet};

use super::{Elements, delivered};
use crate::{
    edn::Edn,
    history::{HistoryError, Outcome},
    linear::Budget,
    models::{
        Call,
        order::{Object, Order, classes, hash, number, search},
    },
};

/// Searches for a linearization of `calls` in which elements leave the queue in the order in which they entered it.
pub fn order<'c>(calls: &'c [Call<'c>], elements: &Elements<'c>, budget: Budget) -> Result<Order, HistoryError> {
    let mut numbers = BTreeMap::new();
    let (mut judged, mut steps) = (Vec::new(), Vec::new());
    let mut exits = BTreeMap::new();
    for call in calls.iter().filter(|call| !call.is_failed()) {
        steps.push(match (&call.f[..], call.is_done()) {
            ("enqueue", false) if elements[&call.request].deliveries.is_empty() => continue,
            ("enqueue", _) => Step::Enqueue(number(&mut numbers, &call.request)),
            ("dequeue", false) => Step::TakeFirst,
            (_, false) => Step::TakeAll,
            (_, true) => {
                let is_ordered = !matches!(call.response, Edn::Set(_)) || call.f == "dequeue";
                let mut taken = Vec::new();
                for (index, value) in delivered(call)?.into_iter().enumerate() {
                    let element = number(&mut numbers, value);
                    if elements[value].possible_enqueues().count() == 1 {
                        let index = if is_ordered { index } else { 0 };
                        exits.insert(element, Exit { ended: call.ended(), index, began: call.began() });
                    }
                    taken.push(element);
                }
                if !is_ordered {
                    taken.sort_unstable();
                }
                let leaves_nothing = call.f == "drain" || taken.is_empty();
                Step::Take { taken, is_ordered, leaves_nothing }
            }
        });
        judged.push(call);
    }
    // An element that was never returned can only have been removed by a call without a response.
    let unanswered = calls.iter().find(|call| call.f != "enqueue" && call.outcome == Outcome::Unknown);
    let began = unanswered.map_or(usize::MAX, Call::began);
    for (value, element) in &numbers {
        if elements[value].deliveries.is_empty() {
            exits.insert(*element, Exit { ended: usize::MAX, index: 0, began });
        }
    }
    let classes = classes(&steps);
    let mut waiting = BTreeMap::new();
    for exit in exits.values().filter(|exit| exit.ended < usize::MAX) {
        *waiting.entry((exit.ended, exit.index)).or_default() += 1;
    }
    let mut queue = Fifo { steps, exits, waiting, entered: Vec::new(), hashes: vec![0], heads: vec![0] };
    Ok(search(&judged, &classes, &mut queue, budget))
}

/// The effect of a call. Elements are numbered.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Enqueue(usize),
    /// A successful dequeue or drain.
    Take {
        taken: Vec<usize>,
        is_ordered: bool,
        leaves_nothing: bool,
    },
    /// A dequeue without a response.
    TakeFirst,
    /// A drain without a response.
    TakeAll,
}

/// The interval in which an element left the queue.
#[derive(Clone, Copy)]
struct Exit {
    began: usize,
    ended: usize,
    /// The element's index in the response of a drain.
    index: usize,
}

struct Fifo {
    steps: Vec<Step>,
    /// The exits of the elements that were enqueued exactly once, and of those that were never returned.
    exits: BTreeMap<usize, Exit>,
    /// The number of elements not yet enqueued, grouped by the `ended` and `index` of their exit.
    waiting: BTreeMap<(usize, usize), usize>,
    /// All elements enqueued so far, including those that have left the queue.
    entered: Vec<usize>,
    /// The hash of each prefix of `entered`.
    hashes: Vec<u64>,
    /// The number of elements that have left: at first, and after each dequeue or drain.
    heads: Vec<usize>,
}

impl Fifo {
    fn head(&self) -> usize {
        self.heads[self.heads.len() - 1]
    }

    /// Enqueues `element`, or returns false if it would overtake an element that was dequeued before it. Without this
    /// check the search would notice only at the dequeue, and would try all orders of the calls in between.
    fn enqueue(&mut self, element: usize) -> bool {
        if let Some(exit) = self.exits.get(&element) {
            if let Some((&(ended, index), _)) = self.waiting.first_key_value()
                && (ended < exit.began || ended == exit.ended && index < exit.index)
            {
                return false;
            }
            let key = (exit.ended, exit.index);
            if let Some(count @ 2..) = self.waiting.remove(&key) {
                self.waiting.insert(key, count - 1);
            }
        }
        let index = self.entered.len();
        self.hashes.push(self.hashes[index] ^ hash((index, element)));
        self.entered.push(element);
        true
    }

    /// Returns whether a successful call returned `element`, in which case no call without a response can have taken
    /// it.
    fn came_out(&self, element: &usize) -> bool {
        self.exits.get(element).is_some_and(|exit| exit.ended < usize::MAX)
    }
}

impl Object for Fifo {
    fn apply(&mut self, call: usize) -> bool {
        let queued = &self.entered[self.head()..];
        let count = match &self.steps[call] {
            Step::Enqueue(element) => return self.enqueue(*element),
            Step::Take { taken, leaves_nothing: true, .. } if taken.len() != queued.len() => return false,
            Step::Take { taken, is_ordered: true, .. } if queued.starts_with(taken) => taken.len(),
            Step::Take { taken, is_ordered: false, .. } if BTreeSet::from_iter(queued).into_iter().eq(taken) => {
                taken.len()
            }
            Step::TakeFirst if queued.first().is_some_and(|first| !self.came_out(first)) => 1,
            Step::TakeAll if !queued.is_empty() && !queued.iter().any(|one| self.came_out(one)) => queued.len(),
            _ => return false,
        };
        self.heads.push(self.head() + count);
        true
    }

    fn undo(&mut self, call: usize) {
        let Step::Enqueue(element) = self.steps[call] else {
            self.heads.pop();
            return;
        };
        self.entered.pop();
        self.hashes.pop();
        if let Some(exit) = self.exits.get(&element).filter(|exit| exit.ended < usize::MAX) {
            *self.waiting.entry((exit.ended, exit.index)).or_default() += 1;
        }
    }

    fn fingerprint(&self) -> u64 {
        self.hashes[self.entered.len()] ^ self.hashes[self.head()]
    }

    fn is_observation(&self, call: usize) -> bool {
        matches!(&self.steps[call], Step::Take { taken, .. } if taken.is_empty())
    }

    /// Ranks all calls equally, because [`Self::apply`] already rejects most calls that cannot help.
    fn usefulness(&self, _call: usize, _pending: &[usize]) -> Option<u128> {
        Some(0)
    }
}
