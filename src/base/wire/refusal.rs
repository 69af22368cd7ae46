//! The reasons why a shard rejects a request. A rejected request had no effect.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::OpError;
use crate::{
    tagged::HasTaggedFields,
    types::{ShardId, ShardRoute, StoreId},
};

/// The response to a request that was rejected and had no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The cause, for code to match on. The router also updates its routes from it.
    pub cause: RefusalCause,
    /// A human-readable explanation, or empty if the cause is sufficient.
    pub text: String,
}

crate::tagged_fields!(Refusal { untagged: [cause, text] });

/// The reason why a request was rejected. postcard encodes variants by position, so their order must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusalCause {
    /// The replica is not the leader. The route identifies the leader, if known.
    NotLeader(Box<ShardRoute>),
    /// The shard's range has changed. Contains the routes of the store's shards that currently cover those keys.
    StaleEpoch(Vec<ShardRoute>),
    /// The store has no replica of the requested shard.
    NoSuchShard(ShardId),
    /// Too many requests are queued.
    Overloaded,
    /// The store cannot serve the shard at the moment.
    #[default]
    Unavailable,
    /// The request is invalid, so any retry would be rejected too.
    Invalid,
    /// The read panicked, as it would on every other store.
    Panicked,
    /// The written key already remembers the maximum number of `Idempotency-Key`s, and accepts no new one until some of
    /// them expire.
    KeyIsBusy(Option<BusyKey>),
    /// A transaction held a lock on the key for as long as the request could wait.
    Locked,
    /// No replica has an intact copy of a value that the request needs.
    ValueLost,
    /// A disk has no space for the write.
    DiskFull,
    /// The shard may already have executed this sequence number of the client session.
    OutdatedSequenceNumber(StaleSequenceNumber),
    /// The same `Idempotency-Key` was already used for a different request on this key. Requires
    /// [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    IdempotencyKeyReused,
}

/// Details of a write that was rejected because the shard may already have executed its sequence number in the client
/// session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaleSequenceNumber {
    /// The lowest sequence number that the shard would have accepted for a write in this client session.
    pub next: u64,
}

/// Details of a write that was rejected because the written key temporarily has no room to record another
/// `Idempotency-Key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BusyKey {
    /// The number of seconds until the written key can record another `Idempotency-Key`.
    pub retry_after_seconds: u64,
}

impl fmt::Display for StaleSequenceNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "client-session: this attempt changed nothing, since its number is acknowledged, expired or that of another \
             request; the next valid number is {}",
            self.next
        )
    }
}

impl fmt::Display for BusyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the key cannot record this Idempotency-Key for another {} s, since it has too many, or a split has separated it \
             from them; a Client-Session has no such limit",
            self.retry_after_seconds
        )
    }
}

impl Refusal {
    /// Creates a refusal with the given cause and explanation.
    #[allow(clippy::needless_update, reason = "it fills the fields that a refusal gains later")]
    pub fn new(cause: RefusalCause, text: String) -> Refusal {
        Refusal { cause, text, ..Refusal::with_default_fields() }
    }

    /// Creates a refusal with the cause [`RefusalCause::Overloaded`].
    pub fn overloaded(text: String) -> Refusal {
        Refusal::new(RefusalCause::Overloaded, text)
    }

    /// Creates a refusal with the cause [`RefusalCause::Unavailable`].
    pub fn unavailable(text: String) -> Refusal {
        Refusal::new(RefusalCause::Unavailable, text)
    }

    /// Creates a refusal with the cause [`RefusalCause::Invalid`].
    pub fn invalid(text: String) -> Refusal {
        Refusal::new(RefusalCause::Invalid, text)
    }

    /// Creates the refusal for a request that does not fit into the store's inbox.
    pub fn inbox_full() -> Refusal {
        Refusal::overloaded("the store's inbox is full".into())
    }

    /// Creates the refusal for a request whose deadline passed while it was queued in the store.
    pub fn deadline_exceeded() -> Refusal {
        Refusal::unavailable("the request waited in this store until its sender gave up".into())
    }

    /// Creates the refusal for a write when the disk of `store` has only `available` bytes free, given its `reserve`.
    pub fn disk_full(store: StoreId, available: u64, reserve: u64) -> Refusal {
        let text = format!("the disk of {store} has {available} bytes free; limits.disk-reserve is {reserve}");
        Refusal::new(RefusalCause::DiskFull, text)
    }

    /// Creates the refusal for a write when the follower on `store` has a full disk, and the other replicas of `shard`
    /// do not form a quorum.
    pub fn follower_disk_full(store: StoreId, shard: ShardId) -> Refusal {
        let text = format!("the disk of {store} is full (limits.disk-reserve), so {shard} has no majority with space");
        Refusal::new(RefusalCause::DiskFull, text)
    }

    /// Returns the shard routes that the refusal carries, if any.
    pub fn routes(&self) -> &[ShardRoute] {
        match &self.cause {
            RefusalCause::NotLeader(route) => std::slice::from_ref(route.as_ref()),
            RefusalCause::StaleEpoch(routes) => routes,
            _ => &[],
        }
    }
}

impl From<OpError> for Refusal {
    fn from(error: OpError) -> Refusal {
        Refusal::invalid(error.to_string())
    }
}

impl From<RefusalCause> for Refusal {
    fn from(cause: RefusalCause) -> Refusal {
        Refusal::new(cause, String::new())
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use RefusalCause::*;
        let text = &self.text;
        match &self.cause {
            NotLeader(route) => write!(f, "this store is not the leader of {}", route.shard.id),
            StaleEpoch(_) => write!(f, "the shard's range has changed"),
            NoSuchShard(id) => write!(f, "no replica of {id} here"),
            Overloaded => write!(f, "overloaded: {text}"),
            DiskFull => write!(f, "disk full: {text}"),
            Unavailable => write!(f, "not available: {text}"),
            Invalid | OutdatedSequenceNumber(_) | KeyIsBusy(_) | ValueLost => f.write_str(text),
            IdempotencyKeyReused => f.write_str(
                "this Idempotency-Key was used for a different request within the last ten minutes. Retry with the \
                 original request, or use a new Idempotency-Key for a new write",
            ),
            Locked => f.write_str("a transaction has locked the key"),
            Panicked => write!(f, "the read panicked; this is a bug, please report it: {text}"),
        }
    }
}
