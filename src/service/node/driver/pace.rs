//! The pace of work that no client waits for: incoming snapshots, and the removal of garbage. At full speed each
//! request would wait behind a slice of it, on each node that it passes.

use std::time::Duration;

use crate::types::Instant;

/// Beside clients, a slice is followed by a rest of so many times its length.
const RESTS_PER_SLICE: u32 = 4;
/// No rest is longer, so that a busy store or a slow disk still gets its replicas.
const REST_MAX: Duration = Duration::from_millis(50);
/// The time between two looks at a flush that the work, or a client's write, waits for.
pub(super) const FLUSH_GLANCE: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Pace {
    rests_until: Instant,
}

impl Pace {
    /// A turn with a slice has taken this time, while clients use the store.
    pub fn rest_after(&mut self, began: Instant, ended: Instant) {
        self.rests_until = ended + (ended.since(began) * RESTS_PER_SLICE).min(REST_MAX);
    }

    /// If the work pauses: the time to ask again. It could fill the journal faster than that is flushed.
    pub fn pauses_until(&self, now: Instant, is_flush_behind: bool) -> Option<Instant> {
        is_flush_behind.then(|| now + FLUSH_GLANCE).or((now < self.rests_until).then_some(self.rests_until))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rest_grows_with_its_slice_up_to_a_limit() {
        let (mut pace, at) = (Pace::default(), |millis| Instant::default() + Duration::from_millis(millis));
        pace.rest_after(at(100), at(102));
        assert_eq!([102, 109, 110].map(|now| pace.pauses_until(at(now), false)), [Some(at(110)), Some(at(110)), None]);
        assert_eq!(pace.pauses_until(at(110), true), Some(at(120)));
        pace.rest_after(at(200), at(9000));
        assert_eq!(pace.pauses_until(at(9000), false), Some(at(9050)));
    }
}
