//! The row of the address book, which several tasks write.

use std::sync::{Mutex, MutexGuard};

use tokio::sync::Mutex as AsyncMutex;

use super::folder::{ADDRESS_BOOK, put_all};
use crate::{
    engine::{Engine, EngineError, Table},
    env::{Env, Identity},
    router::AddressBook,
    wire::{StoreInfo, decode, encode},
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

    /// Makes the book durable that `look` gives when it is this writer's turn, as far as that is [`safe_to_copy`].
    /// The other `rows` go into the same batch.
    pub async fn write<E: Env>(
        &self,
        env: &E,
        engine: &Engine,
        mut rows: Vec<(&[u8], Vec<u8>)>,
        look: impl FnOnce() -> (AddressBook, Identity),
    ) -> Result<(), EngineError> {
        let _turn = self.turn.lock().await;
        let (book, own) = look();
        let book = safe_to_copy(book, own);
        rows.push((ADDRESS_BOOK, encode(&book)));
        put_all(env, engine, rows).await?;
        *self.address_book() = book;
        Ok(())
    }

    /// Compares the stores that count as saved with the row itself. A row that cannot be read proves nothing.
    pub fn assert_in_row(&self, engine: &Engine) {
        let Ok(Some(row)) = engine.view().get(Table::Meta, ADDRESS_BOOK) else { return };
        let Ok(AddressBook { stores, .. }) = decode(&row) else { return };
        let is_in_row = self.address_book().stores.keys().all(|store| stores.contains_key(store));
        assert!(is_in_row, "an address counts as saved, and is not");
    }
}

/// The part of `address_book` that may be saved. Without its own addresses a copy of the folder could not tell that it
/// has moved, so it must not find those of other nodes either.
fn safe_to_copy(mut address_book: AddressBook, own: Identity) -> AddressBook {
    if own.store.is_none() && saved_addresses(&address_book, own).is_none() {
        address_book.stores.clear();
        address_book.members.clear();
    }
    address_book
}

/// The addresses that the address book has for this folder. A new store saves that book before it saves its own id, so
/// until then the folder's token has to find them.
pub(in crate::node) fn saved_addresses(address_book: &AddressBook, own: Identity) -> Option<[String; 2]> {
    let is_own = |store: &&StoreInfo| if own.store.is_none() { store.node == own.node } else { store.id == own.store };
    address_book.stores.values().find(is_own).map(store_addresses)
}

/// The raft address and the client address.
pub(in crate::node) fn store_addresses(store: &StoreInfo) -> [String; 2] {
    [store.raft_address.clone(), store.client_address.clone()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        types::{ClusterVersion, Incarnation, NodeToken, StoreId},
        wire::StoreState,
    };

    /// Otherwise a copy of that folder would not know that it has moved, and would call its original's cluster.
    #[test]
    fn a_folder_in_the_midst_of_its_registration_knows_its_addresses() {
        let store = StoreInfo {
            id: StoreId(7),
            node: NodeToken(3),
            incarnation: Incarnation(1),
            name: "node".into(),
            raft_address: "node:1".into(),
            client_address: "node:2".into(),
            build: ClusterVersion::BUILD,
            folder: ClusterVersion::FIRST,
            labels: Vec::new(),
            capacity: 0,
            available: 0,
            shard_count: 0,
            leader_count: 0,
            heartbeat_ms: 1000,
            state: StoreState::Up,
            heard_ms_ago: None,
            ..StoreInfo::default()
        };
        let mut address_book = AddressBook::default();
        address_book.stores.insert(store.id, store);
        let of = |node| saved_addresses(&address_book, Identity { node: NodeToken(node), ..Identity::default() });
        assert_eq!([of(3), of(4)], [Some(["node:1".into(), "node:2".into()]), None]);
        let saved_by =
            |node| safe_to_copy(address_book.clone(), Identity { node: NodeToken(node), ..Identity::default() });
        assert_eq!([saved_by(3), saved_by(4)], [address_book.clone(), AddressBook::default()]);
    }
}
