//! Cursors of `SCAN`. Clients take them for numbers, so a table says where each goes on.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::types::Rng;

/// Scans that can be continued. A new one takes the place of the oldest.
const CURSORS_MAX: usize = 16_384;
/// Bytes of their keys.
const BYTES_MAX: usize = 4 << 20;

pub(super) struct Cursors {
    by_number: BTreeMap<u64, Bytes>,
    bytes: usize,
    last: u64,
}

impl Cursors {
    /// Cursors from a random number on, so that no node takes those of another one, or of its own before a restart.
    pub fn new(rng: &mut Rng) -> Cursors {
        // Some clients take a cursor for a floating-point number.
        Cursors { by_number: BTreeMap::new(), bytes: 0, last: rng.below(1 << 52) }
    }

    /// A cursor for the scan that goes on at `key`.
    pub fn add(&mut self, key: Bytes) -> u64 {
        self.bytes += key.len();
        while (self.by_number.len() >= CURSORS_MAX || self.bytes > BYTES_MAX)
            && let Some((_, oldest)) = self.by_number.pop_first()
        {
            self.bytes -= oldest.len();
        }
        self.last += 1;
        self.by_number.insert(self.last, key);
        self.last
    }

    /// The key at which a scan goes on. The cursor stays valid, since the client may not have got the answer.
    pub fn get(&self, cursor: u64) -> Option<Bytes> {
        if cursor == 0 { Some(Bytes::new()) } else { self.by_number.get(&cursor).cloned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_cursor_makes_place() {
        let mut cursors = Cursors::new(&mut Rng::new(1));
        let first = cursors.add("a".into());
        assert_eq!((cursors.get(0), cursors.get(first)), (Some(Bytes::new()), Some("a".into())));
        for _ in 0..CURSORS_MAX {
            cursors.add("b".into());
        }
        assert_eq!((cursors.get(first), cursors.by_number.len()), (None, CURSORS_MAX));
        for _ in 0..5 {
            cursors.add(vec![0; BYTES_MAX / 4].into());
        }
        assert_eq!((cursors.bytes, cursors.by_number.len()), (BYTES_MAX, 4));
    }
}
