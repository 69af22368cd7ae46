//! What a node knows of a keyspace, as a plain value: a head, and the latest rows of the log.
//!
//! Invariant: within a generation the head never goes back, unless a recovery of the cluster has lost commits (asserted).

use std::{sync::Arc, time::Duration};

use matrixkv_base::{invariant::invariant, types::Instant};

use super::{
    batch::Batch,
    log::{History, Tail, TailSize},
    marks::Marks,
    overlay::Overlays,
};
use crate::format::rows::Head;

/// Older rows of the log stay in memory for so long after their last reader.
const HISTORY_LASTS: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Known {
    /// `None` before the first sync.
    head: Option<Head>,
    pub tail: Tail,
    pub marks: Marks,
    pub history: History,
    pub overlays: Overlays,
    /// When a head was last read or committed.
    confirmed: Instant,
    /// When the first read of the head after that began.
    asked: Option<Instant>,
}

/// How a head relates to the one that was known.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lineage {
    /// It is of the same sequence of commits, though perhaps older.
    Same,
    /// A tool or a recovery has made it, or it is the first.
    New,
    /// Another generation has become known during its read.
    Outdated,
}

impl Known {
    pub fn new(now: Instant) -> Known {
        Known { confirmed: now, ..Known::default() }
    }

    pub fn head(&self) -> Option<&Head> {
        self.head.as_ref()
    }

    pub fn confirmed(&self) -> Instant {
        self.confirmed
    }

    fn confirm(&mut self, now: Instant) {
        self.confirmed = now;
        self.asked = None;
    }

    /// A read of the head begins.
    pub fn ask(&mut self, now: Instant) {
        self.asked.get_or_insert(now);
    }

    /// The time for which this node has asked for the head in vain.
    pub fn unanswered_for(&self, now: Instant) -> Duration {
        self.asked.map_or(Duration::ZERO, |asked| now.since(asked))
    }

    /// Whether the rows in memory are of the generation of `head`.
    pub fn is_of(&self, head: &Head) -> bool {
        self.head().is_some_and(|known| known.generation == head.generation)
    }

    /// `before` is the head that was known before `head` was read.
    pub fn lineage(&self, before: Option<&Head>, head: &Head) -> Lineage {
        let generation = |head: Option<&Head>| head.map(|head| head.generation);
        if generation(self.head()) != generation(before) {
            return Lineage::Outdated;
        }
        let follows =
            before.is_some_and(|before| before.generation == head.generation && before.commits <= head.commits);
        // A node that had no request since a recovery has not seen the count of commits go back. Its subscriptions would
        // stay ahead of its head, so that streams never rest.
        if follows && !self.head().is_some_and(|known| known.contradicts(head)) { Lineage::Same } else { Lineage::New }
    }

    /// Begins again at a head of a new lineage.
    pub fn restart(&mut self, head: &Head, now: Instant) {
        self.head = Some(head.clone());
        self.tail = Tail::after(head.applied);
        self.marks = Marks::default();
        self.marks.add(head.applied, self.tail.start(), now);
        self.forget_history();
        self.confirm(now);
    }

    /// Takes a head of the same lineage, and rows of the log that were read with it.
    pub fn advance(&mut self, head: &Head, batches: Vec<Arc<Batch>>, size: TailSize, now: Instant) {
        let known = self.head.as_mut().expect("the first head has a new lineage");
        if known.commits < head.commits {
            invariant!(known.revision <= head.revision, "the head goes back from revision {}", known.revision);
            *known = head.clone();
        }
        batches.into_iter().for_each(|batch| self.tail.push(batch, size));
        // No read of the newest revision needs the log before the mark.
        if self.tail.end < head.applied {
            self.tail = Tail::after(head.applied);
        }
        self.marks.add(known.applied, self.tail.start(), now);
        self.confirm(now);
    }

    /// Frees the history if no reader has used it lately.
    pub fn forget_unused_history(&mut self, now: Instant) {
        if now.since(self.history.used_at) > HISTORY_LASTS {
            self.forget_history();
        }
    }

    fn forget_history(&mut self) {
        self.history.clear();
        self.overlays = Overlays::default();
    }
}
