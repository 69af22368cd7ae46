//! Lists the keys of leases, as a draft sees them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::try_join_all;
use matrixkv_base::types::KeyRange;

use super::{draft::Draft, mirror::Mirror};
use crate::{
    format::{Error, proto::KeyValue},
    host::{PAGE_ROWS, Scan},
};

/// Keys of each lease that are read ahead when many leases expire. Most leases have one.
const KEYS_AHEAD: usize = 4;
/// Keys of one lease that are read at once.
const KEYS_AT_ONCE: usize = 128;

/// The keys of a lease, ascending. A key may belong to it if it has an attachment, or an event after the mark.
pub(crate) struct LeasedKeys {
    lease: i64,
    candidates: BTreeSet<Bytes>,
    /// Of the attachments.
    prefix: Bytes,
    /// The attachments from here on are not read yet.
    next_row: Option<Bytes>,
}

impl LeasedKeys {
    /// Begins to list the keys of `lease`.
    pub async fn of(draft: &Draft<'_>, lease: i64) -> Result<LeasedKeys, Error> {
        Ok(LeasedKeys::of_each(draft, &[lease]).await?.pop().expect("there is one for each lease"))
    }

    /// Begins to list the keys of each of `leases`, with one pass over the log.
    async fn of_each(draft: &Draft<'_>, leases: &[i64]) -> Result<Vec<LeasedKeys>, Error> {
        let mirror = draft.view.mirror;
        let head = draft.view.head().await?;
        let mut recent: BTreeMap<i64, BTreeSet<Bytes>> = leases.iter().map(|lease| (*lease, BTreeSet::new())).collect();
        let mut attach = |kv: &KeyValue| {
            if let Some(keys) = recent.get_mut(&kv.lease) {
                keys.insert(Bytes::copy_from_slice(&kv.key));
            }
        };
        draft.known_keys().for_each(&mut attach);
        mirror
            .visit_log(&KeyRange::all(), head.applied, head, |event| event.after().into_iter().for_each(&mut attach))
            .await?;
        let begin = |lease: &i64| {
            let (prefix, candidates) = (mirror.rows.attachment(*lease, &[]), recent.remove(lease).unwrap_or_default());
            LeasedKeys { lease: *lease, candidates, next_row: Some(prefix.clone()), prefix }
        };
        Ok(leases.iter().map(begin).collect())
    }

    /// As [`Self::of`] for each of `leases`, whose first keys are read together. A key has one lease, so the lists
    /// stay right while these leases are revoked one after the other.
    pub async fn read_ahead(draft: &mut Draft<'_>, leases: &[i64]) -> Result<Vec<LeasedKeys>, Error> {
        let mirror = draft.view.mirror;
        let mut lists = LeasedKeys::of_each(draft, leases).await?;
        try_join_all(lists.iter_mut().map(|list| list.read_attachments(mirror, KEYS_AHEAD))).await?;
        let first_keys = lists.iter().flat_map(|list| list.candidates.iter().take(KEYS_AHEAD).cloned());
        draft.read_ahead(first_keys.collect()).await?;
        Ok(lists)
    }

    /// Whether each key of `lease` begins with one of `prefixes`.
    pub async fn are_within(draft: &mut Draft<'_>, lease: i64, prefixes: &[Bytes]) -> Result<bool, Error> {
        let mut keys = LeasedKeys::of(draft, lease).await?;
        loop {
            // Only the other candidates need a read, which tells whether they still have this lease.
            keys.candidates.retain(|key| !prefixes.iter().any(|prefix| key.starts_with(prefix)));
            match keys.next(draft).await? {
                Some(others) if others.is_empty() => {}
                others => return Ok(others.is_none()),
            }
        }
    }

    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// Makes candidates of the next attachments.
    async fn read_attachments(&mut self, mirror: &Mirror, rows_max: usize) -> Result<(), Error> {
        let Some(start) = self.next_row.take() else { return Ok(()) };
        let range = KeyRange { start: start.into(), end: KeyRange::of_prefix(&self.prefix).end };
        let (rows, next) = mirror.storage().scan(Scan::keys(range, rows_max, mirror.limits().part_bytes)).await?;
        self.candidates.extend(rows.into_iter().map(|(row, _)| row.slice(self.prefix.len()..)));
        self.next_row = next;
        Ok(())
    }

    /// Some more keys, perhaps none; `None` at the end.
    pub async fn next(&mut self, draft: &mut Draft<'_>) -> Result<Option<Vec<KeyValue>>, Error> {
        let unread = self.next_row.as_ref().map(|row| &row[self.prefix.len()..]);
        let are_next = self.candidates.iter().take_while(|key| unread.is_none_or(|unread| &key[..] < unread));
        let keys = Vec::from_iter(are_next.take(KEYS_AT_ONCE).cloned());
        if keys.is_empty() {
            if self.next_row.is_none() {
                return Ok(None);
            }
            self.read_attachments(draft.view.mirror, PAGE_ROWS.get()).await?;
            draft.view.note_progress();
            return Ok(Some(Vec::new()));
        }
        let found = draft.get_some(&keys).await?;
        for key in &keys[..found.len()] {
            self.candidates.remove(key);
        }
        Ok(Some(found.into_iter().flatten().filter(|kv| kv.lease == self.lease).collect()))
    }
}
