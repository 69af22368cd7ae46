//! A committed change of a key, as clients can observe it. [`crate::check::reads`] compares the clients' reads and
//! writes with these changes, and [`crate::check::watch`] their watch events.

use std::{fmt, time::Duration};

use matrixkv::types::{Epoch, RowChange, RowChangeCause};

use crate::show;

/// A change of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
pub enum Change {
    /// The key gets a value with this version.
    #[strum(to_string = "put of version {0}")]
    Put(u64),
    /// A client deletes the key's value.
    #[strum(to_string = "delete")]
    Delete,
    /// The key expires.
    #[strum(to_string = "expiry")]
    Expire,
    /// A range that contains the key is deleted, whether or not the key has a value.
    #[strum(to_string = "range deletion")]
    DeleteRange,
}

/// A change, and when a replica applied it first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Applied {
    pub change: Change,
    pub at: Duration,
    /// Whether the change may have been lost in a quorum loss.
    pub is_doubtful: bool,
    pub content: Content,
    /// The quorum loss count of the key's shard.
    pub losses: u64,
    /// A bit for each node that has applied the change.
    nodes: u64,
}

/// The content of a key after a change.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Content {
    /// The hash of the value, if there is one.
    pub hash: Option<u64>,
    pub has_ttl: bool,
    /// Whether a transaction wrote the value. Its client, and a consistent snapshot, may see it as soon as the primary
    /// lock records the commit.
    pub is_of_transaction: bool,
}

impl Change {
    /// Returns the version of the key's value after this change.
    pub fn version(self) -> Option<u64> {
        if let Change::Put(version) = self { Some(version) } else { None }
    }
}

impl Applied {
    /// Creates a change that leaves no value, and that no node has applied yet.
    pub fn new(change: Change, at: Duration, epoch: Epoch) -> Applied {
        let losses = epoch.quorum_loss_count();
        Applied { change, at, is_doubtful: false, content: Content::default(), losses, nodes: 0 }
    }

    /// Returns the change that clients observe when `row` changes. A lock or a sweep is invisible to them.
    pub(super) fn of_row(row: &RowChange, at: Duration) -> Option<Applied> {
        let change = match (row.cause, row.after.version) {
            _ if row.before.version == row.after.version => return None,
            (RowChangeCause::RangeTombstoneSweep, _) => return None,
            (RowChangeCause::Expiry, _) => Change::Expire,
            (_, Some(version)) => Change::Put(version),
            (_, None) => Change::Delete,
        };
        let is_of_transaction = matches!(row.cause, RowChangeCause::Transaction { .. });
        let content = Content { hash: row.value_hash, has_ttl: row.after.expiry.is_some(), is_of_transaction };
        Some(Applied { content, ..Applied::new(change, at, row.epoch) })
    }

    pub(super) fn add_node(&mut self, node: usize) {
        self.nodes |= 1 << (node % 64);
    }

    pub(super) fn has_node(&self, node: usize) -> bool {
        self.nodes & (1 << (node % 64)) != 0
    }
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} at {}", self.change, show::time(self.at))
    }
}
