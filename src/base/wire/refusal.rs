//! Why a request to a shard did not happen.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{
    tagged::Tagged,
    types::{ShardId, ShardRoute, StoreId},
};

/// The answer to a request that did not happen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The cause, by which code decides. The router learns routes from it.
    pub cause: RefusalCause,
    /// An explanation for people; empty where the cause says all.
    pub text: String,
}

crate::tagged_fields!(Refusal { untagged: [cause, text] });

/// The reason why a request did not happen. The place of a variant is its tag.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusalCause {
    /// This replica does not lead. The route names the leader, if it is known.
    NotLeader(Box<ShardRoute>),
    /// The range of the shard has changed. The shards that this store has there now.
    StaleEpoch(Vec<ShardRoute>),
    /// This store has no replica of that shard.
    NoSuchShard(ShardId),
    /// Too many requests are waiting.
    Overloaded,
    /// The store cannot serve the shard now.
    #[default]
    Unavailable,
    /// The request itself is wrong: it would be refused every time.
    Invalid,
    /// The read panicked, as it would on every other store.
    Panicked,
    /// The key takes no more writes with an id until it has forgotten some.
    KeyIsBusy(Option<BusyKey>),
    /// A transaction has locked the key for as long as the request could wait.
    Locked,
    /// No replica has a sound copy of a value that the request needs.
    Lost,
    /// A disk has no space for the write.
    DiskFull,
    /// The shard may have executed this number of a client session before.
    StaleNumber(StaleNumber),
    /// The key remembers another request with this `Idempotency-Key`. Since
    /// [`crate::types::ClusterVersion::SAFE_DEFAULTS`].
    ReusedName,
}

/// A shard has refused a number of a session, because it may have executed that number before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaleNumber {
    /// The lowest number that the shard would have executed.
    pub next: u64,
}

/// A key cannot remember the `Idempotency-Key` of a write for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BusyKey {
    /// The wait until it can.
    pub seconds: u64,
}

impl fmt::Display for StaleNumber {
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
            "the key cannot remember this Idempotency-Key for another {} s, since it has too many, or a split has parted it \
             from them; a Client-Session has no such limit",
            self.seconds
        )
    }
}

impl Refusal {
    /// A refusal with this cause and this explanation.
    #[allow(clippy::needless_update, reason = "it fills the fields that a refusal gains later")]
    pub fn new(cause: RefusalCause, text: String) -> Refusal {
        Refusal { cause, text, ..Refusal::blank() }
    }

    /// See [`RefusalCause::Overloaded`].
    pub fn overloaded(text: String) -> Refusal {
        Refusal::new(RefusalCause::Overloaded, text)
    }

    /// See [`RefusalCause::Unavailable`].
    pub fn unavailable(text: String) -> Refusal {
        Refusal::new(RefusalCause::Unavailable, text)
    }

    /// See [`RefusalCause::Invalid`].
    pub fn invalid(text: String) -> Refusal {
        Refusal::new(RefusalCause::Invalid, text)
    }

    /// The store has more inputs waiting than it may keep.
    pub fn inbox_full() -> Refusal {
        Refusal::overloaded("the store's inbox is full".into())
    }

    /// The store came to the request after its deadline.
    pub fn too_late() -> Refusal {
        Refusal::unavailable("the request waited in this store until its sender gave up".into())
    }

    /// The disk of `store` has only so many bytes `available`.
    pub fn disk_full(store: StoreId, available: u64, reserve: u64) -> Refusal {
        let text = format!("the disk of {store} has {available} bytes free; limits.disk-reserve is {reserve}");
        Refusal::new(RefusalCause::DiskFull, text)
    }

    /// The disk of the follower on `store` is full, and the other replicas of `shard` are no majority.
    pub fn follower_disk_full(store: StoreId, shard: ShardId) -> Refusal {
        let text = format!("the disk of {store} is full (limits.disk-reserve), so {shard} has no majority with space");
        Refusal::new(RefusalCause::DiskFull, text)
    }

    /// The routes in this refusal.
    pub fn routes(&self) -> &[ShardRoute] {
        match &self.cause {
            RefusalCause::NotLeader(route) => std::slice::from_ref(route.as_ref()),
            RefusalCause::StaleEpoch(routes) => routes,
            _ => &[],
        }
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
        let why = &self.text;
        match &self.cause {
            NotLeader(route) => write!(f, "{} is not led here", route.shard.id),
            StaleEpoch(_) => write!(f, "the shard's range has changed"),
            NoSuchShard(id) => write!(f, "no replica of {id} here"),
            Overloaded => write!(f, "overloaded: {why}"),
            DiskFull => write!(f, "disk full: {why}"),
            Unavailable => write!(f, "not available: {why}"),
            Invalid | StaleNumber(_) | KeyIsBusy(_) | Lost => f.write_str(why),
            ReusedName => f.write_str(
                "this Idempotency-Key was used for a different request within the last ten minutes. Retry with the \
                 original request, or use a new Idempotency-Key for a new write",
            ),
            Locked => f.write_str("a transaction has locked the key"),
            Panicked => write!(f, "the read panicked; this is a bug, please report it: {why}"),
        }
    }
}
