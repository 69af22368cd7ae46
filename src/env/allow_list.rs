//! Restricts the addresses that a node may dial. The module `join::address_change` of `matrixkv-node` decides when a
//! restriction is needed, and fills the list.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
};

/// The maximum number of addresses in the list. Each node of the cluster adds only five, so only a faulty peer can fill
/// the list.
const ADDRESSES_MAX: usize = 65_536;

/// The addresses (`host:port`) that this node may dial. All addresses are allowed until a list is set. Clones are cheap
/// and share the same list.
#[derive(Clone, Debug, Default)]
pub struct AllowList(Arc<Mutex<Option<BTreeSet<String>>>>);

impl AllowList {
    /// Returns a copy of the list, or `None` if all addresses are allowed.
    pub fn get(&self) -> Option<BTreeSet<String>> {
        self.lock().clone()
    }

    /// Replaces the list; `None` allows all addresses.
    pub fn set(&self, addresses: Option<BTreeSet<String>>) {
        *self.lock() = addresses;
    }

    /// Returns whether this node may dial only the addresses on the allow-list. If no list is set, it may dial any
    /// address.
    pub fn is_set(&self) -> bool {
        self.lock().is_some()
    }

    /// Returns whether this node may dial `address`.
    pub fn allows(&self, address: &str) -> bool {
        self.lock().as_ref().is_none_or(|list| list.contains(address))
    }

    /// Adds `addresses` to the list. Does nothing if no list is set.
    pub fn add(&self, addresses: impl IntoIterator<Item = String>) {
        if let Some(list) = self.lock().as_mut() {
            list.extend(addresses.into_iter().take(ADDRESSES_MAX.saturating_sub(list.len())));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<BTreeSet<String>>> {
        self.0.lock().expect("lock poisoned")
    }
}
