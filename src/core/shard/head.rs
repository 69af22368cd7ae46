//! Rows without their values. The B-tree has the first bytes and the hash of each long value, so a write, a split, a
//! sweep and the walk for TTLs need no read from the file of long values, which could wait for the disk. Only a
//! row with a long head is read: one with a lock, a write id or a named end, or with very large numbers.

use bytes::Bytes;

use super::{Row, Sums};
use crate::{
    engine::{EngineError, Glimpse, Outline, Table, View},
    planted,
    probe::probe,
    types::Order,
};

/// All that is known of a row beside its value.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Head {
    /// Its value is empty.
    pub row: Row,
    pub sums: Sums,
    /// Of the whole row, without its key.
    pub bytes: usize,
}

impl Head {
    /// `whole` reads the row, if the head is longer than the part that is at hand.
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

    /// Whether it has to be read from a long value, unless only its numbers make it so long.
    pub fn is_long(&self) -> bool {
        self.row.lock.is_some() || !self.row.writes.is_empty() || self.row.named_end.is_some()
    }

    /// The head of the row of `key`.
    pub fn read(view: &View, key: &[u8]) -> Result<Option<Head>, EngineError> {
        view.glimpse(Table::Data, key)?.map(|row| Head::new(key, row, || view.get(Table::Data, key))).transpose()
    }

    /// As [`View::scan`].
    pub fn scan<'a>(
        view: &'a View,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Head), EngineError>> + use<'a>, EngineError> {
        Head::scan_in(Order::Ascending, view, start, end)
    }

    /// As [`View::scan_in`].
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
