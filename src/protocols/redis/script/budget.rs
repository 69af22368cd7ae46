//! The resource limits shared by the scripts of one transaction.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use matrixkv_base::types::{Instant, Rng};
use matrixkv_node::gateway::Gateway;

/// The maximum amount of work that the Lua scripts of one transaction may do, in steps. Lua instructions and the work
/// done in library functions both count as steps.
const STEPS_MAX: u64 = 20_000_000;
/// The time limit for the scripts of a transaction. Counting steps is not enough, since one instruction may copy or
/// compare megabytes.
const SCRIPT_RUN_TIME_MAX: Duration = Duration::from_secs(1);
/// The maximum size of a Lua state in bytes, however much memory the node has.
const LUA_MEMORY_BYTES_MAX: usize = 64 << 20;

/// The steps, time and memory that the scripts of a transaction may still use.
pub struct ScriptBudget {
    steps_left: Cell<u64>,
    now: Box<dyn Fn() -> Instant>,
    deadline: Instant,
    pub memory_max: usize,
    pub rng: RefCell<Rng>,
    /// The reason why the transaction has been aborted, if it has.
    abort_reason: RefCell<Option<String>>,
}

impl ScriptBudget {
    /// Creates a full budget, whose time limit starts now.
    pub fn new(gateway: &Gateway, rng: Rng) -> ScriptBudget {
        let env = gateway.env.clone();
        ScriptBudget {
            steps_left: Cell::new(STEPS_MAX),
            deadline: env.now() + SCRIPT_RUN_TIME_MAX,
            now: Box::new(move || env.now()),
            memory_max: gateway.resource_pools.response_bytes.size().min(LUA_MEMORY_BYTES_MAX),
            rng: RefCell::new(rng),
            abort_reason: RefCell::new(None),
        }
    }

    /// Consumes `steps` steps. Once any limit has been exceeded, this and all later calls fail.
    pub fn consume_steps(&self, steps: u64) -> mlua::Result<()> {
        let Some(left) = self.steps_left.get().checked_sub(steps) else {
            return Err(self.abort(format!("the script takes more than {STEPS_MAX} instructions")));
        };
        self.steps_left.set(left);
        if self.abort_reason.borrow().is_some() || (self.now)() > self.deadline {
            return Err(self.abort(format!("the script takes more than {SCRIPT_RUN_TIME_MAX:?}")));
        }
        Ok(())
    }

    /// Aborts the transaction, and returns the Lua error that terminates the script. Only the first reason is kept.
    pub fn abort(&self, reason: String) -> mlua::Error {
        self.abort_reason.borrow_mut().get_or_insert(reason);
        mlua::Error::runtime("the script was aborted")
    }

    pub fn abort_out_of_memory(&self) -> mlua::Error {
        self.abort(format!("the script takes more than {} bytes of memory", self.memory_max))
    }

    /// Returns the reason why the transaction has been aborted, if it has.
    pub fn abort_reason(&self) -> Option<String> {
        self.abort_reason.borrow().clone()
    }
}
