//! Decides which cut gets a store's next pause, and a slot for its view.
//!
//! Scans may want a shared cut after each rest, so a cut that competed with them would never get a pause, and one that
//! went first would keep them waiting for a whole rest. Such a cut becomes a copy of the next shared one instead.

use std::time::Duration;

use super::{Cuts, SILENCE_MAX};
use crate::{
    probe::probe,
    store::feature::Context,
    wire::{CutId, CutReply},
};

/// The next pause is kept for an administrator for so long after a try. A coordinator tries again within a second.
const RESERVED_MAX: Duration = Duration::from_secs(2);

/// The next pause is kept for a shared cut for so long after the rest.
const ANNOUNCED_MAX: Duration = Duration::from_millis(500);

/// A shared cut of this age gives way to the next one, if that has no other slot. Its reader may have gone.
const SHARED_AGE_MAX: Duration = Duration::from_secs(2);

/// The time after which a coordinator asks again for a slot. Most readers of a shared cut need a few requests.
const SLOT_WAIT: Duration = Duration::from_millis(2);

/// The reader of a cut.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Any user, who reads it with several requests.
    User,
    /// An administrator, for whom the last ordinary slot is kept.
    Admin,
    /// The scans that could not find one moment by themselves. They have one further slot.
    Shared,
}

impl Cuts {
    /// The refusal, unless writes may pause for this cut now.
    pub fn admit(&mut self, cut: CutId, purpose: Purpose, cx: &Context) -> Option<CutReply> {
        if purpose != Purpose::Shared && cx.now < self.shared_until {
            return self.demand_slot(purpose, cx).or(Some(CutReply::UseShared));
        }
        match purpose {
            // Also if this store pauses now: another may refuse, and the next try needs all of them rested.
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

    /// The answer to [`crate::wire::CutStep::AnnounceShared`].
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

    /// The refusal, unless a further view may be held for this purpose.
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
