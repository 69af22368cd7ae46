//! The faults of a run as a list. A seed expands to a plan before the run, so that it can be printed, written by hand
//! (a named scenario), or shrunk.
//!
//! A run has two or three phases. *Safety*: any fault of the plan, and unavailability is fine. Then, if the plan has a
//! [`Liveness`], a minority fails for good while the others must serve. *Convergence*: all is healed at
//! [`Plan::heal_at`], and the cluster must become fully replicated.
//!
//! Rules for plans, so that the demands can be met:
//! - any number of nodes may die, lose power or be cut off at once: acknowledged writes are synced on a majority, so
//!   even a power cut of all nodes loses none;
//! - every fault ends by itself or at [`Plan::heal_at`];
//! - a node loses its folder (`EmptyFolder`, or `OldFolder`) only when each shard and Prophet's group have all their
//!   voters. In a drawn plan no other fault happens from a moment before until the running cluster must have called the
//!   node ([`Plan::quiet`]);
//! - one replica at a time is damaged (`Damage`), when each shard has all its voters, and not in a plan that removes
//!   other voters for good;
//! - at most one node has a flipped bit (`BitFlip`), when everything has all its voters, and only in a plan without
//!   lost folders and damaged replicas, because the node may be lost for good;
//! - at most one node of a drawn plan moves to other ports (`NewPorts`), since the configuration of those that run
//!   names the old ones;
//! - names and advertised addresses are right in a plan with a lost folder, and no names are swapped in one that loses
//!   a majority;
//! - an administrator's procedures (removals, `LoseMajority`, `Upkeep`) go on beside other faults
//!   and beyond the healing, one at a time. They are not in a plan in which a node is lost or moves in another
//!   way;
//! - `max-replicas` is not set below three in a plan that takes a voter away, or in which a minority fails;
//! - before a minority fails for good, no voter was lost ([`Liveness`]);
//! - a disk that fills up keeps enough space for writes that cannot be refused (half of the nodes' reserve);
//! - a fault on a node that is down has no effect, and is counted as skipped.

mod clocks;
mod draw;
pub mod kinds;
mod length;
mod liveness;
pub mod profile;
mod timed;
mod words;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{check::serving::Serving, fault::Fault, knobs::Knobs, script::Script, span};

pub use clocks::fast_clocks;
pub use length::{LENGTH, Length};
pub use liveness::{Failing, Liveness};
pub use profile::Profile;
pub use timed::Timed;

/// A stretch of time without any other fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quiet {
    /// Its start.
    pub from: Duration,
    /// Its end.
    pub until: Duration,
}

/// A setting of the cluster that an administrator changes, and when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Change {
    /// Since the start of the run.
    #[serde(with = "span")]
    pub at: Duration,
    /// The setting.
    pub key: String,
    /// Its value from then on, as in a configuration file.
    pub value: String,
}

/// All faults of a run.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// Ascending by time.
    pub faults: Vec<Timed>,
    /// One after the other. Random plans change no settings, and runs on real processes ignore these.
    pub changes: Vec<Change>,
    /// The phase between the first faults and the last healing, if there is one.
    pub liveness: Option<Liveness>,
    /// Times during which progress is demanded although faults go on. Random plans have none.
    pub serving: Vec<Serving>,
    /// The clients' requests; `None` for random ones.
    pub scripts: Option<Vec<Script>>,
    /// When everything is healed for good.
    pub heal_at: Duration,
    /// When the clients stop.
    pub end_at: Duration,
}

impl Plan {
    /// A plan without any fault.
    pub fn empty(length: Duration) -> Self {
        let (heal_at, end_at) = (length * 3 / 4, length);
        Self {
            faults: Vec::new(),
            changes: Vec::new(),
            liveness: None,
            serving: Vec::new(),
            scripts: None,
            heal_at,
            end_at,
        }
    }

    /// This plan with one more fault, at `at`.
    pub fn with(mut self, at: Duration, fault: impl Into<Fault>) -> Self {
        self.faults.push(Timed::new(at, fault.into()));
        self.faults.sort_by_key(|timed| timed.at);
        self
    }

    /// This plan with one more change of a setting, after those before.
    pub fn set(mut self, at: Duration, key: &str, value: &str) -> Self {
        self.changes.push(Change { at, key: key.into(), value: value.into() });
        self
    }

    /// This plan with the demand that every key is read and written between `from` and `until`.
    pub fn must_serve(mut self, from: Duration, until: Duration) -> Self {
        assert!(from < until, "time goes forward");
        self.serving.push(Serving { from, until });
        self
    }

    /// The faults of the first phase, each with its place in the plan, or those of the second.
    pub fn faults_of(&self, second: bool) -> impl Iterator<Item = (usize, &Timed)> {
        let is_second = |at| self.liveness.as_ref().is_some_and(|liveness| at >= liveness.from);
        self.faults.iter().enumerate().filter(move |(_, timed)| is_second(timed.at) == second)
    }

    /// The faults that never come, since all is healed before.
    pub fn faults_after_healing(&self) -> impl Iterator<Item = &Timed> {
        self.faults.iter().filter(|timed| timed.at > self.heal_at)
    }

    /// A line for each of those faults.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.faults_after_healing().map(|timed| {
            let (at, heal_at) = (crate::show::time(timed.at), crate::show::time(self.heal_at));
            format!("warning: the {} at {at} is skipped, since heal-at is {heal_at}", timed.fault.name())
        })
    }

    /// How many requests it lists, if it lists them.
    pub fn requests(&self) -> Option<usize> {
        self.scripts.as_ref().map(|scripts| scripts.iter().map(|script| script.asks.len()).sum())
    }

    /// Whether a run of this plan is a trial: at most one fault meets a cluster with usual limits. Only then are the
    /// effects known well enough for bounds in time.
    pub fn is_trial(&self, knobs: &Knobs) -> bool {
        self.faults.len() <= 1 && self.liveness.is_none() && knobs.has_usual_limits()
    }

    /// Whether a wall clock steps.
    pub fn has_wall_clock_steps(&self) -> bool {
        self.faults.iter().any(|timed| matches!(timed.fault, Fault::WallClockStep(_)))
    }

    /// Whether a clock jumps or runs wrong.
    pub fn has_wrong_clocks(&self) -> bool {
        self.faults.iter().any(|timed| matches!(timed.fault, Fault::ClockJump(_) | Fault::ClockDrift(_)))
    }
}
