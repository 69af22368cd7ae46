//! Counts the connections of a port against its limits.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    sync::{Arc, Mutex},
};

use crate::{
    env::{Raise, Signal},
    gauge::gauge,
    invariant::invariant,
    log,
    mutex::lock,
};

/// The open connections of a port.
#[derive(Default)]
struct Open {
    /// Those within the limits.
    all: usize,
    /// By the address of the client.
    of_client: BTreeMap<String, usize>,
    spare: usize,
    /// Dropping one asks a spare connection to give way. Only the newest ones are here.
    evictions: VecDeque<Raise>,
}

/// The places for the connections of a port.
pub(super) struct Places {
    open: Arc<Mutex<Open>>,
    all_max: usize,
    per_client_max: usize,
    spare_max: usize,
}

/// Counts a connection until it ends. A spare one has no address here.
pub(super) struct Counted(Arc<Mutex<Open>>, Option<String>);

impl Places {
    pub fn new(all_max: usize, per_client_max: usize, spare_max: usize) -> Places {
        let open = Arc::<Mutex<Open>>::default();
        gauge("connections", &open, |open| lock(open).all);
        gauge("spare connections", &open, |open| lock(open).spare);
        gauge("addresses with connections", &open, |open| lock(open).of_client.len());
        Places { open, all_max, per_client_max, spare_max }
    }

    /// Whether no connection within the limits is open.
    pub fn are_free(&self) -> bool {
        lock(&self.open).all == 0
    }

    /// `None` if that would be one too many. A spare connection comes with the signal that asks it to give way.
    pub fn take(&self, from: &str) -> Option<(Counted, Option<Signal>)> {
        let Places { open, spare_max, .. } = self;
        let mut counts = lock(open);
        invariant!(
            counts.of_client.values().sum::<usize>() == counts.all,
            "a port counts {} connections, and by address {:?}",
            counts.all,
            counts.of_client
        );
        invariant!(
            counts.all <= self.all_max
                && counts.spare <= *spare_max
                && counts.of_client.values().all(|count| (1..=self.per_client_max).contains(count)),
            "a port has more connections than places, or lists an address without any"
        );
        let of_client = counts.of_client.get(from).copied().unwrap_or_default();
        if counts.all < self.all_max && of_client < self.per_client_max {
            counts.all += 1;
            counts.of_client.insert(from.to_owned(), of_client + 1);
            return Some((Counted(open.clone(), Some(from.to_owned())), None));
        }
        log::warn!(from, of_client, all = counts.all, "too many connections; this one gets no data");
        // Otherwise pools that connect before they have a request would keep all spare places.
        if counts.evictions.len() >= spare_max / 2 {
            counts.evictions.pop_front();
        }
        if counts.spare >= *spare_max {
            return None;
        }
        let eviction = Raise::new();
        let evicted = eviction.signal();
        counts.spare += 1;
        counts.evictions.push_back(eviction);
        Some((Counted(open.clone(), None), Some(evicted)))
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut open = lock(&self.0);
        let Some(from) = self.1.take() else {
            open.spare -= 1;
            return;
        };
        open.all -= 1;
        if let Entry::Occupied(mut of_client) = open.of_client.entry(from) {
            *of_client.get_mut() -= 1;
            if *of_client.get() == 0 {
                of_client.remove();
            }
        }
    }
}
