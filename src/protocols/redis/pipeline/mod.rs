//! Runs the key commands of a pipeline in order. One round trip per command would be slow, so consecutive commands form
//! a *command group*, which shares its requests to the shards. The protocol is described in
//! src/protocols/redis/README.md.
//!
//! [`group`] chooses the next commands, within the limits that [`super::group_limits`] adapts. [`plan`] compiles them
//! into a program, and [`attempt`] sends it. With `redis.pipeline-order = "shard"`, [`lanes`] splits the pipeline so
//! that shards proceed in parallel.
//!
//! Invariants:
//! - a group takes effect atomically, and the next group of its lane starts only after its response (workload
//!   `transactions`, test `the_commands_of_a_pipeline_take_effect_in_their_order`);
//! - a failed group is retried with fewer commands, down to a single one. A conflict therefore never fails a command,
//!   and each command gets its own error (test `contended_pipelines_do_not_fail`).

mod attempt;
mod group;
mod lanes;
mod plan;

use std::io;

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use matrixkv_node::error::Error;

use self::{attempt::CommandGroupOutcome, group::PipelinedCommand};
use super::{
    batch::{CommandBatch, PARALLEL_LANES_MAX, ReplyWithReservation},
    draft::{PerKeyCommand, is_read},
    name::CommandName,
    socket::Socket,
};

/// Consecutive key commands that arrived together on one connection.
#[derive(Default)]
pub(super) struct Pipeline {
    commands: Vec<(CommandName, PerKeyCommand)>,
}

impl Pipeline {
    pub fn add(&mut self, name: CommandName, command: PerKeyCommand) {
        self.commands.push((name, command));
    }

    /// Runs the commands, and writes their replies.
    pub async fn run(self, batch: &mut CommandBatch, resp_version: u8, socket: &mut Socket) -> io::Result<()> {
        match &self.commands[..] {
            [] => Ok(()),
            [(name, command)] => {
                let result = batch.retry_on_memory_shortage(|| batch.run_per_key_command(command)).await;
                let reply = result_to_reply(command, result, batch);
                push_reply(*name, reply, batch, resp_version, socket);
                socket.flush_if_due(batch).await
            }
            _ => Box::pin(self.run_in_groups(batch, resp_version, socket)).await,
        }
    }

    /// Runs the commands in rounds. Each round attempts one atomic group of commands from each lane (an independent
    /// command sequence of the pipeline), and then writes the replies in order, up to the first that is still missing.
    async fn run_in_groups(self, batch: &mut CommandBatch, resp_version: u8, socket: &mut Socket) -> io::Result<()> {
        let commands = PipelinedCommand::from_commands(&self.commands, batch);
        let lanes = lanes::split_into_lanes(&commands, batch.pipeline_limits.order);
        let mut lanes: Vec<&[&PipelinedCommand]> = lanes.iter().map(Vec::as_slice).collect();
        let mut replies: Vec<Option<ReplyWithReservation>> = commands.iter().map(|_| None).collect();
        let mut lanes_max = PARALLEL_LANES_MAX.get();
        let mut written = 0;
        while written < commands.len() {
            lanes.retain(|lane| !lane.is_empty());
            lanes.sort_unstable_by_key(|lane| lane[0].index);
            batch.parallel_lane_count = lanes.len().min(lanes_max);
            let outcomes = try_next_group_per_lane(&lanes[..batch.parallel_lane_count], batch).await;
            batch.parallel_lane_count = 1;

            // If memory ran out, run only one lane (an ordered sequence of the pipeline's commands) in the next round,
            // because a command may wait for memory only while no other lane is running.
            let lacks_memory = outcomes.iter().any(|(_, outcome)| outcome.lacks_memory());
            lanes_max = if lacks_memory { 1 } else { PARALLEL_LANES_MAX.get().min(2 * lanes_max) };
            let waited = batch.elapsed();
            batch.pipeline_limits.adjust_after_attempts(
                outcomes.iter().map(|(_, outcome)| (outcome.group, outcome.results.len())),
                waited,
            );
            for (lane, outcome) in outcomes {
                let (completed, rest) = lanes[lane].split_at(outcome.results.len());
                lanes[lane] = rest;
                for (command, result) in completed.iter().zip(outcome.results) {
                    replies[command.index] = Some(result_to_reply(command.command, result, batch));
                }
            }

            let written_before = written;
            while let Some(reply) = replies.get_mut(written).and_then(Option::take) {
                push_reply(self.commands[written].0, reply, batch, resp_version, socket);
                written += 1;
            }
            // Renew the deadline only after progress, so that all attempts of a command share one timeout.
            if written > written_before {
                socket.flush_if_due(batch).await?;
            }
        }
        Ok(())
    }
}

/// Concurrently attempts the next group of commands of each lane (an independent command sequence of the pipeline).
/// Returns the outcomes, each with the index of its lane.
async fn try_next_group_per_lane(
    lanes: &[&[&PipelinedCommand<'_>]],
    batch: &CommandBatch,
) -> Vec<(usize, CommandGroupOutcome)> {
    if let [lane] = lanes {
        return vec![(0, batch.try_next_command_group(lane).await)];
    }
    let running = FuturesUnordered::new();
    for (index, lane) in lanes.iter().enumerate() {
        running.push(batch.try_next_command_group(lane).map(move |outcome| (index, outcome)));
    }
    running.collect().await
}

fn result_to_reply(
    command: &PerKeyCommand,
    result: Result<ReplyWithReservation, Error>,
    batch: &mut CommandBatch,
) -> ReplyWithReservation {
    result.unwrap_or_else(|failure| {
        if !is_read(command) {
            batch.record_failed_write(&failure);
        }
        batch.error_reply(&failure).into()
    })
}

fn push_reply(
    name: CommandName,
    reply: ReplyWithReservation,
    batch: &mut CommandBatch,
    resp_version: u8,
    socket: &mut Socket,
) {
    name.record_coverage(reply.reply.is_error());
    if matches!(name, CommandName::Get | CommandName::Mget) {
        batch.record_hits_and_misses(&reply.reply);
    }
    socket.push_reply(reply, resp_version);
}
