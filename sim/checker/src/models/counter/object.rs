//! The sequential model of a counter, for the linearizability search.

use crate::models::order::Object;

pub struct Counter {
    steps: Vec<Step>,
    value: i128,
    can_fall: bool,
    can_rise: bool,
}

/// The effect of a call.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Step {
    pub is_read: bool,
    /// The value of a read, or the amount of an add.
    pub number: i128,
}

impl Counter {
    pub fn new(steps: Vec<Step>, initial: i128) -> Self {
        let can_fall = steps.iter().any(|step| !step.is_read && step.number < 0);
        let can_rise = steps.iter().any(|step| !step.is_read && step.number > 0);
        Self { steps, value: initial, can_fall, can_rise }
    }
}

impl Object for Counter {
    fn apply(&mut self, call: usize) -> bool {
        let step = &self.steps[call];
        if step.is_read {
            return step.number == self.value;
        }
        self.value += step.number;
        true
    }

    fn undo(&mut self, call: usize) {
        if !self.steps[call].is_read {
            self.value -= self.steps[call].number;
        }
    }

    /// Adds commute, so the placed calls decide the value.
    fn fingerprint(&self) -> u64 {
        0
    }

    fn is_observation(&self, call: usize) -> bool {
        self.steps[call].is_read
    }

    /// Ranks an add by its remaining distance to a pending read's result, if it brings the value closer to one.
    fn usefulness(&self, call: usize, pending: &[usize]) -> Option<u128> {
        let next = self.value + self.steps[call].number;
        let reads = pending.iter().map(|call| &self.steps[*call]).filter(|step| step.is_read);
        let closer = reads.filter(|read| read.number.abs_diff(next) < read.number.abs_diff(self.value));
        closer.map(|read| read.number.abs_diff(next)).min()
    }

    fn is_hopeless(&self, call: usize) -> bool {
        let Step { is_read, number } = self.steps[call];
        is_read && (number < self.value && !self.can_fall || number > self.value && !self.can_rise)
    }
}
