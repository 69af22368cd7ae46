//! Connects the store to locks, consistent snapshots and exports. The store restarts the requests that they release,
//! calls the raft groups on their behalf, and quarantines replicas in which they find corruption.

use std::{collections::BTreeMap, time::Duration};

use super::{cuts::Purpose, waiting::Waiting};
use crate::{
    engine::{EngineError, Patience, View},
    planted,
    probe::probe,
    store::{Send, Store, Ticket, feature::context, io::Served, readers::job::Done},
    wire::{CutId, CutReply, CutStep, Op, TxnOp},
};

impl Store {
    /// Restarts a request that waited for a lock or a write pause. Uses the current epoch, since the shard may have
    /// split meanwhile.
    fn take_up(&mut self, request: Waiting) {
        self.waiting.take_back(&request);
        let epoch_version = self.replicas.descriptor(request.shard).map_or(0, |here| here.epoch.version);
        self.begin_or_refuse(request, epoch_version);
    }

    /// Reports overdue locks, and restarts the requests that waited for released keys.
    pub(in crate::store) fn work_on_locks(&mut self, view: &View) -> Result<(), EngineError> {
        let mut broken = Vec::new();
        // Blocking is acceptable: these rows were written or read a moment ago, so they are likely cached.
        let reports = Patience::Waits.run(|| self.features.locks.take_overdue(view, self.now, &mut broken))?;
        self.quarantine_all(broken);
        self.out.send_before_commit.extend(reports);
        while let Some((shard, key, reads)) = self.features.locks.next_moving(&mut context!(self)) {
            for read in reads {
                self.take_up(read);
            }
            while let Some(write) = self.features.locks.next_write(shard, &key) {
                let is_lock = matches!(&write.op, Op::Txn(op) if matches!(**op, TxnOp::Lock(_)));
                let (ticket, before) = (write.ticket, self.waiting.count_of(shard));
                self.take_up(write);
                // The count rises only if the write was proposed, and neither refused nor queued for another key.
                if is_lock && self.waiting.count_of(shard) > before {
                    self.features.locks.stop_line_behind(shard, &key, ticket);
                }
            }
        }
        Ok(())
    }

    /// Returns whether this turn's responses leave room in the memory budget for another one.
    #[inline]
    pub(in crate::store) fn may_answer_more(&self) -> bool {
        self.answered_bytes < self.config.answers_bytes_max
    }

    #[inline]
    pub(in crate::store) fn may_read_page(&self) -> bool {
        self.may_answer_more() && self.readers.has_room_for_page()
    }

    pub(in crate::store) fn send_page(&mut self, page: Served) {
        if let Some((shard, why)) = page.damage {
            self.quarantine(shard, why);
        }
        self.answered_bytes += page.bytes;
        self.out.send_before_commit.push(page.reply);
    }

    pub(in crate::store) fn step_cut(&mut self, ticket: Ticket, id: CutId, step: CutStep) {
        self.features.cuts.keep_alive(id, self.now);
        let reply = match step {
            CutStep::Pause(length, true) => self.pause(ticket, id, length, Purpose::Admin),
            CutStep::Pause(length, false) => self.pause(ticket, id, length, Purpose::User),
            CutStep::PauseShared(length) => self.pause(ticket, id, length, Purpose::Shared),
            CutStep::AnnounceShared => Some(self.features.cuts.announce_shared(&mut context!(self))),
            CutStep::Copy { shared, is_admin } => {
                let purpose = if is_admin { Purpose::Admin } else { Purpose::User };
                Some(self.features.cuts.copy(shared, id, purpose, &context!(self)))
            }
            CutStep::Resume => self.resume(ticket, id),
            CutStep::Pieces => Some(self.features.cuts.pieces(id)),
            CutStep::End => {
                self.end_pause(id);
                self.features.cuts.end(id, &mut self.out);
                Some(CutReply::Over)
            }
            CutStep::Revisions => {
                self.features.histories.keep_for_backup(self.now);
                Some(self.features.cuts.revisions(id, &context!(self)))
            }
            CutStep::ChangedKeys { range, after } => {
                Some(self.features.cuts.changed_keys(id, &range, after, &self.features.histories, &context!(self)))
            }
            CutStep::Page { .. }
            | CutStep::ReversePage { .. }
            | CutStep::KeysPage { .. }
            | CutStep::Effects(_)
            | CutStep::LockedKeys(_)
            | CutStep::Rows { .. } => self.features.cuts.ask(ticket, id, step, self.config.requests_max),
        };
        if let Some(reply) = reply {
            self.out.send_before_commit.push(Send::Cut { ticket, reply });
        }
    }

    /// Pauses writes for a consistent snapshot, or returns the rejection.
    fn pause(&mut self, ticket: Ticket, id: CutId, length: Duration, purpose: Purpose) -> Option<CutReply> {
        let refusal = self.features.cuts.admit(id, purpose, &context!(self));
        if refusal.is_none() {
            // Remove overdue keys first, since nothing is proposed during the pause.
            self.expire_before_cut();
            self.features.cuts.begin_pause(ticket, id, purpose, length, self.now);
        }
        refusal
    }

    pub(in crate::store) fn end_pause(&mut self, cut: CutId) {
        let orders = self.features.cuts.take_orders(cut);
        for write in self.features.cuts.end_pause(cut, self.now, &mut self.out) {
            self.take_up(write);
        }
        // Run Prophet's orders after the writes: a leader that is transferring leadership would reject them.
        for order in orders.into_values() {
            self.follow_order(order);
        }
    }

    /// Handles `Resume`: starts a quorum check of the leadership of each shard whose log is unchanged, and ends the
    /// write pause.
    fn resume(&mut self, ticket: Ticket, id: CutId) -> Option<CutReply> {
        let Some(candidates) = self.features.cuts.take_candidates(id) else {
            return Some(CutReply::Over);
        };
        let mut confirming = BTreeMap::new();
        for piece in candidates {
            let (shard, token) = (piece.shard(), self.tokens.issue());
            let is_same = piece.has_same_log(&self.replicas);
            probe!(Cuts, !is_same, "the log of a shard changes during the pause of a cut");
            planted!(CutChangedLog, let is_same = true);
            if !is_same {
                continue;
            }
            planted!(CutUnconfirmed, {
                confirming.insert(token, piece);
                continue;
            });
            let asked = self.with_group(shard, |group| {
                group.allow_direct_reads();
                group.read(token, false)
            });
            self.dirty.insert(shard);
            confirming.extend((asked == Some(Ok(()))).then_some((token, piece)));
        }
        // Resume writes only after the comparison above, because they change the logs.
        self.end_pause(id);
        self.features.cuts.await_confirmations(ticket, id, confirming)
    }

    /// Pins the view for a write pause if it is due, and reads requested snapshot pages. `view` must contain everything
    /// that the raft groups have applied.
    pub(in crate::store) fn work_on_cuts(&mut self, view: &View) -> Result<(), EngineError> {
        if self.features.cuts.is_view_due(&self.replicas) {
            // Ignore overdue keys on a full disk: they cannot be removed, and a backup must still be possible.
            let is_disk_full = self.has_no_space_for_entries();
            let ttls = &self.features.ttls;
            let time_of = |shard, arrived| {
                let is_fit = is_disk_full || !ttls.may_show_overdue(shard, arrived, &self.replicas);
                is_fit.then(|| ttls.leader_time(shard, self.now))
            };
            self.features.cuts.take_view(view, time_of, (&self.features.locks, ttls), &mut context!(self));
        }
        while self.may_read_page()
            && let Some((asked, pinned)) = self.features.cuts.next_asked()
        {
            planted!(CutFromNewest, let pinned = Some(view.clone()));
            if let Some(page) = self.features.cuts.begin_page(asked, pinned, &mut self.out) {
                self.read_page(page.shard(), || Done::CutPage(page.read()))?;
            }
        }
        Ok(())
    }
}
