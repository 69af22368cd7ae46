//! The sequential model: the committed changes of all keys in order, built from the trace events of the replicas that
//! applied them. [`crate::check::reads`] compares the clients' reads and writes with it, and [`crate::check::watch`]
//! their watch events.

use std::{collections::BTreeMap, fmt, ops::Bound, time::Duration};

use bytes::Bytes;
use matrixkv::types::{KeyRange, RowChange, RowChangeCause, ShardId, TraceEvent};

use super::rows::Place;

/// A change of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The key gets a value with this version.
    Put(u64),
    /// A client deletes the key's value.
    Delete,
    /// The key expires.
    Expire,
    /// A range that contains the key is deleted, whether or not the key has a value.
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

/// The reports of one change.
#[derive(Clone)]
struct Reports {
    at: Duration,
    losses: u64,
    /// A bit for each node that has applied it.
    nodes: u64,
    content: Content,
}

/// All changes.
#[derive(Clone, Default)]
pub(crate) struct Changes {
    of_keys: BTreeMap<Bytes, BTreeMap<Place, (Change, Reports)>>,
    of_ranges: BTreeMap<(Place, ShardId), (KeyRange, Reports)>,
    /// The forced recoveries: the key range, the shard's quorum loss count before the recovery, and the node whose
    /// replica was used.
    recoveries: Vec<(KeyRange, u64, usize)>,
}

impl Change {
    fn of(RowChange { cause, before, after, .. }: &RowChange) -> Option<Change> {
        match (cause, after.version) {
            _ if before.version == after.version => None,
            (RowChangeCause::RangeTombstoneSweep, _) => None,
            (RowChangeCause::Expiry, _) => Some(Change::Expire),
            (_, Some(version)) => Some(Change::Put(version)),
            (_, None) => Some(Change::Delete),
        }
    }

    /// Returns the version of the key's value after this change.
    pub fn version(self) -> Option<u64> {
        if let Change::Put(version) = self { Some(version) } else { None }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Put(version) => write!(f, "put of version {version}"),
            Change::Delete => f.write_str("delete"),
            Change::Expire => f.write_str("expiry"),
            Change::DeleteRange => f.write_str("range deletion"),
        }
    }
}

fn bit(node: usize) -> u64 {
    1 << (node % 64)
}

impl Changes {
    /// Records a trace event of `node`.
    pub fn fact(&mut self, node: usize, at: Duration, fact: &TraceEvent) {
        match fact {
            TraceEvent::RowChanged { index, command, step, change: row, .. } => {
                let Some(change) = Change::of(row) else { return };
                let is_of_transaction = matches!(row.cause, RowChangeCause::Transaction { .. });
                let content = Content { hash: row.value_hash, has_ttl: row.after.expiry.is_some(), is_of_transaction };
                let reports = Reports { at, losses: row.epoch.quorum_loss_count(), nodes: 0, content };
                let of_key = self.of_keys.entry(row.key.clone()).or_default();
                of_key.entry(Place::of_change(*index, *command, *step, row)).or_insert((change, reports)).1.nodes |=
                    bit(node);
            }
            TraceEvent::RangeDeleted { shard, index, command, epoch, range, .. } => {
                let reports = Reports { at, losses: epoch.quorum_loss_count(), nodes: 0, content: Content::default() };
                let key = (Place::of_command(*epoch, *index, *command), *shard);
                self.of_ranges.entry(key).or_insert((range.clone(), reports)).1.nodes |= bit(node);
            }
            TraceEvent::RecoveryForced { range, epoch } => {
                self.recoveries.push((range.clone(), epoch.quorum_loss_count(), node))
            }
            _ => {}
        }
    }

    /// Returns the keys in `range` that have ever changed.
    pub fn keys(&self, range: &KeyRange) -> impl Iterator<Item = &Bytes> {
        let from = self.of_keys.range::<[u8], _>((Bound::Included(&range.start[..]), Bound::Unbounded));
        from.map(|(key, _)| key).take_while(|key| range.contains(key))
    }

    /// Returns whether a range deletion in `(after, until]` covers `key`.
    pub fn is_deleted(&self, key: &[u8], after: Place, until: Place) -> bool {
        let since = self.of_ranges.range((after, ShardId(u64::MAX))..);
        since.take_while(|((place, _), _)| *place <= until).any(|(_, (range, _))| range.contains(key))
    }

    pub fn forget_recoveries(&mut self) {
        self.recoveries.clear();
    }

    /// Returns whether the shard of `key` has ever been recovered from a quorum loss.
    pub fn was_recovered(&self, key: &[u8]) -> bool {
        self.recoveries.iter().any(|(range, ..)| range.contains(key))
    }

    /// Returns the changes of `key`, in order.
    pub fn of_key(&self, key: &[u8]) -> Vec<Applied> {
        let own = self.of_keys.get(key).into_iter().flatten().map(|(place, (change, by))| (*place, *change, by));
        let ranges = self.of_ranges.iter().filter(|(_, (range, _))| range.contains(key));
        let mut all: Vec<_> =
            own.chain(ranges.map(|((place, _), (_, by))| (*place, Change::DeleteRange, by))).collect();
        all.sort_by_key(|(place, ..)| *place);
        let mut applied: Vec<_> = all
            .iter()
            .map(|(_, change, by)| Applied { change: *change, at: by.at, is_doubtful: false, content: by.content })
            .collect();
        for (_, losses, node) in self.recoveries.iter().filter(|(range, ..)| range.contains(key)) {
            let before_loss = applied.iter_mut().zip(&all).rev().skip_while(|(_, (.., by))| by.losses > *losses);
            let missed = before_loss.take_while(|(_, (.., by))| by.nodes & bit(*node) == 0);
            missed.for_each(|(applied, _)| applied.is_doubtful = true);
        }
        applied
    }
}
