//! Cursors of Redis's `SCAN`. Clients take them for numbers, so the node that issues one keeps its key in a table.
//!
//! A client may continue at any node, which then asks the issuer for the key. If the issuer is gone or has forgotten
//! it, the scan restarts at the first key: `SCAN` may return a key twice, but must miss none.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Mutex,
};

use bytes::Bytes;

use crate::{env::Env, front::Front, mutex::lock, types::StoreId};

/// Scans that can be continued. A new one takes the place of a stale one, or else of the oldest.
const CURSORS_MAX: usize = 16_384;
/// A cursor is stale once its connection has got so many later ones. A long scan thus evicts its own cursors.
const RECENT_MAX: usize = 8;
/// Bytes of their keys.
const BYTES_MAX: usize = 4 << 20;
/// Without a limit, a scan that alternates between nodes which cannot reach each other would never end.
const RESTARTS_MAX: u64 = 3;

const SERIALS: u64 = 1 << 38;
const ISSUERS: u64 = 1 << 12;
/// The lowest number of a cursor. Twice as much is the limit of clients that use floating-point numbers.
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
pub(super) struct ScanPosition {
    /// The key at which the scan resumes.
    pub key: Bytes,
    /// How often the scan has lost its position.
    pub restarts: u64,
}

/// The keys of cursors.
#[derive(Default)]
struct Table {
    by_serial: BTreeMap<u64, Bytes>,
    stale: BTreeSet<u64>,
    bytes: usize,
}

/// The serials of the last cursors of one connection, the oldest first.
#[derive(Default)]
pub(super) struct Recent(Mutex<VecDeque<u64>>);

impl Table {
    /// Gives the serial of `key`, which is `first` in an empty table.
    fn add(&mut self, key: Bytes, first: u64, recent: &Recent) -> u64 {
        let serial = self.by_serial.last_key_value().map_or(first, |(last, _)| last + 1) % SERIALS;
        if serial == 0 {
            // Eviction relies on ascending serials.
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
    /// A cursor for the scan that resumes at this position.
    pub(super) fn issue<E: Env>(
        &self,
        front: &Front<E>,
        ScanPosition { key, restarts }: ScanPosition,
        recent: &Recent,
    ) -> u64 {
        // A random start keeps this node from mistaking the cursors of its last incarnation for new ones.
        let serial = lock(&self.0).add(key, front.random_below(SERIALS), recent);
        Cursor { restarts, issuer: front.store().0 % ISSUERS, serial }.number()
    }

    /// The key of a cursor, if this node has issued it as `store`. The cursor stays valid, since a reply may get lost.
    pub fn own(&self, store: StoreId, number: u64) -> Option<Bytes> {
        let cursor = Cursor::parse(number).filter(|cursor| cursor.may_be_from(store))?;
        lock(&self.0).by_serial.get(&cursor.serial).cloned()
    }

    /// The position for a cursor of any node; `None` if its scan cannot be continued.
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
