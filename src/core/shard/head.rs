//! Reads row headers without their values. The B-tree stores the first bytes and the hash of each long value, so
//! writes, splits, sweeps and the TTL scan need not read the value log, which could block on the disk. The full row is
//! read only if its header is long: if it has a lock, a write id, an absolute TTL deadline or very large numbers.

use bytes::Bytes;

use super::{Row, Sums};
use crate::{
    engine::{EngineError, Glimpse, Outline, Table, View},
    planted,
    probe::probe,
    types::Order,
};

/// A row's metadata and stats, without its value.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Head {
    /// The decoded row, with an empty value.
    pub row: Row,
    pub sums: Sums,
    /// The encoded size of the whole row in bytes, excluding its key.
    pub bytes: usize,
}

impl Head {
    /// Decodes a row header from `glimpse`. Calls `whole` to read the full row if the header is longer than the
    /// available prefix.
    #[inline]
    pub(super) fn new(
        key: &[u8],
        glimpse: Glimpse,
        whole: impl FnOnce() -> Result<Option<Bytes>, EngineError>,
    ) -> Result<Head, EngineError> {
        let row = match glimpse {
            Glimpse::Whole(row) => row,
            Glimpse::Long(Outline { start, bytes, hash }) => match Row::decode_head(&start[..start.len().min(bytes)]) {
                Ok((row, head_bytes)) => {
                    planted!(CountHeadOfLong, let head_bytes = 0);
                    let sums = Sums { bytes: (key.len() + bytes - head_bytes) as u64, content: hash };
                    return Ok(Head { row, sums, bytes });
                }
                Err(_) => {
                    probe!(Writes, "a long value is read for the rest of its head");
                    whole()?.expect("the same state has shown the row")
                }
            },
        };
        let (head, head_bytes) = Row::decode_head(&row)?;
        Ok(Head { row: head, sums: Sums::of_parts(key, &row, row.len() - head_bytes), bytes: row.len() })
    }

    /// Returns whether the header has a lock, write ids or an absolute TTL deadline, so that decoding it may require
    /// reading a long value. Headers that are long only because of large numbers are not detected.
    pub fn is_long(&self) -> bool {
        self.row.lock.is_some() || !self.row.writes.is_empty() || self.row.named_end.is_some()
    }

    /// Reads the header of the row of `key`.
    pub fn read(view: &View, key: &[u8]) -> Result<Option<Head>, EngineError> {
        view.glimpse(Table::Data, key)?.map(|row| Head::new(key, row, || view.get(Table::Data, key))).transpose()
    }

    /// Scans the row headers from `start` to `end` in ascending order, like [`View::scan`].
    pub fn scan<'a>(
        view: &'a View,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Head), EngineError>> + use<'a>, EngineError> {
        Head::scan_in(Order::Ascending, view, start, end)
    }

    /// Scans the row headers from `start` to `end` in `order`, like [`View::scan_in`].
    pub fn scan_in<'a>(
        order: Order,
        view: &'a View,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Head), EngineError>> + use<'a>, EngineError> {
        Ok(view.scan_glimpses_in(order, Table::Data, start, end)?.map(|row| {
            let (key, glimpse) = row?;
            Head::new(&key, glimpse, || view.get(Table::Data, &key)).map(|head| (key, head))
        }))
    }
}
