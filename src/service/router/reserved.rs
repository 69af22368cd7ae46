//! The range of keys that is reserved for the etcd layer. Its first row says so, and only a recovery can lose it.

use matrixkv_etcd::rows::{self, RESERVATION, RESERVED};

use bytes::Bytes;

use super::Router;
use crate::{
    env::Env,
    error::Error,
    mutex::lock,
    types::KeyRange,
    wire::{Edit, Op, When, Write},
};

/// Keys of clients in the range that a deletion lists at once.
const DELETED_PAGE_ROWS: u32 = 256;

/// The part of `range` before the reserved range, if it has one.
pub(crate) fn part_before(range: &KeyRange) -> Option<KeyRange> {
    range.shared_with(&KeyRange { start: Vec::new(), end: RESERVED.to_vec() })
}

/// The part of `range` in the reserved range, if it has one.
pub(crate) fn part_inside(range: &KeyRange) -> Option<KeyRange> {
    let reaches = range.end.is_empty() || *range.end > *RESERVED;
    if reaches { range.shared_with(&KeyRange::of_prefix(RESERVED)) } else { None }
}

/// Whether ascending `parts` reach into the reserved range.
pub(crate) fn reaches_reserved(parts: &[KeyRange]) -> bool {
    parts.last().and_then(part_inside).is_some()
}

impl<E: Env> Router<E> {
    /// Ascending `parts` without the range, if it is known to be reserved.
    pub(crate) fn without_reserved(&self, parts: Vec<KeyRange>) -> Vec<KeyRange> {
        if reaches_reserved(&parts) && self.is_known_reserved() {
            return parts.iter().filter_map(part_before).collect();
        }
        parts
    }

    /// Refuses a request for keys of the range if that is reserved.
    pub(crate) async fn demand_unreserved(&self) -> Result<(), Error> {
        let why = "the keys that begin with 17 bytes 0xff are reserved for the API of etcd";
        if self.is_reserved().await? { Err(Error::denied(why)) } else { Ok(()) }
    }

    /// Whether this node has learnt that the range is reserved.
    pub(crate) fn is_known_reserved(&self) -> bool {
        lock(&self.state).is_reserved
    }

    /// Whether the range is reserved. Until it is, each call costs a read.
    pub(crate) async fn is_reserved(&self) -> Result<bool, Error> {
        if self.is_known_reserved() {
            return Ok(true);
        }
        self.read_reservation().await
    }

    /// As [`Self::is_reserved`], from the rows alone. It writes the reservation again if a recovery has lost it.
    pub(crate) async fn read_reservation(&self) -> Result<bool, Error> {
        // A get would be refused where `limits.key-bytes-max` is shorter than this key.
        let first = self.rows(KeyRange::of_key(RESERVED), 1, 1).await?.rows;
        let mut is_reserved = first.first().is_some_and(|(_, value)| value == RESERVATION);
        if first.is_empty() {
            let next = self.rows(rows::keyspaces(), 1, 1).await?.rows;
            is_reserved = next.first().is_some_and(|(key, value)| rows::is_of_keyspace(key, value));
            if is_reserved || self.is_known_reserved() {
                // A failure does no harm, since the next reader finds the same row.
                let _ = self.send(Op::set(Bytes::from_static(RESERVED), Bytes::from_static(RESERVATION))).await;
            }
        }
        lock(&self.state).is_reserved |= is_reserved;
        Ok(is_reserved)
    }

    /// Deletes the keys that clients have in `rest`, a part of the range. Each removal names the version of a key that
    /// was there before the reservation, so it spares the rows of the layer however late it is applied.
    pub(crate) async fn delete_unless_reserved(&self, mut rest: KeyRange) -> Result<(), Error> {
        while !self.is_known_reserved() {
            let page = self.list(&rest, DELETED_PAGE_ROWS).await?;
            if !page.rows.is_empty() && self.is_reserved().await? {
                break;
            }
            for (key, found) in page.rows {
                let removal = Write { when: When::Version(found.version), ..Write::plain(key, Edit::Remove) };
                self.send(Op::Write(removal)).await?;
            }
            rest.start = page.span.range.end;
            if rest.start.is_empty() || !rest.contains(&rest.start) {
                break;
            }
        }
        Ok(())
    }
}
