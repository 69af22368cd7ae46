//! The store's side of locks, cuts and exports: it restarts the requests that they release, calls into the raft
//! groups for them, and quarantines the replicas in which they find damage.

use super::{read::Served, waiting::Waiting};
use crate::{
    engine::{EngineError, View},
    store::{Store, feature::context},
    wire::{Op, TxnOp},
};

impl Store {
    /// Begins a request again that has waited for a held key or for a cut. Its shard may have been split meanwhile.
    pub(super) fn take_up(&mut self, request: Waiting) {
        self.waiting.take_back(&request);
        let epoch_version = self.replicas.descriptor(request.shard).map_or(0, |here| here.epoch.version);
        self.begin_or_refuse(request, epoch_version);
    }

    /// Reports the locks that are due, and moves the wait queues of released keys.
    pub(in crate::store) fn work_on_holds(&mut self, view: &View) -> Result<(), EngineError> {
        let mut broken = Vec::new();
        let reports = self.holds.take_overdue(view, self.now, &mut broken)?;
        self.quarantine_all(broken);
        self.out.send_before_commit.extend(reports);
        while let Some((shard, key, reads)) = self.holds.next_moving(&mut context!(self)) {
            for read in reads {
                self.take_up(read);
            }
            while let Some(write) = self.holds.next_write(shard, &key) {
                let is_hold = matches!(&write.op, Op::Txn(op) if matches!(**op, TxnOp::Hold(_)));
                let (ticket, before) = (write.ticket, self.waiting.count_of(shard));
                self.take_up(write);
                // The count rises only if the write was proposed, and neither refused nor queued for another key.
                if is_hold && self.waiting.count_of(shard) > before {
                    self.holds.stop_line_behind(shard, &key, ticket);
                }
            }
        }
        Ok(())
    }

    /// Whether the answers of this turn leave memory for another one.
    #[inline]
    pub(in crate::store) fn may_answer_more(&self) -> bool {
        self.answered_bytes < self.config.answers_bytes_max
    }

    pub(in crate::store) fn send_page(&mut self, page: Served) {
        if let Some((shard, why)) = page.damage {
            self.quarantine(shard, why);
        }
        self.answered_bytes += page.bytes;
        self.out.send_before_commit.push(page.reply);
    }
}
