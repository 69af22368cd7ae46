//! The lifecycle of a keyspace's sequencer on one node, as plain data: its phase, its lease timers and their handover,
//! and whether the disks are full.
//!
//! Invariants:
//! - a node runs at most one sequencer per keyspace, and a sequencer runs one round at a time (asserted);
//! - only an active sequencer decides a keep-alive, so none is decided after the timers have been handed over
//!   (test `a_sequencer_that_has_resigned_renews_no_lease`).

use std::{collections::BTreeMap, mem, time::Duration};

use matrixkv_base::types::Instant;

use super::leases::{Leases, Restart};
use crate::format::rows::LeaseRow;

/// A sequencer counts as stalled after making no progress for a fixed timeout plus this many times its average commit
/// latency.
const STALLED_COMMITS: u32 = 4;
/// The smoothing factor of the moving average of the commit latency. Each new sample has a weight of one divided by
/// this number.
const COMMIT_TIME_STEPS: u32 = 8;
/// How long writes are rejected without an attempt after a commit has failed on a full disk. Other commands can run
/// during that time.
const FULL_PAUSE: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// No sequencer runs on this node.
    #[default]
    Vacant,
    /// The sequencer is deposing its predecessor, writing its id to the head, and loading the leases.
    TakingOver,
    /// The sequencer is waiting for jobs.
    Idle,
    /// The sequencer is evaluating and committing jobs.
    InRound,
    /// The sequencer has handed over its lease timers, and its task is about to exit.
    Resigned,
}

/// Whether a keyspace currently accepts writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Room {
    Enough,
    /// Writes wait until the applier catches up.
    Behind,
    /// Writes are rejected, except for some deletions. Leases do not expire, because deleting their keys would add to
    /// the log.
    DiskFull,
}

/// The result of trying to renew a lease on this node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Renewal {
    NoSequencer,
    /// The keep-alive must wait, because the leases are not loaded yet or the current round may grant or revoke this
    /// lease.
    Undecided,
    /// The checkpoint in the given lease row must be cleared first.
    Blocked(LeaseRow),
    /// The keep-alive may be acknowledged if the head still has the id `sequencer`. `ttl` is zero if the lease does not
    /// exist.
    Decided {
        sequencer: u64,
        ttl: i64,
    },
}

/// The state of a keyspace's sequencer on this node.
#[derive(Default)]
pub(super) struct Life {
    phase: Phase,
    /// The id of the sequencer that owns the timers in `leases`. The timers outlive that sequencer, so that its
    /// successor can take them over.
    name: u64,
    pub leases: Leases,
    /// The time at which the sequencer last completed a read, a staged part or a commit, or checked for jobs.
    progressed: Instant,
    commit_time: Duration,
    /// The time until which the disks are assumed to be full.
    full_until: Instant,
    /// Whether the applier's last pass failed because the disk is full.
    applier_lacks_space: bool,
    /// The number of log bytes that deletions have written to the disk reserve since the last compaction.
    reserve_used: usize,
}

impl Life {
    fn enter(&mut self, from: Phase, to: Phase) {
        // Stay resigned: a successor's request to resign can arrive at any point of the sequencer's task.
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

    /// Returns whether the sequencer with the id `name` is running on this node and has loaded its leases.
    pub fn is_in_office(&self, name: u64) -> bool {
        matches!(self.phase, Phase::Idle | Phase::InRound) && self.name == name
    }

    /// Begins a takeover if no sequencer is running. Returns whether the caller must spawn the sequencer's task.
    pub fn start(&mut self) -> bool {
        let is_vacant = !self.has_sequencer();
        if is_vacant {
            self.phase = Phase::TakingOver;
        }
        is_vacant
    }

    /// Completes the takeover. The id `name` must already be committed to the head, and `leases` must have been read
    /// after that commit.
    pub fn take_office(&mut self, name: u64, leases: Leases, now: Instant) {
        self.enter(Phase::TakingOver, Phase::Idle);
        self.progressed = now;
        self.name = name;
        self.leases = leases;
    }

    pub fn begin_round(&mut self) {
        self.enter(Phase::Idle, Phase::InRound);
    }

    /// Ends a round whose outcome is known. Returns whether keep-alives may be waiting for it.
    pub fn end_round(&mut self) -> bool {
        self.enter(Phase::InRound, Phase::Idle);
        self.leases.settle()
    }

    pub fn note_progress(&mut self, now: Instant) {
        self.progressed = now;
    }

    /// Records a successful commit with the latency `took`.
    pub fn note_commit(&mut self, took: Duration, now: Instant) {
        self.commit_time = (self.commit_time * (COMMIT_TIME_STEPS - 1) + took) / COMMIT_TIME_STEPS;
        self.progressed = now;
    }

    /// Returns whether the sequencer has made no progress for longer than `patience` plus a multiple of its average
    /// commit latency.
    pub fn is_stalled(&self, patience: Duration, now: Instant) -> bool {
        now.since(self.progressed) > patience + self.commit_time * STALLED_COMMITS
    }

    /// Records that the sequencer has exited, so that the next job starts a new one. The lease timers are kept, unless
    /// the sequencer was replaced or has resigned.
    pub fn end(&mut self, is_replaced: bool) {
        assert!(self.has_sequencer(), "only a sequencer that runs can end");
        let Life { name, leases, phase, .. } = mem::take(self);
        if !is_replaced && phase != Phase::Resigned {
            self.name = name;
            self.leases = leases;
        }
    }

    /// Makes the sequencer with the id `name` stop acknowledging keep-alives, and returns the remaining time of each
    /// lease. The map is empty if this node does not have that sequencer's timers.
    pub fn resign(&mut self, name: u64, now: Instant) -> BTreeMap<i64, Duration> {
        if self.name != name {
            return BTreeMap::new();
        }
        if self.is_in_office(name) {
            self.phase = Phase::Resigned;
        }
        self.leases.hand_over(now)
    }

    /// Returns the next value of [`crate::format::rows::Head::lease_time`], if the sequencer with the id `name` is
    /// active and uses lease checkpoints.
    pub fn lease_time(&self, name: u64, now: Instant) -> Option<u64> {
        self.leases.time(now).filter(|_| self.is_in_office(name))
    }

    /// Tries to restart the timer of the lease `id`.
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

    /// Returns whether the keyspace currently accepts writes. `is_behind` is whether the applier lags too far behind.
    pub fn room(&self, is_behind: bool, now: Instant) -> Room {
        if now < self.full_until || self.applier_lacks_space {
            Room::DiskFull
        } else if is_behind {
            Room::Behind
        } else {
            Room::Enough
        }
    }

    /// Records that a commit has failed because the disk is full.
    pub fn note_full_disk(&mut self, now: Instant) {
        self.full_until = now + FULL_PAUSE;
    }

    pub fn note_applier(&mut self, lacks_space: bool) {
        self.applier_lacks_space = lacks_space;
    }

    /// Charges a deletion of `bytes` to the reserve of a full disk. Returns false if the total would exceed
    /// `bytes_max`.
    pub fn take_reserve(&mut self, bytes: usize, bytes_max: usize) -> bool {
        let fits = self.reserve_used + bytes <= bytes_max;
        if fits {
            self.reserve_used += bytes;
        }
        fits
    }

    /// Resets the usage of the disk reserve, after a compaction or once the disks have free space again.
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

    /// Returns the state of an active sequencer with id 5, which has the lease 7 with a TTL of ten seconds.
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
