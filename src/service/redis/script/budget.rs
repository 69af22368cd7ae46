//! The limits of the scripts of one transaction.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use crate::{
    env::Env,
    front::Front,
    types::{Instant, Rng},
};

/// Instructions of Lua, and steps of library functions.
const STEPS_MAX: u64 = 20_000_000;
/// One instruction may copy or compare megabytes, so the time is limited too.
const TIME_MAX: Duration = Duration::from_secs(1);
/// Bytes of a Lua state, however much memory there is.
const MEMORY_MAX: usize = 64 << 20;

/// The steps, the time and the memory that scripts may still use.
pub struct Budget {
    steps: Cell<u64>,
    now: Box<dyn Fn() -> Instant>,
    until: Instant,
    pub memory_max: usize,
    pub rng: RefCell<Rng>,
    /// The reason why the transaction is given up.
    end: RefCell<Option<String>>,
}

impl Budget {
    /// The time counts from now on.
    pub fn new<E: Env>(front: &Front<E>, rng: Rng) -> Budget {
        let env = front.env.clone();
        Budget {
            steps: Cell::new(STEPS_MAX),
            until: env.now() + TIME_MAX,
            now: Box::new(move || env.now()),
            memory_max: front.budget.answers.size().min(MEMORY_MAX),
            rng: RefCell::new(rng),
            end: RefCell::new(None),
        }
    }

    /// Fails from the first limit on that is passed.
    pub fn spend(&self, steps: u64) -> mlua::Result<()> {
        let Some(left) = self.steps.get().checked_sub(steps) else {
            return Err(self.give_up(format!("the script takes more than {STEPS_MAX} instructions")));
        };
        self.steps.set(left);
        if self.end.borrow().is_some() || (self.now)() > self.until {
            return Err(self.give_up(format!("the script takes more than {TIME_MAX:?}")));
        }
        Ok(())
    }

    /// Ends the transaction, and gives the error that ends the script. The first reason counts.
    pub fn give_up(&self, why: String) -> mlua::Error {
        self.end.borrow_mut().get_or_insert(why);
        mlua::Error::runtime("the script is ended")
    }

    pub fn lacks_memory(&self) -> mlua::Error {
        self.give_up(format!("the script takes more than {} bytes of memory", self.memory_max))
    }

    /// The reason why the transaction is given up, if it is.
    pub fn end(&self) -> Option<String> {
        self.end.borrow().clone()
    }
}
