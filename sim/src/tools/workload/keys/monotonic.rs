//! Ascending numbers. One client writes 1, 2, 3 and so on to a key, and others read it, each through any node. No
//! reader may see an earlier number after a later one.
//!
//! A write with an unknown outcome may act at any later time, and so overwrite a newer number although the store is
//! right. So after one the writer goes on with a fresh key. A refused write never acts, so there the next number may
//! follow.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use matrixkv::types::Rng;

use crate::{
    client::{Ask, Observed, asker::Asker},
    history::Function,
    knobs::Clients,
};

/// How the keys begin.
const PREFIX: &str = Clients::Monotonic.prefix();

/// After so many writes of unknown outcome the writer has done enough.
const MONOTONIC_KEYS_MAX: usize = 12;

/// A writer and the readers.
const CLIENTS: usize = Clients::Monotonic.count();

/// How often a reader looks at a key that the writer has left, where a late write may show.
const LEFT_KEYS: f64 = 0.25;

/// The writer and the readers.
pub fn askers() -> Vec<Box<dyn Asker>> {
    let current = Arc::new(AtomicU64::new(0));
    let mut askers: Vec<Box<dyn Asker>> = vec![Box::new(Writer { current: current.clone(), number: 1 })];
    askers.extend((1..CLIENTS).map(|_| Box::new(Reader { current: current.clone() }) as Box<dyn Asker>));
    askers
}

fn key(index: u64) -> String {
    format!("{PREFIX}{index:02}")
}

struct Writer {
    /// Which key is written now.
    current: Arc<AtomicU64>,
    number: u64,
}

impl Asker for Writer {
    fn next(&mut self, _rng: &mut Rng) -> Option<Ask> {
        let index = self.current.load(Ordering::Relaxed);
        let ask = || Ask::new(Function::Set, key(index), Some(self.number.to_string()));
        (index < MONOTONIC_KEYS_MAX as u64).then(ask)
    }

    fn on_answer(&mut self, _ask: &Ask, answered: &Observed) {
        match answered {
            Observed::Done(_) | Observed::Refused | Observed::Unmet => self.number += 1,
            Observed::Unknown => {
                self.current.fetch_add(1, Ordering::Relaxed);
                self.number = 1;
            }
        }
    }
}

struct Reader {
    current: Arc<AtomicU64>,
}

impl Asker for Reader {
    fn next(&mut self, rng: &mut Rng) -> Option<Ask> {
        let current = self.current.load(Ordering::Relaxed).min(MONOTONIC_KEYS_MAX as u64 - 1);
        let index = if rng.chance(LEFT_KEYS) { rng.between(0, current) } else { current };
        Some(Ask::new(Function::Get, key(index), None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_an_unknown_write_the_key_is_left() {
        let mut askers = askers();
        let mut rng = Rng::new(1);
        let mut write = |answered: Observed| {
            let ask = askers[0].next(&mut rng).expect("it is not done yet");
            askers[0].on_answer(&ask, &answered);
            (ask.key, ask.value.unwrap_or_default())
        };
        let answered =
            [Observed::Done(None), Observed::Refused, Observed::Unknown, Observed::Done(None)].map(&mut write);
        let expected = [("00", "1"), ("00", "2"), ("00", "3"), ("01", "1")];
        assert_eq!(answered, expected.map(|(key, number)| (format!("{PREFIX}{key}"), number.to_owned())));
        (1..MONOTONIC_KEYS_MAX).for_each(|_| drop(write(Observed::Unknown)));
        assert!(askers[0].next(&mut rng).is_none() && askers[1].next(&mut rng).is_some());
    }
}
