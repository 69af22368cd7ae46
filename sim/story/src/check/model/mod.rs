//! Checks strict serializability of requests on a few keys, covering a key's whole state: value, version, TTL, watches
//! and write ids. Requests come in rounds of a few concurrent calls. Each round is checked when it ends, so a failure
//! names the first wrong response.
//!
//! The model keeps every state that the keys may have after the rounds so far. For a new round it tries each order of
//! the calls that their timing and their pipelines allow. A write without a response may take effect in any later
//! round, and a key may expire between any two calls once its TTL can have elapsed.

mod call;
mod key;
mod state;
#[cfg(test)]
mod tests;
mod time;

use std::collections::BTreeSet;

use bytes::Bytes;

use self::state::State;
pub use self::{
    call::{Action, Call, Claim, Guard, PipelineOrder, Step, Ttl, TtlIf},
    time::{FastClocks, Timing},
};
use crate::show;

/// The number of keys.
pub const KEYS: usize = 2;

/// The limit on writes without a response, since the search may have to try each order of them.
const UNKNOWN_MAX: usize = 6;

/// The limit on the positions that the search of one round visits.
const POSITIONS_MAX: usize = 20_000;

/// The number of states that a report lists.
const SHOWN_MAX: usize = 4;

/// The possible states of the keys.
#[derive(Clone, Debug)]
pub struct KeyModel {
    /// Each possible state, with a bit for every write in `unknown` that took effect on the way to it.
    states: BTreeSet<(State, u32)>,
    unknown: Vec<Call>,
    order: PipelineOrder,
}

/// The reason why the model cannot continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stuck {
    /// No order of the calls explains their responses. The string describes the failure.
    Wrong(String),
    /// Too many writes lack a response for all orders to be searched. The clients continue with other keys.
    TooManyUnknown,
}

impl KeyModel {
    /// Creates a model in which all keys are missing.
    pub fn new(order: PipelineOrder) -> Self {
        KeyModel { states: BTreeSet::from([(State::default(), 0)]), unknown: Vec::new(), order }
    }

    /// Returns the writes that may still take effect.
    pub fn unknown_writes(&self) -> &[Call] {
        &self.unknown
    }

    /// Returns whether the key in `slot` may have `value`, now or after a write that may still take effect.
    pub fn may_have(&self, slot: usize, value: &Bytes) -> bool {
        let mut pending = self.unknown.iter().flat_map(|call| &call.steps);
        pending.any(|step| matches!(&step.action, Action::Put(written, ..) if written == value))
            || self.states.iter().any(|(state, _)| state.keys[slot].value.as_ref() == Some(value))
    }

    /// Checks the calls of a round, which were all sent after the calls of earlier rounds had ended. Later rounds may
    /// retry the writes whose ids are in `copied`.
    pub fn check(&mut self, calls: Vec<Call>, copied: &[u64], timing: &Timing) -> Result<(), Stuck> {
        let (known, unknown): (Vec<_>, Vec<_>) = calls.into_iter().partition(|call| call.received.is_some());
        self.unknown.extend(unknown.into_iter().filter(Call::is_write));
        if self.unknown.len() > UNKNOWN_MAX {
            return Err(Stuck::TooManyUnknown);
        }
        let ends = self.search(&known, timing)?;
        if ends.is_empty() {
            return Err(Stuck::Wrong(self.explain(known)));
        }
        let is_named =
            |number, call: &Call| matches!(call.guard, Guard::Once(own) | Guard::Exec(Some(own)) if own == number);
        let is_needed = |number| copied.contains(&number) || self.unknown.iter().any(|call| is_named(number, call));
        let mut states = BTreeSet::new();
        for (mut state, happened) in ends {
            state.keep_only(is_needed);
            states.insert((state, happened));
        }
        self.states = without_dominated(states);
        self.forget_happened();
        Ok(())
    }

    /// Returns the states that are possible after all `known` calls.
    fn search(&self, known: &[Call], timing: &Timing) -> Result<BTreeSet<(State, u32)>, Stuck> {
        let mut open: Vec<_> = self.states.iter().map(|(state, happened)| (state.clone(), *happened, 0_u64)).collect();
        let (mut seen, mut ends) = (BTreeSet::new(), BTreeSet::new());
        while let Some(place) = open.pop() {
            if !seen.insert(place.clone()) {
                continue;
            }
            if seen.len() > POSITIONS_MAX {
                return Err(Stuck::TooManyUnknown);
            }
            let (state, happened, placed) = place;
            let left = || known.iter().enumerate().filter(|(number, _)| placed >> number & 1 == 0);
            let Some(until) = left().filter_map(|(_, call)| call.received).min() else {
                ends.insert((state, happened));
                continue;
            };
            let may_be_next = |call: &Call| !left().any(|(_, other)| other.precedes(call, self.order));
            let expired = (0..KEYS).filter_map(|slot| state.expired(slot, timing, until));
            open.extend(expired.map(|state| (state, happened, placed)));
            for (number, call) in left().filter(|(_, call)| may_be_next(call)) {
                let afters = state.after(call, timing, until);
                open.extend(afters.into_iter().map(|state| (state, happened, placed | 1 << number)));
            }
            for (number, call) in self.unknown.iter().enumerate() {
                if happened >> number & 1 == 0 && may_be_next(call) {
                    let afters = state.after(call, timing, until);
                    open.extend(afters.into_iter().map(|state| (state, happened | 1 << number, placed)));
                }
            }
        }
        Ok(ends)
    }

    /// Drops the writes without a response that have taken effect in every state.
    fn forget_happened(&mut self) {
        let everywhere = self.states.iter().fold(u32::MAX, |all, (_, happened)| all & happened);
        for number in (0..self.unknown.len()).rev().filter(|number| everywhere >> number & 1 == 1) {
            self.unknown.remove(number);
            let without = |bits: u32| bits & ((1 << number) - 1) | bits >> (number + 1) << number;
            self.states =
                std::mem::take(&mut self.states).into_iter().map(|(state, bits)| (state, without(bits))).collect();
        }
    }

    fn explain(&self, mut known: Vec<Call>) -> String {
        let states: BTreeSet<_> = self.states.iter().map(|(state, _)| state.to_string()).collect();
        let more = if states.len() > SHOWN_MAX { " or ..." } else { "" };
        let states = states.into_iter().take(SHOWN_MAX).collect::<Vec<_>>().join(" or ");
        let mut text = format!("no order explains these responses; before them the keys were {states}{more}");
        known.sort_by_key(|call| (call.sent, call.order));
        for Call { sent, received, order, text: exchange, .. } in self.unknown.iter().chain(&known) {
            let until = received.map_or("on".into(), |received| format!("to {}", show::time(received)));
            text += &format!("\n  from {} {until}, connection {}: {exchange}", show::time(*sent), order.0);
        }
        text
    }
}

/// Removes redundant states. If two paths lead to the same state, and one has applied a subset of the other's unknown
/// writes, it allows everything that the other does.
fn without_dominated(states: BTreeSet<(State, u32)>) -> BTreeSet<(State, u32)> {
    let mut kept: Vec<(State, u32)> = Vec::new();
    for (state, happened) in states {
        let mut same = kept.iter().rev().take_while(|(other, _)| *other == state);
        if !same.any(|(_, fewer)| fewer & happened == *fewer) {
            kept.push((state, happened));
        }
    }
    kept.into_iter().collect()
}
