//! Copies shards ahead of the one that the backup needs next. A page of cold data takes hundreds of disk reads, so a
//! backup with a single request in flight would leave the disks idle.
//!
//! Each copy writes its own temporary file, and so holds only one page in memory. A copy is speculative: it starts at a
//! shard boundary that may be stale, and it is not retried. The backup uses a copy only if the completed files end
//! exactly where the copy starts, and otherwise reads those keys again.
//!
//! Invariant: at most [`SHARDS_AT_ONCE`] shards are read at once (test `a_backup_reads_four_shards_at_once`).

use std::{
    collections::BTreeSet,
    future::poll_fn,
    ops::Bound,
    pin::{Pin, pin},
    task::{Context, Poll},
};

use futures_util::future::{BoxFuture, FutureExt, MaybeDone, maybe_done};
use matrixkv_client::row_format::{escape, unescape};

/// The maximum number of shards that a backup reads concurrently, including the one that it needs next.
pub const SHARDS_AT_ONCE: usize = 4;

struct ShardCopy<'a, T, X> {
    start: Vec<u8>,
    /// The slot of the copy's temporary file, from 1 to [`SHARDS_AT_ONCE`].
    slot: usize,
    work: MaybeDone<BoxFuture<'a, Result<T, X>>>,
}

/// The speculative copies, each of which yields a `T` or an error `X`. The copies make progress only while a method of
/// this type is awaited.
pub(super) struct Ahead<'a, T, X> {
    /// The known start keys of the shards.
    pub boundaries: BTreeSet<Vec<u8>>,
    copies: Vec<ShardCopy<'a, T, X>>,
}

impl<'a, T, X> Ahead<'a, T, X> {
    pub fn new() -> Self {
        Ahead { boundaries: BTreeSet::new(), copies: Vec::new() }
    }

    /// Returns whether a shard is known to start at the escaped `key`.
    pub fn knows(&self, key: &str) -> bool {
        unescape(key).is_some_and(|key| self.boundaries.contains(&key))
    }

    /// Returns whether a copy that has not failed starts at the escaped key `from`. Drops the copies before that key.
    pub fn has(&mut self, from: &str) -> bool {
        let key = unescape(from).unwrap_or_default();
        self.copies.retain(|copy| {
            let has_failed = matches!(copy.work, MaybeDone::Done(Err(_)));
            copy.start > key || escape(&copy.start) == from && !has_failed
        });
        self.copies.iter().any(|copy| copy.start == key)
    }

    /// Starts copies until `count` shards after the escaped key `from` have one. `begin` is called with the escaped
    /// start key and a free slot.
    pub fn fill(&mut self, from: &str, count: usize, begin: impl Fn(String, usize) -> BoxFuture<'a, Result<T, X>>) {
        let key = unescape(from).unwrap_or_default();
        for start in self.boundaries.range::<[u8], _>((Bound::Excluded(&key[..]), Bound::Unbounded)) {
            let is_full = self.copies.iter().filter(|copy| copy.start > key).count() >= count;
            let free = (1..=SHARDS_AT_ONCE).find(|slot| self.copies.iter().all(|copy| copy.slot != *slot));
            let (false, Some(slot)) = (is_full, free) else { return };
            if self.copies.iter().all(|copy| copy.start != *start) {
                let work = maybe_done(begin(escape(start), slot));
                self.copies.push(ShardCopy { start: start.clone(), slot, work });
            }
        }
    }

    /// Waits for the copy that [`Self::has`] has found.
    pub async fn take(&mut self, from: &str) -> Result<T, X> {
        let place = self.copies.iter().position(|copy| escape(&copy.start) == from).expect("the caller has looked");
        let mut work = self.copies.remove(place).work;
        self.beside(&mut work).await;
        Pin::new(&mut work).take_output().expect("it has ended")
    }

    /// Awaits `work`, and drives the copies meanwhile.
    pub async fn beside<R>(&mut self, work: impl Future<Output = R>) -> R {
        let mut work = pin!(work);
        poll_fn(|context| {
            let polled = work.as_mut().poll(context);
            let _ = self.poll_all(context);
            polled
        })
        .await
    }

    /// Waits for all copies to end, so that none has a request in flight or pins a read view for its next page.
    pub async fn finish_all(&mut self) {
        poll_fn(|context| self.poll_all(context)).await;
    }

    /// Cancels all copies.
    pub fn clear(&mut self) {
        self.copies.clear();
    }

    fn poll_all(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut polled = Poll::Ready(());
        for copy in &mut self.copies {
            if copy.work.poll_unpin(context).is_pending() {
                polled = Poll::Pending;
            }
        }
        polled
    }
}
