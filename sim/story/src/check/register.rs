//! Tracks the values that a register may have, given the outcomes of its writes. Users, settings and keys outside the
//! client history are modelled as such registers, and each response about one is checked when it arrives.

use std::time::Duration;

/// All writes of a register, in the order in which they started. The first one is the initial value.
#[derive(Clone, Debug)]
pub struct Register<T>(Vec<Write<T>>);

#[derive(Clone, Debug)]
struct Write<T> {
    value: T,
    began: Duration,
    fate: Fate,
}

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The write may take effect at any time, or never.
    Open,
    /// The write was acknowledged at this time.
    Done(Duration),
    /// The write may have taken effect, but not after this time.
    Over(Duration),
    /// The write did not take effect.
    Refused,
}

impl<T> Register<T> {
    /// Creates a register with the initial value `first`.
    pub fn new(first: T) -> Self {
        Register(vec![Write { value: first, began: Duration::ZERO, fate: Fate::Done(Duration::ZERO) }])
    }

    /// Records the start of a write, whose outcome is open. Returns the write's number.
    pub fn begin(&mut self, value: T, now: Duration) -> usize {
        self.0.push(Write { value, began: now, fate: Fate::Open });
        self.0.len() - 1
    }

    /// Records the outcome of write `number`.
    pub fn end(&mut self, number: usize, fate: Fate) {
        self.0[number].fate = fate;
    }

    /// Returns the number of the last write that was acknowledged by `at`.
    pub fn last_done(&self, at: Duration) -> usize {
        let is_done = |write: &Write<T>| matches!(write.fate, Fate::Done(done) if done <= at);
        self.0.iter().rposition(is_done).expect("the first value is done")
    }

    /// Returns the number of the last acknowledged write up to `number`.
    pub fn last_done_up_to(&self, number: usize) -> usize {
        self.0[..=number]
            .iter()
            .rposition(|write| matches!(write.fate, Fate::Done(_)))
            .expect("the first value is done")
    }

    /// Returns the values, with their write numbers, that a reader may see once it has seen write `least`.
    pub fn since_write(&self, least: usize) -> impl Iterator<Item = (usize, &T)> {
        let began = self.0[least].began;
        let is_possible = move |(number, write): &(usize, &Write<T>)| match write.fate {
            Fate::Open => true,
            Fate::Done(ended) | Fate::Over(ended) => *number >= least || ended > began,
            Fate::Refused => false,
        };
        self.0.iter().enumerate().filter(is_possible).map(|(number, write)| (number, &write.value))
    }

    /// Returns the values that a read may see if it started at `at`.
    pub fn since(&self, at: Duration) -> impl Iterator<Item = &T> {
        self.since_write(self.last_done(at)).map(|(_, value)| value)
    }

    /// Returns the values of all writes, including refused ones.
    pub fn written(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.0.iter().map(|write| &write.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_acknowledged_write_replaces_those_that_were_over_before_it() {
        let at = Duration::from_secs;
        let mut register = Register::new("first");
        let writes = [
            ("unknown", 1, Fate::Open),
            ("refused", 2, Fate::Refused),
            ("replaced", 3, Fate::Done(at(4))),
            ("concurrent", 5, Fate::Done(at(8))),
            ("last", 6, Fate::Done(at(7))),
            ("perhaps", 9, Fate::Over(at(10))),
        ];
        for (value, began, fate) in writes {
            let number = register.begin(value, at(began));
            register.end(number, fate);
        }
        let since = |second| register.since(at(second)).copied().collect::<Vec<_>>();
        assert_eq!(since(11), ["unknown", "concurrent", "last", "perhaps"]);
        assert_eq!(since(3), ["first", "unknown", "replaced", "concurrent", "last", "perhaps"]);
    }
}
