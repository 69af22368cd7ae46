//! Runs the key commands of a pipeline in order. One round trip per command would be slow, so consecutive commands form
//! a *command group*, which shares its requests to the shards. The protocol is described in
//! src/service/redis/README.md.
//!
//! [`stretch`] chooses the next commands, within the limits that [`super::pace`] adapts. [`plan`] compiles them into a
//! program, and [`attempt`] sends it. With `redis.pipeline-order = "shard"`, [`lanes`] splits the pipeline so that
//! shards proceed in parallel.
//!
//! Invariants:
//! - a group takes effect atomically, and the next group of its lane starts only after its response (workload
//!   `transactions`, test `the_commands_of_a_pipeline_take_effect_in_their_order`);
//! - a failed group is retried with fewer commands, down to a single one. A conflict therefore never fails a command,
//!   and each command gets its own error (test `contended_pipelines_do_not_fail`).

mod attempt;
mod lanes;
mod plan;
mod stretch;

use std::io;

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};

use self::{attempt::Tried, stretch::Pipelined};
use super::{
    batch::{Batch, Held, KEYS_AT_ONCE},
    draft::{OnKeys, is_read},
    name::Name,
    socket::Socket,
};
use crate::{env::Env, error::Error};

/// Consecutive commands on keys that have arrived together.
#[derive(Default)]
pub(super) struct Pipeline {
    commands: Vec<(Name, OnKeys)>,
}

impl Pipeline {
    pub fn add(&mut self, name: Name, command: OnKeys) {
        self.commands.push((name, command));
    }

    /// Runs the commands, and writes their replies.
    pub async fn run<E: Env>(self, batch: &mut Batch<E>, protocol: u8, socket: &mut Socket<E>) -> io::Result<()> {
        match &self.commands[..] {
            [] => Ok(()),
            [(name, command)] => {
                let result = batch.with_memory(|| batch.on_keys(command)).await;
                let held = reply_to(command, result, batch);
                put(*name, held, batch, protocol, socket);
                socket.go_on(batch).await
            }
            _ => Box::pin(self.run_in_stretches(batch, protocol, socket)).await,
        }
    }

    /// Runs the commands in rounds. Each round attempts one command group per lane, and then writes the replies in
    /// order, up to the first that is still missing.
    async fn run_in_stretches<E: Env>(
        self,
        batch: &mut Batch<E>,
        protocol: u8,
        socket: &mut Socket<E>,
    ) -> io::Result<()> {
        let commands = Pipelined::describe(&self.commands, batch);
        let lanes = lanes::divide(&commands, batch.pace.order);
        let mut lanes: Vec<&[&Pipelined]> = lanes.iter().map(Vec::as_slice).collect();
        let mut replies: Vec<Option<Held>> = commands.iter().map(|_| None).collect();
        let mut lanes_max = KEYS_AT_ONCE.get();
        let mut written = 0;
        while written < commands.len() {
            lanes.retain(|lane| !lane.is_empty());
            lanes.sort_unstable_by_key(|lane| lane[0].place);
            batch.running = lanes.len().min(lanes_max);
            let tries = try_lanes(&lanes[..batch.running], batch).await;
            batch.running = 1;

            // If memory ran out, run only one lane in the next round, since a lone lane is allowed to wait for memory.
            let lacks_memory = tries.iter().any(|(_, tried)| tried.lacks_memory());
            lanes_max = if lacks_memory { 1 } else { KEYS_AT_ONCE.get().min(2 * lanes_max) };
            let waited = batch.waited();
            batch.pace.adapt(tries.iter().map(|(_, tried)| (tried.stretch, tried.results.len())), waited);
            for (lane, tried) in tries {
                let (answered, rest) = lanes[lane].split_at(tried.results.len());
                lanes[lane] = rest;
                for (command, result) in answered.iter().zip(tried.results) {
                    replies[command.place] = Some(reply_to(command.on_keys, result, batch));
                }
            }

            let written_before = written;
            while let Some(held) = replies.get_mut(written).and_then(Option::take) {
                put(self.commands[written].0, held, batch, protocol, socket);
                written += 1;
            }
            // Renew the deadline only after progress, so that all attempts of a command share one timeout.
            if written > written_before {
                socket.go_on(batch).await?;
            }
        }
        Ok(())
    }
}

/// Attempts the next command group of each lane concurrently. Returns the outcomes, each with the index of its lane.
async fn try_lanes<E: Env>(lanes: &[&[&Pipelined<'_>]], batch: &Batch<E>) -> Vec<(usize, Tried)> {
    if let [lane] = lanes {
        return vec![(0, batch.try_next(lane).await)];
    }
    let running = FuturesUnordered::new();
    for (place, lane) in lanes.iter().enumerate() {
        running.push(batch.try_next(lane).map(move |tried| (place, tried)));
    }
    running.collect().await
}

fn reply_to<E: Env>(command: &OnKeys, result: Result<Held, Error>, batch: &mut Batch<E>) -> Held {
    result.unwrap_or_else(|failure| {
        if !is_read(command) {
            batch.note_failed_write(&failure);
        }
        batch.error(&failure).into()
    })
}

fn put<E: Env>(name: Name, held: Held, batch: &mut Batch<E>, protocol: u8, socket: &mut Socket<E>) {
    name.probe(held.reply.is_error());
    if matches!(name, Name::Get | Name::Mget) {
        batch.note_read(&held.reply);
    }
    socket.put(held, protocol);
}
