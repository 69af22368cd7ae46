//! A request, whatever protocol carried it, and what its response claims.

use std::{ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use matrixkv::wire::When;

/// The TTL that a write leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// The one that the key had.
    Keep,
    /// None.
    Forever,
    /// This one.
    For(Duration),
    /// This one, which the client has named by its end: milliseconds since 1970.
    Until(Duration, u64),
    /// A TTL that is over, so the key is removed.
    Over,
}

/// The condition of a new TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TtlIf {
    /// None.
    Always,
    /// The key has no TTL.
    Unlimited,
    /// The key has one.
    Limited,
    /// The new one is longer.
    Longer,
    /// The new one is shorter, or the key has none.
    Shorter,
    /// The key has one, and the new one is shorter.
    LimitedAndShorter,
}

/// The effect that a command asks for.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// None.
    Read,
    /// Writes a value where the condition holds.
    Put(Bytes, When, Ttl),
    /// Removes the key where the condition holds.
    Remove(When),
    /// The action, where the key has this value.
    IfValue(Bytes, Box<Action>),
    /// Puts bytes at the end.
    Append(Bytes),
    /// Overwrites the bytes from this place on.
    SetRange(usize, Bytes),
    /// Adds to an integer.
    Add(i64),
    /// Adds to a number with a point.
    AddFloat(f64),
    /// Changes the TTL of a key that is there.
    Expire(Ttl, TtlIf),
}

/// A statement of an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The value before the action.
    Found(Option<Bytes>),
    /// Its bytes between two places, counted as `GETRANGE` counts them.
    Part(i64, i64, Bytes),
    /// Whether the key was there.
    Exists(bool),
    /// Exactly one of this step and the previous one found its key.
    ExistsUnlikePrevious,
    /// The milliseconds that were left of the key's TTL; `None` if it had none.
    Left(Option<RangeInclusive<u64>>),
    /// The milliseconds since 1970 at which the key's TTL ends, and those that are left then by the clock of the node,
    /// unless that clock is past them.
    Ends(RangeInclusive<u64>, Option<RangeInclusive<u64>>),
    /// Whether the condition held.
    Done(bool),
    /// The value did not fit the action, and stayed.
    Invalid,
    /// The value after the action.
    Leaves(Bytes),
    /// The length of that value.
    Length(usize),
    /// The version after the call; `None` for a missing key.
    Version(Option<u64>),
}

/// A rule that ties a call to earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guard {
    /// None.
    None,
    /// A `WATCH` for the transaction with this number.
    Watch(u64),
    /// A transaction, with its number if it watches keys. It has a step for each of them.
    Exec(Option<u64>),
    /// The transaction with this number, which did nothing because of a watched key.
    Aborted(u64),
    /// A copy of the write with this id.
    Once(u64),
}

/// An action on one key.
#[derive(Clone, Debug)]
pub struct Step {
    /// The index of the key.
    pub slot: usize,
    /// The requested effect.
    pub action: Action,
    /// What the response says about it. A call without a response has no claims.
    pub claims: Vec<Claim>,
}

/// Steps that happen at one moment.
#[derive(Clone, Debug)]
pub struct Call {
    /// The steps, in their order.
    pub steps: Vec<Step>,
    /// Its tie to earlier calls.
    pub guard: Guard,
    /// When it was sent.
    pub sent: Duration,
    /// When its response arrived; `None` if it may happen at any later time, or never.
    pub received: Option<Duration>,
    /// Its connection, and its position among the commands of that connection.
    pub order: (usize, usize),
    /// Request and response, for a report.
    pub text: String,
}

impl Call {
    /// Whether it can change a key.
    pub fn is_write(&self) -> bool {
        self.steps.iter().any(|step| step.action != Action::Read)
    }

    /// Whether this call, which has a response, must have happened before `other`.
    pub(super) fn precedes(&self, other: &Call, order: PipelineOrder) -> bool {
        let shares_key = self.steps.iter().any(|step| other.steps.iter().any(|later| later.slot == step.slot));
        let is_before_on_connection = self.order.0 == other.order.0
            && self.order.1 < other.order.1
            && (order == PipelineOrder::PerConnection || shares_key)
            && (other.received.is_some() || matches!(self.guard, Guard::Watch(_)));
        is_before_on_connection || self.received.is_some_and(|received| received < other.sent)
    }
}

/// Which commands of a connection take effect in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipelineOrder {
    /// All of them.
    PerConnection,
    /// Those that share a key. A client cannot know which keys share a shard.
    PerKey,
}
