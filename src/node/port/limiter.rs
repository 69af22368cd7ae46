//! Enforces a port's connection limits. Beyond them, a few *spare* connections are accepted, which serve only health
//! probes.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    sync::{Arc, Mutex},
};

use matrixkv_base::{gauge::gauge, invariant::invariant, log, mutex::lock};
use matrixkv_env::{Signal, SignalSender};

/// Counts of a port's open connections.
#[derive(Default)]
struct ConnectionCounts {
    /// Number of connections within the limits. Excludes spare connections, which are accepted beyond the limits for
    /// health probes.
    total_connections: usize,
    /// The number of open connections from each client address. Excludes spare connections.
    per_client: BTreeMap<String, usize>,
    /// Number of connections that were accepted beyond the limits, for health probes.
    spare_connections: usize,
    /// One handle for each spare connection that has not been evicted, oldest first. Dropping a handle signals its
    /// connection to close.
    spare_connection_closers: VecDeque<SignalSender>,
}

/// Admits a port's connections, up to a total and a per-client limit.
pub(super) struct ConnectionLimiter {
    open_connections: Arc<Mutex<ConnectionCounts>>,
    total_max: usize,
    per_client_max: usize,
    spare_connections_max: usize,
}

/// Counts a connection as open until dropped. Holds the client's address, or `None` for a connection that was accepted
/// beyond the limits, for health probes.
pub(super) struct ConnectionPermit(Arc<Mutex<ConnectionCounts>>, Option<String>);

impl ConnectionLimiter {
    pub fn new(total_max: usize, per_client_max: usize, spare_max: usize) -> ConnectionLimiter {
        let open = Arc::<Mutex<ConnectionCounts>>::default();
        gauge("connections", &open, |open| lock(open).total_connections);
        gauge("spare connections", &open, |open| lock(open).spare_connections);
        gauge("addresses with connections", &open, |open| lock(open).per_client.len());
        ConnectionLimiter { open_connections: open, total_max, per_client_max, spare_connections_max: spare_max }
    }

    /// Returns whether all connections have closed, ignoring those accepted beyond the limits for health probes.
    pub fn is_idle(&self) -> bool {
        lock(&self.open_connections).total_connections == 0
    }

    /// Admits a connection from the address `from`. Beyond the limits, it gets one of a few spare slots for health
    /// probes, and a signal that is raised when it must give that slot up. Returns `None` if even the spare slots are
    /// full.
    pub fn admit(&self, from: &str) -> Option<(ConnectionPermit, Option<Signal>)> {
        let ConnectionLimiter { open_connections: open, spare_connections_max: spare_max, .. } = self;
        let mut counts = lock(open);
        invariant!(
            counts.per_client.values().sum::<usize>() == counts.total_connections,
            "a port counts {} connections, and by address {:?}",
            counts.total_connections,
            counts.per_client
        );
        invariant!(
            counts.total_connections <= self.total_max
                && counts.spare_connections <= *spare_max
                && counts.per_client.values().all(|count| (1..=self.per_client_max).contains(count)),
            "connection counts exceed the port's limits, or list an address without connections"
        );
        let client_count = counts.per_client.get(from).copied().unwrap_or_default();
        if counts.total_connections < self.total_max && client_count < self.per_client_max {
            counts.total_connections += 1;
            counts.per_client.insert(from.to_owned(), client_count + 1);
            return Some((ConnectionPermit(open.clone(), Some(from.to_owned())), None));
        }
        log::warn!(
            from,
            client_count,
            all = counts.total_connections,
            "too many connections; serving only health probes on this one"
        );
        // Evict the oldest spare connection (one accepted beyond the limits, for health probes). Otherwise idle
        // connections from client pools would fill all the spare slots.
        if counts.spare_connection_closers.len() >= spare_max / 2 {
            counts.spare_connection_closers.pop_front();
        }
        if counts.spare_connections >= *spare_max {
            return None;
        }
        let eviction = SignalSender::new();
        let evicted = eviction.signal();
        counts.spare_connections += 1;
        counts.spare_connection_closers.push_back(eviction);
        Some((ConnectionPermit(open.clone(), None), Some(evicted)))
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = lock(&self.0);
        let Some(from) = self.1.take() else {
            open.spare_connections -= 1;
            return;
        };
        open.total_connections -= 1;
        if let Entry::Occupied(mut client_count) = open.per_client.entry(from) {
            *client_count.get_mut() -= 1;
            if *client_count.get() == 0 {
                client_count.remove();
            }
        }
    }
}
