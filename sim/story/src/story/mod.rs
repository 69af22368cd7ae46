//! Stories: scripts that drive stores step by step, without a real network or a runtime. A story has one command per
//! line, and `sim/story/README.md` lists the commands. [`Cluster::command`] runs both the files in `tests/stories` and
//! the schedules of the explorer.
//!
//! Invariants:
//! - the same commands produce the same output;
//! - after `check`, a story stays valid if any of its later lines are removed, and does nothing that a real node,
//!   network or Prophet could not do. So each violation in it is a bug.

mod answers;
mod checks;
mod commands;
mod coordinators;
mod damage;
mod disk;
mod file;
mod garbled;
mod heal;
mod network;
mod prophet;
mod ranges;
mod requests;
mod settings;
mod snapshots;
mod turns;
mod txn;
mod watches;
mod words;

use std::collections::BTreeMap;

use matrixkv::{store::Store, types::ShardId};

use self::{checks::Checks, network::Network, prophet::Prophet, requests::Requests, settings::Settings, turns::Node};
pub use self::{
    file::{difference, is_output, run},
    network::{Filter, Kind},
    turns::Pace,
};
use crate::{
    check::{Invariant, Reached, Violation},
    panic,
};

/// The shard that has all keys, or the left shard if there are two.
const SHARD: ShardId = ShardId(7);
/// The right shard, if there are two.
const RIGHT: ShardId = ShardId(8);

/// Stores, and the messages between them.
#[derive(Default)]
pub struct Cluster {
    nodes: BTreeMap<u64, Node>,
    network: Network,
    prophet: Prophet,
    requests: Requests,
    settings: Settings,
    /// The current time in nanoseconds. Each input advances it by one.
    now: u64,
    /// The checks, after the command `check`.
    checks: Option<Checks>,
    /// The message of a panic that no store contained. The stores must not be used after it.
    panic: Option<String>,
    /// The product's failed assertions, from the first command in which any failed.
    assertions: Vec<Violation>,
    /// The output so far, if it is recorded.
    output: Option<String>,
    /// Whether the output omits Raft messages.
    is_hushed: bool,
}

/// The checks' verdict on a story.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// The violations, in the order in which they were found.
    pub violations: Vec<Violation>,
    /// Whether the linearizability checker ran out of its budget.
    pub is_undecided: bool,
    /// The sequences of trace events that occurred.
    pub reached: Reached,
    /// The first invalid line of the story, and what is wrong with it. If this is set, the story was not checked.
    pub mistake: Option<String>,
}

impl Cluster {
    /// Creates a cluster without stores that records its output.
    pub fn with_output() -> Cluster {
        Cluster { output: Some(String::new()), ..Cluster::default() }
    }

    /// Takes the output so far.
    pub fn take_output(&mut self) -> String {
        self.output.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// As [`Self::command`], but turns a panic into a violation, and does nothing once there is a violation.
    pub fn try_command(&mut self, line: &str) {
        if self.is_violated() {
            return;
        }
        panic::install();
        let (outcome, failures) =
            matrixkv::invariant::run_with_invariant_checks(|_| {}, || panic::catch(|| self.command(line)));
        if self.assertions.is_empty() {
            self.assertions =
                failures.into_iter().map(|why| Violation::new(Invariant::Assertion, self.now(), why)).collect();
        }
        match outcome {
            Ok((_, contained)) => contained.into_iter().for_each(|message| self.violation(Invariant::Panic, message)),
            Err(message) => self.panic = Some(message),
        }
    }

    /// Returns whether a check has failed so far. Responses and assertions are checked only by [`Self::verdict`].
    pub fn is_violated(&self) -> bool {
        self.panic.is_some() || self.checks.as_ref().is_some_and(|checks| checks.observer.reporter().is_violated())
    }

    /// Returns the store with this id.
    pub fn store(&self, id: u64) -> &Store {
        &self.nodes[&id].store
    }

    /// Returns the current simulated time.
    pub fn now(&self) -> std::time::Duration {
        std::time::Duration::from_nanos(self.now)
    }

    fn show_routes(&mut self, id: u64) {
        for route in self.store(id).status().routes {
            let leader = route.leader.map_or("nobody".to_owned(), |leader| leader.store.0.to_string());
            self.write_line(|| format!("{id} says that {leader} leads {} in term {}", route.shard.id, route.term));
        }
    }

    /// Appends a line to the output. `line` is called only if the output is recorded.
    fn write_line(&mut self, line: impl FnOnce() -> String) {
        self.write_lines(|| [line()]);
    }

    fn write_lines<T: IntoIterator<Item = String>>(&mut self, lines: impl FnOnce() -> T) {
        if let Some(output) = &mut self.output {
            output.extend(lines().into_iter().map(|line| format!("  {line}\n")));
        }
    }
}
