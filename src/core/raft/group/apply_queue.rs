//! The committed entries that are not applied yet, and the reasons for which they wait: the turn has read its share of
//! rows, the next entry [claims](crate::raft::Machine::claim) keys, or it needs a [cold row](super::cold) or a
//! [damaged value](super::stall).

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};

use crate::{
    engine::{Miss, Patience},
    probe::probe,
    types::Shard,
};

/// After so many misses an entry waits for the disk, since the caches may be too small for all its rows.
const MISSES_MAX: u8 = 3;
/// Entries whose rows are read together at most.
const WINDOW_MAX: usize = 1024;

pub(super) struct ApplyQueue {
    /// Those that the last turn has put off, and then those that raft-rs has reported since.
    entries: Vec<Entry>,
    /// Bytes of old rows that the entries of this turn may still read, beyond their own length.
    row_bytes_left: u64,
    /// Whether the last turn has put off so many entries that a follower takes no more.
    has_backlog: bool,
    /// The shard whose keys the next entry needs.
    claim: Option<Box<Shard>>,
    /// Whether the next turn may apply that entry.
    is_granted: bool,
    stall: Option<Box<Stall>>,
    /// Whether the store reads cold rows for it. Otherwise each entry waits for the disk.
    puts_off_cold: bool,
    cold: Cold,
    /// The number of times that the next entry has missed a row.
    misses: u8,
    /// The number of entries whose rows the next prefetch reads.
    window: usize,
}

/// What has become of the prefetch for an entry.
#[derive(Clone, Copy)]
pub(crate) enum Prefetch {
    Done,
    /// It takes too long, so the next try waits for the disk.
    Hangs,
    /// The store has put it off, so the miss does not count.
    NotBegun,
}

/// Whether the next entry waits for cold rows.
enum Cold {
    No,
    /// It has missed this row, and the store does not know yet.
    Missed(Box<Miss>),
    Reading,
}

/// The next committed entry needs the damaged value of `key`.
pub(super) struct Stall {
    key: Bytes,
    /// Whether the next turn tries again.
    may_retry: bool,
    /// Whether it waits for a snapshot instead of the value. Its log must not grow, or no snapshot would cover it.
    needs_snapshot: bool,
    /// Whether it appends despite a backlog, since the deletion of a lost value is behind that in the leader's log.
    awaits_deletion: bool,
    /// Whether the next try removes the row first.
    must_discard: bool,
}

impl Stall {
    /// The key whose row this try removes before it applies the entry.
    pub fn key_to_discard(&self) -> Option<&Bytes> {
        self.must_discard.then_some(&self.key)
    }
}

impl ApplyQueue {
    pub fn new() -> ApplyQueue {
        ApplyQueue {
            entries: Vec::new(),
            row_bytes_left: u64::MAX,
            has_backlog: false,
            claim: None,
            is_granted: false,
            stall: None,
            puts_off_cold: false,
            cold: Cold::No,
            misses: 0,
            window: WINDOW_MAX,
        }
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    #[inline]
    pub fn push(&mut self, entries: Vec<Entry>) {
        if self.entries.is_empty() { self.entries = entries } else { self.entries.extend(entries) }
    }

    /// Whether a turn could apply an entry.
    #[inline]
    pub fn has_work(&self) -> bool {
        !self.entries.is_empty() && !self.waits_for_store()
    }

    /// Whether the next entry needs keys or rows that the store has not given yet.
    #[inline]
    fn waits_for_store(&self) -> bool {
        self.claim.is_some() || self.is_cold() || self.stall.as_ref().is_some_and(|stall| !stall.may_retry)
    }

    /// Whether this turn applies no further entry.
    #[inline]
    pub fn is_blocked(&self) -> bool {
        self.row_bytes_left == 0 || self.waits_for_store()
    }

    /// Whether the entry that was just tried stays unapplied.
    #[inline]
    pub fn has_refused_entry(&self) -> bool {
        self.claim.is_some() || self.is_cold() || self.stall.is_some()
    }

    #[inline]
    pub fn take_entries(&mut self) -> Vec<Entry> {
        std::mem::take(&mut self.entries)
    }

    /// Whether the claim of the first entry is granted. A grant holds for one turn.
    #[inline]
    pub fn begin_turn(&mut self) -> bool {
        self.has_backlog = false;
        std::mem::take(&mut self.is_granted)
    }

    /// Leaves entries of this turn to the next one. More than `backlog_bytes` of them are a backlog.
    #[cold]
    pub fn put_off(&mut self, entries: Vec<Entry>, backlog_bytes: u64) {
        assert!(self.entries.is_empty(), "entries are applied in order");
        probe!(
            Raft,
            !entries.is_empty() && !self.has_refused_entry(),
            "a turn has read its share of rows, and leaves committed entries to the next one"
        );
        let bytes: usize = entries.iter().map(|entry| size_of::<Entry>() + entry.data.len()).sum();
        self.has_backlog = bytes as u64 > backlog_bytes;
        self.entries = entries;
    }

    /// A snapshot takes the place of the first `covered` entries, and so ends their waits.
    pub fn skip(&mut self, covered: usize) {
        self.entries.drain(..covered);
        (self.claim, self.stall, self.cold) = (None, None, Cold::No);
    }

    /// Whether a follower drops the entries of its leader, which sends them again. They would stay in memory.
    #[inline]
    pub fn is_closed(&self) -> bool {
        match &self.stall {
            Some(stall) => stall.needs_snapshot || self.has_backlog && !stall.awaits_deletion,
            None => self.has_backlog,
        }
    }

    #[inline]
    pub fn row_bytes_left(&self) -> u64 {
        self.row_bytes_left
    }

    #[inline]
    pub fn limit_row_reads(&mut self, bytes: u64) {
        self.row_bytes_left = bytes;
    }

    #[inline]
    pub fn count_row_reads(&mut self, bytes: u64) {
        self.row_bytes_left = self.row_bytes_left.saturating_sub(bytes);
    }
}

/// Cold rows.
impl ApplyQueue {
    #[inline]
    pub fn put_off_cold_entries(&mut self) {
        self.puts_off_cold = true;
    }

    pub fn puts_off_cold(&self) -> bool {
        self.puts_off_cold
    }

    #[inline]
    fn is_cold(&self) -> bool {
        !matches!(self.cold, Cold::No)
    }

    /// The entries whose rows the next prefetch reads.
    pub fn ahead(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.get_entry_type() == EntryType::EntryNormal).take(self.window)
    }

    /// That of the reads of the next entry.
    #[inline]
    pub fn patience(&self) -> Patience {
        if self.puts_off_cold && self.misses < MISSES_MAX { Patience::Fails } else { Patience::Waits }
    }

    #[inline]
    pub fn note_applied(&mut self) {
        self.misses = 0;
    }

    /// The entry under way has missed a row.
    #[cold]
    pub fn wait_for_row(&mut self, miss: Box<Miss>) {
        probe!(Raft, "an entry is put off until its cold rows are read");
        self.cold = Cold::Missed(miss);
        // A prefetch that exceeds the caches evicts its own first rows, and each entry of a backlog would repeat it.
        self.window = if self.misses == 0 { WINDOW_MAX.min(2 * self.window) } else { self.window.div_ceil(4) };
        self.misses += 1;
    }

    #[inline]
    pub fn take_miss(&mut self) -> Option<Box<Miss>> {
        let Cold::Missed(_) = self.cold else { return None };
        let Cold::Missed(miss) = std::mem::replace(&mut self.cold, Cold::Reading) else { return None };
        Some(miss)
    }

    pub fn retry_cold(&mut self, after: Prefetch) {
        if self.is_cold() {
            self.misses = match after {
                Prefetch::Done => self.misses,
                Prefetch::Hangs => MISSES_MAX,
                Prefetch::NotBegun => self.misses.saturating_sub(1),
            };
        }
        self.cold = Cold::No;
    }
}

/// Claims.
impl ApplyQueue {
    #[inline]
    pub fn claim(&self) -> Option<&Shard> {
        self.claim.as_deref()
    }

    pub fn wait_for(&mut self, claim: Shard) {
        self.claim = Some(Box::new(claim));
    }

    pub fn grant_claim(&mut self) {
        self.is_granted = self.claim.take().is_some();
    }
}

/// Stalls. Without one, the methods that change it do nothing.
impl ApplyQueue {
    /// The entry under way has met the damaged value of `key`. `earlier` is the stall that this try was to end.
    #[cold]
    pub fn stall_at(&mut self, key: Bytes, earlier: Option<Box<Stall>>) {
        probe!(Damage, "a replica stalls at an entry that needs a damaged value");
        let needs_snapshot = earlier.is_some_and(|earlier| earlier.key == key && earlier.needs_snapshot);
        let stall = Stall { key, may_retry: false, needs_snapshot, awaits_deletion: false, must_discard: false };
        self.stall = Some(Box::new(stall));
    }

    /// Ends the stall for a further try.
    #[inline]
    pub fn take_stall(&mut self) -> Option<Box<Stall>> {
        self.stall.take()
    }

    #[inline]
    pub fn stalled_at(&self) -> Option<&Bytes> {
        self.stall.as_ref().map(|stall| &stall.key)
    }

    pub fn needs_snapshot(&self) -> bool {
        self.stall.as_ref().is_some_and(|stall| stall.needs_snapshot)
    }

    pub fn set_needs_snapshot(&mut self, needs_snapshot: bool) {
        if let Some(stall) = &mut self.stall {
            stall.needs_snapshot = needs_snapshot;
        }
    }

    pub fn set_awaits_deletion(&mut self, awaits_deletion: bool) {
        if let Some(stall) = &mut self.stall {
            stall.awaits_deletion = awaits_deletion;
        }
    }

    pub fn retry(&mut self) {
        if let Some(stall) = &mut self.stall {
            stall.may_retry = true;
        }
    }

    /// The next try removes the damaged row first.
    pub fn retry_without_row(&mut self) {
        if let Some(stall) = &mut self.stall {
            (stall.may_retry, stall.must_discard) = (true, true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Table;

    #[test]
    fn prefetches_shrink_while_they_do_not_help_and_grow_again() {
        let mut queue = ApplyQueue { entries: vec![Entry::default(); 2 * WINDOW_MAX], ..ApplyQueue::new() };
        let mut window_after = |entries: usize, misses: u8| {
            for _ in 0..entries {
                for _ in 0..misses {
                    let miss = Miss { table: Table::Data, key: Vec::new(), is_value: false, scan_end: None };
                    queue.wait_for_row(Box::new(miss));
                    queue.retry_cold(Prefetch::Done);
                }
                queue.note_applied();
            }
            queue.ahead().count()
        };
        assert_eq!(window_after(4, 1), WINDOW_MAX);
        assert_eq!(window_after(4, MISSES_MAX), 1);
        assert_eq!(window_after(10, 1), WINDOW_MAX);
    }
}
