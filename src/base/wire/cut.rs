//! Requests to stores for a cut, which is one moment across all shards. See src/service/txn/README.md.

use std::{fmt, str::FromStr, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{LockOwner, Settlements};
use crate::types::{Incarnation, KeyRange, Order, ShardId, StoreId};

/// The name of a cut. It is random, and ends with a hash of its user's name, so every node can check the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CutId(pub u64);

impl CutId {
    /// The bits of the hash. It needs no secret: an id with another hash names another cut.
    const OWNER: u64 = (1 << 24) - 1;

    /// The id of a new cut of `user`.
    pub fn new(random: u64, user: &str) -> CutId {
        let random = random & !CutId::OWNER;
        CutId(random | (xxh3_64_with_seed(user.as_bytes(), random) & CutId::OWNER))
    }

    /// Whether `user` has begun the cut.
    pub fn is_of(self, user: &str) -> bool {
        self == CutId::new(self.0, user)
    }
}

impl fmt::Display for CutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for CutId {
    type Err = String;

    fn from_str(text: &str) -> Result<CutId, String> {
        let id = u64::from_str_radix(text, 16).ok().map(CutId).filter(|id| id.to_string() == text);
        id.ok_or_else(|| "the id of a cut has 16 hexadecimal digits".into())
    }
}

/// A step of a cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutStep {
    /// Keep writes waiting, for this time at most. Take a view when the logs are applied, or after half of that time.
    /// The flag says that an administrator asks, for whom a store keeps its last place.
    Pause(Duration, bool),
    /// Go on, and confirm the shards whose logs have not changed since the view. They are the store's pieces.
    Resume,
    /// Name the pieces again.
    Pieces,
    /// Read the piece with the start of the range.
    Page {
        /// Which keys.
        range: KeyRange,
        /// Rows at the most.
        rows_max: u32,
        /// Bytes of keys and values at the most, about.
        bytes_max: u32,
    },
    /// Read the primary lock of this transaction.
    Effects(LockOwner),
    /// Go on, and give up the view.
    End,
    /// As [`Self::Page`], descending. The page has no rows if the range reaches beyond the piece.
    ReversePage {
        /// Which keys.
        range: KeyRange,
        /// Rows at the most.
        rows_max: u32,
        /// Bytes of keys and values at the most, about.
        bytes_max: u32,
    },
    /// Name the revisions and the locked keys of the pieces, and keep the keys of all further changes.
    Revisions,
    /// Name the keys of one piece that have changed after a revision, up to the cut.
    ChangedKeys {
        /// Which keys.
        range: KeyRange,
        /// That revision.
        after: u64,
    },
    /// Find the locked keys of the piece with the start of the range. The rows of the page have no content.
    LockedKeys(KeyRange),
    /// Read some rows of the piece with the first key. The `next` of the page is the first key that was not read.
    Rows {
        /// At least one, ascending.
        keys: Vec<Bytes>,
        /// Bytes of keys and values at the most, about.
        bytes_max: u32,
    },
    /// Say how long it is until [`Self::PauseShared`] would be admitted. From now on the store sends other cuts to the
    /// shared one. Since [`crate::types::ClusterVersion::SAFE_DEFAULTS`], as are the next three.
    AnnounceShared,
    /// Pause writes for a snapshot that the scans of all nodes share. A store reserves a slot for such snapshots.
    PauseShared(Duration),
    /// Make this cut from the view and the pieces of a shared one, without a pause.
    Copy {
        /// The shared cut.
        shared: CutId,
        /// Whether an administrator asks, for whom a store reserves its last slot.
        is_admin: bool,
    },
    /// Read a page of keys with empty values, in either order.
    KeysPage {
        /// Which keys.
        range: KeyRange,
        /// Rows at the most.
        rows_max: u32,
        /// Bytes of keys at the most, about.
        bytes_max: u32,
        /// Whether the page descends.
        is_reverse: bool,
    },
}

impl CutStep {
    /// The step that reads a page in this order.
    pub fn page(range: KeyRange, rows_max: u32, bytes_max: u32, order: Order) -> CutStep {
        match order {
            Order::Ascending => CutStep::Page { range, rows_max, bytes_max },
            Order::Descending => CutStep::ReversePage { range, rows_max, bytes_max },
        }
    }
}

/// The result of a [`CutStep`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutReply {
    /// The store has its view, and its writes wait.
    Paused,
    /// The keys of the store's pieces.
    Pieces(Vec<KeyRange>),
    /// A page.
    Page(CutPage),
    /// The effects that the primary lock has; none unless the transaction is committed in the cut.
    Effects(Settlements),
    /// The store cannot do that now, and why.
    Later(String),
    /// The store does not have this cut, or not these keys in it.
    Over,
    /// The page needs a value that no replica can read.
    Lost(String),
    /// To [`CutStep::Revisions`].
    Revisions(StoreId, Incarnation, Vec<PieceRevision>),
    /// To [`CutStep::ChangedKeys`].
    ChangedKeys(ChangedKeys),
    /// To [`CutStep::AnnounceShared`]: the time after which it is worth asking again, or zero.
    Rest(Duration),
    /// To [`CutStep::Pause`]: shared cuts take all pauses at present, so this cut has to be a [`CutStep::Copy`] of the
    /// next one. Only a store that has had [`CutStep::AnnounceShared`] says so.
    UseShared,
    /// [`Self::Page`] with its [`CutPage::stamp`]. Shards have a stamp only from
    /// [`crate::types::ClusterVersion::SAFE_DEFAULTS`] on, so no older build gets this reply or the next one.
    StampedPage(CutPage, u64),
    /// [`Self::Revisions`], if some of the pieces have a stamp.
    StampedRevisions(StoreId, Incarnation, Vec<PieceRevision>, Vec<PieceTime>),
}

/// A cut that began after a node asked for it, and that the node has to release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedCut {
    /// The id of the snapshot.
    pub id: CutId,
    /// The pieces with the keys that the node has named, each with the address of its store.
    pub pieces: Vec<(KeyRange, String)>,
}

/// The state of a piece, from which a continuous backup goes on at its next cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PieceRevision {
    /// Its keys.
    pub range: KeyRange,
    /// The revision of its shard in the view.
    pub revision: u64,
    /// Keys that a transaction has locked. Its commit in another shard changes them without a new revision.
    pub locked: Vec<Bytes>,
    /// From this key on there may be further locks, which [`CutStep::LockedKeys`] finds.
    pub more_locks_from: Option<Bytes>,
}

/// The moment of a piece, by which a continuous backup ages the TTLs of unchanged keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PieceTime {
    /// Its shard.
    pub shard: ShardId,
    /// The time of that shard in the view, in milliseconds.
    pub time: u64,
    /// See [`CutPage::stamp`].
    pub stamp: u64,
}

/// The keys of some changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedKeys {
    /// Ascending.
    pub keys: Vec<Bytes>,
    /// Ranges in which any key may have changed: they were deleted, or the store has forgotten their changes.
    pub ranges: Vec<KeyRange>,
    /// The `after` of the next page; `None` if this page reaches the cut.
    pub next: Option<u64>,
}

/// Rows of one piece.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPage {
    /// In the order of the scan.
    pub rows: Vec<CutRow>,
    /// The [position](Order) of the next page, which may be in the next piece; `None` at the end of the range.
    pub next: Option<Bytes>,
    /// The end of the piece; empty if no other follows.
    pub end: Bytes,
    /// The Unix time in milliseconds from which the TTLs count. It travels in [`CutReply::StampedPage`].
    #[serde(skip)]
    pub stamp: Option<u64>,
}

/// A key in a cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutRow {
    /// The key.
    pub key: Bytes,
    /// The key's value, and the milliseconds that are left of its TTL.
    pub content: Option<(Bytes, Option<u64>)>,
    /// The transaction that may write it, and the version that it has reserved.
    pub writer: Option<(LockOwner, u64)>,
}
