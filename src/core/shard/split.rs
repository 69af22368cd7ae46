//! Applies shard splits, which take two commands.
//!
//! Both halves must start with their exact size and checksum, identical on every replica, but a large shard cannot be
//! scanned while an entry is applied. `PrepareSplit` therefore sets the split key, and from then on each replica tracks
//! the changes left of it. The leader computes the stats of the left half from a view, subtracts the changes tracked up
//! to that view, and sends the result in `Split`. The left half gets that result plus all tracked changes, and the
//! right half gets the remainder. Applying a split reads no data row.

use bytes::Bytes;

use super::{
    ApplySideEffect, KvMachine, PreparedSplit, Reply, ShardStats, range_state::MergeAndTombstoneState,
    replays::StoredTxnResultsTable, sessions::SessionTable,
};
use crate::{
    engine::EngineError,
    planted,
    probe::probe,
    types::{Epoch, KeyRange, Peer, ReplicaId, Shard, ShardId},
};

impl KvMachine {
    pub(super) fn prepare_split(&mut self, epoch_version: u64, key: Bytes, shard: ShardId) -> Reply {
        let range = &self.shard.range;
        if epoch_version != self.shard.epoch.version || self.is_frozen() || key <= range.start || !range.contains(&key)
        {
            return Reply::StaleEpoch(self.shard.clone());
        }
        probe!(SplitsAndMerges, self.prepared_split.is_some(), "a split is prepared over one that was abandoned");
        self.prepared_split =
            Some(PreparedSplit { key, new_shard_id: shard, left_half_stats_delta: ShardStats::default() });
        Reply::SplitPrepared
    }

    pub(super) fn split(
        &mut self,
        epoch: Epoch,
        shard: ShardId,
        replicas: &[ReplicaId],
        left: ShardStats,
        is_pinned: bool,
        (packed_sessions, packed_txn_results): (SessionTable, StoredTxnResultsTable),
    ) -> Result<Reply, EngineError> {
        let is_stale = epoch != self.shard.epoch;
        let is_prepared = self.prepared_split.as_ref().is_some_and(|prepared| prepared.new_shard_id == shard);
        let is_merging = self.is_frozen() || self.has_unconfirmed_merge();
        if is_stale || is_merging || !is_prepared || replicas.len() != self.shard.peers.len() {
            return Ok(Reply::StaleEpoch(self.shard.clone()));
        }
        let PreparedSplit { key, left_half_stats_delta, .. } = self.prepared_split.take().expect("checked above");
        let left = left.plus(left_half_stats_delta);
        if left.bytes > self.stats.bytes {
            let part = left.bytes;
            let all = self.stats.bytes;
            return Err(EngineError::CorruptRow(format!(
                "{}: the left half of a split has {part} bytes, but the whole shard has only {all}",
                self.shard.id
            )));
        }
        probe!(SplitsAndMerges, self.shard_time_millis > 0, "a shard with lifetimes is split");
        let mut right = KvMachine {
            revision: self.revision,
            shard_time_millis: self.shard_time_millis,
            clock: self.clock,
            fenced_txn_number_max: self.fenced_txn_number_max,
            // Copy all client sessions to the new right shard. A session does not record which key it last wrote, so
            // either half of the split may receive a retry of that write.
            session_summary: self.session_summary,
            packed_sessions,
            stored_results_summary: self.stored_results_summary,
            stored_results_in_transfer: packed_txn_results,
            ..KvMachine::new(self.right_half_descriptor(&key, shard, replicas), self.stats.minus(left))
        }
        .clear_recent_history();
        planted!(LoseRevision, right = KvMachine { revision: 0, ..right }.clear_recent_history());
        self.stats = left;
        self.shard.range.end = key.to_vec();
        self.shard.epoch.version += 1;
        if let Some(state) = self.merge_and_tombstone_state.take() {
            self.merge_and_tombstone_state = Some(Box::new(MergeAndTombstoneState {
                is_start_boundary_pinned: state.is_start_boundary_pinned,
                right_neighbour: shard,
                ..state.for_subrange(&self.shard.range)
            }));
            let inherited = state.for_subrange(&right.shard.range);
            right.merge_and_tombstone_state =
                Some(Box::new(MergeAndTombstoneState { right_neighbour: state.right_neighbour, ..inherited }));
        }
        let right = if is_pinned { right.with_start_boundary_pinned() } else { right };
        self.events.push(ApplySideEffect::Split { left: self.shard.clone(), right: Box::new(right) });
        Ok(Reply::DescriptorChanged(self.shard.clone()))
    }

    pub(super) fn pin_start_boundary(&mut self, epoch_version: u64) -> Reply {
        if epoch_version != self.shard.epoch.version || self.is_frozen() {
            return Reply::StaleEpoch(self.shard.clone());
        }
        self.merge_and_tombstone_state_mut().is_start_boundary_pinned = true;
        Reply::Done
    }

    /// Builds the descriptor of the new right half, which starts at `key`.
    fn right_half_descriptor(&self, key: &[u8], id: ShardId, replicas: &[ReplicaId]) -> Shard {
        let new_peer = |(peer, replica): (&Peer, &ReplicaId)| Peer { replica: *replica, ..*peer };
        Shard {
            id,
            range: KeyRange { start: key.to_vec(), end: self.shard.range.end.clone() },
            epoch: Epoch { version: self.shard.epoch.version + 1, ..self.shard.epoch },
            peers: self.shard.peers.iter().zip(replicas).map(new_peer).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine() -> KvMachine {
        let range = KeyRange { start: b"b".to_vec(), end: b"d\xff".to_vec() };
        let epoch = Epoch { conf_ver: 1, version: 4 };
        KvMachine::new(Shard { id: ShardId(1), range, epoch, peers: Vec::new() }, ShardStats::default())
    }

    #[test]
    fn split_key_may_be_any_bytes_inside_the_range() {
        let prepare = |epoch_version, key: &'static [u8]| {
            let mut machine = machine();
            let reply = machine.prepare_split(epoch_version, Bytes::from_static(key), ShardId(2));
            assert_eq!(reply == Reply::SplitPrepared, machine.prepared_split.is_some());
            machine.prepared_split.is_some()
        };
        for inside in [&b"b\0"[..], b"b\xff\xff", b"c", b"d\xfe\xff", "d\u{20ac}".as_bytes()] {
            assert!(prepare(4, inside), "{inside:?}");
            assert!(!prepare(3, inside) && !prepare(5, inside), "{inside:?} on another range");
        }
        for outside in [&b""[..], b"\0", b"a\xff", b"b", b"d\xff", b"d\xff\0", b"e"] {
            assert!(!prepare(4, outside), "{outside:?}");
        }
    }

    #[test]
    fn split_halves_meet_at_the_split_key() {
        let mut machine = machine();
        machine.prepare_split(4, Bytes::from_static(b"c\xff"), ShardId(2));
        let epoch = machine.shard.epoch;
        assert!(
            matches!(
                machine.split(epoch, ShardId(3), &[], ShardStats::default(), false, Default::default()),
                Ok(Reply::StaleEpoch(_))
            ),
            "the split was prepared for another shard id"
        );
        assert!(matches!(
            machine.split(epoch, ShardId(2), &[], ShardStats::default(), false, Default::default()),
            Ok(Reply::DescriptorChanged(_))
        ));
        let [ApplySideEffect::Split { left, right }] = &machine.events[..] else { panic!() };
        let right = &right.shard;
        assert_eq!(
            (&left.range.end, &right.range.start, &right.range.end),
            (&b"c\xff".to_vec(), &b"c\xff".to_vec(), &b"d\xff".to_vec())
        );
        assert_eq!((left.epoch.version, right.epoch.version), (5, 5));
        assert!(
            matches!(
                machine.split(epoch, ShardId(2), &[], ShardStats::default(), false, Default::default()),
                Ok(Reply::StaleEpoch(_))
            ),
            "a repeated split is a no-op"
        );
    }
}
