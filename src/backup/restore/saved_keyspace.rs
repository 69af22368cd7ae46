//! Reads the keys that an etcd keyspace had at the moment of a backup, as its clients saw them.
//!
//! The current rows of a keyspace may lack the events after its applied revision, so the backup's log corrects them.
//! Only the last of these events for each selected key is held in memory. Writes wait if the log grows too far ahead,
//! so there are few, except for the deletions of one large revision, which have no values.

use std::collections::BTreeMap;

use bytes::Bytes;
use matrixkv_base::{probe::probe, types::KeyRange};
use matrixkv_etcd::{
    Message,
    proto::{Event, KeyValue, PUT},
    rows::{Head, LogRow, RowKeyBuilder},
};

use super::{keyspaces::Keyspace, undo::Selection, whole_keyspaces::Contents};
use crate::{Backup, Error, Result, files::rows::Rows};

/// An etcd keyspace in a backup.
pub struct SavedKeyspace<'a> {
    pub(super) backup: &'a Backup,
    pub(super) name: String,
    head: Head,
}

impl Backup {
    /// Returns the keyspace that commands call `title`.
    pub fn keyspace(&self, title: &str) -> Result<SavedKeyspace<'_>> {
        let contents = Contents::read(self)?;
        let (name, head) = contents.find(title)?;
        match head {
            Some(head) if !head.is_closed => Ok(SavedKeyspace { backup: self, name: name.clone(), head: head.clone() }),
            Some(_) => Err(Error::refused(format_args!(
                "the keyspace {title} was being restored, imported or deleted during the backup"
            ))),
            None => {
                Err(Error::corrupt(format_args!("the head row of the keyspace {title} is malformed in the backup")))
            }
        }
    }

    /// Counts the keys of all keyspaces that can be restored. The count reads their rows.
    pub fn count_etcd_keys(&self) -> Result<usize> {
        let mut count = 0;
        for (name, head) in Contents::read(self)?.heads {
            if let Some(head) = head.filter(|head| !head.is_closed) {
                count += SavedKeyspace { backup: self, name, head }.count(&Selection::default())?;
            }
        }
        Ok(count)
    }
}

impl<'a> SavedKeyspace<'a> {
    /// Returns the name that commands use for the keyspace.
    pub fn title(&self) -> &str {
        Keyspace::title_of(&self.name)
    }

    /// Counts the selected keys. A corrupt keyspace is counted as far as it can be read, since it must not fail the
    /// backup of all other keys.
    pub fn count(&self, selection: &Selection) -> Result<usize> {
        let mut keys = self.keys(&selection.range)?;
        let mut count = 0;
        while keys.next()?.is_some() {
            count += 1;
        }
        Ok(count)
    }

    /// Returns a cursor over the keys in `range`.
    pub(super) fn keys(&self, range: &KeyRange) -> Result<SavedKeys<'a>> {
        let row_keys = RowKeyBuilder::for_keyspace(&self.name);
        let stored = row_keys.current_value_range(range);
        let mut keys = SavedKeys {
            rows: Rows::new(self.backup, &stored.start),
            rows_end: stored.end,
            prefix_bytes: row_keys.current_value_key(&[]).len(),
            next_row: None,
            logged: BTreeMap::new(),
            is_corrupt: false,
        };
        if self.head.applied < self.head.revision {
            self.read_log(range, &mut keys)?;
        }
        probe!(Backups, !keys.logged.is_empty(), "the log in a backup corrects the rows of etcd keys");
        Ok(keys)
    }

    /// Adds the events in `range` that follow the applied revision to `keys`.
    fn read_log(&self, range: &KeyRange, keys: &mut SavedKeys<'_>) -> Result<()> {
        let row_keys = RowKeyBuilder::for_keyspace(&self.name);
        let mut rows = Rows::new(self.backup, &row_keys.log_row_key(self.head.applied + 1));
        let log_end = row_keys.head_row_key();
        let mut revision = self.head.applied;
        // The parts of the committed revisions, by their row keys. Other parts were left by commits that failed.
        let mut parts = BTreeMap::new();
        while let Some((_, entry)) = rows.next_if(|key| *key < *log_end)? {
            let Ok(row) = LogRow::decode(Bytes::from(entry.value)) else { break };
            if row.after > revision {
                break;
            }
            revision = row.last;
            for index in 0..row.parts.len() {
                parts.insert(row_keys.commit_part_row_key(row.after, row.commits, index), index);
            }
            keys.add_events(row.events, row.parts.len(), range);
        }
        keys.is_corrupt |= revision != self.head.revision;
        for (part_key, index) in parts {
            while rows.next_if(|key| *key < *part_key)?.is_some() {}
            let row = rows.next_if(|key| *key == *part_key)?;
            match row.and_then(|(_, entry)| LogRow::decode(Bytes::from(entry.value)).ok()) {
                Some(part) => keys.add_events(part.events, index, range),
                None => keys.is_corrupt = true,
            }
        }
        Ok(())
    }
}

/// The last event of a key.
struct Logged {
    revision: i64,
    /// The index of the event's row among the rows of its commit. One revision may put a key and then delete it.
    row_index: usize,
    /// The key's state after the event, or `None` after a deletion.
    contents: Option<KeyValue>,
}

/// A cursor over some keys of a [`SavedKeyspace`], in ascending order.
pub(super) struct SavedKeys<'a> {
    rows: Rows<'a>,
    rows_end: Vec<u8>,
    /// The length of the prefix that precedes the etcd key in a row key.
    prefix_bytes: usize,
    next_row: Option<KeyValue>,
    /// The keys ahead of the cursor that have events after the applied revision.
    logged: BTreeMap<Bytes, Logged>,
    /// Whether a row was missing or malformed so far, in which case the keys may be wrong.
    pub is_corrupt: bool,
}

impl SavedKeys<'_> {
    fn add_events(&mut self, events: Vec<Event>, row_index: usize, range: &KeyRange) {
        for event in events {
            let Some(kv) = event.kv.filter(|kv| range.contains(&kv.key)) else { continue };
            let revision = kv.mod_revision;
            if self.logged.get(&kv.key).is_none_or(|last| (last.revision, last.row_index) <= (revision, row_index)) {
                // Copy the bytes, since a slice would keep the whole row in memory.
                let key = Bytes::copy_from_slice(&kv.key);
                let value = Bytes::copy_from_slice(&kv.value);
                let contents = (event.kind == PUT).then(|| KeyValue { key: key.clone(), value, ..kv });
                self.logged.insert(key, Logged { revision, row_index, contents });
            }
        }
    }

    /// Returns the next key, or `None` after the last.
    pub fn next(&mut self) -> Result<Option<KeyValue>> {
        loop {
            while self.next_row.is_none()
                && let Some((key, entry)) = self.rows.next_if(|key| *key < *self.rows_end)?
            {
                let key = Bytes::copy_from_slice(&key[self.prefix_bytes..]);
                self.next_row = KeyValue::decode(Bytes::from(entry.value)).ok().map(|kv| KeyValue { key, ..kv });
                self.is_corrupt |= self.next_row.is_none();
            }
            let is_first = |key: &Bytes| self.next_row.as_ref().is_none_or(|row| *key <= row.key);
            let Some(logged) = self.logged.first_entry().filter(|logged| is_first(logged.key())) else {
                return Ok(self.next_row.take());
            };
            self.next_row.take_if(|row| row.key == *logged.key());
            if let Some(kv) = logged.remove().contents {
                return Ok(Some(kv));
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the tests write real files")]
mod tests {
    use matrixkv_client::row_format::escape;
    use matrixkv_etcd::{
        proto::DELETE,
        rows::{PartBounds, RESERVED_RANGE_MARKER_VALUE, RESERVED_RANGE_START, encode_key_row_value},
    };

    use super::*;
    use crate::{Formats, storage::temporary_repository};

    fn kv(key: &'static str, mod_revision: i64) -> KeyValue {
        KeyValue { key: key.into(), value: mod_revision.to_string().into(), mod_revision, ..KeyValue::default() }
    }

    fn event(kind: i32, key: &'static str, revision: i64) -> Event {
        Event { kind, kv: Some(kv(key, revision)), prev_kv: None }
    }

    /// Returns the rows of a keyspace at revision 7 whose current rows are those of revision 5.
    fn keyspace_rows() -> BTreeMap<Bytes, Bytes> {
        let keys = RowKeyBuilder::for_keyspace("");
        let log = |after, parts, events| {
            let parts = vec![PartBounds::default(); parts];
            Bytes::from(LogRow { after, last: after + 1, events, parts, commits: 9 }.encode_to_vec())
        };
        let mut rows = BTreeMap::from([
            (RESERVED_RANGE_START.into(), RESERVED_RANGE_MARKER_VALUE.into()),
            (keys.head_row_key(), Head { revision: 7, applied: 5, ..Head::default() }.encode_to_vec().into()),
            (keys.log_row_key(6), log(5, 1, vec![event(DELETE, "brief", 6), event(DELETE, "deleted", 6)])),
            (keys.log_row_key(7), log(6, 0, vec![event(PUT, "changed", 7), event(PUT, "new", 7)])),
            (keys.commit_part_row_key(5, 8, 0), log(0, 0, vec![event(PUT, "failed", 6)])),
            (
                keys.commit_part_row_key(5, 9, 0),
                log(0, 0, vec![event(PUT, "brief", 6), event(PUT, "changed", 6), event(PUT, "large", 6)]),
            ),
        ]);
        for key in ["changed", "deleted", "kept"] {
            rows.insert(keys.current_value_key(key.as_bytes()), encode_key_row_value(&kv(key, 5)));
        }
        rows
    }

    /// Returns the keys in `range` of a backup with `rows`, and whether it is corrupt.
    fn read(rows: &BTreeMap<Bytes, Bytes>, range: &KeyRange) -> (Vec<KeyValue>, bool) {
        let lines = String::from_iter(rows.iter().map(|(key, value)| format!("{}\t{}\n", escape(key), escape(value))));
        let text = format!("# matrixkv rows\t\t\n# cluster 7\n# cut 1.2\n{lines}# etcd rows {}\n", rows.len());
        let text = format!("{text}# end {} {:08x}\n", rows.len(), crc32fast::hash(text.as_bytes()));
        let (dir, repository) = temporary_repository(Formats::default());
        std::fs::write(dir.path().join("000001.rows"), text).unwrap();
        let backup = Backup::open(&repository, dir.path()).unwrap();
        let mut keys = backup.keyspace("default").unwrap().keys(range).unwrap();
        (std::iter::from_fn(|| keys.next().unwrap()).collect(), keys.is_corrupt)
    }

    #[test]
    fn the_log_corrects_the_current_rows() {
        let all = vec![kv("changed", 7), kv("kept", 5), kv("large", 6), kv("new", 7)];
        assert_eq!(read(&keyspace_rows(), &KeyRange::all()), (all.clone(), false));
        let some = KeyRange { start: "d".into(), end: "m".into() };
        assert_eq!(read(&keyspace_rows(), &some), (all[1..3].to_vec(), false));
    }

    #[test]
    fn a_missing_row_of_the_log_is_reported() {
        let keys = RowKeyBuilder::for_keyspace("");
        for lost in [keys.log_row_key(6), keys.log_row_key(7), keys.commit_part_row_key(5, 9, 0)] {
            let mut rows = keyspace_rows();
            rows.remove(&lost);
            assert!(read(&rows, &KeyRange::all()).1, "{lost:?}");
        }
    }
}
