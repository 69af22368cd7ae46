//! Applies single-key writes and key expiry.

use bytes::Bytes;

use super::{
    KvMachine, ProposalContext, Reply, Row, ShardStats, VersionedValue, buckets::record_write_id, kv::RowSummary,
};
use crate::{
    engine::{Batch, EngineError},
    probe::probe,
    types::RowChangeCause,
    wire::{ConditionalWriteResult, Edit, OpError, Ttl, When, Write, WriteId, WriteReplyDetail, WriteResult},
};

impl KvMachine {
    /// Applies a single-key write. The write is a no-op if the shard's range has changed since the proposal.
    pub(super) fn write(
        &mut self,
        write: Write,
        proposal: ProposalContext,
        batch: &mut Batch,
    ) -> Result<Reply, EngineError> {
        let needs_value = needs_old_value(&write);
        let Write { key, precondition: when, edit, ttl, id, reply_detail: detail } = write;
        let ProposalContext { epoch_version, value_bytes_max, shard_time_millis } = proposal;
        if !self.accepts_write(epoch_version, &key) {
            probe!(Writes, "a write is applied after a split that overtook it");
            return Ok(Reply::StaleEpoch(self.shard.clone()));
        }
        self.advance_time(shard_time_millis);
        let (Row { content: old, recent_writes: mut writes, lock, absolute_expiry }, stats) =
            self.load_row(&key, needs_value, batch)?;
        if let Some(lock) = &lock {
            probe!(Writes, "a write is applied to a held key");
            return Ok(Reply::Locked(key, lock.owner.clone()));
        }
        writes.remove_expired(self.time_excluding_outages());
        match self.find_earlier_attempt(&key, id, &writes, batch)? {
            Ok(None) => {}
            Ok(Some((_, result))) => {
                probe!(Writes, "a retry meets the result of its first try");
                probe!(
                    Writes,
                    old.map(|old| old.version) != result.version,
                    "a retry arrives after its key has changed again"
                );
                return Ok(Reply::Written(build_write_result(detail, result, 0, None), None, None));
            }
            Err(rejection) => return Ok(rejection),
        }
        probe!(
            Writes,
            old.as_ref().is_some_and(|old| old.expiry.is_some_and(|expiry| expiry < self.shard_time_millis)),
            "a write meets a value that has expired and is not removed yet"
        );
        let is_done = when.holds(old.as_ref().map(|old| old.version));
        let changed = if is_done { self.apply_edit(&old, edit, ttl, value_bytes_max) } else { Ok((old.clone(), 0)) };
        let (content, numeric_result) = match changed {
            Ok(changed) => changed,
            Err(error) => return Ok(Reply::Invalid(error.to_string())),
        };
        let result =
            ConditionalWriteResult { is_applied: is_done, version: content.as_ref().map(|content| content.version) };
        let mut bucket = None;
        match id {
            Some(id) if id.is_stored_in_key_row() => {
                bucket = self.overflow_bucket_for(&key, id, &writes, batch)?;
                record_write_id(&mut writes, bucket.as_mut(), id, result, self.time_excluding_outages());
            }
            Some(id) => self.record_executed_write(id, result, None, batch)?,
            None => {}
        }
        probe!(Writes, !is_done && id.is_some(), "a write with an id is remembered although its condition fails");
        let row = Row {
            content,
            recent_writes: writes,
            lock,
            absolute_expiry: if is_done { ttl.absolute_expiry(absolute_expiry) } else { absolute_expiry },
        };
        if is_done || id.is_some_and(WriteId::is_stored_in_key_row) {
            let stored = RowSummary::from_known_stats(stats, old.as_ref());
            self.replace_row(
                key,
                stored,
                &row,
                RowChangeCause::Write { id: id.map(WriteId::request_hash), is_done },
                batch,
            );
        }
        let bucket_expiry = bucket.map(|bucket| Box::new(self.write_overflow_bucket(bucket, batch)));
        Ok(Reply::Written(
            build_write_result(detail, result, numeric_result, old),
            row.next_expiry(self.outage_millis()),
            bucket_expiry,
        ))
    }

    /// Applies `edit` to `old`, and returns the new content and the edit's numeric result. The error explains why the
    /// edit cannot be applied to the old value.
    fn apply_edit(
        &mut self,
        old: &Option<VersionedValue>,
        edit: Edit,
        ttl: Ttl,
        value_bytes_max: u64,
    ) -> Result<(Option<VersionedValue>, i64), OpError> {
        let (value, numeric_result) = edit.apply(old.as_ref().map(|old| &old.value), value_bytes_max)?;
        self.revision += 1;
        let expiry = ttl.expiry_after_write(old.as_ref().and_then(|old| old.expiry), self.shard_time_millis);
        Ok((value.map(|value| VersionedValue { version: self.revision, expiry, value }), numeric_result))
    }

    /// Removes the expired values and expired write ids of `keys`. Each key is checked again, since it may have been
    /// rewritten after the proposal.
    pub(super) fn expire(
        &mut self,
        epoch_version: u64,
        time: u64,
        keys: Vec<Bytes>,
        batch: &mut Batch,
    ) -> Result<Reply, EngineError> {
        if epoch_version != self.shard.epoch.version || self.is_frozen() {
            return Ok(Reply::StaleEpoch(self.shard.clone()));
        }
        self.advance_time(time);
        let mut remaining = Vec::new();
        for key in keys {
            let (mut before, stats) = self.load_row(&key, false, batch)?;
            if stats == ShardStats::default() || !self.shard.range.contains(&key) {
                continue;
            }
            // The row was loaded without its value. Load the value too if the row has write ids, because dropping
            // expired ids rewrites the whole row.
            if !before.recent_writes.is_empty() {
                before = self.load_row(&key, true, batch)?.0;
            }
            // Do not remove an expired key while a transaction has locked it. When the lock is released, the leader is
            // told the key's expiry time again, and retries the removal.
            if before.lock.is_some() {
                probe!(Writes, "the removal of an expired key meets a hold");
                continue;
            }
            let mut row = before.clone();
            row.recent_writes.remove_expired(self.time_excluding_outages());
            // A key has expired only if its expiry is strictly before the shard's time. That time is in whole
            // milliseconds, so if the two are equal, the TTL may not have fully elapsed yet.
            let is_expired = row
                .content
                .as_ref()
                .and_then(|content| content.expiry)
                .is_some_and(|expiry| expiry < self.shard_time_millis);
            probe!(Writes, is_expired, "a key expires");
            probe!(
                Writes,
                !is_expired && row.content.is_some() && row == before,
                "the removal of an expired key meets a newer value"
            );
            if is_expired && row.content.take().is_some() {
                self.revision += 1;
            }
            remaining.extend(row.next_expiry(self.outage_millis()).map(|expires_at| (key.clone(), expires_at)));
            // Write the row even if the value is unchanged and only its write ids expired. Otherwise every new leader
            // would find those ids and propose their expiry again.
            if row != before {
                let stored = RowSummary::from_known_stats(stats, before.content.as_ref());
                self.replace_row(key, stored, &row, RowChangeCause::Expiry, batch);
            }
        }
        Ok(Reply::Expired(remaining))
    }
}

/// Returns whether the write's new row or its response may depend on the key's old value.
pub(crate) fn needs_old_value(write: &Write) -> bool {
    let keeps_row = write.id.is_some_and(WriteId::is_stored_in_key_row) && write.precondition != When::Always;
    !matches!(write.edit, Edit::Put(_) | Edit::Remove) || write.reply_detail == WriteReplyDetail::OldValue || keeps_row
}

/// Builds the result of a write, with only the fields that `detail` requests.
fn build_write_result(
    detail: WriteReplyDetail,
    result: ConditionalWriteResult,
    numeric_result: i64,
    old: Option<VersionedValue>,
) -> WriteResult {
    let condition_result =
        ConditionalWriteResult { version: result.version.filter(|_| detail >= WriteReplyDetail::Version), ..result };
    let old = old.filter(|_| detail == WriteReplyDetail::OldValue).map(|old| old.value);
    WriteResult { condition_result, numeric_result, old_value: old, detail_level: detail }
}
