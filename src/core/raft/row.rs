//! The persisted apply state of a replica. It is stored in a single row, so that it changes atomically.

use bytes::Bytes;
use raft::eraftpb::ConfState;
use serde::{Deserialize, Serialize};

use super::INITIAL_LOG_INDEX;
use crate::{
    engine::{Batch, EngineError, Table, View, group_key, group_key_array},
    types::{Peer, PeerRole, ReplicaId, ShardId},
    wire::{decode, encode},
};

/// The persisted apply state of a replica. It is written in the same batch that applies entries, truncates the log or
/// installs a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyState {
    /// The id of this store's replica.
    pub replica: ReplicaId,
    /// The membership version (`conf_ver`) of the leader or candidate whose message created this replica. Only a
    /// membership that has a higher `conf_ver` and excludes the replica may remove it.
    pub conf_ver_at_creation: u64,
    /// The index of the last applied entry, or zero before the first snapshot.
    pub applied: u64,
    /// The term of the last applied entry.
    pub applied_term: u64,
    /// A rolling hash over all applied entries. It reveals an entry that was applied twice, even if the data are
    /// unchanged.
    pub rolling_hash: u64,
    /// The index of the last entry that was compacted out of the log.
    pub truncated_index: u64,
    /// The term of the last compacted entry.
    pub truncated_term: u64,
    /// The replica ids of the voters.
    pub voters: Vec<u64>,
    /// The replica ids of the learners.
    pub learners: Vec<u64>,
    /// The state machine's encoded metadata. Empty before the first snapshot.
    pub machine_metadata: Bytes,
}

impl ApplyState {
    /// Returns the state of an empty replica that waits for its first snapshot.
    pub fn uninitialised(replica: ReplicaId, conf_ver_at_creation: u64) -> ApplyState {
        ApplyState {
            replica,
            conf_ver_at_creation,
            applied: 0,
            applied_term: 0,
            rolling_hash: 0,
            truncated_index: 0,
            truncated_term: 0,
            voters: Vec::new(),
            learners: Vec::new(),
            machine_metadata: Bytes::new(),
        }
    }

    /// Returns whether the replica belongs to its group, according to the membership that it has applied.
    pub fn is_member(&self) -> bool {
        self.voters.contains(&self.replica.0) || self.learners.contains(&self.replica.0)
    }

    /// Returns the initial state of a replica in a new group whose members are `peers`.
    pub fn initial(replica: ReplicaId, peers: &[Peer], machine_metadata: Vec<u8>) -> ApplyState {
        let ids_with_role = |role| peers.iter().filter(|peer| peer.role == role).map(|peer| peer.replica.0).collect();
        ApplyState {
            replica,
            conf_ver_at_creation: 0,
            applied: INITIAL_LOG_INDEX,
            applied_term: INITIAL_LOG_INDEX,
            rolling_hash: 0,
            truncated_index: INITIAL_LOG_INDEX,
            truncated_term: INITIAL_LOG_INDEX,
            voters: ids_with_role(PeerRole::Voter),
            learners: ids_with_role(PeerRole::Learner),
            machine_metadata: machine_metadata.into(),
        }
    }

    /// Returns whether the replica has data, either since its group was created or from a snapshot.
    pub fn is_initialised(&self) -> bool {
        !self.machine_metadata.is_empty()
    }

    /// Reads the apply state of `shard`. Returns `None` if this store has no replica of it.
    pub fn read(view: &View, shard: ShardId) -> Result<Option<ApplyState>, EngineError> {
        let row = view.get(Table::Group, &group_key(shard))?;
        row.map(|row| Ok(decode(&row)?)).transpose()
    }

    /// Writes this state to `batch`.
    pub fn write(&self, shard: ShardId, batch: &mut Batch) {
        assert!(self.truncated_index <= self.applied, "the log of {shard} was truncated past what is applied");
        batch.write(Table::Group, &group_key_array(shard), Some(encode(self).into()));
    }

    pub(super) fn conf_state(&self) -> ConfState {
        ConfState { voters: self.voters.clone(), learners: self.learners.clone(), ..Default::default() }
    }

    pub(super) fn set_conf_state(&mut self, conf: &ConfState) {
        assert!(conf.voters_outgoing.is_empty(), "no joint membership is ever proposed");
        self.voters = conf.voters.clone();
        self.learners = conf.learners.clone();
    }
}
