//! A number that several clients add to and read, over the Redis protocol. An add answers with the sum, so one that is
//! lost or done twice shows in the next.

use matrixkv::types::Rng;

use crate::{
    client::{Ask, asker::Asker},
    history::Function,
    knobs::Clients,
};

/// How the key begins.
const PREFIX: &str = Clients::Counter.prefix();

/// The greatest number that is added.
const ADDED_MAX: u64 = 3;

/// The clients.
pub fn askers() -> Vec<Box<dyn Asker>> {
    (0..Clients::Counter.count()).map(|_| Box::new(Adder) as Box<dyn Asker>).collect()
}

struct Adder;

impl Asker for Adder {
    fn next(&mut self, rng: &mut Rng) -> Option<Ask> {
        let number = rng.between(0, ADDED_MAX);
        let (f, value) = if number == 0 { (Function::Get, None) } else { (Function::Add, Some(number.to_string())) };
        Some(Ask::new(f, format!("{PREFIX}0"), value))
    }
}
