//! The values that a register may have, by the outcomes of its writes. A user, a setting and a key outside of the
//! clients' history are such registers, and each answer about one is judged when it arrives.

use std::time::Duration;

/// All writes of a register, in the order in which they began. The first one is its first value.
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
    /// It may happen at any time, or never.
    Open,
    /// It was acknowledged at this time.
    Done(Duration),
    /// It may have happened, but not after this time.
    Over(Duration),
    /// It did not happen.
    Refused,
}

impl<T> Register<T> {
    /// A register that has `first`.
    pub fn new(first: T) -> Self {
        Register(vec![Write { value: first, began: Duration::ZERO, fate: Fate::Done(Duration::ZERO) }])
    }

    /// A write begins, and is open. Gives its number.
    pub fn begin(&mut self, value: T, now: Duration) -> usize {
        self.0.push(Write { value, began: now, fate: Fate::Open });
        self.0.len() - 1
    }

    /// The write `number` has its outcome.
    pub fn end(&mut self, number: usize, fate: Fate) {
        self.0[number].fate = fate;
    }

    /// The number of the last write that was acknowledged by `at`.
    pub fn last_done(&self, at: Duration) -> usize {
        let is_done = |write: &Write<T>| matches!(write.fate, Fate::Done(done) if done <= at);
        self.0.iter().rposition(is_done).expect("the first value is done")
    }

    /// The number of the last write up to `number` that was acknowledged.
    pub fn last_done_up_to(&self, number: usize) -> usize {
        self.0[..=number]
            .iter()
            .rposition(|write| matches!(write.fate, Fate::Done(_)))
            .expect("the first value is done")
    }

    /// The values, with their numbers, that a reader may see who has seen the write `least`.
    pub fn since_write(&self, least: usize) -> impl Iterator<Item = (usize, &T)> {
        let began = self.0[least].began;
        let is_possible = move |(number, write): &(usize, &Write<T>)| match write.fate {
            Fate::Open => true,
            Fate::Done(ended) | Fate::Over(ended) => *number >= least || ended > began,
            Fate::Refused => false,
        };
        self.0.iter().enumerate().filter(is_possible).map(|(number, write)| (number, &write.value))
    }

    /// The values that a read may see which began at `at`.
    pub fn since(&self, at: Duration) -> impl Iterator<Item = &T> {
        self.since_write(self.last_done(at)).map(|(_, value)| value)
    }

    /// The values of all writes, the refused ones too.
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
