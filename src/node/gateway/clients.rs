//! Tracks the load from each client address, across all its connections and protocols.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use matrixkv_base::types::Instant;

/// The window in which failed logins are counted. Also the delay for each failed login beyond the limit.
pub(super) const FAILED_LOGIN_WINDOW: Duration = Duration::from_secs(1);

/// The counters shared by all connections from one client address.
#[derive(Default)]
pub(super) struct ClientCounters {
    pub address: String,
    pub in_flight: AtomicUsize,
    pub watchers: Arc<AtomicUsize>,
    /// When the current window for counting failed logins ends, and the number of failed logins in it.
    failed_login_window: Mutex<(Instant, usize)>,
}

impl ClientCounters {
    /// Records a failed login, and returns the number of failures in the current window.
    pub fn record_failed_login(&self, now: Instant) -> usize {
        let (until, count) = &mut *self.failed_login_window.lock().expect("lock poisoned");
        if now >= *until {
            (*until, *count) = (now + FAILED_LOGIN_WINDOW, 0);
        }
        *count += 1;
        *count
    }
}

/// The counters of each client address. An entry outlives its last connection, so that reconnecting does not reset the
/// failed logins.
#[derive(Default)]
pub(super) struct ClientTable(Mutex<BTreeMap<String, Arc<ClientCounters>>>);

impl ClientTable {
    /// Returns the sum of one counter over all client addresses.
    pub fn sum_over_clients(&self, counter: fn(&ClientCounters) -> &AtomicUsize) -> usize {
        let clients = self.0.lock().expect("lock poisoned");
        clients.values().map(|client| counter(client).load(Relaxed)).fold(0, usize::saturating_add)
    }

    /// Returns the counters for `address`, creating them if needed. Once the table has `capacity` entries, those
    /// without a connection are evicted.
    pub fn get_or_insert(&self, address: &str, capacity: usize) -> Arc<ClientCounters> {
        let mut clients = self.0.lock().expect("lock poisoned");
        if clients.len() >= capacity {
            clients.retain(|_, client| Arc::strong_count(client) > 1);
        }
        let new = || Arc::new(ClientCounters { address: address.to_owned(), ..ClientCounters::default() });
        clients.entry(address.to_owned()).or_insert_with(new).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_logins_are_counted_by_address_and_period() {
        let clients = ClientTable::default();
        let now = Instant::default();
        let counts = ["a", "a", "b", "a"].map(|address| clients.get_or_insert(address, 10).record_failed_login(now));
        assert_eq!(counts, [1, 2, 1, 3]);
        assert_eq!(clients.get_or_insert("a", 10).record_failed_login(now + FAILED_LOGIN_WINDOW), 1);
    }

    #[test]
    fn only_clients_without_a_connection_are_forgotten() {
        let clients = ClientTable::default();
        let connected = clients.get_or_insert("a", 10);
        (0..100).for_each(|number| drop(clients.get_or_insert(&number.to_string(), 10)));
        assert!(clients.0.lock().unwrap().len() <= 10);
        assert!(Arc::ptr_eq(&connected, &clients.get_or_insert("a", 10)));
    }
}
