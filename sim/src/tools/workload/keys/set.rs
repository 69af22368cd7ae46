//! A set: each client adds elements, each once, and at the end one read through every node says which are there. An
//! element is a key of its own, so a set is spread over a range of keys, in which shards split and from which they move
//! away.

use std::time::Duration;

use matrixkv::types::Rng;

use crate::{
    client::{Ask, asker::Asker},
    history::Function,
    knobs::{Clients, Knobs},
};

/// How the keys begin.
const PREFIX: &str = Clients::Set.prefix();

/// Clients that add.
const CLIENTS: usize = Clients::Set.count();

/// The longest pause: all are added in about fifty seconds.
pub const PAUSE_MAX: Duration = Duration::from_millis(2500);

/// Places for elements, a prime, and how far one is from the next: they come all over the range, and not in its order.
const PLACES: u64 = 101;
const STRIDE: u64 = 37;

/// Elements that each client adds. Where a few of them fill a shard, one more shard costs more than many requests.
fn elements_of_set(knobs: &Knobs) -> u64 {
    if knobs.shard_capacity <= 256 { 6 } else { 40 }
}

/// Bytes of the longest value.
const VALUE_BYTES_MAX: u64 = 100;

/// The clients that add elements.
pub fn askers(knobs: &Knobs) -> Vec<Box<dyn Asker>> {
    let adder = |client| Box::new(Adder { client, tried: 0, elements: elements_of_set(knobs) }) as Box<dyn Asker>;
    (0..CLIENTS).map(adder).collect()
}

struct Adder {
    client: usize,
    tried: u64,
    elements: u64,
}

impl Asker for Adder {
    fn next(&mut self, rng: &mut Rng) -> Option<Ask> {
        if self.tried == self.elements {
            return None;
        }
        self.tried += 1;
        let key = format!("{PREFIX}{}/{:03}", self.client, self.tried * STRIDE % PLACES);
        let (name, length) = (format!("s{}-{}", self.client, self.tried), rng.between(0, VALUE_BYTES_MAX) as usize);
        Some(Ask::new(Function::Set, key, Some(format!("{name:.<length$}"))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_element_is_added_twice() {
        let knobs = Knobs { shard_capacity: 1024, ..Knobs::draw(1) };
        let mut keys = Vec::new();
        for mut adder in askers(&knobs) {
            keys.extend(std::iter::from_fn(|| adder.next(&mut Rng::new(1)).map(|ask| ask.key)));
        }
        let all = keys.len();
        assert!(all == 80 && !keys.is_sorted());
        keys.sort();
        keys.dedup();
        assert_eq!(keys.len(), all);
    }
}
