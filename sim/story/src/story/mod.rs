//! Stories: stores that are turned by hand, without network or runtime. A story has a command on each line, and
//! `docs/testing/stories.md` lists the commands. The files in `tests/stories` and the schedules of the explorer are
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

/// The line between the commands of a story's file and their output.
const DIVIDER: &str = "\n---\n";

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

/// Runs the commands of a story's file. Gives the file with the output of this build, and the verdict.
pub fn run(file: &str) -> (String, Verdict) {
    let file = file.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");
    let script = file.split(DIVIDER).next().unwrap_or_default().trim_end();
    let mut cluster = Cluster::with_output();
    let mut mistake = None;
    for (number, line) in (1..).zip(script.lines()) {
        cluster.write_line(|| format!("> {line}"));
        cluster.try_command(line);
        mistake = mistake.or_else(|| Some(format!("line {number}: {}", commands::mistake(cluster.panic.as_ref()?)?)));
    }
    let mistake = mistake.or_else(|| cluster.nodes.is_empty().then(|| "it has no command `stores N`".into()));
    let mut output = cluster.take_output();
    let verdict = Verdict { mistake, ..cluster.verdict() };
    output.extend(verdict.violations.iter().map(|violation| format!("{violation}\n")));
    (format!("{script}{DIVIDER}{output}"), verdict)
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
        match panic::catch(|| self.command(line)) {
            Ok((_, contained)) => contained.into_iter().for_each(|message| self.violation(Invariant::Panic, message)),
            Err(message) => self.panic = Some(message),
        }
    }

    /// Whether a check has failed so far. The answers are judged only by [`Self::verdict`].
    pub fn is_violated(&self) -> bool {
        self.panic.is_some() || self.checks.as_ref().is_some_and(|checks| checks.observer.is_violated())
    }

    /// The store with this id.
    pub fn store(&self, id: u64) -> &Store {
        &self.nodes[&id].store
    }

    /// The time of all stores.
    pub fn now(&self) -> std::time::Duration {
        std::time::Duration::from_nanos(self.now)
    }

    /// The line is made only if the output is written down.
    fn write_line(&mut self, line: impl FnOnce() -> String) {
        if let Some(output) = &mut self.output {
            output.push_str(&line());
            output.push('\n');
        }
    }
}

#[cfg(test)]
mod tests {
    use super::run;

    #[test]
    fn a_story_may_be_saved_on_windows_and_a_wrong_line_is_named() {
        let story = "stores 1\nshard 1\ntick 20 1\n---\nold output\n";
        let (output, verdict) = run(story);
        assert!(output.contains("leads term") && verdict.mistake.is_none(), "{output}");
        assert_eq!(run(&format!("\u{feff}{}", story.replace('\n', "\r\n"))).0, output);
        for (wrong, why) in [
            ("stores 1\nfrob", "line 2: no such command"),
            ("stores x", "line 1: "),
            ("", "stores N"),
            ("transact f1 a=1 b c=3", "no such word here: b"),
            ("transact f1 wait a=1", "is missing"),
            ("step f1 two", "is no number"),
            ("stores 1\nfollow 1 a anny", "no such word here: anny"),
        ] {
            assert!(run(wrong).1.mistake.is_some_and(|mistake| mistake.contains(why)), "{wrong}");
        }
    }
}
