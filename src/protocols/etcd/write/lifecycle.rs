//! The lifecycle of a keyspace's write sequencer on one node, as plain data: its phase, its lease timers and their
//! handover, and whether the disks are full.
//!
//! Invariants:
//! - a node runs at most one sequencer per keyspace, and a sequencer runs one round at a time (asserted);
//! - only an active sequencer decides a keep-alive, so none is decided after the timers have been handed over
//!   (test `a_sequencer_that_has_resigned_renews_no_lease`).

use std::{collections::BTreeMap, mem, time::Duration};

use matrixkv_base::types::Instant;

use super::leases::{LeaseTimerRestartResult, Leases};
use crate::format::rows::LeaseRow;

/// A sequencer (the task that orders a keyspace's writes) counts as stalled after making no progress for a fixed
/// timeout plus this many times its average commit latency.
const STALL_TIMEOUT_LATENCY_MULTIPLIER: u32 = 4;
/// In the moving average of the commit latency, each new sample has a weight of one divided by this number.
const COMMIT_LATENCY_EWMA_DIVISOR: u32 = 8;
/// After a commit has failed on a full disk, writes are rejected for this long without being tried. Other commands,
/// such as compactions, still run.
const DISK_FULL_BACKOFF: Duration = Duration::from_millis(300);

/// The stage of its lifecycle that a keyspace's sequencer has reached on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SequencerPhase {
    /// No sequencer runs on this node.
    #[default]
    NotRunning,
    /// The write sequencer is deposing its predecessor, writing its id to the head (the keyspace's metadata row), and
    /// loading the leases.
    TakingOver,
    /// The sequencer is waiting for jobs.
    Idle,
    /// The sequencer (the task that orders a keyspace's writes) is evaluating and committing jobs.
    ProcessingJobs,
    /// The write sequencer has handed over its lease timers to another node, and is about to exit.
    Resigned,
}

/// Whether a keyspace currently accepts writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteAdmissionState {
    Available,
    /// Writes must wait, because the task that applies the keyspace's event log to the stored keys has fallen too far
    /// behind.
    LogApplierBehind,
    /// The disk is full, so writes are rejected, except for some deletions. Leases do not expire, because deleting
    /// their keys would append events to the keyspace's log.
    DiskFull,
}

/// The result of trying to renew a lease on this node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum LeaseRenewalResult {
    NoSequencer,
    /// The keep-alive must wait, because the sequencer is still taking over or has resigned, or because its pending
    /// commit may grant, revoke or checkpoint this lease.
    MustWait,
    /// The given lease row has a checkpoint (a stored expiry time), which must be removed before the keep-alive is
    /// acknowledged.
    MustClearCheckpoint(LeaseRow),
    /// The lease's timer was reset. The keep-alive may be acknowledged once the keyspace's head (metadata) row confirms
    /// that the write sequencer with the id `sequencer` is still in charge. `ttl` is zero if the lease does not exist.
    Renewed {
        sequencer: u64,
        ttl: i64,
    },
}

/// The state of a keyspace's write sequencer on this node.
#[derive(Default)]
pub(super) struct SequencerState {
    phase: SequencerPhase,
    /// The id of the write sequencer that owns the timers in `leases`. The timers outlive that sequencer, so that its
    /// successor can take them over.
    sequencer_id: u64,
    pub leases: Leases,
    /// The time at which the sequencer (the task that orders a keyspace's writes) last completed a storage access or
    /// checked for jobs.
    last_progress_at: Instant,
    average_commit_latency: Duration,
    /// After a commit has failed on a full disk, the keyspace treats the disks as full until this time.
    disk_full_until: Instant,
    /// Whether the log applier's last pass failed because the disk is full.
    has_apply_hit_full_disk: bool,
    /// The bytes that deletions have added to the keyspace's event log while using the reserved space of a full disk,
    /// since the last compaction.
    disk_reserve_used_bytes: usize,
}

impl SequencerState {
    fn transition(&mut self, from: SequencerPhase, to: SequencerPhase) {
        // Ignore all transitions once the phase is `Resigned`. Another node can force this sequencer to resign at any
        // time, and the sequencer's task may still attempt a transition before it exits.
        if self.phase != SequencerPhase::Resigned {
            assert_eq!(self.phase, from, "invalid sequencer transition to {to:?}");
            self.phase = to;
        }
    }

    pub fn has_sequencer(&self) -> bool {
        self.phase != SequencerPhase::NotRunning
    }

    pub fn is_processing_jobs(&self) -> bool {
        self.phase == SequencerPhase::ProcessingJobs
    }

    pub fn has_resigned(&self) -> bool {
        self.phase == SequencerPhase::Resigned
    }

    /// Returns whether the write sequencer with the id `sequencer_id` is running on this node and has loaded its
    /// leases.
    pub fn is_active(&self, sequencer_id: u64) -> bool {
        matches!(self.phase, SequencerPhase::Idle | SequencerPhase::ProcessingJobs) && self.sequencer_id == sequencer_id
    }

    /// Begins a takeover if no sequencer (the task that orders a keyspace's writes) is running. Returns whether the
    /// caller must spawn the sequencer's task.
    pub fn try_start(&mut self) -> bool {
        let may_start = !self.has_sequencer();
        if may_start {
            self.phase = SequencerPhase::TakingOver;
        }
        may_start
    }

    /// Makes this node the active write sequencer of the keyspace. `sequencer_id` must already be committed to the
    /// keyspace's metadata row, and `leases` must have been read after that commit.
    pub fn activate(&mut self, sequencer_id: u64, leases: Leases, now: Instant) {
        self.transition(SequencerPhase::TakingOver, SequencerPhase::Idle);
        self.last_progress_at = now;
        self.sequencer_id = sequencer_id;
        self.leases = leases;
    }

    pub fn begin_job_batch(&mut self) {
        self.transition(SequencerPhase::Idle, SequencerPhase::ProcessingJobs);
    }

    /// Ends a batch of jobs, once the outcome of its commit is known. Returns whether that commit involved leases,
    /// whose keep-alives may be waiting for the outcome.
    pub fn end_job_batch(&mut self) -> bool {
        self.transition(SequencerPhase::ProcessingJobs, SequencerPhase::Idle);
        self.leases.clear_leases_awaiting_commit()
    }

    pub fn record_progress(&mut self, now: Instant) {
        self.last_progress_at = now;
    }

    /// Records a successful commit, which counts as progress and updates the average commit latency.
    pub fn record_commit(&mut self, latency: Duration, now: Instant) {
        self.average_commit_latency =
            (self.average_commit_latency * (COMMIT_LATENCY_EWMA_DIVISOR - 1) + latency) / COMMIT_LATENCY_EWMA_DIVISOR;
        self.last_progress_at = now;
    }

    /// Returns whether the sequencer (the task that orders a keyspace's writes) has made no progress for longer than
    /// `timeout` plus a multiple of its average commit latency.
    pub fn is_stalled(&self, timeout: Duration, now: Instant) -> bool {
        now.since(self.last_progress_at) > timeout + self.average_commit_latency * STALL_TIMEOUT_LATENCY_MULTIPLIER
    }

    /// Records that the sequencer has exited, so that the next job starts a new one. The lease timers are kept, unless
    /// the sequencer was replaced or has resigned.
    pub fn on_exit(&mut self, is_replaced: bool) {
        assert!(self.has_sequencer(), "a sequencer exited although none was running");
        let SequencerState { sequencer_id, leases, phase, .. } = mem::take(self);
        if !is_replaced && phase != SequencerPhase::Resigned {
            self.sequencer_id = sequencer_id;
            self.leases = leases;
        }
    }

    /// Makes the write sequencer with the id `sequencer_id` stop acknowledging keep-alives, and returns the remaining
    /// time of each lease. The map is empty if this node does not have that sequencer's timers.
    pub fn resign(&mut self, sequencer_id: u64, now: Instant) -> BTreeMap<i64, Duration> {
        if self.sequencer_id != sequencer_id {
            return BTreeMap::new();
        }
        if self.is_active(sequencer_id) {
            self.phase = SequencerPhase::Resigned;
        }
        self.leases.remaining_ttls_for_handover(now)
    }

    /// Returns the reading of the keyspace's lease clock at `now`, for the next commit to store in
    /// [`crate::format::rows::Head::lease_time`]. Returns `None` unless the write sequencer with the id `sequencer_id`
    /// is active and persists lease expiry times (checkpoints).
    pub fn lease_clock_millis(&self, sequencer_id: u64, now: Instant) -> Option<u64> {
        self.leases.lease_clock_millis(now).filter(|_| self.is_active(sequencer_id))
    }

    /// Tries to restart the timer of the lease `id`.
    pub fn renew(&mut self, id: i64, now: Instant) -> LeaseRenewalResult {
        match self.phase {
            SequencerPhase::NotRunning => LeaseRenewalResult::NoSequencer,
            SequencerPhase::TakingOver | SequencerPhase::Resigned => LeaseRenewalResult::MustWait,
            SequencerPhase::Idle | SequencerPhase::ProcessingJobs => match self.leases.renew(id, now) {
                LeaseTimerRestartResult::Restarted(ttl) => {
                    LeaseRenewalResult::Renewed { sequencer: self.sequencer_id, ttl }
                }
                LeaseTimerRestartResult::CommitPending => LeaseRenewalResult::MustWait,
                LeaseTimerRestartResult::AwaitsCheckpointRemoval(row) => LeaseRenewalResult::MustClearCheckpoint(row),
            },
        }
    }

    /// Returns whether the keyspace currently accepts writes, and if not, why. `is_behind` says whether the task that
    /// applies the keyspace's log to the per-key rows lags too far behind the commits.
    pub fn write_admission_state(&self, is_behind: bool, now: Instant) -> WriteAdmissionState {
        if now < self.disk_full_until || self.has_apply_hit_full_disk {
            WriteAdmissionState::DiskFull
        } else if is_behind {
            WriteAdmissionState::LogApplierBehind
        } else {
            WriteAdmissionState::Available
        }
    }

    /// Records that a commit has failed because the disk is full.
    pub fn record_full_disk(&mut self, now: Instant) {
        self.disk_full_until = now + DISK_FULL_BACKOFF;
    }

    pub fn set_applier_disk_full(&mut self, is_disk_full: bool) {
        self.has_apply_hit_full_disk = is_disk_full;
    }

    /// Records that a deletion adds `bytes` to the keyspace's event log while the disk is full, which uses up reserved
    /// disk space. Returns false, and records nothing, if the total recorded this way would exceed `bytes_max`.
    pub fn charge_disk_reserve(&mut self, bytes: usize, bytes_max: usize) -> bool {
        let fits = self.disk_reserve_used_bytes + bytes <= bytes_max;
        if fits {
            self.disk_reserve_used_bytes += bytes;
        }
        fits
    }

    /// Resets the count of bytes that deletions have written to the space reserved on a full disk. Called after a
    /// compaction, or once the disks have free space again.
    pub fn reset_disk_reserve_usage(&mut self) {
        self.disk_reserve_used_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::default() + Duration::from_millis(millis)
    }

    /// Returns the state of an active write sequencer with id 5, which has the lease 7 with a TTL of ten seconds.
    fn active_sequencer() -> SequencerState {
        let mut state = SequencerState::default();
        assert!(state.try_start() && !state.try_start());
        assert_eq!(state.renew(7, at(0)), LeaseRenewalResult::MustWait);
        let mut leases = Leases::new(None, at(0));
        leases.start_timer(LeaseRow { id: 7, ttl: 10, checkpoint: None }, None, at(0));
        state.activate(5, leases, at(0));
        state
    }

    #[test]
    fn a_sequencer_that_has_resigned_renews_no_lease() {
        let mut state = active_sequencer();
        assert_eq!(state.renew(7, at(500)), LeaseRenewalResult::Renewed { sequencer: 5, ttl: 10 });
        assert_eq!(state.resign(5, at(1000)), [(7, Duration::from_millis(9500))].into());
        assert!(!matches!(state.renew(7, at(1001)), LeaseRenewalResult::Renewed { .. }));
    }

    #[test]
    fn slow_commits_extend_the_stall_timeout() {
        let mut state = active_sequencer();
        let is_stalled =
            |state: &SequencerState| [900, 2500].map(|millis| state.is_stalled(Duration::from_millis(800), at(millis)));
        assert_eq!(is_stalled(&state), [true, true]);
        (0..20).for_each(|_| state.record_commit(Duration::from_millis(300), at(0)));
        assert_eq!(is_stalled(&state), [false, true]);
    }

    #[test]
    fn writes_resume_after_full_disk_unless_the_applier_lacks_space() {
        let mut state = active_sequencer();
        state.record_full_disk(at(0));
        assert_eq!(
            [0, 300].map(|millis| state.write_admission_state(true, at(millis))),
            [WriteAdmissionState::DiskFull, WriteAdmissionState::LogApplierBehind]
        );
        state.set_applier_disk_full(true);
        assert_eq!(state.write_admission_state(false, at(300)), WriteAdmissionState::DiskFull);
        assert_eq!([6, 6, 4].map(|bytes| state.charge_disk_reserve(bytes, 10)), [true, false, true]);
    }
}
