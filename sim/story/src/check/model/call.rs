//! A protocol-independent request, and what its response claims.

use std::{ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use matrixkv::wire::When;

/// The TTL that a key has after a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// Keep the key's current TTL.
    Keep,
    /// No TTL: the key does not expire.
    Forever,
    /// Expire after this duration.
    For(Duration),
    /// Expire after this duration, which the client gave as an absolute time in milliseconds since 1970.
    Until(Duration, u64),
    /// A TTL that has already elapsed, so the key is removed.
    Over,
}

/// The condition under which a new TTL is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TtlIf {
    /// Set the TTL unconditionally.
    Always,
    /// The key has no TTL.
    Unlimited,
    /// The key has a TTL.
    Limited,
    /// The key has a TTL, and the new TTL is longer.
    Longer,
    /// The new TTL is shorter, or the key has none.
    Shorter,
    /// The key has a TTL, and the new TTL is shorter.
    LimitedAndShorter,
}

/// The effect that a command requests.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Reads the key without changing it.
    Read,
    /// Writes a value if the condition holds.
    Put(Bytes, When, Ttl),
    /// Removes the key if the condition holds.
    Remove(When),
    /// Performs the action if the key has this value.
    IfValue(Bytes, Box<Action>),
    /// Appends bytes to the value.
    Append(Bytes),
    /// Overwrites the bytes from this offset on.
    SetRange(usize, Bytes),
    /// Adds to an integer.
    Add(i64),
    /// Adds to a floating-point number.
    AddFloat(f64),
    /// Changes the TTL of an existing key.
    Expire(Ttl, TtlIf),
}

/// Something that a response states about a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The value before the action.
    Found(Option<Bytes>),
    /// The value's bytes between two offsets, counted as `GETRANGE` counts them.
    Part(i64, i64, Bytes),
    /// Whether the key existed.
    Exists(bool),
    /// Exactly one of this step and the previous one found its key.
    ExistsUnlikePrevious,
    /// Bounds on the key's remaining TTL in milliseconds, or `None` if it had no TTL.
    Left(Option<RangeInclusive<u64>>),
    /// Bounds on the key's expiry time in milliseconds since 1970, and on the remaining TTL that this implies by the
    /// node's clock. The latter is `None` if that clock is already past the expiry time.
    Ends(RangeInclusive<u64>, Option<RangeInclusive<u64>>),
    /// Whether the condition held.
    Done(bool),
    /// The action was invalid for the value, which stayed unchanged.
    Invalid,
    /// The value after the action.
    Leaves(Bytes),
    /// The length of the value after the action.
    Length(usize),
    /// The version after the call; `None` for a missing key.
    Version(Option<u64>),
}

/// A rule that ties a call to earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guard {
    /// The call depends on no earlier call.
    None,
    /// A `WATCH` for the transaction with this number.
    Watch(u64),
    /// A transaction, with its number if it watches keys. It has a step for each watched key.
    Exec(Option<u64>),
    /// The transaction with this number, which aborted because of a watched key.
    Aborted(u64),
    /// One attempt of the write with this id, which takes effect at most once.
    Once(u64),
}

/// An action on one key.
#[derive(Clone, Debug)]
pub struct Step {
    /// The index of the key.
    pub slot: usize,
    /// The requested effect.
    pub action: Action,
    /// What the response says about the key. A call without a response has no claims.
    pub claims: Vec<Claim>,
}

/// A request: steps that take effect atomically.
#[derive(Clone, Debug)]
pub struct Call {
    /// The steps, in their order.
    pub steps: Vec<Step>,
    /// How the call depends on earlier calls.
    pub guard: Guard,
    /// When it was sent.
    pub sent: Duration,
    /// When its response arrived. `None` means that the call may take effect at any later time, or never.
    pub received: Option<Duration>,
    /// Its connection, and its position among the commands of that connection.
    pub order: (usize, usize),
    /// Request and response, for a report.
    pub text: String,
}

impl Call {
    /// Returns whether the call can change a key.
    pub fn is_write(&self) -> bool {
        self.steps.iter().any(|step| step.action != Action::Read)
    }

    /// Returns whether this call, which has a response, must have taken effect before `other`.
    pub(super) fn precedes(&self, other: &Call, order: PipelineOrder) -> bool {
        let shares_key = self.steps.iter().any(|step| other.steps.iter().any(|later| later.slot == step.slot));
        let is_before_on_connection = self.order.0 == other.order.0
            && self.order.1 < other.order.1
            && (order == PipelineOrder::PerConnection || shares_key)
            && (other.received.is_some() || matches!(self.guard, Guard::Watch(_)));
        is_before_on_connection || self.received.is_some_and(|received| received < other.sent)
    }
}

/// Which commands of a connection take effect in the order in which they were sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipelineOrder {
    /// All commands.
    PerConnection,
    /// Only commands that share a key, because a client cannot know which keys share a shard.
    PerKey,
}
