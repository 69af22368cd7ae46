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
use matrixkv_base::{mutex::lock, types::StoreId};
use matrixkv_node::gateway::Gateway;

/// The maximum number of cursors in the table. When it is full, a new cursor evicts a stale one (whose connection has
/// since received several newer cursors) if possible, and otherwise the oldest.
const CURSORS_MAX: usize = 16_384;
/// A `SCAN` cursor counts as stale once this many newer cursors have been issued to the same connection. Stale cursors
/// are evicted first, so a long scan evicts its own old cursors rather than those of other connections.
const FRESH_CURSORS_PER_CONNECTION_MAX: usize = 8;
/// The maximum total size in bytes of the keys in the cursor table.
const CURSOR_TABLE_BYTES_MAX: usize = 4 << 20;
/// How often a scan may restart after losing its position. Without a limit, a scan that alternates between nodes that
/// cannot reach each other would never finish.
const SCAN_RESTARTS_MAX: u64 = 3;

const CURSOR_SERIAL_MODULUS: u64 = 1 << 38;
const CURSOR_STORE_ID_MODULUS: u64 = 1 << 12;
/// The lowest valid `SCAN` cursor number. All cursors lie between 2^52 and 2^53, so clients that parse them as
/// floating-point numbers represent them exactly.
const CURSOR_NUMBER_MIN: u64 = 1 << 52;

/// The fields packed into the number that `SCAN` returns as its cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ScanCursorFields {
    restart_count: u64,
    /// The low bits of the store id of the node that issued this cursor.
    issuer_store_id_bits: u64,
    /// The serial number under which the issuing node has stored the key at which the scan resumes.
    resume_key_serial: u64,
}

impl ScanCursorFields {
    fn parse(cursor_number: u64) -> Option<ScanCursorFields> {
        let rest = cursor_number.checked_sub(CURSOR_NUMBER_MIN).filter(|rest| *rest < CURSOR_NUMBER_MIN)?;
        Some(ScanCursorFields {
            restart_count: rest / CURSOR_SERIAL_MODULUS / CURSOR_STORE_ID_MODULUS,
            issuer_store_id_bits: rest / CURSOR_SERIAL_MODULUS % CURSOR_STORE_ID_MODULUS,
            resume_key_serial: rest % CURSOR_SERIAL_MODULUS,
        })
    }

    fn to_cursor_number(self) -> u64 {
        CURSOR_NUMBER_MIN
            + (self.restart_count * CURSOR_STORE_ID_MODULUS + self.issuer_store_id_bits) * CURSOR_SERIAL_MODULUS
            + self.resume_key_serial
    }

    fn may_be_issued_by(self, store: StoreId) -> bool {
        self.issuer_store_id_bits == store.0 % CURSOR_STORE_ID_MODULUS
    }
}

/// The progress of a scan.
#[derive(Default)]
pub(super) struct ScanPosition {
    /// The key at which the scan resumes.
    pub key: Bytes,
    /// The number of times that the scan has lost its position and restarted.
    pub restart_count: u64,
}

/// Maps the serial number of each `SCAN` cursor that this node has issued to the key at which its scan resumes.
#[derive(Default)]
struct CursorTable {
    resume_keys_by_serial: BTreeMap<u64, Bytes>,
    stale_cursor_serials: BTreeSet<u64>,
    bytes: usize,
}

/// The serial numbers of the `SCAN` cursors most recently issued to one connection, oldest first.
#[derive(Default)]
pub(super) struct RecentCursors(Mutex<VecDeque<u64>>);

impl CursorTable {
    /// Stores the resume `key` of a new cursor, evicting other cursors if necessary, and returns the cursor's serial
    /// number. If the table is empty, numbering starts at `first_serial`.
    fn add_cursor(&mut self, key: Bytes, first_serial: u64, recent: &RecentCursors) -> u64 {
        let serial = self.resume_keys_by_serial.last_key_value().map_or(first_serial, |(last, _)| last + 1)
            % CURSOR_SERIAL_MODULUS;
        if serial == 0 {
            // Clear the table when the serial wraps around, since eviction relies on ascending serials.
            *self = CursorTable::default();
        }
        let mut recent = lock(&recent.0);
        if recent.len() == FRESH_CURSORS_PER_CONNECTION_MAX {
            self.stale_cursor_serials
                .extend(recent.pop_front().filter(|oldest| self.resume_keys_by_serial.contains_key(oldest)));
        }
        recent.push_back(serial);
        self.bytes += key.len();
        while (self.resume_keys_by_serial.len() >= CURSORS_MAX || self.bytes > CURSOR_TABLE_BYTES_MAX)
            && let Some(evicted) =
                self.stale_cursor_serials.pop_first().or_else(|| self.resume_keys_by_serial.keys().next().copied())
        {
            self.bytes -= self.resume_keys_by_serial.remove(&evicted).map_or(0, |key| key.len());
        }
        self.resume_keys_by_serial.insert(serial, key);
        serial
    }
}

/// The `SCAN` cursors that this node has issued.
#[derive(Default)]
pub(crate) struct ScanCursors(Mutex<CursorTable>);

impl ScanCursors {
    /// Issues a cursor for a scan that resumes at the given position.
    pub(super) fn issue(
        &self,
        gateway: &Gateway,
        ScanPosition { key, restart_count }: ScanPosition,
        recent: &RecentCursors,
    ) -> u64 {
        // Start at a random serial, so that cursors issued before a restart are not mistaken for new ones.
        let serial = lock(&self.0).add_cursor(key, gateway.random_below(CURSOR_SERIAL_MODULUS), recent);
        ScanCursorFields {
            restart_count,
            issuer_store_id_bits: gateway.store().0 % CURSOR_STORE_ID_MODULUS,
            resume_key_serial: serial,
        }
        .to_cursor_number()
    }

    /// Returns the key at which a `SCAN` resumes, if this node issued `cursor_number`. `store` is this node's store id.
    /// The cursor stays valid, since the reply may be lost and the request retried.
    pub fn lookup_local(&self, store: StoreId, cursor_number: u64) -> Option<Bytes> {
        let cursor = ScanCursorFields::parse(cursor_number).filter(|cursor| cursor.may_be_issued_by(store))?;
        lock(&self.0).resume_keys_by_serial.get(&cursor.resume_key_serial).cloned()
    }

    /// Returns the position for a cursor issued by any node, or `None` if its scan cannot be continued.
    pub(super) async fn resolve(&self, gateway: &Gateway, cursor_number: u64) -> Option<ScanPosition> {
        if cursor_number == 0 {
            return Some(ScanPosition::default());
        }
        let cursor = ScanCursorFields::parse(cursor_number)?;
        let key = match self.lookup_local(gateway.store(), cursor_number) {
            None => gateway.resolve_scan_cursor(cursor_number, |store| cursor.may_be_issued_by(store)).await,
            own => own,
        };
        let restart_count = cursor.restart_count + u64::from(key.is_none());
        (restart_count <= SCAN_RESTARTS_MAX).then(|| ScanPosition { key: key.unwrap_or_default(), restart_count })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_cursor_is_evicted() {
        let mut cursors = CursorTable::default();
        let first = cursors.add_cursor("a".into(), 7, &RecentCursors::default());
        assert_eq!(cursors.resume_keys_by_serial[&first], "a");
        for _ in 0..CURSORS_MAX {
            cursors.add_cursor("b".into(), 7, &RecentCursors::default());
        }
        assert_eq!(
            (cursors.resume_keys_by_serial.get(&first), cursors.resume_keys_by_serial.len()),
            (None, CURSORS_MAX)
        );
        for _ in 0..5 {
            cursors.add_cursor(vec![0; CURSOR_TABLE_BYTES_MAX / 4].into(), 7, &RecentCursors::default());
        }
        assert_eq!((cursors.bytes, cursors.resume_keys_by_serial.len()), (CURSOR_TABLE_BYTES_MAX, 4));
    }

    #[test]
    fn a_long_scan_evicts_no_cursor_of_another_connection() {
        let mut cursors = CursorTable::default();
        let busy = RecentCursors::default();
        let slow = cursors.add_cursor("a".into(), 7, &RecentCursors::default());
        for _ in 0..2 * CURSORS_MAX {
            cursors.add_cursor("b".into(), 7, &busy);
        }
        assert_eq!(
            (&cursors.resume_keys_by_serial[&slow][..], cursors.resume_keys_by_serial.len()),
            (&b"a"[..], CURSORS_MAX)
        );
    }

    #[test]
    fn the_highest_cursor_is_exact_as_a_floating_point_number() {
        let highest = ScanCursorFields {
            restart_count: SCAN_RESTARTS_MAX,
            issuer_store_id_bits: CURSOR_STORE_ID_MODULUS - 1,
            resume_key_serial: CURSOR_SERIAL_MODULUS - 1,
        };
        assert_eq!(ScanCursorFields::parse(highest.to_cursor_number() as f64 as u64), Some(highest));
        assert_eq!(ScanCursorFields::parse(highest.to_cursor_number() + 1), None);
    }
}
