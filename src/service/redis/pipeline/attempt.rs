//! Makes one attempt to execute a group of pipelined commands.

use bytes::Bytes;

use super::{
    plan::{Plan, REPLIES_BYTES_MAX, keys_to_read},
    stretch::{Pipelined, Rewrites},
};
use crate::{
    budget::Share,
    env::Env,
    error::{Cause, Error},
    planted,
    probe::probe,
    redis::{
        batch::{Batch, FREE_BYTES, Halt, Held},
        draft::{OnKeys, is_read},
        on_key::OnKey,
        pace::Stretch,
    },
    txn::Looked,
};

/// The outcome of one attempt to execute a group of pipelined commands.
pub(super) struct Tried {
    pub stretch: Stretch,
    /// The results of a prefix of the group's commands. The remaining commands had no effect, and will be retried.
    pub results: Vec<Result<Held, Error>>,
}

impl Tried {
    /// Returns whether a single command, running concurrently with other lanes, could not reserve memory for its reply.
    pub fn lacks_memory(&self) -> bool {
        self.stretch.commands == 1 && self.results.is_empty()
    }
}

impl<E: Env> Batch<E> {
    /// Chooses the next command group of `lane`, and attempts it once.
    pub(super) async fn try_next(&self, lane: &[&Pipelined<'_>]) -> Tried {
        let stretch = Stretch::choose(lane, &self.pace, Rewrites::of(&self.front), self.clock());
        let commands = &lane[..stretch.commands];
        if let [command] = commands {
            return Tried { stretch, results: Vec::from_iter(self.run_alone(command.on_keys).await) };
        }
        let results = match Box::pin(self.run_together(commands, stretch)).await {
            Ok(None) => Vec::from_iter(self.run_alone(commands[0].on_keys).await),
            Ok(Some(replies)) => replies.into_iter().map(Ok).collect(),
            Err(Halt::Lacks(_)) => Vec::new(),
            Err(Halt::Failed(failure)) => self.results_of_failure(commands, stretch, &failure),
        };
        probe!(Transactions, results.len() < commands.len(), "a stretch of a pipeline is tried again, shorter");
        Tried { stretch, results }
    }

    /// Runs one command by itself. Returns `None` if it lacks memory for its reply while other lanes are running. It
    /// must not wait in that case, since those lanes keep the memory of their replies.
    async fn run_alone(&self, command: &OnKeys) -> Option<Result<Held, Error>> {
        if self.running == 1 {
            return Some(self.with_memory(|| self.on_keys(command)).await);
        }
        match self.on_keys(command).await {
            Ok(held) => Some(Ok(held)),
            Err(Halt::Failed(failure)) => Some(Err(failure)),
            Err(Halt::Lacks(_)) => None,
        }
    }

    /// Returns the errors for those commands of a failed command group that cannot be retried.
    fn results_of_failure(
        &self,
        commands: &[&Pipelined],
        stretch: Stretch,
        failure: &Error,
    ) -> Vec<Result<Held, Error>> {
        if failure.is_unknown() || self.is_late() {
            let own_failure = |command: &&Pipelined| {
                Err(if is_read(command.on_keys) { failure.clone().without_effect() } else { failure.clone() })
            };
            return commands.iter().map(own_failure).collect();
        }
        // Do not retry after a full disk: the write has already waited for space, and a second wait would use up its
        // timeout.
        let is_disk_full = stretch.is_one_shard && matches!(failure.cause(), Cause::DiskFull { .. });
        let needs_space = commands[0].is_plain && commands[0].on_keys.0[0].1 != OnKey::Remove;
        if is_disk_full && needs_space { vec![Err(failure.clone())] } else { Vec::new() }
    }

    /// Runs a prefix of `commands` atomically, and returns their replies. Returns `None` if the first command has to
    /// run alone, for example to wait for a lock.
    async fn run_together(&self, commands: &[&Pipelined<'_>], stretch: Stretch) -> Result<Option<Vec<Held>>, Halt> {
        let _in_flight = self.admit(commands.iter().all(|command| is_read(command.on_keys))).await?;
        let keys = keys_to_read(commands);
        let Looked { seen, is_one_moment } = self.look(&keys).await?;
        let mut plan = Plan::new(commands, &keys, seen, self.clock(), self.front.limits.value_bytes_max);
        if plan.commands() == 0 {
            return Ok(None);
        }
        let mut memory = Share::default();
        self.count(&mut memory, plan.reply_bytes)?;

        let mut results = Vec::new();
        let done = if let Some(program) = plan.take_program() {
            let mut values = Share::default();
            let grown_bytes = plan.grown_bytes.saturating_sub(FREE_BYTES / self.running);
            self.front.budget.requests.resize(&mut values, grown_bytes).map_err(Error::from)?;
            let is_conditional = !program.conditions.is_empty();
            results = self.in_time(false, self.front.write_once(program, stretch.is_stepwise())).await?;
            let is_done = !results.is_empty();
            probe!(Transactions, is_done && !stretch.is_one_shard, "a stretch of a pipeline writes to several shards");
            probe!(Transactions, is_done && stretch.is_stepwise(), "a stretch of a pipeline writes a key twice");
            probe!(Transactions, is_done && is_conditional, "a stretch of a pipeline writes after it has read");
            plan.commands_within(results.len())
        } else if is_one_moment {
            plan.commands()
        } else {
            self.confirm_reads(commands, &plan, keys).await?
        };

        let mut replies = Vec::from_iter(plan.into_replies(&commands[..done], results).into_iter().map(Held::from));
        if let Some(last) = replies.last_mut() {
            last.memory = memory;
        }
        Ok(Some(replies))
    }

    /// Validates a read-only plan by reading its keys again. Returns the number of leading commands whose keys are
    /// unchanged, and which therefore took effect atomically between the two reads.
    async fn confirm_reads(
        &self,
        commands: &[&Pipelined<'_>],
        plan: &Plan,
        mut keys: Vec<(Bytes, bool)>,
    ) -> Result<usize, Halt> {
        planted!(PipelineReadsOnce, return Ok(plan.commands()));
        for (_, needs_value) in &mut keys {
            *needs_value = false;
        }
        let unchanged = plan.commands_unchanged_in(&self.look(&keys).await?.seen);
        probe!(Transactions, unchanged < plan.commands(), "a key of a pipeline changes between its two reads");
        // If the first command reads only one key, its result is valid by itself even if that key has changed since.
        Ok(if commands[0].on_keys.0.len() == 1 { unchanged.max(1) } else { unchanged })
    }

    async fn look(&self, keys: &[(Bytes, bool)]) -> Result<Looked, Halt> {
        if keys.is_empty() {
            return Ok(Looked { seen: Vec::new(), is_one_moment: true });
        }
        self.in_time(true, self.front.look_once(keys, REPLIES_BYTES_MAX.get())).await
    }
}
