//! Stories: stores that are turned by hand, without network or runtime. A story has a command on each line, and
//! `sim/story/README.md` lists the commands. The files in `tests/stories` and the schedules of the explorer are
//! both run by [`Cluster::command`].
//!
//! Invariants:
//! - the same commands give the same output;
//! - after `check`, a story stays valid without any of its later lines, and does nothing that a real node, network or
//!   Prophet could not do. So each violation in it is a bug.

mod answers;
mod checks;
mod commands;
mod coordinators;
mod cuts;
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

/// The shard of all keys, or the left half.
const SHARD: ShardId = ShardId(7);
/// The right half, where there are two.
const RIGHT: ShardId = ShardId(8);

/// Stores, and the messages between them.
#[derive(Default)]
pub struct Cluster {
    nodes: BTreeMap<u64, Node>,
    network: Network,
    prophet: Prophet,
    requests: Requests,
    settings: Settings,
    /// Nanoseconds. Each input takes one.
    now: u64,
    /// The checks, after the command `check`.
    checks: Option<Checks>,
    /// The message of a panic that no store contained. The stores must not be used after it.
    panic: Option<String>,
    /// The product's assertions that have failed in the first command in which any did.
    assertions: Vec<Violation>,
    /// The output so far, if it is written down.
    output: Option<String>,
    /// Whether the output leaves out raft's messages.
    is_hushed: bool,
}

/// The checks' verdict on a story.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// The violations, in the order in which they were found.
    pub violations: Vec<Violation>,
    /// Whether the linearizability checker ran out of its budget.
    pub is_undecided: bool,
    /// The sequences of facts that occurred.
    pub reached: Reached,
    /// The line of the story that is no command, and why. Then nothing was judged.
    pub mistake: Option<String>,
}

impl Cluster {
    /// A cluster without stores that writes its output down.
    pub fn with_output() -> Cluster {
        Cluster { output: Some(String::new()), ..Cluster::default() }
    }

    /// Takes out the output so far.
    pub fn take_output(&mut self) -> String {
        self.output.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// As [`Self::command`], but a panic becomes a violation, and nothing more is done after a violation.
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

    /// Whether a check has failed so far. Answers and assertions are judged only by [`Self::verdict`].
    pub fn is_violated(&self) -> bool {
        self.panic.is_some() || self.checks.as_ref().is_some_and(|checks| checks.observer.reporter().is_violated())
    }

    /// The store with this id.
    pub fn store(&self, id: u64) -> &Store {
        &self.nodes[&id].store
    }

    /// The time of all stores.
    pub fn now(&self) -> std::time::Duration {
        std::time::Duration::from_nanos(self.now)
    }

    fn show_routes(&mut self, id: u64) {
        for route in self.store(id).status().routes {
            let leader = route.leader.map_or("nobody".to_owned(), |leader| leader.store.0.to_string());
            self.write_line(|| format!("  {id} says that {leader} leads {} in term {}", route.shard.id, route.term));
        }
    }

    /// The line is made only if the output is written down.
    fn write_line(&mut self, line: impl FnOnce() -> String) {
        if let Some(output) = &mut self.output {
            output.push_str(&line());
            output.push('\n');
        }
    }
}
