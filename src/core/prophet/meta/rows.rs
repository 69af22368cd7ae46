//! The storage format of the metadata rows, and their checksum.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::MetaMachine;
use crate::{
    engine::{Batch, EngineError, Table},
    invariant::{self, invariant},
    migrate::format6::UNSYNCED_SETTINGS_MARKER_PREFIX,
    types::ShardId,
    wire::{MemberInfo, ShardRecoveryCommand, StoreInfo, decode, encode},
};

// A row's key is one of these prefix bytes, which identifies the kind of row, followed by an id.
pub(super) const MEMBER_ROW_PREFIX: u8 = b'm';
pub(super) const REMOVED_MEMBER_ROW_PREFIX: u8 = b'x';
pub(super) const REPLACED_MEMBER_ROW_PREFIX: u8 = b'y';
pub(super) const STORE_ROW_PREFIX: u8 = b's';
pub(super) const SHARD_ROW_PREFIX: u8 = b'r';
pub(super) const DROPPED_SHARD_ROW_PREFIX: u8 = b'b';
pub(super) const RECOVERY_ROW_PREFIX: u8 = b'v';
pub(super) const USERS_ROW_PREFIX: u8 = b'u';
pub(super) const RESTORE_ROW_PREFIX: u8 = b'z';
pub(super) const LAST_BACKUP_ROW_PREFIX: u8 = b'k';
pub(super) const LAST_RESTORE_POINT_ROW_PREFIX: u8 = b'p';

impl MetaMachine {
    pub(super) fn put_row<T: Serialize>(
        &mut self,
        prefix: u8,
        id: u64,
        value: &T,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let key = row_key(prefix, id);
        self.subtract_from_checksum(&key, batch)?;
        let value = Bytes::from(encode(value));
        self.header.checksum = self.header.checksum.wrapping_add(row_hash(&key, &value));
        batch.put(Table::Data, key, value);
        Ok(())
    }

    pub(super) fn delete_row(&mut self, prefix: u8, id: u64, batch: &mut Batch) -> Result<(), EngineError> {
        let key = row_key(prefix, id);
        self.subtract_from_checksum(&key, batch)?;
        batch.delete(Table::Data, key);
        Ok(())
    }

    /// Subtracts the hash of the existing row under `key`, if any, from the checksum.
    fn subtract_from_checksum(&mut self, key: &[u8], batch: &Batch) -> Result<(), EngineError> {
        if let Some(old) = batch.get(Table::Data, key)? {
            self.header.checksum = self.header.checksum.wrapping_sub(row_hash(key, &old));
        }
        Ok(())
    }

    /// Checks that the in-memory metadata matches the checksum of the written rows. Runs only when invariant checks are
    /// enabled.
    pub(super) fn verify_checksum(&self) {
        if !invariant::are_invariants_enabled() {
            return;
        }
        // Hash the users row separately. If there are no users, the row either holds an empty list or was never
        // written, so accept the checksum with or without that row's hash.
        let users = row_hash(&row_key(USERS_ROW_PREFIX, 0), &encode(&self.users));
        let rest = self.header.checksum.wrapping_sub(self.hash_all_but_users());
        invariant!(
            rest == users || rest == 0 && self.users.is_empty(),
            "Prophet's in-memory metadata does not match the checksum of its rows"
        );
    }

    /// Recomputes the checksum from the in-memory metadata, excluding the users row.
    fn hash_all_but_users(&self) -> u64 {
        let mut rows = Vec::new();
        rows.extend(self.members.iter().map(|(id, member)| (MEMBER_ROW_PREFIX, id.0, encode(member))));
        rows.extend(self.removed_members.iter().map(|(id, member)| (REMOVED_MEMBER_ROW_PREFIX, id.0, encode(member))));
        rows.extend(self.replaced_members.iter().map(|id| (REPLACED_MEMBER_ROW_PREFIX, id.0, encode(id))));
        rows.extend(self.stores.iter().map(|(id, store)| (STORE_ROW_PREFIX, id.0, encode(store))));
        rows.extend(self.shards.iter().map(|(id, shard)| (SHARD_ROW_PREFIX, id.0, encode(shard))));
        rows.extend(
            self.dropped_shards.iter().map(|(id, start)| (DROPPED_SHARD_ROW_PREFIX, id.0, encode(&(id, start)))),
        );
        rows.extend(self.recoveries.iter().map(|(id, recovery)| (RECOVERY_ROW_PREFIX, id.0, encode(recovery))));
        rows.extend(self.first_id_after_restore.map(|id| (RESTORE_ROW_PREFIX, 0, encode(&id))));
        rows.extend(self.last_backup_unix_secs.map(|time| (LAST_BACKUP_ROW_PREFIX, 0, encode(&time))));
        rows.extend(self.last_restore_point_unix_secs.map(|time| (LAST_RESTORE_POINT_ROW_PREFIX, 0, encode(&time))));
        if self.uses_config_file_settings {
            rows.push((UNSYNCED_SETTINGS_MARKER_PREFIX, 0, encode(&())));
        }
        rows.iter().map(|(prefix, id, value)| row_hash(&row_key(*prefix, *id), value)).fold(0, u64::wrapping_add)
    }

    pub(super) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        fn decode_row<T: DeserializeOwned>(value: &[u8]) -> Result<T, EngineError> {
            Ok(decode(value)?)
        }
        match key.first() {
            Some(&MEMBER_ROW_PREFIX) => {
                let member: MemberInfo = decode_row(value)?;
                self.members.insert(member.id, member);
            }
            Some(&REMOVED_MEMBER_ROW_PREFIX) => {
                let member: MemberInfo = decode_row(value)?;
                self.removed_members.insert(member.id, member);
            }
            Some(&REPLACED_MEMBER_ROW_PREFIX) => _ = self.replaced_members.insert(decode_row(value)?),
            Some(&STORE_ROW_PREFIX) => {
                let store: StoreInfo = decode_row(value)?;
                self.stores.insert(store.id, store);
            }
            Some(&SHARD_ROW_PREFIX) => {
                self.insert_shard(decode_row(value)?);
            }
            Some(&DROPPED_SHARD_ROW_PREFIX) => self.dropped_shards.extend([decode_row::<(ShardId, Vec<u8>)>(value)?]),
            Some(&RECOVERY_ROW_PREFIX) => {
                let recovery: ShardRecoveryCommand = decode_row(value)?;
                self.recoveries.insert(recovery.shard, recovery);
            }
            Some(&UNSYNCED_SETTINGS_MARKER_PREFIX) => self.uses_config_file_settings = true,
            Some(&RESTORE_ROW_PREFIX) => self.first_id_after_restore = Some(decode_row(value)?),
            Some(&LAST_BACKUP_ROW_PREFIX) => self.last_backup_unix_secs = Some(decode_row(value)?),
            Some(&LAST_RESTORE_POINT_ROW_PREFIX) => self.last_restore_point_unix_secs = Some(decode_row(value)?),
            Some(&USERS_ROW_PREFIX) => self.users = decode_row(value)?,
            _ => return Err(EngineError::CorruptRow(format!("metadata row {key:?}"))),
        }
        Ok(())
    }
}

pub(super) fn row_key(prefix: u8, id: u64) -> Vec<u8> {
    [&[prefix][..], &id.to_be_bytes()].concat()
}

fn row_hash(key: &[u8], value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, xxh3_64(key))
}
