//! Exports, for backups: all rows of a shard, page by page, as they were when the first page was read.
//!
//! Invariants:
//! - all pages come from the view of the first one, whatever happens to the shard meanwhile
//!   (story `an_export_shows_one_moment`);
//! - few views are held, and none for long if no page is asked for: a view keeps disk space from being used again, and
//!   rows in memory (asserted, check V).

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

/// Ticks after which a view is given up if no page is asked for, ten seconds by default.
const SILENT_TICKS_MAX: u64 = 100;

/// A page that was asked for.
struct Asked {
    ticket: Ticket,
    from: Bytes,
    bytes_max: u32,
}

/// An export that has more pages.
struct Export {
    shard: ShardId,
    view: PinnedView,
    /// The time of the shard in that view, if the pages have TTLs.
    time: Option<u64>,
    /// See [`crate::wire::Exported::stamp`].
    stamp: Option<u64>,
    asked: Option<Asked>,
}

/// The exports under way, by the number of their view.
#[derive(Default)]
pub struct Exports {
    under_way: BTreeMap<u64, Export>,
    begun: u64,
}

impl Exports {
    /// The number of views that are held.
    pub fn len(&self) -> usize {
        self.under_way.len()
    }

    /// The name of the view that the next export will hold.
    pub fn next_view(&self, store: StoreId, incarnation: Incarnation) -> HeldView {
        HeldView { store, incarnation, number: self.begun + 1 }
    }

    /// Whether this view is pinned here. The numbers of another store, or from before a restart, mean other views.
    pub fn has(&self, held: HeldView, cx: &Context) -> bool {
        (held.store, held.incarnation) == (cx.id, cx.incarnation) && self.under_way.contains_key(&held.number)
    }

    /// If `reply` is the first page of an export, it gets its stamp. If there are more, `view` is held for them. `time`
    /// is that of the shard.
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

    /// A later page is asked for. The next turn reads it.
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
        // The router has asked again, since the answer took too long.
        let earlier = export.asked.replace(Asked { ticket, from, bytes_max });
        if let Some(Asked { ticket, .. }) = earlier {
            cx.out.reply(ticket, DataReply::Refused(Refusal::unavailable("this page was asked for again".into())));
        }
        Ok(())
    }

    /// The number and the view of the first export of which a page is asked for.
    pub fn next_asked(&self) -> Option<(u64, View)> {
        let (number, export) = self.under_way.iter().find(|(_, export)| export.asked.is_some())?;
        Some((*number, export.view.get().clone()))
    }

    /// The read for [`Self::next_asked`].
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

    /// The answer with the page that was read. The last page ends the export.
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
            // The router asks for the page again.
            Ok(Err(EngineError::DamagedValue(key))) => return Ok(refused(known.refusal(&key))),
            Ok(read) => read?.unwrap_or_else(|NotOwned| {
                DataReply::Refused(Refusal::invalid("the shard of this export does not have that key".into()))
            }),
        };
        if let DataReply::Done(Answer::Exported(page)) = &mut reply {
            page.stamp = export.stamp;
        }
        // The router may have asked for this page again while it was read.
        if !has_more(&reply) && export.asked.is_none() {
            self.under_way.remove(&held.number);
        }
        Ok(Served { bytes: bytes_of(&reply), reply: Send::Reply { ticket, reply }, damage })
    }

    /// Gives up all views.
    pub fn end_all(&mut self, out: &mut StoreReady) {
        for Asked { ticket, .. } in std::mem::take(&mut self.under_way).into_values().filter_map(|export| export.asked)
        {
            out.reply(
                ticket,
                DataReply::Refused(Refusal::unavailable("the disk needs the space of this export".into())),
            );
        }
    }

    /// Gives up views that were held for too long.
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
