//! Tracks the corrupt values of a store. The node fetches intact copies from other replicas, and reports the repair
//! status of each value to the store. Until a value is repaired, requests that need it are rejected, and a replica that
//! needs it to apply an entry stalls.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;

use super::{Damaged, Send, Store, Ticket};
use crate::{
    engine::{BadRead, EngineError},
    probe::probe,
    raft::Group,
    shard::needs_old_value,
    types::{KeyRange, ShardId, brief},
    wire::{DiskReply, DiskReport, Fate, Op, Refusal, RefusalCause, ReplicaHashes, TxnOp},
};

/// The maximum number of stalled replicas listed in a disk report.
const STALLS_MAX: usize = 64;

/// Tags a corrupt page error with `shard`, so that [`Store::avoid_damaged_pages`] can avoid the page after the next
/// restart. Other errors are returned unchanged.
#[cold]
pub(super) fn blame(error: EngineError, shard: ShardId) -> EngineError {
    match error {
        EngineError::BadFile(fault, read) => EngineError::BadFile(
            fault,
            BadRead { why: format!("{read}, in a turn of {shard}"), shard: Some(shard), ..read },
        ),
        other => other,
    }
}

/// The known corrupt values of a store, and the replicas that they have stalled.
#[derive(Default)]
pub(super) struct Damage {
    values: BTreeMap<Bytes, Damaged>,
    /// Shards whose replica may be unable to apply its next entry because of a corrupt value.
    pub stalled: BTreeSet<ShardId>,
}

impl Damage {
    /// Returns whether the value of `key` is corrupt on all replicas.
    pub fn is_lost(&self, key: &[u8]) -> bool {
        self.values.get(key).is_some_and(|damaged| damaged.fate >= Fate::Lost)
    }

    /// Returns the keys in `range` whose values are corrupt on this store, each with its repair status.
    pub fn values_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, Fate)> {
        let from = self.values.range::<[u8], _>((Bound::Included(&range.start[..]), Bound::Unbounded));
        from.take_while(|(key, _)| range.contains(key)).map(|(key, damaged)| (key, damaged.fate))
    }

    /// Returns the keys in `range` whose values are corrupt on all replicas.
    fn lost_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, Fate)> {
        self.values_in(range).filter(|(_, fate)| *fate >= Fate::Lost)
    }

    /// Records that a write has replaced the value of `key`, which is thus no longer corrupt. The node would only
    /// notice that later.
    #[inline]
    pub fn note_replaced(&mut self, key: &[u8]) {
        if !self.values.is_empty() {
            self.values.remove(key);
        }
    }

    /// Returns the error for a request that needs the corrupt value of `key`.
    pub fn refusal(&self, key: &[u8]) -> Refusal {
        let name = brief(key);
        match self.values.get(key).filter(|damaged| damaged.fate >= Fate::Lost) {
            None => Refusal::unavailable(format!("the value of the key \"{name}\" is damaged on this disk")),
            Some(Damaged { can_overwrite, .. }) => {
                probe!(Damage, "a request needs a value that no replica can read");
                let remedy = if *can_overwrite {
                    "overwrite or delete it in a request of its own"
                } else {
                    "`matrixkv ctl verify --delete-lost`"
                };
                let why = format!("the value of the key \"{name}\" is damaged on all its replicas; {remedy}");
                Refusal::new(RefusalCause::Lost, why)
            }
        }
    }

    /// Rejects a write that needs a corrupt value, because applying it would stall this replica.
    #[inline]
    pub fn check(&self, op: &Op) -> Result<(), Refusal> {
        if self.values.is_empty() || op.is_read() {
            return Ok(());
        }
        // Allow a plain write to a discarded value. Its entry stalls on purpose, because the stall removes the row.
        let needs = |key: &[u8], is_plain: bool| {
            let damaged = self.values.get(key);
            damaged.is_some_and(|damaged| !(is_plain && (damaged.can_overwrite || damaged.fate == Fate::Discarded)))
        };
        let needed = match op {
            Op::Write(write) => needs(&write.key, !needs_old_value(write)).then_some(&write.key[..]),
            // Check only the steps that lock or execute. The other steps finish a transaction, and must not be
            // rejected.
            Op::Txn(txn) if txn.program().is_some() || matches!(**txn, TxnOp::Lock(_)) => {
                txn.keys().map(|key| &key[..]).find(|key| needs(key, false))
            }
            _ => None,
        };
        needed.map_or(Ok(()), |key| Err(self.refusal(key)))
    }
}

impl Store {
    /// Turns the replicas of `shards`, which hit a corrupt page in earlier runs, into witnesses, so that they do not
    /// read the page again. The nearest `neighbours` replicas on each side, in key order, become witnesses too.
    pub fn avoid_damaged_pages(&mut self, shards: impl IntoIterator<Item = ShardId>, neighbours: usize) {
        let mut by_key: Vec<_> = self.replicas.groups().filter_map(|(id, _)| self.replicas.descriptor(id)).collect();
        by_key.sort_by_key(|shard| &shard.range.start);
        let mut witnesses = BTreeSet::new();
        for id in shards {
            witnesses.insert(id);
            if let Some(place) = by_key.iter().position(|shard| shard.id == id) {
                let near = by_key.iter().enumerate().filter(|(other, _)| other.abs_diff(place) <= neighbours);
                witnesses.extend(near.map(|(_, shard)| shard.id));
            }
        }
        for shard in witnesses {
            self.make_witness(shard);
        }
    }

    /// Replaces the set of known corrupt values with the node's latest report, and retries the stalled replicas.
    pub(super) fn learn_damage(&mut self, values: BTreeMap<Bytes, Damaged>) {
        self.damage.values = values;
        self.resume_stalled(false);
    }

    /// Retries each stalled replica according to the repair status of the value that blocks it. If `may_ask` is set,
    /// replicas that need a snapshot request one.
    pub(super) fn resume_stalled(&mut self, may_ask: bool) {
        for shard in std::mem::take(&mut self.damage.stalled) {
            let Some(key) = self.replicas.active(shard).and_then(Group::stalled_at) else { continue };
            let fate = self.damage.values.get(key).map(|damaged| damaged.fate);
            self.damage.stalled.insert(shard);
            let range = self.replicas.descriptor(shard).map(|shard| &shard.range);
            let worst = range.and_then(|range| self.damage.lost_in(range).map(|(_, fate)| fate).max());
            self.with_group(shard, |group| group.set_awaits_deletion(worst == Some(Fate::Discarded)));
            self.with_group(shard, |group| match fate {
                None => group.retry_stalled(),
                Some(Fate::Superseded) if worst.is_some() && !group.leads() => {
                    probe!(Damage, "a stalled replica waits for the removal of another lost value");
                    group.forgo_snapshot();
                }
                Some(Fate::Superseded) if may_ask => group.catch_up_by_snapshot(),
                Some(Fate::Discarded) => group.discard(),
                // The store that seemed to have a newer row did not. Stop waiting for a snapshot, because no leader can
                // commit until this replica appends again.
                Some(Fate::Lost) => group.forgo_snapshot(),
                Some(Fate::Sought | Fate::Superseded) => {}
            });
            self.touch(shard);
        }
    }

    /// Responds with the hashes of all replicas if `wants_hashes` is set, and otherwise with the store's part of the
    /// disk report.
    pub(super) fn examine(&mut self, ticket: Ticket, wants_hashes: bool) {
        let reply = if wants_hashes {
            let hashes = |(shard, group): (ShardId, &Group<_>)| ReplicaHashes { shard, hashes: group.hashes() };
            DiskReply::Hashes(self.replicas.groups().map(hashes).collect())
        } else {
            let stall = |shard: &ShardId| Some((*shard, self.replicas.active(*shard)?.stalled_at()?.clone()));
            DiskReply::Report(Box::new(DiskReport {
                store: self.id,
                drops_entries: self.has_no_space_for_entries(),
                stalls: self.damage.stalled.iter().filter_map(stall).take(STALLS_MAX).collect(),
                ..DiskReport::default()
            }))
        };
        self.out.send_before_commit.push(Send::Examined { ticket, reply });
    }
}
