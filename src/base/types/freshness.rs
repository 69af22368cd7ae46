//! Bounds on the staleness of reads from a local replica.

use super::Instant;

/// The staleness bound for a read from the local replica. Staleness is measured from the start of the last linearizable
/// read that the replica served, because the replica has every write that was committed before then.
#[derive(Clone, Copy)]
pub struct StalenessBound {
    /// The local replica may serve the read only if the last linearizable read that it served began after this time.
    pub last_read_required_after: Instant,
    /// If the replica's last linearizable read began at or before this time, a new one is started in the background, so
    /// that the replica stays fresh enough for later reads that allow stale results.
    pub background_refresh_cutoff_at: Instant,
}

/// The result of a read that may be stale, along with a bound on its staleness.
pub struct StaleRead<T> {
    /// The rows that were read.
    pub rows: T,
    /// The bound on the staleness: `rows` reflects every write that was committed before this time. `None` if the read
    /// was linearizable.
    pub as_of: Option<Instant>,
}
