//! Serves exports for backups: all rows of a shard, page by page, as of the moment when the first page was read.
//!
//! Invariants:
//! - all pages come from the view of the first page, whatever happens to the shard meanwhile (story
//!   `an_export_shows_one_moment`);
//! - the number of pinned views is limited, and an idle view is soon released, because a view prevents the reuse of
//!   disk space and keeps rows in memory (asserted, check V).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    pages::{ExportPageJob, ExportPageRead},
    read::bytes_of,
};
use crate::{
    engine::{EngineError, View},
    invariant::invariant,
    probe::probe,
    shard::NotOwned,
    store::{
        Send, StoreConfig, StoreReady, Ticket,
        damage::Damage,
        feature::{Conditions, Context, Feature},
        io::Served,
        lifecycle::replica::Replicas,
        pinned_view::PinnedView,
    },
    types::{Incarnation, ShardId, StoreId},
    wire::{Answer, DataReply, HeldView, Refusal, RefusalCause},
};

/// The number of ticks without a page request after which an export's view is released. Ten seconds by default.
const SILENT_TICKS_MAX: u64 = 100;

/// A pending request for the next page of an export.
struct Asked {
    ticket: Ticket,
    from: Bytes,
    bytes_max: u32,
}

/// An export in progress, with the view that it has pinned for its remaining pages.
struct Export {
    shard: ShardId,
    view: PinnedView,
    /// The shard time in the pinned view, if the pages include TTLs.
    time: Option<u64>,
    /// An upper bound for the Unix time in milliseconds at `time`. See [`crate::wire::Exported::stamp`].
    stamp: Option<u64>,
    asked: Option<Asked>,
}

/// The exports in progress, keyed by the number of their view.
#[derive(Default)]
pub struct Exports {
    under_way: BTreeMap<u64, Export>,
    begun: u64,
}

impl Exports {
    /// Returns the number of pinned views.
    pub fn len(&self) -> usize {
        self.under_way.len()
    }

    /// Returns the id of the view that the next export will pin.
    pub fn next_view(&self, store: StoreId, incarnation: Incarnation) -> HeldView {
        HeldView { store, incarnation, number: self.begun + 1 }
    }

    /// Returns whether this store has pinned the view `held`. View numbers are only meaningful within one incarnation
    /// of one store.
    pub fn has(&self, held: HeldView, cx: &Context) -> bool {
        (held.store, held.incarnation) == (cx.id, cx.incarnation) && self.under_way.contains_key(&held.number)
    }

    /// Finishes the first page of an export: adds its Unix timestamp, and pins `view` if more pages follow. Any other
    /// `reply` is returned unchanged. `time` is the shard time.
    #[inline]
    pub fn hold_view(
        &mut self,
        mut reply: DataReply,
        shard: ShardId,
        view: &View,
        time: u64,
        replicas: &Replicas,
        config: &StoreConfig,
    ) -> DataReply {
        let DataReply::Done(Answer::Exported(page)) = &mut reply else { return reply };
        let time = page.ttls.is_some().then_some(time);
        let stamp = time.and_then(|time| replicas.group(shard)?.machine()?.stamp(time));
        page.stamp = stamp;
        if page.next.is_none() {
            return reply;
        }
        if self.len() >= config.snapshots_max.div_ceil(2) {
            return DataReply::Refused(Refusal::overloaded("too many exports are under way in this store".into()));
        }
        self.begun += 1;
        let export = Export { shard, view: PinnedView::new(view), time, stamp, asked: None };
        let before = self.under_way.insert(self.begun, export);
        assert!(before.is_none(), "two exports have one number");
        reply
    }

    /// Queues a request for a later page of an export. The next turn reads it.
    pub fn ask(
        &mut self,
        ticket: Ticket,
        held: HeldView,
        from: Bytes,
        bytes_max: u32,
        cx: &mut Context,
    ) -> Result<(), Refusal> {
        let is_ours = self.has(held, cx);
        let Some(export) = self.under_way.get_mut(&held.number).filter(|_| is_ours) else {
            probe!(Backups, "a page is asked for of an export that is over");
            return Err(Refusal::invalid("this export is over; begin the shard again".into()));
        };
        export.view.mark_used();
        // If a request is already pending, the router has timed out and retried. Reject the earlier one.
        let earlier = export.asked.replace(Asked { ticket, from, bytes_max });
        if let Some(Asked { ticket, .. }) = earlier {
            cx.out.reply(ticket, DataReply::Refused(Refusal::unavailable("this page was asked for again".into())));
        }
        Ok(())
    }

    /// Returns the number and view of the first export that has a pending page request.
    pub fn next_asked(&self) -> Option<(u64, View)> {
        let (number, export) = self.under_way.iter().find(|(_, export)| export.asked.is_some())?;
        Some((*number, export.view.get().clone()))
    }

    /// Creates the read job for the export that [`Self::next_asked`] returned.
    pub fn begin_page(&mut self, number: u64, view: View, cx: &Context) -> ExportPageJob {
        let export = self.under_way.get_mut(&number).expect("listed just now");
        let Asked { ticket, from, bytes_max } = export.asked.take().expect("listed just now");
        probe!(Backups, "a later page of an export is read from its held view");
        probe!(
            Backups,
            cx.replicas.descriptor(export.shard).is_some_and(|shard| !shard.range.contains(&from)),
            "an export outlives a split that took its next keys away"
        );
        probe!(
            Backups,
            !cx.replicas.group(export.shard).is_some_and(|group| group.leads()),
            "an export outlives the leadership of its replica"
        );
        let held = HeldView { store: cx.id, incarnation: cx.incarnation, number };
        ExportPageJob { ticket, held, shard: export.shard, from, bytes_max, time: export.time, view }
    }

    /// Builds the response from a finished page read. The last page releases the export's view.
    pub fn finish_page(&mut self, read: ExportPageRead, known: &Damage) -> Result<Served, EngineError> {
        let ExportPageRead { ticket, held, reply } = read;
        let refused = |refusal| Served {
            bytes: 0,
            reply: Send::Reply { ticket, reply: DataReply::Refused(refusal) },
            damage: None,
        };
        let Some(export) = self.under_way.get_mut(&held.number) else {
            return Ok(refused(Refusal::unavailable("this export has ended while its page was read".into())));
        };
        export.view.mark_used();
        let mut damage = None;
        let mut reply = match reply {
            Err(why) => DataReply::Refused(Refusal::new(RefusalCause::Panicked, why)),
            Ok(Err(EngineError::Damaged(why))) => {
                damage = Some((export.shard, why));
                DataReply::Refused(Refusal::unavailable("a row is damaged".into()))
            }
            // Keep the export, since the router will retry the page.
            Ok(Err(EngineError::DamagedValue(key))) => return Ok(refused(known.refusal(&key))),
            Ok(read) => read?.unwrap_or_else(|NotOwned| {
                DataReply::Refused(Refusal::invalid("the shard of this export does not have that key".into()))
            }),
        };
        if let DataReply::Done(Answer::Exported(page)) = &mut reply {
            page.stamp = export.stamp;
        }
        // Keep the view if the router has requested this page again while it was being read.
        if !has_more(&reply) && export.asked.is_none() {
            self.under_way.remove(&held.number);
        }
        Ok(Served { bytes: bytes_of(&reply), reply: Send::Reply { ticket, reply }, damage })
    }

    /// Releases the views of all exports, and rejects their pending requests.
    pub fn end_all(&mut self, out: &mut StoreReady) {
        for Asked { ticket, .. } in std::mem::take(&mut self.under_way).into_values().filter_map(|export| export.asked)
        {
            out.reply(
                ticket,
                DataReply::Refused(Refusal::unavailable("the disk needs the space of this export".into())),
            );
        }
    }

    /// Releases views that are idle or too old.
    pub fn tick(&mut self) {
        self.under_way.retain(|_, export| {
            export.view.tick();
            export.asked.is_some() || !export.view.is_expired() && export.view.idle_ticks() < SILENT_TICKS_MAX
        });
    }
}

impl Feature for Exports {
    #[inline]
    fn has_work(&self, when: &Conditions) -> bool {
        self.under_way.values().any(|export| export.asked.is_some()) && when.readers.has_room_for_page()
    }

    fn distrust(&mut self, shard: ShardId, cx: &mut Context) {
        let ended = self.under_way.extract_if(.., |_, export| export.shard == shard);
        let asked: Vec<_> = ended.filter_map(|(_, export)| export.asked).collect();
        for Asked { ticket, .. } in asked {
            cx.out.reply(ticket, DataReply::Refused(Refusal::unavailable("the replica was quarantined".into())));
        }
    }

    fn check(&self, cx: &Context) {
        invariant!(self.len() <= cx.config.snapshots_max.div_ceil(2), "{} exports pin a view", self.len());
    }
}

fn has_more(reply: &DataReply) -> bool {
    matches!(reply, DataReply::Done(Answer::Exported(page)) if page.next.is_some())
}
