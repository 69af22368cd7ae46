//! Raft snapshots. When raft-rs requests a snapshot, it gets an empty placeholder. The next turn fills the message with
//! the index, term, membership and state machine metadata from its view.
//!
//! The store streams the rows separately. It recognises the message by [`Outgoing::is_snapshot`], reads the rows from
//! the same view, and reports when the transfer ends.

use super::*;
use crate::probe::probe;

/// Whether a replica should install an incoming raft snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotUse {
    /// The snapshot contains state that this replica lacks.
    Needed,
    /// The replica already has everything that the snapshot contains.
    Useless,
    /// The snapshot comes from a stale leader or its membership excludes this replica, or this replica is a witness.
    Outdated,
}

/// Returns the metadata of the snapshot in `message`.
fn metadata(message: &Message) -> &SnapshotMetadata {
    message.get_snapshot().get_metadata()
}

impl<M: Machine> Group<M> {
    /// Returns the state machine that installing the snapshot in `message` would produce.
    pub fn machine_of(message: &RaftMessage, view: &View) -> Result<M, EngineError> {
        M::open(&Self::machine_row_of(message)?, view)
    }

    /// Extracts the state machine's metadata row from the snapshot in `message`.
    pub(crate) fn machine_row_of(message: &RaftMessage) -> Result<Vec<u8>, EngineError> {
        let message = Message::parse_from_bytes(&message.message).map_err(|e| EngineError::Damaged(e.to_string()))?;
        Ok(decode::<(u64, Vec<u8>)>(&message.get_snapshot().data)?.1)
    }

    /// Returns the index of the snapshot in `message`, or 0 if the message cannot be decoded.
    pub fn snapshot_index(message: &RaftMessage) -> u64 {
        Message::parse_from_bytes(&message.message).map_or(0, |message| metadata(&message).index)
    }

    /// Decides whether this replica should install the snapshot in `message`. raft-rs installs exactly those that are
    /// [`SnapshotUse::Needed`].
    pub fn judge_snapshot(&self, message: &RaftMessage) -> SnapshotUse {
        let Ok(message) = Message::parse_from_bytes(&message.message) else { return SnapshotUse::Outdated };
        let (metadata, raft) = (metadata(&message), &self.raft);
        let conf = metadata.get_conf_state();
        let is_member = conf.voters.contains(&raft.id) || conf.learners.contains(&raft.id);
        if message.term < raft.term || self.leads() || !is_member {
            return SnapshotUse::Outdated;
        }
        // A witness with data must not install a snapshot. Installing reads the old rows to delete them, so every
        // restart would resume the installation and hit the corrupt page again.
        let needed =
            if self.is_witness && self.machine.is_some() { SnapshotUse::Outdated } else { SnapshotUse::Needed };
        if self.unapplied.needs_snapshot() && self.is_covered_by(metadata.index) {
            return needed;
        }
        let log = &raft.raft_log;
        if metadata.index <= log.committed || log.match_term(metadata.index, metadata.term) {
            return SnapshotUse::Useless;
        }
        needed
    }

    /// Returns whether this leader is waiting for `replica` to receive a snapshot.
    pub fn is_sending_snapshot(&self, replica: ReplicaId) -> bool {
        let progress = self.raft.prs().get(replica.0);
        self.leads() && progress.is_some_and(|progress| progress.state == raft::ProgressState::Snapshot)
    }

    /// Records progress of the snapshot transfer to `replica`, which resets its timeout.
    pub fn snapshot_moves(&mut self, replica: ReplicaId) {
        self.peers.advance_snapshot(replica.0);
    }

    /// Reports that the snapshot transfer to `replica` has succeeded or failed.
    pub fn snapshot_ended(&mut self, replica: ReplicaId, has_arrived: bool) {
        if self.is_sending_snapshot(replica) {
            let status = if has_arrived { raft::SnapshotStatus::Finish } else { raft::SnapshotStatus::Failure };
            self.raft.report_snapshot(replica.0, status);
        }
        self.peers.end_snapshot(replica.0);
        self.has_newcomer |= has_arrived;
    }

    /// Fails snapshot transfers that have stopped making progress, so that they are retried. raft-rs would wait forever
    /// for a lost snapshot.
    pub(super) fn retry_snapshots(&mut self) {
        let lost = self.peers.tick_snapshots(SNAPSHOT_ELECTIONS * self.config.election_ticks);
        probe!(Snapshots, !lost.is_empty(), "a leader gives up a snapshot without progress");
        lost.into_iter().for_each(|id| self.snapshot_ended(ReplicaId(id), false));
        if !self.leads() {
            self.peers.forget_snapshots();
        }
    }

    /// Fills in the placeholder snapshot messages created since the last turn, and queues them for sending.
    pub(super) fn fill_snapshots(
        &mut self,
        view: &View,
        out: &mut GroupReady<M::Reply, M::Event>,
    ) -> Result<(), EngineError> {
        let promised = std::mem::take(&mut self.unfilled_snapshots);
        if promised.is_empty() || !self.leads() {
            return Ok(());
        }
        let row = GroupRow::read(view, self.shard)?.filter(|row| row.is_initialised());
        let row = row.ok_or_else(|| EngineError::Damaged(format!("{}: a leader without a row", self.shard)))?;
        let snapshot = snapshot(&row, encode(&(row.rolling, M::snapshot(&row.machine, view)?)));
        for mut message in promised.into_iter().filter(|message| message.term == self.raft.term) {
            message.set_snapshot(snapshot.clone());
            self.peers.begin_snapshot(message.to);
            out.send_before_commit.extend(self.to_outgoing(&message));
        }
        Ok(())
    }

    pub(super) fn install(
        &mut self,
        snapshot: Snapshot,
        batch: &mut Batch,
        out: &mut GroupReady<M::Reply, M::Event>,
    ) -> Result<(), EngineError> {
        let metadata = snapshot.get_metadata();
        assert!(metadata.index > self.row.applied, "{}: a snapshot goes back", self.shard);
        let (rolling, data): (u64, Vec<u8>) = decode(&snapshot.data)?;
        let mut machine = M::install(&data, batch)?;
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
        self.row.applied = metadata.index;
        self.row.applied_term = metadata.term;
        self.row.rolling = rolling;
        self.row.truncated = metadata.index;
        planted!(ForgetSnapshotTerm, keep old_term = self.row.truncated_term);
        self.row.truncated_term = metadata.term;
        planted!(ForgetSnapshotTerm, self.row.truncated_term = old_term);
        self.row.set_conf_state(&conf);
        self.row.machine = machine.row().into();
        self.row.write(self.shard, batch);
        self.raft.mut_store().restart_from(metadata.index, metadata.term, conf, batch);
        out.facts.push(Fact::Installed {
            shard: self.shard,
            replica: self.row.replica,
            index: metadata.index,
            rolling,
            data: machine.data_hash(),
        });
        out.events.extend(machine.take_events());
        self.machine = Some(machine);
        Ok(())
    }
}

/// Builds a raft snapshot from the apply state `row` and the state machine's payload `data`.
fn snapshot(row: &GroupRow, data: Vec<u8>) -> Snapshot {
    let metadata = SnapshotMetadata {
        index: row.applied,
        term: row.applied_term,
        conf_state: protobuf::SingularPtrField::some(row.conf_state()),
        ..Default::default()
    };
    planted!(SnapshotIndex, let metadata = SnapshotMetadata { index: row.applied - 1, ..metadata });
    let mut snapshot = Snapshot { data: data.into(), ..Default::default() };
    snapshot.set_metadata(metadata);
    snapshot
}
