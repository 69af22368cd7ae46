//! Reads row headers without their values. The B-tree stores the first bytes and the hash of each long value, so
//! writes, splits, sweeps and the TTL scan need not read the value log, which could block on the disk. The full row is
//! read only if its header is long: if it has a lock, a write id, an absolute TTL deadline or very large numbers.

use bytes::Bytes;

use super::{Row, ShardStats};
use crate::{
    engine::{EngineError, RowPreview, Table, ValueSummary, View},
    planted,
    probe::probe,
    types::Order,
};

/// A row's metadata and stats, without its value.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct RowHeader {
    /// The decoded row, with an empty value.
    pub row_without_value: Row,
    pub stats_contribution: ShardStats,
    /// The encoded size of the whole row in bytes, excluding its key.
    pub encoded_row_bytes: usize,
}

impl RowHeader {
    /// Decodes a row header from `preview`, the result of [`View::get_preview`]. Calls `read_whole_row` to read the
    /// full row if the header is longer than the available prefix.
    #[inline]
    pub(super) fn new(
        key: &[u8],
        preview: RowPreview,
        read_whole_row: impl FnOnce() -> Result<Option<Bytes>, EngineError>,
    ) -> Result<RowHeader, EngineError> {
        let row = match preview {
            RowPreview::Whole(row) => row,
            RowPreview::Summary(ValueSummary { prefix, value_bytes: bytes, hash }) => {
                match Row::decode_header(&prefix[..prefix.len().min(bytes)]) {
                    Ok((row, header_bytes)) => {
                        planted!(CountRowHeaderAsValue, let header_bytes = 0);
                        let stats = ShardStats { bytes: (key.len() + bytes - header_bytes) as u64, checksum: hash };
                        return Ok(RowHeader {
                            row_without_value: row,
                            stats_contribution: stats,
                            encoded_row_bytes: bytes,
                        });
                    }
                    Err(_) => {
                        probe!(Writes, "a long value is read for the rest of its head");
                        read_whole_row()?.expect("the row's preview came from the same state")
                    }
                }
            }
        };
        let (header, header_bytes) = Row::decode_header(&row)?;
        Ok(RowHeader {
            row_without_value: header,
            stats_contribution: ShardStats::from_row_and_value_len(key, &row, row.len() - header_bytes),
            encoded_row_bytes: row.len(),
        })
    }

    /// Returns whether the header has a lock, write ids or an absolute TTL deadline. Such a header may not fit into the
    /// row's preview (its first bytes), in which case decoding it reads the whole value. A header that is long only
    /// because it contains large numbers is not detected.
    pub fn may_exceed_row_preview(&self) -> bool {
        self.row_without_value.lock.is_some()
            || !self.row_without_value.recent_writes.is_empty()
            || self.row_without_value.absolute_expiry.is_some()
    }

    /// Reads the header of the row of `key`.
    pub fn read(view: &View, key: &[u8]) -> Result<Option<RowHeader>, EngineError> {
        view.get_preview(Table::Data, key)?
            .map(|row| RowHeader::new(key, row, || view.get(Table::Data, key)))
            .transpose()
    }

    /// Scans the row headers from `start` to `end` in ascending order, like [`View::scan`].
    pub fn scan<'a>(
        view: &'a View,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, RowHeader), EngineError>> + use<'a>, EngineError> {
        RowHeader::scan_in(Order::Ascending, view, start, end)
    }

    /// Scans the row headers from `start` to `end` in `order`, like [`View::scan_in_order`].
    pub fn scan_in<'a>(
        order: Order,
        view: &'a View,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, RowHeader), EngineError>> + use<'a>, EngineError> {
        Ok(view.scan_previews_in(order, Table::Data, start, end)?.map(|row| {
            let (key, preview) = row?;
            RowHeader::new(&key, preview, || view.get(Table::Data, &key)).map(|header| (key, header))
        }))
    }
}
