//! Requests that concern a range of keys, or the boundary between two shards.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Found, Span};
use crate::types::KeyRange;

/// A request to the shard of a range's first key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RangeOp {
    /// A page as that of a scan, with the revision from which a watch goes on. A page of no rows reads none, and
    /// reaches to the end of the shard.
    List {
        /// The keys.
        range: KeyRange,
        /// Rows at the most.
        rows_max: u32,
        /// Bytes of keys and values at the most, about.
        bytes_max: u32,
    },
    /// Removes the keys of a range with one command, as far as this shard has them and none of them is locked.
    Delete(KeyRange),
    /// Merges the shard that begins at this key into the one before it.
    Merge(Bytes),
    /// Takes over the keys of a frozen shard.
    Absorb {
        /// A key before those. The request goes to its shard.
        via: Bytes,
        /// The frozen shard.
        right: Frozen,
        /// Whether it only asks if the merge is confirmed, and has no rows.
        only_asks: bool,
    },
    /// Makes all later versions of a shard belong to this generation or a later one. The answer names the next shard.
    /// Since [`crate::types::ClusterVersion::SAFE_DEFAULTS`].
    RaiseGeneration {
        /// A key of the shard.
        key: Bytes,
        /// See [`crate::config::ClusterSettings::first_generation`].
        generation: u64,
    },
    /// Asks whether the keys of a [part](RangeAnswer::Part) still have the values that they had at its revision. It is
    /// a linearizable read. Since [`crate::types::ClusterVersion::SAFE_DEFAULTS`].
    Check(Span),
}

/// A shard that takes no more writes, with all that its left neighbour needs of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frozen {
    /// The row of its state machine.
    pub machine: Bytes,
    /// Its keys with their rows, ascending.
    pub rows: Vec<(Bytes, Bytes)>,
}

impl Frozen {
    /// Bytes of the rows of a shard that may be merged.
    pub const BYTES_MAX: u64 = 256 << 10;

    /// Bytes of its keys and rows.
    pub fn bytes(&self) -> usize {
        self.machine.len() + self.rows.iter().map(|(key, row)| key.len() + row.len()).sum::<usize>()
    }
}

impl RangeOp {
    /// The highest generation of a restore. Above it remains as much room for recoveries before versions need 64 bits.
    pub const GENERATION_MAX: u64 = 1 << 18;

    /// The key that decides its shard.
    pub fn key(&self) -> &[u8] {
        match self {
            RangeOp::List { range, .. } | RangeOp::Delete(range) | RangeOp::Check(Span { range, .. }) => &range.start,
            RangeOp::Merge(key) | RangeOp::Absorb { via: key, .. } | RangeOp::RaiseGeneration { key, .. } => key,
        }
    }

    /// Its kind, for metrics and logs.
    pub fn name(&self) -> &'static str {
        match self {
            RangeOp::List { .. } => "list",
            RangeOp::Delete(_) => "delete_range",
            RangeOp::Merge(_) | RangeOp::Absorb { .. } => "merge",
            RangeOp::RaiseGeneration { .. } => "raise_generation",
            RangeOp::Check(_) => "scan",
        }
    }

    /// Whether it changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(self, RangeOp::List { .. } | RangeOp::Check(_))
    }

    /// The bytes of its keys and rows.
    pub fn bytes(&self) -> usize {
        match self {
            RangeOp::List { range, .. } | RangeOp::Delete(range) | RangeOp::Check(Span { range, .. }) => {
                range.start.len() + range.end.len()
            }
            RangeOp::Merge(key) | RangeOp::RaiseGeneration { key, .. } => key.len(),
            RangeOp::Absorb { via, right, .. } => via.len() + right.bytes(),
        }
    }
}

/// The result of a [`RangeOp`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RangeAnswer {
    /// A page, which has all keys up to `next` or to the end of the range.
    Listed {
        /// Ascending by key.
        rows: Vec<(Bytes, Found)>,
        /// The start of the next page; `None` at the end of the range.
        next: Option<Bytes>,
        /// The revision of the view that the rows come from.
        revision: u64,
    },
    /// The whole range is deleted, or the merge is done.
    Done,
    /// The request goes on at this key: the keys before it are deleted, or the shard to absorb begins further right,
    /// or the last keys of a descending scan lie there.
    Next(Bytes),
    /// The keys before this key are deleted, and this key is locked. It needs a removal of its own, which waits for the
    /// lock owner. The deletion of the range resumes behind the key.
    Locked(Bytes),
    /// The frozen shard is absorbed, but a member of the shard that has it may lack its rows yet.
    Unconfirmed,
    /// A page of a scan that may be joined with others. Since [`crate::types::ClusterVersion::SAFE_DEFAULTS`], as is
    /// the next one.
    Part {
        /// In the order of the scan.
        rows: Vec<(Bytes, Bytes)>,
        /// The position of the next page; `None` at the end of the range.
        next: Option<Bytes>,
        /// The revision of the view that the rows come from. `None` if the page has passed a lock: its only key may
        /// have had a newer value by then.
        revision: Option<u64>,
        /// Whether the page ends before a locked key, for which the next page will wait.
        ends_at_lock: bool,
    },
    /// To [`RangeOp::Check`].
    Checked {
        /// False also if a transaction may be writing a key, or if the replica cannot tell.
        is_unchanged: bool,
    },
}
