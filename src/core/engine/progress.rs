//! The race between a flush and the commits. If the segment in use fills up before the other one is flushed, a commit
//! has to write both, and its store waits for that.

use super::{Engine, flush::Flush};

/// A paced flush is done when this share of the other segment is full.
const DONE_AT: f64 = 0.7;
/// A flush is late if more than these shares of the other segment are full, at its beginning and at its end. The rest
/// is for entries that are on their way, and for those of other leaders.
const LATE_AT: (f64, f64) = (0.35, 0.85);

impl Engine {
    /// Whether the flush under way may pause: a larger share of it is done than of the segment in use is full. It
    /// blocks while another call writes a part.
    pub fn is_flush_ahead(&self) -> bool {
        let (used, _between_parts) = (self.share_used(), self.tree());
        self.under_way().as_ref().map(Flush::share_done).is_some_and(|done| DONE_AT * done > used)
    }

    /// Whether a flush should be done by now.
    pub fn is_flush_behind(&self) -> bool {
        self.must_flush() && self.share_used() > DONE_AT
    }

    /// Whether new writes should wait for the next part of a flush. It never blocks.
    pub fn is_flush_late(&self) -> bool {
        let (done, (first, last)) = (self.memory().share_flushed(), LATE_AT);
        done.is_some_and(|done| self.share_used() > first + (last - first) * done)
    }

    /// How full the segment in use is, from 0 to 1.
    fn share_used(&self) -> f64 {
        let by_bytes = self.journal().as_ref().map_or(1.0, |journal| journal.share_used());
        let (memory, sizes) = (self.memory(), &self.0.sizes);
        let in_memory = memory.bytes() as f64 / sizes.segment_bytes as f64;
        by_bytes.max(in_memory).max(memory.rows() as f64 / sizes.segment_rows as f64)
    }
}
