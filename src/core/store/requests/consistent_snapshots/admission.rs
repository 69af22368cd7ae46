//! Decides which consistent snapshot may next pause a store's writes and pin a view of its data.
//!
//! Each write pause is followed by a cooldown. Scans share one snapshot, and may request a new one after every
//! cooldown. Any other snapshot would starve if it competed with them for the pause, and would delay them by a whole
//! cooldown if it went first. So while the next pause is reserved for scans, other snapshots are copied from the scans'
//! snapshot.

use std::time::Duration;

use super::{ConsistentSnapshots, SNAPSHOT_IDLE_TIMEOUT};
use crate::{
    probe::probe,
    store::context::Context,
    wire::{ConsistentSnapshotId, ConsistentSnapshotReply},
};

/// How long the next write pause stays reserved for an administrator after their attempt to take a consistent snapshot.
/// This covers the coordinator's retry, which comes within a second.
const ADMIN_PAUSE_RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the next write pause stays reserved after a coordinator has announced a consistent snapshot that scans will
/// share. The time counts from when the store may pause writes again.
const SHARED_SNAPSHOT_RESERVATION_TIMEOUT: Duration = Duration::from_millis(500);

/// The age at which a consistent snapshot that scans share may be released, if the store has no room for a new shared
/// snapshot. A scan that still holds the old one may have been abandoned.
const SHARED_SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(2);

/// The delay before a coordinator retries when the store is at its limit of consistent snapshots. It is short because
/// most scans release their shared snapshot within a few requests.
const SNAPSHOT_LIMIT_RETRY_DELAY: Duration = Duration::from_millis(2);

/// Who a consistent snapshot is taken for, which determines its priority.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SnapshotPurpose {
    /// The snapshot is taken for a non-admin user, who then reads it with several requests.
    RequestedByUser,
    /// A consistent snapshot that an administrator has requested. A store's limit on open snapshots is one higher for
    /// an administrator than for ordinary users.
    RequestedByAdmin,
    /// One snapshot shared by the scans that need a snapshot to return a consistent result. A store may hold one of
    /// these in addition to its normal limit of open snapshots.
    SharedByScans,
}

impl ConsistentSnapshots {
    /// Decides whether writes may pause for this consistent snapshot now. Returns the rejection if not.
    pub fn admit(
        &mut self,
        id: ConsistentSnapshotId,
        purpose: SnapshotPurpose,
        cx: &Context,
    ) -> Option<ConsistentSnapshotReply> {
        if purpose != SnapshotPurpose::SharedByScans && cx.now < self.reserved_for_scans_until {
            return self.check_view_limit(purpose, cx).or(Some(ConsistentSnapshotReply::MustUseSharedSnapshot));
        }
        match purpose {
            // Reserve this store's next write pause for the administrator, even if this store grants the current
            // request. If another store rejects it, the administrator retries on all stores. That retry would fail if
            // this store had meanwhile paused for someone else and were still in the cooldown after that pause.
            SnapshotPurpose::RequestedByAdmin => {
                self.pause_reserved_for_admin = Some((id, cx.now + ADMIN_PAUSE_RESERVATION_TIMEOUT))
            }
            SnapshotPurpose::RequestedByUser
                if self.pause_reserved_for_admin.is_some_and(|(_, until)| cx.now < until) =>
            {
                return Some(ConsistentSnapshotReply::RetryLater(format!(
                    "{} keeps its next pause for an administrator's cut",
                    cx.store_id
                )));
            }
            SnapshotPurpose::RequestedByUser | SnapshotPurpose::SharedByScans => {}
        }
        if self.is_paused() || cx.now < self.next_pause_allowed_at || self.pinned.contains_key(&id) {
            return Some(ConsistentSnapshotReply::RetryLater(format!(
                "{} has just paused for another cut",
                cx.store_id
            )));
        }
        self.check_view_limit(purpose, cx)
    }

    /// Handles [`crate::wire::ConsistentSnapshotStep::AnnounceSharedSnapshot`]: reserves this store's next write pause
    /// for a consistent snapshot that the scans of all nodes will share. Returns how long the coordinator should wait
    /// before it requests the pause.
    pub fn reserve_next_write_pause(&mut self, cx: &mut Context) -> ConsistentSnapshotReply {
        self.reserved_for_scans_until = self.next_pause_allowed_at.max(cx.now) + SHARED_SNAPSHOT_RESERVATION_TIMEOUT;
        if cx.now < self.next_pause_allowed_at {
            return ConsistentSnapshotReply::RetryAfter(self.next_pause_allowed_at.since(cx.now));
        }
        if self.check_view_limit(SnapshotPurpose::SharedByScans, cx).is_some() {
            let is_old = |since| cx.now.since(since) >= SHARED_SNAPSHOT_AGE_MAX;
            let old = self.pinned.iter().filter(|(_, snapshot)| {
                snapshot.purpose == SnapshotPurpose::SharedByScans && is_old(snapshot.pinned_at)
            });
            if let Some((&unused, _)) = old.min_by_key(|(_, snapshot)| snapshot.last_request_at) {
                probe!(ConsistentSnapshots, "a shared cut gives its slot to the next one");
                self.release(unused, &mut cx.pending_output);
            }
        }
        let is_ready = !self.is_paused() && self.check_view_limit(SnapshotPurpose::SharedByScans, cx).is_none();
        ConsistentSnapshotReply::RetryAfter(if is_ready { Duration::ZERO } else { SNAPSHOT_LIMIT_RETRY_DELAY })
    }

    /// Checks that another view may be pinned for this purpose. Returns the rejection if the store has reached its
    /// limit of consistent snapshots.
    pub(super) fn check_view_limit(&self, purpose: SnapshotPurpose, cx: &Context) -> Option<ConsistentSnapshotReply> {
        let without_view = self.write_pause.iter().filter(|pause| pause.ticket.is_some()).map(|pause| pause.purpose);
        let purposes = Vec::from_iter(self.pinned.values().map(|snapshot| snapshot.purpose).chain(without_view));
        let is_reserved_slot_taken = purposes.contains(&SnapshotPurpose::SharedByScans);
        if purpose == SnapshotPurpose::SharedByScans && !is_reserved_slot_taken {
            return None;
        }
        let limit = cx.config.outgoing_snapshots_max.max(2) - usize::from(purpose != SnapshotPurpose::RequestedByAdmin);
        if purposes.len() - usize::from(is_reserved_slot_taken) < limit {
            return None;
        }
        let reason = format!("{} has {limit} cuts already (limits.memory-max)", cx.store_id);
        let remedy = format!("release one, or wait until it has been unused for {} s", SNAPSHOT_IDLE_TIMEOUT.as_secs());
        Some(ConsistentSnapshotReply::RetryLater(format!("{reason}; {remedy}")))
    }
}
