//! Cursors of Redis's `SCAN`. Clients take them for numbers, so the node that issues one keeps its key in a table.
//!
//! A client may continue at any node, which then asks the issuer for the key. If the issuer is gone or has forgotten
//! it, the scan restarts at the first key: `SCAN` may return a key twice, but must miss none.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;

use super::{Router, lock};
use crate::{
    env::{Channel, Env},
    types::{ClusterVersion, StoreId},
    wire::{Request, Response},
};

/// Scans that can be continued. A new one takes the place of the oldest.
const CURSORS_MAX: usize = 16_384;
/// Bytes of their keys.
const BYTES_MAX: usize = 4 << 20;
/// The time for the issuer to answer.
const ISSUER_TIMEOUT: Duration = Duration::from_secs(1);
/// Without a limit, a scan that alternates between nodes which cannot reach each other would never end.
const RESTARTS_MAX: u64 = 3;

const SERIALS: u64 = 1 << 38;
const ISSUERS: u64 = 1 << 12;
/// Older builds issue lower numbers. Twice as much is the limit of clients that use floating-point numbers.
const NUMBER_MIN: u64 = 1 << 52;

/// The parts of a cursor's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cursor {
    restarts: u64,
    /// The low bits of the id of the issuer's store.
    issuer: u64,
    /// The place in the issuer's table.
    serial: u64,
}

impl Cursor {
    fn parse(number: u64) -> Option<Cursor> {
        let rest = number.checked_sub(NUMBER_MIN).filter(|rest| *rest < NUMBER_MIN)?;
        Some(Cursor { restarts: rest / SERIALS / ISSUERS, issuer: rest / SERIALS % ISSUERS, serial: rest % SERIALS })
    }

    fn number(self) -> u64 {
        NUMBER_MIN + (self.restarts * ISSUERS + self.issuer) * SERIALS + self.serial
    }

    fn may_be_from(self, store: StoreId) -> bool {
        self.issuer == store.0 % ISSUERS
    }
}

/// The progress of a scan.
#[derive(Default)]
pub(crate) struct ScanPosition {
    /// The key at which the scan resumes.
    pub key: Bytes,
    /// How often the scan has lost its position.
    pub restarts: u64,
}

/// The keys of the cursors that this node has issued.
#[derive(Default)]
pub(super) struct Cursors {
    by_serial: BTreeMap<u64, Bytes>,
    bytes: usize,
}

impl Cursors {
    /// Gives the serial of `key`, which is `first` in an empty table.
    fn add(&mut self, key: Bytes, first: u64) -> u64 {
        let serial = self.by_serial.last_key_value().map_or(first, |(last, _)| last + 1) % SERIALS;
        if serial == 0 {
            // Eviction relies on ascending serials.
            *self = Cursors::default();
        }
        self.bytes += key.len();
        while (self.by_serial.len() >= CURSORS_MAX || self.bytes > BYTES_MAX)
            && let Some((_, oldest)) = self.by_serial.pop_first()
        {
            self.bytes -= oldest.len();
        }
        self.by_serial.insert(serial, key);
        serial
    }
}

impl<E: Env> Router<E> {
    /// A cursor for the scan that resumes at this position.
    pub(crate) fn issue_cursor(&self, ScanPosition { key, restarts }: ScanPosition) -> u64 {
        // A random start keeps this node from mistaking the cursors of its last incarnation for new ones.
        let first = self.rng().below(SERIALS);
        let mut state = lock(&self.state);
        Cursor { restarts, issuer: state.store.0 % ISSUERS, serial: state.cursors.add(key, first) }.number()
    }

    /// The key of a cursor that this node has issued. The cursor stays valid, since a reply may get lost.
    pub(crate) fn own_cursor(&self, number: u64) -> Option<Bytes> {
        let state = lock(&self.state);
        let cursor = Cursor::parse(number).filter(|cursor| cursor.may_be_from(state.store))?;
        state.cursors.by_serial.get(&cursor.serial).cloned()
    }

    /// The position for a cursor of any node; `None` if its scan cannot be continued.
    pub(crate) async fn resolve_cursor(&self, number: u64) -> Option<ScanPosition> {
        if number == 0 {
            return Some(ScanPosition::default());
        }
        let cursor = Cursor::parse(number)?;
        let key = match self.own_cursor(number) {
            None if self.knows(ClusterVersion::SESSIONS) => self.ask_issuer(cursor).await,
            own => Some(own?),
        };
        let restarts = cursor.restarts + u64::from(key.is_none());
        (restarts <= RESTARTS_MAX).then(|| ScanPosition { key: key.unwrap_or_default(), restarts })
    }

    async fn ask_issuer(&self, cursor: Cursor) -> Option<Bytes> {
        let addresses: Vec<_> = {
            let address_book = self.address_book();
            let issuers = address_book.stores.values().filter(|store| cursor.may_be_from(store.id));
            issuers.filter(|store| !store.state.is_gone()).map(|store| store.client_address.clone()).collect()
        };
        let mut calls = Vec::new();
        for address in &addresses {
            calls.push(self.rpc.call(
                Channel::Client,
                address,
                Request::ScanCursor(cursor.number()),
                self.rpc.patience(ISSUER_TIMEOUT),
            ));
        }
        join_all(calls).await.into_iter().find_map(|answer| match answer {
            Ok(Response::ScanCursor(key)) => key,
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_cursor_makes_place() {
        let mut cursors = Cursors::default();
        let first = cursors.add("a".into(), 7);
        assert_eq!(cursors.by_serial[&first], "a");
        for _ in 0..CURSORS_MAX {
            cursors.add("b".into(), 7);
        }
        assert_eq!((cursors.by_serial.get(&first), cursors.by_serial.len()), (None, CURSORS_MAX));
        for _ in 0..5 {
            cursors.add(vec![0; BYTES_MAX / 4].into(), 7);
        }
        assert_eq!((cursors.bytes, cursors.by_serial.len()), (BYTES_MAX, 4));
    }

    #[test]
    fn the_highest_cursor_is_exact_as_a_floating_point_number() {
        let highest = Cursor { restarts: RESTARTS_MAX, issuer: ISSUERS - 1, serial: SERIALS - 1 };
        assert_eq!(Cursor::parse(highest.number() as f64 as u64), Some(highest));
        assert_eq!(Cursor::parse(highest.number() + 1), None);
    }
}
