//! Raft snapshots. When raft-rs requests a snapshot, it gets an empty placeholder. The next ready cycle reads the
//! index, term, membership and state machine metadata from a view of the engine, and fills them into the snapshot
//! message.
//!
//! The store streams the rows separately. It recognises the message by [`super::OutgoingRaftMessage::is_snapshot`],
//! reads the rows from the same view, and reports when the transfer ends.

use super::*;
use crate::probe::probe;

/// Whether a replica should install an incoming raft snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotVerdict {
    /// The snapshot contains state that this replica lacks.
    Needed,
    /// The replica already has everything that the snapshot contains.
    Redundant,
    /// The snapshot must not be installed, for one of these reasons:
    /// - it comes from a stale leader;
    /// - its membership excludes this replica;
    /// - this replica is a witness: it has a corrupt page, and applies nothing.
    Outdated,
}

/// Returns the metadata of the snapshot in `message`.
fn snapshot_metadata(message: &Message) -> &SnapshotMetadata {
    message.get_snapshot().get_metadata()
}

impl<M: Machine> Group<M> {
    /// Returns the state machine that installing the snapshot in `message` would produce.
    pub fn machine_from_snapshot(message: &RaftMessage, view: &View) -> Result<M, EngineError> {
        M::open(&Self::metadata_row_from_snapshot(message)?, view)
    }

    /// Extracts the state machine's metadata row from the snapshot in `message`.
    pub(crate) fn metadata_row_from_snapshot(message: &RaftMessage) -> Result<Vec<u8>, EngineError> {
        let message =
            Message::parse_from_bytes(&message.message).map_err(|e| EngineError::CorruptRow(e.to_string()))?;
        Ok(decode::<(u64, Vec<u8>)>(&message.get_snapshot().data)?.1)
    }

    /// Returns the index of the snapshot in `message`, or 0 if the message cannot be decoded.
    pub fn snapshot_index(message: &RaftMessage) -> u64 {
        Message::parse_from_bytes(&message.message).map_or(0, |message| snapshot_metadata(&message).index)
    }

    /// Decides whether this replica should install the snapshot in `message`. raft-rs installs exactly those that are
    /// [`SnapshotVerdict::Needed`].
    pub fn check_snapshot(&self, message: &RaftMessage) -> SnapshotVerdict {
        let Ok(message) = Message::parse_from_bytes(&message.message) else { return SnapshotVerdict::Outdated };
        let metadata = snapshot_metadata(&message);
        let raft = &self.raft;
        let conf = metadata.get_conf_state();
        let is_member = conf.voters.contains(&raft.id) || conf.learners.contains(&raft.id);
        if message.term < raft.term || self.is_leader() || !is_member {
            return SnapshotVerdict::Outdated;
        }
        // A witness (a replica that has stopped applying because of a corrupt page) must not install a snapshot over
        // its data. Installing reads the old rows to delete them, so every restart would resume the installation and
        // hit that page again.
        let needed =
            if self.is_witness && self.machine.is_some() { SnapshotVerdict::Outdated } else { SnapshotVerdict::Needed };
        if self.apply_queue.needs_snapshot() && self.can_snapshot_replace_log(metadata.index) {
            return needed;
        }
        let log = &raft.raft_log;
        if metadata.index <= log.committed || log.match_term(metadata.index, metadata.term) {
            return SnapshotVerdict::Redundant;
        }
        needed
    }

    /// Returns whether this leader is waiting for `replica` to receive a snapshot.
    pub fn is_sending_snapshot(&self, replica: ReplicaId) -> bool {
        let progress = self.raft.prs().get(replica.0);
        self.is_leader() && progress.is_some_and(|progress| progress.state == raft::ProgressState::Snapshot)
    }

    /// Records progress of the snapshot transfer to `replica`, which resets its timeout.
    pub fn on_snapshot_progress(&mut self, replica: ReplicaId) {
        self.peers.record_snapshot_progress(replica.0);
    }

    /// Reports that the snapshot transfer to `replica` has succeeded or failed.
    pub fn on_snapshot_finished(&mut self, replica: ReplicaId, has_arrived: bool) {
        if self.is_sending_snapshot(replica) {
            let status = if has_arrived { raft::SnapshotStatus::Finish } else { raft::SnapshotStatus::Failure };
            self.raft.report_snapshot(replica.0, status);
        }
        self.peers.end_snapshot(replica.0);
        self.has_new_follower |= has_arrived;
    }

    /// Fails snapshot transfers that have stopped making progress, so that they are retried. raft-rs would wait forever
    /// for a lost snapshot.
    pub(super) fn retry_snapshots(&mut self) {
        let lost = self.peers.tick_snapshot_timeouts(SNAPSHOT_STALL_ELECTION_TIMEOUTS * self.config.election_ticks);
        probe!(Snapshots, !lost.is_empty(), "a leader gives up a snapshot without progress");
        lost.into_iter().for_each(|id| self.on_snapshot_finished(ReplicaId(id), false));
        if !self.is_leader() {
            self.peers.clear_snapshot_timers();
        }
    }

    /// Adds the content to the raft snapshot messages that were created empty since the last ready cycle, and queues
    /// them for sending.
    pub(super) fn fill_snapshot_messages(
        &mut self,
        view: &View,
        out: &mut GroupReady<M::Reply, M::Event>,
    ) -> Result<(), EngineError> {
        let placeholders = std::mem::take(&mut self.snapshot_messages_awaiting_data);
        if placeholders.is_empty() || !self.is_leader() {
            return Ok(());
        }
        let apply_state = ApplyState::read(view, self.shard)?.filter(|state| state.is_initialised());
        let apply_state = apply_state
            .ok_or_else(|| EngineError::CorruptRow(format!("{}: the leader has no apply state", self.shard)))?;
        let snapshot = build_raft_snapshot(
            &apply_state,
            encode(&(apply_state.rolling_hash, M::snapshot(&apply_state.machine_metadata, view)?)),
        );
        for mut message in placeholders.into_iter().filter(|message| message.term == self.raft.term) {
            message.set_snapshot(snapshot.clone());
            self.peers.begin_snapshot(message.to);
            out.send_before_commit.extend(self.to_outgoing(&message));
        }
        Ok(())
    }

    pub(super) fn install_snapshot(
        &mut self,
        snapshot: Snapshot,
        batch: &mut Batch,
        out: &mut GroupReady<M::Reply, M::Event>,
    ) -> Result<(), EngineError> {
        let metadata = snapshot.get_metadata();
        assert!(
            metadata.index > self.apply_state.applied,
            "{}: snapshot index is not above the applied index",
            self.shard
        );
        let (rolling_hash, data): (u64, Vec<u8>) = decode(&snapshot.data)?;
        let mut machine = M::install_snapshot(&data, batch)?;
        let conf = metadata.get_conf_state().clone();
        probe!(
            Snapshots,
            self.machine.as_ref().is_some_and(|old| old.range() != machine.range()),
            "a snapshot takes a replica past a split"
        );
        probe!(
            Snapshots,
            self.machine.is_some() && machine.range().is_none(),
            "a member of Prophet that fell behind installs a snapshot"
        );
        self.apply_state.applied = metadata.index;
        self.apply_state.applied_term = metadata.term;
        self.apply_state.rolling_hash = rolling_hash;
        self.apply_state.truncated_index = metadata.index;
        self.apply_state.truncated_term = metadata.term;
        self.apply_state.set_conf_state(&conf);
        self.apply_state.machine_metadata = machine.encode_metadata().into();
        self.apply_state.write(self.shard, batch);
        self.raft.mut_store().reset_to_snapshot(metadata.index, metadata.term, conf, batch);
        out.trace_events.push(TraceEvent::SnapshotInstalled {
            shard: self.shard,
            replica: self.apply_state.replica,
            index: metadata.index,
            rolling_hash,
            data_hash: machine.data_hash(),
        });
        out.events.extend(machine.take_events());
        self.machine = Some(machine);
        Ok(())
    }
}

/// Builds a raft snapshot from `apply_state` and the state machine's payload `data`.
fn build_raft_snapshot(apply_state: &ApplyState, data: Vec<u8>) -> Snapshot {
    let metadata = SnapshotMetadata {
        index: apply_state.applied,
        term: apply_state.applied_term,
        conf_state: protobuf::SingularPtrField::some(apply_state.conf_state()),
        ..Default::default()
    };
    planted!(SnapshotIndex, let metadata = SnapshotMetadata { index: apply_state.applied - 1, ..metadata });
    let mut snapshot = Snapshot { data: data.into(), ..Default::default() };
    snapshot.set_metadata(metadata);
    snapshot
}
