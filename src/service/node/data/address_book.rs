//! The row of the address book, which several tasks write.

use std::collections::BTreeSet;

use tokio::sync::Mutex as AsyncMutex;

use super::folder::{ADDRESS_BOOK, put};
use crate::{
    engine::{EngineError, Table},
    env::Env,
    node::{context::Context, join::moves},
    router::AddressBook,
    types::StoreId,
    wire::{decode, encode},
};

/// The stores that the row lists. A writer holds the lock, so that an older book never overwrites a newer one.
pub(in crate::node) struct SavedStores(AsyncMutex<BTreeSet<StoreId>>);

impl SavedStores {
    pub fn new(saved: &AddressBook) -> SavedStores {
        SavedStores(AsyncMutex::new(saved.stores.keys().copied().collect()))
    }
}

impl<E: Env> Context<E> {
    /// Makes the address book durable, and gives what was written. The book in memory may be newer by then.
    pub(in crate::node) async fn save_address_book(&self) -> Result<AddressBook, EngineError> {
        let mut saved = self.saved_stores.0.lock().await;
        let book = moves::safe_to_copy(self.address_book().essence(), self.identity.get());
        put(&self.env, &self.engine, ADDRESS_BOOK, encode(&book)).await?;
        *saved = book.stores.keys().copied().collect();
        Ok(book)
    }

    /// Whether the addresses of `store` are on this node's disk.
    pub(in crate::node) async fn has_saved(&self, store: StoreId) -> bool {
        self.saved_stores.0.lock().await.contains(&store)
    }

    /// Compares what counts as saved with the row itself, in the simulator. A row that cannot be read proves nothing.
    pub(in crate::node) async fn assert_saved_stores(&self) {
        if !E::OBSERVES {
            return;
        }
        let saved = self.saved_stores.0.lock().await;
        let Ok(Some(row)) = self.engine.view().get(Table::Meta, ADDRESS_BOOK) else { return };
        let Ok(AddressBook { stores, .. }) = decode(&row) else { return };
        assert!(saved.iter().all(|store| stores.contains_key(store)), "an address counts as saved, and is not");
    }
}
