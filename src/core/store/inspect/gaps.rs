//! Reads all user rows that are still readable in a corrupt file. The keys on a corrupt page are unknown, so the first
//! readable key after the page is found by probing.

use bytes::Bytes;

use crate::engine::{EngineError, Table, View};

/// The number of bisection steps in a search for the boundary between unreadable and readable keys. Each step
/// determines one bit, so the boundary is found to within 32 bytes after the first byte in which the two starting keys
/// differ.
const BISECTION_STEPS: usize = 256;

/// An item produced by a scan of a corrupt file.
pub enum CorruptFileScanItem {
    Row(Vec<u8>, Bytes),
    /// The value of this key is corrupt.
    Corrupt(Bytes),
    /// The keys from the first bound up to the second are unreadable. An empty key means unbounded.
    Gap(Vec<u8>, Vec<u8>),
}

/// Passes all rows, corrupt values and unreadable gaps to `emit` in key order, and returns a view that is still usable.
/// A view is unusable after a corrupt page, so `reopen_view` must reopen the file and return a new one.
pub fn scan_skipping_corruption(
    view: View,
    reopen_view: &mut dyn FnMut() -> Result<View, EngineError>,
    mut emit: impl FnMut(CorruptFileScanItem),
) -> Result<View, EngineError> {
    let mut reader = CorruptionSkippingReader { view, reopen_view };
    let mut from = Vec::new();
    while reader.scan(&mut from, &mut emit).is_err() {
        reader.view = (reader.reopen_view)()?;
        let after_gap = reader.first_key_after_gap(&from)?;
        emit(CorruptFileScanItem::Gap(from, after_gap.clone().unwrap_or_default()));
        let Some(after_gap) = after_gap else { break };
        from = after_gap;
    }
    Ok(reader.view)
}

struct CorruptionSkippingReader<'a> {
    view: View,
    reopen_view: &'a mut dyn FnMut() -> Result<View, EngineError>,
}

impl CorruptionSkippingReader<'_> {
    /// Scans from `from` to the end of the table or the first error, advancing `from` past each key that it reads.
    fn scan(&self, from: &mut Vec<u8>, emit: &mut impl FnMut(CorruptFileScanItem)) -> Result<(), EngineError> {
        for row in self.view.scan(Table::Data, from, &[])? {
            let (next, found) = match row {
                Ok((key, row)) => ([&key[..], &[0]].concat(), CorruptFileScanItem::Row(key, row)),
                Err(EngineError::CorruptValue(key)) => ([&key[..], &[0]].concat(), CorruptFileScanItem::Corrupt(key)),
                Err(error) => return Err(error),
            };
            *from = next;
            emit(found);
        }
        Ok(())
    }

    /// Returns whether a scan that starts at `key` can read its first row. If it cannot, reopens the view, because a
    /// view is unusable after it has hit a corrupt page.
    fn is_readable_at(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        let first = self.view.scan(Table::Data, key, &[]).and_then(|mut rows| rows.next().transpose());
        let can_begin = matches!(first, Ok(_) | Err(EngineError::CorruptValue(_)));
        if !can_begin {
            self.view = (self.reopen_view)()?;
        }
        Ok(can_begin)
    }

    /// Returns the first key after `start` at which a scan can begin, or `None` if there is none. The search starts
    /// with small steps and doubles them, so that it does not jump over readable rows into a second gap.
    fn first_key_after_gap(&mut self, start: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let mut failing = if start.is_empty() { vec![0] } else { start.to_vec() };
        for length in (1..=failing.len()).rev() {
            let mut step = 1u8;
            while failing[length - 1] < u8::MAX {
                let next = [&failing[..length - 1], &[failing[length - 1].saturating_add(step)]].concat();
                if self.is_readable_at(&next)? {
                    return self.bisect(failing, next).map(Some);
                }
                (failing, step) = (next, step.saturating_mul(2));
            }
        }
        Ok(None)
    }

    fn bisect(&mut self, mut failing: Vec<u8>, mut working: Vec<u8>) -> Result<Vec<u8>, EngineError> {
        for _ in 0..BISECTION_STEPS {
            let middle = midpoint_key(&failing, &working);
            if self.is_readable_at(&middle)? { working = middle } else { failing = middle }
        }
        let first = self.view.scan_previews(Table::Data, &working, &[])?.next();
        Ok(first.and_then(Result::ok).map_or(working, |(key, _)| key))
    }
}

/// Returns the key halfway between `low` and `high`, treating keys as base-256 fractions.
fn midpoint_key(low: &[u8], high: &[u8]) -> Vec<u8> {
    let digit = |key: &[u8], position: usize| u16::from(key.get(position).copied().unwrap_or(0));
    let mut sums: Vec<u16> = (0..=low.len().max(high.len())).map(|at| digit(low, at) + digit(high, at)).collect();
    for position in (1..sums.len()).rev() {
        sums[position - 1] += sums[position] / 256;
        sums[position] %= 256;
    }
    let mut rest = 0;
    let halve = |sum: u16| {
        let value = rest * 256 + sum;
        rest = value % 2;
        (value / 2) as u8
    };
    let mut middle: Vec<u8> = sums.into_iter().map(halve).collect();
    middle.pop_if(|last| *last == 0);
    middle
}

#[cfg(test)]
mod tests {
    use super::midpoint_key;

    #[test]
    fn middle_key_lies_between_its_bounds() {
        assert_eq!(midpoint_key(b"a", b"c"), b"b");
        assert_eq!(midpoint_key(b"a", b"b"), b"a\x80");
        assert_eq!(midpoint_key(b"a\xff", b"b\x03"), b"b\x01");
        assert_eq!(midpoint_key(b"\xfe", b"\xff"), b"\xfe\x80");
    }
}
