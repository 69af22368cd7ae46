//! Admits a watcher, and counts the memory of its position.

use std::sync::atomic::Ordering::Relaxed;

use crate::{
    client::Failure,
    config::Limits,
    env::Env,
    front::{Front, Share},
    types::KeyRange,
};

/// Memory of a span beside its key, and the copies that a watcher has of it.
const SPAN_BYTES: usize = 80;
const SPAN_COPIES: usize = 3;
/// Bytes of spans that `watchers-max` stands for.
const UNCOUNTED_BYTES: usize = 2 << 10;

/// A watcher in the counts of its node and of its client, until it is dropped.
pub(super) struct Place<E: Env> {
    front: Front<E>,
    _watcher: Share,
    spans: Share,
}

impl<E: Env> Place<E> {
    pub fn take(front: &Front<E>) -> Result<Place<E>, Failure> {
        let Limits { watchers_max, connections_per_client_max: per_client_max, connections_max, .. } = front.limits;
        let watcher = front.budget.watchers.take(1).map_err(|_| {
            Failure::NotNow(format!("overloaded: this node has {watchers_max} watchers (limits.watchers-max)"))
        })?;
        let others = front.client.watchers.fetch_add(1, Relaxed);
        front.metrics.watchers(1);
        let place = Place { front: front.clone(), _watcher: watcher, spans: Share::default() };
        // By default this limit is that of all connections, and means that there is none for one client.
        if others >= per_client_max && per_client_max < connections_max {
            let why = format!("this address has {per_client_max} watchers (limits.connections-per-client-max)");
            return Err(Failure::NotNow(format!("overloaded: {why}")));
        }
        Ok(place)
    }

    /// Counts the memory of so many spans within `range`, whose boundaries are about as long as its ends.
    pub fn count_spans(&mut self, range: &KeyRange, spans: usize) -> Result<(), Failure> {
        let bytes = SPAN_COPIES * spans * (SPAN_BYTES + range.start.len() + range.end.len());
        let why = "overloaded: the node has no memory for the positions of more watchers (limits.memory-max)";
        let counted = self.front.budget.watch_spans.resize(&mut self.spans, bytes.saturating_sub(UNCOUNTED_BYTES));
        counted.map_err(|_| Failure::NotNow(why.into()))
    }
}

impl<E: Env> Drop for Place<E> {
    fn drop(&mut self) {
        self.front.client.watchers.fetch_sub(1, Relaxed);
        self.front.metrics.watchers(-1);
    }
}
