//! A plan: the list of a run's faults. A seed is expanded to a plan before the run, so that the plan can be printed,
//! written by hand (a named scenario), or shrunk.
//!
//! A run has two or three phases. In the *safety* phase any fault of the plan may strike, and the cluster may be
//! unavailable. If the plan has a [`Liveness`], a minority then fails permanently while the other nodes must serve. In
//! the *convergence* phase, from [`Plan::heal_at`] on, all faults are healed and the cluster must become fully
//! replicated.
//!
//! Plans follow these rules, so that a correct cluster can pass:
//! - any number of nodes may be killed, lose power or be partitioned at once. Acknowledged writes are synced on a
//!   majority, so even a power failure of all nodes loses none;
//! - every fault ends on its own or at [`Plan::heal_at`];
//! - a node loses its data directory (`EmptyFolder` or `OldFolder`) only when every shard and Prophet's group have all
//!   their voters. A drawn plan has no other fault from shortly before the loss until the running cluster must have
//!   contacted the node ([`Plan::quiet`]);
//! - only one replica at a time is corrupted (`Damage`), only when every shard has all its voters, and not in a plan
//!   that permanently removes other voters;
//! - at most one node has a flipped bit (`BitFlip`), and only when every group has all its voters. The node may be lost
//!   permanently, so such a plan has no lost data directories and no corrupted replicas;
//! - at most one node of a drawn plan moves to other ports (`NewPorts`), because the configuration of the running nodes
//!   names the old ports;
//! - names and advertised addresses are correct in a plan that loses a data directory, and no names are swapped in a
//!   plan that loses a majority;
//! - an administrator's procedures (removals, `LoseMajority`, `Upkeep`) run one at a time, concurrently with other
//!   faults and past the healing. They do not occur in a plan that loses or moves a node in another way;
//! - `max-replicas` is not set below three in a plan that removes a voter, or in which a minority fails;
//! - no voter is lost before a minority fails permanently ([`Liveness`]);
//! - a disk that fills up keeps enough space for the writes that cannot be refused (half of the node's reserve);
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

/// The period after the loss of a data directory in which no other fault happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quiet {
    /// Its start.
    pub from: Duration,
    /// Its end.
    pub until: Duration,
}

/// A scheduled change of a cluster setting by an administrator.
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
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The faults, sorted by time.
    pub faults: Vec<Timed>,
    /// The changes of settings, applied in order. Random plans have none, and runs on real processes ignore them.
    pub changes: Vec<Change>,
    /// The liveness phase between the first faults and the final healing, if there is one.
    pub liveness: Option<Liveness>,
    /// The periods in which the cluster must make progress despite active faults. Random plans have none.
    pub serving: Vec<Serving>,
    /// The clients' requests; `None` for random ones.
    pub scripts: Option<Vec<Script>>,
    /// When all faults are healed for the rest of the run.
    pub heal_at: Duration,
    /// When the clients stop.
    pub end_at: Duration,
}

impl Plan {
    /// Returns a plan without any fault.
    pub fn empty(length: Duration) -> Self {
        Plan { heal_at: length * 3 / 4, end_at: length, ..Plan::default() }
    }

    /// Adds a fault at time `at`.
    pub fn with(mut self, at: Duration, fault: impl Into<Fault>) -> Self {
        self.faults.push(Timed::new(at, fault.into()));
        self.faults.sort_by_key(|timed| timed.at);
        self
    }

    /// Adds a change of a setting, after all earlier changes.
    pub fn set(mut self, at: Duration, key: &str, value: &str) -> Self {
        self.changes.push(Change { at, key: key.into(), value: value.into() });
        self
    }

    /// Adds the requirement that every key is read and written between `from` and `until`.
    pub fn must_serve(mut self, from: Duration, until: Duration) -> Self {
        assert!(from < until, "time goes forward");
        self.serving.push(Serving { from, until });
        self
    }

    /// Returns the faults of the first phase, or of the liveness phase if `second` is true, each with its index in the
    /// plan.
    pub fn faults_of(&self, second: bool) -> impl Iterator<Item = (usize, &Timed)> {
        let is_second = |at| self.liveness.as_ref().is_some_and(|liveness| at >= liveness.from);
        self.faults.iter().enumerate().filter(move |(_, timed)| is_second(timed.at) == second)
    }

    /// Returns the faults that are never injected, because they are scheduled after the healing.
    pub fn faults_after_healing(&self) -> impl Iterator<Item = &Timed> {
        self.faults.iter().filter(|timed| timed.at > self.heal_at)
    }

    /// Returns a warning for each fault that is scheduled after the healing.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.faults_after_healing().map(|timed| {
            let (at, heal_at) = (crate::show::time(timed.at), crate::show::time(self.heal_at));
            format!("warning: the {} at {at} is skipped, since heal-at is {heal_at}", timed.fault.name())
        })
    }

    /// Returns the number of scripted requests, or `None` if the requests are random.
    pub fn requests(&self) -> Option<usize> {
        self.scripts.as_ref().map(|scripts| scripts.iter().map(|script| script.asks.len()).sum())
    }

    /// Returns whether a run of this plan is a trial: at most one fault, in a cluster with usual limits. Only then are
    /// the effects predictable enough to check time bounds.
    pub fn is_trial(&self, knobs: &Knobs) -> bool {
        self.faults.len() <= 1 && self.liveness.is_none() && knobs.has_usual_limits()
    }

    /// Returns whether a fault steps a wall clock.
    pub fn has_wall_clock_steps(&self) -> bool {
        self.faults.iter().any(|timed| matches!(timed.fault, Fault::WallClockStep(_)))
    }

    /// Returns whether a fault makes a monotonic clock jump or drift.
    pub fn has_wrong_clocks(&self) -> bool {
        self.faults.iter().any(|timed| matches!(timed.fault, Fault::ClockJump(_) | Fault::ClockDrift(_)))
    }
}
