//! A number that several clients add to and read, over the Redis protocol. An add answers with the sum, so one that is
//! lost or done twice shows in the next.

use matrixkv::types::Rng;

use super::{
    Asker,
    client::{Ask, Observed},
};
use crate::{history::Function, knobs::Workload};

/// How the key begins.
pub const PREFIX: &str = "counter/";

/// The greatest number that is added.
const ADDED_MAX: u64 = 3;

/// The clients.
pub fn askers() -> Vec<Box<dyn Asker>> {
    (0..Workload::Counter.clients()).map(|_| Box::new(Adder) as Box<dyn Asker>).collect()
}

struct Adder;

impl Asker for Adder {
    fn next(&mut self, rng: &mut Rng) -> Option<Ask> {
        let number = rng.between(0, ADDED_MAX);
        let (f, value) = if number == 0 { (Function::Get, None) } else { (Function::Add, Some(number.to_string())) };
        Some(Ask::new(f, format!("{PREFIX}0"), value))
    }

    fn on_answer(&mut self, _ask: &Ask, _answered: &Observed) {}
}
