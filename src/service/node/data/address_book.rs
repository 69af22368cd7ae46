//! The row of the address book, which several tasks write.

use std::sync::{Mutex, MutexGuard};

use tokio::sync::Mutex as AsyncMutex;

use super::folder::{ADDRESS_BOOK, put};
use crate::{
    engine::{EngineError, Table},
    env::Env,
    node::{context::Context, join::moves},
    router::AddressBook,
    wire::{decode, encode},
};

/// The addresses that the disk has.
pub(in crate::node) struct Saved {
    /// Held from a look at the address book or the allow-list until it is written, so that an older one never
    /// overwrites a newer one.
    pub turn: AsyncMutex<()>,
    address_book: Mutex<AddressBook>,
}

impl Saved {
    pub fn new(address_book: AddressBook) -> Saved {
        Saved { turn: AsyncMutex::new(()), address_book: Mutex::new(address_book) }
    }

    /// The book that was written last. The one in memory may have grown during that write.
    pub fn address_book(&self) -> MutexGuard<'_, AddressBook> {
        self.address_book.lock().expect("no holder panics")
    }
}

impl<E: Env> Context<E> {
    /// Makes the address book durable, as far as it is [safe to copy](moves::safe_to_copy).
    pub(in crate::node) async fn save_address_book(&self) -> Result<(), EngineError> {
        let _turn = self.saved.turn.lock().await;
        let book = moves::safe_to_copy(self.address_book().essence(), self.identity.get());
        put(&self.env, &self.engine, ADDRESS_BOOK, encode(&book)).await?;
        *self.saved.address_book() = book;
        Ok(())
    }

    /// Compares the stores that count as saved with the row itself, in the simulator. A row that cannot be read proves
    /// nothing.
    pub(in crate::node) fn assert_saved_stores(&self) {
        if !E::OBSERVES {
            return;
        }
        let Ok(Some(row)) = self.engine.view().get(Table::Meta, ADDRESS_BOOK) else { return };
        let Ok(AddressBook { stores, .. }) = decode(&row) else { return };
        let is_in_row = self.saved.address_book().stores.keys().all(|store| stores.contains_key(store));
        assert!(is_in_row, "an address counts as saved, and is not");
    }
}
