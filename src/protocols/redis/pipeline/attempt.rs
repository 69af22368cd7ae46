//! Makes one attempt to execute a group of pipelined commands.

use bytes::Bytes;
use matrixkv_base::{planted, probe::probe};
use matrixkv_node::{
    budget::Reservation,
    error::{Cause, Error},
    txn::ReadWithoutLocks,
};

use super::{
    group::{PipelinedCommand, RepeatedKeyWriteSupport},
    plan::{CommandGroupPlan, REPLIES_BYTES_MAX, keys_to_read},
};
use crate::{
    batch::{CommandBatch, CommandError, ReplyWithReservation, UNCHARGED_BUFFER_BYTES_MAX},
    draft::{PerKeyCommand, is_read},
    group_limits::CommandGroup,
    single_key::SingleKeyCommand,
};

/// The outcome of one attempt to execute a group of pipelined commands.
pub(super) struct CommandGroupOutcome {
    pub group: CommandGroup,
    /// The results of the first commands of the group, in order. Any commands after those had no effect, and will be
    /// retried.
    pub results: Vec<Result<ReplyWithReservation, Error>>,
}

impl CommandGroupOutcome {
    /// Returns whether the attempt ran a single command, and that command must be retried because it needs memory for
    /// its reply. A command may not reserve that memory while other commands of the pipeline run concurrently.
    pub fn lacks_memory(&self) -> bool {
        self.group.command_count == 1 && self.results.is_empty()
    }
}

impl CommandBatch {
    /// Chooses the next group of commands from `lane` (a sequence of pipelined commands that must run in order), and
    /// makes one attempt to execute it.
    pub(super) async fn try_next_command_group(&self, lane: &[&PipelinedCommand<'_>]) -> CommandGroupOutcome {
        let group = CommandGroup::longest_atomic_prefix(
            lane,
            &self.pipeline_limits,
            RepeatedKeyWriteSupport::from_cluster_version(&self.gateway),
            self.clock(),
        );
        let commands = &lane[..group.command_count];
        if let [command] = commands {
            return CommandGroupOutcome {
                group,
                results: Vec::from_iter(self.run_ungrouped_command(command.command).await),
            };
        }
        let results = match Box::pin(self.run_atomically(commands, group)).await {
            Ok(None) => Vec::from_iter(self.run_ungrouped_command(commands[0].command).await),
            Ok(Some(replies)) => replies.into_iter().map(Ok).collect(),
            Err(CommandError::NeedsMemory(_)) => Vec::new(),
            Err(CommandError::Failed(failure)) => self.errors_for_failed_group(commands, group, &failure),
        };
        probe!(Transactions, results.len() < commands.len(), "a stretch of a pipeline is tried again, shorter");
        CommandGroupOutcome { group, results }
    }

    /// Runs one command by itself. Returns `None` if there is no memory for its reply while other lanes (independent
    /// command sequences of the pipeline) are running. Waiting would not help then, since those lanes keep the memory
    /// of their replies until this command has returned.
    async fn run_ungrouped_command(&self, command: &PerKeyCommand) -> Option<Result<ReplyWithReservation, Error>> {
        if self.parallel_lane_count == 1 {
            return Some(self.retry_on_memory_shortage(|| self.run_per_key_command(command)).await);
        }
        match self.run_per_key_command(command).await {
            Ok(reply) => Some(Ok(reply)),
            Err(CommandError::Failed(failure)) => Some(Err(failure)),
            Err(CommandError::NeedsMemory(_)) => None,
        }
    }

    /// Returns the errors to report after a group of pipelined commands has failed. Commands that get no error here had
    /// no effect, and will be retried.
    fn errors_for_failed_group(
        &self,
        commands: &[&PipelinedCommand],
        group: CommandGroup,
        failure: &Error,
    ) -> Vec<Result<ReplyWithReservation, Error>> {
        if failure.is_outcome_unknown() || self.has_timed_out() {
            let own_failure = |command: &&PipelinedCommand| {
                Err(if is_read(command.command) { failure.clone().mark_not_done() } else { failure.clone() })
            };
            return commands.iter().map(own_failure).collect();
        }
        // Do not retry after a full disk: the write has already waited for space, and a second wait would use up its
        // timeout.
        let is_disk_full = group.is_one_shard && matches!(failure.cause(), Cause::DiskFull { .. });
        let needs_space = commands[0].is_plain_write && commands[0].command.0[0].1 != SingleKeyCommand::Remove;
        if is_disk_full && needs_space { vec![Err(failure.clone())] } else { Vec::new() }
    }

    /// Runs the first one or more of `commands` atomically, and returns their replies. Returns `None` if the first
    /// command has to run alone, for example to wait for a lock.
    async fn run_atomically(
        &self,
        commands: &[&PipelinedCommand<'_>],
        group: CommandGroup,
    ) -> Result<Option<Vec<ReplyWithReservation>>, CommandError> {
        let _in_flight = self.acquire_request_slot(commands.iter().all(|command| is_read(command.command))).await?;
        let keys = keys_to_read(commands);
        let ReadWithoutLocks { key_states: observed, is_atomic } = self.read_unlocked_keys(&keys).await?;
        let mut plan =
            CommandGroupPlan::new(commands, &keys, observed, self.clock(), self.gateway.limits.value_bytes_max);
        if plan.command_count() == 0 {
            return Ok(None);
        }
        let mut memory = Reservation::default();
        self.try_reserve_reply(&mut memory, plan.reply_bytes)?;

        let mut results = Vec::new();
        let done = if let Some(program) = plan.take_program() {
            let mut values = Reservation::default();
            let grown_bytes =
                plan.write_amplification_bytes.saturating_sub(UNCHARGED_BUFFER_BYTES_MAX / self.parallel_lane_count);
            self.gateway.resource_pools.request_body_bytes.resize(&mut values, grown_bytes).map_err(Error::from)?;
            let is_conditional = !program.conditions.is_empty();
            results = self
                .with_deadline(false, self.gateway.write_without_retry(program, group.runs_writes_one_by_one()))
                .await?;
            let is_done = !results.is_empty();
            probe!(Transactions, is_done && !group.is_one_shard, "a stretch of a pipeline writes to several shards");
            probe!(
                Transactions,
                is_done && group.runs_writes_one_by_one(),
                "a stretch of a pipeline writes a key twice"
            );
            probe!(Transactions, is_done && is_conditional, "a stretch of a pipeline writes after it has read");
            plan.commands_completed_by(results.len())
        } else if is_atomic {
            plan.command_count()
        } else {
            self.confirm_reads(commands, &plan, keys).await?
        };

        let mut replies =
            Vec::from_iter(plan.into_replies(&commands[..done], results).into_iter().map(ReplyWithReservation::from));
        if let Some(last) = replies.last_mut() {
            last.memory = memory;
        }
        Ok(Some(replies))
    }

    /// Checks that a read-only group of commands saw a consistent state, by reading its keys a second time. Returns the
    /// number of leading commands whose keys are unchanged, and which therefore took effect atomically between the two
    /// reads.
    async fn confirm_reads(
        &self,
        commands: &[&PipelinedCommand<'_>],
        plan: &CommandGroupPlan,
        mut keys: Vec<(Bytes, bool)>,
    ) -> Result<usize, CommandError> {
        planted!(PipelineReadsOnce, return Ok(plan.command_count()));
        for (_, needs_value) in &mut keys {
            *needs_value = false;
        }
        let unchanged = plan.count_leading_unchanged_commands(&self.read_unlocked_keys(&keys).await?.key_states);
        probe!(Transactions, unchanged < plan.command_count(), "a key of a pipeline changes between its two reads");
        // Reading the keys a second time only serves to make a read of several keys atomic. So if the first command
        // reads just one key, accept its result even if that key has changed since.
        Ok(if commands[0].command.0.len() == 1 { unchanged.max(1) } else { unchanged })
    }

    async fn read_unlocked_keys(&self, keys: &[(Bytes, bool)]) -> Result<ReadWithoutLocks, CommandError> {
        if keys.is_empty() {
            return Ok(ReadWithoutLocks { key_states: Vec::new(), is_atomic: true });
        }
        self.with_deadline(true, self.gateway.try_read_without_locks(keys, REPLIES_BYTES_MAX.get())).await
    }
}
