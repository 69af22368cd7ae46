//! The latest marks that a node has known, each with the time from which it has.
//!
//! A read needs rows that are as new as some mark, and the log from that mark on. A replica has all rows of a mark once
//! it has served a linearizable read that began after the mark was known. So later reads can take that replica's rows
//! without a round trip, for as long as the node keeps the log since that mark.
//!
//! Invariant: a mark counts only for a read that began strictly after it was known
//! (test `a_replica_that_lags_is_corrected_from_its_own_mark`).

use std::collections::VecDeque;

use matrixkv_base::types::Instant;

use crate::host::Recency;

/// Each read passes the log since its mark, so a mark is dropped when it is so many revisions behind the newest.
const REVISIONS_MAX: i64 = 2048;

/// Times and marks both ascend.
#[derive(Default)]
pub(super) struct Marks(VecDeque<(Instant, i64)>);

/// The marks at the beginning of a read.
#[derive(Clone, Copy)]
pub(super) struct Span {
    pub recency: Recency,
    /// The mark that was known at [`Recency::required`].
    pub oldest: i64,
}

impl Marks {
    /// Takes the mark of the newest head. The node has the log after `log_start`.
    pub fn add(&mut self, mark: i64, log_start: i64, now: Instant) {
        if self.0.back().is_none_or(|(_, newest)| *newest < mark) {
            self.0.push_back((now, mark));
        }
        let oldest = log_start.max(mark - REVISIONS_MAX).min(mark);
        while self.0.pop_front_if(|(_, first)| *first < oldest).is_some() {}
    }

    /// `None` before the first head.
    pub fn span(&self) -> Option<Span> {
        let (required, oldest) = *self.0.front()?;
        Some(Span { recency: Recency { required, wanted: self.0.back()?.0 }, oldest })
    }

    /// The newest mark that was known before `time`, if that is still here.
    pub fn before(&self, time: Instant) -> Option<i64> {
        let count = self.0.partition_point(|(known, _)| *known < time);
        Some(self.0[count.checked_sub(1)?].1)
    }
}
