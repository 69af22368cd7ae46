//! Persists the address book, which several tasks write to a single metadata row.

use std::sync::{Mutex, MutexGuard};

use matrixkv_base::wire::{StoreInfo, decode, encode};
use matrixkv_core::engine::{Engine, EngineError, Table};
use matrixkv_env::{Identity, Platform};
use tokio::sync::Mutex as AsyncMutex;

use super::data_dir::{ADDRESS_BOOK_KEY, put_meta_rows};
use crate::router::AddressBook;

/// The persisted copy of the address book, and the lock that serializes writes to it.
pub(crate) struct SavedAddressBook {
    /// A task that persists the address book or the allow-list holds this lock from the moment it reads the in-memory
    /// state until the write completes. An older state therefore never overwrites a newer one on disk.
    pub write_lock: AsyncMutex<()>,
    address_book: Mutex<AddressBook>,
}

impl SavedAddressBook {
    pub fn new(address_book: AddressBook) -> SavedAddressBook {
        SavedAddressBook { write_lock: AsyncMutex::new(()), address_book: Mutex::new(address_book) }
    }

    /// Returns the address book that was last written to disk. The node's in-memory address book may have gained
    /// entries while that write was in progress.
    pub fn address_book(&self) -> MutexGuard<'_, AddressBook> {
        self.address_book.lock().expect("lock poisoned")
    }

    /// Takes the write lock, then calls `read_current` for the address book and persists its
    /// [`addresses_safe_to_persist`]. The other `rows` are committed in the same batch.
    pub async fn write(
        &self,
        env: &Platform,
        engine: &Engine,
        mut rows: Vec<(&[u8], Vec<u8>)>,
        read_current: impl FnOnce() -> (AddressBook, Identity),
    ) -> Result<(), EngineError> {
        let _guard = self.write_lock.lock().await;
        let (book, own) = read_current();
        let book = addresses_safe_to_persist(book, own);
        rows.push((ADDRESS_BOOK_KEY, encode(&book)));
        put_meta_rows(env, engine, rows).await?;
        *self.address_book() = book;
        Ok(())
    }

    /// Asserts that every store in the cached copy of the persisted address book is also in the row on disk. Skips the
    /// check if the row cannot be read.
    pub fn assert_persisted(&self, engine: &Engine) {
        let Ok(Some(row)) = engine.view().get(Table::Meta, ADDRESS_BOOK_KEY) else { return };
        let Ok(AddressBook { stores, .. }) = decode(&row) else { return };
        let is_in_row = self.address_book().stores.keys().all(|store| stores.contains_key(store));
        assert!(is_in_row, "a store's address is marked as persisted, but is not on disk");
    }
}

/// Returns the part of `address_book` that may be persisted: no other node's addresses until the book has this node's
/// own. A copy of the data directory notices that it has moved by comparing its saved addresses with its configured
/// ones. Without saved addresses of its own, it would dial the nodes of the original's cluster.
fn addresses_safe_to_persist(mut address_book: AddressBook, own: Identity) -> AddressBook {
    if own.store.is_none() && saved_own_addresses(&address_book, own).is_none() {
        address_book.stores.clear();
        address_book.members.clear();
    }
    address_book
}

/// Returns this node's own raft and client addresses as recorded in `address_book`. A new store persists its address
/// book before its store id. While `own` has no store id, the entry is therefore found by the node token, which
/// identifies the data directory.
pub(crate) fn saved_own_addresses(address_book: &AddressBook, own: Identity) -> Option<[String; 2]> {
    let is_own = |store: &&StoreInfo| if own.store.is_none() { store.node == own.node } else { store.id == own.store };
    address_book.stores.values().find(is_own).map(store_addresses)
}

/// Returns the raft address and the client address of `store`.
pub(crate) fn store_addresses(store: &StoreInfo) -> [String; 2] {
    [store.raft_address.clone(), store.client_address.clone()]
}

#[cfg(test)]
mod tests {
    use matrixkv_base::{
        types::{ClusterVersion, Incarnation, NodeToken, StoreId},
        wire::StoreState,
    };

    use super::*;

    /// A data directory must persist its node's own addresses. Otherwise a copy of it that is started at other
    /// addresses could not detect the move, and would contact the cluster of the original.
    #[test]
    fn registering_data_dir_knows_its_own_addresses() {
        let store = StoreInfo {
            id: StoreId(7),
            node: NodeToken(3),
            incarnation: Incarnation(1),
            name: "node".into(),
            raft_address: "node:1".into(),
            client_address: "node:2".into(),
            supported_cluster_version: ClusterVersion::NEWEST_SUPPORTED,
            data_dir_version: ClusterVersion::FIRST,
            labels: Vec::new(),
            disk_capacity_bytes: 0,
            available_disk_bytes: 0,
            shard_count: 0,
            leader_count: 0,
            heartbeat_interval_ms: 1000,
            state: StoreState::Up,
            heartbeat_age_ms: None,
            ..StoreInfo::default()
        };
        let mut address_book = AddressBook::default();
        address_book.stores.insert(store.id, store);
        let of = |node| saved_own_addresses(&address_book, Identity { node: NodeToken(node), ..Identity::default() });
        assert_eq!([of(3), of(4)], [Some(["node:1".into(), "node:2".into()]), None]);
        let saved_by = |node| {
            addresses_safe_to_persist(address_book.clone(), Identity { node: NodeToken(node), ..Identity::default() })
        };
        assert_eq!([saved_by(3), saved_by(4)], [address_book.clone(), AddressBook::default()]);
    }
}
