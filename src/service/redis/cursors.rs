//! The cursors of `SCAN`. Clients parse a cursor as a number, so it cannot contain the key at which the scan resumes.
//! The issuing node keeps that key in a table.
//!
//! A client may continue at any node, which then requests the key from the issuer. If the issuer is gone or has evicted
//! the cursor, the scan restarts at the first key: `SCAN` may return a key twice, but must not miss any.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Mutex,
};

use bytes::Bytes;

use crate::{env::Env, front::Front, mutex::lock, types::StoreId};

/// The maximum number of cursors in the table. A new cursor evicts a stale one if possible, and otherwise the oldest.
const CURSORS_MAX: usize = 16_384;
/// The number of later cursors that a connection must receive before one of its cursors is stale. A long scan therefore
/// evicts its own cursors first.
const RECENT_MAX: usize = 8;
/// The maximum total size in bytes of the keys in the cursor table.
const BYTES_MAX: usize = 4 << 20;
/// How often a scan may restart after losing its position. Without a limit, a scan that alternates between nodes that
/// cannot reach each other would never finish.
const RESTARTS_MAX: u64 = 3;

const SERIALS: u64 = 1 << 38;
const ISSUERS: u64 = 1 << 12;
/// The lowest cursor number. All cursors are below twice this value, 2^53, so clients that use floating-point numbers
/// represent them exactly.
const NUMBER_MIN: u64 = 1 << 52;

/// The fields packed into a cursor number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cursor {
    restarts: u64,
    /// The low bits of the issuing store's id.
    issuer: u64,
    /// The cursor's key in the issuer's table.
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
pub(super) struct ScanPosition {
    /// The key at which the scan resumes.
    pub key: Bytes,
    /// The number of times that the scan has lost its position and restarted.
    pub restarts: u64,
}

/// Maps the serial of each issued cursor to the key at which its scan resumes.
#[derive(Default)]
struct Table {
    by_serial: BTreeMap<u64, Bytes>,
    stale: BTreeSet<u64>,
    bytes: usize,
}

/// The serials of the cursors most recently issued to one connection, oldest first.
#[derive(Default)]
pub(super) struct Recent(Mutex<VecDeque<u64>>);

impl Table {
    /// Stores `key`, evicting other cursors if necessary, and returns its serial. An empty table starts at the serial
    /// `first`.
    fn add(&mut self, key: Bytes, first: u64, recent: &Recent) -> u64 {
        let serial = self.by_serial.last_key_value().map_or(first, |(last, _)| last + 1) % SERIALS;
        if serial == 0 {
            // Clear the table when the serial wraps around, since eviction relies on ascending serials.
            *self = Table::default();
        }
        let mut recent = lock(&recent.0);
        if recent.len() == RECENT_MAX {
            self.stale.extend(recent.pop_front().filter(|oldest| self.by_serial.contains_key(oldest)));
        }
        recent.push_back(serial);
        self.bytes += key.len();
        while (self.by_serial.len() >= CURSORS_MAX || self.bytes > BYTES_MAX)
            && let Some(evicted) = self.stale.pop_first().or_else(|| self.by_serial.keys().next().copied())
        {
            self.bytes -= self.by_serial.remove(&evicted).map_or(0, |key| key.len());
        }
        self.by_serial.insert(serial, key);
        serial
    }
}

/// The cursors that this node has issued.
#[derive(Default)]
pub(crate) struct Cursors(Mutex<Table>);

impl Cursors {
    /// Issues a cursor for a scan that resumes at the given position.
    pub(super) fn issue<E: Env>(
        &self,
        front: &Front<E>,
        ScanPosition { key, restarts }: ScanPosition,
        recent: &Recent,
    ) -> u64 {
        // Start at a random serial, so that cursors issued before a restart are not mistaken for new ones.
        let serial = lock(&self.0).add(key, front.random_below(SERIALS), recent);
        Cursor { restarts, issuer: front.store().0 % ISSUERS, serial }.number()
    }

    /// Returns the resume key of a cursor that this node has issued as `store`. The cursor stays valid, since the reply
    /// may be lost and the request retried.
    pub fn own(&self, store: StoreId, number: u64) -> Option<Bytes> {
        let cursor = Cursor::parse(number).filter(|cursor| cursor.may_be_from(store))?;
        lock(&self.0).by_serial.get(&cursor.serial).cloned()
    }

    /// Returns the position for a cursor issued by any node, or `None` if its scan cannot be continued.
    pub(super) async fn resolve<E: Env>(&self, front: &Front<E>, number: u64) -> Option<ScanPosition> {
        if number == 0 {
            return Some(ScanPosition::default());
        }
        let cursor = Cursor::parse(number)?;
        let key = match self.own(front.store(), number) {
            None => front.ask_for_cursor(number, |store| cursor.may_be_from(store)).await,
            own => own,
        };
        let restarts = cursor.restarts + u64::from(key.is_none());
        (restarts <= RESTARTS_MAX).then(|| ScanPosition { key: key.unwrap_or_default(), restarts })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_cursor_makes_place() {
        let mut cursors = Table::default();
        let first = cursors.add("a".into(), 7, &Recent::default());
        assert_eq!(cursors.by_serial[&first], "a");
        for _ in 0..CURSORS_MAX {
            cursors.add("b".into(), 7, &Recent::default());
        }
        assert_eq!((cursors.by_serial.get(&first), cursors.by_serial.len()), (None, CURSORS_MAX));
        for _ in 0..5 {
            cursors.add(vec![0; BYTES_MAX / 4].into(), 7, &Recent::default());
        }
        assert_eq!((cursors.bytes, cursors.by_serial.len()), (BYTES_MAX, 4));
    }

    #[test]
    fn a_long_scan_evicts_no_cursor_of_another_connection() {
        let (mut cursors, busy) = (Table::default(), Recent::default());
        let slow = cursors.add("a".into(), 7, &Recent::default());
        for _ in 0..2 * CURSORS_MAX {
            cursors.add("b".into(), 7, &busy);
        }
        assert_eq!((&cursors.by_serial[&slow][..], cursors.by_serial.len()), (&b"a"[..], CURSORS_MAX));
    }

    #[test]
    fn the_highest_cursor_is_exact_as_a_floating_point_number() {
        let highest = Cursor { restarts: RESTARTS_MAX, issuer: ISSUERS - 1, serial: SERIALS - 1 };
        assert_eq!(Cursor::parse(highest.number() as f64 as u64), Some(highest));
        assert_eq!(Cursor::parse(highest.number() + 1), None);
    }
}
