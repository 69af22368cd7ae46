//! Tracks the corrupt values of a store. The node fetches intact copies from other replicas, and reports the repair
//! status of each value to the store. Until a value is repaired, requests that need it are rejected, and a replica that
//! needs it to apply an entry stalls.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;

use super::{CorruptionStatus, Send, Store, Ticket};
use crate::{
    engine::{EngineError, FailedRead},
    probe::probe,
    raft::Group,
    shard::needs_old_value,
    types::{KeyRange, ShardId, abbreviate_key},
    wire::{DiskReply, DiskReport, Op, Refusal, RefusalCause, RepairState, ReplicaHashes, TxnOp},
};

/// The maximum number of stalled replicas listed in a disk report.
const REPORTED_STALLED_REPLICAS_MAX: usize = 64;

/// Records in a corrupt page error that it occurred while processing `shard`. After the next restart,
/// [`Store::stop_applying_corrupt_shards`] can then avoid the page. Other errors are returned unchanged.
#[cold]
pub(super) fn attribute_to_shard(error: EngineError, shard: ShardId) -> EngineError {
    match error {
        EngineError::CorruptFile(fault, read) => EngineError::CorruptFile(
            fault,
            FailedRead { message: format!("{read}, in a turn of {shard}"), shard: Some(shard), ..read },
        ),
        other => other,
    }
}

/// The known corrupt values of a store, and the replicas that they have stalled.
#[derive(Default)]
pub(super) struct CorruptionTracker {
    corrupt_values: BTreeMap<Bytes, CorruptionStatus>,
    /// Shards whose replica could not apply its next entry because of a corrupt value. Some may have resumed since.
    pub stalled_shards: BTreeSet<ShardId>,
}

impl CorruptionTracker {
    /// Returns whether the repair of the corrupt value of `key` has concluded that no replica has an intact copy.
    pub fn is_lost(&self, key: &[u8]) -> bool {
        self.corrupt_values.get(key).is_some_and(|corrupt| corrupt.repair_state >= RepairState::Lost)
    }

    /// Returns the keys in `range` whose values are corrupt on this store, each with its repair status.
    pub fn corrupt_values_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, RepairState)> {
        let from = self.corrupt_values.range::<[u8], _>((Bound::Included(&range.start[..]), Bound::Unbounded));
        from.take_while(|(key, _)| range.contains(key)).map(|(key, corrupt)| (key, corrupt.repair_state))
    }

    /// Returns the keys in `range` whose values are corrupt on all replicas.
    fn lost_keys_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, RepairState)> {
        self.corrupt_values_in(range).filter(|(_, repair_state)| *repair_state >= RepairState::Lost)
    }

    /// Records that a write has replaced the value of `key`, which is thus no longer corrupt. The node's own list of
    /// corrupt values is updated only later.
    #[inline]
    pub fn record_overwrite(&mut self, key: &[u8]) {
        if !self.corrupt_values.is_empty() {
            self.corrupt_values.remove(key);
        }
    }

    /// Returns the error for a request that needs the corrupt value of `key`.
    pub fn corrupt_value_refusal(&self, key: &[u8]) -> Refusal {
        let name = abbreviate_key(key);
        match self.corrupt_values.get(key).filter(|corrupt| corrupt.repair_state >= RepairState::Lost) {
            None => Refusal::unavailable(format!("the value of the key \"{name}\" is damaged on this disk")),
            Some(CorruptionStatus { can_overwrite_value, .. }) => {
                probe!(Corruption, "a request needs a value that no replica can read");
                let remedy = if *can_overwrite_value {
                    "overwrite or delete it in a request of its own"
                } else {
                    "`matrixkv ctl verify --delete-lost`"
                };
                let reason = format!("the value of the key \"{name}\" is damaged on all its replicas; {remedy}");
                Refusal::new(RefusalCause::ValueLost, reason)
            }
        }
    }

    /// Rejects a write that needs a corrupt value, because applying it would stall this replica.
    #[inline]
    pub fn reject_write_needing_corrupt_value(&self, op: &Op) -> Result<(), Refusal> {
        if self.corrupt_values.is_empty() || op.is_read() {
            return Ok(());
        }
        // Reject a write to a key whose stored value is corrupt. The exception is a write that does not read the old
        // value (`is_plain`), provided that either:
        // - the corrupt value can be replaced without being read (`can_overwrite_value`); or
        // - an administrator has discarded the value, because it is corrupt on all replicas.
        //
        // Applying such a write stalls the replica on purpose, so that `resume_stalled_replicas` removes the unreadable
        // row.
        let needs = |key: &[u8], is_plain: bool| {
            let corrupt = self.corrupt_values.get(key);
            corrupt.is_some_and(|corrupt| {
                !(is_plain && (corrupt.can_overwrite_value || corrupt.repair_state == RepairState::Discarded))
            })
        };
        let needed = match op {
            Op::Write(write) => needs(&write.key, !needs_old_value(write)).then_some(&write.key[..]),
            // Check only the transaction requests that lock keys or run a program. All other requests finish a
            // transaction that is already under way, and must not be rejected because of a corrupt value.
            Op::Txn(txn) if txn.program().is_some() || matches!(**txn, TxnOp::Lock(_)) => {
                txn.keys().map(|key| &key[..]).find(|key| needs(key, false))
            }
            _ => None,
        };
        needed.map_or(Ok(()), |key| Err(self.corrupt_value_refusal(key)))
    }
}

impl Store {
    /// Turns the replicas of `shards`, which hit a corrupt page in earlier runs, into witnesses (voters that apply no
    /// entries), so that they do not read the page again. The nearest `neighbours` replicas on each side, in key order,
    /// become witnesses too, because the page may also hold their rows.
    pub fn stop_applying_corrupt_shards(&mut self, shards: impl IntoIterator<Item = ShardId>, neighbours: usize) {
        let mut by_key: Vec<_> = self.replicas.groups().filter_map(|(id, _)| self.replicas.descriptor(id)).collect();
        by_key.sort_by_key(|shard| &shard.range.start);
        let mut witnesses = BTreeSet::new();
        for id in shards {
            witnesses.insert(id);
            if let Some(position) = by_key.iter().position(|shard| shard.id == id) {
                let near = by_key.iter().enumerate().filter(|(other, _)| other.abs_diff(position) <= neighbours);
                witnesses.extend(near.map(|(_, shard)| shard.id));
            }
        }
        for shard in witnesses {
            self.make_witness(shard);
        }
    }

    /// Replaces the set of known corrupt values with the node's latest report, and retries the stalled replicas.
    pub(super) fn set_corrupt_values(&mut self, values: BTreeMap<Bytes, CorruptionStatus>) {
        self.disk_state.corruption.corrupt_values = values;
        self.resume_stalled_replicas(false);
    }

    /// Retries each replica that has stopped applying entries because one of them needs a corrupt value. How it retries
    /// depends on the repair status of that value. If `may_request_snapshot` is set, replicas that can continue only
    /// with a raft snapshot request one.
    pub(super) fn resume_stalled_replicas(&mut self, may_request_snapshot: bool) {
        for shard in std::mem::take(&mut self.disk_state.corruption.stalled_shards) {
            let Some(key) = self.replicas.active(shard).and_then(Group::blocking_corrupt_key) else { continue };
            let repair_state = self.disk_state.corruption.corrupt_values.get(key).map(|corrupt| corrupt.repair_state);
            self.disk_state.corruption.stalled_shards.insert(shard);
            let range = self.replicas.descriptor(shard).map(|shard| &shard.range);
            let worst = range.and_then(|range| {
                self.disk_state.corruption.lost_keys_in(range).map(|(_, repair_state)| repair_state).max()
            });
            self.with_group(shard, |group| group.set_awaits_lost_key_deletion(worst == Some(RepairState::Discarded)));
            self.with_group(shard, |group| match repair_state {
                None => group.retry_stalled_entry(),
                Some(RepairState::Superseded) if worst.is_some() && !group.is_leader() => {
                    probe!(Corruption, "a stalled replica waits for the removal of another lost value");
                    group.cancel_snapshot_wait();
                }
                Some(RepairState::Superseded) if may_request_snapshot => group.skip_stalled_entry_via_snapshot(),
                Some(RepairState::Discarded) => group.discard_lost_value(),
                // The search for a copy of the corrupt value found no replica with an intact or newer row, so a
                // snapshot cannot help. Stop waiting for a snapshot and append entries again, because the leader may
                // need this replica for a quorum.
                Some(RepairState::Lost) => group.cancel_snapshot_wait(),
                Some(RepairState::SearchingForIntactCopy | RepairState::Superseded) => {}
            });
            self.mark_dirty(shard);
        }
    }

    /// Responds with each replica's recent state hashes if `wants_hashes` is set. Otherwise responds with a
    /// `DiskReport` that has the fields known to the store, such as the shards that are stalled on a corrupt value.
    pub(super) fn report_disk_state_or_hashes(&mut self, ticket: Ticket, wants_hashes: bool) {
        let reply = if wants_hashes {
            let hashes = |(shard, group): (ShardId, &Group<_>)| ReplicaHashes {
                shard,
                hashes_by_log_index: group.recent_state_hashes(),
            };
            DiskReply::Hashes(self.replicas.groups().map(hashes).collect())
        } else {
            let stall = |shard: &ShardId| Some((*shard, self.replicas.active(*shard)?.blocking_corrupt_key()?.clone()));
            DiskReply::Report(Box::new(DiskReport {
                store: self.cx.store_id,
                is_dropping_raft_entries: self.has_no_space_for_entries(),
                stalled_shards: self
                    .disk_state
                    .corruption
                    .stalled_shards
                    .iter()
                    .filter_map(stall)
                    .take(REPORTED_STALLED_REPLICAS_MAX)
                    .collect(),
                ..DiskReport::default()
            }))
        };
        self.cx.pending_output.send_before_commit.push(Send::DiskResponse { ticket, reply });
    }
}
