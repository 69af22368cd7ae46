//! Entries and reads whose rows are in no cache, and old entries that a follower lacks. The group waits while its store
//! has them read on another thread, so that no other group waits for the disk.

use super::*;
use crate::probe::probe;

/// Bytes of the entries whose rows are read together, apart from the first entry.
const ENTRY_BYTES_MAX: usize = 256 << 10;

/// Whether a follower waits for old entries that are in no cache.
pub(super) enum ColdLog {
    No,
    /// With the row that the read has missed, until the store has taken it.
    Reading(Box<Wanted>, Option<Box<Miss>>),
    /// The next read of old entries waits for the disk, if it still has to.
    Read,
}

impl<M: Machine> Group<M> {
    /// From now on an entry that needs a cold row is put off until [`Self::retry_cold`].
    #[inline]
    pub(crate) fn put_off_cold_entries(&mut self) {
        self.unapplied.put_off_cold_entries();
    }

    /// The row that the next entry has missed in this turn, and the commands of the next entries.
    #[inline]
    pub(crate) fn take_miss(&mut self) -> Option<(Box<Miss>, Vec<Bytes>)> {
        let miss = self.unapplied.take_miss()?;
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let fits = bytes < ENTRY_BYTES_MAX;
            bytes += entry.data.len();
            fits
        };
        Some((miss, self.unapplied.ahead().take_while(fits).map(|entry| entry.data.clone()).collect()))
    }

    /// The next turn tries the entry of [`Self::take_miss`] again.
    pub(crate) fn retry_cold(&mut self, after: Prefetch) {
        self.unapplied.retry_cold(after);
    }

    /// That of the next read of old entries.
    pub(super) fn take_log_patience(&mut self) -> Patience {
        if matches!(self.cold_log, ColdLog::Read) {
            self.cold_log = ColdLog::No;
            return Patience::Waits;
        }
        if self.unapplied.puts_off_cold() { Patience::Fails } else { Patience::Waits }
    }

    /// One prefetch of old entries is under way at a time. The next heartbeat of another follower asks again.
    pub(super) fn wait_for_log(&mut self, wanted: Wanted, miss: Box<Miss>) {
        probe!(Raft, "a follower waits until the old entries of its leader are read");
        if matches!(self.cold_log, ColdLog::No) {
            self.cold_log = ColdLog::Reading(Box::new(wanted), Some(miss));
        }
    }

    /// The old entry that this turn has missed.
    #[inline]
    pub(crate) fn take_log_miss(&mut self) -> Option<Box<Miss>> {
        if let ColdLog::Reading(_, miss) = &mut self.cold_log { miss.take() } else { None }
    }

    /// The entries from that of [`Self::take_log_miss`] on were read.
    pub(crate) fn retry_log(&mut self) {
        if let ColdLog::Reading(wanted, _) = std::mem::replace(&mut self.cold_log, ColdLog::Read) {
            self.raft.mut_store().want_again(*wanted);
        }
    }

    /// Keeps a read that this turn has given out, until [`Self::resume_read`] or a change of role. False on a
    /// candidate, which can meet a [local read](Self::read_applied), but gives out no parked read during its election.
    pub(crate) fn park_read(&mut self, token: Token) -> bool {
        matches!(self.raft.state, StateRole::Leader | StateRole::Follower) && self.reads.parked.insert(token)
    }

    /// Forgets a parked read. False if it was given up already.
    pub(crate) fn drop_read(&mut self, token: Token) -> bool {
        self.reads.parked.remove(&token)
    }

    /// A turn gives the read out again. Its read index is applied, so any later view shows a moment during the read.
    pub(crate) fn resume_read(&mut self, token: Token) {
        let index = self.row.applied;
        let now = self.now();
        self.reads.resume(token, index, now);
    }
}
