//! The stored form of a key's row: a header, followed by the value. The header's first byte specifies which fields
//! follow, so a later build can add header kinds and still read existing rows.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::recent_writes::RecentWrites;
use crate::{
    engine::EngineError,
    wire::{CodecError, FoundValue, KeysToUnlock, LockOwner, Value, encoded_size_bytes},
};

/// The tag of a row header that contains only the key's version.
const HEADER_VERSION_ONLY: u8 = 0;
/// The tag of a row header that contains the key's version and expiry time.
const HEADER_WITH_EXPIRY: u8 = 1;
/// The tag of a row header that contains the key's version and expiry time, if the key has a value, followed by the ids
/// of recent writes, which deduplicate retries.
const HEADER_WITH_WRITE_IDS: u8 = 2;
/// The tag of a row header that contains the fields of [`HEADER_WITH_WRITE_IDS`], followed by the key's lock and its
/// absolute TTL deadline.
const HEADER_WITH_LOCK_OR_DEADLINE: u8 = 3;
/// The maximum size in bytes of a [`HEADER_VERSION_ONLY`] or [`HEADER_WITH_EXPIRY`] header: the tag and two varints.
const VERSION_EXPIRY_HEADER_BYTES_MAX: usize = 1 + 10 + 10;

/// Everything that is stored under one key: its value, its recent write ids and its lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Row {
    /// The value and its metadata. `None` if the key does not exist, and the row only holds write ids or a lock.
    pub content: Option<VersionedValue>,
    /// The ids and results of recent writes, for deduplicating retries.
    pub recent_writes: RecentWrites,
    /// The lock that a transaction has on the key.
    pub lock: Option<Box<RowLock>>,
    /// The absolute deadline that a client specified for the TTL, in Unix milliseconds. Ignored if the key has no TTL.
    pub absolute_expiry: Option<u64>,
}

/// The lock of a transaction on a key. No other command changes the row until the lock is released.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowLock {
    /// The transaction that holds the lock.
    pub owner: LockOwner,
    /// The version reserved for the transaction's write, or `None` if it only reads the key.
    pub reserved_version: Option<u64>,
    /// The transaction's writes to other keys that are committed, but still have to be applied. Set only in the primary
    /// lock of a committed transaction.
    pub unapplied_secondary_writes: Option<KeysToUnlock>,
}

/// A value with its version and expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionedValue {
    /// The revision at which this value was written.
    pub version: u64,
    /// The shard time in milliseconds after which the key expires, if it has a TTL.
    pub expiry: Option<u64>,
    /// The bytes that the client stored.
    pub value: Value,
}

impl VersionedValue {
    /// Converts this stored value into a read result, with the TTL that remains at shard time `time`. The result's
    /// value is left empty unless `needs_value` is set.
    pub(crate) fn to_read_result(&self, time: u64, needs_value: bool) -> FoundValue {
        let value = if needs_value { self.value.clone() } else { Bytes::new() };
        FoundValue {
            value,
            version: self.version,
            remaining_ttl_millis: self.expiry.map(|expiry| expiry.saturating_sub(time).max(1)),
        }
    }
}

/// The fields of a row header: version and expiry, recent writes, lock, and absolute TTL deadline.
type RowHeaderFields = (Option<(u64, Option<u64>)>, RecentWrites, Option<Box<RowLock>>, Option<u64>);

impl Row {
    /// Returns the absolute deadline that a client specified for the TTL, in Unix milliseconds, if the key has a TTL.
    pub(crate) fn absolute_expiry_unix_millis(&self) -> Option<u64> {
        self.absolute_expiry.filter(|_| self.content.as_ref().is_some_and(|content| content.expiry.is_some()))
    }

    /// Returns the transaction that has locked the key for writing, and the version that it has reserved.
    pub(crate) fn write_lock(&self) -> Option<(&LockOwner, u64)> {
        self.lock.as_ref().and_then(|lock| Some((&lock.owner, lock.reserved_version?)))
    }

    /// Returns the shard time after which the row's value or its write ids expire, whichever is first. Write ids do not
    /// age during outages, so their expiry is postponed by `outage_millis`, the shard's total outage time so far.
    pub fn next_expiry(&self, outage_millis: u64) -> Option<u64> {
        let expiry = self.content.as_ref().and_then(|content| content.expiry);
        expiry
            .into_iter()
            .chain(self.recent_writes.last_expiry().map(|until| until.saturating_add(outage_millis)))
            .min()
    }

    /// Encodes the row. Returns `None` if it has nothing to store.
    pub fn encode(&self) -> Option<Bytes> {
        if self.lock.is_some() || self.absolute_expiry_unix_millis().is_some() {
            return Some(self.encode_with_extra_header_fields(
                HEADER_WITH_LOCK_OR_DEADLINE,
                &(&self.lock, self.absolute_expiry_unix_millis()),
            ));
        }
        if self.content.is_none() && self.recent_writes.is_empty() {
            return None;
        }
        let Some(VersionedValue { version, expiry, value }) =
            self.content.as_ref().filter(|_| self.recent_writes.is_empty())
        else {
            return Some(self.encode_with_extra_header_fields(HEADER_WITH_WRITE_IDS, &()));
        };
        let mut header = [HEADER_VERSION_ONLY; VERSION_EXPIRY_HEADER_BYTES_MAX];
        let mut length = 1 + put_varint(&mut header[1..], *version);
        if let Some(expiry) = *expiry {
            header[0] = HEADER_WITH_EXPIRY;
            length += put_varint(&mut header[length..], expiry);
        }
        Some([&header[..length], value].concat().into())
    }

    fn encode_with_extra_header_fields(&self, tag: u8, extra_fields: &impl Serialize) -> Bytes {
        let version_and_expiry = self.content.as_ref().map(|content| (content.version, content.expiry));
        let value = self.content.as_ref().map_or(&[][..], |content| &content.value);
        let header = (tag, version_and_expiry, &self.recent_writes, extra_fields);
        let mut bytes = Vec::with_capacity(encoded_size_bytes(&header) + value.len());
        postcard::serialize_with_flavor(&header, &mut bytes).expect("writing to a Vec cannot fail");
        bytes.extend_from_slice(value);
        bytes.into()
    }

    /// Decodes a stored row.
    pub fn decode(row: &Bytes) -> Result<Row, EngineError> {
        let (mut decoded, header_bytes) = Row::decode_header(row)?;
        decoded.content.iter_mut().for_each(|content| content.value = extract_value(row, header_bytes));
        Ok(decoded)
    }

    /// Decodes only the header from the first bytes of a row. Returns the row with an empty value, and the header's
    /// length.
    #[inline]
    pub(super) fn decode_header(start: &[u8]) -> Result<(Row, usize), EngineError> {
        let ((version_and_expiry, recent_writes, lock, absolute_expiry), value) = split_header(start)?;
        let content =
            version_and_expiry.map(|(version, expiry)| VersionedValue { version, expiry, value: Bytes::new() });
        Ok((Row { content, recent_writes, lock, absolute_expiry }, start.len() - value.len()))
    }
}

/// Returns the value that follows the header in `row`. A slice keeps the whole row in memory, but histories, pages and
/// responses account only for the value. The value is therefore copied, unless the header's size is negligible.
#[inline]
pub(super) fn extract_value(row: &Bytes, header_bytes: usize) -> Bytes {
    let value = &row[header_bytes..];
    if header_bytes <= VERSION_EXPIRY_HEADER_BYTES_MAX + value.len() / 16 {
        row.slice(header_bytes..)
    } else {
        Bytes::copy_from_slice(value)
    }
}

fn put_varint(buffer: &mut [u8], number: u64) -> usize {
    postcard::to_slice(&number, buffer).expect("the header buffer fits any varint").len()
}

/// Returns the length of the value in an encoded row, or zero if the row is corrupt.
pub(super) fn value_bytes(row: &[u8]) -> usize {
    split_header(row).map_or(0, |(_, value)| value.len())
}

fn split_header(row: &[u8]) -> Result<(RowHeaderFields, &[u8]), EngineError> {
    let plain = |version, expiry| (Some((version, expiry)), RecentWrites::default(), None, None);
    let parts = match row.split_first() {
        Some((&HEADER_VERSION_ONLY, rest)) => {
            postcard::take_from_bytes(rest).map(|(version, value)| (plain(version, None), value))
        }
        Some((&HEADER_WITH_EXPIRY, rest)) => {
            postcard::take_from_bytes(rest).map(|((version, expiry), value)| (plain(version, Some(expiry)), value))
        }
        Some((&HEADER_WITH_WRITE_IDS, rest)) => postcard::take_from_bytes(rest)
            .map(|((version_and_expiry, writes), value)| ((version_and_expiry, writes, None, None), value)),
        Some((&HEADER_WITH_LOCK_OR_DEADLINE, rest)) => postcard::take_from_bytes(rest),
        other => {
            let kind = other.map(|(kind, _)| kind);
            let reason = format!("a row of data with a head of kind {kind:?}; this build does not know it");
            return Err(EngineError::CorruptRow(reason));
        }
    };
    parts.map_err(|error| EngineError::CorruptRow(format!("invalid row header: {}", CodecError::from(error))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        types::{Incarnation, StoreId},
        wire::{ConditionalWriteResult, Edit, TxnId, Write},
    };

    fn lock() -> Option<Box<RowLock>> {
        let id = TxnId { number: 1, store: StoreId(2), incarnation: Incarnation(3) };
        let unapplied_writes = Some(vec![("other".into(), None)]);
        Some(Box::new(RowLock {
            owner: LockOwner { id, primary: "anchor".into() },
            reserved_version: Some(4),
            unapplied_secondary_writes: unapplied_writes,
        }))
    }

    fn row(version: u64, expiry: Option<u64>, value: &'static [u8]) -> Row {
        let content = Some(VersionedValue { version, expiry, value: Bytes::from_static(value) });
        Row { content, ..Row::default() }
    }

    #[test]
    fn rows_round_trip_with_any_value() {
        let mut writes = RecentWrites::default();
        let id = Write::unconditional("key".into(), Edit::Remove).with_deduplication_id(b"id").id.unwrap();
        writes.add(id, ConditionalWriteResult { is_applied: true, version: None }, 5);
        for (version, value) in [(0, &b""[..]), (127, b"\0"), (128, b"\x01value"), (u64::MAX, b"\xff")] {
            for expiry in [None, Some(0), Some(300), Some(u64::MAX)] {
                let plain = row(version, expiry, value);
                let locked = Row { lock: lock(), absolute_expiry: expiry, ..plain.clone() };
                for row in [plain.clone(), locked, Row { recent_writes: writes.clone(), ..plain }] {
                    let bytes = row.encode().unwrap();
                    assert_eq!(value_bytes(&bytes), value.len());
                    assert_eq!(Row::decode(&bytes).unwrap(), row);
                }
            }
        }
        let removed = Row { recent_writes: writes, ..Row::default() };
        let primary = Row { lock: lock(), ..Row::default() };
        assert_eq!(Row::decode(&primary.encode().unwrap()).unwrap(), primary);
        assert_eq!(Row::decode(&removed.encode().unwrap()).unwrap(), removed);
        assert!(
            removed.encode().unwrap().starts_with(&[2, 0]),
            "`engine::gaps` recognises deleted rows by these bytes"
        );
        assert_eq!(Row::default().encode(), None);
        for corrupt in [&b""[..], b"\0", b"\0\xff", b"\x01\x01", b"\x02\x01value", b"\x03\x01value", b"\x04\x01value"] {
            assert!(Row::decode(&Bytes::from(corrupt)).is_err(), "{corrupt:?}");
        }
    }

    #[test]
    fn short_value_does_not_keep_a_long_header_in_memory() {
        let is_shared = |row: Row| {
            let bytes = row.encode().unwrap();
            let value = Row::decode(&bytes).unwrap().content.unwrap().value;
            bytes.as_ptr_range().contains(&value.as_ptr())
        };
        assert!(is_shared(row(u64::MAX, Some(u64::MAX), b"1")));
        assert!(is_shared(Row { lock: lock(), ..row(1, None, &[0; 4096]) }));
        assert!(!is_shared(Row { lock: lock(), ..row(1, None, b"1") }));
    }

    #[test]
    fn row_without_ttl_keeps_its_original_encoding() {
        assert_eq!(&row(300, None, b"value").encode().unwrap()[..], b"\0\xac\x02value");
    }
}
