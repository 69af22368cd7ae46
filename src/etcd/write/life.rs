//! The life of a keyspace's sequencer on one node, as a plain value: its phase, the timers of its leases, their
//! hand-over, and the state of the disks.
//!
//! Invariants:
//! - a node runs one sequencer of a keyspace at a time, and that runs one round at a time (asserted);
//! - a keep-alive is decided only by a sequencer in office, so never after its timers were handed over
//!   (test `a_sequencer_that_has_resigned_renews_no_lease`).

use std::{collections::BTreeMap, mem, time::Duration};

use matrixkv_base::types::Instant;

use super::leases::{Leases, Restart};
use crate::format::rows::LeaseRow;

/// A sequencer is stalled when it has finished nothing for so many of its usual commits, beyond a fixed time.
const STALLED_COMMITS: u32 = 4;
/// The usual time of a commit moves by this part of the way to each new one.
const COMMIT_TIME_STEPS: u32 = 8;
/// After a full disk has refused a commit, writes are refused for so long without a try. The others get their turn then.
const FULL_PAUSE: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// No sequencer runs on this node.
    #[default]
    Vacant,
    /// It deposes its predecessor, writes its name and loads the leases.
    TakingOver,
    /// It waits for jobs.
    Idle,
    /// It evaluates and commits jobs.
    InRound,
    /// It has handed its timers over, and its task is about to end.
    Resigned,
}

/// Whether a keyspace takes writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Room {
    Enough,
    /// They wait for the applier.
    Behind,
    /// They are refused, except for some deletions. No lease expires meanwhile, since that writes the history of its keys.
    DiskFull,
}

/// The fate of a keep-alive.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Renewal {
    NoSequencer,
    /// The leases are not loaded yet, or the present round may grant or end this one.
    Undecided,
    /// This row must lose its checkpoint first.
    Blocked(LeaseRow),
    /// It counts if the head still names this sequencer. The TTL is zero if the lease is gone.
    Decided {
        sequencer: u64,
        ttl: i64,
    },
}

#[derive(Default)]
pub(super) struct Life {
    phase: Phase,
    /// The sequencer whose timers are in `leases`. They outlast it, for its successor.
    name: u64,
    pub leases: Leases,
    /// When the sequencer has last finished a read, a staged part or a commit, or has looked for jobs.
    progressed: Instant,
    commit_time: Duration,
    /// Until then the disks count as full.
    full_until: Instant,
    /// Whether a full disk has refused the applier's last try.
    applier_lacks_space: bool,
    /// Bytes of the log that deletions have added in the reserve since the last compaction.
    reserve_used: usize,
}

impl Life {
    fn enter(&mut self, from: Phase, to: Phase) {
        // A successor's call can come at any moment of the sequencer's task.
        if self.phase != Phase::Resigned {
            assert_eq!(self.phase, from, "a sequencer enters the phase {to:?}");
            self.phase = to;
        }
    }

    pub fn has_sequencer(&self) -> bool {
        self.phase != Phase::Vacant
    }

    pub fn is_in_round(&self) -> bool {
        self.phase == Phase::InRound
    }

    pub fn has_resigned(&self) -> bool {
        self.phase == Phase::Resigned
    }

    /// Whether the sequencer with this `name` runs on this node, and has loaded its leases.
    pub fn is_in_office(&self, name: u64) -> bool {
        matches!(self.phase, Phase::Idle | Phase::InRound) && self.name == name
    }

    /// Whether the caller must start a sequencer, since none runs.
    pub fn start(&mut self) -> bool {
        let is_vacant = !self.has_sequencer();
        if is_vacant {
            self.phase = Phase::TakingOver;
        }
        is_vacant
    }

    /// The head has the sequencer's `name`, and the `leases` were read after that commit.
    pub fn take_office(&mut self, name: u64, leases: Leases, now: Instant) {
        self.enter(Phase::TakingOver, Phase::Idle);
        self.progressed = now;
        self.name = name;
        self.leases = leases;
    }

    pub fn begin_round(&mut self) {
        self.enter(Phase::Idle, Phase::InRound);
    }

    /// The outcome of the round is known. Whether keep-alives may have waited for it.
    pub fn end_round(&mut self) -> bool {
        self.enter(Phase::InRound, Phase::Idle);
        self.leases.settle()
    }

    pub fn note_progress(&mut self, now: Instant) {
        self.progressed = now;
    }

    /// A commit has succeeded, and has taken so long.
    pub fn note_commit(&mut self, took: Duration, now: Instant) {
        self.commit_time = (self.commit_time * (COMMIT_TIME_STEPS - 1) + took) / COMMIT_TIME_STEPS;
        self.progressed = now;
    }

    /// Whether the sequencer has finished nothing for `patience`, and for a time that grows with its commits.
    pub fn is_stalled(&self, patience: Duration, now: Instant) -> bool {
        now.since(self.progressed) > patience + self.commit_time * STALLED_COMMITS
    }

    /// The sequencer has ended. The next job starts another one. The timers stay, unless it `is_replaced`.
    pub fn end(&mut self, is_replaced: bool) {
        assert!(self.has_sequencer(), "only a sequencer that runs can end");
        let Life { name, leases, phase, .. } = mem::take(self);
        if !is_replaced && phase != Phase::Resigned {
            self.name = name;
            self.leases = leases;
        }
    }

    /// Stops the keep-alives of the sequencer with this `name`, and gives the time that each of its leases has left. That
    /// is empty if this node lacks its timers.
    pub fn resign(&mut self, name: u64, now: Instant) -> BTreeMap<i64, Duration> {
        if self.name != name {
            return BTreeMap::new();
        }
        if self.is_in_office(name) {
            self.phase = Phase::Resigned;
        }
        self.leases.hand_over(now)
    }

    /// The next [`crate::format::rows::Head::lease_time`], if the sequencer with this `name` is in office and keeps
    /// checkpoints.
    pub fn lease_time(&self, name: u64, now: Instant) -> Option<u64> {
        self.leases.time(now).filter(|_| self.is_in_office(name))
    }

    /// Restarts the timer of a lease.
    pub fn renew(&mut self, id: i64, now: Instant) -> Renewal {
        match self.phase {
            Phase::Vacant => Renewal::NoSequencer,
            Phase::TakingOver | Phase::Resigned => Renewal::Undecided,
            Phase::Idle | Phase::InRound => match self.leases.renew(id, now) {
                Restart::Done(ttl) => Renewal::Decided { sequencer: self.name, ttl },
                Restart::Unsettled => Renewal::Undecided,
                Restart::Blocked(row) => Renewal::Blocked(row),
            },
        }
    }

    /// `is_behind` says whether the applier lags too far.
    pub fn room(&self, is_behind: bool, now: Instant) -> Room {
        if now < self.full_until || self.applier_lacks_space {
            Room::DiskFull
        } else if is_behind {
            Room::Behind
        } else {
            Room::Enough
        }
    }

    /// A full disk has refused a commit.
    pub fn note_full_disk(&mut self, now: Instant) {
        self.full_until = now + FULL_PAUSE;
    }

    pub fn note_applier(&mut self, lacks_space: bool) {
        self.applier_lacks_space = lacks_space;
    }

    /// Counts a deletion in the reserve of a full disk, if it stays within `bytes_max` there.
    pub fn take_reserve(&mut self, bytes: usize, bytes_max: usize) -> bool {
        let fits = self.reserve_used + bytes <= bytes_max;
        if fits {
            self.reserve_used += bytes;
        }
        fits
    }

    /// There was a compaction, or the disks have space again.
    pub fn release_reserve(&mut self) {
        self.reserve_used = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::default() + Duration::from_millis(millis)
    }

    /// The sequencer 5 with the lease 7, which has ten seconds.
    fn in_office() -> Life {
        let mut life = Life::default();
        assert!(life.start() && !life.start());
        assert_eq!(life.renew(7, at(0)), Renewal::Undecided);
        let mut leases = Leases::new(None, at(0));
        leases.start(LeaseRow { id: 7, ttl: 10, checkpoint: None }, None, at(0));
        life.take_office(5, leases, at(0));
        life
    }

    #[test]
    fn a_sequencer_that_has_resigned_renews_no_lease() {
        let mut life = in_office();
        assert_eq!(life.renew(7, at(500)), Renewal::Decided { sequencer: 5, ttl: 10 });
        assert_eq!(life.resign(5, at(1000)), [(7, Duration::from_millis(9500))].into());
        assert!(!matches!(life.renew(7, at(1001)), Renewal::Decided { .. }));
    }

    #[test]
    fn slow_commits_give_a_sequencer_more_time() {
        let mut life = in_office();
        let is_stalled =
            |life: &Life| [900, 2500].map(|millis| life.is_stalled(Duration::from_millis(800), at(millis)));
        assert_eq!(is_stalled(&life), [true, true]);
        (0..20).for_each(|_| life.note_commit(Duration::from_millis(300), at(0)));
        assert_eq!(is_stalled(&life), [false, true]);
    }

    #[test]
    fn a_full_disk_is_tried_again_unless_it_still_refuses_the_applier() {
        let mut life = in_office();
        life.note_full_disk(at(0));
        assert_eq!([0, 300].map(|millis| life.room(true, at(millis))), [Room::DiskFull, Room::Behind]);
        life.note_applier(true);
        assert_eq!(life.room(false, at(300)), Room::DiskFull);
        assert_eq!([6, 6, 4].map(|bytes| life.take_reserve(bytes, 10)), [true, false, true]);
    }
}
