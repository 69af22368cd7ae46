//! The sole owner of the raft-rs state. Other modules read that state through `Deref`, and modify it only through the
//! methods of [`Node`].
//!
//! The methods in this file forward to the public interface of raft-rs. [`deviations`] contains every change that goes
//! beyond that interface.

mod deviations;

use std::ops::Deref;

use raft::{
    GetEntriesContext, LightReady, Raft, RawNode, Ready, SnapshotStatus, StateRole,
    eraftpb::{ConfChange, ConfState, Message},
};

use super::{ApplyState, GroupConfig, log::Log};
use crate::{
    planted,
    threshold::{Threshold, threshold},
};

/// The approximate maximum bytes of committed entries that one ready cycle applies.
pub(super) const APPLY_BYTES_MAX: Threshold<u64> = threshold!("apply-bytes", 8 << 20);
/// A leader rejects proposals while its uncommitted entries exceed this multiple of `compact_bytes` (or of
/// `max_entry_bytes`, if that is larger).
const UNCOMMITTED_BYTES_LIMIT_FACTOR: u64 = 4;

/// A wrapper around the raft-rs `RawNode` of one replica.
pub(super) struct Node {
    raw: RawNode<Log>,
    /// Whether this replica must [jump to a much later raft term](Self::jump_to_later_term) when it next campaigns. Set
    /// if its data directory may have been restored from an old volume snapshot, so that it does not reuse terms that
    /// the group has used since.
    must_skip_terms_after_restore: bool,
}

/// Gives read-only access to the raft-rs state. `DerefMut` is deliberately missing, so that other modules cannot change
/// that state, and all deviations from the behaviour of raft-rs stay in the `deviations` module. The [`Log`] is our own
/// type, and asserts its own invariants.
impl Deref for Node {
    type Target = Raft<Log>;

    #[inline]
    fn deref(&self) -> &Raft<Log> {
        &self.raw.raft
    }
}

impl Node {
    pub fn open(config: &GroupConfig, apply_state: &ApplyState, log: Log, may_be_restored: bool) -> raft::Result<Node> {
        let config = raft::Config {
            id: apply_state.replica.0,
            election_tick: config.election_ticks,
            heartbeat_tick: config.heartbeat_ticks,
            applied: apply_state.applied,
            max_size_per_msg: config.max_size_per_msg,
            max_inflight_msgs: config.max_inflight_msgs,
            check_quorum: true,
            skip_bcast_commit: !config.broadcasts_commit,
            pre_vote: true,
            max_uncommitted_size: UNCOMMITTED_BYTES_LIMIT_FACTOR * config.compact_bytes.max(config.max_entry_bytes),
            max_committed_size_per_ready: APPLY_BYTES_MAX.get(),
            ..Default::default()
        };
        let raw = RawNode::new(&config, log, &slog::Logger::root(slog::Discard, slog::o!()))?;
        planted!(IgnoreDivergedLog, let may_be_restored = false);
        Ok(Node { raw, must_skip_terms_after_restore: may_be_restored })
    }

    #[inline]
    pub fn is_leader(&self) -> bool {
        self.state == StateRole::Leader
    }

    /// Returns whether this replica is a follower that knows its leader.
    #[inline]
    pub fn has_leader(&self) -> bool {
        self.state == StateRole::Follower && self.leader_id != raft::INVALID_ID
    }

    /// Returns the log for writing. raft-rs itself only reads it.
    #[inline]
    pub fn mut_store(&mut self) -> &mut Log {
        self.raw.mut_store()
    }

    /// Passes a message to raft-rs. Errors are dropped: raft-rs returns them for messages that it ignores, such as
    /// responses from removed replicas.
    #[inline]
    pub fn step(&mut self, message: Message) {
        let _ = self.raw.step(message);
        if self.must_skip_terms_after_restore {
            self.jump_to_later_term();
        }
    }

    /// Starts an election if this replica is a voter. raft-rs refuses while a membership change is unapplied, in which
    /// case the next election timeout retries.
    pub fn campaign(&mut self) {
        // Check `promotable` (whether this replica is a voter) here. raft-rs checks it only when its own timer starts
        // an election, not in an explicit `campaign`.
        if self.promotable() {
            self.skip_terms_if_sole_voter();
            let _ = self.raw.campaign();
        }
    }

    #[inline]
    pub fn propose(&mut self, data: Vec<u8>) -> raft::Result<()> {
        self.raw.propose(Vec::new(), data)
    }

    pub fn propose_conf_change(&mut self, context: Vec<u8>, change: ConfChange) -> raft::Result<()> {
        self.raw.propose_conf_change(context, change)
    }

    pub fn apply_conf_change(&mut self, change: &ConfChange) -> raft::Result<ConfState> {
        let conf = self.raw.apply_conf_change(change)?;
        self.mut_store().set_conf(conf.clone());
        Ok(conf)
    }

    #[inline]
    pub fn read_index(&mut self, context: Vec<u8>) {
        self.raw.read_index(context);
    }

    pub fn transfer_leader(&mut self, to: u64) {
        self.raw.transfer_leader(to);
    }

    /// Broadcasts a heartbeat immediately, if this replica is the leader.
    pub fn ping(&mut self) {
        self.raw.ping();
    }

    pub fn report_unreachable(&mut self, id: u64) {
        self.raw.report_unreachable(id);
    }

    pub fn report_snapshot(&mut self, id: u64, status: SnapshotStatus) {
        self.raw.report_snapshot(id, status);
    }

    pub fn on_entries_fetched(&mut self, context: GetEntriesContext) {
        self.raw.on_entries_fetched(context);
    }

    #[inline]
    pub fn has_ready(&self) -> bool {
        self.raw.has_ready()
    }

    #[inline]
    pub fn ready(&mut self) -> Ready {
        self.raw.ready()
    }

    /// Tells raft-rs that the changes in `ready` have been written to the storage engine, and that the entries up to
    /// `applied` are applied.
    #[inline]
    pub fn advance(&mut self, ready: Ready, applied: u64) -> LightReady {
        let light = self.raw.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            self.mut_store().set_commit(commit);
        }
        self.raw.advance_apply_to(applied);
        light
    }
}
