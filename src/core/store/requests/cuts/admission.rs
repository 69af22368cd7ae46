//! Decides which consistent snapshot gets a store's next write pause, and a slot for its view.
//!
//! Each pause is followed by a cooldown, and scans may request a shared snapshot after every cooldown. Another snapshot
//! would starve if it competed with them, and would delay them by a whole cooldown if it went first. It therefore
//! becomes a copy of the next shared snapshot instead.

use std::time::Duration;

use super::{Cuts, SILENCE_MAX};
use crate::{
    probe::probe,
    store::feature::Context,
    wire::{CutId, CutReply},
};

/// How long the next write pause stays reserved for an administrator after an attempt. A coordinator retries within a
/// second.
const RESERVED_MAX: Duration = Duration::from_secs(2);

/// How long after the cooldown the next write pause stays reserved for an announced shared snapshot.
const ANNOUNCED_MAX: Duration = Duration::from_millis(500);

/// The age at which a shared snapshot is evicted if the next one has no free slot. Its reader may have disappeared.
const SHARED_AGE_MAX: Duration = Duration::from_secs(2);

/// The delay before a coordinator retries when no snapshot slot is free. Most readers of a shared snapshot finish
/// within a few requests.
const SLOT_WAIT: Duration = Duration::from_millis(2);

/// Who a consistent snapshot is taken for, which determines its priority.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// An ordinary user, who reads the snapshot over several requests.
    User,
    /// An administrator, for whom the last ordinary slot is reserved.
    Admin,
    /// Scans that could not get a consistent result on their own, and share one snapshot. They have one extra slot.
    Shared,
}

impl Cuts {
    /// Decides whether writes may pause for this consistent snapshot now. Returns the rejection if not.
    pub fn admit(&mut self, cut: CutId, purpose: Purpose, cx: &Context) -> Option<CutReply> {
        if purpose != Purpose::Shared && cx.now < self.shared_until {
            return self.demand_slot(purpose, cx).or(Some(CutReply::UseShared));
        }
        match purpose {
            // Reserve the next pause even if this store pauses now: another store may reject the attempt, and the retry
            // needs all stores to be past their cooldown.
            Purpose::Admin => self.reserved = Some((cut, cx.now + RESERVED_MAX)),
            Purpose::User if self.reserved.is_some_and(|(_, until)| cx.now < until) => {
                return Some(CutReply::Later(format!("{} keeps its next pause for an administrator's cut", cx.id)));
            }
            Purpose::User | Purpose::Shared => {}
        }
        if self.is_paused() || cx.now < self.not_before || self.held.contains_key(&cut) {
            return Some(CutReply::Later(format!("{} has just paused for another cut", cx.id)));
        }
        self.demand_slot(purpose, cx)
    }

    /// Handles [`crate::wire::CutStep::AnnounceShared`]: reserves the next write pause for a shared snapshot, and
    /// returns how long the coordinator should wait for it.
    pub fn announce_shared(&mut self, cx: &mut Context) -> CutReply {
        self.shared_until = self.not_before.max(cx.now) + ANNOUNCED_MAX;
        if cx.now < self.not_before {
            return CutReply::Rest(self.not_before.since(cx.now));
        }
        if self.demand_slot(Purpose::Shared, cx).is_some() {
            let is_old = |since| cx.now.since(since) >= SHARED_AGE_MAX;
            let old = self.held.iter().filter(|(_, cut)| cut.purpose == Purpose::Shared && is_old(cut.since));
            if let Some((&unused, _)) = old.min_by_key(|(_, cut)| cut.asked) {
                probe!(Cuts, "a shared cut gives its slot to the next one");
                self.end(unused, cx.out);
            }
        }
        let is_ready = !self.is_paused() && self.demand_slot(Purpose::Shared, cx).is_none();
        CutReply::Rest(if is_ready { Duration::ZERO } else { SLOT_WAIT })
    }

    /// Checks that another view may be pinned for this purpose. Returns the rejection if no slot is free.
    pub(super) fn demand_slot(&self, purpose: Purpose, cx: &Context) -> Option<CutReply> {
        let without_view = self.pause.iter().filter(|pause| pause.ticket.is_some()).map(|pause| pause.purpose);
        let purposes = Vec::from_iter(self.held.values().map(|cut| cut.purpose).chain(without_view));
        let is_reserved_slot_taken = purposes.contains(&Purpose::Shared);
        if purpose == Purpose::Shared && !is_reserved_slot_taken {
            return None;
        }
        let most = cx.config.snapshots_max.max(2) - usize::from(purpose != Purpose::Admin);
        if purposes.len() - usize::from(is_reserved_slot_taken) < most {
            return None;
        }
        let why = format!("{} has {most} cuts already (limits.memory-max)", cx.id);
        let remedy = format!("release one, or wait until it has been unused for {} s", SILENCE_MAX.as_secs());
        Some(CutReply::Later(format!("{why}; {remedy}")))
    }
}
