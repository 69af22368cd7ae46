//! Serves exports for backups: all rows of a shard, page by page, as of the moment when the first page was read.
//!
//! Invariants:
//! - all pages come from the view of the first page, whatever happens to the shard meanwhile (story
//!   `an_export_shows_one_moment`);
//! - the number of pinned views is limited, and an idle view is soon released, because a view prevents the reuse of
//!   disk space and keeps rows in memory (asserted, simulator check `Converged`).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    pages::{ExportPageReadJob, ExportPageResult},
    read::response_bytes,
};
use crate::{
    engine::{EngineError, View},
    invariant::invariant,
    probe::probe,
    shard::KeyNotOwned,
    store::{
        Send, StoreConfig, StoreReady, Ticket, context::Context, corruption::CorruptionTracker, io::PageResponse,
        lifecycle::replica::Replicas, pinned_view::PinnedView, readers::ReadJobScheduler,
    },
    types::{Incarnation, ShardId, StoreId},
    wire::{DataReply, OpResult, PinnedViewId, Refusal, RefusalCause},
};

/// The number of ticks without a page request after which an export's view is released. Ten seconds by default.
const EXPORT_IDLE_TICKS_MAX: u64 = 100;

/// A pending request for the next page of an export.
struct ExportPageRequest {
    ticket: Ticket,
    start_key: Bytes,
    bytes_max: u32,
}

/// An export in progress, with the view that it has pinned for its remaining pages.
struct ActiveExport {
    shard: ShardId,
    view: PinnedView,
    /// The time on the shard's TTL clock when the view was pinned, if the pages include TTLs.
    ttl_clock_millis: Option<u64>,
    /// An upper bound for the Unix time in milliseconds at which the shard's TTL clock showed `ttl_clock_millis`. See
    /// [`crate::wire::ExportedPage::ttl_base_unix_millis`].
    ttl_base_unix_millis: Option<u64>,
    pending_request: Option<ExportPageRequest>,
}

/// The shard exports (for backups) that are in progress on this store. Each is keyed by the number in its
/// [`PinnedViewId`].
#[derive(Default)]
pub struct Exports {
    in_progress: BTreeMap<u64, ActiveExport>,
    started_export_count: u64,
}

impl Exports {
    /// Returns the number of pinned views.
    pub fn len(&self) -> usize {
        self.in_progress.len()
    }

    /// Returns the id of the view that the next export will pin.
    pub fn next_view_id(&self, store: StoreId, incarnation: Incarnation) -> PinnedViewId {
        PinnedViewId { store, incarnation, number: self.started_export_count + 1 }
    }

    /// Returns whether the view `view_id` is still pinned for an export on this store. The id's store and incarnation
    /// must match too, because its number is unique only within one run of one store.
    fn has_view(&self, view_id: PinnedViewId, cx: &Context) -> bool {
        (view_id.store, view_id.incarnation) == (cx.store_id, cx.incarnation)
            && self.in_progress.contains_key(&view_id.number)
    }

    /// Finishes the first page of an export: adds its Unix timestamp, and pins `view` if more pages follow. Any other
    /// `reply` is returned unchanged. `ttl_clock_millis` is the current time on the shard's TTL clock.
    #[inline]
    pub fn finish_first_page(
        &mut self,
        mut reply: DataReply,
        shard: ShardId,
        view: &View,
        ttl_clock_millis: u64,
        replicas: &Replicas,
        config: &StoreConfig,
    ) -> DataReply {
        let DataReply::Done(OpResult::Exported(page)) = &mut reply else { return reply };
        let ttl_clock_millis = page.ttl_millis_by_row_index.is_some().then_some(ttl_clock_millis);
        let ttl_base_unix_millis =
            ttl_clock_millis.and_then(|time| replicas.group(shard)?.machine()?.unix_millis_upper_bound(time));
        page.ttl_base_unix_millis = ttl_base_unix_millis;
        if page.next_page_cursor.is_none() {
            return reply;
        }
        if self.len() >= config.outgoing_snapshots_max.div_ceil(2) {
            return DataReply::Refused(Refusal::overloaded("too many exports are in progress on this store".into()));
        }
        self.started_export_count += 1;
        let export = ActiveExport {
            shard,
            view: PinnedView::new(view),
            ttl_clock_millis,
            ttl_base_unix_millis,
            pending_request: None,
        };
        let before = self.in_progress.insert(self.started_export_count, export);
        assert!(before.is_none(), "duplicate export number");
        reply
    }

    /// Queues a request for a later page of an export. The next ready cycle reads it.
    pub fn queue_page_request(
        &mut self,
        ticket: Ticket,
        view_id: PinnedViewId,
        start_key: Bytes,
        bytes_max: u32,
        cx: &mut Context,
    ) -> Result<(), Refusal> {
        let is_ours = self.has_view(view_id, cx);
        let Some(export) = self.in_progress.get_mut(&view_id.number).filter(|_| is_ours) else {
            probe!(Backups, "a page is asked for of an export that is over");
            return Err(Refusal::invalid("this export is over; begin the shard again".into()));
        };
        export.view.mark_used();
        // If this export already has a pending page request, its sender has timed out and this request is the retry.
        // Reject the earlier request.
        let earlier = export.pending_request.replace(ExportPageRequest { ticket, start_key, bytes_max });
        if let Some(ExportPageRequest { ticket, .. }) = earlier {
            cx.pending_output.reply(
                ticket,
                DataReply::Refused(Refusal::unavailable("superseded by a newer request for the same page".into())),
            );
        }
        Ok(())
    }

    /// Finds the first export that is waiting for a page to be read, and returns its number and its pinned view.
    pub fn next_export_awaiting_page(&self) -> Option<(u64, View)> {
        let (number, export) = self.in_progress.iter().find(|(_, export)| export.pending_request.is_some())?;
        Some((*number, export.view.get().clone()))
    }

    /// Takes the pending page request of the export `number`, and returns the job that reads that page from `view`.
    /// Both arguments come from [`Self::next_export_awaiting_page`].
    pub fn begin_page_read(&mut self, number: u64, view: View, replicas: &Replicas, cx: &Context) -> ExportPageReadJob {
        let export = self.in_progress.get_mut(&number).expect("export has a pending page request");
        let ExportPageRequest { ticket, start_key, bytes_max } =
            export.pending_request.take().expect("export has a pending page request");
        probe!(Backups, "a later page of an export is read from its held view");
        probe!(
            Backups,
            replicas.descriptor(export.shard).is_some_and(|shard| !shard.range.contains(&start_key)),
            "an export outlives a split that took its next keys away"
        );
        probe!(
            Backups,
            !replicas.group(export.shard).is_some_and(|group| group.is_leader()),
            "an export outlives the leadership of its replica"
        );
        let view_id = PinnedViewId { store: cx.store_id, incarnation: cx.incarnation, number };
        ExportPageReadJob {
            ticket,
            view_id,
            shard: export.shard,
            start_key,
            bytes_max,
            ttl_clock_millis: export.ttl_clock_millis,
            view,
        }
    }

    /// Builds the response from a finished page read. The last page releases the export's view.
    pub fn finish_page_read(
        &mut self,
        read: ExportPageResult,
        corrupt_values: &CorruptionTracker,
    ) -> Result<PageResponse, EngineError> {
        let ExportPageResult { ticket, pinned_view_id, reply } = read;
        let refused = |refusal| PageResponse {
            row_bytes: 0,
            reply: Send::Reply { ticket, reply: DataReply::Refused(refusal) },
            corruption: None,
        };
        let Some(export) = self.in_progress.get_mut(&pinned_view_id.number) else {
            return Ok(refused(Refusal::unavailable("the export ended while the page was being read".into())));
        };
        export.view.mark_used();
        let mut corruption = None;
        let mut reply = match reply {
            Err(fault) => DataReply::Refused(Refusal::new(RefusalCause::Panicked, fault.0)),
            Ok(Err(EngineError::CorruptRow(reason))) => {
                corruption = Some((export.shard, reason));
                DataReply::Refused(Refusal::unavailable("a row is damaged".into()))
            }
            // The page contains a corrupt value, so refuse the request. Keep the export and its pinned read view, since
            // the router will request the page again.
            Ok(Err(EngineError::CorruptValue(key))) => return Ok(refused(corrupt_values.corrupt_value_refusal(&key))),
            Ok(read) => read?.unwrap_or_else(|KeyNotOwned| {
                DataReply::Refused(Refusal::invalid("the key is outside the exported shard".into()))
            }),
        };
        if let DataReply::Done(OpResult::Exported(page)) = &mut reply {
            page.ttl_base_unix_millis = export.ttl_base_unix_millis;
        }
        // After the last page, end the export and release its view, unless the router has requested that page again
        // while it was being read.
        if !has_more_export_pages(&reply) && export.pending_request.is_none() {
            self.in_progress.remove(&pinned_view_id.number);
        }
        Ok(PageResponse { row_bytes: response_bytes(&reply), reply: Send::Reply { ticket, reply }, corruption })
    }

    /// Releases the views of all exports, and rejects their pending requests.
    pub fn release_all(&mut self, out: &mut StoreReady) {
        for ExportPageRequest { ticket, .. } in
            std::mem::take(&mut self.in_progress).into_values().filter_map(|export| export.pending_request)
        {
            out.reply(
                ticket,
                DataReply::Refused(Refusal::unavailable("the export was aborted to free disk space".into())),
            );
        }
    }

    /// Ends the exports whose pinned read view has been unused for too long or has reached its maximum age, unless they
    /// have a pending page request. Called on every tick.
    pub fn tick(&mut self) {
        self.in_progress.retain(|_, export| {
            export.view.tick();
            export.pending_request.is_some()
                || !export.view.is_expired() && export.view.idle_ticks() < EXPORT_IDLE_TICKS_MAX
        });
    }

    /// Returns whether the next ready cycle can read a requested page.
    #[inline]
    pub fn has_work(&self, readers: &ReadJobScheduler) -> bool {
        self.in_progress.values().any(|export| export.pending_request.is_some()) && readers.has_room_for_page()
    }

    /// Ends the exports of `shard`, whose replica was quarantined, and rejects their pending requests.
    pub fn abort_for_quarantined_replica(&mut self, shard: ShardId, out: &mut StoreReady) {
        let ended = self.in_progress.extract_if(.., |_, export| export.shard == shard);
        for ExportPageRequest { ticket, .. } in ended.filter_map(|(_, export)| export.pending_request) {
            out.reply(ticket, DataReply::Refused(Refusal::unavailable("the replica was quarantined".into())));
        }
    }

    /// Asserts that the number of pinned views is within its limit.
    pub fn check_invariants(&self, config: &StoreConfig) {
        invariant!(self.len() <= config.outgoing_snapshots_max.div_ceil(2), "too many exports: {}", self.len());
    }
}

fn has_more_export_pages(reply: &DataReply) -> bool {
    matches!(reply, DataReply::Done(OpResult::Exported(page)) if page.next_page_cursor.is_some())
}
