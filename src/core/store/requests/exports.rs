//! Exports, for backups: all rows of a shard, page by page, as they were when the first page was read.
//!
//! Invariants:
//! - all pages come from the view of the first one, whatever happens to the shard meanwhile;
//! - few views are held, and none for long if no page is asked for: a view keeps disk space from being used again, and
//!   rows in memory.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::read::{bytes_of, read_page};
use crate::{
    engine::{EngineError, View},
    planted::{Bug, planted},
    probe::probe,
    shard::{NotOwned, ShardView},
    store::{Send, Store, Ticket, contained::contained, pinned_view::PinnedView},
    types::ShardId,
    wire::{Answer, DataReply, HeldView, Op, Refusal},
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
    /// The time of the shard in that view, if the pages have lifetimes.
    time: Option<u64>,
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

    /// Whether a page is asked for.
    pub fn has_work(&self) -> bool {
        self.under_way.values().any(|export| export.asked.is_some())
    }
}

fn has_more(reply: &DataReply) -> bool {
    matches!(reply, DataReply::Done(Answer::Exported(page)) if page.next.is_some())
}

impl Store {
    fn held_view(&self, number: u64) -> HeldView {
        HeldView { store: self.id, incarnation: self.incarnation, number }
    }

    /// The name of the view that the next export will hold.
    pub(in crate::store) fn next_held_view(&self) -> HeldView {
        self.held_view(self.exports.begun + 1)
    }

    /// If `reply` is the first page of an export and there are more, `view` is held for them. `time` is that of
    /// the shard.
    pub(in crate::store) fn hold_view(
        &mut self,
        reply: DataReply,
        shard: ShardId,
        view: &View,
        time: u64,
    ) -> DataReply {
        if !has_more(&reply) {
            return reply;
        }
        if self.exports.len() >= self.config.snapshots_max.div_ceil(2) {
            return DataReply::Refused(Refusal::Overloaded("too many exports are under way in this store".into()));
        }
        self.exports.begun += 1;
        let time =
            matches!(&reply, DataReply::Done(Answer::Exported(page)) if page.lifetimes.is_some()).then_some(time);
        let export = Export { shard, view: PinnedView::new(view), time, asked: None };
        self.exports.under_way.insert(self.exports.begun, export);
        reply
    }

    /// A later page is asked for. The next turn reads it.
    pub(in crate::store) fn go_on_exporting(
        &mut self,
        ticket: Ticket,
        held: HeldView,
        from: Bytes,
        bytes_max: u32,
    ) -> Result<(), Refusal> {
        let is_ours = held == self.held_view(held.number);
        let Some(export) = self.exports.under_way.get_mut(&held.number).filter(|_| is_ours) else {
            probe!("a page is asked for of an export that is over");
            return Err(Refusal::Invalid("this export is over; begin the shard again".into()));
        };
        export.view.mark_used();
        // The router has asked again, since the answer took too long.
        let earlier = export.asked.replace(Asked { ticket, from, bytes_max });
        if let Some(Asked { ticket, .. }) = earlier {
            self.out.reply(ticket, DataReply::Refused(Refusal::Unavailable("this page was asked for again".into())));
        }
        Ok(())
    }

    /// For a planted bug: a later page whose view is not held here becomes the first page of another export.
    pub(in crate::store) fn without_lost_view(&self, mut op: Op) -> Op {
        let Op::Export { view, .. } = &mut op else { return op };
        let is_held =
            |held: &HeldView| *held == self.held_view(held.number) && self.exports.under_way.contains_key(&held.number);
        *view = view.filter(is_held);
        op
    }

    /// Reads the pages that were asked for, as far as this turn's memory goes.
    pub(in crate::store) fn work_on_exports(&mut self, newest: &View) -> Result<(), EngineError> {
        let asked = self.exports.under_way.iter().filter(|(_, export)| export.asked.is_some());
        let asked: Vec<_> = asked.map(|(number, _)| *number).collect();
        for number in asked {
            if self.answered_bytes >= self.config.answers_bytes_max {
                break;
            }
            // An earlier export may have found a damaged row, which ends all exports of its shard.
            let Some(mut export) = self.exports.under_way.remove(&number) else { continue };
            let Asked { ticket, from, bytes_max } = export.asked.take().expect("listed just now");
            probe!("a later page of an export is read from its held view");
            probe!(
                self.replicas.descriptor(export.shard).is_some_and(|shard| !shard.range.contains(&from)),
                "an export outlives a split that took its next keys away"
            );
            probe!(
                !self.replicas.group(export.shard).is_some_and(|group| group.leads()),
                "an export outlives the leadership of its replica"
            );
            let view = export.view.get();
            let view = if planted(Bug::ExportFromNewest) { newest } else { view };
            let reply = match contained(|| {
                read_page(&ShardView::new(view, export.shard), &from, bytes_max, self.held_view(number), export.time)
            }) {
                Err(why) => DataReply::Refused(Refusal::Panicked(why)),
                Ok(Err(EngineError::Damaged(why))) => {
                    self.quarantine(export.shard, why);
                    DataReply::Refused(Refusal::Unavailable("a row is damaged".into()))
                }
                Ok(read) => read?.unwrap_or_else(|NotOwned| {
                    DataReply::Refused(Refusal::Invalid("the shard of this export does not have that key".into()))
                }),
            };
            if has_more(&reply) {
                self.exports.under_way.insert(number, export);
            }
            self.answered_bytes += bytes_of(&reply);
            self.out.send_before_commit.push(Send::Reply { ticket, reply });
        }
        Ok(())
    }

    /// The replica's rows cannot be trusted any more.
    pub(in crate::store) fn end_exports(&mut self, shard: ShardId) {
        let ended = self.exports.under_way.extract_if(.., |_, export| export.shard == shard);
        let asked: Vec<_> = ended.filter_map(|(_, export)| export.asked).collect();
        for Asked { ticket, .. } in asked {
            self.out.reply(ticket, DataReply::Refused(Refusal::Unavailable("the replica was quarantined".into())));
        }
    }

    /// Gives up views that were held for too long.
    pub(in crate::store) fn tick_exports(&mut self) {
        self.exports.under_way.retain(|_, export| {
            export.view.tick();
            export.asked.is_some() || !export.view.is_expired() && export.view.idle_ticks() < SILENT_TICKS_MAX
        });
    }
}
