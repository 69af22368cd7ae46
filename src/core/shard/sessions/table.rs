//! All sessions of a shard in one in-memory table, for the rare operations that need them all: expiry, splits, merges
//! and raft snapshots.

use std::{cmp::Reverse, collections::BTreeMap};

use serde::{Deserialize, Serialize};

use crate::wire::{ConditionalWriteResult, SessionSequence};

/// A client session expires after this many milliseconds without a write, not counting outages of the shard.
pub(super) const IDLE_TIMEOUT_MILLIS: u64 = 10 * 60_000;
/// The number of session entries that triggers pruning. A merge sends all entries, of about 60 bytes each, in one
/// message with the shard's rows, and that message must fit into a network frame.
pub(super) const SESSION_ENTRIES_MAX: u32 = 4096;
/// The maximum number of client sessions that remain after the session table is pruned. It is well below
/// [`SESSION_ENTRIES_MAX`], the size that triggers pruning, so that many writes pass between two prunings.
pub(super) const SESSIONS_AFTER_PRUNING_MAX: usize = 3072;
/// The maximum number of per-user floors left after pruning. A floor is the highest sequence number of a user's expired
/// sessions.
const FLOORS_AFTER_PRUNING_MAX: usize = 512;

/// The key of an entry in the session table: a user and a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct SessionKey {
    pub user_hash: u64,
    /// The session id, or zero for the entry that holds the user's floor: the highest sequence number of their expired
    /// sessions.
    pub session: u64,
}

impl SessionKey {
    pub fn from_sequence(sequence: SessionSequence) -> SessionKey {
        SessionKey { user_hash: sequence.user, session: sequence.session.get() }
    }

    /// Returns the key of this user's special entry in the session table, which holds the highest sequence number that
    /// any of the user's expired sessions has used.
    pub fn expired_sessions_key(self) -> SessionKey {
        SessionKey { session: 0, ..self }
    }
}

/// The highest sequence number used so far, either by one client session or by all expired sessions of one user. For a
/// single session, it also holds the result of the last write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SessionWatermark {
    /// The highest sequence number used so far. A write that arrives with this number or a lower one is a retry or is
    /// stale, and is not executed.
    pub last_sequence_number: u64,
    /// The shard's service time (its clock minus outages) when the entry last changed.
    pub last_change_millis: u64,
    /// The hash of the write's id, and the write's result. `None` if the entry only holds the highest sequence number
    /// of a user's expired sessions.
    pub write_hash_and_result: Option<([u8; 16], ConditionalWriteResult)>,
}

/// The last write of each client session in a shard. For each user, it also keeps the highest sequence number of their
/// evicted sessions, up to which writes are rejected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::shard) struct SessionTable(pub(super) BTreeMap<SessionKey, SessionWatermark>);

impl SessionTable {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Inserts `entry`, unless the existing entry of `session_key` has an equal or higher sequence number.
    pub(super) fn insert_if_higher(&mut self, session_key: SessionKey, entry: SessionWatermark) {
        let kept = self.0.entry(session_key).or_insert(entry);
        if kept.last_sequence_number < entry.last_sequence_number {
            *kept = entry;
        }
    }

    /// Evicts idle and excess sessions. Each user keeps a *floor*, the highest sequence number of their evicted
    /// sessions, up to which writes are rejected. Returns the highest floor that was itself evicted, which the caller
    /// must apply to all users.
    pub(super) fn prune(&mut self, time: u64) -> u64 {
        let mut count_by_user = BTreeMap::new();
        let mut sessions = Vec::new();
        for (session_key, entry) in
            self.entries_newest_first(|session_key| session_key != session_key.expired_sessions_key())
        {
            let rank: &mut usize = count_by_user.entry(session_key.user_hash).or_default();
            *rank += 1;
            let is_idle = entry.last_change_millis.saturating_add(IDLE_TIMEOUT_MILLIS) < time;
            sessions.push((is_idle, *rank, session_key, entry.last_sequence_number));
        }
        // Order the sessions so that every user's newest session comes first, then every user's second newest, and so
        // on. Eviction removes from the end, so a user who opens many sessions evicts only their own.
        sessions.sort_by_key(|(is_idle, rank, ..)| (*is_idle, *rank));
        for (index, (is_idle, _, session_key, last_sequence_number)) in sessions.into_iter().enumerate() {
            if is_idle || index >= SESSIONS_AFTER_PRUNING_MAX {
                self.0.remove(&session_key);
                self.insert_if_higher(
                    session_key.expired_sessions_key(),
                    SessionWatermark { last_sequence_number, last_change_millis: time, write_hash_and_result: None },
                );
            }
        }
        let mut shared_floor = 0;
        for (session_key, entry) in self
            .entries_newest_first(|session_key| session_key == session_key.expired_sessions_key())
            .into_iter()
            .skip(FLOORS_AFTER_PRUNING_MAX)
        {
            self.0.remove(&session_key);
            shared_floor = shared_floor.max(entry.last_sequence_number);
        }
        assert!(self.0.len() < SESSION_ENTRIES_MAX as usize, "the session table is still full after pruning");
        shared_floor
    }

    fn entries_newest_first(&self, is_wanted: fn(SessionKey) -> bool) -> Vec<(SessionKey, SessionWatermark)> {
        let mut entries: Vec<_> =
            self.0.clone().into_iter().filter(|(session_key, _)| is_wanted(*session_key)).collect();
        entries.sort_by_key(|(_, entry)| Reverse((entry.last_change_millis, entry.last_sequence_number)));
        entries
    }
}
