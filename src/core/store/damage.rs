//! The damaged values of a store. Its node fetches them from other replicas, and tells the store their fates. Until a
//! value is repaired, the requests that need it are refused, and a replica that needs it for an entry stalls.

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

/// Stalled replicas in a report.
const STALLS_MAX: usize = 64;

/// Names the shard in the error of a damaged page, for [`Store::avoid_damaged_pages`] after the next start.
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

/// The known damage.
#[derive(Default)]
pub(super) struct Damage {
    values: BTreeMap<Bytes, Damaged>,
    /// The shards whose replica may be stalled.
    pub stalled: BTreeSet<ShardId>,
}

impl Damage {
    /// Whether no replica can read the value of `key`.
    pub fn is_lost(&self, key: &[u8]) -> bool {
        self.values.get(key).is_some_and(|damaged| damaged.fate >= Fate::Lost)
    }

    /// The values in `range` that this store cannot read.
    pub fn values_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, Fate)> {
        let from = self.values.range::<[u8], _>((Bound::Included(&range.start[..]), Bound::Unbounded));
        from.take_while(|(key, _)| range.contains(key)).map(|(key, damaged)| (key, damaged.fate))
    }

    /// The values in `range` that no replica can read.
    fn lost_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, Fate)> {
        self.values_in(range).filter(|(_, fate)| *fate >= Fate::Lost)
    }

    /// A write of `key` is done. The node finds out later that the damaged value is gone.
    #[inline]
    pub fn note_replaced(&mut self, key: &[u8]) {
        if !self.values.is_empty() {
            self.values.remove(key);
        }
    }

    /// The answer to a request that needs the value of `key`.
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

    /// Refuses a write whose entry would stall this replica.
    #[inline]
    pub fn check(&self, op: &Op) -> Result<(), Refusal> {
        if self.values.is_empty() || op.is_read() {
            return Ok(());
        }
        // The entry of a discarded value stalls on purpose, since that removes its row.
        let needs = |key: &[u8], is_plain: bool| {
            let damaged = self.values.get(key);
            damaged.is_some_and(|damaged| !(is_plain && (damaged.can_overwrite || damaged.fate == Fate::Discarded)))
        };
        let needed = match op {
            Op::Write(write) => needs(&write.key, !needs_old_value(write)).then_some(&write.key[..]),
            // The other steps end a transaction, and must not be refused.
            Op::Txn(txn) if txn.program().is_some() || matches!(**txn, TxnOp::Lock(_)) => {
                txn.keys().map(|key| &key[..]).find(|key| needs(key, false))
            }
            _ => None,
        };
        needed.map_or(Ok(()), |key| Err(self.refusal(key)))
    }
}

impl Store {
    /// Makes witnesses of the replicas of `shards`, which have met a damaged page in earlier runs, and of so many
    /// `neighbours` on each side of them.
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

    /// The node has found, repaired or sought damaged values. These are all that are left.
    pub(super) fn learn_damage(&mut self, values: BTreeMap<Bytes, Damaged>) {
        self.damage.values = values;
        self.resume_stalled(false);
    }

    /// Lets the stalled replicas try again. With `may_ask` those that need a snapshot ask for one.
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
                // A store that seemed to be ahead was not. Until this replica appends again, no leader can commit.
                Some(Fate::Lost) => group.forgo_snapshot(),
                Some(Fate::Sought | Fate::Superseded) => {}
            });
            self.touch(shard);
        }
    }

    /// Answers with the hashes of all replicas, or with the store's part of the report on its disk.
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
